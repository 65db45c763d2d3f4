"""Which worker holds which checkpoint of a task: the books, and the few decisions that follow from them.

The scheduler knows nothing of what is in a checkpoint. It hears from workers that they keep one, has another machine
copy the newest, names both to whoever runs the task next, and says what can go. A task costs nothing here until it asks
for its checkpoints.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from dask.typing import Key
from distributed.comm import Comm
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.protocol.dask_extensions import CHECKPOINT_OP, HAS_CHECKPOINT_ANNOTATION
from computemesh.runtime.checkpoints import EXTENSION, FINAL_SEQUENCE_NUMBER, format_progress
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry
from computemesh.security.certificates import get_comm_peer

MOST = 10_000
"""Tasks whose checkpoints are known; of more, the oldest are let go."""
GENERATIONS = 2
"""Checkpoints of a task that are kept: the newest, and one in case that cannot be read."""
NOTHING = ("", "", "")


@dataclass(slots=True)
class CheckpointRecord:
    """One checkpoint."""

    name: str
    holders: set[str]
    """Addresses of the workers that have it; none where all share one store."""
    saved_at: float
    """Monotonic seconds."""


@dataclass(slots=True, eq=False)
class TrackedCheckpoints:
    """The checkpoints of one task."""

    key: Key
    ts: TaskState
    """Dask's own; a task that is sent anew under the same key is another one, with other code or arguments."""
    token: str
    """The word under which workers keep them. Nobody can guess it, so that no other task comes by them."""
    runner: str = ""
    """Address of the worker that runs the task, or ran it last."""
    records: list[CheckpointRecord] = field(default_factory=list)
    """Newest first."""
    transfer: tuple[str, str, str] = NOTHING
    """The name of one that is being copied, to which worker, and from which."""
    failed_targets: set[str] = field(default_factory=set)
    """Workers that could not take a copy."""
    retained_by_worker: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """By address, what each worker was last told to keep."""
    shared: bool = False
    sequence: int = 0
    """How often workers were told what to keep: what is overtaken on the way is void."""
    interrupted_at: float = 0.0
    """When its runner was lost, in monotonic seconds."""


def select_retained(saved: Sequence[CheckpointRecord], runner: str, copying: str) -> tuple[str, ...]:
    """Return the names of the checkpoints that are still of use, newest first.

    Beside the newest ones those are the newest on other machines than the runner's: a network that is slower than the
    task copies only some, and these are all that a lost node leaves.
    """
    elsewhere = [each for each in saved if each.holders - {runner}]
    wanted = {each.name for each in (*saved[:GENERATIONS], *elsewhere[:GENERATIONS])}
    return tuple(each.name for each in saved if each.name in wanted or each.name == copying)


def authenticate_worker(scheduler: Scheduler, comm: Comm, worker: str) -> WorkerState | None:
    """Return the worker at an address if it is the one that speaks; where there are no certificates, believe it."""
    ws = scheduler.workers.get(worker)
    peer = get_comm_peer(comm)
    return ws if ws is not None and (peer is None or str(ws.name) == peer.name) else None


