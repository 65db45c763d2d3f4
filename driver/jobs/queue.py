"""The durable queue of batch jobs. Each change of a task is committed together with its credit transfers."""

from __future__ import annotations

import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property

import msgspec
import sqlalchemy as sa

from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs.model import ActiveJob, Lease, Payment
from computemesh.driver.jobs.model_usage import record_usage
from computemesh.driver.jobs.queries import decode_files, get_counts
from computemesh.driver.state.schema import job_files, job_logs, job_tasks, jobs
from computemesh.driver.state.store import StateStore, insert_missing
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import CancelSummary, ExecutorKind, JobFile, JobRequest, JobSpec, TaskCounts, TaskState
from computemesh.models.credits import CreditSettings
from computemesh.models.inference import REQUEST_KIND, Answer, ModelUsage
from computemesh.protocol.batch import Outcome, StartTask, TaskFinished
from computemesh.storage.content import hash_content
from computemesh.utils.formatting import format_size

MAX_ACTIVE_JOBS = 1000
"""Unfinished jobs of one user."""
MAX_JOB_LOG_SIZE = 100 * 10**6
ROW_SIZE = 200
"""Bytes that each task and each log entry counts for, in addition to its text."""
SHORT_ERROR_LENGTH = 300
"""Characters of a task's error that are stored even if its user has no room left."""
INSERT_BATCH_SIZE = 5000
_UNFINISHED = (TaskState.PENDING, TaskState.RUNNING)
_UNCOUNTED = (Outcome.INTERRUPTED, Outcome.REJECTED, Outcome.DENIED)
"""The outcomes that use none of a task's attempts."""
_RETRIABLE = (TaskState.FAILED, TaskState.CANCELLED)

# These statements run for every task. Building one takes longer than running it.
_tasks = job_tasks.c
_IS_TASK = (_tasks.job == sa.bindparam("job_id"), _tasks.position == sa.bindparam("task"))
_SELECT_TASK = sa.select(_tasks.attempts, _tasks.price, _tasks.payout).where(*_IS_TASK)
_UPDATE_TASK = sa.update(job_tasks).where(*_IS_TASK)
_UPDATE_JOB = (
    sa.update(jobs).where(jobs.c.id == sa.bindparam("job_id")).values(size=jobs.c.size + sa.bindparam("added"))
)
_INSERT_LOG = job_logs.insert()
_IS_PENDING = (_tasks.job == sa.bindparam("job_id"), _tasks.state == TaskState.PENDING)
# PostgreSQL has no statistics for a new job. With `max` or an equal cost, it would read all of the job's tasks.
_IS_AFFORDABLE = (*_IS_PENDING, _tasks.cost <= sa.bindparam("max_cost"))
_SELECT_COST = sa.select(_tasks.cost).where(*_IS_AFFORDABLE).order_by(_tasks.cost.desc()).limit(1)
_SELECT_NEXT = (
    sa.select(_tasks.position, _tasks.cost, _tasks.attempts, _tasks.payload, _tasks.inputs)
    .where(*_IS_AFFORDABLE, _tasks.cost >= _SELECT_COST.correlate(None).scalar_subquery())
    .order_by(_tasks.cost, _tasks.position)
    .limit(1)
)
_SELECT_COSTS = sa.select(
    *(
        sa.select(_tasks.cost).where(*_IS_PENDING).order_by(order).limit(1).scalar_subquery()
        for order in (_tasks.cost.asc(), _tasks.cost.desc())
    )
)


@dataclass
class QueueState:
    """The unfinished jobs and their leases, by ID. Interactive jobs and members come first, then the oldest."""

    jobs: dict[str, ActiveJob] = field(default_factory=dict)
    leases: dict[str, Lease] = field(default_factory=dict)
    sizes: Counter[str] = field(default_factory=Counter)
    """By user, the bytes of all stored payloads, results and logs."""
    turns: dict[tuple[str, str], float] = field(default_factory=dict)
    """By model and user, when a group last got a request, in seconds since the epoch. Not stored."""

    @cached_property
    def leases_by_node(self) -> Mapping[str, Sequence[Lease]]:
        """An index of `leases`. Use it only for a committed state."""
        index = defaultdict(list)
        for lease in self.leases.values():
            index[lease.node].append(lease)
        return index

    def copy(self) -> QueueState:
        """Return a copy that can be changed independently."""
        return QueueState(dict(self.jobs), dict(self.leases), self.sizes.copy(), dict(self.turns))


