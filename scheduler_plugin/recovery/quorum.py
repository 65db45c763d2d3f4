"""Quorum validation: a result is accepted once enough nodes agree on it, as in BOINC.

Results stay on the workers, and the scheduler compares only their digests. If digests differ and the task has an
``agree=`` function, a worker calls that function on the results. A node that disagrees with the quorum is reported and
its result is dropped.
A *vote* is one attempt's result while it waits for the quorum. `recovery.attempts` defines primary and duplicate
attempts.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState

from computemesh.exceptions import ComputeMeshError, QuorumError
from computemesh.models.task_options import Comparator, SerializedComparator, serialize_comparator
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage
from computemesh.scheduler_plugin.compat.task_state import get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptOutcome
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry
from computemesh.utils.formatting import format_size

logger = logging.getLogger("computemesh.scheduler_plugin")

COMPARE_TIMEOUT = 120.0
"""Seconds allowed for one comparison, including the transfer of a result."""
DIGEST_TIMEOUT = 60.0
"""Seconds allowed for computing a digest."""
MAX_EXTRA_ATTEMPTS = 3
"""Maximum number of additional attempts if results disagree."""
NO_DIGEST_PREFIX = "unavailable: "
"""Prefix of the placeholder for a digest that a worker failed to provide."""


@dataclass(frozen=True, slots=True)
class ReplicaResult:
    """The result of one attempt."""

    worker: str
    """Address of the worker that holds the result."""
    size: int  # bytes
    group: str = ""
    """ID shared by results that agree. Empty until the result has been compared."""


class ResultComparator:
    """Runs ``agree=`` functions on workers. Results larger than `max_size` bytes are never transferred."""

    def __init__(self, scheduler: Scheduler, max_size: int) -> None:
        self._scheduler, self._max_size = scheduler, max_size

    async def find_group(
        self, key: Key, new: ReplicaResult, others: Iterable[ReplicaResult], agree: Comparator | SerializedComparator
    ) -> str | None:
        """Return the group of the first result in `others` that agrees with `new`.

        Return an empty string if all of them disagree, or None if a comparison was inconclusive.

        Raises
        ------
        QuorumError
            If `agree` fails, or the results are too large to transfer.
        """
        name, function = serialize_comparator(agree)
        mismatched_groups, inconclusive = set[str](), False
        for other in others:
            if other.group in mismatched_groups:
                continue
            matches = await self._compare(key, new, other, name, function)
            if matches:
                return other.group
            if matches is None:
                inconclusive = True
            else:
                mismatched_groups.add(other.group)
        return None if inconclusive else ""

    async def _compare(
        self, key: Key, new: ReplicaResult, other: ReplicaResult, name: str, function: bytes
    ) -> bool | None:
        """Return whether two results agree, or None if neither worker could compare them."""
        small, large = sorted((new, other), key=lambda result: result.size)
        if small.size > self._max_size:
            raise QuorumError(
                f"Comparing the results of {key} with agree={name} requires transferring {format_size(small.size)}, "
                f"but the limit is {format_size(self._max_size)} (computemesh.quorum.max-compare-size). "
                "Return a smaller result, or omit agree= to compare digests without a transfer."
            )
        # Try to transfer the smaller result first.
        for target, source in ((large, small), (small, large)):
            if source.size > self._max_size:
                continue
            try:
                async with asyncio.timeout(COMPARE_TIMEOUT + 5):  # let the worker time out first
                    rpc = self._scheduler.rpc(target.worker)
                    response = await rpc.mesh_agree(
                        key=key, other=source.worker, function=function, seconds=COMPARE_TIMEOUT
                    )
            except Exception as failure:  # After a network or worker error, try the other direction.
                logger.info("Cannot compare the results of %s on %s: %r", key, target.worker, failure)
                continue
            response = response or {}  # A worker without this handler returns None.
            if error := response.get("error"):
                raise QuorumError(
                    f"agree={name} cannot compare the results of {key}: {error}. "
                    "The function must accept two results and return True or False."
                )
            if "agree" in response:
                return bool(response["agree"])
        return None


@dataclass(frozen=True, slots=True)
class QuorumDecision:
    """The digest that reached the quorum, or else whether another attempt is needed."""

    agreed: str = ""
    needs_attempt: bool = False


def decide_quorum(digests: Mapping[str, str], quorum: int, running: int) -> QuorumDecision:
    """Evaluate the digests by worker. An empty digest is pending. `running` counts the unfinished attempts."""
    counts = Counter(digest for digest in digests.values() if digest)
    if counts:
        digest, count = counts.most_common(1)[0]
        if count >= quorum:
            return QuorumDecision(agreed=digest)
    top_count = max(counts.values(), default=0)
    pending = running + sum(not digest for digest in digests.values())
    return QuorumDecision(needs_attempt=top_count + pending < quorum)


@dataclass(slots=True)
class _Vote:
    message: WorkerMessage
    group: str = ""
    """Digest of the first result that agrees with this one. Empty until the comparison is complete."""
    own_digest: str = ""
    inconclusive: bool = False
    """Whether the result could not be compared."""

    def to_result(self, worker: str) -> ReplicaResult:
        return ReplicaResult(worker, int(self.message.get("nbytes", 0)), self.group)


class QuorumValidator:
    """Delays ``task-finished`` messages until enough nodes agree on the result."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        duplicates: DuplicateAttempts,
        speculation: SpeculationPolicy,
        comparator: ResultComparator,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._duplicates, self._speculation, self._report = duplicates, speculation, report
        self._comparator = comparator
        self._locks: dict[Key, asyncio.Lock] = {}
        """Serializes the comparisons of each task, so that every result is compared with all earlier ones."""
        self._votes: dict[Key, dict[str, _Vote]] = {}
        """By key and worker address."""
        self._vote_tasks: set[asyncio.Task[None]] = set()
        self._finish_task = adapter.original.handle_task_finished

    def on_transition(self, key: Key, start: str) -> None:
        """Discard the votes of a task that is no longer processing."""
        if start == "processing":
            self._votes.pop(key, None)
            self._locks.pop(key, None)

    def hold_result(self, message: WorkerMessage) -> bool:
        """Consume a ``task-finished`` message whose result needs a quorum, and request the result's digest."""
        constraint = self._constraints.by_key.get(message["key"]) if self._constraints.by_key else None
        if not isinstance(constraint, ConstraintClass) or constraint.options.quorum < 2:
            return False
        ts, worker = self._scheduler.tasks.get(message["key"]), message["worker"]
        if ts is None or self._duplicates.get_run_ids(ts).get(worker) != message["run_id"]:
            return False
        self._votes.setdefault(ts.key, {})[worker] = _Vote(message)
        ws, info = self._scheduler.workers[worker], self._registry.workers.get(worker)
        if info is not None:
            # Free the resources now, because the attempts of other quorums may be waiting for them.
            self._constraints.release_at(ts.key, info)
        task_state.release_slot(self._scheduler, ts, ws)
        vote_task = asyncio.create_task(self._collect_vote(ts.key, worker, message["run_id"]))
        self._vote_tasks.add(vote_task)
        vote_task.add_done_callback(self._vote_tasks.discard)
        return True

    async def _collect_vote(self, key: Key, worker: str, run_id: int) -> None:
        try:
            async with asyncio.timeout(DIGEST_TIMEOUT):
                response = await self._scheduler.rpc(worker).mesh_digest(key=key)
            digest = str(response["digest"])
        except Exception as error:  # The placeholder matches no digest, so the task gets another attempt.
            logger.debug("Cannot get the digest of %s from %s", key, worker, exc_info=True)
            digest = f"{NO_DIGEST_PREFIX}{worker}: {error!r}"
        vote = self._votes.get(key, {}).get(worker)
        if vote is None or vote.message["run_id"] != run_id:
            return
        vote.own_digest, vote.inconclusive = digest, digest.startswith(NO_DIGEST_PREFIX)
        constraint = self._constraints.by_key.get(key)
        if not isinstance(constraint, ConstraintClass) or constraint.options.agree is None or vote.inconclusive:
            vote.group = digest
        else:
            async with self._locks.setdefault(key, asyncio.Lock()):
                if self._votes.get(key, {}).get(worker) is not vote:
                    return
                try:
                    await self._assign_group(key, worker, vote, constraint.options.agree)
                except ComputeMeshError as error:
                    self._fail(key, QuorumError(str(error)))
                    return
        self._evaluate(key)

    async def _assign_group(self, key: Key, worker: str, vote: _Vote, agree: Comparator | SerializedComparator) -> None:
        """Assign `vote` to the group of a matching result. Compare digests first, then call `agree`."""
        votes = {
            address: other
            for address, other in self._votes.get(key, {}).items()
            if other.group and not other.own_digest.startswith(NO_DIGEST_PREFIX)
        }
        match = next((other.group for other in votes.values() if other.own_digest == vote.own_digest), "")
        if not match:
            others = [
                other.to_result(address) for address, other in votes.items() if address in self._scheduler.workers
            ]
            group = await self._comparator.find_group(key, vote.to_result(worker), others, agree)
            vote.inconclusive = group is None
            match = group or vote.own_digest
        vote.group = match

    def _evaluate(self, key: Key) -> None:
        ts, constraint, votes = self._scheduler.tasks.get(key), self._constraints.by_key.get(key), self._votes.get(key)
        if ts is None or ts.state != "processing" or not isinstance(constraint, ConstraintClass) or not votes:
            return
        active = set(self._duplicates.get_run_ids(ts))
        groups = {worker: vote.group for worker, vote in votes.items()}
        decision = decide_quorum(groups, constraint.options.quorum, running=len(active - votes.keys()))
        if decision.agreed:
            self._deliver(ts, decision.agreed, active)
        elif decision.needs_attempt and len(active) < self._speculation.get_replica_target(key):
            # Replace a lost attempt. This does not count as an extra attempt.
            self._speculation.request_replica(key)
        elif decision.needs_attempt and self._speculation.extra_attempts.get(key, 0) < MAX_EXTRA_ATTEMPTS:
            self._speculation.extra_attempts[key] = self._speculation.extra_attempts.get(key, 0) + 1
            self._speculation.request_replica(key)
        elif decision.needs_attempt:
            self._fail_without_quorum(ts, constraint.options.quorum)

    def _deliver(self, ts: TaskState, digest: str, active: set[str]) -> None:
        key, votes = ts.key, self._votes[ts.key]
        agreeing = [worker for worker in votes if votes[worker].group == digest and worker in active]
        if not agreeing:
            # The agreeing workers have left with their results. A new attempt must match their digest.
            self._speculation.request_replica(key)
            return
        for worker, vote in votes.items():
            if vote.group != digest and vote.group and not vote.inconclusive:
                self._report_mismatch(ts, worker, vote.message["run_id"])
        primary = get_worker(ts).address
        winner = primary if primary in agreeing else agreeing[0]
        if winner != primary:
            self._duplicates.promote(ts, winner)
        replica_holders = [worker for worker in agreeing if worker != winner]
        for worker in replica_holders:
            self._duplicates.mark_matched(key, worker)
        self._finish_task(**votes[winner].message)
        for worker in replica_holders:
            # Matching results serve as replicas.
            self._scheduler.add_keys(worker=worker, keys=[key])

    def _report_mismatch(self, ts: TaskState, worker: str, run_id: int) -> None:
        info = self._registry.workers.get(worker)
        self._duplicates.history.record_outcome(ts, worker, run_id, AttemptOutcome.MISMATCH)
        text = f"The result of {ts.key} on {self._get_node_name(worker)} differs from the quorum"
        self._report("quorum-mismatch", text, info.name if info is not None else "", {"key": str(ts.key)})

    def _fail_without_quorum(self, ts: TaskState, quorum: int) -> None:
        names = ", ".join(sorted(self._get_node_name(worker) for worker in self._votes[ts.key]))
        text = (
            f"{ts.key} ran on {len(self._votes[ts.key])} nodes ({names}), but no {quorum} results agree. "
            "Check whether the task depends on random numbers, the time or the hostname. "
            "Make it deterministic, pass agree= to allow a tolerance, or omit quorum=."
        )
        self._fail(ts.key, QuorumError(text))

    def _fail(self, key: Key, error: QuorumError) -> None:
        ts = self._scheduler.tasks.get(key)
        if ts is not None and ts.state == "processing":
            task_state.fail(self._scheduler, ts, error)

    def _get_node_name(self, worker: str) -> str:
        info = self._registry.workers.get(worker)
        return info.name if info is not None else worker
