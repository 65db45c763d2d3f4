"""Add the size of a running task's stored output."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Column

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    """Apply the revision."""
    op.add_column("job_tasks", Column("log_offset", BigInteger, nullable=False, server_default="0"))