class JobQueue:
    """Stores jobs and their tasks. `transaction` is thread-safe.

    Parameters
    ----------
    store : StateStore
    size_limit : int
        Bytes of payloads, results and logs that each user may store.

    Attributes
    ----------
    state : QueueState
        The committed state. A transaction replaces the object and never changes it, so any thread can read it.

    Examples
    --------
    >>> with queue.transaction() as transaction:  # doctest: +SKIP
    ...     job = transaction.submit("ada", request, validate_request(request))
    ...     task = transaction.claim(job, "desk")
    """

    def __init__(self, store: StateStore, size_limit: int) -> None:
        self.store, self._size_limit = store, size_limit
        self._lock = threading.Lock()
        self.state = QueueState()
        with store.read() as connection:
            for row in connection.execute(sa.select(jobs.c.id).where(jobs.c.finished_at.is_(None))).all():
                self.state.jobs[row.id] = _load_job(connection, row.id)
                self.state.leases |= _load_leases(connection, row.id)
            sizes = sa.select(jobs.c.user, sa.func.sum(jobs.c.size)).group_by(jobs.c.user)
            self.state.sizes.update({user: int(size) for user, size in connection.execute(sizes)})
        self.state.jobs = _sort_jobs(self.state.jobs)

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """Commit all changes of the block together, or none if the block raises."""
        with self._lock:
            with self.store.write() as connection:
                transaction = Transaction(connection, self.state.copy(), self._size_limit)
                yield transaction
                transaction.flush()
            self.state = transaction.state


