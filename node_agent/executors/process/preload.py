"""Modules that are imported before a task arrives, so that task processes start quickly."""

from __future__ import annotations

import contextlib
import gc
import importlib
from collections.abc import Iterable
from functools import cache
from importlib.metadata import entry_points

import computemesh
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.garbage_collection import pause_collection

PRELOAD_MODULES = (
    "cloudpickle",
    "msgspec.msgpack",
    "distributed.worker",
    "computemesh.node_agent.worker.dask_compat",
    "numpy.random",
    "computemesh.runtime.multiprocessing_pickle",
    "computemesh.runtime.output",
    "computemesh.runtime.workspace",
)
PRELOAD_ATTRIBUTES = ("checkpoint", "progress", "restore", "resume")
"""Lazily loaded functions of `computemesh` that tasks commonly call."""
PRELOAD_GROUP = "computemesh.task_preload"
"""Entry point group for further modules to import at startup."""
DEFERRED_GROUP = "computemesh.task_preload_deferred"
"""Entry point group that adds to `DEFERRED_PACKAGES`."""
DEFERRED_PACKAGES = ("pandas", "scipy", "sklearn")
"""Packages whose modules are preloaded once a task has imported them.

A package qualifies only if it works in a fork of the process that imported it. Its import must not start a thread that
it depends on, open a device, or select a backend from environment variables.
"""


@cache
def get_preload_modules() -> tuple[str, ...]:
    """Return the modules to import at startup."""
    return (*PRELOAD_MODULES, *(entry.value for entry in entry_points(group=PRELOAD_GROUP)))


@cache
def get_deferred_modules() -> tuple[str, ...]:
    """Return the modules and packages to import on demand."""
    return (*DEFERRED_PACKAGES, *(entry.value for entry in entry_points(group=DEFERRED_GROUP)))


def preload(names: Iterable[str]) -> None:
    """Import the installed modules, and freeze the heap."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError), pause_collection():
            importlib.import_module(name)
    for name in PRELOAD_ATTRIBUTES:
        with contextlib.suppress(AttributeError):
            getattr(computemesh, name)
    freeze_heap()


def freeze_heap() -> None:
    """Exempt all objects from garbage collection, which would otherwise copy their memory in each fork."""
    gc.collect()
    gc.freeze()


def select_deferred(imported: Iterable[str]) -> list[str]:
    """Return the public modules among `imported` that the fork server should import too."""
    prefixes = tuple(f"{name}." for name in get_deferred_modules())
    return [name for name in imported if f"{name}.".startswith(prefixes) and "._" not in name]


def import_deferred(name: str) -> None:
    """Import a module if possible. A task may have found it in a directory that only the task searches."""
    with log_and_suppress(Exception), pause_collection():
        importlib.import_module(name)
