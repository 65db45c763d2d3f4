"""Implementation of ``mesh batch``, which runs many notebooks through papermill and reports their status."""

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
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.notebook.files import missing_file_hint
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

logger = logging.getLogger(__name__)

SUMMARY_FILE = "summary.json"
REPORT_FILE = "index.html"
DEFAULT_CONCURRENCY = 64
"""Notebooks submitted at a time. The scheduler queues those that exceed the mesh's capacity."""
POLL_INTERVAL = 0.25
"""Seconds between display updates."""
_PAGE_TEMPLATE = """<!doctype html>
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
_ROW_TEMPLATE = (
    '<tr><td><a href="{link}">{name}</a><td class="{state}">{state}<td class="number">{cell}/{cells}'
    '<td class="number">{seconds:.1f}<td class="number">{attempts}<td>{nodes}<td><code>{error}</code></tr>'
)
_STYLES = {"done": "green", "failed": "red", "running": "bold", "waiting": "dim", "stopped": "yellow"}


@dataclass(frozen=True, slots=True)
class BatchItem:
    """Input and output paths of one notebook."""

    source: Path
    target: Path
    digest: str
    """Hash of the content and parameters. A resumed batch uses it to detect changes."""

    @property
    def name(self) -> str:
        """File name of the input notebook."""
        return self.source.name


@dataclass(frozen=True, slots=True)
class BatchOptions:
    """Options that apply to every notebook of a batch."""

    parameters: Mapping[str, Any] = field(default_factory=dict)
    kernel: str | None = None
    timeout: int | None = None
    """Time limit per cell in seconds."""
    concurrency: int = DEFAULT_CONCURRENCY
    retries: int = 0
    checkpoint: bool = False
    files: Sequence[str] | None = None
    """Files and directories to upload. None uses the ``notebook.files`` setting."""


@dataclass(slots=True)
class NotebookStatus:
    """One row of the batch report. `state` is waiting, running, done, failed or stopped."""

    name: str
    output: str
    state: str = "waiting"
    cell: int = 0  # Number of completed cells.
    cells: int = 0
    nodes: list[str] = field(default_factory=list)
    """Node of each start, in order."""
    started: float = 0.0
    """Value of `time.monotonic` at submission."""
    seconds: float = 0.0
    attempts: int = 0
    error: str = ""
    skipped: bool = False
    """Whether a previous batch already completed the notebook."""
    digest: str = ""


def plan_batch(notebooks: Sequence[Path], out: Path, parameters: Mapping[str, Any]) -> list[BatchItem]:
    """Assign output paths. Raise `ConfigurationError` for unreadable notebooks or conflicting paths."""
    items: dict[Path, BatchItem] = {}
    for source in notebooks:
        target = out / source.name
        if target in items:
            raise ConfigurationError(
                f"{items[target].source} and {source} would both be written to {target}. "
                "Run them separately with different --out directories."
            )
        if target.resolve() == source.resolve():
            raise ConfigurationError(f"{source} would be overwritten by its own output. Use another --out directory.")
        try:
            text = source.read_bytes()
            json.loads(text)["cells"]
        except OSError as error:
            raise ConfigurationError(f"Cannot read {source}: {error.strerror}.") from None
        except (ValueError, KeyError, TypeError):
            raise ConfigurationError(f"{source} is not a valid Jupyter notebook. Pass an .ipynb file.") from None
        encoded_parameters = json.dumps(parameters, sort_keys=True, default=str).encode()
        items[target] = BatchItem(source, target, hashlib.sha256(text + encoded_parameters).hexdigest()[:32])
    return list(items.values())


def load_completed(out: Path, items: Sequence[BatchItem]) -> dict[Path, NotebookStatus]:
    """Return the unchanged notebooks that a previous batch in `out` completed, by output path."""
    try:
        rows = [NotebookStatus(**entry) for entry in json.loads((out / SUMMARY_FILE).read_text("utf-8"))["notebooks"]]
    except (OSError, ValueError, KeyError, TypeError):
        logger.debug("No usable batch summary in %s", out, exc_info=True)
        return {}
    by_digest = {(row.output, row.digest): row for row in rows if row.state == "done"}
    matches = {item.target: by_digest.get((item.target.name, item.digest)) for item in items if item.target.exists()}
    return {target: row for target, row in matches.items() if row is not None}


class NotebookBatch:
    """Concurrent execution of notebooks. `on_update` is called periodically in the thread that calls `run`."""

    def __init__(
        self,
        items: Sequence[BatchItem],
        options: BatchOptions,
        out: Path,
        completed: Mapping[Path, NotebookStatus],
        on_update: Callable[[], None],
    ) -> None:
        self._items, self._options, self._out, self._on_update = items, options, out, on_update
        self.rows = [
            completed.get(item.target) or NotebookStatus(item.name, item.target.name, digest=item.digest)
            for item in items
        ]
        for row in self.rows:
            row.skipped = row.state == "done"
        self.stop = threading.Event()

    def run(self) -> None:
        """Run the incomplete notebooks. On an interrupt, stop them and save the summary before re-raising."""
        self._out.mkdir(parents=True, exist_ok=True)
        logging.getLogger("papermill").setLevel(logging.ERROR)
        todo = [(item, row) for item, row in zip(self._items, self.rows, strict=True) if not row.skipped]
        with ThreadPoolExecutor(max(1, min(self._options.concurrency, len(todo))), "notebook") as pool:
            running = [pool.submit(self._run_with_retries, item, row) for item, row in todo]
            try:
                self._wait(running)
            except BaseException:
                self.stop.set()
                for future in running:
                    future.cancel()
                wait(running)
                raise
            finally:
                self._save_summary()
                self._on_update()
        for future in running:
            future.result()

    def _wait(self, running: Sequence[Future[None]]) -> None:
        pending = set(running)
        while pending:
            done, pending = wait(pending, timeout=POLL_INTERVAL)
            if done:
                self._save_summary()
            self._on_update()

    def _run_with_retries(self, item: BatchItem, row: NotebookStatus) -> None:
        from computemesh.kernel.notebook.monitor import NotebookInterrupt

        row.started = time.monotonic()
        for attempt in range(1, self._options.retries + 2):
            row.attempts, row.cell, row.error = attempt, 0, ""
            try:
                self._execute(item, row)
            except NotebookInterrupt:
                row.state = "stopped"
            except Exception as error:  # one failure must not stop the other notebooks
                row.state, row.error = "failed", format_error(error)
            else:
                row.state = "done"
            row.seconds = time.monotonic() - row.started
            if row.state != "failed" or self.stop.is_set():
                return

    def _execute(self, item: BatchItem, row: NotebookStatus) -> None:
        import papermill

        def on_message(message: Mapping[str, Any]) -> None:
            if message["kind"] == "start":
                row.state = "running"
                row.nodes.append(message["node"])
            elif message["kind"] in ("cell-start", "cell-end"):
                row.cell = message["cell"] + (message["kind"] == "cell-end")

        # papermill injects one more cell for the parameters.
        row.cells = len(json.loads(item.source.read_text("utf-8"))["cells"]) + bool(self._options.parameters)
        papermill.execute_notebook(
            item.source,
            item.target,
            dict(self._options.parameters),
            engine_name="mesh",
            kernel_name=self._options.kernel,
            progress_bar=False,
            execution_timeout=self._options.timeout,
            checkpoint=self._options.checkpoint,
            files=self._options.files,
            watch=on_message,
            stop=self.stop,
        )

    def _save_summary(self) -> None:
        for name, text in (
            (SUMMARY_FILE, json.dumps({"notebooks": rows_to_dicts(self.rows)}, indent=1)),
            (REPORT_FILE, render_report(self.rows)),
        ):
            temporary = self._out / f".{name}.part"
            temporary.write_text(text, "utf-8")
            temporary.replace(self._out / name)


def format_error(error: BaseException) -> str:
    """Format a notebook's error as one line."""
    name = getattr(error, "ename", "")
    if name:
        message = str(getattr(error, "evalue", ""))
        first = f"cell {getattr(error, 'exec_count', '?')}: {name}: {message}".splitlines()[0]
        hint = missing_file_hint(name, message, Path.cwd())
        return f"{first}. {hint}" if hint else first
    first = (str(error).strip().splitlines() or [""])[0]
    return f"{type(error).__name__}: {first}"


