"""The users' operations on batch jobs and credits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial
from typing import TypeVar

import msgspec
import sqlalchemy as sa

from computemesh import config
from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs import model_usage, placement, queries
from computemesh.driver.jobs.dispatcher import Dispatcher
from computemesh.driver.jobs.files import JobFileStore
from computemesh.driver.jobs.queue import Transaction
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.nodes.wake_on_lan import Demand
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.environments.compatibility import validate_environment
from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.models.batch import (
    CancelSummary,
    ExecutorKind,
    JobInfo,
    JobRequest,
    JobSpec,
    MissingFiles,
    RunningTask,
    Submission,
    validate_request,
)
from computemesh.models.credits import CreditAccount, CreditSettings, CreditSummary
from computemesh.placement.filters import unschedulable_reasons
from computemesh.security.certificates import Peer, Role
from computemesh.storage.content import MIN_CHARGED_SIZE
from computemesh.utils.formatting import format_count

T = TypeVar("T")

START_TIME = 2.0
"""Seconds within which a job starts if slots are free."""
MAX_SPEC_SIZE = 4 * 10**6
MAX_OBJECTS = 10**6
"""JSON objects in a request. Each one can take ten times its size in memory."""
UNUSED_FILE_LIFETIME = 86400.0
"""Seconds for which a file that no job needs is kept. It can belong to a submission or an attempt in progress."""


class _RequestHeader(msgspec.Struct):
    spec: msgspec.Raw


def decode_request(body: bytes) -> tuple[JobRequest, list[float]]:
    """Decode and validate a job, and return it with its tasks' costs. Raise a `ComputeMeshError` if it is invalid."""
    try:
        if body.count(b"{") > MAX_OBJECTS or len(msgspec.json.decode(body, type=_RequestHeader).spec) > MAX_SPEC_SIZE:
            raise RequestRejectedError("The job has too many values. Split it into several jobs.", 413)
        request = msgspec.json.decode(body, type=JobRequest)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidJobError(f"The job is malformed: {error!s:.300}. See /v1/openapi.json.") from None
    if request.spec.environment is not None:
        validate_environment(request.spec.environment)
    return request, validate_request(request)


def _check_not_member(job: JobInfo) -> None:
    if job.kind == ExecutorKind.MEMBER:
        raise RequestRejectedError(f"{job.id} serves a part of a model. Run `mesh models stop {job.description}`.", 409)


