"""Admission and queuing of constrained tasks: those with requirements, replicas or their own process.

Task options are parsed when a graph is submitted. Tasks with invalid options fail immediately. The others wait in the
``no-worker`` state until resources are free, and are reported if no known node meets their requirements.
A task that only *prefers* a process is not constrained, because its worker chooses the executor.
A *constraint class* groups the tasks with the same options. `placement.constraints` defines allowlists.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from dask.typing import Key
from distributed.scheduler import Recs, Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.exceptions import InvalidRequirementError
from computemesh.models.node import Node
from computemesh.models.task_annotations import TaskOptionsReader
from computemesh.models.task_options import ANY_EXECUTOR, DEFAULT_TASK_OPTIONS, TaskOptions
from computemesh.protocol.dask_extensions import PREFER_PROCESS_ANNOTATION, QUORUM_ANNOTATION
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.diagnostics.explain import explain_unschedulable
from computemesh.scheduler_plugin.placement.constraints import BlockedTask, ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


EventReporter = Callable[[str, str, str, dict[str, Any]], None]
"""Records an event in the journal. The arguments are kind, text, node name and data."""

MAX_DEMAND_CLASSES = 100
_UNPLACED = frozenset({"released", "waiting", "no-worker"})


class ConstrainedQueue:
    """Classifies new tasks, and starts constrained ones when resources become free."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._report = report
        self._reader = TaskOptionsReader()
        self._defaults = config.get_task_options("placement.task-defaults").to_spec()
        self._original = adapter.original
        self._has_process_only_node = False
        self._readmit_soon = adapter.defer(self._readmit)
        self.start_waiting_soon = adapter.defer(self.start_waiting)
        self.start_unconstrained_soon = adapter.defer(self.start_unconstrained)
        self._fail_invalid_soon = adapter.defer(self.fail_invalid)

    # Admission

    def add_tasks(self, keys: Iterable[Key], states: frozenset[str] = _UNPLACED) -> None:
        """Parse the options of the tasks among `keys` that are in one of `states`."""
        tasks = self._scheduler.tasks
        read_options = self._reader.read
        for key in keys:
            ts = tasks[key]
            if ts.run_spec is None or ts.state not in states:
                continue
            try:
                options = read_options(ts.run_spec, ts.annotations)
                is_plain = options is DEFAULT_TASK_OPTIONS
                if self._defaults and not ts.actor:
                    options = self._reader.apply_defaults(options, ts.run_spec, self._defaults)
            except InvalidRequirementError as error:
                self._constraints.reject(key, error)
                self._fail_invalid_soon()
                continue
            if options.executor or ts.actor:
                task_state.remove_annotation(ts, PREFER_PROCESS_ANNOTATION)
            elif not is_plain and self._reader.prefers_process(ts.run_spec):
                task_state.annotate(ts, {PREFER_PROCESS_ANNOTATION: True})
            if self._has_process_only_node and task_state.has_annotation(ts, PREFER_PROCESS_ANNOTATION):
                options = replace(options, executor=ANY_EXECUTOR)  # Such a node gets only constrained tasks.
            if options:
                self._admit(ts, options)

    def restrict(self, ts: TaskState, nodes: Iterable[Node]) -> bool:
        """Limit the next attempts of a task to those of `nodes` that can run it. Return False if none can."""
        current = self._constraints.by_key.get(ts.key)
        options = current.options if isinstance(current, ConstraintClass) else DEFAULT_TASK_OPTIONS
        names = tuple(sorted(node.name for node in nodes if self._registry.can_run(options, node)))
        if names:
            self._admit(ts, replace(options, requirement=replace(options.requirement, nodes=names)))
        return bool(names)

    def check_allowlists(self) -> None:
        """Offer the tasks that prefer a process to the nodes whose owners allow no threads."""
        previous = self._has_process_only_node
        self._has_process_only_node = self._registry.has_process_only_node
        if self._has_process_only_node and not previous:
            self._readmit_soon()

    def _readmit(self) -> None:
        scheduler = self._scheduler
        tasks = [ts for ts in scheduler.tasks.values() if task_state.has_annotation(ts, PREFER_PROCESS_ANNOTATION)]
        self.add_tasks((ts.key for ts in tasks), _UNPLACED | {"queued"})
        # Dask's queue ignores constraints. A released task is placed again, because it is still needed.
        queued: Recs = {ts.key: "released" for ts in tasks if ts.state == "queued"}
        scheduler.transitions(queued, f"mesh-readmit-{time.time()}")

    def _admit(self, ts: TaskState, options: TaskOptions) -> None:
        if options.retries:
            task_state.set_default_retries(ts, options.retries)
        if options.quorum > 1:
            task_state.annotate(ts, {QUORUM_ANNOTATION: True})
        if options.timeout or options.needs_migratable_process:
            # The process executor reads these options from the annotations.
            annotations = ts.annotations or {}
            executor_options = {"timeout": options.timeout} if options.timeout else {}
            executor_options |= {"migrate": True} if options.needs_migratable_process else {}
            task_state.annotate(ts, {"mesh": {**annotations.get("mesh", {}), **executor_options}})
        if options.requirement or options.executor in ("process", ANY_EXECUTOR) or options.copies > 1:
            constraint = self._constraints.add(ts.key, options, needs_slot=not ts.dependencies)
            self._report_if_unschedulable(constraint)
            if ts.state == "no-worker":
                # If a later graph changed the task's options, the task lost its queue entry.
                self._constraints.enqueue(ts.key, get_priority(ts))
                self.start_waiting_soon()

    def report_unschedulable(self) -> None:
        """Report each class whose requirements can no longer be met by any known node."""
        for constraint in self._constraints.get_classes():
            self._report_if_unschedulable(constraint)

    def _report_if_unschedulable(self, constraint: ConstraintClass) -> None:
        if not constraint.options.requirement or self._constraints.is_satisfiable(constraint):
            constraint.reported = False
        elif not constraint.reported:
            constraint.reported = True
            text = f"A task {explain_unschedulable(constraint.options.requirement, self._registry.nodes.values())}"
            logger.warning("%s. It will start when a suitable node joins.", text)
            self._report("tasks-unschedulable", text, "", {"requirement": constraint.options.to_display_dict()})

    # Transitions

    def on_transition(self, key: Key, start: str, finish: str) -> None:
        """Update the reservations and the queue entry of a constrained task."""
        ts = self._scheduler.tasks[key]
        # An actor keeps its reservation while it is in memory.
        if finish not in ("processing", "memory") or (start == "processing" and not ts.actor):
            for info in self._constraints.release(key):
                self._scheduler.check_idle_saturated(info.worker)
        if start == "no-worker":
            self._constraints.dequeue(key)
        if finish == "no-worker":
            if isinstance(self._constraints.by_key[key], BlockedTask):
                self._fail_invalid_soon()
            else:
                self._constraints.enqueue(key, get_priority(ts))
        elif finish == "forgotten":
            self._constraints.remove(key)

    def start_waiting(self) -> None:
        """Start waiting tasks whose resources are free, in priority order."""
        scheduler = self._scheduler
        stimulus_id = f"mesh-resources-freed-{time.time()}"

        def is_startable(key: Key) -> bool:
            ts = scheduler.tasks.get(key)
            return ts is not None and ts.state == "no-worker"

        if self._constraints.waiting:
            for key in self._constraints.iter_startable(is_startable):
                scheduler.transitions({key: "processing"}, stimulus_id)

    def start_unconstrained(self) -> None:
        """Retry unconstrained tasks that found no worker, for example after slots were granted."""
        scheduler = self._scheduler
        if len(scheduler.unrunnable) == len(self._constraints.waiting):
            return
        runnable = [ts for ts in scheduler.unrunnable if ts.key not in self._constraints.by_key]
        runnable.sort(key=get_priority, reverse=True)  # Dask processes the last recommendation first
        recommendations: Recs = {ts.key: "processing" for ts in runnable}
        scheduler.transitions(recommendations, f"mesh-retry-unconstrained-{time.time()}")

    def fail_invalid(self) -> None:
        """Fail tasks with invalid options. This is deferred because Dask forbids it during ``update_graph``."""
        scheduler = self._scheduler
        for key, entry in list(self._constraints.by_key.items()):
            ts = scheduler.tasks.get(key)
            if isinstance(entry, BlockedTask) and entry.error is not None and ts is not None:
                self.fail(ts, entry.error)

    def fail(self, ts: TaskState, error: Exception) -> None:
        """Fail a task that is blocked from running."""
        if ts.state in ("no-worker", "waiting"):
            task_state.fail(self._scheduler, ts, error)

    def block(self, key: Key) -> None:
        """Prevent a task from being placed until `unblock` is called."""
        self._constraints.block(key)

    def unblock(self, ts: TaskState) -> None:
        """Place a blocked task again, unless it has failed."""
        constraint = self._constraints.unblock(ts.key)
        if constraint is not None and ts.state == "no-worker":
            self._constraints.enqueue(ts.key, get_priority(ts))
        if constraint is None:
            self.start_unconstrained_soon()
        else:
            self.start_waiting_soon()

    def bulk_schedule(self, ws: WorkerState) -> Recs:
        """Recommend unrunnable tasks for a new worker. Constrained tasks start through `start_waiting` instead."""
        if not self._constraints.waiting:
            return self._original.bulk_schedule(ws)
        self.start_waiting_soon()
        scheduler = self._scheduler
        if len(self._constraints.waiting) == len(scheduler.unrunnable):
            return {}
        runnable = [ts for ts in scheduler.unrunnable if ts.key not in self._constraints.by_key]
        runnable = [ts for ts in runnable if (valid := scheduler.valid_workers(ts)) is None or ws in valid]
        runnable.sort(key=get_priority, reverse=True)  # Dask processes the last recommendation first
        return {ts.key: "processing" for ts in runnable}


def summarize_demand(scheduler: Scheduler, constraints: ConstraintIndex, user: str) -> list[dict[str, Any]]:
    """Count the waiting tasks of the largest constraint classes. The driver uses this to wake sleeping nodes.

    Unconstrained tasks count if they wait on the scheduler, or on a worker that has more tasks than threads.
    """
    constrained: Counter[ConstraintClass] = Counter(constraints.waiting.values())
    queued = sum(ts.key not in constraints.waiting for ts in (*scheduler.queued, *scheduler.unrunnable))
    queued_on_workers = sum(max(0, len(ws.processing) - ws.nthreads) for ws in scheduler.workers.values())
    demand = [
        {
            "tasks": tasks,
            "requirement": constraint.options.requirement.to_spec(),
            "executor": constraint.options.executor,
            "user": user,
        }
        for constraint, tasks in constrained.most_common(MAX_DEMAND_CLASSES)
    ]
    if unconstrained := queued + queued_on_workers:
        demand.append({"tasks": unconstrained, "requirement": {}, "executor": "", "user": user})
    return demand
