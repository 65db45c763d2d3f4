"""Prints jobs, results and credits. All text from tasks and nodes is escaped."""

from __future__ import annotations

import csv
import io
import json
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import click

from computemesh.exceptions import DriverUnreachableError
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.results import escape_text, format_counts, to_record, to_table
from computemesh.kernel.batch.sql_job import SqlJob
from computemesh.kernel.inference.jobs import MODEL_KINDS, describe_tokens, to_answer_table
from computemesh.models.batch import SDK_KIND, JobInfo, TaskInfo, TaskState
from computemesh.models.credits import CreditSettings, CreditSummary, Transfer
from computemesh.net.job_client import RETRY_DELAY, JobClient
from computemesh.utils.formatting import escape_control_characters, format_count, format_timestamp

MAX_CELL_WIDTH = 60
MAX_SHOWN_ERRORS = 5
MAX_SHOWN_ROWS = 1000
MAX_STATUS_SIZE = 5 * 10**6
"""Characters of tasks that ``mesh jobs status`` reads to count tokens."""
LOG_INTERVAL = 10.0
"""Seconds between progress lines if stderr is not a terminal."""


def print_json(value: object) -> None:
    """Print a value as JSON. Dataclasses become objects."""
    click.echo(json.dumps(value, indent=2, default=asdict))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print aligned columns. A table of rich would take a minute for the largest jobs."""
    lines = [[escape_control_characters(_format_cell(cell)) or "-" for cell in row] for row in (columns, *rows)]
    widths = [min(MAX_CELL_WIDTH, max(map(len, column))) for column in zip(*lines, strict=True)]
    header, *body = ("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
    click.echo("\n".join((click.style(header, bold=True), *body)))


def _format_cell(value: object) -> str:
    return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def show_jobs(jobs: Sequence[JobInfo]) -> None:
    """Print the table of ``mesh jobs list``. Notices about missing jobs go to stderr."""
    notices = [job for job in jobs if job.kind == SDK_KIND and job.error]
    for notice in notices:
        click.echo(escape_control_characters(notice.error), err=True)
    if not jobs:
        click.echo("There are no jobs. Run `mesh submit` to start one.")
        return
    rows = (
        (
            *(job.id, job.name, job.user, job.kind, job.state),
            *(format_counts(job.counts), format_timestamp(job.created_at), job.description),
        )
        for job in jobs
        if job not in notices
    )
    print_table(("ID", "NAME", "USER", "KIND", "STATE", "TASKS", "CREATED", "DESCRIPTION"), rows)


def show_status(job: JobInfo) -> None:
    """Print the details of a job."""
    times = {"created": job.created_at, "finished": job.finished_at, "expires": job.expires_at}
    fields = {
        "job": job.id,
        "name": job.name,
        "user": job.user,
        "kind": job.kind,
        "description": job.description,
        "state": job.state,
        "tasks": format_counts(job.counts),
        **{label: format_timestamp(value) for label, value in times.items() if value is not None},
        "waiting": job.waiting_reason,
        "error": job.error,
    }
    for label, text in fields.items():
        if text:
            click.echo(f"{label:<12} {_indent(text, 13)}")


def show_tokens(client: JobClient, job: JobInfo) -> None:
    """Print the token totals of a model job, unless that requires a large download."""
    if job.kind not in MODEL_KINDS or not job.counts.succeeded:
        return
    tasks, size = [], 0
    for task in client.iterate_tasks(job.id, TaskState.SUCCEEDED):
        tasks.append(task)
        if (size := size + len(task.payload_json) + len(task.result_json)) > MAX_STATUS_SIZE:
            click.echo(f"{'tokens':<12} Run `mesh jobs results {job.id}` to count them.")
            return
    click.echo(f"{'tokens':<12} {describe_tokens(tasks)}")


def show_errors(tasks: Iterable[TaskInfo]) -> None:
    """Print the first distinct errors to stderr."""
    indexes: dict[str, list[int]] = {}
    for task in tasks:
        if task.error:
            indexes.setdefault(task.error, []).append(task.index)
    for error, (first, *others) in list(indexes.items())[:MAX_SHOWN_ERRORS]:
        click.echo(f"Task {first}{f' and {len(others)} more' if others else ''}: {_indent(error, 4)}", err=True)
    if len(indexes) > MAX_SHOWN_ERRORS:
        click.echo("There are more errors. `mesh jobs results --json` prints all.", err=True)


def _indent(text: str, width: int) -> str:
    return escape_text(text).replace("\n", "\n" + " " * width)


def show_results(job: BatchJob, tasks: Sequence[TaskInfo], as_json: bool, as_csv: bool = False) -> int:
    """Print tasks to stdout, and a summary to stderr. Return 0 if all have succeeded, and otherwise 1."""
    if as_json:
        print_json({**asdict(job.info), "tasks": [to_record(task) for task in tasks]})
    elif as_csv:
        columns, rows = to_table(tasks)
        escape = escape_control_characters if sys.stdout.isatty() else str
        sys.stdout.write(_format_csv_line(map(escape, columns)))
        sys.stdout.writelines(_format_csv_line(escape(_format_cell(cell)) for cell in row) for row in rows)
    elif job.kind in MODEL_KINDS:
        print_table(*to_answer_table(tasks))
    else:
        columns, rows = to_table(tasks)
        # The last two columns are the seconds and the error, which `show_errors` prints in full.
        cells = ([*row[:-2], task.seconds and round(task.seconds, 2)] for row, task in zip(rows, tasks, strict=True))
        print_table(columns[:-1], cells)
    sys.stdout.flush()
    if job.kind in MODEL_KINDS:
        click.echo(f"Tokens: {describe_tokens(tasks)}", err=True)
    if all(task.state is TaskState.SUCCEEDED for task in tasks):
        return 0
    show_errors(tasks)
    advice = f"`mesh jobs retry {job.id}` runs them again" if job.info.state.finished else "Use --wait to wait for them"
    click.echo(f"Not all tasks have succeeded ({format_counts(job.info.counts)}). {advice}.", err=True)
    return 1


def _format_csv_line(cells: Iterable[str]) -> str:
    # Some versions of Python quote a carriage return only if the line terminator has one.
    csv.writer(line := io.StringIO(), lineterminator="\r\n").writerow(cells)
    return line.getvalue().removesuffix("\r\n") + "\n"


def show_table(job: SqlJob, as_json: bool, as_csv: bool, out: Path | None) -> None:
    """Print the combined table of an SQL job, or write it to the Parquet file `out`."""
    with job.open_table() as table:
        if out is not None:
            table.write_parquet(out)
            click.echo(f"Saved {format_count(len(table), 'row')} in {out}.", err=True)
        elif as_json or as_csv:
            is_terminal = sys.stdout.isatty()
            with table.export("json" if as_json else "csv").open(encoding="utf-8", newline="") as file:
                sys.stdout.writelines(map(escape_text, file) if is_terminal else file)
        else:
            print_table(table.columns, table.to_text_rows(MAX_SHOWN_ROWS))
            if len(table) > MAX_SHOWN_ROWS:
                shown = f"These are the first {MAX_SHOWN_ROWS:,} of {len(table):,} rows."
                click.echo(f"{shown} Get all with `mesh jobs results {job.id} --csv`.", err=True)


def wait_for_tasks(job: BatchJob) -> list[TaskInfo]:
    """Show progress until a job has finished, and return its tasks. Exit with status 130 on Ctrl-C."""
    try:
        while True:
            _show_progress(job)
            try:
                tasks = job.tasks()
                if job.info.state.finished:  # Otherwise, another client has retried the job.
                    return tasks
            except DriverUnreachableError:
                time.sleep(RETRY_DELAY)
    except KeyboardInterrupt:
        click.echo(
            f"\nDetached. {job.id} keeps running. Wait with `mesh jobs results {job.id} --wait`, "
            f"or cancel it with `mesh jobs cancel {job.id}`.",
            err=True,
        )
        sys.exit(130)


def _show_progress(job: BatchJob) -> None:
    if not sys.stderr.isatty():
        job.wait(progress=_ProgressLog().update)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
    from rich.table import Column

    text = TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold"))
    columns = (BarColumn(20), MofNCompleteColumn(), TimeElapsedColumn(), text)
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        update = partial(progress.update, progress.add_task("", total=job.info.counts.total))
        job.wait(progress=lambda info, why: update(completed=info.counts.finished, description=_describe(info, why)))


def _describe(job: JobInfo, reason: str) -> str:
    return escape_control_characters(f"{format_counts(job.counts)}. {reason}".rstrip())


class _ProgressLog:
    """Prints a new reason for a delay at once, and new counts every `LOG_INTERVAL`."""

    def __init__(self) -> None:
        self._line, self._reason, self._time = "", "", time.monotonic()

    def update(self, job: JobInfo, reason: str) -> None:
        is_due = (reason and reason != self._reason) or time.monotonic() > self._time + LOG_INTERVAL
        if is_due and (line := _describe(job, reason)) != self._line:
            self._line, self._reason, self._time = line, reason, time.monotonic()
            click.echo(f"{job.id}: {line}", err=True)


def show_logs(client: JobClient, job: BatchJob, task: int | None, follow: bool, as_json: bool) -> None:
    """Print the log of a job or of one task. With `follow`, continue until it has finished."""
    formatter, after, connected = job.create_log_formatter(task), 0, True
    if job.kind in MODEL_KINDS:
        click.echo(f"Models write no log. `mesh jobs results {job.id}` prints the answers.", err=True)
    while True:
        try:
            # The state is read first, so that the last pass prints the complete log.
            finished = not follow or _has_finished(client, job.id, task)
            for entry in client.iterate_logs(job.id, task, after):
                click.echo(json.dumps(asdict(entry)) + "\n" if as_json else formatter.format(entry), nl=False)
                after = entry.sequence
        except DriverUnreachableError as error:
            if not follow:
                raise
            if connected:
                click.echo(f"Waiting for the driver. {error}", err=True)
            finished = connected = False
            time.sleep(RETRY_DELAY)
        else:
            connected = True
        if finished:
            return


def _has_finished(client: JobClient, job: str, task: int | None) -> bool:
    if client.get(job, wait=0.5).state.finished:
        return True
    return task is not None and client.get_task(job, task).state.finished


def describe_prices(settings: CreditSettings) -> str:
    """Return a sentence about the prices."""
    if not settings.enabled:
        return "Credits are disabled, so new jobs are free. An administrator can run `mesh credits enable`."
    return f"A task costs {format_count(settings.price, 'credit')}, and its node's owner earns {settings.payout}."


def show_credits(summary: CreditSummary) -> None:
    """Print the prices and the accounts."""
    click.echo(describe_prices(summary.settings))
    if rows := [(item.name, item.balance, item.reserved, item.spent, item.earned) for item in summary.accounts]:
        print_table(("ACCOUNT", "BALANCE", "RESERVED", "SPENT", "EARNED"), rows)


def show_transfers(transfers: Sequence[Transfer]) -> None:
    """Print the table of ``mesh credits history``."""
    if not transfers:
        click.echo("There are no transfers.")
        return
    rows = (
        (
            *(item.sequence, format_timestamp(item.time), item.kind, item.source, item.destination),
            *(item.amount, item.job, item.task, item.note),
        )
        for item in transfers
    )
    print_table(("ENTRY", "TIME", "KIND", "FROM", "TO", "AMOUNT", "JOB", "TASK", "NOTE"), rows)
