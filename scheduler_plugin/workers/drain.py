"""Taking work and data off a node: what only queues there moves at once, what runs may end, results go elsewhere."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

from dask.typing import Key
from distributed.active_memory_manager import ActiveMemoryManagerExtension, RetireWorker
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.scheduler_plugin.compat.stealing import StealingAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

POLL = 0.1
"""Seconds between looks at whether a draining worker's results have been copied, which Dask does not announce."""
AGAIN = 2.0
"""Seconds after which copies of results are asked for again."""
REFUSALS = 5
"""Rounds in a row without anybody to take a result after which it is left where it is, and counted."""


class NodeDrainer:
    """Empties nodes."""

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        decisions: PlacementPolicy,
        stealing: StealingAdapter,
    ) -> None:
        self._scheduler, self._roster, self._decisions = scheduler, roster, decisions
        self._stealing = stealing
        self._noticed = asyncio.Event()
        self.active_drains = 0
        """Drains that wait for tasks to end."""
        self.pending_moves: dict[Key, WorkerInfo] = {}
        """Tasks on gated nodes that nobody had room for, or that could not be moved just then, by key."""
        self._choosy: set[WorkerState] = set()
        """Workers whose owners' terms were acted on."""

    def notify(self) -> None:
        """A task has left some worker, or a worker the mesh."""
        self._noticed.set()

    def move_queued(self, place: WorkerInfo) -> int:
        """Ask the worker for every task that it has not begun, each for the best other one; return how many.

        The worker refuses what it already executes, so nothing runs twice.
        """
        tasks = sorted(place.worker.processing, key=get_priority)
        return self.move(
            place,
            [ts for ts in tasks if ts not in place.worker.long_running and not ts.actor],
        )

    def enforce_allowlists(self, places: list[WorkerInfo]) -> None:
        """Move what has not begun from where its owner lets it run no longer."""
        for place in places:
            ws = place.worker
            if ws not in self._roster.restricted:
                self._choosy.discard(ws)
            elif ws not in self._choosy:
                self._choosy.add(ws)
                unwanted = [ts for ts in ws.processing if ts not in ws.long_running and not ts.actor]
                self.move(place, [ts for ts in unwanted if ws not in self._decisions.get_candidates(ts)])

    def retry_moves(self) -> None:
        """Room has appeared somewhere: move what was left behind for want of it."""
        left, self.pending_moves = self.pending_moves, {}
        for key, place in left.items():
            ts = self._scheduler.tasks.get(key)
            if ts is None or ts.processing_on is not place.worker:
                continue
            if place.unschedulable_reasons or place.worker not in self._decisions.get_candidates(ts):
                self.move(place, [ts])

    def move(self, place: WorkerInfo, tasks: list[TaskState]) -> int:
        """Ask the worker for `tasks`, each for the best other one; return how many may move."""
        ws, moved = place.worker, 0
        coming: dict[WorkerState, int] = {}
        for ts in tasks:
            thief = self._thief(ts, ws, coming)
            if thief is None or not self._stealing.request_move(ts, ws, thief):
                self.pending_moves[ts.key] = place
                continue
            coming[thief] = coming.get(thief, 0) + 1
            moved += 1
        return moved

    def _thief(self, ts: TaskState, victim: WorkerState, coming: Mapping[WorkerState, int]) -> WorkerState | None:
        pool = self._decisions.get_candidates(ts, exclude=victim)
        looked_at = self._decisions.sample_workers(pool)

        def cost(ws: WorkerState) -> tuple[float, ...]:
            first, *rest = self._decisions.worker_objective(ts, ws)
            return (
                first + coming.get(ws, 0) * self._decisions.estimate_duration(ts) / ws.nthreads,
                *rest,
            )

        return min(looked_at, key=cost, default=None)

    def get_remaining(self, name: str) -> dict[str, Any]:
        """Return what is to be taken off node `name`: tasks that are `running` or queued, results that are `left` there
        alone, and their `bytes`.
        """
        place = self._roster.get_by_name(name)
        if place is None or not self._there(place):
            return {"node": name, "running": 0, "left": 0, "bytes": 0}
        alone = [ts for ts in place.worker.has_what if len(ts.who_has or ()) < 2]
        size = sum(ts.get_nbytes() for ts in alone)
        return {"node": name, "running": len(place.worker.processing), "left": len(alone), "bytes": size}

    async def drain(self, name: str, seconds: float | None = None) -> dict[str, Any]:
        """Empty node `name` and return when nothing runs there and no result is there alone, or after `seconds`.

        Returns what `left_at` does, and `empty`. After a drain that was in time nothing runs there, and what is left
        nobody could take.
        """
        place = self._roster.get_by_name(name)
        if place is None:
            return {**self.get_remaining(name), "empty": True}
        self._roster.set_unschedulable(name, "is draining")
        self.active_drains += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    self.move_queued(place)
                    while place.worker.processing and self._there(place):
                        self._noticed.clear()
                        await self._noticed.wait()
                    await self._copy_results(place)
        finally:
            self.active_drains -= 1
            # From here on the node's own data say that it drains; while they do not, the administrator took it back.
            self._roster.set_unschedulable(name, "")
        found = self.get_remaining(name)
        return {**found, "empty": not found["running"] and not found["left"]}

    def _there(self, place: WorkerInfo) -> bool:
        return self._scheduler.workers.get(place.address) is place.worker

    async def _copy_results(self, place: WorkerInfo) -> None:
        amm = ActiveMemoryManagerExtension(self._scheduler, policies=set(), register=False, start=False)
        policy = RetireWorker(place.address)
        amm.add_policy(policy)
        waited, refused = AGAIN, 0
        while self._there(place) and refused <= REFUSALS:
            if waited >= AGAIN:
                waited = 0.0
                amm.run_once()
                if policy.no_recipients:
                    # A moment without recipients is no verdict: a node may be suspected or full just now. Dask's
                    # policy has taken itself off.
                    refused += 1
                    policy = RetireWorker(place.address)
                    amm.add_policy(policy)
            if policy.done():
                break
            await asyncio.sleep(POLL)
            waited += POLL
