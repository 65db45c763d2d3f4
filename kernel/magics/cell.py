"""``%%mesh``: runs a cell on the mesh as though it had run here. Also ``mesh.run``, the same for a string of code."""

from __future__ import annotations

import sys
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
from computemesh.kernel.client.connection import Mesh, current
from computemesh.kernel.client.submit import tell_if_fixed
from computemesh.kernel.client.upload_cache import Shipment
from computemesh.kernel.client.uploads import uploads_for, with_files
from computemesh.kernel.display.renderers import screen_behind
from computemesh.kernel.display.stream import Screen, topic_of
from computemesh.kernel.magics.analysis import CellNames, cell_names, changed_in_place, target_names, warning_text
from computemesh.kernel.magics.arguments import Line, help_text, matching, parse_line
from computemesh.kernel.magics.execution import CellRun
from computemesh.kernel.magics.failures import raised_from
from computemesh.kernel.magics.graph import Item, Options
from computemesh.kernel.magics.handle import MeshJob
from computemesh.kernel.magics.validation import check_names, check_plain, pack_items, pack_names, with_culprit
from computemesh.kernel.remote.cell import Cell, Outcome
from computemesh.kernel.remote.source import VALUE, CellSource, CellSyntaxError, InvalidCellError, compiled
from computemesh.kernel.serialization.pickler import Packed, unpack

# What a cell's outcomes mean in the notebook: names that are bound, the value, or the error that is raised.


Kept = Mapping[int, Mapping[str, Any]]
"""Futures of what stayed on the mesh, by run and name."""

_MISSING = object()


@dataclass(frozen=True, slots=True)
class Notebook:
    """Where a cell comes from and where its names and its output go."""

    home: dict[str, Any]
    """The globals that it reads and binds."""
    screen: Screen
    title_of: Callable[[str], str]
    """What tracebacks call a file: ``Cell In[3]`` for a cell, else the file's name."""
    local: dict[str, Any] | None = None
    """The local variables of the function that called; they are read before the globals, and nothing is bound."""
    interactive: bool = True
    """Whether `home` is a notebook's, which has ``_mesh``."""

    @contextmanager
    def with_locals(self) -> Iterator[None]:
        """Let the function's local variables be found among the globals while what goes in is packed.

        Functions travel with the globals that they live in, so both must be one dictionary at that moment.
        """
        hidden = {name: self.home.get(name, _MISSING) for name in self.local or ()}
        self.home.update(self.local or {})
        try:
            yield
        finally:
            for name, value in hidden.items():
                if value is _MISSING:
                    self.home.pop(name, None)
                else:
                    self.home[name] = value


def settled(
    found: Sequence[Outcome | BaseException],
    names: CellNames,
    said: Line,
    notebook: Notebook,
    kept: Kept,
    bound: dict[str, Any] | None = None,
) -> Any:
    """Bind the names that came back and return the value, or the list of values.

    `bound` is told the names too.

    Raises:
        Exception: what the cell raised; `MultipleTasksFailedError` when several runs did.
    """
    bound = {} if bound is None else bound
    failed = [
        (number, each) for number, each in enumerate(found) if not isinstance(each, Outcome) or each.failure is not None
    ]
    whole = [each for each in found if isinstance(each, Outcome)]
    if failed:
        if said.single and whole:
            # As here, what the cell had bound before it raised stays bound.
            _bind(_names_of(whole, notebook, kept)[0], whole, said, notebook, bound)
        raise raised_from(failed, len(found), notebook.title_of, notebook.home, said.timeout)
    by_run = _names_of(whole, notebook, kept)
    values = [_value(outcome, notebook, kept) for outcome in whole]
    # A last line such as print(...) gives None in every run, which is no result, as it is none here.
    has_value = any(value is not None for value in values)
    result: Any
    if said.single:
        _bind(by_run[0], whole, said, notebook, bound)
        _say_missing(said, by_run[0], whole[0], notebook)
        result = values[0]
    else:
        _bind(_lists(by_run, whole, names), whole, said, notebook, bound)
        result = values if has_value else None
    if said.output and not said.no_wait:
        notebook.home[said.output] = result if said.single or has_value else []
        return None
    return result


