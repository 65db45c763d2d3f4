"""Add the tables for language models."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Column, Double, Text

revision = "0003"
down_revision = "0002"


def upgrade() -> None:
    """Apply the revision."""
    op.create_table("models", Column("name", Text, primary_key=True), Column("entry", Text, nullable=False))
    op.create_table(
        "model_usage",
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
