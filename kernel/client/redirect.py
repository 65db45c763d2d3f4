"""Makes ``Client()`` and ``get_client()`` use the mesh, so that existing notebooks need no change.

This module is imported as soon as ``distributed`` is, possibly by a client module. It imports those modules lazily.
"""

from __future__ import annotations

import inspect
import sys
import weakref
from collections.abc import Mapping, MutableMapping
from functools import wraps
from typing import TYPE_CHECKING, Any

import dask.config
import distributed
from distributed import Client

from computemesh import config

if TYPE_CHECKING:
    from computemesh.kernel.client.connection import Mesh

_GET_CLIENT_MODULES = ("distributed", "distributed.worker", "dask.distributed")
_SIZE_ARGUMENTS = ("n_workers", "threads_per_worker", "memory_limit", "processes")
_OPT_OUT = "For a local cluster, use Client(LocalCluster())."

_original_get_client = distributed.get_client
_signature = inspect.signature(Client.__init__)
_enabled = False
_returned: weakref.WeakSet[Client] = weakref.WeakSet()


def enable(namespace: MutableMapping[str, object]) -> None:
    """Redirect both calls. `namespace` holds the notebook's variables, which may already include ``get_client``."""
    global _enabled
    _enabled = True
    # `__new__` also affects the existing references to the class. Python cannot undo its assignment.
    Client.__new__ = staticmethod(_create_client)  # type: ignore[assignment, method-assign]
    for variables in (namespace, *(vars(sys.modules[name]) for name in _GET_CLIENT_MODULES if name in sys.modules)):
        if variables.get("get_client") is _original_get_client:
            variables["get_client"] = get_client


def disable() -> None:
    """Restore Dask's behavior."""
    global _enabled
    _enabled = False


def _is_user_call(caller: Mapping[str, Any]) -> bool:
    package = str(caller.get("__name__")).partition(".")[0]
    return _enabled and package not in ("dask", "distributed", "computemesh") and config.get("notebook.redirect-client")


def _names_cluster(arguments: Mapping[str, Any]) -> bool:
    """Return whether the arguments of ``Client``, or Dask's settings, select a cluster."""
    configured = dask.config.get("scheduler-address", None)
    return bool(arguments.get("address") is not None or arguments.get("scheduler_file") or configured)


def _uses_mesh(arguments: Mapping[str, Any]) -> bool:
    from computemesh.security.dask_tls import ClusterSecurity

    security = arguments.get("security") or getattr(arguments.get("address"), "security", None)
    return isinstance(security, ClusterSecurity)


def _find_mesh(adopt: bool) -> Mesh | None:
    from computemesh.kernel.client.connection import find_mesh

    mesh = find_mesh(adopt)
    return None if mesh is None or mesh.local else mesh


def _create_client(cls: type[Client], *args: Any, **kwargs: Any) -> Client:
    if cls is Client and _is_user_call(sys._getframe(1).f_globals):
        arguments = {**_signature.bind(None, *args, **kwargs).arguments, **kwargs}
        if not _names_cluster(arguments) and not arguments.get("asynchronous"):
            if (mesh := _find_mesh(adopt=False)) is not None:
                return _get_mesh_client(mesh, [name for name in _SIZE_ARGUMENTS if name in arguments])
        elif not _uses_mesh(arguments):
            print("This client does not use the mesh. Call Client() without a cluster to use it.", file=sys.stderr)
    return object.__new__(cls)


def _get_mesh_client(mesh: Mesh, ignored: list[str]) -> Client:
    client = mesh.client
    if client in _returned and mesh.cluster is not None:
        client = mesh.cluster.create_client()  # Closing one client must not close another.
    _returned.add(client)
    note = f" The mesh sizes it, and ignores {', '.join(ignored)}." if ignored else ""
    print(f"Client() uses your cluster on the mesh.{note} {_OPT_OUT}", file=sys.stderr)
    return client


@wraps(_original_get_client)
def get_client(address: str | None = None, *args: Any, **kwargs: Any) -> Client:  # noqa: D103 - Dask's docstring
    try:
        return _original_get_client(address, *args, **kwargs)
    except ValueError:
        if address or not _is_user_call(sys._getframe(1).f_globals) or (mesh := _find_mesh(adopt=True)) is None:
            raise
    print(f"get_client() uses your cluster on the mesh. {_OPT_OUT}", file=sys.stderr)
    return mesh.client
