"""Reads what workers say of their machines in Dask's heartbeat, and on a foreign cluster makes them say it."""

from __future__ import annotations

import logging
from typing import Any

from distributed.scheduler import Scheduler, WorkerState

from computemesh.exceptions import DriverError
from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.protocol.codec import from_builtins
from computemesh.scheduler_plugin.workers import external_monitor as foreign
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


class HeartbeatReader:
    """Node data from heartbeats. Where a driver gives the nodes, only the workers' executors are read."""

    def __init__(self, scheduler: Scheduler, roster: WorkerRegistry) -> None:
        self._scheduler, self._roster = scheduler, roster
        self._found: dict[str, Node] = {}
        self._dirty = False
        self.sampling = False

    async def start(self) -> None:
        """Send the sampler to all workers, by value, so that they need nothing of ours."""
        import cloudpickle

        self.sampling = True
        cloudpickle.register_pickle_by_value(foreign)
        try:
            plugin = cloudpickle.dumps(foreign.ExternalWorkerMonitor())
        finally:
            cloudpickle.unregister_pickle_by_value(foreign)
        await self._scheduler.register_worker_plugin(None, plugin, foreign.NAME, idempotent=True)

    async def stop(self) -> None:
        """Take the sampler off the workers."""
        self.sampling = False
        if foreign.NAME in self._scheduler.worker_plugins:
            await self._scheduler.unregister_worker_plugin(None, foreign.NAME)

    def read(self, ws: WorkerState) -> None:
        """Read the newest heartbeat of one worker."""
        said = ws.metrics.get("mesh")
        if not isinstance(said, dict):
            return
        place = self._roster.workers.get(ws.address)
        if place is not None:
            self._roster.set_executors(place, tuple(str(name) for name in said.get("executors", ())))
        if self.sampling and "node" in said:
            self._take_node(str(ws.name), said["node"])

    def _take_node(self, name: str, said: Any) -> None:
        try:
            facts = from_builtins({**said["info"], "name": name}, NodeInfo)
            node = Node(info=facts, sample=from_builtins(said["sample"], Sample))
        except (DriverError, KeyError, TypeError) as error:
            logger.warning("What worker %s says of its machine cannot be read: %s", name, error)
            return
        new = name not in self._found
        self._found[name] = node
        self._dirty = True
        if new:
            self.flush()

    def flush(self) -> None:
        """Let newly sampled data count; called once a second, since each call compares all nodes."""
        if self._dirty:
            self._dirty = False
            self._roster.set_nodes(self._found.values())

    def forget(self, place: WorkerInfo) -> None:
        """A worker has gone."""
        if self._found.pop(place.name, None) is not None:
            self._dirty = True