def _lists(by_run: list[dict[str, Any]], outcomes: Sequence[Outcome], names: CellNames) -> dict[str, Any]:
    """Return each name's values as a list in order of the items."""
    bound = sorted({name for found in by_run for name in found} if outcomes else names.binds)
    modules = {name for outcome in outcomes for name in outcome.modules}
    lists: dict[str, Any] = {name: [found.get(name) for found in by_run] for name in bound if name not in modules}
    # Each run imports the same module; a list of it would help nobody.
    return lists | {name: next(found[name] for found in by_run if name in found) for name in modules & set(bound)}


def _names_of(outcomes: Sequence[Outcome], notebook: Notebook, kept: Kept) -> list[dict[str, Any]]:
    """Return what each run bound, and say what stayed behind: once for each name, however many runs."""
    by_run, left = [], dict[str, tuple[str, str, int]]()
    for outcome in outcomes:
        found, stayed = _names_of_one(outcome, notebook)
        found |= {name: future for name, future in kept.get(outcome.index, {}).items() if name != VALUE}
        by_run.append(found)
        for name, why in stayed.items():
            node, first_why, count = left.get(name, (outcome.node, why, 0))
            left[name] = node, first_why, count + 1
    for name, (node, why, count) in left.items():
        shown = name if " " in name else f"`{name}`"
        more = f" (and so in {count - 1} other run{'s' * (count > 2)})" if count > 1 else ""
        notebook.screen.text("stderr", f"{shown} stayed on node {node}{more}: {why}\n")
    return by_run


def _names_of_one(outcome: Outcome, notebook: Notebook) -> tuple[dict[str, Any], dict[str, str]]:
    modules: dict[str, Any] = {}
    left = dict(outcome.left)
    for name, module in outcome.modules.items():
        try:
            modules[name] = import_module(module)
        except ImportError as error:
            left[name] = str(error)
    if notebook.local is None:
        # Before the rest is unpacked: the cell's classes may use their modules while their objects are made.
        notebook.home.update(modules)
    found: dict[str, Any] = {}
    if outcome.names:
        try:
            found = unpack(outcome.names, notebook.home)
        except Exception as error:
            raise MultipleTasksFailedError(
                f"What the cell bound on node {outcome.node} cannot be read here: {type(error).__name__}: {error}. "
                "Install here what is missing, or convert it on the node",
                [error],
            ) from None
    return {**found, **modules}, left


def _bind(
    found: Mapping[str, Any], outcomes: Sequence[Outcome], said: Line, notebook: Notebook, bound: dict[str, Any]
) -> None:
    bound.update(found)
    if notebook.local is not None:
        return
    notebook.home.update(found)
    if said.single:
        for name in outcomes[0].deleted:
            notebook.home.pop(name, None)


def _say_missing(said: Line, found: Mapping[str, Any], outcome: Outcome, notebook: Notebook) -> None:
    for name in said.returns or ():
        if name not in found and name not in outcome.left:
            notebook.screen.text("stderr", f"`{name}` did not come back: the cell had no such name at its end\n")


def _value(outcome: Outcome, notebook: Notebook, kept: Kept) -> Any:
    if VALUE in kept.get(outcome.index, {}):
        return kept[outcome.index][VALUE]
    if outcome.value_shown is not None:
        notebook.screen.display(outcome.value_shown, {}, None, False)
        return None
    return None if outcome.value is None else unpack(outcome.value, notebook.home)


