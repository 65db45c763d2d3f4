"""Messages between an agent and the driver, exchanged over a WebSocket.

In migration and snapshot messages, ``name`` identifies a migratable task process. ``transfer_id`` identifies one
migration or snapshot of that process. Users choose both, so they are unique only within a ``cluster``. The driver sets
that field.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec

from computemesh.models.clusters import AllocationStatus, ClusterCredentials
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.libraries import InstalledPackage, LibraryState
from computemesh.models.node import (
    ALLOW_ALL_TASKS,
    HarvestState,
    MatmulSpeed,
    NetworkInterface,
    NetworkStats,
    NodeInfo,
    Sample,
    TaskAllowlist,
)
from computemesh.models.workspace import WorkspaceSpec
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.batch import BatchCommand, BatchReport
from computemesh.protocol.inference import ModelReport, ProbePeers, ProbeReport, SetModels
from computemesh.security.allowlist import AllowlistUpdate

WORKER_DIED = "worker-died"
"""Kind of the `NodeEvent` for an unexpected worker exit. Its data has ``cluster``, ``worker`` and ``reason``."""

# Agent to driver


class HelloHeader(Message, frozen=True, kw_only=True, tag="hello"):
    """The part of `Hello` that is the same in every protocol version."""

    version: int


class Hello(Message, frozen=True, kw_only=True, tag="hello"):
    """The first message of an agent on each connection."""

    version: int
    incarnation: int
    """Increases with every agent start, so that the driver can recognize a stale connection."""
    info: NodeInfo
    allowlist_version: str = ""
    """The `AllowlistUpdate.version` that the agent has from an earlier connection."""


class Heartbeat(Message, frozen=True, kw_only=True, tag="heartbeat"):
    """A periodic liveness signal with the node's state and its latest samples."""

    sequence: int  # Counts from 1 on each connection.
    samples: tuple[Sample, ...] = ()
    harvest: HarvestState = HarvestState.AVAILABLE  # Whether the mesh may use the node now.
    reason: str = ""
    """One sentence that explains `harvest`."""
    task_allowlist: TaskAllowlist = ALLOW_ALL_TASKS  # The tasks that the owner allows.
    network: NetworkStats = NetworkStats()
    allocations: tuple[AllocationStatus, ...] = ()
    migration_address: str = ""
    """``host:port`` for incoming migrations, or empty if the node cannot accept them."""
    matmul: MatmulSpeed | None = None
    leases: tuple[str, ...] = ()
    """The leases of batch tasks that the agent renews."""


class Leaving(Message, frozen=True, kw_only=True, tag="leaving"):
    """The agent is disconnecting gracefully. This counts as a clean exit in the node's reliability."""

    reason: str
    permanent: bool = False
    """The owner withdrew the node, so the mesh must not wake it."""


class MigrationStatus(Message, frozen=True, kw_only=True, tag="migration-status"):
    """Progress of a migration or snapshot.

    A migration has these phases:

    - ``started``: the source received the command.
    - ``sent``: the source sent everything. It now resumes its copy only on `MigrationResolved`.
    - ``arrived``: the target restored the process, which is suspended. If ``data["post_copy"]`` is true, a second
      ``arrived`` follows when all memory is transferred.
    - ``failed``: sent by either node, with an explanation for the user in `text`. If the process was not yet
      suspended, ``data["fault"]`` is ``task`` (it cannot migrate anywhere now) or ``target``.

    A snapshot has these phases, each with the process name in ``data["name"]``:

    - ``saved``: the node that runs the process stored the snapshot.
    - ``replicated``: another node stored a replica.
    - ``inventory``: a node holds snapshots of the process and asks whether they are still needed.
    """

    cluster: str
    transfer_id: str
    phase: str
    text: str = ""
    data: dict[str, Any] = {}
    """Details and statistics, such as ``bytes`` and ``downtime`` (seconds suspended)."""


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """A process that the mesh runs on a node."""

    pid: int
    parent: int = 0
    """PID of the parent if it is in the same `ProcessList`, otherwise 0."""
    command: str = ""
    """Executable name. Arguments are omitted because they may contain secrets."""
    role: str = ""
    """``worker``, ``fork-server``, ``task`` (the root process of a task), ``warm`` (waiting for a task) or empty."""
    cpu: float = 0.0  # percent of one core
    memory: int = 0  # bytes
    seconds: float = 0.0  # since the process started
    task: str = ""
    """Key of the task that the process belongs to."""
    duty_cycle: float = 1.0
    """See `ThrottleTask`."""
    cluster: str = ""


