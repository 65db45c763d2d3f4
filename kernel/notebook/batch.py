"""``mesh batch *.ipynb --out DIR``: runs many notebooks on the mesh, each by papermill, and says how each went."""

from __future__ import annotations

import hashlib
import html
import json
import logging
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.notebook.files import advice_on

if TYPE_CHECKING:
    from rich.table import Table


SUMMARY = "summary.json"
PAGE = "index.html"
MOST_AT_ONCE = 64
"""Notebooks that are handed to the mesh at a time unless said otherwise; the mesh queues what it has no room for."""
TICK = 0.25
"""Seconds between looks at what has changed."""


@dataclass(frozen=True, slots=True)
class Plan:
    """One notebook to run."""

    source: Path
    target: Path
    digest: str
    """Of its text and its parameters: by this a resumed batch knows that it is the same."""

    @property
    def name(self) -> str:
        """What it is called in the table."""
        return self.source.name


@dataclass(frozen=True, slots=True)
class Wishes:
    """How all of them are run."""

    parameters: Mapping[str, Any] = field(default_factory=dict)
    kernel: str | None = None
    timeout: int | None = None
    """Seconds for each cell."""
    at_once: int = MOST_AT_ONCE
    retries: int = 0
    checkpoint: bool = False
    files: Sequence[str] | None = None
    """Files and folders that go along with each; None for those that are configured."""


@dataclass(slots=True)
class Row:
    """How one notebook goes; `state` is waiting, running, done, failed or stopped."""

    name: str
    output: str
    state: str = "waiting"
    cell: int = 0
    cells: int = 0
    nodes: list[str] = field(default_factory=list)
    """Where it ran, in order."""
    started: float = 0.0
    """Monotonic seconds."""
    seconds: float = 0.0
    attempts: int = 0
    error: str = ""
    earlier: bool = False
    """It was done by an earlier batch."""
    digest: str = ""


def plans_of(notebooks: Sequence[Path], out: Path, parameters: Mapping[str, Any]) -> list[Plan]:
    """Return what is to be run.

    Raises:
        ConfigurationError: a notebook cannot be read, two would write the same output, or one would overwrite itself.
    """
    plans: dict[Path, Plan] = {}
    for source in notebooks:
        target = out / source.name
        if target in plans:
            raise ConfigurationError(
                f"{plans[target].source} and {source} would both be written to {target}: run them with different --out"
            )
        if target.resolve() == source.resolve():
            raise ConfigurationError(f"{source} would be overwritten by its own output: choose another --out")
        try:
            text = source.read_bytes()
            json.loads(text)["cells"]
        except OSError as error:
            raise ConfigurationError(f"{source} cannot be read: {error.strerror}") from None
        except (ValueError, KeyError, TypeError):
            raise ConfigurationError(f"{source} is no notebook") from None
        asked = json.dumps(parameters, sort_keys=True, default=str).encode()
        plans[target] = Plan(source, target, hashlib.sha256(text + asked).hexdigest()[:32])
    return list(plans.values())


def done_before(out: Path, plans: Sequence[Plan]) -> dict[Path, Row]:
    """Return by output what an earlier batch in `out` has done of the same notebooks with the same parameters."""
    try:
        rows = [Row(**entry) for entry in json.loads((out / SUMMARY).read_text("utf-8"))["notebooks"]]
    except (OSError, ValueError, KeyError, TypeError):
        return {}
    by_digest = {(row.output, row.digest): row for row in rows if row.state == "done"}
    found = {plan.target: by_digest.get((plan.target.name, plan.digest)) for plan in plans if plan.target.exists()}
    return {target: row for target, row in found.items() if row is not None}