class Transaction:
    """The operations of `JobQueue`. Methods raise `RequestRejectedError` if they refuse a user's request."""

    def __init__(self, connection: sa.Connection, state: QueueState, size_limit: int) -> None:
        self.connection, self.state, self._size_limit = connection, state, size_limit
        self.finished: list[ActiveJob] = []
        """The jobs that this transaction has finished. It is complete after the commit."""
        self._added: Counter[str] = Counter()
        """The changed jobs, with the bytes that were added to each."""

    def find_duplicate(self, user: str, request: JobRequest) -> str | None:
        """Return the ID of the job that was submitted with the request's idempotency key, if there is one."""
        key = request.idempotency_key
        query = sa.select(jobs.c.id, jobs.c.digest).where(jobs.c.user == user, jobs.c.idempotency_key == key)
        if not key or (row := self.connection.execute(query).first()) is None:
            return None
        if row.digest != _hash_request(request):
            raise RequestRejectedError(
                f"The idempotency key {key!r} belongs to {row.id}, which has other payloads, files or options. "
                "Use another key.",
                409,
            )
        return str(row.id)

    def check_admission(self, user: str, request: JobRequest, free: bool = False) -> int:
        """Check the user's limits and balance without changing anything. Return the bytes that the job needs."""
        self._check_active_jobs(user)
        size = len(msgspec.json.encode(request.spec)) + sum(
            ROW_SIZE + len(task.payload) + len(_encode_files(task.inputs)) for task in request.tasks
        )
        if problem := self._explain_lack_of_room(user, size):
            raise RequestRejectedError(problem, 413)
        ledger.quote(self.connection, user, 0 if free else len(request.tasks))
        return size

    def submit(self, user: str, request: JobRequest, costs: Sequence[float], free: bool = False) -> str:
        """Store a validated job, reserve its price and return its ID. A duplicate returns the existing job's ID."""
        if (duplicate := self.find_duplicate(user, request)) is not None:
            return duplicate
        size, job, spec = self.check_admission(user, request, free), f"job-{secrets.token_hex(5)}", request.spec
        prices = CreditSettings(price=0, payout=0) if free else ledger.reserve(self.connection, user, job, len(costs))
        row = {
            "id": job,
            "user": user,
            "name": request.name,
            "kind": REQUEST_KIND if spec.interactive else spec.executor,
            "description": request.description,
            "idempotency_key": request.idempotency_key or None,
            "digest": _hash_request(request) if request.idempotency_key else "",
            "created_at": time.time(),
            "mixed_costs": min(costs) < max(costs),
            "spec": msgspec.json.encode(spec).decode(),
            **asdict(TaskCounts(pending=len(costs))),
        }
        self.connection.execute(jobs.insert(), row)
        insert = job_tasks.insert().values(job=job, state=TaskState.PENDING, price=prices.price, payout=prices.payout)
        for start in range(0, len(costs), INSERT_BATCH_SIZE):
            rows = [
                {
                    "position": index,
                    "cost": costs[index],
                    "payload": bytes(task.payload).decode(),
                    "inputs": _encode_files(task.inputs),
                }
                for index, task in enumerate(request.tasks[start : start + INSERT_BATCH_SIZE], start)
            ]
            self.connection.execute(insert, rows)
        self._keep_files(job, request.iterate_inputs())
        self._save(_load_job(self.connection, job), size)
        if _is_urgent(spec):
            self.state.jobs = _sort_jobs(self.state.jobs)
        return job

    def get_cost_range(self, job: str) -> tuple[float, float]:
        """Return the lowest and the highest cost of a job's pending tasks. There must be at least one."""
        lowest, highest = self.connection.execute(_SELECT_COSTS, {"job_id": job}).one()
        return lowest, highest

    def claim(self, job_id: str, node: str, max_cost: float = float("inf"), plan: str = "") -> StartTask | None:
        """Lease the most costly pending task up to `max_cost` to a node. Among equal costs, the first one is taken."""
        row = self.connection.execute(_SELECT_NEXT, {"job_id": job_id, "max_cost": max_cost}).first()
        if row is None:
            return None
        job = self.state.jobs[job_id]
        lease = Lease(secrets.token_hex(12), job_id, row.position, node, row.cost, time.time(), plan)
        values = {"lease": lease.id, "node": node, "started_at": lease.started_at, "plan": plan, "log_offset": 0}
        self._update_task(lease, state=TaskState.RUNNING, **values)
        self.state.leases[lease.id] = lease
        if plan:
            self.state.turns[job.spec.command, job.user] = lease.started_at
        counts = _move(job.counts, TaskState.PENDING, TaskState.RUNNING)
        self._save(replace(job, counts=counts, pending_cost=job.pending_cost - row.cost))
        return StartTask(
            lease=lease.id,
            job=job_id,
            user=job.user,
            index=row.position,
            attempt=row.attempts + 1,
            slots=0 if plan else job.spec.slots,
            payload=row.payload,
            inputs=decode_files(row.inputs),
            spec=job.spec if job.spec.executor in (ExecutorKind.MODEL, ExecutorKind.MEMBER) else None,
            plan=plan,
        )

    def pay_in_advance(self, job_id: str, owner: str) -> None:
        """Pay for the only task of an unfinished job. Its end then neither charges nor refunds anything."""
        key = {"job_id": job_id, "task": 0}
        task = self.connection.execute(_SELECT_TASK, key).one()
        ledger.pay(self.connection, self.state.jobs[job_id].user, job_id, 0, task.price, task.payout, owner)
        self.connection.execute(_UPDATE_TASK, {**key, "price": 0, "payout": 0})

    def append_log(self, node: str, lease_id: str, text: str) -> None:
        """Store output of a running task. Do nothing unless `node` holds the lease."""
        lease = self.state.leases.get(lease_id)
        if lease is None or lease.node != node or not text:
            return
        job, size = self.state.jobs[lease.job], ROW_SIZE + len(text.encode())
        if job.log_size >= MAX_JOB_LOG_SIZE:
            return
        log_size = job.log_size + size
        if log_size >= MAX_JOB_LOG_SIZE or self._explain_lack_of_room(job.user, size):
            text = "[The job's logs have reached their size limit. Further output is discarded.]\n"
            size, log_size = ROW_SIZE, MAX_JOB_LOG_SIZE
        entry = {"job": job.id, "position": lease.index, "node": node, "text": text.replace("\0", "\ufffd")}
        self.connection.execute(_INSERT_LOG, entry)
        self._save(replace(job, log_size=log_size), size)

    def set_log_offset(self, lease: Lease, offset: int) -> None:
        """Store how many bytes of an attempt's output were appended. The next leader asks the agent for the rest."""
        self._update_task(lease, log_offset=offset)
        self.state.leases[lease.id] = replace(lease, log_offset=offset)

    def finish(self, node: str, report: TaskFinished, owner: str, speed: float = 1.0) -> bool:
        """End a lease, and finish or requeue its task. Return False, and do nothing, unless `node` holds the lease.

        Parameters
        ----------
        report
            A report whose texts and files the caller has validated. Its `log` is ignored.
        owner
            The account that earns the payout.
        speed
            The node's relative speed.
        """
        lease = self.state.leases.get(report.lease)
        if lease is None or lease.node != node:
            return False
        if self.state.jobs[lease.job].spec.executor is ExecutorKind.MEMBER:  # It cannot run again without its group.
            report = TaskFinished(lease=lease.id, outcome=Outcome.FAILED, error=report.error)
        user, outputs = self.state.jobs[lease.job].user, _encode_files(report.outputs)
        size = len(report.result) + len(outputs)
        if size and (problem := self._explain_lack_of_room(user, size)):
            error = f"The result was discarded. {problem}".encode()
            report, outputs, size = TaskFinished(lease=lease.id, outcome=Outcome.FAILED, error=error), "", 0
        task = self.connection.execute(_SELECT_TASK, {"job_id": lease.job, "task": lease.index}).one()
        state = decide_state(report.outcome, task.attempts, self.state.jobs[lease.job].spec.retries)
        error_text = report.error.decode(errors="replace").replace("\0", "\ufffd")
        if len(error_text) > SHORT_ERROR_LENGTH and self._explain_lack_of_room(user, size + len(error_text)):
            error_text = error_text[:SHORT_ERROR_LENGTH] + "…"
        if notice := _describe_end(report.outcome, state, task.attempts + 1, error_text):
            self.append_log(node, lease.id, notice)
        if report.outcome in _UNCOUNTED:
            self._update_task(lease, state=state, lease=None, node="", started_at=None)
        else:
            values = {"result": report.result.decode(), "error": error_text, "outputs": outputs}
            self._update_task(
                lease, state=state, lease=None, attempts=task.attempts + 1, seconds=report.seconds, **values
            )
            self._keep_files(lease.job, report.outputs)
        del self.state.leases[lease.id]
        job = self.state.jobs[lease.job]
        if state is TaskState.SUCCEEDED:
            job = replace(job, seconds_per_unit=report.seconds * speed / lease.cost)
            if job.spec.interactive:
                job = replace(job, payments=(*job.payments, Payment(lease.index, task.price, task.payout, owner)))
            else:
                ledger.pay(self.connection, user, job.id, lease.index, task.price, task.payout, owner)
        elif state is TaskState.FAILED:
            ledger.refund(self.connection, user, job.id, lease.index, task.price)
        else:
            job = replace(job, pending_cost=job.pending_cost + lease.cost)
        self._save(replace(job, counts=_move(job.counts, TaskState.RUNNING, state)), size + len(error_text))
        if job.spec.model is not None and state.finished:
            record_usage(self.connection, _measure_usage(job, node, report))
        if report.outcome is Outcome.DENIED or (job.spec.interactive and state is TaskState.FAILED):
            self.cancel(job.id, error_text or f"The task failed on {node}.")
        return True

    def cancel(self, job_id: str, error: str = "") -> CancelSummary:
        """Cancel and refund a job's unfinished tasks. With an `error`, they fail instead."""
        if (job := self.state.jobs.get(job_id)) is None:
            return CancelSummary(0, 0, get_counts(self._get_row(job_id)).finished)
        state, before = TaskState.FAILED if error else TaskState.CANCELLED, job.counts
        unfinished = (_tasks.job == job_id, _tasks.state.in_(_UNFINISHED))
        reserved = self.connection.execute(sa.select(sa.func.sum(_tasks.price)).where(*unfinished)).scalar()
        ledger.refund(self.connection, job.user, job_id, None, int(reserved or 0))
        # The job holds the error. A copy for each task could take gigabytes.
        self.connection.execute(sa.update(job_tasks).where(*unfinished).values(state=state, lease=None))
        self.connection.execute(sa.update(jobs).where(jobs.c.id == job_id).values(error=error))
        self.state.leases = {key: lease for key, lease in self.state.leases.items() if lease.job != job_id}
        counts = _move(
            _move(before, TaskState.PENDING, state, before.pending), TaskState.RUNNING, state, before.running
        )
        self._save(replace(job, counts=counts, pending_cost=0.0))
        if job.spec.model is not None and (failed := counts.failed - before.failed):
            record_usage(self.connection, ModelUsage(job.spec.command, job.user, failed=failed))
        return CancelSummary(before.pending, before.running, before.finished)

    def retry(self, job_id: str) -> int:
        """Requeue a job's failed and cancelled tasks with new attempts at the current price. Return their number."""
        self.flush()
        row = self._get_row(job_id)
        counts = get_counts(row)
        if not (count := counts.failed + counts.cancelled):
            return 0
        if job_id not in self.state.jobs:
            self._check_active_jobs(row.user)
        prices = ledger.reserve(self.connection, row.user, job_id, count)
        values = {"state": TaskState.PENDING, "attempts": 0, "error": "", "outputs": "", "node": ""}
        self.connection.execute(
            sa.update(job_tasks)
            .where(_tasks.job == job_id, _tasks.state.in_(_RETRIABLE))
            .values(price=prices.price, payout=prices.payout, started_at=None, seconds=None, **values)
        )
        self.connection.execute(sa.update(jobs).where(jobs.c.id == job_id).values(error=""))
        counts = replace(counts, pending=counts.pending + count, failed=0, cancelled=0)
        self._save(replace(_load_job(self.connection, job_id), counts=counts))
        self.state.jobs = _sort_jobs(self.state.jobs)
        return count

    def remove(self, job_id: str) -> None:
        """Delete a finished job with its results and logs. The ledger keeps its transfers."""
        self.flush()
        if job_id in self.state.jobs:
            raise RequestRejectedError(f"{job_id} has not finished. Cancel it first.", 409)
        row = self._get_row(job_id)
        for table in (job_tasks, job_logs, job_files):
            self.connection.execute(sa.delete(table).where(table.c.job == job_id))
        self.connection.execute(sa.delete(jobs).where(jobs.c.id == job_id))
        self.state.sizes[row.user] -= row.size

    def flush(self) -> None:
        """Write the totals of the changed jobs."""
        for job_id, added in self._added.items():
            job = self.state.jobs[job_id]
            finished_at = time.time() if job.counts.state.finished else None
            values = {"job_id": job_id, "added": added, "log_size": job.log_size, "finished_at": finished_at}
            self.connection.execute(_UPDATE_JOB, values | asdict(job.counts))
            if finished_at is not None:
                self.finished.append(self.state.jobs.pop(job_id))
                if job.spec.interactive:
                    self._settle(job)
        self._added.clear()

    def _settle(self, job: ActiveJob) -> None:
        """Pay for the succeeded tasks of an interactive job. Refund them if its client gets no answer."""
        if job.counts.state is TaskState.SUCCEEDED:
            for item in job.payments:
                ledger.pay(self.connection, job.user, job.id, item.task, item.price, item.payout, item.owner)
        elif job.counts.succeeded:
            query = sa.select(sa.func.sum(_tasks.price)).where(
                _tasks.job == job.id, _tasks.state == TaskState.SUCCEEDED
            )
            ledger.refund(self.connection, job.user, job.id, None, int(self.connection.execute(query).scalar() or 0))

    def _save(self, job: ActiveJob, added: int = 0) -> None:
        self.state.jobs[job.id] = job
        self._added[job.id] += added
        self.state.sizes[job.user] += added

    def _update_task(self, task: Lease, /, **values: object) -> None:
        self.connection.execute(_UPDATE_TASK, {"job_id": task.job, "task": task.index, **values})

    def _get_row(self, job_id: str) -> sa.Row[tuple[object, ...]]:
        if (row := self.connection.execute(sa.select(jobs).where(jobs.c.id == job_id)).first()) is None:
            raise RequestRejectedError(f"{job_id} was removed. Run `mesh jobs list`.", 404)
        return row

    def _keep_files(self, job: str, files: Iterable[JobFile]) -> None:
        digests = {file.sha256 for file in files}
        insert_missing(self.connection, job_files, [{"job": job, "sha256": digest} for digest in digests])

    def _check_active_jobs(self, user: str) -> None:
        if sum(job.user == user for job in self.state.jobs.values()) >= MAX_ACTIVE_JOBS:
            raise RequestRejectedError(
                f"You have {MAX_ACTIVE_JOBS} unfinished jobs, which is the limit. Put more payloads in each job.", 429
            )

    def _explain_lack_of_room(self, user: str, size: int) -> str:
        if (needed := self.state.sizes[user] + size) <= self._size_limit:
            return ""
        return (
            f"Your payloads, results and logs need {format_size(needed)}, but the limit is "
            f"{format_size(self._size_limit)}. Delete finished jobs with `mesh jobs remove`, or ask an administrator "
            "to raise computemesh.jobs.record-limit."
        )


