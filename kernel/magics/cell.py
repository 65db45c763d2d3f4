"""Implementation of ``%%mesh`` and `mesh.run`: validate a cell, submit it, and apply its results.

A cell has one *run*, one per loop item, or one per node with ``--each``. A retry is a new attempt of the same run.
"""

from __future__ import annotations

import sys
import textwrap
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from computemesh import config
from computemesh.exceptions import (
    InvalidRequirementError,
    MultipleTasksFailedError,
    NotConnectedError,
    SerializationError,
)
from computemesh.kernel.analysis import (
    CellNames,
    analyze_cell,
    find_mutated_names,
    format_mutation_warning,
    parse_target_names,
)
from computemesh.kernel.client.connection import Mesh, get_mesh
from computemesh.kernel.client.submit import warn_if_cannot_migrate
from computemesh.kernel.client.upload_cache import Uploader
from computemesh.kernel.client.uploads import collect_uploads, with_files
from computemesh.kernel.display.renderers import create_background_renderer, create_renderer
from computemesh.kernel.display.reports import NodeOverview
from computemesh.kernel.display.stream import Renderer, get_output_topic
from computemesh.kernel.magics.arguments import CellArguments, format_help, parse_line, select_nodes
from computemesh.kernel.magics.execution import CellExecution
from computemesh.kernel.magics.failures import build_exception
from computemesh.kernel.magics.graph import CellOptions, RunInput
from computemesh.kernel.magics.handle import MeshJob
from computemesh.kernel.magics.validation import check_inputs, check_source, locate_error, pack_items, pack_names
from computemesh.kernel.remote.cell import CellSpec, RunOutcome
from computemesh.kernel.remote.context import get_shell
from computemesh.kernel.remote.source import VALUE_KEY, CellSource, CellSyntaxError, InvalidCellError, compile_cell
from computemesh.kernel.serialization.pickler import Packed, split_streams, unpack

KeptFutures = Mapping[int, Mapping[str, Any]]
"""Futures created by ``--keep``, by run index and variable name."""
_MISSING = object()


@dataclass(frozen=True, slots=True)
class CallerContext:
    """Namespace and output destination of the notebook or module that submits a cell."""

    namespace: dict[str, Any]
    """Globals that the cell reads and assigns."""
    renderer: Renderer
    format_filename: Callable[[str], str]
    """Maps a filename to its traceback label, such as ``Cell In[3]``."""
    local_variables: dict[str, Any] | None = None
    """Locals of the calling function, if any. They shadow the globals, and the cell's variables are not assigned."""
    interactive: bool = True
    """Whether `namespace` belongs to an IPython shell and should receive ``_mesh``."""

    @contextmanager
    def expose_locals(self) -> Iterator[None]:
        """Temporarily copy the caller's locals into its globals.

        The serializer recognizes notebook functions by the identity of their globals, so a merged copy would not work.
        """
        shadowed = {name: self.namespace.get(name, _MISSING) for name in self.local_variables or ()}
        self.namespace.update(self.local_variables or {})
        try:
            yield
        finally:
            for name, value in shadowed.items():
                if value is _MISSING:
                    self.namespace.pop(name, None)
                else:
                    self.namespace[name] = value


def apply_outcomes(
    outcomes: Sequence[RunOutcome | BaseException],
    names: CellNames,
    args: CellArguments,
    caller: CallerContext,
    kept: KeptFutures,
    bound: dict[str, Any],
) -> Any:
    """Assign the returned variables in the caller and in `bound`. Return the cell's value or raise its exception."""
    failed = [
        (index, outcome)
        for index, outcome in enumerate(outcomes)
        if not isinstance(outcome, RunOutcome) or outcome.failure is not None
    ]
    completed = [outcome for outcome in outcomes if isinstance(outcome, RunOutcome)]
    if failed:
        if args.single and completed:
            # As in a local cell, assignments made before the exception take effect.
            _bind(_load_variables(completed, caller, kept)[0], completed, args, caller, bound)
        raise build_exception(failed, len(outcomes), caller.format_filename, caller.namespace, args.timeout)
    by_run = _load_variables(completed, caller, kept)
    values = [_load_value(outcome, caller, kept) for outcome in completed]
    # A final statement such as print(...) should not produce a list of None.
    has_value = any(value is not None for value in values)
    result: Any
    if args.single:
        _bind(by_run[0], completed, args, caller, bound)
        _warn_missing_returns(args, by_run[0], completed[0], caller)
        result = values[0]
    else:
        _bind(_merge_runs(by_run, completed, names), completed, args, caller, bound)
        result = values if has_value else None
    if args.output and not args.no_wait:
        caller.namespace[args.output] = result if args.single or has_value else []
        return None
    return result


