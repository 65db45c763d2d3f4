"""Task executors."""