def format_counts(rows: Sequence[NotebookStatus]) -> str:
    """Format the counts by state, such as ``6 notebooks: 5 done, 1 failed``."""
    counts = Counter(row.state for row in rows)
    order = ("done", "failed", "stopped", "running", "waiting")
    parts = ", ".join(f"{counts[state]} {state}" for state in order if counts[state])
    return f"{format_count(len(rows), 'notebook')}: {parts}"


def render_report(rows: Sequence[NotebookStatus]) -> str:
    """Render the report as a self-contained HTML page."""
    lines = (
        _ROW_TEMPLATE.format(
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
    return _PAGE_TEMPLATE.format(title=html.escape(format_counts(rows)), rows="\n".join(lines))


def rows_to_dicts(rows: Sequence[NotebookStatus]) -> list[dict[str, Any]]:
    """Convert rows for JSON. `started` is zeroed, because monotonic time is meaningless to other processes."""
    return [{**asdict(row), "started": 0.0} for row in rows]


def render_table(rows: Sequence[NotebookStatus], now: float) -> Table:
    """Render the status table. `now` is a `time.monotonic` value."""
    from rich.table import Table
    from rich.text import Text

    table = Table(title=format_counts(rows), title_justify="left", box=None, pad_edge=False)
    for title in ("Notebook", "State", "Cells", "Time", "Node"):
        table.add_column(title, justify="right" if title in ("Cells", "Time") else "left")
    table.add_column("", overflow="ellipsis", no_wrap=True, ratio=1)
    for row in rows:
        attempt = f" (attempt {row.attempts})" if row.attempts > 1 else ""
        seconds = now - row.started if row.state == "running" else row.seconds
        message = "already done" if row.skipped else f"{row.state}{attempt}"
        table.add_row(
            Text(row.name), Text(message, _STYLES[row.state]), f"{row.cell}/{row.cells}" if row.cells else "",
            f"{seconds:.0f} s" if row.attempts else "", Text(row.nodes[-1] if row.nodes else ""),
            Text(row.error, "red"),
        )  # fmt: skip
    return table


def format_status(row: NotebookStatus) -> str:
    """Format one notebook's status as a log line."""
    node = f" on {row.nodes[-1]}" if row.nodes else ""
    elapsed = f" after {row.seconds:.1f} s" if row.state in ("done", "failed", "stopped") else ""
    return f"{row.name}: {row.state}{node}{elapsed}" + (f": {row.error}" if row.error else "")


@contextmanager
def progress_display(rows: Callable[[], Sequence[NotebookStatus]], console: Console) -> Iterator[Callable[[], None]]:
    """Yield a callback that updates a live table on a terminal, and logs state changes otherwise."""
    if not console.is_terminal:
        logged: dict[str, str] = {}

        def log_changes() -> None:
            for row in rows():
                if row.state != "waiting" and logged.get(row.output) != f"{row.state} {row.attempts}":
                    logged[row.output] = f"{row.state} {row.attempts}"
                    console.print(format_status(row), highlight=False, markup=False, soft_wrap=True)

        yield log_changes
        return
    from rich.live import Live

    with Live(console=console, refresh_per_second=4, transient=False) as live:
        yield lambda: live.update(render_table(rows(), time.monotonic()))


def parse_parameters(pairs: Sequence[tuple[str, str]], file: Path | None) -> dict[str, Any]:
    """Merge ``-p`` pairs over the ``--parameters`` YAML file, converting values as papermill does."""
    import yaml

    parameters: dict[str, Any] = {}
    if file is not None:
        try:
            content = yaml.safe_load(file.read_text("utf-8"))
        except (OSError, ValueError, yaml.YAMLError) as error:
            raise ConfigurationError(f"Cannot read the parameters file {file}: {error}") from None
        if not isinstance(content, dict):
            raise ConfigurationError(f"{file} is not a YAML mapping. Write one `name: value` pair per line.")
        parameters.update(content)
    parameters.update({name: _parse_value(value) for name, value in pairs})
    return parameters


def _parse_value(text: str) -> object:
    constants = {"True": True, "False": False, "None": None}
    if text in constants:
        return constants[text]
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text


def run_batch(notebooks: Sequence[Path], out: Path, options: BatchOptions, resume: bool) -> int:
    """Validate and run the notebooks, display their progress, and return the exit code."""
    from rich.console import Console

    from computemesh.kernel.client.connection import get_mesh

    items = plan_batch(notebooks, out, options.parameters)
    completed = load_completed(out, items) if resume else {}
    get_mesh()  # Connect first, so that errors and warnings appear before the live display.
    _import_nbformat()
    console = Console()
    signal.signal(signal.SIGTERM, _handle_sigterm)
    code = 0
    with progress_display(lambda: batch.rows, console) as on_update:
        batch = NotebookBatch(items, options, out, completed, on_update)
        try:
            batch.run()
        except KeyboardInterrupt as error:
            code = 128 + (signal.SIGTERM if isinstance(error, _SigtermInterrupt) else signal.SIGINT)
    console.print(f"{format_counts(batch.rows)}; see {out / REPORT_FILE}", highlight=False, soft_wrap=True)
    return code or int(any(row.state != "done" for row in batch.rows))


def _import_nbformat() -> None:
    """Import nbformat without jsonschema's optional IRI grammar, which takes two seconds to load.

    Notebook schemas do not use IRIs, and no user code runs in this process.
    """
    grammar = "rfc3987_syntax"
    if "jsonschema" in sys.modules or grammar in sys.modules:
        return
    sys.modules[grammar] = None  # type: ignore[assignment]
    try:
        import nbformat  # noqa: F401
    finally:
        del sys.modules[grammar]


class _SigtermInterrupt(KeyboardInterrupt):
    """Raised on SIGTERM, to stop the batch in the same way as Ctrl-C."""


def _handle_sigterm(signum: int, frame: FrameType | None) -> None:
    raise _SigtermInterrupt
