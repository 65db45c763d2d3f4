"""Makes joblib know the backend ``"mesh"``, without importing joblib before the user does."""

from __future__ import annotations

from typing import Any

from computemesh.utils.import_hooks import when_imported


def register_joblib() -> None:
    """Make ``joblib.parallel_config(backend="mesh")`` work.

    Needed only where joblib was imported before anything of the mesh was used, or never: the first use of
    `computemesh` in a process, and ``%load_ext computemesh``, do it by themselves.
    """
    import joblib

    joblib.register_parallel_backend("mesh", _made)


def register_when_imported() -> None:
    """Do as `register_joblib` now if joblib has been imported, else when it is."""
    when_imported("joblib", register_joblib)


def _made(**fields: Any) -> Any:
    from computemesh.kernel.integrations.joblib import MeshBackend

    return MeshBackend(**fields)
