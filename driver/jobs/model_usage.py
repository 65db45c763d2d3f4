"""Records the token counts of model tasks, by hour, user, model and node. It stores no text."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass, fields
from typing import Literal

import sqlalchemy as sa

from computemesh.driver.jobs.model import ActiveJob
from computemesh.driver.state.schema import model_usage
from computemesh.driver.state.store import upsert
from computemesh.models.inference import ModelUsage


@dataclass(slots=True)
class RequestCounts:
    """The requests to a model. Each task of a batch job is one request."""

    queued: int = 0
    assigned: int = 0
    done: int = 0
    failed: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0


def count_requests(jobs: Iterable[ActiveJob], usage: Iterable[ModelUsage]) -> dict[str, RequestCounts]:
    """Return the unfinished requests of `jobs` and the finished ones of `usage`, by model."""
    totals: defaultdict[str, RequestCounts] = defaultdict(RequestCounts)
    for job in jobs:
        if job.spec.model is not None:
            totals[job.spec.command].queued += job.counts.pending
            totals[job.spec.command].assigned += job.counts.running
    for item in usage:
        total = totals[item.model]
        total.done += item.succeeded
        total.failed += item.failed
        total.prompt_tokens += item.prompt_tokens
        total.completion_tokens += item.completion_tokens
    return dict(totals)


def record_usage(connection: sa.Connection, usage: ModelUsage) -> None:
    """Add to the totals of the current hour."""
    upsert(connection, model_usage, [{"hour": int(time.time() // 3600), **asdict(usage)}], accumulate=True)


def list_usage(
    connection: sa.Connection, since: float, by: Literal["user", "node"], user: str | None = None
) -> list[ModelUsage]:
    """Return totals by model and by user or node, from the hour that contains `since` (seconds since the epoch)."""
    columns = model_usage.c
    keys = (columns.model, columns[by])
    sums = [
        sa.cast(sa.func.sum(column), column.type).label(column.name)
        for column in (columns[item.name] for item in fields(ModelUsage))
        if not column.primary_key
    ]
    query = sa.select(*keys, *sums).where(columns.hour >= int(since // 3600)).group_by(*keys).order_by(*keys)
    rows = connection.execute(query if user is None else query.where(columns.user == user))
    return [ModelUsage(**row) for row in rows.mappings()]


def prune_usage(connection: sa.Connection, before: float) -> None:
    """Delete the hours before a time, in seconds since the epoch."""
    connection.execute(sa.delete(model_usage).where(model_usage.c.hour < int(before // 3600)))
