"""Runs one cell on a node. This module is what the nodes import: nothing of IPython, nothing heavy.

The cell runs in a capsule's main thread, or in a thread of a plain Dask worker; either way in a namespace of its own,
with what it prints and displays sent live to the notebook.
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

from computemesh.kernel.checkpoint.api import start_run
from computemesh.kernel.magics.analysis import CellNames
from computemesh.kernel.remote.capture import OutputSink, capture_output, create_cell_builtins, shared_capture
from computemesh.kernel.remote.context import FILES_KEY, InterruptScope, in_own_process, in_working_directory, node_name
from computemesh.kernel.remote.mime import WIDGET_ERROR, is_widget, safe_mime_bundle
from computemesh.kernel.remote.source import VALUE_KEY, CellSource, compile_cell
from computemesh.kernel.remote.tracebacks import RemoteFailure, capture_failure, first_line
from computemesh.kernel.serialization.pickler import Packed, module_names, pack, unpack
from computemesh.runtime.output import current_emitter
from computemesh.runtime.process_state import SavedProcessState

CHUNK_TIME_LIMIT = 0.6


@dataclass(frozen=True, slots=True)
class CellSpec:
    """What all runs of one cell have in common."""

    source: CellSource
    names: CellNames
    run: str
    """Tells this run of the cell from all others."""
    topic: str
    """Where output goes."""
    target: str = ""
    """What ``for TARGET in …`` binds; empty for a single run."""
    timeout: float | None = None
    """Seconds after which a run is interrupted."""
    keep: bool = False
    """Leave what it binds on the node; see `kept_values`."""
    modules: tuple[tuple[str, str], ...] = ()
    """Names of installed modules that it reads, with the modules' full names."""


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """What one run of a cell came to."""

    index: int
    node: str
    names: bytes = b""
    """The names it bound, packed."""
    modules: dict[str, str] = field(default_factory=dict)
    """The names that it bound to modules, by the modules' full names."""
    deleted: tuple[str, ...] = ()
    value: bytes | None = None
    """The value of the last expression, packed; None without one."""
    value_display: dict[str, Any] | None = None
    """How the value shows where it cannot travel."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Names that stayed on the node, and why."""
    kept: dict[str, Packed | None] = field(default_factory=dict)
    """What is kept on the node, by ``--keep``, under its name; the value of the last expression as `VALUE`.

    The notebook learns the names alone.
    """
    deferred: tuple[dict[str, Any], ...] = ()
    """Displays too large to be sent live."""
    messages: int = 0
    """How many messages were sent live; they may arrive after this."""
    failure: RemoteFailure | None = None
    interrupted: bool = False
    timed_out: bool = False


class CellFailedError(Exception):
    """A run of a cell raised; carries the outcome through Dask, so that Dask counts it as failed and can retry."""

    @property
    def outcome(self) -> RunOutcome:
        """What the run came to."""
        outcome: RunOutcome = self.args[0]
        return outcome

    def __str__(self) -> str:
        failure = self.outcome.failure
        return f"{failure.type_name}: {failure.message}" if failure else "a cell failed"

    def __repr__(self) -> str:
        # Dask writes this into the worker's log, where the cell's values have no business.
        failure = self.outcome.failure
        return f"{failure.type_name}({failure.message!r})" if failure else "CellFailed()"


