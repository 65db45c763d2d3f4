"""Adapter for Dask's work-stealing extension."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from dask.typing import Key
from distributed.scheduler import SchedulerState, TaskState, WorkerState
from distributed.stealing import WorkStealing

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter

Occupancies = dict[WorkerState, float]
"""Seconds of assigned work per worker, cached for one round of balancing."""


class StealingOverrides(Protocol):
    """Replacements for three `WorkStealing` methods, and listeners for the start and the end of a steal request."""

    def combined_occupancy(self, ws: WorkerState, *, occupancies: Occupancies) -> float: ...
    def stealing_objective(self, ts: TaskState, ws: WorkerState, *, occupancies: Occupancies) -> tuple[float, ...]: ...
    def get_thief(
        self, scheduler: SchedulerState, ts: TaskState, potential_thieves: set[WorkerState], *, occupancies: Occupancies
    ) -> WorkerState | None: ...
    def on_steal_request(self, ts: TaskState, thief: WorkerState) -> None: ...
    def on_steal_response(self, ts: TaskState, victim: WorkerState, thief: WorkerState) -> None: ...


class StealingAdapter:
    """Patches work stealing, and uses its request protocol to move tasks that have not started."""

    def __init__(self, adapter: SchedulerAdapter) -> None:
        self._scheduler, self._patches = adapter.scheduler, adapter.patches
        self._extension: WorkStealing | None = adapter.scheduler.extensions.get("stealing")
        self.vetoes: list[Callable[[TaskState], bool]] = []
        """Predicates that return True for a task that must stay on its worker for now."""

    def override(self, policy: StealingOverrides) -> None:
        """Let `policy` make the decisions. Call this before any other method."""
        self._policy = policy
        if self._extension is not None:
            self._patch(self._extension)

    def request_move(self, ts: TaskState, victim: WorkerState, thief: WorkerState) -> bool:
        """Ask `victim` to release a task to `thief`. Return False if the caller has to retry later."""
        if self._extension is None:
            self._extension = self._create_extension()
        return self._extension.move_task_request(ts, victim, thief) != "in-flight"

    def balance(self) -> None:
        """Let idle workers steal tasks now instead of at the next interval, unless stealing is disabled."""
        if self._extension is not None and "stealing" in self._scheduler.periodic_callbacks:
            self._extension.balance()

    def is_in_flight(self, ts: TaskState) -> bool:
        """Return whether a steal request for the task awaits its response."""
        return self._extension is not None and ts in self._extension.in_flight

    def cancel_request(self, ts: TaskState) -> WorkerState | None:
        """Make Dask ignore the response to a pending steal request. Return the thief, if there was a request."""
        request = self._extension._remove_from_in_flight(ts) if self._extension is not None else None
        return request["thief"] if request else None

    def mark_unstealable(self, ts: TaskState) -> None:
        """Exclude a task from load balancing."""
        if self._extension is not None:
            self._extension.remove_key_from_stealable(ts)

    def _create_extension(self) -> WorkStealing:
        """Create the extension where stealing is disabled. It is never started, so it does not balance."""
        scheduler = self._scheduler
        existing = set(scheduler.plugins)
        extension = WorkStealing(scheduler)
        self._patches.callback(partial(scheduler.stream_handlers.pop, "steal-response", None))
        for name in scheduler.plugins.keys() - existing:
            self._patches.callback(partial(scheduler.plugins.pop, name, None))
        self._patch(extension)
        return extension

    def _patch(self, extension: WorkStealing) -> None:
        scheduler, policy = self._scheduler, self._policy
        self.original_combined_occupancy = extension._combined_occupancy
        self.original_stealing_objective = extension.stealing_objective
        self.original_get_thief = extension._get_thief
        original_request = extension.move_task_request
        original_confirm = scheduler.stream_handlers["steal-response"]

        def move_task_request(ts: TaskState, victim: WorkerState, thief: WorkerState) -> str:
            if any(veto(ts) for veto in self.vetoes):
                return "in-flight"  # Dask's reply for a task that cannot be stolen right now
            result = original_request(ts, victim, thief)
            if result not in ("in-flight", "comm-closed"):
                policy.on_steal_request(ts, thief)
            return result

        def handle_response(*, key: Key, **message: object) -> None:
            ts = scheduler.tasks.get(key)
            request = extension.in_flight.get(ts) if ts is not None else None
            original_confirm(key=key, **message)
            # A stale response leaves the current request in flight.
            if ts is not None and request is not None and ts not in extension.in_flight:
                policy.on_steal_response(ts, request["victim"], request["thief"])

        self._patches.patch_method(extension, "_combined_occupancy", policy.combined_occupancy)
        self._patches.patch_method(extension, "stealing_objective", policy.stealing_objective)
        self._patches.patch_method(extension, "_get_thief", policy.get_thief)
        self._patches.patch_method(extension, "move_task_request", move_task_request)
        self._patches.patch_handler(scheduler.stream_handlers, "steal-response", handle_response)
