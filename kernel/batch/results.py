"""Converts jobs, tasks and logs to records and text."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace

from computemesh.models.batch import JobInfo, LogEntry, TaskCounts, TaskInfo, TaskState
from computemesh.utils.formatting import escape_control_characters

_FIRST_COLUMNS, _LAST_COLUMNS = ("task", "state"), ("node", "attempts", "seconds", "error")


def format_counts(counts: TaskCounts) -> str:
    """Format the counts that are not zero, such as ``3 succeeded, 1 failed``."""
    order = ("succeeded", "failed", "cancelled", "running", "pending")
    return ", ".join(f"{getattr(counts, state)} {state}" for state in order if getattr(counts, state)) or "no tasks"


def escape_text(text: str) -> str:
    """Escape all control characters except line breaks and tabs."""
    lines = text.replace("\r\n", "\n").split("\n")
    return "\n".join("\t".join(map(escape_control_characters, line.split("\t"))) for line in lines)


def add_job_error(task: TaskInfo, job: JobInfo) -> TaskInfo:
    """Add the error with which the driver ended `job` to a task that failed or was cancelled."""
    if not job.error or task.state not in (TaskState.FAILED, TaskState.CANCELLED):
        return task
    return replace(task, error=job.error + (f"\nThe task's last attempt: {task.error}" if task.error else ""))


def to_record(task: TaskInfo) -> dict[str, object]:
    """Return a task with its decoded payload and result."""
    return {
        "task": task.index,
        "state": task.state.value,
        "payload": json.loads(task.payload_json),
        "result": json.loads(task.result_json or "null"),
        "node": task.node,
        "attempts": task.attempts,
        "seconds": task.seconds,
        "error": task.error,
        "outputs": [asdict(file) for file in task.outputs],
    }


def to_table(tasks: Iterable[TaskInfo]) -> tuple[list[str], list[list[object]]]:
    """Return column names and one row per task. Each field of a payload or a result is a column.

    A field whose name is taken gets the prefix ``payload.`` or ``result.``. A result that is not an object is in the
    column ``result``. A missing value is None.
    """
    records: list[dict[tuple[str, str], object]] = []
    for task in tasks:
        record = to_record(task)
        cells = {("", name): record[name] for name in (*_FIRST_COLUMNS, *_LAST_COLUMNS)}
        for part in ("payload", "result"):
            if isinstance(value := record[part], dict):
                cells.update({(part, name): item for name, item in value.items()})
            elif value is not None:
                cells["", part] = value
        records.append(cells)
    found = dict.fromkeys(key for cells in records for key in cells)
    keys = [
        *(("", name) for name in _FIRST_COLUMNS),
        *(key for key in found if key[0] == "payload"),
        *(key for key in found if key[0] == "result" or key == ("", "result")),
        *(("", name) for name in _LAST_COLUMNS),
    ]
    return _name_columns(keys), [[cells.get(key) for key in keys] for cells in records]


def _name_columns(keys: Sequence[tuple[str, str]]) -> list[str]:
    taken, names = {name for part, name in keys if not part}, []
    for part, name in keys:
        while part and name in taken:
            name = f"{part}.{name}"
        taken.add(name)
        names.append(name)
    return names


class LogFormatter:
    """Escapes log entries. With `prefix`, each line starts with its task's index."""

    def __init__(self, prefix: bool) -> None:
        self._prefix = prefix
        self._open_task: int | None = None  # The task whose last line is incomplete.

    def format(self, entry: LogEntry) -> str:
        """Return the text to print for the next entry."""
        # Progress bars redraw their line with a carriage return.
        text, parts = escape_text(entry.text.replace("\r\n", "\n").replace("\r", "\n")), []
        for line in text.splitlines(keepends=True):
            if self._prefix and self._open_task != entry.task:
                parts.append(("" if self._open_task is None else "\n") + f"[{entry.task}] ")
            parts.append(line)
            self._open_task = None if line.endswith("\n") else entry.task
        return "".join(parts)
