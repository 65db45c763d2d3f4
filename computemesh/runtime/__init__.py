"""Services available inside a running task."""
