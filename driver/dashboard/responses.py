"""Types and limits of the schedulers' responses. A scheduler runs user code, so every response is validated.

The models have no ``user`` or ``cluster`` field, and unknown fields are dropped. The driver adds both with `stamp`.
Times are in seconds and memory is in bytes.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Protocol, TypeVar

import msgspec
from msgspec import Meta, Struct, field

from computemesh.exceptions import RequestRejectedError

T = TypeVar("T")

MAX_POLLED_SIZE = 2**19
"""Bytes in a response that the feed requests every second."""
MAX_RESPONSE_SIZE = 8 * 2**20
MAX_ROWS = 200
# The first group matches an escaped backslash, so that the text after it is not read as an escape sequence.
_CONTROL_CHARACTERS = re.compile(rb"(\\\\)|\\[bfr]|\\u00[01][0-9a-f]|\xc2[\x80-\x9f]")

Count = Annotated[int, Meta(ge=0, le=10**9)]
Number = Annotated[float, Meta(ge=-1e15, le=1e15)]
Difference = Annotated[int, Meta(ge=-(10**9), le=10**9)]
Size = Annotated[int, Meta(ge=0, le=2**60)]
Timestamp = Annotated[float, Meta(ge=0, le=1e11)]  # Browsers and `datetime` fail on dates far outside this range.
Rows = Annotated[list[T], Meta(max_length=MAX_ROWS)]


class TaskTotals(Struct):
    """The response to ``running``."""

    running: dict[str, Count]
    """By node name."""
    waiting: Count


class StateCounts(Struct):
    """The tasks of a job or stage, by state. A count can be briefly negative while the scheduler recounts."""

    waiting: Difference
    running: Difference
    done: Difference
    failed: Difference
    cancelled: Difference


class Stage(Struct):
    """The part of a job in one Dask task group."""

    id: str
    name: str
    tasks: StateCounts
    median: Number
    p95: Number
    result_bytes: Size
    memory: Size
    cpu: Number | None
    nodes: Count
    retries: Count
    duplicates: Count
    dependencies: Rows[str]


class Job(Struct):
    """The tasks that one notebook cell has submitted."""

    id: str
    start_time: Timestamp
    expires: Timestamp | None
    tasks: StateCounts
    stages: Rows[Stage]
    omitted: Count
    seconds: Number = 0.0


class Jobs(Struct):
    """The response to ``stages``."""

    jobs: Rows[Job]
    omitted: Count


class NamedJob(Struct):
    """A named job of the SDK, with its tasks by state. This is also the response to ``cancel-named-job``."""

    name: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\Z")]
    title: Annotated[str, Meta(max_length=200)]
    created_at: Timestamp
    expires_at: Timestamp
    pending: Count
    running: Count
    succeeded: Count
    failed: Count
    cancelled: Count


class NamedJobs(Struct):
    """The response to ``named-jobs``."""

    jobs: Rows[NamedJob]
    omitted: Count
    restoring: bool = False


class TaskLocation(Struct):
    """The response to an action on a task."""

    key: str
    node: str


class RunningTask(TaskLocation):
    """A task that a worker is executing."""

    name: str
    seconds: Number
    isolated: bool
    """Whether the task has its own process."""
    migratable: bool
    progress: Number | None


class RunningTasks(Struct):
    """The response to ``running-tasks``."""

    tasks: Rows[RunningTask]
    omitted: Count


class Placement(TaskLocation):
    """The assignment of a task to a node."""

    prefix: str
    time: Timestamp


class Placements(Struct):
    """The response to ``placements``."""

    placements: list[Placement]


class Failure(Placement):
    """A failed attempt."""

    cause: str
    seconds: Number
    recovery_node: str = ""
    recovery_delay: Number = 0.0
    recovery: str = ""
    runtime: Number = 0.0
    run: Annotated[int, Meta(ge=-1, le=2**60)] = -1


class Failures(Struct):
    """The response to ``failures``."""

    failures: list[Failure]


class GroupedFailure(Failure):
    """A failed attempt with the text of its exception, if it raised one."""

    message: str = ""


class FailureGroup(Struct):
    """Failed attempts with the same job, task name, cause and origin."""

    job: str
    location: str
    source: str
    count: Count
    nodes: Rows[str]
    node_count: Count
    seconds: Number
    attempts: Annotated[list[GroupedFailure], Meta(min_length=1, max_length=MAX_ROWS)]
    """The most recent ones, newest first."""


class FailureGroups(Struct):
    """The response to ``failure-groups``."""

    groups: Rows[FailureGroup]
    omitted: Count


class ChosenNode(Struct):
    """The node on which a task was placed."""

    node: str
    scores: dict[str, Number]
    penalty: Number
    time: Timestamp
    compared: Count


class EligibleNode(Struct):
    """A node that can run a task."""

    node: str
    weighted_score: Number
    scores: dict[str, Number] = {}
    penalty: Number = 0.0


class ExcludedNode(Struct):
    """A node that cannot run a task."""

    node: str
    reasons: Rows[str]


class TaskSummary(Struct):
    """The fields that all reports on one task have."""

    key: str
    state: str
    message: str


class Explanation(TaskSummary):
    """The response to ``why``."""

    eligible: list[EligibleNode]
    excluded: list[ExcludedNode]
    chosen: ChosenNode | None = None
    requirement: dict[str, str | bool | int | float | list[str] | None] = {}
    progress: str = ""


class Attempt(Struct):
    """One attempt to run a task."""

    node: str
    start_time: Timestamp
    seconds: Number | None
    cpu: Number | None
    peak_memory: Size | None
    outcome: str
    reason: str
    time_lost: Number
    recovery_node: str
    recovery: str
    recovery_delay: Number = 0.0
    checkpoint: Timestamp | None = None


class TaskReport(TaskSummary):
    """The response to ``task``."""

    retries_left: Count
    time_lost: Number
    attempts: list[Attempt]


class TaskDetails(Explanation, kw_only=True):
    """The response to ``task-details``."""

    name: str
    attempts: list[Attempt]
    running: RunningTask | None
    log: str
    traceback: str
    retries_left: Count = 0
    time_lost: Number = 0.0


class StageTask(TaskLocation):
    """A task of a stage."""

    state: str
    seconds: Number | None


class StageDetails(Struct):
    """The response to ``stage``."""

    tasks: Rows[StageTask]
    omitted: Count
    name: str = ""


class MigrationResult(Struct):
    """The response to ``migrate``."""

    key: str
    migrated: bool
    source: str = field(name="from")
    target: str = field(name="to")


class Plots(Struct):
    """The response to ``plots``."""

    plots: Rows[Annotated[str, Meta(pattern=r"\A[a-z0-9-]{1,64}\Z")]]


class Metrics(Struct):
    """The response to ``metrics``."""

    text: str


class ClusterIdentity(Protocol):
    """The attributes of a cluster that its scheduler cannot change."""

    @property
    def id(self) -> str:
        """The cluster's ID."""

    @property
    def user(self) -> str:
        """The cluster's user."""


def validate(response: object, model: type[T], max_size: int = MAX_RESPONSE_SIZE) -> T:
    """Convert a response to `model`, and remove the control characters with which it could take over a terminal.

    Raises
    ------
    RequestRejectedError
        If the response does not match the model, or has more than `max_size` bytes as JSON.
    """
    try:
        data = msgspec.json.encode(response)
        if len(data) <= max_size:
            return msgspec.json.decode(_CONTROL_CHARACTERS.sub(rb"\1", data), type=model)
        problem = f"{len(data)} bytes exceed the limit of {max_size}"
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        problem = str(error)[:200]
    raise RequestRejectedError(
        f"The scheduler sent an invalid response ({problem}). Run `mesh clusters logs` to see its log.", 502
    )


def stamp(cluster: ClusterIdentity, row: Struct) -> dict[str, Any]:
    """Return a row as JSON data, with the cluster that reported it and that cluster's user."""
    return {**msgspec.to_builtins(row), "cluster": cluster.id, "user": cluster.user}
