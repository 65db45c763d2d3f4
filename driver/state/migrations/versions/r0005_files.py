"""List the uploaded files in the state store."""

from __future__ import annotations

import re
from pathlib import Path

from alembic import op
from sqlalchemy import BigInteger, Column, Double, Text

revision = "0005"
down_revision = "0004"


def upgrade() -> None:
    """Apply the revision."""
    table = op.create_table(
        "files",
        Column("name", Text, primary_key=True),
        Column("size", BigInteger, nullable=False),
        Column("created_at", Double, nullable=False),
        sqlite_with_rowid=False,
    )
    if (url := op.get_bind().engine.url).get_backend_name() != "sqlite":
        return
    # Earlier versions kept the files next to the database.
    directory, rows = Path(url.database or "").parent, []
    for path in directory.glob("*/*/*"):
        name = path.relative_to(directory).as_posix()
        if re.fullmatch(r"(wheels|job-files|models)/[0-9a-f]{32}/[0-9a-f]{64}", name):
            rows.append({"name": name, "size": path.stat().st_size, "created_at": path.stat().st_mtime})
    op.bulk_insert(table, rows)
