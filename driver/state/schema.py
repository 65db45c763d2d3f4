"""The tables of the state store, in types that SQLite and PostgreSQL share.

To change a table, add a revision to ``migrations/versions`` and set `REVISION` to its identifier. A revision must use
the types `Text` and `Integer` of this module, and must work on both databases.
"""

from __future__ import annotations

import sqlalchemy as sa
from sqlalchemy import BigInteger, Boolean, Column, Double, Index, MetaData, String, Table

REVISION = "0010"
"""The Alembic revision that these tables correspond to."""
MOVED = "moved"
"""Replaces the revision in a database that ``mesh state move`` has left."""

Integer = BigInteger().with_variant(sa.Integer, "sqlite")
"""An integer with 64 bits in both databases."""
SERIAL = Integer
"""The type of a numeric primary key. SQLite orders and numbers rows only by an INTEGER."""


def replace_nul(text: str) -> str:
    """Return `text` as it is stored. PostgreSQL cannot store NUL characters."""
    return text.replace("\0", "\ufffd")


class Text(sa.TypeDecorator[str]):
    """Text without NUL characters, which both databases order by code point."""

    impl = sa.Text
    cache_ok = True

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[str]:
        """Return the column type for a database."""
        return sa.Text(collation="C" if dialect.name == "postgresql" else None)

    def process_bind_param(self, value: str | None, dialect: sa.Dialect) -> str | None:
        """Return the value to store or to compare with."""
        return None if value is None else replace_nul(value)


metadata = MetaData()

alembic_version = Table("alembic_version", metadata, Column("version_num", String(32), primary_key=True))

# One row. Each write transaction updates it first, which checks the term and serializes the writers.
leader = Table(
    "leader",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("term", BigInteger, nullable=False),
    Column("identifier", Text, nullable=False),  # must match the head file
    Column("last_sequence", BigInteger, nullable=False),  # of the last record written, even if it was deleted since
    Column("last_write", BigInteger, nullable=False, server_default="0"),  # a random number for each transaction
)

# The fingerprints of the mesh's current and earlier CAs.
authorities = Table("authorities", metadata, Column("pin", Text, primary_key=True))

records = Table(
    "records",
    metadata,
    Column("sequence", SERIAL, primary_key=True, autoincrement=False),
    Column("term", BigInteger, nullable=False),
    Column("time", Double, nullable=False),
    Column("kind", Text, nullable=False),
    Column("text", Text, nullable=False),
    Column("node", Text, nullable=False),
    Column("data", Text, nullable=False),  # JSON. A JSON column could reformat it and invalidate the checksum.
    Column("actor", Text, nullable=False),
    Column("source", Text, nullable=False),
    Column("checksum", BigInteger, nullable=False),
    Index("records_by_node", "node", "sequence"),
    Index("records_by_actor", "actor", "sequence"),
)

snapshot = Table(
    "snapshot",
    metadata,
    Column("sequence", BigInteger, primary_key=True, autoincrement=False),
    Column("state", Text, nullable=False),
    Column("checksum", BigInteger, nullable=False),
)

# One row, from the first CA rotation on. All drivers take the new CA from here.
authority = Table(
    "authority",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("version", BigInteger, nullable=False),
    Column("ring", Text, nullable=False),  # keys and certificates, encrypted with the drivers' secret
)

usage = Table(
    "usage",
    metadata,
    Column("hour", BigInteger, primary_key=True),
    Column("node", Text, primary_key=True),
    Column("site", Text, primary_key=True),
    Column("pools", Text, primary_key=True),
    Column("gpu", Text, primary_key=True),
    Column("available", Double, nullable=False),
    Column("cores_available", Double, nullable=False),
    Column("cores_used", Double, nullable=False),
    Column("gpus_available", Double, nullable=False),
    Column("gpus_used", Double, nullable=False),
    sqlite_with_rowid=False,
)

