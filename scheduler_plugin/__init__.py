"""A Dask scheduler plugin that places tasks by the availability, resources and speed of nodes.

The plugin also works on a Dask cluster without a ComputeMesh driver. Register a `MeshPlugin` from a client, or preload
this package::

    dask scheduler --preload computemesh.scheduler_plugin
"""

from __future__ import annotations

from computemesh.utils.garbage_collection import pause_collection

with pause_collection():  # These imports are most of a scheduler's start time.
    from distributed import Scheduler

    from computemesh.scheduler_plugin.plugin import MeshPlugin

__all__ = ["MeshPlugin", "dask_setup"]


async def dask_setup(scheduler: Scheduler) -> None:
    """Register the plugin. Called by ``dask scheduler --preload``."""
    if MeshPlugin.name not in scheduler.plugins:
        await scheduler.register_scheduler_plugin(MeshPlugin(), name=MeshPlugin.name, idempotent=True)