class CheckpointTracker:
    """The books of one scheduler.

    `sampled` returns the workers of a pool that a decision looks at, `shadows` the addresses of those that run a task
    beside its official execution and may go on from the same checkpoints.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        sampled: Callable[[Collection[WorkerState]], Collection[WorkerState]],
        shadows: Callable[[Key], Iterable[str]],
        report: Callable[[str, str, str, dict[str, Any]], None],
        resumed: Callable[[Key, str, float, float], float],
    ) -> None:
        self._scheduler, self._roster, self._sampled = adapter.scheduler, roster, sampled
        self._shadows, self._report = shadows, report
        self.by_key: dict[Key, TrackedCheckpoints] = {}
        """By key, only tasks that have asked."""
        self._record_resume = resumed
        """Told of each task that goes on: where, from when its checkpoint is (seconds since the epoch), and how long
        before the task was given up that was. Returns the time lost."""
        self.checkpoint_replicated: Hook[Key] = Hook()
        """Told of each task whose newest checkpoint outlives its machine."""
        self._unreplicated: set[Key] = set()
        """Tasks whose newest checkpoint nobody else could take."""
        adapter.add_handlers({"mesh_checkpoints": self.handle_lookup, "mesh_checkpoint_told": self.handle_status})

    # ------------------------------------------------------------ what workers ask and tell

    async def handle_lookup(self, comm: Comm, worker: str, key: Key) -> dict[str, Any]:
        """Answer a worker that runs `key`: the word for its checkpoints, and those that there are, with holders.

        Empty for anybody else.
        """
        key = tuple(key) if isinstance(key, list) else key
        ts = self._scheduler.tasks.get(key)
        ws = authenticate_worker(self._scheduler, comm, worker)
        if ts is None or ws is None or (ts.processing_on is not ws and worker not in self._shadows(key)):
            return {}
        book = self.by_key.get(key)
        if book is None or book.ts is not ts:
            self.discard(key)
            book = self.by_key[key] = TrackedCheckpoints(key, ts, secrets.token_hex(16))
            if len(self.by_key) > MOST:
                self.discard(next(iter(self.by_key)))
        if ts.processing_on is ws:
            book.runner = worker
            book.failed_targets.clear()
        # Its own copy first: the task may have come to where one lies.
        found = [[each.name, sorted(each.holders, key=lambda holder: holder != worker)] for each in book.records]
        return {"task": book.token, "kept": [[name, holders or [""]] for name, holders in found]}

    async def handle_status(
        self, comm: Comm, worker: str, what: str, key: Key, task: str, name: str, shared: bool = False
    ) -> dict[str, Any] | None:
        """Note what became of a checkpoint at a worker.

        ``kept``: it is there. ``missing``: it was to be copied, and was not where it should be. ``unable``: it cannot
        be copied there. ``goes-on``: its task goes on from it.

        Returns:
            What that worker is to ``keep`` of the task, in names: none once the task has ended. None: as it is.
        """
        book = self.by_key.get(tuple(key) if isinstance(key, list) else key)
        if authenticate_worker(self._scheduler, comm, worker) is None:
            return None
        if book is None or book.token != task:
            return {"keep": [], "order": FINAL_SEQUENCE_NUMBER}
        book.shared = shared
        if book.ts.processing_on is not None:
            # A shadow may have taken the place of the one that began.
            book.runner = book.ts.processing_on.address
        if what == "goes-on":
            self._say_that_it_goes_on(book, worker, name)
            return None
        if what in ("missing", "unable"):
            self._not_copied(book, worker, what)
        elif not self._kept(book, worker, name) and shared:
            # It is behind the times, and could remove what the task's new worker is just writing.
            return None
        keep = select_retained(book.records, book.runner, book.transfer[0])
        book.records = [each for each in book.records if each.name in keep]
        book.retained_by_worker[worker] = keep
        book.sequence += 1
        answer = {"keep": list(keep), "order": book.sequence}
        self._arrange(book, keep)
        if what == "kept" and (shared or worker != book.runner):
            self.checkpoint_replicated(book.key)
        return answer

    def _kept(self, book: TrackedCheckpoints, worker: str, name: str) -> bool:
        """Note a checkpoint; return False for a new one of a worker that does not run the task any more."""
        if book.transfer[:2] == (name, worker):
            book.transfer = NOTHING
        known = next((each for each in book.records if each.name == name), None)
        if known is None:
            if worker != book.runner:
                return False
            known = CheckpointRecord(name, set(), time.monotonic())
            book.records.insert(0, known)
            task_state.annotate(book.ts, {HAS_CHECKPOINT_ANNOTATION: True})
        if not book.shared:
            known.holders.add(worker)
        return True

    def _not_copied(self, book: TrackedCheckpoints, worker: str, what: str) -> None:
        name, to, source = book.transfer
        if to != worker:
            return
        book.transfer = NOTHING
        if what == "unable":
            book.failed_targets.add(worker)
            return
        for each in book.records:
            if each.name == name:
                each.holders.discard(source)
        book.records = [each for each in book.records if each.holders]

    def _say_that_it_goes_on(self, book: TrackedCheckpoints, worker: str, name: str) -> None:
        since = next((each.saved_at for each in book.records if each.name == name), book.interrupted_at)
        saved = time.time() - (time.monotonic() - since)
        lost = self._record_resume(
            book.key, worker, saved, max(0.0, book.interrupted_at - since) if book.interrupted_at else 0.0
        )
        node = str(self._scheduler.workers[worker].name)
        text = f"{book.key} goes on from its last checkpoint on {node}; {lost:.1f} s of its work are lost"
        self._report("checkpoint-restored", text, node, {"key": str(book.key), "lost_seconds": round(lost, 3)})

    # ------------------------------------------------------------ what follows

    def _arrange(self, book: TrackedCheckpoints, keep: tuple[str, ...]) -> None:
        """Have the newest on two machines, and what is of no more use removed."""
        self._unreplicated.discard(book.key)
        newest = book.records[0] if book.records and not book.shared else None
        if newest is not None and len(newest.holders) == 1 and not book.transfer[1]:
            buddy = self._buddy(book, newest.holders)
            if buddy:
                source = next(iter(newest.holders))
                book.transfer = (newest.name, buddy, source)
                book.retained_by_worker[buddy] = keep
                self._tell(book, buddy, keep, copy=newest.name, source=source)
            else:
                self._unreplicated.add(book.key)
        for address, told in list(book.retained_by_worker.items()):
            if told != keep and not book.shared:
                book.retained_by_worker[address] = keep
                self._tell(book, address, keep)

    def retry_replication(self) -> None:
        """Called once a second: have copied what nobody could take before."""
        for key in list(self._unreplicated):
            book = self.by_key.get(key)
            if book is None:
                self._unreplicated.discard(key)
            else:
                self._arrange(book, select_retained(book.records, book.runner, book.transfer[0]))

    def _buddy(self, book: TrackedCheckpoints, holders: set[str]) -> str:
        """Return the worker that is to have a copy: who has the last one, else one on another machine with room."""
        runner = self._scheduler.workers.get(book.runner)
        places = self._roster.workers
        known = {ws for address in book.retained_by_worker if (ws := self._scheduler.workers.get(address))}
        able = {
            ws
            for ws in {*self._sampled(self._scheduler.running), *(known & self._scheduler.running)}
            if ws is not runner
            and ws.address not in holders
            and EXTENSION in ws.metrics
            and ws.address not in book.failed_targets
            and (ws.address not in places or not places[ws.address].unschedulable_reasons)
        }
        if not able:
            return ""
        host = runner.host if runner is not None else ""
        best = min(
            able, key=lambda ws: (ws.host == host, ws.address not in book.retained_by_worker, _bytes_at(ws), ws.address)
        )
        address: str = best.address
        return address

    def _tell(self, book: TrackedCheckpoints, worker: str, keep: Sequence[str], **further: Any) -> None:
        if worker in self._scheduler.workers:
            book.sequence += 1
            about = {"key": book.key, "task": book.token, "keep": list(keep), "order": book.sequence}
            self._scheduler.worker_send(worker, {"op": CHECKPOINT_OP, **about, **further})

    def discard(self, key: Key) -> None:
        """The task has its result, or nobody wants it: its checkpoints go."""
        book = self.by_key.pop(key, None)
        if book is None:
            return
        holders = {address for address in book.retained_by_worker if address in self._scheduler.workers}
        if book.shared and not holders:
            # Whoever kept them has gone; anybody can remove them from a shared store.
            holders = {ws.address for ws in self._scheduler.running if EXTENSION in ws.metrics}
        for address in sorted(holders)[: 1 if book.shared else None]:
            self._tell(book, address, (), order=FINAL_SEQUENCE_NUMBER)

    def record_interruption(self, key: Key) -> None:
        """The task has raised, and runs again."""
        book = self.by_key.get(key)
        if book is not None:
            book.interrupted_at = time.monotonic()

    def on_worker_removed(self, address: str) -> None:
        """A worker has gone, with all that it kept."""
        for book in self.by_key.values():
            if book.runner == address:
                book.interrupted_at = time.monotonic()
            if book.retained_by_worker.pop(address, None) is None and book.transfer[1] != address:
                continue
            if book.transfer[1] == address or book.runner == address:
                book.transfer = NOTHING
            for each in book.records:
                each.holders.discard(address)
            if not book.shared:
                book.records = [each for each in book.records if each.holders]
            # Also where it was the runner: the task may wait for long, and the one machine left may go too.
            self._arrange(book, select_retained(book.records, book.runner, book.transfer[0]))


def _bytes_at(ws: WorkerState) -> int:
    return int(ws.metrics.get(EXTENSION, {}).get("bytes", 0))


def get_progress(ws: WorkerState, ts: TaskState) -> Sequence[Any]:
    """Return how far a task says that it is on a worker: done, total and a note; empty when it says nothing."""
    told: Sequence[Any] = ws.metrics.get(EXTENSION, {}).get("progress", {}).get(str(ts.key)) or ()
    return told


def describe_progress(ts: TaskState | None) -> str:
    """Return how far a running task says that it is, in words; empty when it says nothing."""
    told = get_progress(ts.processing_on, ts) if ts is not None and ts.processing_on is not None else ()
    return format_progress(*told) if told else ""
