"""Add the identifier of the last write, and the CAs of the mesh."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Column

from computemesh.driver.state.schema import Text

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    """Apply the revision."""
    op.add_column("leader", Column("last_write", BigInteger, nullable=False, server_default="0"))
    op.create_table("authorities", Column("pin", Text, primary_key=True))