def run_cell(
    cell: CellSpec,
    shared: bytes,
    item: bytes | None,
    index: int,
    shared_values: Sequence[Any] = (),
    item_values: Sequence[Any] = (),
    defer_start: bool = False,
) -> RunOutcome:
    """Run `cell` in this process and return what it came to.

    Args:
        cell: what to run.
        shared: the packed names that the cell reads.
        item: the packed item of the loop, if it is one.
        index: which run of the cell this is.
        shared_values: what the Dask futures in `shared` came to.
        item_values: what those in `item` came to.
        quietly: say that it has begun only when it has something to say.

    Raises:
        CellFailed: the cell raised.
    """
    node = node_name()
    start_run(index)
    sink = OutputSink(current_emitter(), cell.topic, cell.run, index, node)
    if not defer_start:
        sink.start()
    scope = InterruptScope(cell.run)
    outcome = RunOutcome(index, node)
    failure: BaseException | None = None
    namespace = _create_namespace()
    input_names: frozenset[str] = frozenset()
    try:
        try:
            with capture_output(sink), scope.activate(cell.timeout), _as_main_module(namespace):
                cell.source.add_to_linecache()
                _import_modules(cell.modules, namespace)
                namespace.update(unpack(shared, namespace, shared_values))
                if item is not None:
                    _bind_target(cell.target, unpack(item, namespace, item_values), namespace)
                files = namespace.pop(FILES_KEY, None)
                input_names = frozenset(namespace)
                try:
                    with in_working_directory(files):
                        _execute(compile_cell(cell.source), namespace)
                finally:
                    sink.show_figures()
        except BaseException as error:  # sys.exit() and an interrupt end a cell, not the process
            failure = error
        finally:
            scope.finish()
        outcome = _collect_results(outcome, cell, namespace, input_names, keep=cell.keep and failure is None)
    except KeyboardInterrupt as interrupt:
        # The interrupt came while results were being packed: they are lost.
        scope.finish()
        failure = failure or interrupt
    sink.close()
    outcome = replace(
        outcome,
        deferred=tuple(sink.deferred),
        messages=sink.sent,
        timed_out=scope.timed_out,
        interrupted=isinstance(failure, KeyboardInterrupt),
    )
    if failure is None:
        return outcome
    outcome = replace(outcome, failure=capture_failure(failure, cell.source, node, namespace))
    if outcome.interrupted:
        # Not raised: Dask would retry what the user has just stopped.
        return outcome
    raise CellFailedError(outcome)


