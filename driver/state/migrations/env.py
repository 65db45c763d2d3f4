"""The script that Alembic executes to run migrations."""

from alembic import context

if __name__ == "env_py":  # Alembic's name for this module. A plain import has no migration context.
    context.configure(connection=context.config.attributes["connection"])
    context.run_migrations()
