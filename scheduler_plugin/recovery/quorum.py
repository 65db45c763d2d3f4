"""Quorum: a result counts once as many machines as asked have come to the same one (after BOINC's validator).

The results stay where they are. Each worker says a digest of its own; the scheduler compares digests and never reads a
result. Where the user has a function by which results agree, a node asks it about those whose digests differ
(`agreeing`). A machine that disagrees is reported, and its result dropped.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState

from computemesh.exceptions import ComputeMeshError, QuorumError
from computemesh.models.task_options import Comparator, SerializedComparator, serialize_comparator
from computemesh.placement.filters import format_size
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage
from computemesh.scheduler_plugin.compat.task_state import get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptOutcome
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")

# Has results compared by a user's function (``agree=``), on a node that has one of them: the scheduler reads none.


COMPARING_SECONDS = 120.0
"""How long one comparison may take, the copying of a result included."""


@dataclass(frozen=True, slots=True)
class ReplicaResult:
    """One machine's."""

    worker: str
    """Its address."""
    size: int
    """Bytes."""
    group: str = ""
    """The results that agree have the same; empty while it is in none."""


class ResultComparator:
    """Compares results on one scheduler. At most `largest` bytes are copied for it."""

    def __init__(self, scheduler: Scheduler, largest: int) -> None:
        self._scheduler, self._largest = scheduler, largest

    async def group_of(
        self, key: Key, new: ReplicaResult, others: Iterable[ReplicaResult], agree: Comparator | SerializedComparator
    ) -> str | None:
        """Return the group of the first of `others` that agrees with `new`; empty: none does; None: nobody could tell.

        Raises:
            QuorumError: the function cannot compare such results, or they are too large to be copied.
        """
        name, function = serialize_comparator(agree)
        apart, unsure = set[str](), False
        for other in others:
            if other.group in apart:
                continue
            said = await self._compared(key, new, other, name, function)
            if said:
                return other.group
            if said is None:
                unsure = True
            else:
                apart.add(other.group)
        return None if unsure else ""

    async def _compared(
        self, key: Key, one: ReplicaResult, other: ReplicaResult, name: str, function: bytes
    ) -> bool | None:
        """Return whether two results agree; None when neither machine could have the other's."""
        small, large = sorted((one, other), key=lambda result: result.size)
        if small.size > self._largest:
            raise QuorumError(
                f"agree={name} would need a copy of {format_size(small.size)} to compare what {key} came to, "
                f"and at most {format_size(self._largest)} are copied for that "
                "(computemesh.quorum.max-compare-size): return something smaller, or leave agree out, "
                " which compares without copying"
            )
        # The smaller one travels; where it cannot, the other.
        for there, source in ((large, small), (small, large)):
            if source.size > self._largest:
                continue
            try:
                async with asyncio.timeout(COMPARING_SECONDS + 5):
                    rpc = self._scheduler.rpc(there.worker)
                    answer = await rpc.mesh_agree(
                        key=key, other=source.worker, function=function, seconds=COMPARING_SECONDS
                    )
            except Exception as failure:  # of the network, or of a worker that cannot say: the other is asked
                logger.info("%s could not be compared at %s: %r", key, there.worker, failure)
                continue
            answer = answer or {}  # of a worker that does not know the question
            if error := answer.get("error"):
                raise QuorumError(
                    f"agree={name} cannot compare what {key} came to: {error}. It is called with two results, and "
                    "returns True or False"
                )
            if "agree" in answer:
                return bool(answer["agree"])
        return None


FURTHER = 3
"""How many executions beyond the quorum a task may take until its results agree."""
UNREAD = "none: "
"""How the digest of a result begins that its worker could not tell."""
ASKING_SECONDS = 60.0
"""How long a worker may take to read its result through."""


@dataclass(frozen=True, slots=True)
class QuorumDecision:
    """What follows from the digests so far: the `agreed` one; or else whether `more` executions are needed."""

    agreed: str = ""
    needs_attempt: bool = False