class ProcessList(Message, frozen=True, kw_only=True, tag="process-list"):
    """The mesh's processes on the node, sent in response to `WatchProcesses`."""

    processes: tuple[ProcessInfo, ...]
    omitted: int = 0
    """Number of processes left out to limit the message size."""


class CommandAck(Message, frozen=True, kw_only=True, tag="command-ack"):
    """The response to `ThrottleTask` or `OwnerCommand`. `error` is empty on success."""

    request_id: int
    error: str = ""


class LibraryReport(Message, frozen=True, kw_only=True, tag="library-report"):
    """The state of the node's library. Sent after `Welcome` and after each change."""

    request: SetLibrary | None = None
    """The request to which `state` refers."""
    state: LibraryState = LibraryState.READY
    message: str = ""
    python: str = ""
    """Only workers with this Python version can import the packages."""
    packages: tuple[InstalledPackage, ...] = ()
    """The result of the last successful build."""
    satisfied: tuple[str, ...] = ()
    """The requirements of that build."""
    workers: dict[str, dict[str, str]] = {}
    """By cluster, the versions for each worker that imports other versions than `packages`."""


ProcessReport = ProcessList | CommandAck
AgentToDriver = (
    Hello
    | Heartbeat
    | NodeEvent
    | Leaving
    | MigrationStatus
    | ProcessReport
    | LibraryReport
    | BatchReport
    | ModelReport
    | ProbeReport
)

# Driver to agent


class Welcome(Message, frozen=True, kw_only=True, tag="welcome"):
    """The response to `Hello` when the driver accepts the connection."""

    heartbeat_interval: float  # seconds
    allowlist: AllowlistUpdate = msgspec.field(default_factory=AllowlistUpdate)  # The valid certificates.
    rules: dict[str, dict[str, Any]] = {}
    """The unparsed sections of the administrator's sharing policy."""


class DriversUpdate(Message, frozen=True, kw_only=True, tag="drivers-update"):
    """The drivers of a mesh with a shared state store. It follows `Welcome`, and is sent again after each change."""

    addresses: tuple[str, ...]
    """The ``host:port`` of all drivers, including the sender."""
    lease_expired: bool = False
    """Whether the sender could not renew its leadership. Another driver may be the leader by now."""
    spread: float = 0.0
    """Seconds over which the agents must spread their search for the next leader."""


class TrustUpdate(Message, frozen=True, kw_only=True, tag="trust-update"):
    """The mesh's trust bundle. It precedes the first certificate from a new CA, and follows each later `Welcome`."""

    bundle: str
    """The CA certificates as PEM, newest first."""
    spread: float = 0.0
    """Seconds over which the agents spread the renewals of their certificates."""


class HeartbeatAck(Message, frozen=True, kw_only=True, tag="heartbeat-ack"):
    """The response to `Heartbeat`. The agent uses it to measure the round-trip time."""

    sequence: int
    unschedulable_reasons: tuple[str, ...] = ()
    persisted_sequence: int = 0
    """Last heartbeat of this connection whose samples are on disk. Later samples are resent after a reconnect."""


class ConfigureAllocation(Message, frozen=True, kw_only=True, tag="configure-allocation"):
    """Create or update the allocation of the cluster ``credentials.cluster``. A new allocation has no slots.

    The driver sends this again after a reconnect, and when the certificate, the environment or the revocations change.
    A running worker continues. An environment changes only by added packages, which are installed in place.
    """

    user: str
    credentials: ClusterCredentials
    environment: EnvironmentSpec
    revoked_nodes: dict[str, float] = {}
    """See `computemesh.security.peer_verification.PeerVerifier.revoke`."""
    workspace: WorkspaceSpec | None = None


class SetAllocations(Message, frozen=True, kw_only=True, tag="set-allocations"):
    """Set the slots of all allocations. The agent removes the allocations that are not listed.

    An agent keeps its allocations while the driver is unreachable. It discards them when it evicts its workers.
    """

    slots: dict[str, int]
    """The granted slots by cluster. A worker without slots keeps running and keeps its results."""
    grace_period: float
    """Seconds for which running tasks may occupy slots that were granted to another cluster."""
    stopped: tuple[str, ...] = ()
    """Removed clusters whose schedulers no longer exist. Their workers are killed without copying their results."""
    at_quota: tuple[str, ...] = ()
    """Clusters whose user waits for slots because of a quota. Surplus tasks are preempted even on an idle node."""
    batch_slots: dict[str, int] = {}
    """The granted slots for batch tasks, by user."""


