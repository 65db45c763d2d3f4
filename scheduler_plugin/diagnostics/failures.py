"""Executions that came to nothing: which task, where, why, how much time was lost, and where the task went on or that
it failed.

Everybody may read this, so of an error only its type is told.

**Time lost** is the run time that has to be run again: from when the execution began until it was given up, less what
a checkpoint brings over. A worker that dies says nothing more, so what its tasks had run at its last word (a heartbeat
is some seconds old at most) and the silence since then are counted; what began after that word counts from when it was
given to the worker, at most since the word. A task that runs elsewhere too loses nothing. While a machine is frozen its
tasks do not run. Tasks that only queued there have lost nothing, and are not here.

What becomes of the task is told beside it: where it went on, and after how many seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed import metrics
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.models.node import HarvestState, Health, Node
from computemesh.scheduler_plugin.compat.adapter import WorkerMessage
from computemesh.scheduler_plugin.compat.task_state import get_run_id, get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory, AttemptOutcome, computed, kind_of
from computemesh.scheduler_plugin.hooks import Hook

REMEMBERED = 10_000
"""Newest losses that are kept."""
NAMED = 20
"""Most tasks that one event of the journal names."""
FAILED = "the task failed"
"""How those went on that did not."""


@dataclass(slots=True)
class FailedAttempt:
    """One execution that came to nothing."""

    key: str
    prefix: str
    node: str
    time: float
    """Seconds since the epoch."""
    cause: str
    seconds: float
    """Time lost, as this module defines it."""
    recovery_node: str = ""
    """Where the task went on; empty while it has not."""
    recovery_delay: float = 0.0
    """Seconds until it did."""
    recovery: str = ""
    """How it went on, or ended, in words; empty while it has not."""
    runtime: float = 0.0
    """Seconds that the execution had run."""
    run: int = -1
    """Dask's number of the execution."""


def cause_of(node: Node | None, expected: bool) -> str:
    """Return in words why a node's worker went; `expected` says that it left in order."""
    if node is not None and node.harvest is not HarvestState.AVAILABLE:
        return "its owner took the machine back"
    if node is not None and node.health is not Health.ALIVE:
        return "its machine fell silent"
    return "its machine left the mesh" if expected else "its worker died"


def seconds_run(
    processing: Iterable[tuple[TaskState, float]],
    executing: Mapping[TaskState, float],
    silence: float,
    threads: int,
    now: float,
) -> dict[TaskState, float]:
    """Return for how long each task of a worker has run that the worker had begun.

    Args:
        processing: its tasks, best priority first, and when each was given to it.
        executing: seconds that each had run at the worker's last word.
        silence: seconds since that.
        threads: how many it runs at once.
        now: in the clock of `processing`.
    """
    found = {ts: seconds + silence for ts, seconds in executing.items()}
    for ts, given in processing:
        # What it had a thread for it has begun since.
        if ts not in found and len(found) < threads:
            found[ts] = min(now - given, silence)
    return found


