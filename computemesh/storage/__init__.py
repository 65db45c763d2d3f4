"""Storage of large data on disk."""