class Batch:
    """Runs plans; `watch` is called with all rows whenever something has changed, in the thread of `run`."""

    def __init__(
        self, plans: Sequence[Plan], wishes: Wishes, out: Path, earlier: Mapping[Path, Row], watch: Callable[[], None]
    ) -> None:
        self._plans, self._wishes, self._out, self._watch = plans, wishes, out, watch
        self.rows = [earlier.get(plan.target) or _waiting(plan) for plan in plans]
        for row in self.rows:
            row.earlier = row.state == "done"
        self.stop = threading.Event()

    def run(self) -> None:
        """Run all that is not done. Rows, outputs and the summary are whole at any moment.

        Raises:
            KeyboardInterrupt: all notebooks were stopped and saved.
        """
        self._out.mkdir(parents=True, exist_ok=True)
        logging.getLogger("papermill").setLevel(logging.ERROR)
        todo = [(plan, row) for plan, row in zip(self._plans, self.rows, strict=True) if not row.earlier]
        with ThreadPoolExecutor(max(1, min(self._wishes.at_once, len(todo))), "notebook") as pool:
            running = [pool.submit(self._one, plan, row) for plan, row in todo]
            try:
                self._wait(running)
            except BaseException:
                self.stop.set()
                for future in running:
                    future.cancel()
                wait(running)
                raise
            finally:
                self._save()
                self._watch()
        for future in running:
            future.result()

    def _wait(self, running: Sequence[Any]) -> None:
        left = set(running)
        while left:
            ended, left = wait(left, timeout=TICK)
            if ended:
                self._save()
            self._watch()

    def _one(self, plan: Plan, row: Row) -> None:
        from computemesh.kernel.notebook.monitor import Stopped

        row.started = time.monotonic()
        for attempt in range(1, self._wishes.retries + 2):
            row.attempts, row.cell, row.error = attempt, 0, ""
            try:
                self._papermill(plan, row)
            except Stopped:
                row.state = "stopped"
            except Exception as error:  # whatever it was, it is this notebook's
                row.state, row.error = "failed", error_text(error)
            else:
                row.state = "done"
            row.seconds = time.monotonic() - row.started
            if row.state != "failed" or self.stop.is_set():
                return

    def _papermill(self, plan: Plan, row: Row) -> None:
        import papermill

        def watch(message: Mapping[str, Any]) -> None:
            if message["kind"] == "start":
                row.state = "running"
                row.nodes.append(message["node"])
            elif message["kind"] in ("cell-start", "cell-end"):
                row.cell = message["cell"] + (message["kind"] == "cell-end")

        row.cells = len(json.loads(plan.source.read_text("utf-8"))["cells"]) + bool(self._wishes.parameters)
        papermill.execute_notebook(
            plan.source,
            plan.target,
            dict(self._wishes.parameters),
            engine_name="mesh",
            kernel_name=self._wishes.kernel,
            progress_bar=False,
            execution_timeout=self._wishes.timeout,
            checkpoint=self._wishes.checkpoint,
            files=self._wishes.files,
            watch=watch,
            stop=self.stop,
        )

    def _save(self) -> None:

        for name, text in (
            (SUMMARY, json.dumps({"notebooks": plain_rows(self.rows)}, indent=1)),
            (PAGE, page(self.rows)),
        ):
            unfinished = self._out / f".{name}.part"
            unfinished.write_text(text, "utf-8")
            unfinished.replace(self._out / name)


def error_text(error: BaseException) -> str:
    """Return one line for the table: what the notebook's own code raised, or what stopped it."""
    name = getattr(error, "ename", "")
    if name:
        said = str(getattr(error, "evalue", ""))
        first = f"cell {getattr(error, 'exec_count', '?')}: {name}: {said}".splitlines()[0]
        advice = advice_on(name, said, Path.cwd())
        return f"{first}. {advice}" if advice else first
    first = (str(error).strip().splitlines() or [""])[0]
    return f"{type(error).__name__}: {first}"


def _waiting(plan: Plan) -> Row:
    return Row(plan.name, plan.target.name, digest=plan.digest)


# The summary of a batch: a page for people, plain data for programs.


