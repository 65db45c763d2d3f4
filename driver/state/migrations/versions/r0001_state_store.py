"""Convert a journal of schema version 1, and copy ``usage.sqlite`` into it. Checksums are copied unchanged."""

from __future__ import annotations

from pathlib import Path

import sqlalchemy as sa
from alembic import op
from sqlalchemy.exc import DBAPIError

from computemesh.driver.state.errors import IncompatibleSchemaError

revision = "0001"
down_revision = None

USAGE_SCHEMA_VERSION = 2


def upgrade() -> None:
    """Apply the revision."""
    _convert_journal()
    tables = _create_usage_tables()
    file = Path(op.get_bind().engine.url.database or "").with_name("usage.sqlite")
    if file.exists():
        _copy_usage(file, tables)
    op.execute("PRAGMA user_version=0")  # makes earlier versions of ComputeMesh refuse the database


def _convert_journal() -> None:
    op.create_table(
        "leader",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("term", sa.BigInteger, nullable=False),
        sa.Column("identifier", sa.Text, nullable=False),
        sa.Column("last_sequence", sa.BigInteger, nullable=False),
    )
    op.execute(
        "INSERT INTO leader VALUES (1, COALESCE((SELECT value FROM metadata WHERE name = 'term'), 0), "
        "COALESCE((SELECT value FROM metadata WHERE name = 'identifier'), ''), "
        "COALESCE((SELECT seq FROM sqlite_sequence WHERE name = 'records'), 0))"
    )
    op.rename_table("records", "old_records")
    op.create_table(
        "records",
        sa.Column("sequence", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("term", sa.BigInteger, nullable=False),
        sa.Column("time", sa.Double, nullable=False),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("kind", "text", "node", "data", "actor", "source")),
        sa.Column("checksum", sa.BigInteger, nullable=False),
        sa.Index("records_by_node", "node", "sequence"),
        sa.Index("records_by_actor", "actor", "sequence"),
    )
    op.execute(
        "INSERT INTO records SELECT sequence, term, time, kind, text, node, data, '', '', checksum FROM old_records"
    )
    op.rename_table("snapshot", "old_snapshot")
    op.create_table(
        "snapshot",
        sa.Column("sequence", sa.BigInteger, primary_key=True, autoincrement=False),
        sa.Column("state", sa.Text, nullable=False),
        sa.Column("checksum", sa.BigInteger, nullable=False),
    )
    op.execute("INSERT INTO snapshot SELECT sequence, state, checksum FROM old_snapshot")
    for name in ("metadata", "old_records", "old_snapshot"):
        op.drop_table(name)


def _create_usage_tables() -> list[sa.Table]:
    """Create the usage tables. Return those that ``usage.sqlite`` also has."""
    amounts = ("available", "cores_available", "cores_used", "gpus_available", "gpus_used")
    usage = op.create_table(
        "usage",
        sa.Column("hour", sa.BigInteger, primary_key=True),
        *(sa.Column(name, sa.Text, primary_key=True) for name in ("node", "site", "pools", "gpu")),
        *(sa.Column(name, sa.Double, nullable=False) for name in amounts),
        sqlite_with_rowid=False,
    )
    last_samples = op.create_table(
        "last_samples",
        sa.Column("node", sa.Text, primary_key=True),
        sa.Column("incarnation", sa.BigInteger, nullable=False),
        sa.Column("sequence", sa.BigInteger, nullable=False),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "user_usage",
        sa.Column("hour", sa.BigInteger, primary_key=True),
        sa.Column("name", sa.Text, primary_key=True),
        sa.Column("cores_used", sa.Double, nullable=False),
        sqlite_with_rowid=False,
    )
    return [usage, last_samples]


def _copy_usage(file: Path, tables: list[sa.Table]) -> None:
    engine = sa.create_engine(sa.URL.create("sqlite", database=str(file)), poolclass=sa.NullPool)
    try:
        with engine.connect() as source:
            if (version := source.exec_driver_sql("PRAGMA user_version").scalar()) != USAGE_SCHEMA_VERSION:
                raise _usage_error(file, f"it has schema version {version}")
            for table in tables:
                for rows in source.execute(sa.select(table)).mappings().partitions(10_000):
                    op.get_bind().execute(sa.insert(table), [dict(row) for row in rows])
    except DBAPIError as error:
        raise _usage_error(file, error.orig) from None


def _usage_error(file: Path, reason: object) -> IncompatibleSchemaError:
    return IncompatibleSchemaError(
        f"Cannot migrate the usage history in {file} ({reason}). Restore it from a backup, "
        f"or move {file}* to another directory to start with an empty usage history."
    )
