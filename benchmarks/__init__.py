"""Benchmarks against stock Dask and similar tools. Run one with ``python -m benchmarks NAME``."""
