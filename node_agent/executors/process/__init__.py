"""The executor that runs tasks in separate processes."""
