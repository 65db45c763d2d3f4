"""Add the tables for the named jobs and published datasets of clusters."""

from __future__ import annotations

from alembic import op
from sqlalchemy import Column, Double, Text

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    """Apply the revision."""
    op.create_table(
        "cluster_entries",
        Column("cluster", Text, primary_key=True),
        Column("name", Text, primary_key=True),
        Column("user", Text, nullable=False),
        Column("entry", Text, nullable=False),
    )
    op.create_table(
        "ended_jobs",
        Column("user", Text, primary_key=True),
        Column("name", Text, primary_key=True),
        Column("time", Double, nullable=False),
        Column("reason", Text, nullable=False),
    )