_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{title}</title>
<style>
:root {{ color-scheme: light dark; --line: #8884; --good: #2a7d46; --bad: #c0392b; --dim: #777; }}
body {{ font: 15px/1.5 system-ui, sans-serif; max-width: 70rem; margin: 2rem auto; padding: 0 1rem; }}
h1 {{ font-size: 1.3rem; font-weight: 600; }}
table {{ border-collapse: collapse; width: 100%; }}
th, td {{ text-align: left; padding: .4rem .8rem .4rem 0; border-bottom: 1px solid var(--line); vertical-align: top; }}
th {{ font-weight: 600; color: var(--dim); }} td.number {{ text-align: right; font-variant-numeric: tabular-nums; }}
.done {{ color: var(--good); }} .failed {{ color: var(--bad); }} .waiting, .stopped {{ color: var(--dim); }}
code {{ font-size: .9em; overflow-wrap: anywhere; }}
</style>
<h1>{title}</h1>
<table>
<thead><tr><th>Notebook<th>State<th>Cells<th>Seconds<th>Attempts<th>Nodes<th>Error</thead>
<tbody>
{rows}
</tbody></table>
</html>
"""
_ROW = (
    '<tr><td><a href="{link}">{name}</a><td class="{state}">{state}<td class="number">{cell}/{cells}'
    '<td class="number">{seconds:.1f}<td class="number">{attempts}<td>{nodes}<td><code>{error}</code></tr>'
)


def in_words(rows: Sequence[Row]) -> str:
    """Return how many notebooks are in which state, such as ``6 notebooks: 5 done, 1 failed``."""
    counts = Counter(row.state for row in rows)
    order = ("done", "failed", "stopped", "running", "waiting")
    parts = ", ".join(f"{counts[state]} {state}" for state in order if counts[state])
    return f"{len(rows)} notebook{'s' * (len(rows) != 1)}: {parts}"


def page(rows: Sequence[Row]) -> str:
    """Return the summary as a page that needs nothing else."""
    lines = (
        _ROW.format(
            link=html.escape(quote(row.output)),
            name=html.escape(row.name),
            state=html.escape(row.state),
            cell=row.cell,
            cells=row.cells,
            seconds=row.seconds,
            attempts=row.attempts,
            nodes=html.escape(", ".join(row.nodes)),
            error=html.escape(row.error),
        )
        for row in rows
    )
    return _PAGE.format(title=html.escape(in_words(rows)), rows="\n".join(lines))


def plain_rows(rows: Sequence[Row]) -> list[dict[str, Any]]:
    """Return the rows as plain data; a time of this process's clock means nothing to others and is left out."""
    return [{**asdict(row), "started": 0.0} for row in rows]


# Shows a running batch: a live table in a terminal, a line for each change elsewhere.


_STYLES = {"done": "green", "failed": "red", "running": "bold", "waiting": "dim", "stopped": "yellow"}


def table(rows: Sequence[Row], now: float) -> Table:
    """Return the table of all rows; `now` in monotonic seconds."""
    from rich.table import Table
    from rich.text import Text

    made = Table(title=in_words(rows), title_justify="left", box=None, pad_edge=False)
    for title, justify in (
        ("Notebook", "left"),
        ("State", "left"),
        ("Cells", "right"),
        ("Time", "right"),
        ("Node", "left"),
    ):
        made.add_column(title, justify=justify)  # type: ignore[arg-type]
    made.add_column("", overflow="ellipsis", no_wrap=True, ratio=1)
    for row in rows:
        again = f" (attempt {row.attempts})" if row.attempts > 1 else ""
        seconds = now - row.started if row.state == "running" else row.seconds
        said = "done before" if row.earlier else f"{row.state}{again}"
        made.add_row(
            Text(row.name), Text(said, _STYLES[row.state]), f"{row.cell}/{row.cells}" if row.cells else "",
            f"{seconds:.0f} s" if row.attempts else "", Text(row.nodes[-1] if row.nodes else ""),
            Text(row.error, "red"),
        )  # fmt: skip
    return made


def line(row: Row) -> str:
    """Return what one row has come to, for a log."""
    where = f" on {row.nodes[-1]}" if row.nodes else ""
    took = f" after {row.seconds:.1f} s" if row.state in ("done", "failed", "stopped") else ""
    return f"{row.name}: {row.state}{where}{took}" + (f": {row.error}" if row.error else "")


@contextmanager
def shown(rows: Callable[[], Sequence[Row]], console: Any) -> Iterator[Callable[[], None]]:
    """Yield what is to be called whenever something may have changed."""
    if not console.is_terminal:
        told: dict[str, str] = {}

        def tell() -> None:
            for row in rows():
                if row.state != "waiting" and told.get(row.output) != f"{row.state} {row.attempts}":
                    told[row.output] = f"{row.state} {row.attempts}"
                    console.print(line(row), highlight=False, markup=False, soft_wrap=True)

        yield tell
        return
    from rich.live import Live

    with Live(console=console, refresh_per_second=4, transient=False) as live:
        yield lambda: live.update(table(rows(), time.monotonic()))


# The command ``mesh batch``: from what was typed to the exit code.


def parameters_of(given: Sequence[tuple[str, str]], file: Path | None) -> dict[str, Any]:
    """Return the parameters of ``-p`` and ``--parameters``, read as papermill reads its own; the former count over
    the latter.

    Raises:
        ConfigurationError: the file holds no mapping.
    """
    import yaml

    found: dict[str, Any] = {}
    if file is not None:
        try:
            read = yaml.safe_load(file.read_text("utf-8"))
        except (OSError, ValueError, yaml.YAMLError) as error:
            raise ConfigurationError(f"The parameters in {file} cannot be read: {error}") from None
        if not isinstance(read, dict):
            raise ConfigurationError(f"{file} holds no parameters: write one `name: value` a line")
        found.update(read)
    found.update({name: _typed(value) for name, value in given})
    return found


def _typed(text: str) -> Any:
    words = {"True": True, "False": False, "None": None}
    if text in words:
        return words[text]
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text


def run_batch(notebooks: Sequence[Path], out: Path, wishes: Wishes, resume: bool) -> int:
    """Run notebooks and show how they go; return the exit code.

    Raises:
        ConfigurationError: something that was typed cannot be used; nothing has run.
        DriverError: the mesh cannot be reached.
    """
    from rich.console import Console

    from computemesh.kernel.client.connection import current

    plans = plans_of(notebooks, out, wishes.parameters)
    earlier = done_before(out, plans) if resume else {}
    current()
    _import_nbformat()
    console = Console()
    signal.signal(signal.SIGTERM, _as_interrupt)
    code = 0
    with shown(lambda: batch.rows, console) as watch:
        batch = Batch(plans, wishes, out, earlier, watch)
        try:
            batch.run()
        except KeyboardInterrupt as error:
            code = 128 + (signal.SIGTERM if isinstance(error, _Terminated) else signal.SIGINT)
    console.print(f"{in_words(batch.rows)}; see {out / PAGE}", highlight=False, soft_wrap=True)
    return code or int(any(row.state != "done" for row in batch.rows))


def _import_nbformat() -> None:
    """Import it without a grammar of URIs, which jsonschema would import first and which takes two seconds to build.

    No schema of notebooks has such a URI, and nobody else's code runs in this process.
    """
    grammar = "rfc3987_syntax"
    if "jsonschema" in sys.modules or grammar in sys.modules:
        return
    sys.modules[grammar] = None  # type: ignore[assignment]
    try:
        import nbformat  # noqa: F401 - the import is what counts
    finally:
        del sys.modules[grammar]


class _Terminated(KeyboardInterrupt):
    """SIGTERM stops a batch as Ctrl-C does."""


def _as_interrupt(number: int, frame: Any) -> None:
    raise _Terminated