class JobService:
    """Users can access their own jobs. Administrators can list, cancel and remove all jobs, but not read their data.

    Invalid requests raise a `ComputeMeshError`.
    """

    def __init__(
        self, dispatcher: Dispatcher, files: JobFileStore, wheels: WheelStore, nodes: NodeService, events: EventLog
    ) -> None:
        self.dispatcher, self.files = dispatcher, files
        self._queue, self._wheels, self._nodes, self._events = dispatcher.queue, wheels, nodes, events
        self._catalog = dispatcher.shares.catalog
        self._retention = config.get_seconds("jobs.retention")
        self._usage_retention = config.get_seconds("savings.retention")
        self._submission_lock = asyncio.Lock()  # bounds the memory of decoded requests

    async def read(self, query: Callable[[sa.Connection], T]) -> T:
        """Run a query in a thread."""

        def run() -> T:
            with self._queue.store.read() as connection:
                return query(connection)

        return await asyncio.to_thread(run)

    async def submit(self, user: str, body: bytes) -> Submission:
        """Store the `JobRequest` in `body`. If it lacks only files, store nothing and list them."""
        async with self._submission_lock:
            request, costs = await asyncio.to_thread(decode_request, body)
            if job := await self.dispatcher.update(lambda transaction: transaction.find_duplicate(user, request)):
                return Submission(await self._describe(user, job))
            if request.spec.executor is ExecutorKind.MODEL:  # This is the first check of the allowlist.
                spec = msgspec.structs.replace(request.spec, model=self._catalog.resolve(request.spec.command))
                request = msgspec.structs.replace(request, spec=spec)
            self._check_satisfiable(user, request.spec)
            sizes = {file.sha256: file.size for file in request.iterate_inputs()}
            if (missing := await self._find_missing(user, request.spec, sizes)) != MissingFiles():
                await self.dispatcher.update(lambda transaction: transaction.check_admission(user, request))
                self.files.reserve(user, sum(max(sizes[item], MIN_CHARGED_SIZE) for item in missing.files), sizes)
                return Submission(None, missing=missing)
            await self._check_sizes(user, request)
            job = await self.dispatcher.update(lambda transaction: transaction.submit(user, request, costs))
        self._record("job-submitted", f"{user} submitted {job} with {format_count(len(costs), 'task')}", job, user)
        try:
            return Submission(await self._describe(user, job), created=True)
        except StoreUnavailableError:
            raise StoreUnavailableError(
                f"The job was stored as {job}, but the database has failed since. Do not submit it again."
            ) from None

    async def list_jobs(
        self, user: str | None, count: int, explained: int = 0, omitted_kinds: Collection[str] = ()
    ) -> list[JobInfo]:
        """Return the newest jobs of a user, or of all users. The first `explained` waiting jobs get their reason."""
        jobs = await self.read(partial(queries.list_jobs, user=user, count=count, omitted_kinds=omitted_kinds))
        waiting = [job.id for job in jobs if job.counts.pending and not job.counts.running][:explained]
        return [self._complete(job, explain=job.id in waiting) for job in jobs]

    async def get(self, peer: Peer, reference: str, manage: bool = False) -> JobInfo:
        """Return a job of `peer` by ID or name. With `manage`, an administrator can get any job by ID."""
        job = await self.read(partial(queries.find_job, user=peer.name, reference=reference))
        if job is None or (job.user != peer.name and peer.role is not Role.ADMIN):
            raise RequestRejectedError(f"You have no job {reference!r:.100}. Run `mesh jobs list`.", 404)
        if job.user != peer.name and not manage:
            raise RequestRejectedError(f"{job.id} belongs to {job.user}, so only {job.user} can do this.", 403)
        return self._complete(job)

    async def get_spec(self, job: JobInfo) -> JobSpec:
        """Return the settings of a job."""
        if (spec := await self.read(partial(queries.get_spec, job=job.id))) is None:
            raise RequestRejectedError(f"{job.id} was removed. Run `mesh jobs list`.", 404)
        return spec

    async def cancel(self, job: JobInfo) -> CancelSummary:
        """Cancel the unfinished tasks of a job."""
        _check_not_member(job)
        summary = await self.dispatcher.update(lambda transaction: transaction.cancel(job.id))
        if summary.pending or summary.running:
            self._record("job-cancelled", f"{job.id} of {job.user} was cancelled", job.id, job.user)
        return summary

    async def retry(self, job: JobInfo) -> int:
        """Requeue the failed and cancelled tasks of a job, and return their number."""
        _check_not_member(job)
        spec = await self.get_spec(job)
        if spec.interactive:
            raise RequestRejectedError(f"{job.id} is a single request, which cannot be retried. Send it again.", 409)
        if spec.model is not None and (error := self._catalog.explain_withdrawal(spec.command, spec.model)):
            raise RequestRejectedError(error, 410)
        self._check_satisfiable(job.user, spec)
        if spec.environment is not None and self._wheels.missing(job.user, spec.environment):
            raise RequestRejectedError(f"The driver no longer has the packages of {job.id}. Submit it again.", 410)
        self.dispatcher.shares.clear_exclusions(job.id)
        if count := await self.dispatcher.update(lambda transaction: transaction.retry(job.id)):
            self._record(
                "job-retried", f"{job.user} retried {format_count(count, 'task')} of {job.id}", job.id, job.user
            )
        return count

    async def remove(self, job: JobInfo) -> None:
        """Delete a finished job."""
        await self.dispatcher.update(lambda transaction: transaction.remove(job.id))
        self._record("job-removed", f"{job.id} of {job.user} was removed", job.id, job.user)

    async def cancel_revoked(self) -> None:
        """Cancel the jobs of users whose certificates were all revoked."""
        revoked = {user for user in self.dispatcher.shares.users if not self._events.state.get_serials(user)}
        for job in self._queue.state.jobs.values():
            if job.user in revoked:
                await self.dispatcher.update(partial(Transaction.cancel, job_id=job.id, error="Its user was revoked."))

    async def prune(self) -> None:
        """Delete the expired jobs, and the files that no job needs."""
        for job in await self.read(partial(queries.list_expired, finished_before=time.time() - self._retention)):
            await self.dispatcher.update(partial(Transaction.remove, job_id=job))
        for user in self._queue.state.sizes:
            self.files.prune(user, time.time() - UNUSED_FILE_LIFETIME)
        before = time.time() - self._usage_retention
        await self.dispatcher.update(lambda transaction: model_usage.prune_usage(transaction.connection, before))

    def describe_node(self, node: str) -> list[RunningTask]:
        """Return the tasks that run on a node."""
        leases = self.dispatcher.list_leases(node)
        return [
            RunningTask(job.user, job.id, lease.index, job.spec.executor, lease.started_at, job.spec.image)
            for lease, job in leases
        ]

    def list_demand(self) -> list[Demand]:
        """Return the pending tasks, for Wake-on-LAN."""
        pending = (job for job in self._queue.state.jobs.values() if job.counts.pending)
        return [Demand(job.counts.pending, job.spec.requirement, "process", job.user) for job in pending]

    async def get_credits(self, user: str | None) -> CreditSummary:
        """Return the prices, and the account of one user or all accounts."""

        def query(connection: sa.Connection) -> CreditSummary:
            accounts = ledger.list_accounts(connection) if user is None else [ledger.get_account(connection, user)]
            return CreditSummary(ledger.get_settings(connection), tuple(accounts))

        return await self.read(query)

    async def configure_credits(self, enabled: bool, price: int | None, payout: int | None) -> CreditSettings:
        """Enable or disable credits. None keeps a price."""

        def change(transaction: Transaction) -> CreditSettings:
            old = ledger.get_settings(transaction.connection)
            new = CreditSettings(
                enabled, old.price if price is None else price, old.payout if payout is None else payout
            )
            ledger.set_settings(transaction.connection, new)
            return new

        settings = await self.dispatcher.update(change)
        text = f"Credits are enabled: a task costs {settings.price}, and its node's owner earns {settings.payout}"
        self._events.record("credits-configured", text if enabled else "Credits are disabled")
        return settings

    async def grant_credits(self, user: str, amount: int, note: str, key: str = "") -> CreditAccount:
        """Add credits to the balance of a user, or withdraw them. A repeated idempotency `key` changes nothing."""
        is_member = self._events.state.get_role(user, time.time()) in (Role.USER, Role.ADMIN)

        def change(transaction: Transaction) -> tuple[bool, CreditAccount]:
            if not is_member and (user.startswith("@") or not ledger.list_accounts(transaction.connection, user)):
                raise RequestRejectedError(f"No user is named {user!r:.100}. The user must log in first.", 404)
            granted = ledger.grant(transaction.connection, user, amount, note, key)
            return granted, ledger.get_account(transaction.connection, user)

        granted, account = await self.dispatcher.update(change)
        if granted:
            self._events.record("credits-granted", f"{user} was granted {amount} credits", account=user, user=user)
        return account

    def check_available(self, user: str, spec: JobSpec) -> None:
        """Raise `RequestRejectedError` unless a node that is being shared now can run a job."""
        reasons, nodes = {}, self._nodes.refresh() if self._nodes.dirty else self._nodes.cached
        plan = placement.find_plan(spec, user, nodes, self._catalog)
        for node in nodes:
            if plan is not None and not plan.problem:
                break
            unavailable = next(iter(unschedulable_reasons(node, self._nodes.limits)), "")
            if not (reason := unavailable or placement.explain_exclusion(spec, user, node, self._catalog)):
                break
            reasons[node.name] = reason
        else:
            if plan is not None:
                raise RequestRejectedError(placement.describe_outage(plan), 503)
            self._check_satisfiable(user, spec)
            summary = placement.summarize_reasons(reasons) or "the mesh has no nodes"
            raise RequestRejectedError(f"No node can run {spec.command} now: {summary}. Try again later.", 503)
        if problem := placement.explain_quota(spec, get_quotas(self._events.state).get(user)):
            raise RequestRejectedError(problem, 422)

    def _check_satisfiable(self, user: str, spec: JobSpec) -> None:
        nodes = [node for node in self._nodes.get_all() if self._events.state.nodes[node.name].info is not None]
        problem = placement.explain_unsatisfiable(spec, user, nodes, self._nodes.rule_pools, self._catalog)
        if problem and spec.model is not None and spec.command in self._catalog.plans:
            refusal = f"The group that serves {spec.command} has a node that may not receive this job. {problem}"
            problem = "" if placement.find_plan(spec, user, nodes, self._catalog) else refusal
        if problem := problem or placement.explain_quota(spec, get_quotas(self._events.state).get(user)):
            raise RequestRejectedError(problem, 422)

    async def _find_missing(self, user: str, spec: JobSpec, digests: Iterable[str]) -> MissingFiles:
        files = []
        for count, digest in enumerate(digests, 1):
            if not self.files.contains(user, digest):
                files.append(digest)
            if count % 1000 == 0:
                await asyncio.sleep(0)
        wheels = [] if spec.environment is None else self._wheels.missing(user, spec.environment)
        return MissingFiles(tuple(files), tuple(package.sha256 for package in wheels))

    async def _check_sizes(self, user: str, request: JobRequest) -> None:
        """Nodes rely on the sizes of the inputs to stay within their disk limits."""
        sizes: dict[str, int] = {}
        for count, file in enumerate(request.iterate_inputs(), 1):
            if file.sha256 not in sizes:
                sizes[file.sha256] = self.files.get_size(user, file.sha256)
            if file.size != sizes[file.sha256]:
                raise InvalidJobError(
                    f"The input {file.path} has {sizes[file.sha256]:,} bytes, not {file.size:,}. Correct its size."
                )
            if count % 1000 == 0:
                await asyncio.sleep(0)

    async def _describe(self, user: str, job: str) -> JobInfo:
        if (found := await self.read(partial(queries.find_job, user=user, reference=job))) is None:
            raise RequestRejectedError(f"{job} was removed. Run `mesh jobs list`.", 404)
        return self._complete(found)

    def _complete(self, job: JobInfo, explain: bool = True) -> JobInfo:
        if job.finished_at is not None:
            return replace(job, expires_at=job.finished_at + self._retention)
        if explain and not job.counts.running and (active := self._queue.state.jobs.get(job.id)) is not None:
            is_new = time.time() - job.created_at < START_TIME
            reason = self.dispatcher.shares.explain_waiting(active, self._nodes.cached, self._nodes.limits, is_new)
            return replace(job, waiting_reason=reason)
        return job

    def _record(self, kind: str, text: str, job: str, user: str) -> None:
        self._events.record(kind, text, batch_job=job, user=user)
