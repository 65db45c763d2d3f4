"""Worker lifecycle."""
