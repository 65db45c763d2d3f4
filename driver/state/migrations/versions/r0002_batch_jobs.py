"""Add the tables for batch jobs and credits."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Boolean, Column, Double, Index, Integer, Text

revision = "0002"
down_revision = "0001"

SERIAL = BigInteger().with_variant(Integer, "sqlite")


def upgrade() -> None:
    """Apply the revision."""
    op.create_table(
        "jobs",
        Column("number", SERIAL, primary_key=True),
        Column("id", Text, nullable=False),
        Column("user", Text, nullable=False),
        Column("name", Text, nullable=False),
        Column("kind", Text, nullable=False),
        Column("description", Text, nullable=False),
        Column("idempotency_key", Text),
        Column("digest", Text, nullable=False),
        Column("created_at", Double, nullable=False),
        Column("finished_at", Double),
        Column("error", Text, nullable=False, server_default=""),
        Column("pending", Integer, nullable=False),
        Column("running", Integer, nullable=False),
        Column("succeeded", Integer, nullable=False),
        Column("failed", Integer, nullable=False),
        Column("cancelled", Integer, nullable=False),
        Column("mixed_costs", Boolean, nullable=False),
        Column("size", BigInteger, nullable=False, server_default="0"),
        Column("log_size", BigInteger, nullable=False, server_default="0"),
        Column("spec", Text, nullable=False),
        Index("jobs_by_id", "id", unique=True),
        Index("jobs_by_key", "user", "idempotency_key", unique=True),
        Index("jobs_by_user", "user", "number"),
        Index("jobs_by_end", "finished_at"),
    )
    op.create_table(
        "job_tasks",
        Column("job", Text, primary_key=True),
        Column("position", Integer, primary_key=True, autoincrement=False),
        Column("state", Text, nullable=False),
        Column("cost", Double, nullable=False),
        Column("price", BigInteger, nullable=False),
        Column("payout", BigInteger, nullable=False),
        Column("attempts", Integer, nullable=False, server_default="0"),
        Column("lease", Text),
        Column("node", Text, nullable=False, server_default=""),
        Column("started_at", Double),
        Column("seconds", Double),
        Column("error", Text, nullable=False, server_default=""),
        Column("payload", Text, nullable=False),
        Column("inputs", Text, nullable=False),
        Column("result", Text, nullable=False, server_default=""),
        Column("outputs", Text, nullable=False, server_default=""),
        Index("job_tasks_by_cost", "job", "state", "cost", "position"),
    )
    op.create_table(
        "job_logs",
        Column("sequence", SERIAL, primary_key=True),
        Column("job", Text, nullable=False),
        Column("position", Integer, nullable=False),
        Column("node", Text, nullable=False),
        Column("text", Text, nullable=False),
        Index("job_logs_by_job", "job", "sequence"),
    )
    op.create_table(
        "job_files",
        Column("job", Text, primary_key=True),
        Column("sha256", Text, primary_key=True),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "credit_settings",
        Column("id", Integer, primary_key=True, autoincrement=False),
        Column("enabled", Boolean, nullable=False),
        Column("price", BigInteger, nullable=False),
        Column("payout", BigInteger, nullable=False),
    )
    op.create_table(
        "credit_transfers",
        Column("sequence", SERIAL, primary_key=True),
        Column("time", Double, nullable=False),
        Column("kind", Text, nullable=False),
        Column("source", Text, nullable=False),
        Column("destination", Text, nullable=False),
        Column("amount", BigInteger, nullable=False),
        Column("job", Text, nullable=False),
        Column("task", Integer),
        Column("note", Text, nullable=False),
        Index("credit_transfers_by_source", "source", "sequence"),
        Index("credit_transfers_by_destination", "destination", "sequence"),
    )
    op.create_table(
        "credit_accounts",
        Column("name", Text, primary_key=True),
        Column("balance", BigInteger, nullable=False),
        Column("spent", BigInteger, nullable=False),
        Column("earned", BigInteger, nullable=False),
        sqlite_with_rowid=False,
    )
