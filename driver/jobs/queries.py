"""Reads jobs, tasks and logs from the state store."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing

import msgspec
import sqlalchemy as sa

from computemesh.driver.state.schema import job_files, job_logs, job_tasks, jobs
from computemesh.driver.state.store import STREAMED
from computemesh.models.batch import JOB_ID, JobFile, JobInfo, JobSpec, LogEntry, TaskCounts, TaskInfo, TaskState

PAGE_SIZE = 4 * 10**6
"""Characters after which a page of tasks or log entries ends."""
_SUMMARY = sa.select(*(column for column in jobs.c if column is not jobs.c.spec)).order_by(jobs.c.number.desc())


def get_counts(row: sa.Row[tuple[object, ...]]) -> TaskCounts:
    """Return the counts in a row of the table of jobs."""
    return TaskCounts(row.pending, row.running, row.succeeded, row.failed, row.cancelled)


def decode_files(text: str) -> tuple[JobFile, ...]:
    """Decode a column that lists files."""
    return msgspec.json.decode(text, type=tuple[JobFile, ...]) if text else ()


def list_jobs(
    connection: sa.Connection, user: str | None, count: int, omitted_kinds: Collection[str] = ()
) -> list[JobInfo]:
    """Return up to `count` jobs of one user or of all, newest first. Unfinished jobs take precedence."""
    query = _SUMMARY if user is None else _SUMMARY.where(jobs.c.user == user)
    query = query.where(jobs.c.kind.not_in(omitted_kinds))
    rows = list(connection.execute(query.where(jobs.c.finished_at.is_(None)).limit(count)))
    rows += connection.execute(query.where(jobs.c.finished_at.is_not(None)).limit(count - len(rows)))
    return [_describe(row) for row in sorted(rows, key=lambda row: -row.number)]


def find_job(connection: sa.Connection, user: str, reference: str) -> JobInfo | None:
    """Return any user's job with the ID `reference`, or the newest job of `user` with that name."""
    by_name = (jobs.c.user == user) & (jobs.c.name == reference)
    row = connection.execute(_SUMMARY.where(jobs.c.id == reference if JOB_ID.fullmatch(reference) else by_name)).first()
    return None if row is None else _describe(row)


def get_spec(connection: sa.Connection, job: str) -> JobSpec | None:
    """Return the settings of a job, unless it was removed."""
    text = connection.execute(sa.select(jobs.c.spec).where(jobs.c.id == job)).scalar()
    return None if text is None else msgspec.json.decode(text, type=JobSpec)


def list_by_kind(connection: sa.Connection, kind: str) -> list[str]:
    """Return the IDs of all jobs of one `JobInfo.kind`."""
    return list(connection.execute(sa.select(jobs.c.id).where(jobs.c.kind == kind)).scalars())


def list_expired(connection: sa.Connection, finished_before: float) -> list[str]:
    """Return the IDs of the jobs that finished before a time, in seconds since the epoch."""
    return list(connection.execute(sa.select(jobs.c.id).where(jobs.c.finished_at < finished_before)).scalars())


def list_tasks(connection: sa.Connection, job: str, start: int, count: int, state: TaskState | None) -> list[TaskInfo]:
    """Return a page of tasks in order, from the index `start`. Only an empty page marks the end."""
    query = sa.select(job_tasks).where(job_tasks.c.job == job, job_tasks.c.position >= start)
    if state is not None:
        # An expression keeps the database from using the index on the state, which would sort all matches per page.
        query = query.where(job_tasks.c.state + "" == state)
    query = query.order_by(job_tasks.c.position).limit(count)
    tasks, size = [], 0
    with closing(connection.execute(query, execution_options=STREAMED)) as rows:
        for row in rows:
            texts: tuple[str, str, str] = (row.payload, row.result, row.error)
            state, outputs = TaskState(row.state), decode_files(row.outputs)
            tasks.append(
                TaskInfo(row.position, state, *texts, row.attempts, row.node, row.started_at, row.seconds, outputs)
            )
            if (size := size + sum(map(len, texts)) + len(row.outputs)) > PAGE_SIZE:
                break
    return tasks


def list_logs(connection: sa.Connection, job: str, after: int, count: int, task: int | None) -> list[LogEntry]:
    """Return a page of the log entries after the sequence number `after`. Only an empty page marks the end."""
    columns = job_logs.c
    query = sa.select(columns.sequence, columns.position, columns.node, columns.text)
    query = query.where(columns.job == job, columns.sequence > after).order_by(columns.sequence).limit(count)
    query = query if task is None else query.where(columns.position == task)
    entries, size = [], 0
    with closing(connection.execute(query, execution_options=STREAMED)) as rows:
        for row in rows:
            entries.append(LogEntry(*row))
            if (size := size + len(row.text)) > PAGE_SIZE:
                break
    return entries


def has_file(connection: sa.Connection, job: str, sha256: str) -> bool:
    """Return whether a file is an input or an output of a job."""
    query = sa.select(job_files).where(job_files.c.job == job, job_files.c.sha256 == sha256)
    return connection.execute(query).first() is not None


def list_used_files(connection: sa.Connection, user: str) -> set[str]:
    """Return the digests of the inputs and outputs of all jobs of `user`."""
    query = sa.select(job_files.c.sha256).join(jobs, jobs.c.id == job_files.c.job).where(jobs.c.user == user)
    return set(connection.execute(query).scalars())


def _describe(row: sa.Row[tuple[object, ...]]) -> JobInfo:
    counts, labels = get_counts(row), (row.id, row.user, row.name, row.kind, row.description)
    return JobInfo(*labels, counts.state, counts, row.created_at, row.finished_at, error=row.error)
