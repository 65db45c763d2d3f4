"""The node agent: monitors a machine, enforces its owner's policy, and runs a sandboxed Dask worker on it."""
