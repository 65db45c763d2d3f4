"""Records task placements for ``mesh why`` and ``mesh audit``, and runtimes for the speed model."""

from __future__ import annotations

from typing import Any

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import Scheduler

from computemesh.protocol.dask_extensions import LOOP_ANNOTATION
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.job_audit import JobAudit
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.speed_model import MIN_OBSERVED_RUNTIME, SpeedModel
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

MIN_CHUNK_RUNTIME = 1.0  # A chunk is a task that runs several iterations of `%%mesh for`.
"""Seconds below which the chunks of a parallel loop vary in size, so that their runtime says nothing about speed."""


class TaskObserver:
    """Updates the placement history and the speed model."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        speeds: SpeedModel,
        policy: PlacementPolicy,
        placements: PlacementHistory,
        audit: JobAudit,
    ) -> None:
        self._registry, self._speeds, self._policy = registry, speeds, policy
        self._workers, self._tasks = registry.workers, scheduler.tasks
        self._placements, self._audit = placements, audit
        self._speeds_changed = False
        self.runtime_observed: Hook[str, float] = Hook()
        """Called with the task prefix and the runtime of each task that is long enough to measure."""

    def record_placement(self, key: Key, assigned_at: float | None = None) -> None:
        """Record that a task was assigned to its present worker, just now or at the Unix time `assigned_at`."""
        ts = self._tasks[key]
        ws = ts.processing_on
        info = self._workers.get(ws.address) if ws is not None else None
        if info is not None:
            self._audit.record_placement(ts, info.name)
            newer = self._placements.newer  # The history has two generations. `rotate` discards the older one.
            assigned_at = assigned_at or metrics.time()
            newer[key] = (info.name, info.score_values, info.penalty, assigned_at, self._policy.candidate_count)
            if len(newer) >= self._placements.generation_size:
                self._placements.rotate()

    def record_runtime(self, key: Key, details: dict[str, Any]) -> float:
        """Record and return the runtime of a successful task. `details` are the arguments of Dask's transition."""
        seconds = 0.0
        for startstop in details.get("startstops") or ():
            if startstop["action"] == "compute":
                seconds += startstop["stop"] - startstop["start"]
        if seconds < MIN_OBSERVED_RUNTIME:
            return seconds
        info = self._workers.get(details.get("worker", ""))
        if info is None:
            return seconds
        ts = self._tasks[key]
        if seconds < MIN_CHUNK_RUNTIME and ts.annotations and LOOP_ANNOTATION in ts.annotations:
            return seconds  # a short chunk of a parallel loop
        prefix = ts.prefix
        self._speeds.observe(prefix.name, info.name, seconds)
        self.runtime_observed(prefix.name, seconds)
        self._speeds_changed = True
        if self._registry.heterogeneous:  # The nodes differ in speed.
            # Dask's average is biased toward the node that finished last. This estimate is normalized by node speed.
            task_state.set_expected_duration(ts, self._speeds.work[prefix.name].value / self._registry.mean_speed)
        return seconds

    def update_speeds(self) -> None:
        """Apply new observations. This compares all nodes, so it is called only once per second."""
        if self._speeds_changed:
            self._speeds_changed = False
            self._registry.update_speeds()
