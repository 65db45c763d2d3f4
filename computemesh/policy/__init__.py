"""Owner policies."""