user_usage = Table(
    "user_usage",
    metadata,
    Column("hour", BigInteger, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("cores_used", Double, nullable=False),
    sqlite_with_rowid=False,
)

last_samples = Table(
    "last_samples",
    metadata,
    Column("node", Text, primary_key=True),
    Column("incarnation", BigInteger, nullable=False),
    Column("sequence", BigInteger, nullable=False),
    sqlite_with_rowid=False,
)

jobs = Table(
    "jobs",
    metadata,
    Column("number", SERIAL, primary_key=True),
    Column("id", Text, nullable=False),
    Column("user", Text, nullable=False),
    Column("name", Text, nullable=False),
    Column("kind", Text, nullable=False),
    Column("description", Text, nullable=False),
    Column("idempotency_key", Text),
    Column("digest", Text, nullable=False),  # of the request, to recognize a different one with the same key
    Column("created_at", Double, nullable=False),
    Column("finished_at", Double),
    Column("error", Text, nullable=False, server_default=""),
    Column("pending", Integer, nullable=False),
    Column("running", Integer, nullable=False),
    Column("succeeded", Integer, nullable=False),
    Column("failed", Integer, nullable=False),
    Column("cancelled", Integer, nullable=False),
    Column("mixed_costs", Boolean, nullable=False),
    Column("size", BigInteger, nullable=False, server_default="0"),  # bytes of payloads, results and logs
    Column("log_size", BigInteger, nullable=False, server_default="0"),
    Column("spec", Text, nullable=False),  # JSON
    Index("jobs_by_id", "id", unique=True),
    Index("jobs_by_key", "user", "idempotency_key", unique=True),
    Index("jobs_by_user", "user", "number"),
    Index("jobs_by_end", "finished_at"),
)

job_tasks = Table(
    "job_tasks",
    metadata,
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
    Column("payload", Text, nullable=False),  # This and the other columns hold JSON, or nothing.
    Column("inputs", Text, nullable=False),
    Column("result", Text, nullable=False, server_default=""),
    Column("outputs", Text, nullable=False, server_default=""),
    Column("plan", Text, nullable=False, server_default=""),  # The ID of the plan whose group has the lease.
    Column("log_offset", BigInteger, nullable=False, server_default="0"),  # bytes of the attempt's stored output
    Index("job_tasks_by_cost", "job", "state", "cost", "position"),
)

job_logs = Table(
    "job_logs",
    metadata,
    Column("sequence", SERIAL, primary_key=True),
    Column("job", Text, nullable=False),
    Column("position", Integer, nullable=False),
    Column("node", Text, nullable=False),
    Column("text", Text, nullable=False),
    Index("job_logs_by_job", "job", "sequence"),
)

job_files = Table(
    "job_files",
    metadata,
    Column("job", Text, primary_key=True),
    Column("sha256", Text, primary_key=True),
    sqlite_with_rowid=False,
)

# The objects of the file store.
files = Table(
    "files",
    metadata,
    Column("name", Text, primary_key=True),
    Column("size", BigInteger, nullable=False),
    Column("created_at", Double, nullable=False),
    sqlite_with_rowid=False,
)

credit_settings = Table(
    "credit_settings",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("enabled", Boolean, nullable=False),
    Column("price", BigInteger, nullable=False),
    Column("payout", BigInteger, nullable=False),
)

# Rows are never changed or deleted.
credit_transfers = Table(
    "credit_transfers",
    metadata,
    Column("sequence", SERIAL, primary_key=True),
    Column("time", Double, nullable=False),
    Column("kind", Text, nullable=False),
    Column("source", Text, nullable=False),
    Column("destination", Text, nullable=False),
    Column("amount", BigInteger, nullable=False),
    Column("job", Text, nullable=False),
    Column("task", Integer),
    Column("note", Text, nullable=False),
    Column("idempotency_key", Text),  # of a grant
    Index("credit_transfers_by_key", "idempotency_key", unique=True),
    Index("credit_transfers_by_source", "source", "sequence"),
    Index("credit_transfers_by_destination", "destination", "sequence"),
)

# The sums of each account's transfers.
credit_accounts = Table(
    "credit_accounts",
    metadata,
    Column("name", Text, primary_key=True),
    Column("balance", BigInteger, nullable=False),
    Column("spent", BigInteger, nullable=False),
    Column("earned", BigInteger, nullable=False),
    sqlite_with_rowid=False,
)

models = Table(
    "models",
    metadata,
    Column("name", Text, primary_key=True),
    Column("entry", Text, nullable=False),  # JSON
)

model_plans = Table(
    "model_plans",
    metadata,
    Column("id", Text, primary_key=True),
    Column("created_at", Double, nullable=False),
    Column("active", Boolean, nullable=False),
    Column("plan", Text, nullable=False),  # JSON
)

model_usage = Table(
    "model_usage",
    metadata,
    Column("hour", BigInteger, primary_key=True),
    Column("model", Text, primary_key=True),
    Column("user", Text, primary_key=True),
    Column("node", Text, primary_key=True),
    Column("succeeded", BigInteger, nullable=False),
    Column("failed", BigInteger, nullable=False),
    Column("prompt_tokens", BigInteger, nullable=False),
    Column("completion_tokens", BigInteger, nullable=False),
    Column("generation_seconds", Double, nullable=False),
    sqlite_with_rowid=False,
)

cluster_entries = Table(
    "cluster_entries",
    metadata,
    Column("cluster", Text, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("user", Text, nullable=False),
    Column("entry", Text, nullable=False),  # JSON
)

# Why the users' most recent named jobs have ended.
ended_jobs = Table(
    "ended_jobs",
    metadata,
    Column("user", Text, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("time", Double, nullable=False),
    Column("reason", Text, nullable=False),
)
