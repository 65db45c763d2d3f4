"""Clusters, their allocations on nodes, and their demand for slots.

A *cluster* is one user's Dask scheduler and workers. An *allocation* is a cluster's share of one node, and runs one
sandboxed worker. A *slot* runs one task at a time. A node has one slot for each thread that its owner shares.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from computemesh.models.environment import EnvironmentSpec
from computemesh.models.workspace import WorkspaceSpec


class AllocationState(StrEnum):
    """The state of an allocation, as reported by its agent."""

    BUILDING = "building"  # The agent is building the environment. No worker exists yet.
    STARTING = "starting"  # The worker is starting or restarting.
    RUNNING = "running"  # The worker is registered with the scheduler.
    PREEMPTING = "preempting"  # Tasks are migrating, and the worker will be stopped to free slots for another cluster.
    SUSPENDED = "suspended"  # The node is offline, or its owner is using it. The driver sets this state.
    FAILED = "failed"  # The first build of the environment failed, or the worker cannot start in it.


@dataclass(frozen=True, slots=True)
class AllocationStatus:
    """An agent's report on one allocation."""

    cluster: str
    state: AllocationState = AllocationState.STARTING
    worker: str = ""
    """Address of the Dask worker, or empty if it is not registered."""
    slots: int = 0
    """The slots that the worker may use now. This is below the grant until other clusters' tasks have finished."""
    running: int = 0
    """Number of running tasks."""
    environment: str = ""
    """Digest of the environment that the worker can import from."""
    progress: str = ""
    """The current step of a build, or empty if no build is running."""
    error: str = ""
    """Why the requested environment could not be built, or the worker cannot start in it."""
    occupied: int = 0
    """The slots in which the worker may run tasks. This exceeds `slots` until surplus tasks have finished."""


@dataclass(frozen=True, slots=True)
class Demand:
    """A group of running or runnable tasks that have the same requirements."""

    tasks: int
    slots: int = 1
    """Slots that each task needs on one node."""
    memory: int = 0
    """Bytes that each task requests."""
    gpus: float = 0.0
    """GPUs that each task requests."""
    nodes: tuple[str, ...] | None = None
    """The nodes that meet the requirements. None stands for all nodes without a restriction on pools or executors."""


@dataclass(frozen=True, slots=True)
class ClusterCredentials:
    """A certificate from a cluster's own CA. All certificates and the key are PEM text."""

    cluster: str
    """The cluster's ID, which is also the TLS server name of its scheduler."""
    scheduler: str
    """The scheduler's address as the holder reaches it, such as ``tls://10.0.0.1:8791``."""
    authority: str
    certificate: str
    key: str = field(repr=False)


class ClusterPhase(StrEnum):
    """The state of a cluster's scheduler."""

    STARTING = "starting"
    RUNNING = "running"
    FAILED = "failed"  # The environment cannot be built, or the scheduler cannot start in it.


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The size and priority that a user requests for a cluster."""

    minimum: int = 0
    """Number of workers to keep even without tasks."""
    maximum: int | None = None
    """Largest number of workers, or None for no limit."""
    priority: int = 0
    """Clusters with a higher priority get slots first. The user's quota sets the highest allowed value."""
    pools: tuple[str, ...] = ()
    """If not empty, workers run only on nodes that an administrator has assigned to one of these pools."""


@dataclass(frozen=True, slots=True)
class ClusterRequest:
    """The body of ``POST /v1/clusters``, which starts a cluster or returns a running one."""

    environment: EnvironmentSpec
    name: str = ""
    """Only requests with the same name share a cluster."""
    options: ClusterOptions | None = None
    """None keeps the options of a running cluster, and selects the defaults for a new one."""
    cluster: str = ""
    """The cluster that the client already uses. It is preferred if it still exists and has a compatible environment."""
    workspace: WorkspaceSpec | None = None
    """None if tasks do not use the client's files."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The response of ``GET /v1/clusters/ID``, and one entry of ``mesh clusters list --json``."""

    id: str
    user: str
    name: str = ""
    phase: ClusterPhase = ClusterPhase.STARTING
    options: ClusterOptions = field(default_factory=ClusterOptions)
    created_at: float = 0.0
    """Seconds since the epoch."""
    scheduler_starts: int = 0
    """Number of scheduler starts."""
    scheduler_restarted_at: float = 0.0
    """When a new scheduler last replaced one that had exited, in seconds since the epoch. 0 if that never happened."""
    python: str = ""
    environment: str = ""
    """Digest of the requested environment."""
    scheduler_environment: str = ""
    """Digest of the environment that the scheduler can import from. It differs from `environment` during a build."""
    progress: str = ""
    """The current step of the scheduler's build, or empty if no build is running."""
    error: str = ""
    """Why the scheduler's environment could not be built, or the scheduler cannot start."""
    allocations: dict[str, AllocationStatus] = field(default_factory=dict)
    """By node name."""
    failed_nodes: dict[str, str] = field(default_factory=dict)
    """The nodes that could not build the environment, with the reasons. They get no allocation."""
    slots: int = 0
    """Number of granted slots."""
    demand: int = 0
    """Number of slots that the cluster's tasks could use."""
    clients: int = 0
    waiting_reason: str = ""
    """Why the cluster has fewer slots than it needs, and which users are ahead of it. Empty if it is not waiting."""
    scheduler: str = ""
    """The scheduler's address in a mesh with a shared state store, where it can move to another driver. Else empty."""
    driver: str = ""
    """The API address of the driver that runs the scheduler."""
    retained: bool = False
    """Whether the cluster has unfinished tasks, named jobs or published datasets."""
    fire_and_forget_tasks: int = 0
    """Number of unfinished tasks of ``distributed.fire_and_forget``."""
