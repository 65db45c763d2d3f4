"""Supervision of the Dask scheduler process."""
