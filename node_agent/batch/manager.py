"""Claims batch tasks for the slots that the driver has granted, runs them, and delivers their results."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from computemesh.exceptions import ComputeMeshError
from computemesh.models.batch import ExecutorKind, JobSpec
from computemesh.models.node import ALLOW_ALL_TASKS, BatchSupport, NodeInfo, TaskAllowlist
from computemesh.node_agent.batch.attempt import Attempt, CommandAttempt
from computemesh.node_agent.batch.files import InputCache
from computemesh.node_agent.batch.job import LocalJob, NodeServices
from computemesh.node_agent.batch.podman import explain_missing_programs
from computemesh.node_agent.inference.attempt import MemberAttempt, ModelAttempt
from computemesh.node_agent.inference.manager import ModelManager
from computemesh.placement.filters import allowlist_violation, container_violation
from computemesh.policy.model import Policy
from computemesh.protocol.base import Message
from computemesh.protocol.batch import (
    BATCH_CLUSTER_PREFIX,
    BatchCommand,
    ClaimTasks,
    EndLeases,
    Outcome,
    ResendOutput,
    StartTask,
    TaskFinished,
)
from computemesh.security.credentials import Identity

JOB_IDLE_TIMEOUT = 30.0
"""Seconds for which a job's environment and inputs are kept after its last task."""
DEVICE_VARIABLES = ("MESH_DEVICE", "GPUMESH_DEVICE")


@dataclass(frozen=True, slots=True)
class BatchHooks:
    """The other parts of the agent that batch tasks use."""

    send: Callable[[Message], bool]  # Returns False if the driver is not connected.
    get_info: Callable[[], NodeInfo]  # Returns the inventory under the current policy.
    get_identity: Callable[[], Identity]
    images: Path  # The directory for container images.
    models: Path  # The directory for language models.


class BatchAllocation:
    """One user's share of this node for batch tasks. Implements `SlotHolder`."""

    preempting = False
    """Batch tasks cannot migrate, so their preemption takes no time."""

    def __init__(self, user: str, manager: BatchManager) -> None:
        self.user, self.cluster, self._manager = user, BATCH_CLUSTER_PREFIX + user, manager
        self.granted = self.slots = 0
        self.attempts: dict[str, Attempt] = {}
        """By lease, oldest first."""

    @property
    def workload(self) -> str:
        """The job of the newest task. A user's next job starts with the shortest grace period again."""
        return next((attempt.task.job for attempt in reversed(self.attempts.values())), self.cluster)

    @property
    def busy_slots(self) -> int:
        """The slots of the running tasks."""
        return sum(attempt.task.slots for attempt in self.attempts.values())

    @property
    def occupied_slots(self) -> int:
        """`slots`, or more while tasks that started under a higher limit are running."""
        return max(self.slots, self.busy_slots)

    def set_slots(self, slots: int) -> None:
        """Limit the slots for new tasks. Running tasks continue."""
        previous, self.slots = self.slots, slots
        if slots < previous:
            self._manager.notify()

    def preempt(self) -> None:
        """Requeue the newest tasks until the others fit into the granted slots."""
        while self.busy_slots > self.granted:
            self._manager.interrupt([next(reversed(self.attempts))], "Its slot was given to other work.")


