"""Reads shortened tasks and logs for the dashboard, which polls them."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass

import sqlalchemy as sa

from computemesh.driver.state.schema import job_logs, job_tasks
from computemesh.driver.state.store import STREAMED
from computemesh.models.batch import TaskState

PAGE_LENGTH = 25
MAX_SUMMARY_LENGTH = 200
MAX_TEXT_LENGTH = 20_000


@dataclass(frozen=True, slots=True)
class TaskPreview:
    """A task. A text that ends with an ellipsis was shortened. See `TaskInfo` for the fields."""

    index: int
    state: TaskState
    attempts: int
    node: str
    seconds: float | None
    payload: str
    result: str
    error: str


@dataclass(frozen=True, slots=True)
class TaskPage:
    """Consecutive tasks. `next` is the index at which the following page starts, if there is one."""

    tasks: list[TaskPreview]
    next: int | None


def read_page(connection: sa.Connection, job: str, start: int, state: TaskState | None) -> TaskPage:
    """Return the tasks from the index `start`, optionally only those in one state."""
    columns = job_tasks.c
    query = sa.select(columns.position).where(columns.job == job).limit(PAGE_LENGTH + 1)
    if state is None:
        query = query.where(columns.position >= start).order_by(columns.position)
    else:  # An expression makes the database read the index on the state instead of all rows of the job.
        query = query.where(columns.state == state, columns.position + 0 >= start).order_by(columns.position + 0)
    indexes = list(connection.execute(query).scalars())
    tasks = read_tasks(connection, job, indexes[:PAGE_LENGTH], MAX_SUMMARY_LENGTH)
    return TaskPage(tasks, indexes[PAGE_LENGTH] if len(indexes) > PAGE_LENGTH else None)


def read_tasks(connection: sa.Connection, job: str, indexes: list[int], length: int) -> list[TaskPreview]:
    """Return tasks with the first `length` characters of each text."""
    columns = job_tasks.c
    texts = (sa.func.substr(column, 1, length + 1) for column in (columns.payload, columns.result, columns.error))
    query = sa.select(columns.position, columns.state, columns.attempts, columns.node, columns.seconds, *texts)
    rows = connection.execute(query.where(columns.job == job, columns.position.in_(indexes)).order_by(columns.position))
    return [
        TaskPreview(index, TaskState(state), attempts, node, seconds, *(_shorten(text, length) for text in values))
        for index, state, attempts, node, seconds, *values in rows
    ]


def read_log_tail(connection: sa.Connection, job: str, index: int) -> str:
    """Return the last `MAX_TEXT_LENGTH` characters of a task's log, after an ellipsis if there are more."""
    query = sa.select(job_logs.c.text).where(job_logs.c.job == job, job_logs.c.position == index)
    text = ""
    with closing(connection.execute(query.order_by(job_logs.c.sequence.desc()), execution_options=STREAMED)) as rows:
        for row in rows:
            if len(text := str(row.text) + text) > MAX_TEXT_LENGTH:
                return "…" + text[-MAX_TEXT_LENGTH:]
    return text


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else text[:length] + "…"
