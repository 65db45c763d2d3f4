"""What this room brings to ``import computemesh``; each name is imported when it is first used."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from computemesh.kernel.integrations.joblib_hook import register_when_imported

_HOMES = {
    "Executor": "integrations.concurrent",
    "Job": "client.jobs",
    "Mesh": "client.connection",
    "MeshFuture": "client.futures",
    "as_completed": "client.submit",
    "cancel": "client.submit",
    "checkpoint": "checkpoint.api",
    "connect": "client.connection",
    "executions": "display.reports",
    "gather": "client.submit",
    "persist": "client.submit",
    "job": "client.jobs",
    "jobs": "client.jobs",
    "keep": "client.jobs",
    "load_ipython_extension_into": "magics.extension",
    "map": "client.submit",
    "nodes": "client.submit",
    "progress": "checkpoint.api",
    "register_joblib": "integrations.joblib_hook",
    "restore": "checkpoint.api",
    "resume": "checkpoint.api",
    "run": "magics.cell",
    "submit": "client.submit",
    "task": "client.decorator",
    "unload_ipython_extension_from": "magics.extension",
    "upload": "client.uploads",
    "why": "client.submit",
}

__all__ = list(_HOMES)


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f".{home}", __package__), name)


register_when_imported()
