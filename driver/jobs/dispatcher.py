"""The driver's side of the batch protocol: handles the agents' claims and reports, and expires leases."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec

from computemesh import config
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs import placement
from computemesh.driver.jobs.claims import MAX_CLAIMS, ClaimLimits, ClaimRound, get_speed, select_served
from computemesh.driver.jobs.files import JobFileStore
from computemesh.driver.jobs.model import ActiveJob, Lease
from computemesh.driver.jobs.queue import JobQueue, QueueState, Transaction
from computemesh.driver.jobs.shares import JobShares
from computemesh.driver.jobs.streams import DIVERGED, AnswerStream
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import InvalidJobError
from computemesh.models import batch
from computemesh.models.inference import Answer
from computemesh.models.node import Health, NodeInfo
from computemesh.placement.filters import unschedulable_reasons
from computemesh.protocol.base import Message
from computemesh.protocol.batch import (
    BatchReport,
    ClaimTasks,
    EndLeases,
    Outcome,
    ResendOutput,
    StartTask,
    TaskFinished,
    TaskOutput,
    TaskText,
)
from computemesh.security.credentials import NAME_PATTERN

logger = logging.getLogger(__name__)

T = TypeVar("T")

CHECK_INTERVAL = 1.0
"""Seconds between checks for expired leases, and before a failed transaction is repeated."""
MAX_ATTEMPT_LOG_SIZE = batch.MAX_LOG_HEAD + 2 * batch.MAX_LOG_TAIL
"""Agents truncate logs to less than this. The driver does not rely on that."""


@dataclass(slots=True)
class _Inbox:
    """Changes that wait for the next transaction, by lease. The number of leases bounds its size."""

    logs: defaultdict[str, bytearray] = field(default_factory=lambda: defaultdict(bytearray))
    reports: dict[str, TaskFinished] = field(default_factory=dict)
    log_offsets: dict[str, int] = field(default_factory=dict)
    """The size of each attempt's output up to the end of `logs`."""

    def merge(self, newer: _Inbox) -> _Inbox:
        """Add the changes that arrived during a failed transaction, and return this object."""
        for lease, log in newer.logs.items():
            self.logs[lease] += log
        self.log_offsets |= newer.log_offsets
        for lease, report in newer.reports.items():
            if self.reports.setdefault(lease, report).outcome is Outcome.INTERRUPTED:
                self.reports[lease] = report
        return self