def run_text(line: str, raw: str, source: CellSource, notebook: Notebook) -> Any:
    """Run a cell on the mesh, bind what it binds, and return the value of its last expression.

    With ``--no-wait`` return the job's handle at once.

    Raises:
        InvalidCellError, InvalidRequirementError, SerializationError: it cannot run as it is; nothing has run.
        Exception: what the cell raised, with the remote traceback; `MultipleTasksFailedError` when several runs did.
    """
    said = parse_line(line)
    if said.help:
        notebook.screen.text("stdout", help_text())
        return None
    if not raw.strip():
        raise InvalidCellError(
            "%%mesh: the cell is empty; write the code below this line. `%%mesh --help` lists the options"
        )
    names = _checked_names(said, raw, source, notebook)
    with notebook.with_locals():
        items = _items(said, notebook)
        if items is not None and not items:
            return settled([], names, said, notebook, {})
        shared, packed = _packed(said, names, compiled(source), items, notebook)
    mesh = current()
    if said.migrate or not isinstance(said.checkpoint, bool):
        tell_if_fixed(mesh)
    behind = screen_behind()
    screen = behind if said.no_wait else notebook.screen
    cell = Cell(
        source=source,
        names=names,
        run=uuid.uuid4().hex[:12],
        topic=topic_of(mesh.client),
        target=said.target,
        timeout=said.timeout,
        keep=said.keep,
        modules=_installed_modules(names.reads | shared.needs, notebook.home),
    )
    options = _options(said, mesh)
    shared, packed = _shipped(mesh, said, shared, packed)
    runs = [Item(worker=worker) for worker in _each(mesh, options)] if said.each else packed
    running = CellRun(mesh, cell, shared, runs, options, screen, notebook.title_of)
    job = MeshJob(
        running,
        lambda found: settled(found, names, said, notebook, running.kept, job.names),
        line.strip() or raw.strip().splitlines()[0],
    )
    if notebook.interactive:
        notebook.home["_mesh"] = job
    if not said.no_wait:
        return job.run_here()
    behind.renewed = job.renew
    job.run_behind(lambda bundle, identity: behind.display(bundle, {}, identity, True))
    if said.output:
        notebook.home[said.output] = job
        return None
    return job


def run(source: str, options: str = "") -> Any:
    """Run code on the mesh as `%%mesh` runs a cell, and return the value of its last expression.

    Names are read from and bound in the notebook, or the calling module. Inside a function its local variables are
    read too; what the code binds is then not bound anywhere, but is in ``_mesh.names`` in a notebook. `options` is
    what would stand on the line after ``%%mesh``: ``mesh.run("simulate(seed)", "for seed in range(8) --retries 2")``.

    Raises:
        InvalidRequirementError: the code or the options cannot be used as they are.
        SerializationError: a variable cannot travel.
        Exception: what the code raised; `MultipleTasksFailedError` when several runs did.
    """
    import textwrap

    from computemesh.kernel.display.renderers import screen_here

    frame = sys._getframe(1)
    home = frame.f_globals
    inside = None if frame.f_locals is home else dict(frame.f_locals)
    number = uuid.uuid4().hex[:6]
    text = textwrap.dedent(source)
    cell = CellSource(text, f"<mesh.run {number}>", text, first_line=1)
    cell.remember()
    notebook = Notebook(home, screen_here(), str, inside, home is _notebook_home())
    try:
        return run_text(options, text, cell, notebook)
    except InvalidCellError as error:
        raise InvalidRequirementError(str(error)) from None


def _notebook_home() -> dict[str, Any] | None:
    module = sys.modules.get("IPython")
    shell = module.get_ipython() if module is not None else None
    home: dict[str, Any] | None = shell.user_ns if shell is not None else None
    return home


# ---------------------------------------------------------------- in


