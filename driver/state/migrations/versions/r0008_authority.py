"""Add the table of the mesh's CA."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Column

from computemesh.driver.state.schema import Integer, Text

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    """Apply the revision."""
    op.create_table(
        "authority",
        Column("id", Integer, primary_key=True, autoincrement=False),
        Column("version", BigInteger, nullable=False),
        Column("ring", Text, nullable=False),
    )