class Dispatcher:
    """Commits the agents' reports and their next claims together, in a thread.

    Parameters
    ----------
    send
        Sends a message to a node's agent.
    reallocate
        Requests a round of the allocator.
    """

    def __init__(
        self,
        queue: JobQueue,
        files: JobFileStore,
        catalog: Catalog,
        nodes: NodeService,
        events: EventLog,
        send: Callable[[str, Message], bool],
        reallocate: Callable[[], None],
    ) -> None:
        self._lock, self._wakeup = asyncio.Lock(), asyncio.Event()
        self.queue, self.shares = queue, JobShares(queue, catalog, self._wakeup.set)
        self.streams: dict[str, AnswerStream] = {}
        """By interactive job. The job's submitter adds and removes the entry."""
        self._files, self._nodes, self._events, self._send, self._reallocate = files, nodes, events, send, reallocate
        self._lease_timeout = config.get_seconds("jobs.lease-timeout")
        self._offers: dict[str, Mapping[str, int]] = {}
        self._inbox = _Inbox()
        self._log_sizes = Counter({lease.id: lease.log_offset for lease in queue.state.leases.values()})
        """The bytes of output that have arrived, by lease."""
        self._leases = queue.state.leases
        """The leases as of the last commit, to detect the new and the ended ones."""
        # After a restart of the driver, agents need time to reconnect.
        self._deadlines = dict.fromkeys(self._leases, time.monotonic() + 2 * self._lease_timeout)
        self._finished = asyncio.Event()

    async def run(self) -> None:
        """Dispatch after each change, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL):
                    await self._wakeup.wait()
            self._wakeup.clear()
            try:
                await self._dispatch()
            except StoreUnavailableError as error:
                logger.debug("Cannot update the job queue: %s", error)
            except Exception:
                logger.exception("Cannot update the job queue")
                await asyncio.sleep(CHECK_INTERVAL)

    async def update(self, change: Callable[[Transaction], T]) -> T:
        """Run `change` in a transaction in a thread, and tell the agents and the allocator about its effects."""
        async with self._lock:
            result = await self._commit(change)
        self._reallocate()
        return result

    async def wait_for_end(self, job: str, timeout: float | None) -> None:
        """Wait up to `timeout` seconds for a job to finish."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while job in self.queue.state.jobs:
                    await self._finished.wait()

    async def count_running(self, node: str) -> int:
        """Return the number of a node's leases, including those of a transaction in progress."""
        async with self._lock:
            return len(self.list_leases(node))

    def list_leases(self, node: str) -> list[tuple[Lease, ActiveJob]]:
        """Return the leases of a node, with their jobs."""
        state = self.queue.state
        return [(lease, state.jobs[lease.job]) for lease in state.leases_by_node.get(node, ())]

    def find_job(self, node: str, lease_id: str) -> ActiveJob | None:
        """Return the job of a lease, if `node` holds that lease."""
        state = self.queue.state
        lease = state.leases.get(lease_id)
        return state.jobs[lease.job] if lease is not None and lease.node == node else None

    def handle_connection_change(self, node: str) -> None:
        """Withdraw the claim of an agent that has connected or disconnected. Its leases continue."""
        self._offers.pop(node, None)

    def handle_heartbeat(self, node: str, leases: Iterable[str]) -> None:
        """Renew a node's leases, and tell it which ones have ended."""
        ended = []
        for lease in leases:
            if self.find_job(node, lease) is None:
                ended.append(lease)
            else:
                self._deadlines[lease] = time.monotonic() + self._lease_timeout
        if ended:
            self._send(node, EndLeases(leases=tuple(ended)))

    def handle_message(self, node: str, message: BatchReport) -> None:
        """Queue a message for the next transaction."""
        if isinstance(message, ClaimTasks):
            if node not in self._offers:
                self.interrupt_node(node, f"{node} no longer runs it.", keep=message.leases)
            self._offers[node] = message.slots
        elif (job := self.find_job(node, message.lease)) is None:
            self._send(node, EndLeases(leases=(message.lease,)))
        elif isinstance(message, TaskText):
            self._handle_text(job, message)
            return
        elif (pending := self._inbox.reports.get(message.lease)) is None or pending.outcome is Outcome.INTERRUPTED:
            if not self._add_output(message):
                self._send(node, ResendOutput(lease=message.lease, offset=self._log_sizes[message.lease]))
            elif not isinstance(message, TaskOutput):
                self._inbox.reports[message.lease] = report = self._check_report(job, message)
                self._exclude_if_unsuitable(job, node, report)
        self._wakeup.set()

    def _add_output(self, message: TaskOutput | TaskFinished) -> bool:
        """Queue the part of the output that is new. Return False if earlier output is missing."""
        size = self._log_sizes[message.lease]
        offset = size if message.offset is None else max(0, message.offset)
        if offset > size:
            return False
        log = message.log[size - offset :]
        self._inbox.logs[message.lease] += log[: max(0, MAX_ATTEMPT_LOG_SIZE - size)]
        self._inbox.log_offsets[message.lease] = self._log_sizes[message.lease] = size + len(log)
        return True

    def _handle_text(self, job: ActiveJob, message: TaskText) -> None:
        stream, text = self.streams.get(job.id), message.text.decode(errors="replace")
        if (
            stream is None
            or job.spec.model is None
            or not job.spec.model.stream
            or message.lease in self._inbox.reports
        ):
            return
        if not stream.add(max(0, message.offset), text):
            self._inbox.reports[message.lease] = _report_divergence(message.lease)
            self._wakeup.set()

    def interrupt_node(self, node: str, reason: str, keep: Iterable[str] = ()) -> None:
        """Requeue the tasks of a node, except those of the leases in `keep`."""
        for lease in {lease.id for lease, _ in self.list_leases(node)}.difference(keep):
            self._interrupt(lease, reason)

    def _interrupt(self, lease: str, reason: str) -> None:
        report = TaskFinished(lease=lease, outcome=Outcome.INTERRUPTED, error=reason.encode())
        self._inbox.reports.setdefault(lease, report)
        self._wakeup.set()

    def _check_report(self, job: ActiveJob, report: TaskFinished) -> TaskFinished:
        """Return a report that can be stored. An invalid one becomes a failure."""
        succeeded, error = report.outcome is Outcome.SUCCEEDED, report.error[: 4 * batch.MAX_ERROR_LENGTH]
        seconds = report.seconds if 0 <= report.seconds < math.inf else 0.0
        try:
            self._validate_report(job, report)
            answer = msgspec.json.decode(report.result, type=Answer) if succeeded and job.spec.model else None
        except (InvalidJobError, UnicodeError, msgspec.DecodeError) as problem:
            error = f"The node sent an invalid report. {problem}".encode(errors="replace")
            return TaskFinished(lease=report.lease, outcome=Outcome.FAILED, error=error, seconds=seconds)
        if (stream := self.streams.get(job.id)) is not None:
            stream.invalid |= report.outcome is Outcome.INVALID
            if answer is not None and not (answer.text or "").startswith(stream.text):
                return _report_divergence(report.lease)
        result, error = (report.result, b"") if succeeded else (b"", error)
        outputs = () if report.outcome in (Outcome.INTERRUPTED, Outcome.REJECTED) else report.outputs
        return msgspec.structs.replace(report, result=result, error=error, log=b"", seconds=seconds, outputs=outputs)

    def _validate_report(self, job: ActiveJob, report: TaskFinished) -> None:
        if job.spec.model is None and report.outcome in (Outcome.INVALID, Outcome.DENIED):
            raise InvalidJobError(f"Only a model task can have the outcome {report.outcome}.")
        batch.validate_files(report.outputs, "The task")
        if missing := [file.path for file in report.outputs if not self._files.contains(job.user, file.sha256)]:
            raise InvalidJobError(f"The driver lacks the output {missing[0]}.")
        valid = len(report.result) <= batch.MAX_RESULT_SIZE and batch.is_json(report.result.decode())
        if report.outcome is Outcome.SUCCEEDED and not valid:
            raise InvalidJobError("The result is too large or is not JSON.")

    def _exclude_if_unsuitable(self, job: ActiveJob, node: str, report: TaskFinished) -> None:
        if job.spec.model is not None and report.outcome in (Outcome.SUCCEEDED, Outcome.FAILED):
            self.shares.record_attempt(job.id, node, failed := report.outcome is Outcome.FAILED)
            if failed:
                self._reallocate()
        if report.outcome is Outcome.OWNER_TIMEOUT:
            others = [other for other in self._nodes.cached if other.health is not Health.DEAD]
            if not placement.allows_more_time(job, self._nodes.get(node), others, self.shares.catalog):
                return
        elif report.outcome is not Outcome.REJECTED:
            return
        self.shares.exclude(job.id, node, report.error.decode(errors="replace").replace("\0", ""))
        self._reallocate()

    async def _dispatch(self) -> None:
        async with self._lock:
            if not self.queue.store.writable:
                # Agents may be looking for another leader. Their reports stay in the inbox.
                self._deadlines = dict.fromkeys(self._deadlines, time.monotonic() + self._lease_timeout)
                return
            self._expire()
            inbox, self._inbox = self._inbox, _Inbox()
            limits = self._get_limits()
            if not inbox.reports and not inbox.logs and not self._may_claim(limits):
                return
            try:
                started = await self._commit(lambda transaction: self._apply(transaction, inbox, limits))
            except Exception:
                # Agents send each report only once per connection.
                self._inbox = inbox.merge(self._inbox)
                raise
            for node, task in started:
                self._send(node, task)
            # An engine may now be full, so that a waiting request needs a slot on another node.
            if started and any(job.spec.interactive and job.counts.pending for job in self.queue.state.jobs.values()):
                self._reallocate()
            if len(started) == MAX_CLAIMS:
                self._wakeup.set()

    def _expire(self) -> None:
        now = time.monotonic()
        for lease in self._leases.values():
            if lease.node not in self._events.state.nodes:
                self._interrupt(lease.id, f"{lease.node} was removed from the mesh.")
            elif now > self._deadlines[lease.id] or self._delays_client(lease):
                self._interrupt(lease.id, f"{lease.node} stopped responding.")
        self.shares.expire_exclusions()

    def _delays_client(self, lease: Lease) -> bool:
        """Return whether a client waits for a node that is suspected. It should not wait for the lease to expire."""
        return lease.job in self.streams and self._nodes.registry.runtime(lease.node).health is not Health.ALIVE

    def _get_limits(self) -> ClaimLimits:
        shares = self.shares
        granted = {node for nodes in shares.grants.values() for node in nodes}
        # A member keeps answering for the grace period after it has lost its grant.
        granted.update(member.node for plan in shares.catalog.plans.values() for member in plan.members)
        nodes = {
            node.name: node.info
            for node in self._nodes.cached
            if node.name in granted and not unschedulable_reasons(node, self._nodes.limits)
        }
        return ClaimLimits(
            nodes,
            dict(self._offers),
            shares.grants,
            shares.max_slots,
            shares.get_eligible(),
            shares.usage,
            shares.catalog,
            shares.find_served(self._nodes.cached),
        )

    def _may_claim(self, limits: ClaimLimits) -> bool:
        """Return False if a transaction would change nothing. Even an empty one writes to disk."""
        jobs, used = self.queue.state.jobs, self.shares.count_slots()
        if self._list_failures(self.queue.state) or select_served(self.queue.state, limits):
            return True
        return any(
            min(granted[0], limits.offers.get(node, {}).get(user, 0)) > used.get(user, Counter())[node]
            for user in {job.user for job in jobs.values() if job.counts.pending}
            for node, granted in limits.grants.get(user, {}).items()
        )

    def _list_failures(self, state: QueueState) -> list[tuple[str, str]]:
        """Return the jobs that cannot continue, each with its error."""
        shares, nodes = self.shares, self._nodes
        jobs = (job for job in state.jobs.values() if job.spec.model is not None or job.id in shares.exclusions)
        return [(job.id, error) for job in jobs if (error := shares.explain_failure(job, nodes.cached, nodes.limits))]

    def _apply(self, transaction: Transaction, inbox: _Inbox, limits: ClaimLimits) -> list[tuple[str, StartTask]]:
        state = transaction.state
        for lease_id, log in inbox.logs.items():
            if (lease := state.leases.get(lease_id)) is not None:
                transaction.append_log(lease.node, lease_id, log.decode(errors="replace"))
                if lease_id not in inbox.reports:
                    transaction.set_log_offset(lease, inbox.log_offsets[lease_id])
        for report in inbox.reports.values():
            if (lease := state.leases.get(report.lease)) is not None:
                enrolled = self._events.state.nodes.get(lease.node)
                info = enrolled.info if enrolled is not None and enrolled.info is not None else NodeInfo(lease.node)
                transaction.finish(lease.node, report, get_payee(info), get_speed(info))
        for job, error in self._list_failures(state):
            if not state.jobs[job].counts.state.finished:
                transaction.cancel(job, error)
        return list(itertools.islice(ClaimRound(transaction, limits, time.time()).run(), MAX_CLAIMS))

    async def _commit(self, change: Callable[[Transaction], T]) -> T:
        def run() -> tuple[T, list[ActiveJob]]:
            with self.queue.transaction() as transaction:
                result = change(transaction)
            return result, transaction.finished

        result, finished = await asyncio.to_thread(run)
        self._sync_leases()
        if finished:
            self._finished.set()
            self._finished = asyncio.Event()
            self._reallocate()
        visible = (job for job in finished if job.spec.executor is not batch.ExecutorKind.MEMBER)
        if recorded := [job for job in visible if not job.spec.interactive]:
            asyncio.get_running_loop().call_soon(self._record_finished, recorded)
        return result

    def _sync_leases(self) -> None:
        previous, self._leases = self._leases, self.queue.state.leases
        ended: defaultdict[str, list[str]] = defaultdict(list)
        for lease in previous.keys() - self._leases.keys():
            ended[previous[lease].node].append(lease)
            del self._deadlines[lease], self._log_sizes[lease]
        for node, leases in ended.items():
            self._send(node, EndLeases(leases=tuple(leases)))
        self._deadlines |= dict.fromkeys(self._leases.keys() - previous.keys(), time.monotonic() + self._lease_timeout)

    def _record_finished(self, jobs: Iterable[ActiveJob]) -> None:
        with self._events.transaction():
            for job in jobs:
                counts = job.counts
                text = f"{job.id} of {job.user} {counts.state}: {counts.succeeded} of {counts.total} tasks succeeded"
                self._events.record("job-finished", text, batch_job=job.id, user=job.user, actor=job.user)


def _report_divergence(lease: str) -> TaskFinished:
    return TaskFinished(lease=lease, outcome=Outcome.INVALID, error=DIVERGED.encode())


def get_payee(info: NodeInfo) -> str:
    """Return the account that earns a node's payouts: its owner, or the node itself if that is no valid user name."""
    return info.owner if NAME_PATTERN.fullmatch(info.owner) else info.name