def decide_quorum(digests: Mapping[str, str], quorum: int, running: int) -> QuorumDecision:
    """Judge the digests by machine, an empty one being still asked for, while `running` executions go on."""
    known = Counter(digest for digest in digests.values() if digest)
    if known:
        digest, count = known.most_common(1)[0]
        if count >= quorum:
            return QuorumDecision(agreed=digest)
    most = max(known.values(), default=0)
    coming = running + sum(not digest for digest in digests.values())
    return QuorumDecision(needs_attempt=most + coming < quorum)


@dataclass(slots=True)
class _Vote:
    message: dict[str, Any]
    group: str = ""
    """Of the first result that agrees with this one; empty while that is being found out."""
    own_digest: str = ""
    """Its own digest."""
    inconclusive: bool = False
    """Whether nobody could compare it with another."""


class QuorumValidator:
    """Holds results back until enough machines agree."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        shadows: DuplicateAttempts,
        replication: SpeculationPolicy,
        agreeing: ResultComparator,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._roster, self._needs = adapter.scheduler, roster, needs
        self._shadows, self._replication, self._report = shadows, replication, report
        self._agreeing = agreeing
        self._turns: dict[Key, asyncio.Lock] = {}
        """By key: results are compared by functions one after another, so that each meets all before it."""
        self._votes: dict[Key, dict[str, _Vote]] = {}
        """By key and worker address."""
        self._asking: set[asyncio.Task[None]] = set()
        self._finish_task = adapter.original.handle_task_finished

    def on_transition(self, key: Key, start: str) -> None:
        """Discard the votes of a task that is no longer processing."""
        if start == "processing":
            self._votes.pop(key, None)
            self._turns.pop(key, None)

    def hold_result(self, message: WorkerMessage) -> bool:
        """Consume a ``task-finished`` message whose result needs a quorum, and request the result's digest."""
        need = self._needs.by_key.get(message["key"]) if self._needs.by_key else None
        if not isinstance(need, ConstraintClass) or need.options.quorum < 2:
            return False
        ts, worker = self._scheduler.tasks.get(message["key"]), message["worker"]
        if ts is None or self._shadows.get_run_ids(ts).get(worker) != message["run_id"]:
            return False
        self._votes.setdefault(ts.key, {})[worker] = _Vote(message)
        ws, place = self._scheduler.workers[worker], self._roster.workers.get(worker)
        if place is not None:
            # It runs no more: what it held there is free for others, whose results may be waited for.
            self._needs.release_at(ts.key, place)
        task_state.release_slot(self._scheduler, ts, ws)
        asking = asyncio.create_task(self._ask(ts.key, worker, message["run_id"]))
        self._asking.add(asking)
        asking.add_done_callback(self._asking.discard)
        return True

    async def _ask(self, key: Key, worker: str, run: int) -> None:
        try:
            async with asyncio.timeout(ASKING_SECONDS):
                answer = await self._scheduler.rpc(worker).mesh_digest(key=key)
            digest = str(answer["digest"])
        except Exception as error:  # of the network, or of a worker that cannot say: the task runs once more elsewhere
            digest = f"{UNREAD}{worker}: {error!r}"
        vote = self._votes.get(key, {}).get(worker)
        if vote is None or vote.message["run_id"] != run:
            return
        vote.own_digest, vote.inconclusive = digest, digest.startswith(UNREAD)
        need = self._needs.by_key.get(key)
        if not isinstance(need, ConstraintClass) or need.options.agree is None or vote.inconclusive:
            vote.group = digest
        else:
            async with self._turns.setdefault(key, asyncio.Lock()):
                if self._votes.get(key, {}).get(worker) is not vote:
                    return
                try:
                    await self._find_group(key, worker, vote, need.options.agree)
                except ComputeMeshError as error:
                    self._fail(key, QuorumError(str(error)))
                    return
        self._judge(key)

    async def _find_group(self, key: Key, worker: str, vote: _Vote, agree: Comparator | SerializedComparator) -> None:
        """Find a result that agrees with that of `vote`: one of the same contents, else one by the user's function."""
        known = self._votes.get(key, {})
        votes = {other: each for other, each in known.items() if each.group and not each.own_digest.startswith(UNREAD)}
        same = next((each.group for each in votes.values() if each.own_digest == vote.own_digest), "")
        if not same:
            there = self._scheduler.workers
            others = [ReplicaResult(each, *_size(votes[each])) for each in votes if each in there]
            group = await self._agreeing.group_of(key, ReplicaResult(worker, *_size(vote)), others, agree)
            vote.inconclusive = group is None
            same = group or vote.own_digest
        vote.group = same

    def _judge(self, key: Key) -> None:
        ts, need, votes = self._scheduler.tasks.get(key), self._needs.by_key.get(key), self._votes.get(key)
        if ts is None or ts.state != "processing" or not isinstance(need, ConstraintClass) or not votes:
            return
        there = set(self._shadows.get_run_ids(ts))
        found = decide_quorum(
            {worker: vote.group for worker, vote in votes.items()}, need.options.quorum, len(there - votes.keys())
        )
        if found.agreed:
            self._deliver(ts, found.agreed, there)
        elif found.needs_attempt and len(there) < self._replication.get_replica_target(key):
            # One has left, and another is to take its place.
            self._replication.request_replica(key)
        elif found.needs_attempt and self._replication.extra_attempts.get(key, 0) < FURTHER:
            self._replication.extra_attempts[key] = self._replication.extra_attempts.get(key, 0) + 1
            self._replication.request_replica(key)
        elif found.needs_attempt:
            self._give_up(ts, need.options.quorum)

    def _deliver(self, ts: TaskState, digest: str, there: set[str]) -> None:
        key, votes = ts.key, self._votes[ts.key]
        agreeing = [worker for worker in votes if votes[worker].group == digest and worker in there]
        if not agreeing:
            # Those who agreed have left, and their results with them: whoever comes next needs to agree with them.
            self._replication.request_replica(key)
            return
        for worker, vote in votes.items():
            if vote.group != digest and vote.group and not vote.inconclusive:
                self._say_odd(ts, worker, vote.message["run_id"])
        official = get_worker(ts).address
        winner = official if official in agreeing else agreeing[0]
        if winner != official:
            self._shadows.promote(ts, winner)
        copies = [worker for worker in agreeing if worker != winner]
        for worker in copies:
            self._shadows.mark_matched(key, worker)
        self._finish_task(**votes[winner].message)
        for worker in copies:
            # Their results are good: the mesh has copies of this one at once.
            self._scheduler.add_keys(worker=worker, keys=[key])

    def _say_odd(self, ts: TaskState, worker: str, run: int) -> None:
        place = self._roster.workers.get(worker)
        self._shadows.history.record_outcome(ts, worker, run, AttemptOutcome.MISMATCH)
        text = f"{self._name(worker)} came to another result than the others for {ts.key}"
        self._report("quorum-mismatch", text, place.name if place is not None else "", {"key": str(ts.key)})

    def _give_up(self, ts: TaskState, quorum: int) -> None:
        names = ", ".join(sorted(self._name(worker) for worker in self._votes[ts.key]))
        text = (
            f"{ts.key} ran on {len(self._votes[ts.key])} machines ({names}), and no {quorum} of them came to the same "
            "result: does it use randomness, time or the machine's name? Seed it, say by agree= what is close enough, "
            "or leave quorum out"
        )
        self._fail(ts.key, QuorumError(text))

    def _fail(self, key: Key, error: QuorumError) -> None:
        ts = self._scheduler.tasks.get(key)
        if ts is not None and ts.state == "processing":
            task_state.fail(self._scheduler, ts, error)

    def _name(self, worker: str) -> str:
        place = self._roster.workers.get(worker)
        return place.name if place is not None else worker


def _size(vote: _Vote) -> tuple[int, str]:
    """Return how large a result is, and its group."""
    return int(vote.message.get("nbytes", 0)), vote.group
