"""The tables of the state store, in types that SQLite and PostgreSQL share.

To change a table, add a revision to ``migrations/versions`` and set `REVISION` to its identifier.
"""

from __future__ import annotations

from sqlalchemy import BigInteger, Column, Double, Index, Integer, MetaData, String, Table, Text

REVISION = "0001"
"""The Alembic revision that these tables correspond to."""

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
)

records = Table(
    "records",
    metadata,
    # SQLite orders a table by its primary key only if the type is INTEGER, which has 64 bits there.
    Column("sequence", BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=False),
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
