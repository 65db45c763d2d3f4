"""Adapter for Dask's scheduler internals."""
