"""Add the idempotency keys of credit grants."""

from __future__ import annotations

from alembic import op
from sqlalchemy import Column, Text

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    """Apply the revision."""
    op.add_column("credit_transfers", Column("idempotency_key", Text))
    op.create_index("credit_transfers_by_key", "credit_transfers", ["idempotency_key"], unique=True)
