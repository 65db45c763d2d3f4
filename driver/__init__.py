"""The control plane: enrolls nodes and users, stores cluster state, tracks health and runs the Dask scheduler."""
