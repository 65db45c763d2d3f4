"""Use an organization's idle machines as one Dask compute pool.

Start with `connect`, `task`, `submit` and `map`, or run ``%load_ext computemesh`` in a notebook to get the ``%%mesh``
magic. `LocalMesh` starts a complete mesh on this machine.

Examples
--------
>>> import computemesh as mesh
>>> mesh.submit(pow, 2, 10).result()  # doctest: +SKIP
1024
"""

from collections.abc import Callable
from functools import cache

from computemesh._version import __version__

__all__ = [
    "BatchJob",
    "Executor",
    "Job",
    "LocalMesh",
    "Mesh",
    "MeshCluster",
    "MeshFuture",
    "__version__",
    "as_completed",
    "cancel",
    "checkpoint",
    "connect",
    "embed",
    "executions",
    "gather",
    "generate",
    "job",
    "jobs",
    "keep",
    "map",
    "nodes",
    "persist",
    "progress",
    "register_joblib",
    "restore",
    "resume",
    "run",
    "set_env_vars",
    "sql",
    "submit",
    "task",
    "upload",
    "why",
]
_IPYTHON_HOOKS = ("load_ipython_extension", "unload_ipython_extension")


@cache
def _create_loader() -> Callable[[str], object]:
    import lazy_loader

    from computemesh.kernel.integrations.joblib_hook import register_when_imported

    register_when_imported()  # Adds the mesh backend to joblib, if and when the user imports joblib.
    load, _, _ = lazy_loader.attach_stub(__name__, __file__)
    return load


def __getattr__(name: str) -> object:
    """Import a public name on first use, from the module that ``__init__.pyi`` specifies."""
    # Python also calls this function before it imports a submodule. The installer and the migration service import
    # submodules where lazy-loader is not installed, so other names must fail first.
    if name not in __all__ and name not in _IPYTHON_HOOKS:
        raise AttributeError(f"module 'computemesh' has no attribute {name!r}")

    value = globals()[name] = _create_loader()(name)
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