def _checked_names(said: Line, raw: str, source: CellSource, notebook: Notebook) -> CellNames:
    """Return what goes in and comes back, after all that can be refused or warned about from the text alone."""
    try:
        compiled(source)
    except SyntaxError as error:
        raise CellSyntaxError(error, notebook.title_of(source.filename)) from None
    names = cell_names(source.text, said.target)
    known = {**notebook.home, **(notebook.local or {})}
    check_plain(raw, source.text, frozenset(known) | names.binds)
    if said.ship is not None:
        for name in said.ship:
            if name not in known:
                raise InvalidCellError(f"%%mesh --input {name}: the notebook has no `{name}`")
        names = replace(names, reads=frozenset(said.ship))
    loop_names = frozenset(target_names(said.target)) if said.target else frozenset()
    sent = {name: known[name] for name in names.reads - loop_names if name in known}
    changed = changed_in_place(source.text, sent, names.binds | loop_names | frozenset(said.returns or ()))
    if changed:
        notebook.screen.text("stderr", warning_text(changed))
    if said.returns is not None:
        names = replace(names, binds=frozenset(said.returns), star=False)
    return replace(names, reads=names.reads - loop_names)


def _items(said: Line, notebook: Notebook) -> list[Any] | None:
    if not said.target:
        return None
    found = eval(said.items, notebook.home)  # noqa: S307 - the user's own expression, in the notebook
    try:
        return list(found)
    except TypeError:
        raise InvalidCellError(
            f"%%mesh for {said.target} in {said.items}: {type(found).__name__} cannot be gone over"
        ) from None


def _packed(
    said: Line, names: CellNames, code: CodeType, items: Sequence[Any] | None, notebook: Notebook
) -> tuple[Packed, list[Item]]:
    """Pack what goes in: the names that all runs share, and each run's item."""
    limit = config.get_bytes("notebook.max-input-size") if said.ship_limit is None else said.ship_limit
    check_names(names.reads, notebook.home)
    try:
        shared = pack_names(names.reads, notebook.home, limit, code)
    except SerializationError as error:
        raise with_culprit(error, notebook.home) from None
    if items is None:
        return shared, [Item()]
    return shared, [Item(packed) for packed in pack_items(items, notebook.home)]


def _shipped(mesh: Mesh, said: Line, shared: Packed, items: list[Item]) -> tuple[Packed, list[Item]]:
    """Put futures in place of what is large, and files beside the names: each is sent to a node once."""
    shipment = Shipment(mesh)
    shared = with_files(shared, uploads_for(mesh, said.files, limit=said.ship_limit))
    return shipment.shipped(shared), [
        replace(item, packed=shipment.shipped(item.packed)) if item.packed else item for item in items
    ]


def _installed_modules(names: Iterable[str], home: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """Return the names of modules that every machine has or may have installed; the user's own travel by value."""
    found = []
    for name in sorted(names):
        module = home.get(name)
        if isinstance(module, ModuleType):
            file = str(getattr(module, "__file__", None) or "")
            root = module.__name__.partition(".")[0]
            if root in sys.stdlib_module_names or {"site-packages", "dist-packages"} & set(Path(file).parts):
                found.append((name, module.__name__))
    return tuple(found)


def _each(mesh: Mesh, options: Options) -> list[str]:
    workers = [row.worker for row in mesh.nodes() if row.available and row.worker]
    if options.workers:
        workers = [worker for worker in workers if worker in options.workers]
    if not workers:
        raise NotConnectedError("No node takes tasks at the moment: `mesh.nodes()` says why")
    return workers


def _options(said: Line, mesh: Mesh) -> Options:
    after = config.get_seconds("notebook.progress-after") if said.progress_after is None else said.progress_after
    return Options(
        requirement=said.requirement,
        checkpoint=said.checkpoint,
        migrate=said.migrate,
        retries=said.retries,
        replicas=said.replicas,
        timeout=said.timeout,
        # A handle shows progress from the beginning.
        progress_after=0.0 if said.no_wait else after,
        workers=tuple(matching(said.where, mesh.nodes())) if said.where else (),
        cap_lines=config.get("notebook.max-output-lines") if said.cap is None else said.cap,
        cap_characters=config.get_bytes("notebook.max-output-size") if said.cap is None else sys.maxsize,
        handle=(said.output or "job") if said.no_wait else "_mesh",
    )
