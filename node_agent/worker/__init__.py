"""The Dask worker process and its supervisor."""