class SetLibrary(Message, frozen=True, kw_only=True, tag="set-library"):
    """Set the packages that the node provides to all workers. Sent only after a `LibraryReport`."""

    requirements: tuple[str, ...] = ()
    revision: int = 0
    """A change makes the agent retry a failed build at once."""


class PolicyUpdate(Message, frozen=True, kw_only=True, tag="policy-update"):
    """The administrator's sharing policy changed. Replaces `Welcome.rules`."""

    rules: dict[str, dict[str, Any]]


class Leave(Message, frozen=True, kw_only=True, tag="leave"):
    """Leave the mesh permanently, because the node was revoked."""

    reason: str


class PrepareUpgrade(Message, frozen=True, kw_only=True, tag="prepare-upgrade"):
    """Download ``/install/<wheel>`` from the driver and install it next to the running version.

    The agent responds with an ``upgrade-ready``, ``upgrade-declined`` or ``upgrade-failed`` event.
    """

    wheel: str
    digest: str
    """Hexadecimal SHA-256 of the wheel."""


class ApplyUpgrade(Message, frozen=True, kw_only=True, tag="apply-upgrade"):
    """Restart with the prepared version. Sent once the node is drained.

    The agent that runs afterwards, new or rolled back, sends an ``upgrade-applied`` or ``upgrade-failed`` event.
    """


class WakePeer(Message, frozen=True, kw_only=True, tag="wake-peer"):
    """Send a Wake-on-LAN packet to a sleeping node on the same network."""

    interface: NetworkInterface


class PrepareMigration(Message, frozen=True, kw_only=True, tag="prepare-migration"):
    """Accept a process from the node `source`. Agents reject transfers that were not announced this way."""

    cluster: str
    transfer_id: str
    name: str
    source: str
    snapshot_only: bool = False
    """Store a snapshot replica instead of restoring the process."""


class StartMigration(Message, frozen=True, kw_only=True, tag="start-migration"):
    """Migrate a process. `destination` is the ``host:port`` of the target's agent."""

    cluster: str
    transfer_id: str
    name: str
    destination: str
    post_copy: bool = False
    """Allow memory to be transferred after the process resumes. The source must stay online until then."""
    snapshots: tuple[str, ...] = ()
    """For a process that has exited, the snapshots to restore it from. The first intact one is used."""


class MigrationResolved(Message, frozen=True, kw_only=True, tag="migration-resolved"):
    """Finish a migration: resume this node's copy of the process if `resume` is true, otherwise kill it."""

    cluster: str
    transfer_id: str
    resume: bool


class TakeSnapshot(Message, frozen=True, kw_only=True, tag="take-snapshot"):
    """Take a snapshot named `transfer_id`, and replicate it if `destination` holds a target's address."""

    cluster: str
    transfer_id: str
    name: str
    destination: str


class PruneSnapshots(Message, frozen=True, kw_only=True, tag="prune-snapshots"):
    """Delete the snapshots of a process except those in `keep`. An empty `name` selects the whole cluster."""

    cluster: str
    name: str
    keep: tuple[str, ...]


class WatchProcesses(Message, frozen=True, kw_only=True, tag="watch-processes"):
    """Send a `ProcessList` every second for the given duration."""

    seconds: float


class ThrottleTask(Message, frozen=True, kw_only=True, tag="throttle-task"):
    """Pause, throttle or resume the processes of a task."""

    request_id: int
    cluster: str
    key: str
    duty_cycle: float
    """Fraction of the time that the task may run, from 0 (paused) to 1 (not throttled)."""


class OwnerCommand(Message, frozen=True, kw_only=True, tag="owner-command"):
    """Pause or resume sharing at the remote request of the node's owner."""

    request_id: int
    pause: bool


MigrationCommand = PrepareMigration | StartMigration | MigrationResolved | TakeSnapshot | PruneSnapshots
ProcessCommand = WatchProcesses | ThrottleTask | OwnerCommand
DriverToAgent = (
    Welcome
    | DriversUpdate
    | HeartbeatAck
    | AllowlistUpdate
    | TrustUpdate
    | ConfigureAllocation
    | SetAllocations
    | SetLibrary
    | SetModels
    | ProbePeers
    | PolicyUpdate
    | WakePeer
    | Leave
    | PrepareUpgrade
    | ApplyUpgrade
    | MigrationCommand
    | ProcessCommand
    | BatchCommand
)
