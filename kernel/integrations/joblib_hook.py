"""Registration of the joblib backend, without importing joblib before the user does."""

from __future__ import annotations

from typing import Any

from computemesh.utils.import_hooks import when_imported


def register_joblib() -> None:
    """Register the joblib backend ``"mesh"``.

    Using any other part of the API, or ``%load_ext computemesh``, also registers it. The backend accepts the options
    of `task`. Large arrays are uploaded only once, and nested parallel calls run sequentially.

    Raises
    ------
    ModuleNotFoundError
        If joblib is not installed.

    Examples
    --------
    >>> import joblib  # doctest: +SKIP
    >>> mesh.register_joblib()  # doctest: +SKIP
    >>> with joblib.parallel_config(backend="mesh", n_jobs=-1, retries=1):  # doctest: +SKIP
    ...     joblib.Parallel()(joblib.delayed(abs)(x) for x in [-1, -2])
    [1, 2]
    """
    import joblib

    joblib.register_parallel_backend("mesh", _create_backend)


def register_when_imported() -> None:
    """Call `register_joblib` as soon as joblib is imported."""
    when_imported("joblib", register_joblib)


def _create_backend(**options: Any) -> object:
    from computemesh.kernel.integrations.joblib import MeshBackend

    return MeshBackend(**options)
