"""The users' Dask clusters and their scheduler processes."""
