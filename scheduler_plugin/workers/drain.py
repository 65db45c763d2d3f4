"""Draining of nodes: queued tasks move immediately, running tasks finish, and results are copied to other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

from dask.typing import Key
from distributed.active_memory_manager import ActiveMemoryManagerExtension, RetireWorker
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.models.node import ALLOW_ALL_TASKS, TaskAllowlist
from computemesh.scheduler_plugin.compat.stealing import StealingAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

POLL_INTERVAL = 0.1
"""Seconds between checks whether results have been copied. Dask has no event for this."""
RETRY_INTERVAL = 2.0
"""Seconds after which replicas are requested again."""
MAX_RETRIES = 5
"""Number of retries if no worker accepts the results. After that, they are reported as remaining."""


class NodeDrainer:
    """Moves tasks and results away from workers."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        policy: PlacementPolicy,
        stealing: StealingAdapter,
    ) -> None:
        self._scheduler, self._registry, self._policy = scheduler, registry, policy
        self._stealing = stealing
        self._changed = asyncio.Event()
        self.active_drains = 0
        self.pending_moves: dict[Key, WorkerInfo] = {}
        """Tasks that could not be moved yet, with the worker that they must leave."""
        self._restrictions: dict[WorkerInfo, tuple[TaskAllowlist, bool]] = {}
        """The allowlist that was last enforced on each worker, and whether the worker had slots."""

    def notify(self) -> None:
        """Wake active drains after a task has left a worker or a worker has left the cluster."""
        self._changed.set()

    def move_queued(self, info: WorkerInfo) -> int:
        """Move all tasks that have not started to other workers. Return the number of requested moves.

        The worker rejects the request for a running task, so no task runs twice.
        """
        tasks = sorted(info.worker.processing, key=get_priority)
        return self.move(info, [ts for ts in tasks if ts not in info.worker.long_running and not ts.actor])

    def forget(self, info: WorkerInfo) -> None:
        """Handle the removal of a worker."""
        self._restrictions.pop(info, None)
        self.notify()

    def enforce_restrictions(self, workers: list[WorkerInfo]) -> None:
        """Move queued tasks away from workers that have lost their slots, or whose new allowlist rejects them."""
        for info in workers:
            ws, allowlist = info.worker, info.node.task_allowlist if info.node is not None else ALLOW_ALL_TASKS
            previous, self._restrictions[info] = self._restrictions.get(info), (allowlist, info.has_slots)
            if previous != (allowlist, info.has_slots) and (allowlist or not info.has_slots):
                movable = [ts for ts in ws.processing if ts not in ws.long_running and not ts.actor]
                self.move(info, [ts for ts in movable if ws not in self._policy.get_candidates(ts)])

    def move_stranded(self) -> None:
        """Move the tasks that reached a worker after it had lost its slots. Called once per second."""
        for ws in self._registry.without_slots:
            queued = ws.processing.difference(ws.executing, ws.long_running)
            stranded = [ts for ts in queued if ts.key not in self.pending_moves and not ts.actor]
            self.move(self._registry.workers[ws.address], sorted(stranded, key=get_priority))

    def retry_moves(self) -> None:
        """Retry the pending moves after resources have become free."""
        if self._scheduler.running <= self._registry.without_slots:
            return
        pending, self.pending_moves = self.pending_moves, {}
        for key, info in pending.items():
            ts = self._scheduler.tasks.get(key)
            if ts is None or ts.processing_on is not info.worker:
                continue
            if info.unschedulable_reasons or info.worker not in self._policy.get_candidates(ts):
                self.move(info, [ts])

    def move(self, info: WorkerInfo, tasks: list[TaskState]) -> int:
        """Request that each task moves to the best other worker. Return the number of requested moves."""
        ws, moved = info.worker, 0
        incoming: dict[WorkerState, int] = {}
        for ts in tasks:
            thief = self._choose_thief(ts, ws, incoming)
            if thief is None or not self._stealing.request_move(ts, ws, thief):
                self.pending_moves[ts.key] = info
                continue
            incoming[thief] = incoming.get(thief, 0) + 1
            moved += 1
        return moved

    def _choose_thief(
        self, ts: TaskState, victim: WorkerState, incoming: Mapping[WorkerState, int]
    ) -> WorkerState | None:
        pool = self._policy.get_candidates(ts, exclude=victim)
        candidates = self._policy.sample_workers(pool)

        def cost(ws: WorkerState) -> tuple[float, ...]:
            base_cost, *tiebreakers = self._policy.worker_objective(ts, ws)
            return (base_cost + incoming.get(ws, 0) * self._policy.estimate_duration(ts) / ws.nthreads, *tiebreakers)

        return min(candidates, key=cost, default=None)

    def get_remaining(self, name: str) -> dict[str, Any]:
        """Count a node's assigned tasks (``running``), its ``unreplicated`` results and their size (``bytes``)."""
        info = self._registry.get_by_name(name)
        if info is None or not self._is_connected(info):
            return {"node": name, "running": 0, "unreplicated": 0, "bytes": 0}
        unreplicated = [ts for ts in info.worker.has_what if len(ts.who_has or ()) < 2]
        size = sum(ts.get_nbytes() for ts in unreplicated)
        return {"node": name, "running": len(info.worker.processing), "unreplicated": len(unreplicated), "bytes": size}

    async def drain(self, name: str, timeout: float | None = None) -> dict[str, Any]:
        """Drain a node until it has no tasks and no unreplicated results, or until `timeout` seconds have passed.

        Return the counts of `get_remaining` and an ``empty`` flag. Results remain if no other worker accepts them.
        """
        info = self._registry.get_by_name(name)
        if info is None:
            return {**self.get_remaining(name), "empty": True}
        self._registry.set_unschedulable(name, "is draining")
        self.active_drains += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    self.move_queued(info)
                    while info.worker.processing and self._is_connected(info):
                        self._changed.clear()
                        await self._changed.wait()
                    await self._copy_results(info)
        finally:
            self.active_drains -= 1
            # The node state from the driver keeps the node unschedulable, unless it has been uncordoned.
            self._registry.set_unschedulable(name, "")
        remaining = self.get_remaining(name)
        return {**remaining, "empty": not remaining["running"] and not remaining["unreplicated"]}

    def _is_connected(self, info: WorkerInfo) -> bool:
        return self._scheduler.workers.get(info.address) is info.worker

    async def _copy_results(self, info: WorkerInfo) -> None:
        amm = ActiveMemoryManagerExtension(self._scheduler, policies=set(), register=False, start=False)
        policy = RetireWorker(info.address)
        amm.add_policy(policy)
        elapsed, retries = RETRY_INTERVAL, 0  # the first request is due immediately
        while self._is_connected(info) and retries <= MAX_RETRIES:
            if elapsed >= RETRY_INTERVAL:
                elapsed = 0.0
                amm.run_once()
                if policy.no_recipients:
                    # Other nodes may become available again. The policy has removed itself, so add a new one.
                    retries += 1
                    policy = RetireWorker(info.address)
                    amm.add_policy(policy)
            if policy.done():
                break
            await asyncio.sleep(POLL_INTERVAL)
            elapsed += POLL_INTERVAL
