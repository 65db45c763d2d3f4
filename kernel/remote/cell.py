"""Dask tasks that execute a ``%%mesh`` cell on a node.

Each run gets a fresh namespace. It executes in the main thread of a task process, or in a thread of a plain Dask
worker, and streams its output to the client.
A *run* is one execution of a cell, such as one iteration of ``%%mesh for``.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import time
import types
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from importlib import import_module
from typing import Any

from computemesh.kernel.analysis import CellNames
from computemesh.kernel.checkpoint.api import start_run
from computemesh.kernel.remote.capture import capture_output, shared_capture
from computemesh.kernel.remote.context import FILES_KEY, InterruptScope, in_own_process, in_working_directory, node_name
from computemesh.kernel.remote.hooks import create_cell_builtins
from computemesh.kernel.remote.mime import WIDGET_ERROR, is_widget, safe_mime_bundle
from computemesh.kernel.remote.sink import OutputSink
from computemesh.kernel.remote.source import VALUE_KEY, CellSource, compile_cell
from computemesh.kernel.remote.tracebacks import RemoteFailure, capture_failure, first_line, rebuild_traceback
from computemesh.kernel.serialization.pickler import Packed, module_names, pack, unpack
from computemesh.runtime.output import current_emitter
from computemesh.runtime.process_state import SavedProcessState
from computemesh.runtime.workspace import locate_directory

CHUNK_TIME_LIMIT = 0.6  # seconds


@dataclass(frozen=True, slots=True)
class CellSpec:
    """Code and settings shared by all runs of a cell."""

    source: CellSource
    names: CellNames
    submission_id: str
    """ID shared by all runs, which routes their output and interrupts. It is new each time the cell is submitted."""
    topic: str
    """Dask event topic for output."""
    target: str = ""
    """Source of the loop target. Empty if there is no loop."""
    timeout: float | None = None
    """Time limit per run in seconds."""
    keep: bool = False
    """Whether the results stay on the mesh. See `KeptRun`."""
    modules: tuple[tuple[str, str], ...] = ()
    """(variable, module name) for the installed modules that the cell reads."""


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """Result of one run of a cell."""

    index: int
    node: str
    variables: bytes = b""
    """Serialized variables that the run assigned."""
    modules: dict[str, str] = field(default_factory=dict)
    """Module name of each variable that refers to a module."""
    deleted: tuple[str, ...] = ()
    value: bytes | None = None
    """Serialized value of the last expression, if any."""
    value_display: dict[str, Any] | None = None
    """MIME bundle of the value, if it is not serializable."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Error message for each variable that could not be returned."""
    kept: dict[str, Packed | None] = field(default_factory=dict)
    """Variables for ``--keep``, with the last expression under `VALUE_KEY`. The client receives only the keys."""
    deferred: tuple[dict[str, Any], ...] = ()
    """Output messages that were too large to stream."""
    messages: int = 0
    """Number of streamed messages. Some may reach the client after this outcome."""
    failure: RemoteFailure | None = None
    interrupted: bool = False
    timed_out: bool = False


class CellFailedError(Exception):
    """Carrier of a failed run's outcome. Raising it lets Dask mark the task as erred and retry it."""

    @property
    def outcome(self) -> RunOutcome:
        """Outcome of the failed run."""
        outcome: RunOutcome = self.args[0]
        return outcome

    def __str__(self) -> str:
        failure = self.outcome.failure
        return f"{failure.type_name}: {failure.message}" if failure else "a cell failed"

    def __repr__(self) -> str:
        # Dask logs this repr on the worker, so it must not contain the cell's variables.
        failure = self.outcome.failure
        return f"{failure.type_name}({failure.message!r})" if failure else "CellFailedError()"