def decide_state(outcome: Outcome, attempts: int, retries: int) -> TaskState:
    """Return a task's state after an attempt. `attempts` is the number of earlier failed attempts.

    Examples
    --------
    >>> [str(decide_state(Outcome.FAILED, attempts, retries=2)) for attempts in range(3)]
    ['pending', 'pending', 'failed']
    """
    if outcome is Outcome.SUCCEEDED:
        return TaskState.SUCCEEDED
    counted = outcome in (Outcome.FAILED, Outcome.OWNER_TIMEOUT)
    return TaskState.FAILED if outcome is Outcome.INVALID or (counted and attempts >= retries) else TaskState.PENDING


def _measure_usage(job: ActiveJob, node: str, report: TaskFinished) -> ModelUsage:
    if report.outcome is not Outcome.SUCCEEDED:
        return ModelUsage(job.spec.command, job.user, node, failed=1)
    answer = msgspec.json.decode(report.result, type=Answer)
    counts = (answer.prompt_tokens, answer.completion_tokens, answer.generation_seconds)
    return ModelUsage(job.spec.command, job.user, node, 1, 0, *counts)


def _describe_end(outcome: Outcome, state: TaskState, attempt: int, error: str) -> str:
    reason = error.partition("\n")[0]
    if outcome in (Outcome.SUCCEEDED, Outcome.DENIED):
        return ""
    if outcome in (Outcome.INTERRUPTED, Outcome.REJECTED):
        return f"[The task was requeued. {reason}]\n"
    return f"[Attempt {attempt} failed{' and is retried' if state is TaskState.PENDING else ''}. {reason}]\n"


