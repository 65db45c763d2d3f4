"""Alembic migrations of the state store. Import this package only if the schema is outdated, because it is slow."""

from __future__ import annotations

from pathlib import Path

from alembic import command
from alembic.config import Config
from alembic.script import ScriptDirectory
from sqlalchemy import Connection

from computemesh.driver.state.errors import incompatible_journal_error


def upgrade(connection: Connection, path: Path | str, revision: str | None) -> None:
    """Migrate the database `path` from `revision` to the newest one, in the open transaction of `connection`.

    Raises
    ------
    IncompatibleSchemaError
        If `revision` is unknown.
    """
    config = Config(attributes={"connection": connection})
    config.set_main_option("script_location", str(Path(__file__).parent).replace("%", "%%"))
    known = {script.revision for script in ScriptDirectory.from_config(config).walk_revisions()}
    if revision is not None and revision not in known:
        raise incompatible_journal_error(path, f"it has schema version {revision}")
    command.upgrade(config, "head")
