"""Records the token counts of model tasks, by hour, user, model and node. It stores no text."""

from __future__ import annotations

import time
from dataclasses import asdict, fields
from typing import Literal

import sqlalchemy as sa

from computemesh.driver.state.schema import model_usage
from computemesh.driver.state.store import upsert
from computemesh.models.inference import ModelUsage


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
