"""The in-memory view of unfinished jobs and their leases."""

from __future__ import annotations

from dataclasses import dataclass, field

from computemesh.models.batch import JobSpec, TaskCounts


@dataclass(frozen=True, slots=True)
class Payment:
    """The credits for a succeeded task. `owner` earns the payout."""

    task: int
    price: int
    payout: int
    owner: str


@dataclass(frozen=True, slots=True)
class ActiveJob:
    """A job with pending or running tasks."""

    id: str
    number: int
    """Increases with each submission."""
    user: str
    spec: JobSpec
    counts: TaskCounts
    pending_cost: float
    mixed_costs: bool
    """Whether the payloads have different costs."""
    log_size: int
    seconds_per_unit: float = field(default=0.0, compare=False)
    """The run time of the last succeeded task, for a cost of 1 on a node of speed 1. 0 if unknown. Not stored."""
    payments: tuple[Payment, ...] = field(default=(), compare=False)
    """The succeeded tasks of an interactive job. They are paid when all have succeeded. Not stored."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A node's right to run one attempt of a task."""

    id: str
    job: str
    index: int
    node: str
    cost: float
    started_at: float
    """Seconds since the epoch."""
    plan: str = ""
    """See `StartTask.plan`."""
    log_offset: int = 0
    """The bytes of the attempt's output that are stored."""
