"""Collection of node data from Dask heartbeats, for external clusters that have no driver or agents."""

from __future__ import annotations

import logging
from typing import Any

from distributed.scheduler import Scheduler, WorkerState

from computemesh.exceptions import DriverError
from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.protocol.codec import from_builtins
from computemesh.scheduler_plugin.workers import external_monitor
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


class HeartbeatReader:
    """Reads the executors of each worker from its heartbeats. After `start`, it also reads node data."""

    def __init__(self, scheduler: Scheduler, registry: WorkerRegistry) -> None:
        self._scheduler, self._registry = scheduler, registry
        self._nodes: dict[str, Node] = {}
        self._dirty = False
        self.sampling = False  # whether the monitor is installed on the workers

    async def start(self) -> None:
        """Install `ExternalWorkerMonitor` on all workers. It is pickled by value, so they do not need ComputeMesh."""
        import cloudpickle

        self.sampling = True
        cloudpickle.register_pickle_by_value(external_monitor)
        try:
            plugin = cloudpickle.dumps(external_monitor.ExternalWorkerMonitor())
        finally:
            cloudpickle.unregister_pickle_by_value(external_monitor)
        await self._scheduler.register_worker_plugin(None, plugin, external_monitor.PLUGIN_NAME, idempotent=True)

    async def stop(self) -> None:
        """Remove the monitor from all workers."""
        self.sampling = False
        if external_monitor.PLUGIN_NAME in self._scheduler.worker_plugins:
            await self._scheduler.unregister_worker_plugin(None, external_monitor.PLUGIN_NAME)

    def read(self, ws: WorkerState) -> None:
        """Read the newest heartbeat of one worker."""
        metrics = ws.metrics.get("mesh")
        if not isinstance(metrics, dict):
            return
        info = self._registry.workers.get(ws.address)
        if info is not None:
            self._registry.set_executors(info, tuple(str(name) for name in metrics.get("executors", ())))
        if self.sampling and "node" in metrics:
            self._update_node(str(ws.name), metrics["node"])

    def _update_node(self, name: str, metrics: Any) -> None:
        try:
            node_info = from_builtins({**metrics["info"], "name": name}, NodeInfo)
            node = Node(info=node_info, sample=from_builtins(metrics["sample"], Sample))
        except (DriverError, KeyError, TypeError) as error:
            logger.warning("Ignoring invalid node data from worker %s: %s", name, error)
            return
        is_new = name not in self._nodes
        self._nodes[name] = node
        self._dirty = True
        if is_new:
            self.flush()

    def flush(self) -> None:
        """Apply new samples to the registry. They are batched once per second, because this ranks all nodes."""
        if self._dirty:
            self._dirty = False
            self._registry.set_nodes(self._nodes.values())

    def forget(self, info: WorkerInfo) -> None:
        """Discard the node data of a removed worker."""
        if self._nodes.pop(info.name, None) is not None:
            self._dirty = True