class FailureLog:
    """The losses on one scheduler. `given` says when a task was given to its worker, None when that is not known."""

    def __init__(
        self,
        scheduler: Scheduler,
        given: Callable[[Key], float | None],
        report: Callable[[str, str, str, dict[str, Any]], None],
        executions: AttemptHistory,
    ) -> None:
        self._scheduler, self._given, self._report, self._executions = scheduler, given, report, executions
        self._all: deque[FailedAttempt] = deque(maxlen=REMEMBERED)
        self.unrecovered: dict[Key, FailedAttempt] = {}
        """By key, those whose task has not gone on yet."""
        self._raised: list[FailedAttempt] = []
        self._went_on: list[FailedAttempt] = []
        """What `look` has to report."""
        self.attempt_erred: Hook[int] = Hook()
        """Told Dask's number of each execution that raised."""
        self.task_retried: Hook[Key] = Hook()
        """Told of each task that raised and runs again."""

    def newest(self, count: int) -> list[dict[str, Any]]:
        """Return the newest `count`, oldest first."""
        return [asdict(loss) for loss in list(self._all)[-count:]] if count > 0 else []

    def in_words(self, key: Key) -> str:
        """Return where the task `key` had begun in vain, and why; empty when it had not."""
        return ", then ".join(f"{loss.seconds:.1f} s lost on {loss.node} ({loss.cause})" for loss in self.of(key))

    def of(self, key: Key) -> list[FailedAttempt]:
        """Return those of the task `key` after which it was to begin again, oldest first."""
        return [loss for loss in self._all if loss.key == str(key) and loss.recovery != FAILED]

    def keys(self) -> list[str]:
        """Return the keys of all that are remembered, some more than once."""
        return [loss.key for loss in self._all]

    def begun(self, worker: WorkerState) -> dict[TaskState, float]:
        """Return for how long the tasks of a worker that is about to go have run."""
        now = metrics.time()
        given = [(ts, when) for ts in worker.processing if (when := self._given(ts.key)) is not None]
        # Tasks that were submitted shortly after each other may have the same priority; the first to come is first.
        given.sort(key=lambda pair: (pair[0].priority, pair[1]))
        executing = {ts: seconds for ts, seconds in worker.executing.items() if ts in worker.processing}
        return seconds_run(given, executing, max(0.0, now - worker.last_seen), worker.nthreads, now)

    def add(self, node: str, cause: str, worker: WorkerState, duplicated: Iterable[tuple[TaskState, int]]) -> None:
        """Record the attempts of a departing worker. `duplicated` lists, with run IDs, those running elsewhere."""
        now, begun = metrics.time(), self.begun(worker)
        for ts, run in duplicated:
            self._goes_on_beside(ts, run, node, cause, now)
        if not begun:
            return
        lost = [_loss(ts, node, now, cause, ran) for ts, ran in begun.items()]
        for ts in begun:
            self._executions.ended(ts, worker.address, get_run_id(ts), AttemptOutcome.LOST)
        self.unrecovered.update(zip((ts.key for ts in begun), lost, strict=True))
        self._all.extend(lost)
        seconds = sum(loss.seconds for loss in lost)
        text = f"{_tasks(lost)} of {node} had to begin again, {seconds:.1f} s of work lost: {cause}"
        self._report("tasks-lost", text, node, _named(lost))

    def _goes_on_beside(self, ts: TaskState, run: int, node: str, cause: str, now: float) -> None:
        loss = _loss(ts, node, now, cause, 0.0, run)
        loss.recovery_node, loss.recovery = str(get_worker(ts).name), "ran there too"
        self._all.append(loss)
        self._went_on.append(loss)

    def record_error(self, message: WorkerMessage) -> None:
        """Record a ``task-erred`` message. Dask does not notify plugins of an error that it retries."""
        key, worker, run = message["key"], message["worker"], message["run_id"]
        ts, ws = self._scheduler.tasks.get(key), self._scheduler.workers.get(worker)
        if ws is None or ts is None or ts.state != "processing" or ts.run_id != run:
            return
        spent, text = computed(message), str(message.get("exception_text", ""))
        self._executions.ended(
            ts, worker, run, AttemptOutcome.LOST if ts.retries else AttemptOutcome.ERRED, text, spent
        )
        self.attempt_erred(run)
        loss = _loss(ts, str(ws.name), metrics.time(), f"it raised {kind_of(text)}", spent[1])
        self._all.append(loss)
        if not ts.retries:
            loss.recovery = FAILED
            return
        self._raised.append(loss)
        self.unrecovered[key] = loss
        self.task_retried(key)

    def flush_events(self) -> None:
        """Called once a second: report what raised and runs again, and what went on after its machine had gone."""
        raised, self._raised = self._raised, []
        for node, losses in _by_node(raised).items():
            seconds = sum(loss.seconds for loss in losses)
            text = f"{_tasks(losses)} raised on {node} and had to begin again, {seconds:.1f} s of work lost"
            self._report("tasks-lost", f"{text}: {losses[0].cause}", node, _named(losses))
        went_on, self._went_on = self._went_on, []
        for node, losses in _by_node(went_on).items():
            places = ", ".join(sorted({loss.recovery_node for loss in losses}))
            delay = max(loss.recovery_delay for loss in losses)
            text = f"{_tasks(losses)} of {node} went on at {places} within {delay:.1f} s"
            self._report("tasks-rescheduled", text, node, _named(losses))

    def amend(self, node: str, cause: str, keys: Iterable[Key]) -> None:
        """The reason for which `node` lost these tasks has shown."""
        wanted = set(map(str, keys))
        for loss in reversed(self._all):
            if loss.node == node and loss.key in wanted:
                loss.cause = cause
                wanted.discard(loss.key)
            if not wanted:
                return

    def on_transition(self, key: Key, finish: str) -> None:
        """A task that was lost went to `finish`: to another worker, or nowhere any more."""
        if finish == "processing":
            loss, ts = self.unrecovered.pop(key), self._scheduler.tasks[key]
            loss.recovery_node, loss.recovery_delay = str(get_worker(ts).name), round(metrics.time() - loss.time, 3)
            loss.recovery = "began again"
            self._went_on.append(loss)
        elif finish == "memory":
            _ended_well(self.unrecovered.pop(key), self._scheduler.tasks[key])
        elif finish in ("forgotten", "erred"):
            self.unrecovered.pop(key).recovery = (
                "nobody wanted it any more" if finish == "forgotten" else "the task was given up"
            )

    def goes_on(self, key: Key, node: str) -> None:
        """The machine that was given up with `key` is back, and the task still runs there."""
        for loss in reversed(self.of(key)):
            if loss.node == node:
                self.unrecovered[key] = loss
                return

    def record_resume(self, key: Key, lost: float, what: str) -> float:
        """`key` goes on from `what`, which was made `lost` seconds before it was given up; return the time lost."""
        loss = next((loss for loss in reversed(self._all) if loss.key == str(key)), None)
        if loss is None:
            return lost
        loss.recovery, loss.seconds = f"went on from {what}", round(min(lost, loss.runtime), 3)
        return loss.seconds


def _loss(ts: TaskState, node: str, now: float, cause: str, ran: float, run: int | None = None) -> FailedAttempt:
    ran = round(ran, 3)
    number = get_run_id(ts) if run is None else run
    return FailedAttempt(str(ts.key), key_split(ts.key), node, now, cause, ran, runtime=ran, run=number)


def _ended_well(loss: FailedAttempt, ts: TaskState) -> None:
    """`ts` has its result while it still ran on the machine that had been given up, too: nothing is lost if it is that
    one's."""
    if loss.node in {str(ws.name) for ws in ts.who_has or ()}:
        loss.recovery_node, loss.recovery, loss.seconds = loss.node, "ended there when its machine was back", 0.0


def _tasks(losses: list[FailedAttempt]) -> str:
    return f"{len(losses)} task{'s' * (len(losses) != 1)}"


def _by_node(losses: Iterable[FailedAttempt]) -> dict[str, list[FailedAttempt]]:
    found: dict[str, list[FailedAttempt]] = {}
    for loss in losses:
        found.setdefault(loss.node, []).append(loss)
    return found


def _named(losses: list[FailedAttempt]) -> dict[str, Any]:
    """Return what an event tells of losses beside its text."""
    return {
        "tasks": [loss.key for loss in losses[:NAMED]],
        "attempts": [asdict(loss) for loss in losses[:NAMED]],
        "seconds": round(sum(loss.seconds for loss in losses), 3),
    }
