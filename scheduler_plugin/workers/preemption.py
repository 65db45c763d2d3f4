"""Removal of workers whose node was reclaimed by its owner or has failed.

A suspended worker is only paused, and is exempt from Dask's ``worker-ttl``. A worker is removed once its node evicts
it, or once both the agent and the worker have stopped sending heartbeats. Such a removal is expected, so it does not
count toward the ``allowed-failures`` of any task.
`harvest` is the node's sharing state (see `HarvestState`). To *evict* a worker is to stop it for the owner.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from distributed import metrics
from distributed.scheduler import Scheduler, TaskState

from computemesh.models.node import HarvestState, Health, Node
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import WorkerRemoval
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog, describe_worker_loss
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.failure_attribution import FailureAttribution, is_exit_expected
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

RECLAIMED_STATES = frozenset({HarvestState.EVICTING, HarvestState.IN_USE, HarvestState.BLOCKED_BY_POLICY})
HEARTBEAT_TIMEOUT = 8.0
"""Seconds without a heartbeat after which the worker of a dead node is removed. Dask sends one every 0.5 to 5 s."""


def is_evicted(node: Node | None) -> bool:
    """Return whether the node has stopped sharing and reports no worker."""
    return node is not None and node.harvest in RECLAIMED_STATES and not node.worker


def is_lost(node: Node | None, heartbeat_age: float) -> bool:
    """Return whether both the agent and the worker are unresponsive. `heartbeat_age` is the worker's, in seconds.

    One of them is not enough: the agent may only have lost the driver, and a task may block the worker's heartbeats.
    """
    return node is not None and node.health is Health.DEAD and heartbeat_age > HEARTBEAT_TIMEOUT


class PreemptionHandler:
    """Removes the workers of reclaimed and failed nodes.

    `can_duplicate` returns whether a task may start elsewhere although its worker may already have started it.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        failures: FailureLog,
        attribution: FailureAttribution,
        duplicates: DuplicateAttempts,
        can_duplicate: Callable[[TaskState], bool],
    ) -> None:
        self._scheduler, self._registry, self._failures, self._attribution = scheduler, registry, failures, attribution
        self._can_duplicate = can_duplicate
        self._stalled: set[str] = set()
        """Nodes that, at the last check, were suspended before their worker could requeue its tasks."""
        self._duplicates = duplicates
        self._removals: set[asyncio.Task[None]] = set()
        self._nodes_with_worker: set[str] = set()
        """Nodes that have reported a worker. For other nodes, a missing worker does not imply an eviction."""

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Record the worker's attempts as failed. If its owner reclaimed the node, the tasks are not at fault."""
        info = self._registry.workers.get(removal.worker.address)
        if info is None or info.node is None:
            return
        self._failures.record_worker_loss(
            info.name, describe_worker_loss(info.node, removal.expected), info.worker, self._duplicates.lost_attempts
        )
        removal.expected = removal.expected or is_exit_expected(info.node)
        if not removal.expected and info.worker.processing:
            self._attribution.record_death(info)

    def remove_evicted(self, workers: list[WorkerInfo]) -> None:
        """Remove the workers that their nodes have evicted."""
        for info in workers:
            if info.node is not None and info.node.worker:
                self._nodes_with_worker.add(info.name)
            elif is_evicted(info.node) and info.name in self._nodes_with_worker:
                self._nodes_with_worker.discard(info.name)
                self._remove_soon(info)

    def _remove_soon(self, info: WorkerInfo, *, abort_stream: bool = False) -> None:
        if info.address not in self._scheduler.workers:
            return
        removal = asyncio.ensure_future(self._remove(info.address, abort_stream))
        self._removals.add(removal)
        removal.add_done_callback(self._removals.discard)

    async def _remove(self, address: str, abort_stream: bool) -> None:
        stream = self._scheduler.stream_comms.get(address)
        await self._scheduler.remove_worker(
            address, stimulus_id=f"mesh-evict-{time.time()}", expected=True, close=False
        )
        if abort_stream and stream is not None:
            # Dask would keep reading, and a worker that wakes up would send messages about reassigned tasks.
            stream.abort()

    def _reschedule_queued(self, info: WorkerInfo) -> None:
        """Reschedule the queued tasks of a worker that was suspended before it could requeue them.

        If the worker had already started one, Dask rejects that attempt's result as stale.
        """
        ws = info.worker
        for ts in sorted(set(ws.processing) - set(ws.executing) - ws.long_running, key=get_priority):
            if not ts.actor and self._can_duplicate(ts):
                task_state.reschedule(self._scheduler, ts, ws)

    def check_heartbeats(self) -> None:
        """Keep suspended workers registered and remove lost ones. Called once per second.

        Dask alone would not remove a lost worker until its connection times out.
        """
        now = metrics.time()
        previously_stalled, self._stalled = self._stalled, set()
        for info in list(self._registry.workers.values()):
            if info.node is not None and info.node.harvest is HarvestState.SUSPENDED:
                info.worker.last_seen = now
                if info.reported_status == "running" and info.worker.processing:
                    self._stalled.add(info.name)
                    if info.name in previously_stalled:
                        self._reschedule_queued(info)
            elif is_lost(info.node, now - info.worker.last_seen):
                self._remove_soon(info, abort_stream=True)