def _merge_runs(by_run: list[dict[str, Any]], outcomes: Sequence[RunOutcome], names: CellNames) -> dict[str, Any]:
    """Combine each variable's values into a list in run order."""
    bound = sorted({name for variables in by_run for name in variables} if outcomes else names.binds)
    modules = {name for outcome in outcomes for name in outcome.modules}
    lists: dict[str, Any] = {
        name: [variables.get(name) for variables in by_run] for name in bound if name not in modules
    }
    # Imported modules are the same in all runs, so they are not turned into lists.
    return lists | {
        name: next(variables[name] for variables in by_run if name in variables) for name in modules & set(bound)
    }


def _load_variables(outcomes: Sequence[RunOutcome], caller: CallerContext, kept: KeptFutures) -> list[dict[str, Any]]:
    """Deserialize each run's variables, and warn once about each variable that could not be returned."""
    by_run, skipped = [], dict[str, tuple[str, str, int]]()
    for outcome in outcomes:
        variables, run_skipped = _load_run_variables(outcome, caller)
        variables |= {name: future for name, future in kept.get(outcome.index, {}).items() if name != VALUE_KEY}
        by_run.append(variables)
        for name, reason in run_skipped.items():
            node, first_reason, count = skipped.get(name, (outcome.node, reason, 0))
            skipped[name] = node, first_reason, count + 1
    for name, (node, reason, count) in skipped.items():
        label = name if " " in name else f"`{name}`"  # The last expression has a description instead of a name.
        more = f" (also in {count - 1} other run{'s' * (count > 2)})" if count > 1 else ""
        caller.renderer.text("stderr", f"Could not return {label} from node {node}{more}: {reason}\n")
    return by_run


def _load_run_variables(outcome: RunOutcome, caller: CallerContext) -> tuple[dict[str, Any], dict[str, str]]:
    modules: dict[str, Any] = {}
    skipped = dict(outcome.skipped)
    for name, module in outcome.modules.items():
        try:
            modules[name] = import_module(module)
        except ImportError as error:
            skipped[name] = str(error)
    if caller.local_variables is None:
        # Bind modules first, because the cell's classes may use them during unpickling.
        caller.namespace.update(modules)
    variables: dict[str, Any] = {}
    if outcome.variables:
        try:
            variables = unpack(outcome.variables, caller.namespace)
        except Exception as error:
            raise MultipleTasksFailedError(
                f"Cannot deserialize the variables from node {outcome.node}: {type(error).__name__}: {error}. "
                "Install any missing package locally, or convert the values inside the cell.",
                [error],
            ) from None
    return {**variables, **modules}, skipped


def _bind(
    variables: Mapping[str, Any],
    outcomes: Sequence[RunOutcome],
    args: CellArguments,
    caller: CallerContext,
    bound: dict[str, Any],
) -> None:
    bound.update(variables)
    if caller.local_variables is not None:
        return
    caller.namespace.update(variables)
    if args.single:
        for name in outcomes[0].deleted:
            caller.namespace.pop(name, None)


def _warn_missing_returns(
    args: CellArguments, variables: Mapping[str, Any], outcome: RunOutcome, caller: CallerContext
) -> None:
    for name in args.returns or ():
        if name not in variables and name not in outcome.skipped:
            caller.renderer.text("stderr", f"`{name}` was not returned: it is undefined at the end of the cell.\n")


def _load_value(outcome: RunOutcome, caller: CallerContext, kept: KeptFutures) -> Any:
    if VALUE_KEY in kept.get(outcome.index, {}):
        return kept[outcome.index][VALUE_KEY]
    if outcome.value_display is not None:
        caller.renderer.display(outcome.value_display, {}, display_id=None, update=False)
        return None
    return None if outcome.value is None else unpack(outcome.value, caller.namespace)


