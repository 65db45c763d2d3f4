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
from distributed.protocol import pickle as dask_pickle
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.exceptions import InvalidRequirementError
from computemesh.models.task_annotations import TaskOptionsReader
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions
from computemesh.scheduler_plugin.diagnostics.explain import unschedulable_sentence
from computemesh.scheduler_plugin.placement.constraints import BlockedTask, ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.server.auth import ClientUsers
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


EventReporter = Callable[[str, str, str, dict[str, Any]], None]
"""Called with kind, text, node and data of what belongs into the journal."""

_UNPLACED = frozenset({"released", "waiting", "no-worker"})


class ConstrainedQueue:
    """Constrained tasks on one scheduler. `soon` asks for a turn of ``waiting`` or ``refused`` in the loop's next."""

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        people: ClientUsers,
        report: EventReporter,
        soon: Callable[[str], None],
    ) -> None:
        self._scheduler, self._roster, self._needs, self._people = scheduler, roster, needs, people
        self._report, self._soon = report, soon
        self._reader = TaskOptionsReader()
        self._usual = config.get_task_options("placement.task-defaults").to_spec()
        self._stock_bulk = scheduler.bulk_schedule_unrunnable_after_adding_worker

    # ------------------------------------------------------------ a graph comes

    def read(self, keys: Iterable[Key], user: str = "") -> None:
        """Read what tasks of `user` that are not placed yet ask for; empty: nobody knows whose they are."""
        known = self._scheduler.tasks
        user = user if user in self._roster.named else ""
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
                self._needs.refuse(key, error)
                self._soon("refused")
                continue
            if spec or user:
                self._take(ts, spec, user)

    def name_people(self) -> None:
        """An owner's terms name somebody anew: what is not placed yet of that person's tasks may go there too."""
        asked: dict[str, frozenset[str]] = {}
        steps: dict[Key, str] = {}
        for key, ts in self._scheduler.tasks.items():
            known = self._needs.of.get(key)
            if ts.run_spec is None or ts.state not in _UNPLACED | {"queued"} or isinstance(known, BlockedTask):
                continue
            people = asked.get(ts.group.name)
            if people is None:
                people = asked[ts.group.name] = self._people.of_task(ts)
            if len(people) != 1 or not people <= self._roster.named:
                continue
            self._take(ts, known.spec if known is not None else DEFAULT_TASK_OPTIONS, next(iter(people)))
            if ts.state == "queued":
                # It goes through the queue of its kind from now on.
                steps[key] = "released"
        self._scheduler.transitions(steps, f"mesh-named-{time.time()}")

    def _take(self, ts: TaskState, spec: TaskOptions, user: str) -> None:
        if spec.retries and not ts.retries:
            ts.retries = spec.retries
        if spec.timeout or spec.needs_migratable_process:
            # The capsule executor reads it there.
            annotations = ts.annotations or {}
            told = {"timeout": spec.timeout} if spec.timeout else {}
            told |= {"migrate": True} if spec.needs_migratable_process else {}
            ts.annotations = {**annotations, "mesh": {**annotations.get("mesh", {}), **told}}
        if spec.requirement or spec.executor == "process" or user or spec.copies > 1:
            self._say_if_unschedulable(self._needs.enter(ts.key, spec, not ts.dependencies, user))
            if ts.state == "no-worker":
                # A later graph names it and asks for something else: its old place in a queue is gone.
                self._needs.wait(ts.key, ts.priority)
                self._soon("waiting")

    def look_again(self) -> None:
        """Nodes have changed: say what can run nowhere now."""
        for need in self._needs.kinds():
            self._say_if_unschedulable(need)

    def _say_if_unschedulable(self, need: ConstraintClass) -> None:
        if not need.spec.requirement or self._needs.possible(need):
            need.told = False
        elif not need.told:
            need.told = True
            text = f"A task {unschedulable_sentence(need.spec.requirement, self._roster.nodes.values())}"
            logger.warning("%s; it waits until such a node joins", text)
            self._report("tasks-unschedulable", text, "", {"requirement": need.spec.to_display_dict()})

    # ------------------------------------------------------------ a task takes a step

    def step(self, key: Key, start: str, finish: str) -> None:
        """A constrained task went from `start` to `finish`."""
        ts = self._scheduler.tasks[key]
        # An actor lives on where it was made, and so does what it holds.
        if finish not in ("processing", "memory") or (start == "processing" and not ts.actor):
            for place in self._needs.release(key):
                self._scheduler.check_idle_saturated(place.worker)
        if start == "no-worker":
            self._needs.go(key)
        if finish == "no-worker":
            if isinstance(self._needs.of[key], BlockedTask):
                self._soon("refused")
            else:
                self._needs.wait(key, ts.priority)
        elif finish == "forgotten":
            self._needs.leave(key)

    def start_waiting(self) -> None:
        """Start what waits and has room now, by priority."""
        s = self._scheduler
        stimulus = f"mesh-room-{time.time()}"

        def startable(key: Key) -> bool:
            ts = s.tasks.get(key)
            return ts is not None and ts.state == "no-worker"

        if self._needs.waiting:
            for key in self._needs.heads(startable):
                s.transitions({key: "processing"}, stimulus)

    def start_plain(self) -> None:
        """An owner takes any task again: start what asks for nothing and found nobody."""
        s = self._scheduler
        steps = {ts.key: "processing" for ts in s.unrunnable if ts.key not in self._needs.of}
        s.transitions(steps, f"mesh-terms-{time.time()}")

    def fail_refused(self) -> None:
        """Let tasks fail whose spec makes no sense; in the hook that read it Dask does not allow that yet."""
        s = self._scheduler
        for key, refused in list(self._needs.of.items()):
            ts = s.tasks.get(key)
            if isinstance(refused, BlockedTask) and refused.error is not None and ts is not None:
                self.fail(ts, refused.error)

    def fail(self, ts: TaskState, error: Exception) -> None:
        """Let a task that runs nowhere fail with `error`."""
        s, key = self._scheduler, ts.key
        exception, text = dask_pickle.dumps(error), "\n".join([str(error), *getattr(error, "__notes__", ())])
        stimulus = f"mesh-refused-{time.time()}"
        if ts.state == "no-worker":
            # What follows is returned: the tasks that depend on it fail with it.
            about = {"cause": key, "exception": exception, "exception_text": text}
            s.transitions(s.transition(key, "erred", stimulus, **about), stimulus)
        elif ts.state == "waiting":
            ts.exception, ts.exception_text, ts.exception_blame = exception, text, ts
            s.transitions({key: "erred"}, stimulus)

    def hold(self, key: Key) -> None:
        """Have a task run nowhere until `let_go`."""
        self._needs.hold_back(key)

    def let_go(self, ts: TaskState) -> None:
        """Let a task that was held back run again, if it has not failed."""
        need = self._needs.let_go(ts.key)
        if need is not None and ts.state == "no-worker":
            self._needs.wait(ts.key, ts.priority)
        self._soon("plain" if need is None else "waiting")

    def bulk_schedule(self, ws: WorkerState) -> dict[Key, str]:
        """Override: which waiting tasks a new worker may take; constrained ones start from their own heaps."""
        if not self._needs.waiting:
            found: dict[Key, str] = self._stock_bulk(ws)
            return found
        self._soon("waiting")
        s = self._scheduler
        if len(self._needs.waiting) == len(s.unrunnable):
            return {}
        runnable = [ts for ts in s.unrunnable if ts.key not in self._needs.of]
        runnable = [ts for ts in runnable if (valid := s.valid_workers(ts)) is None or ws in valid]
        runnable.sort(key=lambda ts: ts.priority, reverse=True)
        return {ts.key: "processing" for ts in runnable}


# What waits for a machine, summed up by kind: the driver may wake some that sleep.


KINDS = 100
"""Most kinds that are told, those with most tasks."""


def demand(scheduler: Scheduler, needs: ConstraintIndex) -> list[dict[str, Any]]:
    """Return how many tasks of each kind wait: requirement, executor and user, as the owners of machines see them.

    Tasks that ask for nothing wait in Dask's queue, or on workers that have more of them than threads.
    """
    constrained: Counter[ConstraintClass] = Counter(needs.waiting.values())
    queued = sum(ts.key not in needs.waiting for ts in (*scheduler.queued, *scheduler.unrunnable))
    behind = sum(max(0, len(ws.processing) - ws.nthreads) for ws in scheduler.workers.values())
    kinds = [
        {
            "tasks": tasks,
            "requirement": need.spec.requirement.to_spec(),
            "executor": need.spec.executor,
            "user": need.user,
        }
        for need, tasks in constrained.most_common(KINDS)
    ]
    if plain := queued + behind:
        kinds.append({"tasks": plain, "requirement": {}, "executor": "", "user": ""})
    return kinds
