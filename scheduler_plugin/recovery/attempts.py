"""Shadows: further executions of a task under its own key, on other machines. The first to end well counts.

Dask knows one execution of a task, the official one. A shadow is a second ``compute-task`` for the same key with a run
id of its own; when it wins it is made the official one, and Dask goes on as ever. Users see one task and one future.
While there are no shadows nothing of this stands in Dask's way.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from dask._task_spec import Task
from dask.typing import Key
from distributed import metrics
from distributed.protocol.serialize import ToPickle
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, DUPLICATE_ANNOTATION
from computemesh.scheduler_plugin.compat.patches import PatchSet
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory, AttemptOutcome, computed
from computemesh.scheduler_plugin.placement.constraints import ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

RunIds = dict[str, int]
"""Run ids by worker address."""
FIRST = (-(10**9), 0, 0)
"""Dask's priority of what goes before all else."""


class DuplicateAttempts:
    """The shadows on one scheduler.

    `stealing` returns Dask's work stealing, if it is on; `freed` is called when a worker has a slot more.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        decisions: PlacementPolicy,
        executions: AttemptHistory,
        stealing: Callable[[], Any],
        freed: Callable[[], None],
    ) -> None:
        self._scheduler, self._roster, self._needs, self._decisions = scheduler, roster, needs, decisions
        self.executions = executions
        self._stealing, self._freed = stealing, freed
        self.of: dict[Key, RunIds] = {}
        """The shadows of each task, by key."""
        self.judge: Callable[[TaskState, str, dict[str, Any]], bool] = lambda ts, worker, message: False
        """Asked of each execution that ended well whether its result must wait for others."""
        self.left_by: Callable[[str], None] = lambda address: None
        """Told of each worker that leaves, before Dask places its tasks anew."""
        self.gave_up: Callable[[Key, str], None] = lambda key, worker: None
        """Told of each execution that came to nothing while another of its task goes on."""
        self._beaten: dict[Key, RunIds] = {}
        """Executions that were called off and whose last word may be under way."""
        self._lingering: dict[tuple[Key, str], float] = {}
        """Threads that nobody can stop, by key and address, and since when their results are not wanted."""
        self._stock: dict[str, Any] = {}
        """Dask's own handlers while ours stand before them."""
        self.left: list[tuple[TaskState, int]] = []
        """What the worker that went last was running of tasks that run elsewhere too, with Dask's run ids."""

    def install(self, overrides: PatchSet) -> None:
        """Hear of workers that leave before Dask does."""
        s = self._scheduler
        stock_remove = s.remove_worker

        async def remove_worker(address: str, **about: Any) -> Any:
            self.leave(s.coerce_address(address))
            self.left_by(s.coerce_address(address))
            return await stock_remove(address, **about)

        overrides.method(s, "remove_worker", remove_worker)
        overrides.entry(s.handlers, "unregister", remove_worker)
        overrides.on_removal(self._end_all)

    def runs(self, ts: TaskState) -> RunIds:
        """Return all executions of `ts` that go on, the official one first."""
        return {ts.processing_on.address: ts.run_id, **self.of.get(ts.key, {})} if ts.processing_on is not None else {}

    def readers(self, ts: TaskState) -> set[WorkerState]:
        """Return the workers on which a shadow reads the result of `ts`."""
        workers = self._scheduler.workers
        return {
            workers[address]
            for dependent in ts.waiters or ()
            for address in self.of.get(dependent.key, ())
            if address in workers
        }

    def _end_all(self) -> None:
        for key in list(self.of):
            self.settle(key)
        self._restore()

    # ------------------------------------------------------------ one more execution

    def add(self, ts: TaskState, idle_only: bool = False) -> bool:
        """Run `ts` on one more machine as well, on a free one if `idle_only`; return whether there was one."""
        if ts.state != "processing" or ts.actor or self.is_moving(ts):
            return False
        ws = self._best(ts, idle_only)
        if ws is None:
            return False
        self.run_on(ts, ws)
        return True

    def is_moving(self, ts: TaskState) -> bool:
        """Return whether Dask is just asking for `ts` to be run on another worker."""
        stealing = self._stealing()
        return stealing is not None and ts in stealing.in_flight

    def run_on(self, ts: TaskState, ws: WorkerState) -> None:
        """Run `ts`, which runs elsewhere, on this worker as well."""
        self.hold_room(ts, ws.address)
        self._send(ts, ws.address, {DUPLICATE_ANNOTATION: True})

    def _send(self, ts: TaskState, address: str, annotations: dict[str, Any], **otherwise: Any) -> None:
        """Send a further execution to a worker with room for it."""
        s, stealing, official = self._scheduler, self._stealing(), ts.run_id
        message = {**s._task_to_msg(ts), **otherwise}  # takes a fresh run id, which is the shadow's
        message["annotations"] = {**message["annotations"], **annotations}
        run, ts.run_id = ts.run_id, official
        self.of.setdefault(ts.key, {})[address] = run
        self.executions.doubled(run)
        self.stand_before_dask()
        if stealing is not None:
            stealing.remove_key_from_stealable(ts)
        s.worker_send(address, message)

    def hold_room(self, ts: TaskState, address: str) -> None:
        """Keep a slot of a worker, and what `ts` needs there, for an execution that is about to come."""
        place = self._roster.places.get(address)
        if place is not None:
            self._needs.hold(ts.key, place)
        self._occupy(address, 1)

    def free_room(self, key: Key, address: str) -> None:
        """Give back what `hold_room` kept: nothing came."""
        place, ts = self._roster.places.get(address), self._scheduler.tasks.get(key)
        if place is not None:
            if ts is None or ts.processing_on is not place.worker:
                self._needs.release_at(key, place)
            self._occupy(address, -1)
            self._freed()

    def adopt(self, ts: TaskState, address: str, capsule: dict[str, Any]) -> None:
        """Have a worker with room kept for it go on with a capsule that came there; it is official from now on."""
        # It has all that it needs, and is not to wait behind others.
        nothing = {"who_has": {}, "nbytes": {}, "run_spec": ToPickle(Task(ts.key, dict)), "priority": FIRST}
        self._send(ts, address, {ADOPT_ANNOTATION: capsule, "executor": "process"}, **nothing)
        self.promote(ts, address)

    def _best(self, ts: TaskState, idle_only: bool) -> WorkerState | None:
        places = self._roster.places
        addresses = {ts.processing_on.address, *self.of.get(ts.key, ())}
        there = [place.node.info for address in addresses if (place := places.get(address)) and place.node]
        hosts = {facts.hostname for facts in there} - {""}
        sites = {facts.site for facts in there} - {""}
        pool = self._decisions.open_to(ts)
        if idle_only:
            pool = pool & self._scheduler.idle_task_count
        confined = in_capsule(ts)
        fitting = {
            ws
            for ws in pool
            if ws.address not in addresses
            and (not confined or (place := places.get(ws.address)) is None or "process" in place.executors)
        }

        def cost(ws: WorkerState) -> tuple[float, ...]:
            place = places.get(ws.address)
            facts = place.node.info if place is not None and place.node is not None else None
            near = facts is not None and (facts.hostname in hosts, facts.site in sites)
            busy = len(ws.processing) + (place.shadows if place is not None else 0) >= ws.nthreads
            return (*(near or (False, False)), busy, *self._decisions.worker_objective(ts, ws))

        return min(self._decisions.sampled(fitting), key=cost, default=None)

    # ------------------------------------------------------------ who counts

    def promote(self, ts: TaskState, address: str) -> None:
        """Make the execution at `address` the official one, and the official one a shadow."""
        s = self._scheduler
        if self.is_moving(ts):
            # The answer to that question will be about an execution that is not the official one any more.
            thief = self._stealing()._remove_from_in_flight(ts)["thief"]
            place = self._roster.places.get(thief.address)
            if place is not None and thief.address not in self.of[ts.key]:
                self._needs.release_at(ts.key, place)
        old, new = ts.processing_on, s.workers[address]
        runs = self.of[ts.key]
        run = runs.pop(address)
        runs[old.address] = ts.run_id
        old.remove_from_processing(ts)
        s.release_resources(ts, old)
        ts.processing_on, ts.run_id = new, run
        new.add_to_processing(ts)
        s.acquire_resources(ts, new)
        self._occupy(old.address, 1)
        self._occupy(address, -1)

    def settle(self, key: Key) -> None:
        """`key` is not being processed any more: call off what else runs of it."""
        ts = self._scheduler.tasks.get(key)
        end = AttemptOutcome.SUPERSEDED if ts is not None and ts.state == "memory" else AttemptOutcome.CANCELLED
        for address, run in self.of.pop(key, {}).items():
            if ts is not None:
                self.executions.ended(ts, address, run, end)
            self.call_off(key, address, run)

    def call_off(self, key: Key, address: str, run: int) -> None:
        """End one execution whose result nobody wants: a capsule at once; a thread's result is dropped."""
        s = self._scheduler
        if address not in s.workers:
            return
        self._beaten.setdefault(key, {})[address] = run
        s.worker_send(address, {"op": "free-keys", "keys": [key], "stimulus_id": f"mesh-shadow-{time.time()}"})
        place = self._roster.places.get(address)
        if place is not None:
            self._needs.release_at(key, place)
        ts = s.tasks.get(key)
        if ts is None or in_capsule(ts):
            self._occupy(address, -1)
            self._freed()
        else:
            self._lingering[key, address] = metrics.time()

    def take_back(self, ts: TaskState, address: str) -> None:
        """Make another execution official if the one at `address` is, which comes to nothing."""
        if ts.processing_on is not None and ts.processing_on.address == address:
            self._goes_on(ts.key, address, ts.run_id)

    def let_go(self, ts: TaskState, address: str, end: AttemptOutcome, why: str) -> None:
        """End one that is not the official execution."""
        runs = self.of.get(ts.key, {})
        run = runs.pop(address, None)
        if run is None:
            return
        if not runs:
            del self.of[ts.key]
        self.executions.ended(ts, address, run, end, why)
        self.call_off(ts.key, address, run)

    def replace(self, ts: TaskState, why: str) -> bool:
        """Have a free machine run `ts` in the place of the one that does; return whether there was one."""
        before = ts.processing_on.address
        if not self.add(ts, idle_only=True):
            return False
        self.promote(ts, next(reversed(self.of[ts.key])))
        self.let_go(ts, before, AttemptOutcome.LOST, why)
        return True

    def let_be(self, key: Key, address: str) -> None:
        """Count one execution no more: it has ended, and its result stays where it is."""
        run = self.of.get(key, {}).pop(address, None)
        if run is not None:
            self.executions.ended(self._scheduler.tasks[key], address, run, AttemptOutcome.MATCHED)
            self._occupy(address, -1)

    def _occupy(self, address: str, slots: int) -> None:
        place = self._roster.places.get(address)
        if place is not None:
            place.shadows += slots
            self._scheduler.check_idle_saturated(place.worker)

    def leave(self, address: str) -> None:
        """A worker is about to go: tasks with a living shadow go on there, and lose no time."""
        ws = self._scheduler.workers.get(address)
        self.left = []
        if ws is None:
            return
        for ts in list(ws.processing) if self.of else ():
            living = [other for other in self.of.get(ts.key, ()) if other in self._scheduler.workers]
            if living:
                self.promote(ts, min(living, key=self._is_gated))
        tasks = self._scheduler.tasks
        self.left = [(tasks[key], runs.pop(address)) for key, runs in self.of.items() if address in runs]
        self.of = {key: runs for key, runs in self.of.items() if runs}
        for runs in self._beaten.values():
            runs.pop(address, None)

    def _is_gated(self, address: str) -> bool:
        place: WorkerInfo | None = self._roster.places.get(address)
        return place is not None and bool(place.gates)

    def look(self, judging: bool) -> None:
        """Called once a second: see which threads have ended at last, and forget whose last word has come.

        `judging` says that results may have to wait for others.
        """
        s = self._scheduler
        for (key, address), since in list(self._lingering.items()):
            ws, ts = s.workers.get(address), s.tasks.get(key)
            if ws is None:
                del self._lingering[key, address]
            elif ws.last_seen > since and (ts is None or ts not in ws.executing):
                del self._lingering[key, address]
                self._occupy(address, -1)
                self._freed()
        if self._beaten:
            self._beaten = {key: runs for key, runs in self._beaten.items() if runs and key in s.tasks}
        if self._stock and not (self.of or self._beaten or judging):
            self._restore()

    # ------------------------------------------------------------ what workers say of executions

    def stand_before_dask(self) -> None:
        """Hear first what workers say of executions, until `look` finds no more need for it."""
        if self._stock:
            return
        handlers = self._scheduler.stream_handlers
        ours = {"task-finished": self._finished, "task-erred": self._erred, "reschedule": self._rescheduled}
        self._stock = {name: handlers[name] for name in ours}
        handlers.update(ours)

    def _restore(self) -> None:
        self._scheduler.stream_handlers.update(self._stock)
        self._stock = {}

    def pass_on(self, **message: Any) -> None:
        """Give Dask a worker's word that a task is finished."""
        self._stock["task-finished"](**message)

    def _is_beaten(self, key: Key, worker: str, run: int) -> bool:
        runs = self._beaten.get(key)
        if runs is None or runs.get(worker) != run:
            return False
        # Dask would free the key there once more, and with it a copy that another task may have fetched meanwhile.
        del runs[worker]
        return True

    def _finished(self, key: Key, worker: str, run_id: int, **about: Any) -> None:
        if self._is_beaten(key, worker, run_id):
            return
        message = {"key": key, "worker": worker, "run_id": run_id, **about}
        ts = self._scheduler.tasks.get(key)
        if ts is not None and ts.state == "processing":
            shadow = self.of.get(key, {}).get(worker) == run_id
            official = ts.run_id == run_id and ts.processing_on.address == worker
            if (shadow or official) and self.judge(ts, worker, message):
                return
            if shadow:
                self.promote(ts, worker)
        self._stock["task-finished"](**message)

    def _erred(self, key: Key, worker: str, run_id: int, **about: Any) -> None:
        """An execution failed: only the last that lives may fail the task."""
        if self._is_beaten(key, worker, run_id):
            return
        if self.of.get(key) and (ts := self._scheduler.tasks.get(key)) is not None:
            self.executions.ended(
                ts, worker, run_id, AttemptOutcome.ERRED, about.get("exception_text", ""), computed(about)
            )
        if not self._goes_on(key, worker, run_id):
            self._stock["task-erred"](key=key, worker=worker, run_id=run_id, **about)

    def _rescheduled(self, key: Key, worker: str | None = None, **about: Any) -> None:
        ts = self._scheduler.tasks.get(key)
        runs = self.of.get(key, {})
        run = runs.get(worker or "")
        if run is None and ts is not None and ts.processing_on is not None and ts.processing_on.address == worker:
            run = ts.run_id
        if run is None or not self._goes_on(key, str(worker), run):
            self._stock["reschedule"](key=key, worker=worker, **about)

    def _goes_on(self, key: Key, worker: str, run: int) -> bool:
        """Drop one execution that came to nothing; return whether another of the same task goes on."""
        ts, runs = self._scheduler.tasks.get(key), self.of.get(key)
        if ts is None or ts.state != "processing" or not runs:
            return False
        if ts.run_id == run:
            living = [other for other in runs if other in self._scheduler.workers]
            if not living:
                return False
            self.promote(ts, min(living, key=self._is_gated))
        elif runs.get(worker) != run:
            return False
        del runs[worker]
        if not runs:
            del self.of[key]
        self.call_off(key, worker, run)
        self.gave_up(key, worker)
        return True


def in_capsule(ts: TaskState) -> bool:
    """Return whether `ts` runs in a process of its own."""
    return (ts.annotations or {}).get("executor") == "process"
