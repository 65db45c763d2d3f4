"""Retries a task on other nodes if it failed because its node cannot mount the workspace."""

from __future__ import annotations

import re

from distributed import Scheduler

from computemesh.protocol.dask_extensions import WORKSPACE_METRIC
from computemesh.runtime.workspace import UNAVAILABLE_TEXT
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import WorkerMessage
from computemesh.scheduler_plugin.placement.queue import ConstrainedQueue
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

_FILE_ERROR = re.compile(r"FileNotFoundError|PermissionError|OSError|OperationalError")
"""The errors of libraries that open files from C, where the worker cannot check the path."""


class WorkspaceRetry:
    """Nodes without the workspace still run the tasks that use no files, so only a failure excludes them."""

    def __init__(self, scheduler: Scheduler, registry: WorkerRegistry, queue: ConstrainedQueue) -> None:
        self._scheduler, self._registry, self._queue = scheduler, registry, queue

    def prepare_retry(self, message: WorkerMessage) -> bool:
        """Give a failed task one more retry, restricted to the other nodes. The message is never consumed."""
        ts, ws = self._scheduler.tasks.get(message["key"]), self._scheduler.workers.get(message["worker"])
        if ts is None or ws is None or ts.run_id != message["run_id"] or ts.processing_on is not ws:
            return False
        if ts.worker_restrictions or ts.host_restrictions or ts.actor:
            return False
        text, registry = str(message.get("exception_text")), self._registry
        if UNAVAILABLE_TEXT in text or (ws.metrics.get(WORKSPACE_METRIC) is False and _FILE_ERROR.search(text)):
            lacking = {other.name for other in self._scheduler.workers.values() if _lacks_workspace(other.metrics)}
            nodes = [node for node in registry.nodes.values() if node.name not in {*lacking, ws.name}]
            # Each retry has fewer nodes, so the error is reported at the latest when all have failed.
            if self._queue.restrict(ts, filter(registry.is_available, nodes)):
                task_state.add_retry(ts)
        return False


def _lacks_workspace(metrics: dict[str, object]) -> bool:
    return metrics.get(WORKSPACE_METRIC) is False