def _move(counts: TaskCounts, source: TaskState, destination: TaskState, number: int = 1) -> TaskCounts:
    changes = {source.value: getattr(counts, source) - number, destination.value: getattr(counts, destination) + number}
    return replace(counts, **changes)


def _hash_request(request: JobRequest) -> str:
    spec = msgspec.structs.replace(request.spec, model=None)  # The driver adds these settings.
    return hash_content(msgspec.json.encode((request.name, spec, request.tasks), order="deterministic"))


def _encode_files(files: Sequence[JobFile]) -> str:
    return msgspec.json.encode(files).decode() if files else ""


def _is_urgent(spec: JobSpec) -> bool:
    return spec.interactive or spec.executor is ExecutorKind.MEMBER


def _sort_jobs(active: Mapping[str, ActiveJob]) -> dict[str, ActiveJob]:
    return {job.id: job for job in sorted(active.values(), key=lambda job: (not _is_urgent(job.spec), job.number))}


def _load_job(connection: sa.Connection, job_id: str) -> ActiveJob:
    row = connection.execute(sa.select(jobs).where(jobs.c.id == job_id)).one()
    cost = connection.execute(sa.select(sa.func.sum(_tasks.cost)).where(*_IS_PENDING), {"job_id": job_id}).scalar()
    spec = msgspec.json.decode(row.spec, type=JobSpec)
    return ActiveJob(job_id, row.number, row.user, spec, get_counts(row), cost or 0.0, row.mixed_costs, row.log_size)


def _load_leases(connection: sa.Connection, job_id: str) -> dict[str, Lease]:
    columns = (_tasks.lease, _tasks.job, _tasks.position, _tasks.node, _tasks.cost, _tasks.started_at, _tasks.plan)
    query = sa.select(*columns, _tasks.log_offset).where(_tasks.job == job_id, _tasks.state == TaskState.RUNNING)
    return {row.lease: Lease(*row) for row in connection.execute(query)}