def run_chunk(
    cell: CellSpec, shared: bytes, items: Sequence[bytes], indices: Sequence[int], shared_values: Sequence[Any] = ()
) -> list[RunOutcome]:
    """Run several items one after another and return what they came to.

    Short runs cost their own time so, and not that of a task each. When `STRETCH_SECONDS` are over it returns what it
    has, and the notebook sends the rest anew: long runs are spread as though each had been sent alone. So it does when
    a run has left a thread or a child process behind, which the next must not meet.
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
    """Import before the names are unpacked: their classes may use the modules while their objects are made."""
    for name, module in modules:
        # What is missing here fails with its own words when it is unpacked.
        with suppress(Exception):
            namespace[name] = import_module(module)


def _bind_target(target: str, item: Any, namespace: dict[str, Any]) -> None:
    namespace["__mesh_item__"] = item
    exec(_compile_binding(target), namespace)  # noqa: S102 - the user's own loop target
    del namespace["__mesh_item__"]


@lru_cache(maxsize=8)
def _compile_binding(target: str) -> types.CodeType:
    return compile(f"{target} = __mesh_item__", "<item>", "exec")


def _execute(code: types.CodeType, namespace: dict[str, Any]) -> None:
    result = eval(code, namespace)  # noqa: S307 - running the user's code is what a node is for
    if inspect.iscoroutine(result):
        asyncio.run(result)


def _collect_results(
    outcome: RunOutcome, cell: CellSpec, namespace: dict[str, Any], input_names: frozenset[str], *, keep: bool
) -> RunOutcome:
    """Pack what the cell bound and the value of its last expression, or `keep` each by itself."""
    names = cell.names.binds
    if cell.names.has_star_import:
        names = names | {name for name in namespace if name not in input_names and not name.startswith("_")}
    variables = {name: namespace[name] for name in sorted(names) if name in namespace}
    modules = module_names(variables)
    deleted = tuple(sorted(name for name in cell.names.deletes if name not in namespace))
    if keep:
        if VALUE_KEY in namespace:
            variables[VALUE_KEY] = namespace[VALUE_KEY]
        kept, skipped = _pack_separately(
            {name: variables[name] for name in variables if name not in modules}, namespace
        )
        return replace(outcome, kept=kept, modules=modules, skipped=skipped, deleted=deleted)
    data, skipped = _pack_together({name: variables[name] for name in variables if name not in modules}, namespace)
    value, value_display = None, None
    if VALUE_KEY in namespace:
        try:
            value = _pack_value(namespace[VALUE_KEY], namespace)
        except Exception as error:  # pickling runs the user's own code
            value_display = safe_mime_bundle(namespace[VALUE_KEY])
            skipped = {**skipped, "the last expression's value": first_line(error)}
    return replace(
        outcome, names=data, modules=modules, skipped=skipped, value=value, value_display=value_display, deleted=deleted
    )


def _pack_together(variables: dict[str, Any], namespace: dict[str, Any]) -> tuple[bytes, dict[str, str]]:
    """Pack names together, so that what they share stays shared; leave out those that cannot travel."""
    skipped: dict[str, str] = {}
    for name in [name for name, value in variables.items() if is_widget(value)]:
        skipped[name] = WIDGET_ERROR
        del variables[name]
    if not variables:
        return b"", skipped
    try:
        return pack(variables, namespace).data, skipped
    except Exception:  # pickling runs the user's own code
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
    """Pack each name by itself, since each may be wanted elsewhere."""
    kept: dict[str, Packed | None] = {}
    skipped: dict[str, str] = {}
    for name, value in variables.items():
        try:
            if is_widget(value):
                raise TypeError(WIDGET_ERROR)  # noqa: TRY301 - told as what cannot be pickled is
            kept[name] = pack(value, namespace)
        except Exception as error:  # pickling runs the user's own code
            skipped["the last expression's value" if name == VALUE_KEY else name] = first_line(error)
    return kept, skipped


def _pack_value(value: Any, namespace: dict[str, Any]) -> bytes:
    if is_widget(value):
        raise TypeError(WIDGET_ERROR)
    return pack(value, namespace).data


@contextmanager
def _as_main_module(namespace: dict[str, Any]) -> Iterator[None]:
    """In a process of its own, let ``__main__`` be the cell, so that pickle finds the classes it defines."""
    if not in_own_process():
        yield
        return
    original = sys.modules["__main__"]
    main = types.ModuleType("__main__")
    # A module's dictionary cannot be replaced; one that looks names up in the cell's serves as well.
    main.__class__ = _CellMain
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


# ``--keep``: what a cell binds stays on the mesh, and the notebook holds futures of it.  A run's task then has the
# names as its result, each packed by itself. Small tasks hang from it: one tells the notebook how the run went, and
# one for each name is that name's value wherever it is needed. As all of them are Dask's own, what dies with a node
# is made anew.


@dataclass(frozen=True)
class KeptRun:
    """The result of a run whose names are kept."""

    outcome: RunOutcome
    names: dict[str, bytes]
    needs: dict[str, frozenset[str]]
    """For each name the globals that functions in its value use."""

    def __sizeof__(self) -> int:
        # Dask weighs a worker's memory by this.
        return 1000 + sum(map(len, self.names.values()))


def run_and_keep(
    cell: CellSpec,
    shared: Any,
    item: bytes | None,
    index: int,
    shared_values: Sequence[Any] = (),
    item_values: Sequence[Any] = (),
) -> KeptRun:
    """Run a cell as `run_cell` does, and keep what it bound.

    Raises:
        CellFailed: the cell raised; then nothing is kept.
    """
    outcome = run_cell(cell, shared, item, index, shared_values, item_values)
    packed = {name: value for name, value in outcome.kept.items() if value is not None}
    return KeptRun(
        replace(outcome, kept=dict.fromkeys(packed)),
        {name: value.data for name, value in packed.items()},
        {name: value.required_globals for name, value in packed.items()},
    )


def get_outcome(kept: KeptRun) -> RunOutcome:
    """Return how the run went, without what it bound."""
    return kept.outcome


def load_kept_value(kept: KeptRun, name: str) -> Any:
    """Return the value of one name; functions find the names beside them that they use."""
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
