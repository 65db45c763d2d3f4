"""Messages about batch tasks, between an agent and the driver.

A *lease* is a node's exclusive right to run one attempt of a task. Heartbeats renew it. The driver accepts logs, files
and a result only from the holder of a task's current lease.

Text from tasks has the type `bytes`, which JSON encodes as Base64. The limit on the number of values in a message
would otherwise count the text's commas.
"""

from __future__ import annotations

from enum import StrEnum

from computemesh.models.batch import JobFile, JobSpec
from computemesh.protocol.base import Message

BATCH_CLUSTER_PREFIX = "batch:"
"""Precedes a user's name where the user's batch tasks take the place of a cluster."""
NO_LEASE_STATUS = 409
"""The HTTP status with which the driver refuses a node that holds no lease of a job."""


class Outcome(StrEnum):
    """How an attempt ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"  # Uses one of the task's attempts.
    OWNER_TIMEOUT = "owner-timeout"  # Like FAILED. The limit of the node's owner was lower than the job's.
    INTERRUPTED = "interrupted"  # The task was preempted or evicted, or its lease expired. It is requeued.
    REJECTED = "rejected"  # The node cannot run this job. The task is requeued for other nodes.
    INVALID = "invalid"  # The payload cannot succeed on any node. The task fails without a retry.
    DENIED = "denied"  # The owner's allowlist excludes the job's model. The whole job fails.


class ClaimTasks(Message, frozen=True, kw_only=True, tag="claim-tasks"):
    """Ask for tasks. The request stays in effect until the next one, or until the connection closes.

    The first request on a connection also ends the node's leases that are missing from `leases`.
    """

    slots: dict[str, int]
    """By user, the slots that all of the node's leases may occupy."""
    leases: tuple[str, ...] = ()


class TaskOutput(Message, frozen=True, kw_only=True, tag="task-output"):
    """New output of a running task, in UTF-8."""

    lease: str
    log: bytes
    offset: int | None = None
    """The bytes of this attempt's output before `log`. None appends `log` to the output that has arrived."""


class TaskText(Message, frozen=True, kw_only=True, tag="task-text"):
    """A part of a model's answer, in UTF-8. The driver passes it to the waiting client and does not store it."""

    lease: str
    offset: int
    """The number of characters that this attempt has generated before."""
    text: bytes


class TaskFinished(Message, frozen=True, kw_only=True, tag="task-finished"):
    """The end of an attempt. The agent repeats this on each new connection until it gets `EndLeases`."""

    lease: str
    outcome: Outcome
    result: bytes = b""
    """JSON text."""
    error: bytes = b""
    log: bytes = b""
    """The output since the last `TaskOutput`."""
    seconds: float = 0.0
    outputs: tuple[JobFile, ...] = ()
    offset: int | None = None
    """See `TaskOutput`."""


class StartTask(Message, frozen=True, kw_only=True, tag="start-task"):
    """Grant a lease. The agent gets the job's `JobSpec` and files from ``/v1/jobs/JOB``."""

    lease: str
    job: str
    user: str
    index: int
    attempt: int
    """Counts from 1."""
    slots: int
    payload: str
    inputs: tuple[JobFile, ...] = ()
    spec: JobSpec | None = None
    """The settings of a model job, which are small. A request for them would delay the first token."""
    plan: str = ""
    """The plan whose group answers this request. The members hold the slots, so `slots` is 0."""


class EndLeases(Message, frozen=True, kw_only=True, tag="end-leases"):
    """These leases have ended. The agent kills their tasks, and discards their results."""

    leases: tuple[str, ...]


class ResendOutput(Message, frozen=True, kw_only=True, tag="resend-output"):
    """The driver has ignored a message, because it has only the first `offset` bytes of the attempt's output.

    The agent sends the rest, in its `TaskFinished` if the attempt has ended.
    """

    lease: str
    offset: int


BatchReport = ClaimTasks | TaskOutput | TaskText | TaskFinished
BatchCommand = StartTask | EndLeases | ResendOutput
