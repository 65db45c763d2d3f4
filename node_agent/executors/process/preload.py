"""Modules that are imported before a task arrives, so that task processes start quickly."""

from __future__ import annotations

import contextlib
import gc
import importlib
import sys
from collections.abc import Iterable
from functools import cache
from importlib.metadata import entry_points

import computemesh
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
"""Entry point group for expensive modules that few tasks need. They are preloaded once a task has imported one."""


@cache
def get_preload_modules() -> tuple[str, ...]:
    """Return the modules to import at startup."""
    return (*PRELOAD_MODULES, *(entry.value for entry in entry_points(group=PRELOAD_GROUP)))


@cache
def get_deferred_modules() -> tuple[str, ...]:
    """Return the modules to import on demand."""
    return tuple(entry.value for entry in entry_points(group=DEFERRED_GROUP))


def preload(names: Iterable[str]) -> None:
    """Import the installed modules. Freeze the heap, so that garbage collection in forks does not copy it."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError), pause_collection():
            importlib.import_module(name)
    for name in PRELOAD_ATTRIBUTES:
        with contextlib.suppress(AttributeError):
            getattr(computemesh, name)
    gc.collect()
    gc.freeze()


def uses_deferred_modules() -> bool:
    """Return whether this process has imported a deferred module."""
    return any(name in sys.modules for name in get_deferred_modules())
