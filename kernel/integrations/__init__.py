"""Backends for concurrent.futures, joblib and papermill."""
