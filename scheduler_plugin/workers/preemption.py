"""What becomes of a worker whose machine its owner takes back, or that is gone: its tasks run elsewhere, unblamed.

While it is frozen it is merely paused, and Dask's own limit on silence does not count. Once its node says that all is
being given back, or both its agent and itself have been silent for too long, it is removed as one that leaves by plan.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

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

GIVEN_BACK = frozenset({HarvestState.EVICTING, HarvestState.IN_USE, HarvestState.BLOCKED_BY_POLICY})
SILENT_SECONDS = 8.0
"""Without a heartbeat, after which the worker of a dead node is gone too; Dask's come every 0.5 to 5 s."""


def is_evicted(node: Node | None) -> bool:
    """Return whether a node has taken its worker away: it says that it has none, and why."""
    return node is not None and node.harvest in GIVEN_BACK and not node.worker


def is_lost(node: Node | None, silence: float) -> bool:
    """Return whether a machine is not there any more: its agent and its worker, the latter for `silence` seconds.

    A worker whose node is dead to the driver alone goes on; so does one that a task keeps from speaking.
    """
    return node is not None and node.health is Health.DEAD and silence > SILENT_SECONDS


class PreemptionHandler:
    """Removes the workers of machines that are given back or gone, on one scheduler.

    `may_run_twice` says of a task whether it may begin elsewhere though its first worker may have begun it.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        losses: FailureLog,
        blame: FailureAttribution,
        duplicates: DuplicateAttempts,
        may_run_twice: Callable[[TaskState], bool],
    ) -> None:
        self._scheduler, self._roster, self._losses, self._blame = scheduler, roster, losses, blame
        self._may_run_twice = may_run_twice
        self._speechless: set[str] = set()
        """Nodes that were frozen a second ago before their workers could hand back what they had not begun."""
        self._duplicates = duplicates
        self._removals: set[asyncio.Task[Any]] = set()
        self._named: set[str] = set()
        """Nodes that have named their worker: only such a one can take it away."""

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Record the worker's attempts as failed. If its owner reclaimed the node, the tasks are not at fault."""
        info = self._roster.workers.get(removal.worker.address)
        if info is None or info.node is None:
            return
        self._losses.record_worker_loss(
            info.name, describe_worker_loss(info.node, removal.expected), info.worker, self._duplicates.lost_attempts
        )
        removal.expected = removal.expected or is_exit_expected(info.node)
        if not removal.expected and info.worker.processing:
            self._blame.record_death(info)

    def remove_evicted(self, places: list[WorkerInfo]) -> None:
        """Remove the workers of those nodes that have given them back."""
        for place in places:
            if place.node is not None and place.node.worker:
                self._named.add(place.name)
            elif is_evicted(place.node) and place.name in self._named:
                self._named.discard(place.name)
                self._remove(place)

    def _remove(self, place: WorkerInfo, *, gone: bool = False) -> None:
        if place.address not in self._scheduler.workers:
            return
        removal = asyncio.ensure_future(self._removed(place.address, gone))
        self._removals.add(removal)
        removal.add_done_callback(self._removals.discard)

    async def _removed(self, address: str, gone: bool) -> None:
        stream = self._scheduler.stream_comms.get(address)
        await self._scheduler.remove_worker(
            address, stimulus_id=f"mesh-evict-{time.time()}", expected=True, close=False
        )
        if gone and stream is not None:
            # Dask would read on: a worker that wakes would speak of what it does not have any more.
            stream.abort()

    def _take_queue(self, place: WorkerInfo) -> None:
        """Place anew what a worker has not begun that was frozen in the middle of a word.

        Should it have begun one after all, that run ends when it wakes, and its result is too old to count.
        """
        ws = place.worker
        for ts in sorted(set(ws.processing) - set(ws.executing) - ws.long_running, key=get_priority):
            if not ts.actor and self._may_run_twice(ts):
                task_state.reschedule(self._scheduler, ts, ws)

    def check_heartbeats(self) -> None:
        """Called once a second: let Dask's limit on silence not count for workers whose freezing was announced, see
        that they keep no queue, and remove those of machines that are gone: Dask itself would wait for the network
        to give up.
        """
        now = metrics.time()
        speechless, self._speechless = self._speechless, set()
        for place in list(self._roster.workers.values()):
            if place.node is not None and place.node.harvest is HarvestState.SUSPENDED:
                place.worker.last_seen = now
                if place.reported_status == "running" and place.worker.processing:
                    self._speechless.add(place.name)
                    if place.name in speechless:
                        self._take_queue(place)
            elif is_lost(place.node, now - place.worker.last_seen):
                self._remove(place, gone=True)
