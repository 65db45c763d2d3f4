"""Add the plans for models that run on several nodes."""

from __future__ import annotations

from alembic import op
from sqlalchemy import Boolean, Column, Double, Text

revision = "0004"
down_revision = "0003"


def upgrade() -> None:
    """Apply the revision."""
    op.create_table(
        "model_plans",
        Column("id", Text, primary_key=True),
        Column("created_at", Double, nullable=False),
        Column("active", Boolean, nullable=False),
        Column("plan", Text, nullable=False),
    )
    op.add_column("job_tasks", Column("plan", Text, nullable=False, server_default=""))