def execute_cell(line: str, raw: str, source: CellSource, caller: CallerContext) -> Any:
    """Run a cell on the mesh and return the value of its last expression, or a `MeshJob` with ``--no-wait``.

    `raw` is the cell body as typed. Validation and serialization errors are raised before any task is submitted.
    """
    args = parse_line(line)
    if args.help:
        caller.renderer.text("stdout", format_help())
        return None
    if not raw.strip():
        raise InvalidCellError("%%mesh: the cell is empty. Add code below this line, or run `%%mesh --help` for usage.")
    names = _validate_cell(args, raw, source, caller)
    with caller.expose_locals():
        items = _evaluate_items(args, caller)
        if items is not None and not items:
            return apply_outcomes([], names, args, caller, kept={}, bound={})
        shared, packed = _serialize_inputs(args, names, compile_cell(source), items, caller)
    mesh = get_mesh()
    mesh.update_environment()
    takes_snapshots = not isinstance(args.checkpoint, bool)
    if args.migrate or takes_snapshots:
        warn_if_cannot_migrate(mesh)
    background = create_background_renderer()
    renderer = background if args.no_wait else caller.renderer
    cell = CellSpec(
        source=source,
        names=names,
        submission_id=uuid.uuid4().hex[:12],
        topic=get_output_topic(mesh.client),
        target=args.target,
        timeout=args.timeout,
        keep=args.keep,
        modules=_installed_modules(names.reads | shared.required_globals, caller.namespace),
    )
    options = _build_options(args, mesh)
    shared, packed = _upload_inputs(mesh, args, shared, packed)
    runs = [RunInput(node=node) for node in _list_available_nodes(mesh, options)] if args.each else packed
    execution = CellExecution(mesh, cell, shared, runs, options, renderer, caller.format_filename)
    job = MeshJob(
        execution,
        lambda outcomes: apply_outcomes(outcomes, names, args, caller, execution.kept, job.names),
        line.strip() or raw.strip().splitlines()[0],
    )
    if caller.interactive:
        caller.namespace["_mesh"] = job
    if not args.no_wait:
        return job._run_blocking()
    background.on_progress = job._refresh_display
    job._run_in_background(lambda bundle, display_id: background.display(bundle, {}, display_id, update=True))
    if args.output:
        caller.namespace[args.output] = job
        return None
    return job


def run(source: str, options: str = "") -> Any:
    """Run code on the mesh, like a ``%%mesh`` cell.

    The code reads and assigns variables of the notebook or the calling module. If `run` is called inside a function,
    the code can also read that function's local variables, but its assignments are not applied. In a notebook, they are
    available in ``_mesh.names``.

    Parameters
    ----------
    source : str
        Python code. Common indentation is removed.
    options : str, optional
        The text that would follow ``%%mesh``, such as ``"for seed in range(8) --retries 2"``.

    Returns
    -------
    object
        The value of the last expression, or a list of values for a ``for`` loop. With ``--no-wait``, a job handle.

    Raises
    ------
    InvalidRequirementError
        If the code or the options are invalid.
    SerializationError
        If a variable cannot be serialized.
    MultipleTasksFailedError
        If several iterations fail. A single failure raises its original exception.

    Examples
    --------
    >>> mesh.run("n ** 2", "for n in range(4)")  # doctest: +SKIP
    [0, 1, 4, 9]
    """
    frame = sys._getframe(1)
    namespace = frame.f_globals
    local_variables = None if frame.f_locals is namespace else dict(frame.f_locals)
    source_id = uuid.uuid4().hex[:6]
    text = textwrap.dedent(source)
    cell = CellSource(text, f"<mesh.run {source_id}>", text, first_line=1)
    cell.add_to_linecache()
    shell = get_shell()
    interactive = shell is not None and namespace is shell.user_ns
    caller = CallerContext(namespace, create_renderer(), str, local_variables, interactive)
    try:
        return execute_cell(options, text, cell, caller)
    except InvalidCellError as error:
        raise InvalidRequirementError(str(error)) from None


def _validate_cell(args: CellArguments, raw: str, source: CellSource, caller: CallerContext) -> CellNames:
    """Check the cell's source, warn about mutations, and return the names to send and to return."""
    try:
        compile_cell(source)
    except SyntaxError as error:
        raise CellSyntaxError(error, caller.format_filename(source.filename)) from None
    names = analyze_cell(source.text, args.target)
    visible = {**caller.namespace, **(caller.local_variables or {})}
    check_source(raw, source.text, frozenset(visible) | names.binds)
    if args.inputs is not None:
        for name in args.inputs:
            if name not in visible:
                raise InvalidCellError(f"%%mesh --input {name}: `{name}` is not defined.")
        names = replace(names, reads=frozenset(args.inputs))
    loop_names = frozenset(parse_target_names(args.target)) if args.target else frozenset()
    inputs = {name: visible[name] for name in names.reads - loop_names if name in visible}
    changed = find_mutated_names(source.text, inputs, names.binds | loop_names | frozenset(args.returns or ()))
    if changed:
        caller.renderer.text("stderr", format_mutation_warning(changed))
    if args.returns is not None:
        names = replace(names, binds=frozenset(args.returns), has_star_import=False)
    return replace(names, reads=names.reads - loop_names)


