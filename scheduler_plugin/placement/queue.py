"""What happens to tasks that ask for something: read when their graph comes, started when there is room, refused at
once when what they ask makes no sense, and spoken of when no node can ever run them.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from dask.typing import Key
from distributed.scheduler import Recs, Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.exceptions import InvalidRequirementError
from computemesh.models.task_annotations import TaskOptionsReader
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.diagnostics.explain import explain_unschedulable
from computemesh.scheduler_plugin.placement.constraints import BlockedTask, ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.server.auth import ClientUsers
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


EventReporter = Callable[[str, str, str, dict[str, Any]], None]
"""Called with kind, text, node and data of what belongs into the journal."""

_UNPLACED = frozenset({"released", "waiting", "no-worker"})


class ConstrainedQueue:
    """Constrained tasks on one scheduler."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        people: ClientUsers,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._roster, self._needs, self._people = adapter.scheduler, roster, needs, people
        self._report = report
        self._reader = TaskOptionsReader()
        self._usual = config.get_task_options("placement.task-defaults").to_spec()
        self._original = adapter.original
        self.start_waiting_soon = adapter.defer(self.start_waiting)
        self.start_unconstrained_soon = adapter.defer(self.start_unconstrained)
        self._fail_invalid_soon = adapter.defer(self.fail_invalid)

    # ------------------------------------------------------------ a graph comes

    def add_tasks(self, keys: Iterable[Key], user: str = "") -> None:
        """Read what tasks of `user` that are not placed yet ask for; empty: nobody knows whose they are."""
        known = self._scheduler.tasks
        user = user if user in self._roster.allowlisted_users else ""
        spec_of = self._reader.read
        for key in keys:
            ts = known[key]
            if ts.run_spec is None or ts.state not in _UNPLACED:
                continue
            try:
                spec = spec_of(ts.run_spec, ts.annotations)
                if self._usual and not ts.actor:
                    spec = self._reader.apply_defaults(spec, ts.run_spec, self._usual)
            except InvalidRequirementError as error:
                self._needs.reject(key, error)
                self._fail_invalid_soon()
                continue
            if spec or user:
                self._take(ts, spec, user)

    def reclassify_by_user(self) -> None:
        """An owner's terms name somebody anew: what is not placed yet of that person's tasks may go there too."""
        asked: dict[str, frozenset[str]] = {}
        steps: Recs = {}
        for key, ts in self._scheduler.tasks.items():
            known = self._needs.by_key.get(key)
            if ts.run_spec is None or ts.state not in _UNPLACED | {"queued"} or isinstance(known, BlockedTask):
                continue
            people = asked.get(ts.group.name)
            if people is None:
                people = asked[ts.group.name] = self._people.find_all_users(ts)
            if len(people) != 1 or not people <= self._roster.allowlisted_users:
                continue
            self._take(ts, known.options if known is not None else DEFAULT_TASK_OPTIONS, next(iter(people)))
            if ts.state == "queued":
                # It goes through the queue of its kind from now on.
                steps[key] = "released"
        self._scheduler.transitions(steps, f"mesh-named-{time.time()}")

    def _take(self, ts: TaskState, spec: TaskOptions, user: str) -> None:
        if spec.retries:
            task_state.set_default_retries(ts, spec.retries)
        if spec.timeout or spec.needs_migratable_process:
            # The capsule executor reads it there.
            annotations = ts.annotations or {}
            told = {"timeout": spec.timeout} if spec.timeout else {}
            told |= {"migrate": True} if spec.needs_migratable_process else {}
            task_state.annotate(ts, {"mesh": {**annotations.get("mesh", {}), **told}})
        if spec.requirement or spec.executor == "process" or user or spec.copies > 1:
            self._say_if_unschedulable(self._needs.add(ts.key, spec, not ts.dependencies, user))
            if ts.state == "no-worker":
                # A later graph names it and asks for something else: its old place in a queue is gone.
                self._needs.enqueue(ts.key, get_priority(ts))
                self.start_waiting_soon()

    def report_unschedulable(self) -> None:
        """Nodes have changed: say what can run nowhere now."""
        for need in self._needs.get_classes():
            self._say_if_unschedulable(need)

    def _say_if_unschedulable(self, need: ConstraintClass) -> None:
        if not need.options.requirement or self._needs.is_satisfiable(need):
            need.reported = False
        elif not need.reported:
            need.reported = True
            text = f"A task {explain_unschedulable(need.options.requirement, self._roster.nodes.values())}"
            logger.warning("%s; it waits until such a node joins", text)
            self._report("tasks-unschedulable", text, "", {"requirement": need.options.to_display_dict()})

    # ------------------------------------------------------------ a task takes a step

    def on_transition(self, key: Key, start: str, finish: str) -> None:
        """A constrained task went from `start` to `finish`."""
        ts = self._scheduler.tasks[key]
        # An actor lives on where it was made, and so does what it holds.
        if finish not in ("processing", "memory") or (start == "processing" and not ts.actor):
            for place in self._needs.release(key):
                self._scheduler.check_idle_saturated(place.worker)
        if start == "no-worker":
            self._needs.dequeue(key)
        if finish == "no-worker":
            if isinstance(self._needs.by_key[key], BlockedTask):
                self._fail_invalid_soon()
            else:
                self._needs.enqueue(key, get_priority(ts))
        elif finish == "forgotten":
            self._needs.remove(key)

    def start_waiting(self) -> None:
        """Start what waits and has room now, by priority."""
        s = self._scheduler
        stimulus = f"mesh-room-{time.time()}"

        def startable(key: Key) -> bool:
            ts = s.tasks.get(key)
            return ts is not None and ts.state == "no-worker"

        if self._needs.waiting:
            for key in self._needs.iter_startable(startable):
                s.transitions({key: "processing"}, stimulus)

    def start_unconstrained(self) -> None:
        """An owner takes any task again: start what asks for nothing and found nobody."""
        s = self._scheduler
        steps: Recs = {ts.key: "processing" for ts in s.unrunnable if ts.key not in self._needs.by_key}
        s.transitions(steps, f"mesh-terms-{time.time()}")

    def fail_invalid(self) -> None:
        """Let tasks fail whose spec makes no sense; in the hook that read it Dask does not allow that yet."""
        s = self._scheduler
        for key, refused in list(self._needs.by_key.items()):
            ts = s.tasks.get(key)
            if isinstance(refused, BlockedTask) and refused.error is not None and ts is not None:
                self.fail(ts, refused.error)

    def fail(self, ts: TaskState, error: Exception) -> None:
        """Fail a task that is blocked from running."""
        if ts.state in ("no-worker", "waiting"):
            task_state.fail(self._scheduler, ts, error)

    def block(self, key: Key) -> None:
        """Have a task run nowhere until `let_go`."""
        self._needs.block(key)

    def unblock(self, ts: TaskState) -> None:
        """Let a task that was held back run again, if it has not failed."""
        need = self._needs.unblock(ts.key)
        if need is not None and ts.state == "no-worker":
            self._needs.enqueue(ts.key, get_priority(ts))
        if need is None:
            self.start_unconstrained_soon()
        else:
            self.start_waiting_soon()

    def bulk_schedule(self, ws: WorkerState) -> Recs:
        """Override: which waiting tasks a new worker may take; constrained ones start from their own heaps."""
        if not self._needs.waiting:
            return self._original.bulk_schedule(ws)
        self.start_waiting_soon()
        s = self._scheduler
        if len(self._needs.waiting) == len(s.unrunnable):
            return {}
        runnable = [ts for ts in s.unrunnable if ts.key not in self._needs.by_key]
        runnable = [ts for ts in runnable if (valid := s.valid_workers(ts)) is None or ws in valid]
        runnable.sort(key=get_priority, reverse=True)
        return {ts.key: "processing" for ts in runnable}


# What waits for a machine, summed up by kind: the driver may wake some that sleep.


KINDS = 100
"""Most kinds that are told, those with most tasks."""


def summarize_demand(scheduler: Scheduler, needs: ConstraintIndex) -> list[dict[str, Any]]:
    """Return how many tasks of each kind wait: requirement, executor and user, as the owners of machines see them.

    Tasks that ask for nothing wait in Dask's queue, or on workers that have more of them than threads.
    """
    constrained: Counter[ConstraintClass] = Counter(needs.waiting.values())
    queued = sum(ts.key not in needs.waiting for ts in (*scheduler.queued, *scheduler.unrunnable))
    behind = sum(max(0, len(ws.processing) - ws.nthreads) for ws in scheduler.workers.values())
    kinds = [
        {
            "tasks": tasks,
            "requirement": need.options.requirement.to_spec(),
            "executor": need.options.executor,
            "user": need.user,
        }
        for need, tasks in constrained.most_common(KINDS)
    ]
    if plain := queued + behind:
        kinds.append({"tasks": plain, "requirement": {}, "executor": "", "user": ""})
    return kinds