def run_cell(
    cell: CellSpec,
    shared: bytes,
    item: bytes | None,
    index: int,
    shared_values: Sequence[Any] = (),
    item_values: Sequence[Any] = (),
    defer_start: bool = False,
) -> RunOutcome:
    """Execute one run of `cell`. Raise `CellFailedError` if it fails.

    `shared` and `item` are the serialized input variables and loop item. `shared_values` and `item_values` are the
    results of the futures that they contain. With `defer_start`, the start message waits for the first output.
    """
    node = node_name()
    start_run(index)
    sink = OutputSink(current_emitter(), cell.topic, cell.submission_id, index, node)
    if not defer_start:
        sink.start()
    scope = InterruptScope(cell.submission_id)
    outcome = RunOutcome(index, node)
    failure: BaseException | None = None
    namespace = _create_namespace()
    input_names: frozenset[str] = frozenset()
    try:
        try:
            with capture_output(sink), scope.activate(cell.timeout), _as_main_module(namespace):
                cell.source.add_to_linecache()
                _import_modules(cell.modules, namespace)
                namespace.update(unpack(shared, namespace, shared_values, index))
                if item is not None:
                    _bind_target(cell.target, unpack(item, namespace, item_values, index), namespace)
                files = namespace.pop(FILES_KEY, None)
                input_names = frozenset(namespace)
                try:
                    locate_directory()  # This stages the files now, because a cell must not run twice.
                    with in_working_directory(files):
                        _execute(compile_cell(cell.source), namespace)
                finally:
                    sink.show_figures()
        except BaseException as error:  # SystemExit and KeyboardInterrupt must not terminate the process
            failure = error
        finally:
            scope.finish()
        outcome = _collect_results(outcome, cell, namespace, input_names, keep=cell.keep and failure is None)
    except KeyboardInterrupt as interrupt:
        # Interrupted during serialization. The results are discarded.
        scope.finish()
        failure = failure or interrupt
    sink.flush()
    outcome = replace(
        outcome,
        deferred=tuple(sink.deferred),
        messages=sink.sent,
        timed_out=scope.timed_out,
        interrupted=isinstance(failure, KeyboardInterrupt),
    )
    if failure is None:
        return outcome
    captured = capture_failure(failure, cell.source, node, namespace)
    outcome = replace(outcome, failure=captured)
    if outcome.interrupted:
        # Return instead of raising, or Dask would retry the interrupted run.
        return outcome
    raise CellFailedError(outcome).with_traceback(rebuild_traceback(captured.frames))


def run_chunk(
    cell: CellSpec, shared: bytes, items: Sequence[bytes], indices: Sequence[int], shared_values: Sequence[Any] = ()
) -> list[RunOutcome]:
    """Run several loop items in one task, to amortize the task overhead.

    The chunk stops early after `CHUNK_TIME_LIMIT` seconds, so that slow items are spread across nodes. It also stops if
    a run leaks a thread or child process. The client resubmits the remaining items.
    """
    start = time.monotonic()
    outcomes: list[RunOutcome] = []
    with shared_capture():
        process_state = SavedProcessState() if in_own_process() else None
        for index, item in zip(indices, items, strict=True):
            try:
                outcome = run_cell(cell, shared, item, index, shared_values, defer_start=bool(outcomes))
            except CellFailedError as failed:
                outcome = failed.outcome
            except KeyboardInterrupt:
                break
            outcomes.append(outcome)
            if process_state is not None:
                process_state.restore()
            leaked = process_state is not None and not process_state.is_clean()
            if outcome.interrupted or leaked or time.monotonic() - start > CHUNK_TIME_LIMIT:
                break
    return outcomes


def _create_namespace() -> dict[str, Any]:
    namespace = vars(types.ModuleType("__main__"))
    namespace["__builtins__"] = create_cell_builtins()
    return namespace


def _import_modules(modules: Sequence[tuple[str, str]], namespace: dict[str, Any]) -> None:
    """Bind modules before the inputs are unpickled, because the notebook's classes may use them at that point."""
    for name, module in modules:
        # A missing module is reported when the inputs are unpickled. Logging here would leak into the cell's output.
        with suppress(Exception):
            namespace[name] = import_module(module)


def _bind_target(target: str, item: object, namespace: dict[str, Any]) -> None:
    namespace["__mesh_item__"] = item
    exec(_compile_binding(target), namespace)  # noqa: S102
    del namespace["__mesh_item__"]


@lru_cache(maxsize=8)
def _compile_binding(target: str) -> types.CodeType:
    return compile(f"{target} = __mesh_item__", "<item>", "exec")


def _execute(code: types.CodeType, namespace: dict[str, Any]) -> None:
    result = eval(code, namespace)  # noqa: S307 - executes the user's cell
    if inspect.iscoroutine(result):
        asyncio.run(result)


def _collect_results(
    outcome: RunOutcome, cell: CellSpec, namespace: dict[str, Any], input_names: frozenset[str], *, keep: bool
) -> RunOutcome:
    """Add the assigned variables and the value of the last expression to `outcome`."""
    names = cell.names.binds
    if cell.names.has_star_import:
        names = names | {name for name in namespace if name not in input_names and not name.startswith("_")}
    variables = {name: namespace[name] for name in sorted(names) if name in namespace}
    modules = module_names(variables)
    deleted = tuple(sorted(name for name in cell.names.deletes if name not in namespace))
    variables = {name: value for name, value in variables.items() if name not in modules}
    outcome = replace(outcome, modules=modules, deleted=deleted)
    if keep:
        if VALUE_KEY in namespace:
            variables[VALUE_KEY] = namespace[VALUE_KEY]
        kept, skipped = _pack_separately(variables, namespace)
        return replace(outcome, kept=kept, skipped=skipped)
    data, skipped = _pack_together(variables, namespace)
    value, value_display = None, None
    if VALUE_KEY in namespace:
        try:
            value = _pack_value(namespace[VALUE_KEY], namespace).data
        except Exception as error:  # custom pickling code can raise anything
            value_display = safe_mime_bundle(namespace[VALUE_KEY])
            skipped = {**skipped, "the last expression's value": first_line(error)}
    return replace(outcome, variables=data, skipped=skipped, value=value, value_display=value_display)


