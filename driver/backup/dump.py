"""The dump format, which is the same for all databases: one JSON array for each row, ordered by the primary key."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator

import sqlalchemy as sa

from computemesh.driver.state import schema
from computemesh.exceptions import ConfigurationError

BATCH_ROWS, BATCH_SIZE = 1000, 2**22
"""Limits of one insert, in rows and bytes."""


def list_tables(metadata: sa.MetaData = schema.metadata) -> list[sa.Table]:
    """Return the tables that hold data."""
    return [table for table in metadata.sorted_tables if table.name != schema.alembic_version.name]


def list_columns(table: sa.Table) -> list[str]:
    """Return the names of the values in a row. The order in the database depends on its migrations."""
    return sorted(column.name for column in table.columns)


def dump_table(connection: sa.Connection, table: sa.Table) -> Iterator[bytes]:
    """Yield a line for each row."""
    query = sa.select(*(table.c[name] for name in list_columns(table))).order_by(*table.primary_key.columns)
    with connection.execute(query.execution_options(yield_per=100)) as rows:
        for row in rows:
            values = [schema.replace_nul(value) if isinstance(value, str) else value for value in row]
            yield json.dumps(values, separators=(",", ":")).encode() + b"\n"


def load_table(connection: sa.Connection, table: sa.Table, lines: Iterable[bytes]) -> None:
    """Replace the rows of a table. Raise `ValueError` if a line does not fit its columns."""
    connection.execute(sa.delete(table))
    names = list_columns(table)
    types = [_get_type(table.c[name]) for name in names]
    rows, size = [], 0
    for line in lines:
        values = json.loads(line)
        if not isinstance(values, list) or len(values) != len(names):
            raise ValueError(f"a row of the table {table.name} does not have {len(names)} values")
        if any(value is not None and type(value) is not kind for value, kind in zip(values, types, strict=True)):
            raise ValueError(f"a row of the table {table.name} has a value of the wrong type")
        rows.append(dict(zip(names, values, strict=True)))
        if (size := size + len(line)) >= BATCH_SIZE or len(rows) >= BATCH_ROWS:
            connection.execute(sa.insert(table), rows)
            rows, size = [], 0
    if rows:
        connection.execute(sa.insert(table), rows)
    # PostgreSQL does not advance a column's sequence for rows that bring their own number.
    if connection.dialect.name == "postgresql" and (column := table.autoincrement_column) is not None:
        sequence = sa.func.pg_get_serial_sequence(table.name, column.name)
        connection.execute(sa.select(sa.func.setval(sequence, sa.func.max(column))).select_from(table))


def copy_tables(source: sa.Connection, target: sa.Connection) -> None:
    """Copy all tables, and read the copy back. Raise `ConfigurationError` if it differs."""
    for table in list_tables():
        if table is not schema.leader:
            load_table(target, table, dump_table(source, table))
            if _hash_table(source, table) != _hash_table(target, table):
                raise ConfigurationError(f"The copy of the table {table.name} differs from the original. Try again.")
    leader = schema.leader.c
    row = source.execute(sa.select(leader.term, leader.identifier, leader.last_sequence)).one()
    target.execute(sa.update(schema.leader).values(dict(row._mapping)))


def _hash_table(connection: sa.Connection, table: sa.Table) -> bytes:
    digest = hashlib.sha256()
    for line in dump_table(connection, table):
        digest.update(line)
    return digest.digest()


def _get_type(column: sa.ColumnElement[object]) -> type:
    kind = column.type.impl_instance if isinstance(column.type, sa.TypeDecorator) else column.type
    return kind.python_type
