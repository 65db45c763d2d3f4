"""Python API for submitting and managing tasks."""