def _evaluate_items(args: CellArguments, caller: CallerContext) -> list[Any] | None:
    if not args.target:
        return None
    iterable = eval(args.items, caller.namespace)  # noqa: S307 - the user's expression, evaluated locally
    try:
        return list(iterable)
    except TypeError:
        raise InvalidCellError(
            f"%%mesh for {args.target} in {args.items}: {type(iterable).__name__} is not iterable."
        ) from None


def _serialize_inputs(
    args: CellArguments, names: CellNames, code: CodeType, items: Sequence[Any] | None, caller: CallerContext
) -> tuple[Packed, list[RunInput]]:
    """Serialize the variables that all runs share, and each run's loop item."""
    limit = config.get_bytes("notebook.max-input-size") if args.max_input_size is None else args.max_input_size
    check_inputs(names.reads, caller.namespace)
    try:
        shared = pack_names(names.reads, caller.namespace, limit, code)
    except SerializationError as error:
        raise locate_error(error, caller.namespace) from None
    shared, packed = split_streams(shared, pack_items(items or (), caller.namespace), is_loop=not args.single)
    return shared, [RunInput()] if items is None else [RunInput(item) for item in packed]


def _upload_inputs(
    mesh: Mesh, args: CellArguments, shared: Packed, items: list[RunInput]
) -> tuple[Packed, list[RunInput]]:
    """Attach files, and replace large values with futures so that each node receives them once."""
    uploader = Uploader(mesh)
    shared = with_files(shared, collect_uploads(mesh, args.files, limit=args.max_input_size))
    return uploader.upload(shared), [
        replace(item, packed=uploader.upload(item.packed)) if item.packed else item for item in items
    ]


def _installed_modules(names: Iterable[str], namespace: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """Return (variable, module name) for standard and installed modules. Local modules are sent by value."""
    modules = []
    for name in sorted(names):
        module = namespace.get(name)
        if isinstance(module, ModuleType):
            file = str(getattr(module, "__file__", None) or "")
            root = module.__name__.partition(".")[0]
            if root in sys.stdlib_module_names or {"site-packages", "dist-packages"} & set(Path(file).parts):
                modules.append((name, module.__name__))
    return tuple(modules)


def _get_target(row: NodeOverview, mesh: Mesh) -> str:
    return row.name if mesh.cluster is not None else row.worker


def _list_available_nodes(mesh: Mesh, options: CellOptions) -> list[str]:
    rows = [row for row in mesh.nodes() if row.available]
    if mesh.cluster is not None and mesh.cluster.session.info.options.maximum is not None:
        rows = [row for row in rows if row.worker]  # The cluster cannot grow to the other nodes.
    nodes = [_get_target(row, mesh) for row in rows]
    if options.nodes:
        nodes = [node for node in nodes if node in options.nodes]
    if not nodes:
        raise NotConnectedError("No node is accepting tasks. Run `mesh.nodes()` to see why.")
    return nodes


def _build_options(args: CellArguments, mesh: Mesh) -> CellOptions:
    progress_after, max_lines, max_characters = args.progress_after, args.max_output_lines, sys.maxsize
    if progress_after is None:
        progress_after = config.get_seconds("notebook.progress-after")
    if max_lines is None:
        max_lines = config.get("notebook.max-output-lines")
        max_characters = config.get_bytes("notebook.max-output-size")
    return CellOptions(
        requirement=args.requirement,
        checkpoint=args.checkpoint,
        migrate=args.migrate,
        retries=args.retries,
        replicas=args.replicas,
        timeout=args.timeout,
        # A background job's handle displays progress immediately.
        progress_after=0.0 if args.no_wait else progress_after,
        nodes=tuple(_get_target(row, mesh) for row in select_nodes(args.where, mesh.nodes())) if args.where else (),
        nodes_by_name=mesh.cluster is not None,
        max_output_lines=max_lines,
        max_output_characters=max_characters,
        job_variable=(args.output or "job") if args.no_wait else "_mesh",
    )