class BatchManager:
    """The batch tasks on this node. `on_change` is called when slots have become free."""

    def __init__(
        self, services: NodeServices, hooks: BatchHooks, models: ModelManager, on_change: Callable[[], None]
    ) -> None:
        self._services, self._hooks, self._models, self._on_change = services, hooks, models, on_change
        self.send = hooks.send
        self.allocations: dict[str, BatchAllocation] = {}
        """By user."""
        self._allowlist = ALLOW_ALL_TASKS
        self._accepting = False
        self._claim: dict[str, int] | None = None
        """The slots in the last `ClaimTasks` on this connection."""
        self._runs: dict[str, tuple[Attempt, asyncio.Task[None]]] = {}
        self._reports: dict[str, tuple[TaskFinished, bytes]] = {}
        """The reports that the driver has not acknowledged, each with the attempt's whole output, by lease."""
        self._jobs: dict[str, LocalJob] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}
        self._gpus: dict[str, Sequence[int]] = {}
        self._background: set[asyncio.Task[None]] = set()

    @property
    def attempts(self) -> list[Attempt]:
        """The running tasks of all users."""
        return [attempt for attempt, _ in self._runs.values()]

    @property
    def leases(self) -> tuple[str, ...]:
        """The leases to renew. A finished task keeps its lease until the driver has stored the result."""
        return *self._runs, *self._reports

    @property
    def is_empty(self) -> bool:
        """Whether no processes or files of batch tasks remain."""
        return not self._jobs and not self._background

    @property
    def timeout(self) -> float | None:
        """The owner's time limit in seconds."""
        return self._support.timeout

    @property
    def _support(self) -> BatchSupport:
        return self._hooks.get_info().batch or BatchSupport((), max_tasks=0)

    def notify(self) -> None:
        """Call `on_change` soon."""
        asyncio.get_running_loop().call_soon(self._on_change)

    def set_grants(self, slots: Mapping[str, int]) -> None:
        """Apply the slots that the driver has granted to each user."""
        for user in slots.keys() - self.allocations.keys():
            self.allocations[user] = BatchAllocation(user, self)
        for user, allocation in self.allocations.items():
            allocation.granted = slots.get(user, 0) if self._is_allowed(user) else 0

    def apply_policy(self, allowlist: TaskAllowlist) -> None:
        """Requeue the tasks of users that `allowlist` excludes."""
        self._allowlist = allowlist
        for user, allocation in self.allocations.items():
            if not self._is_allowed(user):
                allocation.granted = 0
                self.interrupt(allocation.attempts, "The node's policy no longer allows your tasks.")

    def update_claim(self, accepting: bool) -> None:
        """Ask the driver to fill the usable slots, or none of them unless `accepting`."""
        self._accepting = accepting
        self.allocations = {
            user: item for user, item in self.allocations.items() if item.granted or item.slots or item.attempts
        }
        claim = {user: item.slots for user, item in self.allocations.items() if item.slots and accepting}
        if claim != self._claim and self.send(ClaimTasks(slots=claim, leases=self.leases)):
            self._claim = claim

    def handle_connect(self) -> None:
        """Repeat the claim and the unacknowledged reports on a new connection."""
        self._claim = None
        self.update_claim(self._accepting)
        for report, _ in self._reports.values():
            self.send(report)

    def handle_message(self, message: BatchCommand) -> None:
        """Start or end leases, or send output again."""
        if isinstance(message, EndLeases):
            for lease in message.leases:
                self._reports.pop(lease, None)
                if lease in self._runs:
                    self._remove(lease).cancel()
        elif isinstance(message, ResendOutput):
            if message.lease in self._runs:
                self._runs[message.lease][0].sent = message.offset
            elif message.lease in self._reports:
                report, log = self._reports[message.lease]
                self._report(msgspec.structs.replace(report, log=log[message.offset :], offset=message.offset), log)
        elif self._has_room(message):
            self._start(message)
        else:
            self._on_change()  # The new claim must precede the report, or the driver would send the task again.
            error = b"The node's slots changed before the task started."
            self._report(TaskFinished(lease=message.lease, outcome=Outcome.INTERRUPTED, error=error))

    def interrupt(self, leases: Iterable[str], reason: str) -> None:
        """Kill tasks, and let the driver requeue them."""
        for lease in list(leases):
            attempt, _ = self._runs[lease]
            report = attempt.build_report(Outcome.INTERRUPTED, reason)
            self._remove(lease).cancel()
            self._report(report, bytes(attempt.log))

    def interrupt_models(self, reason: str, keep: Callable[[str], bool] = lambda model: False) -> None:
        """Requeue the model tasks, except those of the models that `keep` accepts."""
        tasks = [attempt.task for attempt in self.attempts]
        self.interrupt([task.lease for task in tasks if task.spec is not None and not keep(task.spec.command)], reason)

    async def close(self, reason: str) -> None:
        """Requeue all tasks, and wait until their processes and files are gone."""
        self.update_claim(accepting=False)
        self.interrupt(self._runs, reason)
        for job in list(self._jobs):
            self._close_job(job)
        if self._background:
            await asyncio.wait(self._background)

    def check_job(self, user: str, spec: JobSpec) -> None:
        """Raise a `ComputeMeshError` if the owner does not allow a job."""
        violation = allowlist_violation(self._allowlist, spec.requirement.pool, "process", user)
        if violation := violation or container_violation(self._support, spec.image, spec.network):
            raise ComputeMeshError(f"The node {violation}.")

    def assign_devices(self, lease: str, spec: JobSpec) -> dict[str, str]:
        """Return the environment variables that select a task's devices."""
        info = self._hooks.get_info()
        device = "cpu" if spec.image and not spec.requirement.gpu else info.device
        variables: dict[str, str] = dict.fromkeys(DEVICE_VARIABLES, device)
        if spec.requirement.gpu:
            suitable = [index for index, gpu in enumerate(info.gpus) if gpu.vram >= spec.requirement.vram]
            self._gpus[lease] = gpus = select_gpus(suitable, spec.requirement.gpu, self._gpus.values())
            variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, gpus))
        return variables

    def _is_allowed(self, user: str) -> bool:
        return self._allowlist.users is None or user in self._allowlist.users

    def _has_room(self, task: StartTask) -> bool:
        allocation, limit = self.allocations.get(task.user), self._support.max_tasks
        if task.plan:  # The member's task holds the slot.
            return self._accepting
        running = sum(not attempt.task.plan for attempt in self.attempts)
        if allocation is None or not self._accepting or (limit is not None and running >= limit):
            return False
        return allocation.busy_slots + task.slots <= allocation.slots

    def _start(self, task: StartTask) -> None:
        try:
            if task.spec is None:
                attempt: Attempt = CommandAttempt(task, self._open_job(task), self)
            else:
                kind = MemberAttempt if task.spec.executor is ExecutorKind.MEMBER else ModelAttempt
                attempt = kind(task, task.spec, self._models, self)
        except OSError as error:
            self._report(TaskFinished(lease=task.lease, outcome=Outcome.REJECTED, error=str(error).encode()))
            return
        self.allocations.setdefault(task.user, BatchAllocation(task.user, self)).attempts[task.lease] = attempt
        self._runs[task.lease] = attempt, self._spawn(self._run(attempt))

    def _open_job(self, task: StartTask) -> LocalJob:
        if (timer := self._idle_timers.pop(task.job, None)) is not None:
            timer.cancel()
        if task.job not in self._jobs:
            for other in self._jobs.values():
                other.retire_idle_runners()
            self._jobs[task.job] = LocalJob(task.job, task.user, self._services, self._list_input_caches)
        return self._jobs[task.job]

    async def _run(self, attempt: Attempt) -> None:
        report = await attempt.run()
        if report.lease in self._runs:
            self._remove(report.lease)
            self._report(report, bytes(attempt.log))

    def _report(self, report: TaskFinished, log: bytes = b"") -> None:
        self._reports[report.lease] = report, log
        self.send(report)

    def _remove(self, lease: str) -> asyncio.Task[None]:
        attempt, run = self._runs.pop(lease)
        allocation, job = self.allocations[attempt.task.user], self._jobs.get(attempt.task.job)
        if allocation.busy_slots > allocation.slots:
            self.notify()
        del allocation.attempts[lease]
        self._gpus.pop(lease, None)
        if job is not None and all(other.task.job != job.id for other in self.attempts):
            delay = 0.0 if job.broken else JOB_IDLE_TIMEOUT
            self._idle_timers[job.id] = asyncio.get_running_loop().call_later(delay, self._close_job, job.id)
        return run

    def _close_job(self, job: str) -> None:
        self._idle_timers.pop(job).cancel()
        self._spawn(self._jobs.pop(job).close())

    def _spawn(self, coroutine: Coroutine[object, object, None]) -> asyncio.Task[None]:
        self._background.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._background.discard)
        return task

    def _list_input_caches(self) -> list[InputCache]:
        return [job.inputs for job in self._jobs.values()]


def describe_support(policy: Policy) -> BatchSupport:
    """Return the batch tasks that this node runs under `policy`."""
    max_tasks = None if policy.max_batch_tasks == math.inf else int(policy.max_batch_tasks)
    timeout = None if policy.batch_timeout == math.inf else policy.batch_timeout
    images = tuple(sorted(policy.images)) if policy.images and not explain_missing_programs() else ()
    return BatchSupport(tuple(map(str, ExecutorKind)), max_tasks, timeout, images, policy.container_network)


def select_gpus(suitable: Sequence[int], count: float, assigned: Iterable[Sequence[int]]) -> list[int]:
    """Return the `count` suitable GPUs, rounded up, that the fewest other tasks use.

    Examples
    --------
    >>> select_gpus([0, 1, 2], 0.5, assigned=[[0], [1], [0]])
    [2]
    """
    users = Counter(gpu for gpus in assigned for gpu in gpus)
    return sorted(sorted(suitable, key=users.__getitem__)[: math.ceil(count)])
