"""One module per Alembic revision. A revision defines its own tables, because `schema` changes later."""