def _pack_together(variables: dict[str, Any], namespace: dict[str, Any]) -> tuple[bytes, dict[str, str]]:
    """Serialize variables in one pickle to preserve shared references. Also return errors for skipped ones."""
    skipped: dict[str, str] = {}
    for name in [name for name, value in variables.items() if is_widget(value)]:
        skipped[name] = WIDGET_ERROR
        del variables[name]
    if not variables:
        return b"", skipped
    try:
        return pack(variables, namespace).data, skipped
    except Exception:  # custom pickling code can raise anything
        for name, value in list(variables.items()):
            try:
                _pack_value(value, namespace)
            except Exception as error:
                skipped[name] = first_line(error)
                del variables[name]
    return pack(variables, namespace).data, skipped


def _pack_separately(
    variables: dict[str, Any], namespace: dict[str, Any]
) -> tuple[dict[str, Packed | None], dict[str, str]]:
    """Serialize each variable for independent loading. Also return errors for skipped ones."""
    kept: dict[str, Packed | None] = {}
    skipped: dict[str, str] = {}
    for name, value in variables.items():
        try:
            kept[name] = _pack_value(value, namespace)
        except Exception as error:  # custom pickling code can raise anything
            skipped["the last expression's value" if name == VALUE_KEY else name] = first_line(error)
    return kept, skipped


def _pack_value(value: object, namespace: dict[str, Any]) -> Packed:
    if is_widget(value):
        raise TypeError(WIDGET_ERROR)
    return pack(value, namespace)


@contextmanager
def _as_main_module(namespace: dict[str, Any]) -> Iterator[None]:
    """In a task process, expose the namespace as ``__main__``, so that pickle can find the cell's classes."""
    if not in_own_process():
        yield
        return
    original = sys.modules["__main__"]
    # A module's __dict__ cannot be replaced, so delegate attribute lookups instead.
    main = _CellMain("__main__")
    main.__dict__["_cell"] = namespace
    sys.modules["__main__"] = main
    try:
        yield
    finally:
        sys.modules["__main__"] = original


class _CellMain(types.ModuleType):
    def __getattr__(self, name: str) -> Any:
        try:
            return self.__dict__["_cell"][name]
        except KeyError:
            raise AttributeError(name) from None


@dataclass(frozen=True)
class KeptRun:
    """Task result of a ``--keep`` run, which stays on the mesh.

    Dependent tasks extract the outcome (`get_outcome`) and each variable (`load_kept_value`). They are ordinary Dask
    tasks, so lost results are recomputed.
    """

    outcome: RunOutcome
    names: dict[str, bytes]  # Serialized variables.
    needs: dict[str, frozenset[str]]
    """Globals that the functions in each variable depend on."""

    def __sizeof__(self) -> int:
        # Dask uses this for memory accounting. The constant is an estimate for the outcome.
        return 1000 + sum(map(len, self.names.values()))


def run_and_keep(
    cell: CellSpec,
    shared: bytes,
    item: bytes | None,
    index: int,
    shared_values: Sequence[Any] = (),
    item_values: Sequence[Any] = (),
) -> KeptRun:
    """Call `run_cell` and separate the variables from the outcome."""
    outcome = run_cell(cell, shared, item, index, shared_values, item_values)
    packed = {name: value for name, value in outcome.kept.items() if value is not None}
    return KeptRun(
        replace(outcome, kept=dict.fromkeys(packed)),
        {name: value.data for name, value in packed.items()},
        {name: value.required_globals for name, value in packed.items()},
    )


def get_outcome(kept: KeptRun) -> RunOutcome:
    """Extract the outcome, which contains no variable data."""
    return kept.outcome


def load_kept_value(kept: KeptRun, name: str) -> Any:
    """Deserialize one variable, together with the globals that its functions use."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    for variable, module in kept.outcome.modules.items():
        namespace[variable] = import_module(module)
    pending = [name]
    while pending:
        variable = pending.pop()
        if variable in kept.names and variable not in namespace:
            namespace[variable] = unpack(kept.names[variable], namespace)
            pending += kept.needs[variable]
    return namespace[name]
