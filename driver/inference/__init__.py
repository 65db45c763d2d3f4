"""Interactive requests to language models, on top of the job queue."""
