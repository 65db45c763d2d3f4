"""What is kept of tasks that were placed or have run: where and why, for `mesh why`, and how fast, for estimates."""

from __future__ import annotations

from typing import Any

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import Scheduler

from computemesh.protocol.dask_extensions import REUSE_GROUP_ANNOTATION
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.speed_model import MIN_OBSERVED_RUNTIME, SpeedModel
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

PUT_TOGETHER = 1.0
"""Seconds under which a task of a loop's series may be several items, now more, now fewer: no measure of a node."""


class TaskObserver:
    """Notes placements and learns from run times."""

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        speeds: SpeedModel,
        decisions: PlacementPolicy,
        placements: PlacementHistory,
    ) -> None:
        self._scheduler, self._roster, self._speeds, self._decisions = (
            scheduler,
            roster,
            speeds,
            decisions,
        )
        self._places, self._tasks = roster.workers, scheduler.tasks
        self._placements = placements
        self._learned = False
        self.runtime_observed: Hook[str, float] = Hook()
        """Told the run time of each task that is not short."""

    def record_placement(self, key: Key) -> None:
        """`key` was just given to a worker."""
        ws = self._tasks[key].processing_on
        place = self._places.get(ws.address) if ws is not None else None
        if place is not None:
            newer = self._placements.newer
            newer[key] = (
                place.name,
                place.score_values,
                place.penalty,
                metrics.time(),
                self._decisions.candidate_count,
            )
            if len(newer) >= self._placements.half:
                self._placements.turn()

    def record_runtime(self, key: Key, details: dict[str, Any]) -> float:
        """`key` has ended well; `details` are those of Dask's message. Return for how many seconds it ran."""
        seconds = 0.0
        for startstop in details.get("startstops") or ():
            if startstop["action"] == "compute":
                seconds += startstop["stop"] - startstop["start"]
        if seconds < MIN_OBSERVED_RUNTIME:
            return seconds
        place = self._places.get(details.get("worker", ""))
        if place is None:
            return seconds
        ts = self._tasks[key]
        if seconds < PUT_TOGETHER and ts.annotations and REUSE_GROUP_ANNOTATION in ts.annotations:
            return seconds
        prefix = ts.prefix
        self._speeds.observe(prefix.name, place.name, seconds)
        self.runtime_observed(prefix.name, seconds)
        self._learned = True
        if self._roster.heterogeneous:
            # Dask's mean follows whichever node ran last; this one has the nodes' speeds taken out.
            task_state.set_expected_duration(ts, self._speeds.work[prefix.name].value / self._roster.mean_speed)
        return seconds

    def update_speeds(self) -> None:
        """Let what was learned count; called once a second, since it compares all nodes."""
        if self._learned:
            self._learned = False
            self._roster.update_speeds()
