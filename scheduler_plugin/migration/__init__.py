"""Live migration of tasks."""
