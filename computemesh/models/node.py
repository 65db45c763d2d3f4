"""Inventory, metrics and state of a node.

All classes are immutable and serializable to JSON with `msgspec`, so every component uses the same models.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

from computemesh.policy.schedule import Calendar

RELIABILITY_HALF_LIFE = 30 * 86400.0
"""Half-life of the counts in `Reliability`, in seconds."""

Device = Literal["cuda", "mps", "cpu"]
"""A device type, named as in PyTorch."""


class HarvestState(StrEnum):
    """A node's availability: whether the mesh may use ("harvest") its idle capacity. Set by the agent."""

    IN_USE = "in-use"  # The owner is using the machine.
    BLOCKED_BY_POLICY = "blocked-by-policy"  # The machine is idle, but the policy forbids sharing.
    AVAILABLE = "available"
    SUSPENDED = "suspended"  # Tasks are stopped and may resume in place.
    EVICTING = "evicting"  # Tasks are being moved to other nodes.


class Health(StrEnum):
    """Liveness of a node. The driver derives it from heartbeats."""

    ALIVE = "alive"
    SUSPECTED = "suspected"  # Heartbeats are late, but the node does not count as dead yet.
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class GpuInfo:
    """A GPU model and its total memory in bytes."""

    name: str
    vram: int


@dataclass(frozen=True, slots=True)
class MatmulSpeed:
    """The measured speed of float32 matrix multiplication, in billions of operations per second."""

    device: Device
    """The device that was measured. It is ``cpu`` on a GPU node whose agent cannot use PyTorch."""
    gflops: float


@dataclass(frozen=True, slots=True)
class GpuSample:
    """GPU metrics: free memory in bytes, load in percent and temperature in °C."""

    vram_free: int
    load: float
    temperature: float | None = None


@dataclass(frozen=True, slots=True)
class NetworkInterface:
    """A network interface that can receive Wake-on-LAN packets."""

    mac: str
    """MAC address, such as ``52:54:00:12:34:56``."""
    network: str
    """IPv4 subnet, such as ``10.1.2.0/24``."""


@dataclass(frozen=True, slots=True)
class WakeOnLanInfo:
    """The interfaces and times at which the mesh may wake a sleeping node."""

    interfaces: tuple[NetworkInterface, ...]
    calendar: Calendar = field(default_factory=Calendar)
    """The sharing schedule from the owner's policy."""


def enclosing_sites(site: str) -> tuple[str, ...]:
    """Return a site and its ancestors, outermost first, such as ``("london", "london/floor2")``."""
    parts = site.split("/") if site else []
    return tuple("/".join(parts[: count + 1]) for count in range(len(parts)))


@dataclass(frozen=True, slots=True)
class BatchSupport:
    """The batch tasks that a node can run, and its owner's limits for them."""

    executors: tuple[str, ...]
    max_tasks: int | None = None
    """Limit for the tasks of all users that run at once. None leaves only the limit of the slots."""
    timeout: float | None = None
    """Seconds after which the node kills a task. None means no limit."""
    images: tuple[str, ...] = ()
    """Patterns of the container images that may run. Empty if the node runs no containers."""
    container_network: bool = False
    """Whether containers may have network access."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Hardware, software and labels of a node, as reported by its agent on connecting."""

    name: str
    hostname: str = ""
    os: str = ""
    """Operating system family, such as ``Linux``."""
    system: str = ""
    """Operating system name and version."""
    container: str = ""
    """The agent's container runtime, such as ``docker``, or empty if none was detected."""
    architecture: str = ""
    python: str = ""
    """Major and minor version, such as ``3.11``. Pickled code is not portable between minor versions."""
    computemesh: str = ""
    distributed: str = ""
    cores: float = 1.0
    """Cores allocated to the mesh. The owner may share only part of the machine."""
    cpus: int = 0
    """Total number of logical processors."""
    ram: int = 0
    """Memory allocated to the mesh, in bytes."""
    cpu_model: str = ""
    core_speed: float = 0.0
    """Result of the single-core benchmark that runs on joining, in millions of iterations per second."""
    gpus: tuple[GpuInfo, ...] = ()
    cuda: tuple[int, int] = (0, 0)
    """Latest CUDA version that the GPU driver supports, or (0, 0) without CUDA."""
    device: Device = "cpu"
    """The best device that the owner shares."""
    site: str = ""
    """Location as a path, such as ``london/floor2``."""
    pools: tuple[str, ...] = ()  # Named groups of nodes that a task can require.
    dedicated: bool = False
    """The node has no interactive user to yield to, for example a headless server."""
    owner: str = ""
    priority: str = ""
    """The mechanism that lowers task priority and the reason for any fallback. Empty if unknown."""
    sandbox: str = ""
    """The sandbox mechanism and the reason for any fallback. Empty if unknown."""
    wake_on_lan: WakeOnLanInfo | None = None
    """None unless the owner allows Wake-on-LAN."""
    packages: dict[str, str] | None = None
    """Versions of the installed Python packages by normalized name, or None if unknown."""
    batch: BatchSupport | None = None
    """None if the node cannot run batch tasks."""


@dataclass(frozen=True, slots=True)
class TaskAllowlist:
    """The tasks that an owner allows on a node. None allows any value. An instance without restrictions is falsy."""

    users: tuple[str, ...] | None = None
    pools: tuple[str, ...] | None = None
    executors: tuple[str, ...] | None = None

    def __bool__(self) -> bool:
        return self != ALLOW_ALL_TASKS

    def allows_executor(self, name: str) -> bool:
        """Return whether tasks may run on the executor `name`."""
        return self.executors is None or name in self.executors


ALLOW_ALL_TASKS = TaskAllowlist()


@dataclass(frozen=True, slots=True)
class Sample:
    """Metrics of a node for one sampling interval. A metric is None if the node cannot measure it.

    CPU usage is in percent of the whole machine, sizes are in bytes and rates are in bytes per second.
    """

    time: float
    """Seconds since the epoch, for display only."""
    cpu: float = 0.0
    cpu_mesh: float = 0.0
    """The part of `cpu` used by mesh processes."""
    ram_free: int = 0
    disk_free: int | None = None
    disk_read: float | None = None
    disk_write: float | None = None
    net_in: float | None = None
    net_out: float | None = None
    gpus: tuple[GpuSample, ...] = ()
    battery: float | None = None
    """Charge in percent, or None without a battery."""
    charging: bool | None = None
    """Whether the node is on AC power, or None without a battery."""
    temperature: float | None = None
    """Highest sensor reading in °C."""
    input_age: float | None = None
    """Seconds since the last keyboard, mouse or terminal input."""
    users: tuple[str, ...] = ()  # Accounts that are logged in.
    sequence: int = 0
    """Counts from 1 after each agent start. The driver uses it to drop duplicates."""
    seconds: float = 0.0
    """Length of the interval, measured with the agent's monotonic clock."""
    available: bool = False
    """Whether the node was available and had a worker during the interval."""
    user_cpu: tuple[tuple[str, float], ...] = ()
    """The part of `cpu_mesh` used by each mesh user's processes, as pairs of name and percentage."""

    @property
    def cpu_owner(self) -> float:
        """The part of `cpu` used by processes outside the mesh."""
        return max(0.0, self.cpu - self.cpu_mesh)


@dataclass(frozen=True, slots=True)
class NetworkStats:
    """Round-trip time in seconds and throughput in bits per second between a node and the driver. 0 if unmeasured."""

    round_trip: float = 0.0
    throughput: float = 0.0


@dataclass(frozen=True, slots=True)
class Reliability:
    """Exponentially decayed counts of how a node's availability periods ended."""

    clean_exits: float = 0.0
    failures: float = 0.0


@dataclass(frozen=True, slots=True)
class Node:
    """The driver's current view of a node. Each scheduler gets a copy with the values for its own cluster."""

    info: NodeInfo
    sample: Sample | None = None
    harvest: HarvestState = HarvestState.AVAILABLE
    health: Health = Health.ALIVE
    cordoned: bool = False  # Gets no new tasks, as in Kubernetes.
    draining: bool = False  # Cordoned, and being emptied of its tasks and results.
    network: NetworkStats = field(default_factory=NetworkStats)
    reliability: Reliability = field(default_factory=Reliability)
    harvest_reason: str = ""
    """The agent's explanation of `harvest`, including when it will change."""
    task_allowlist: TaskAllowlist = ALLOW_ALL_TASKS
    worker: str = ""
    """Address of the cluster's Dask worker on this node. Empty if there is none, and outside a scheduler."""
    slots: int | None = None
    """Slots that the cluster may use on this node. None sets no limit, as on an external Dask cluster."""
    accepts_migrations: bool = False
    rejection_reason: str = ""
    """Why the driver does not admit the node, or empty if it does."""
    speed: float = 0.0
    """Observed task speed relative to `NodeInfo.core_speed`, or 0 before the first observation."""
    matmul: MatmulSpeed | None = None
    """None until the agent has reported a measurement."""

    @property
    def name(self) -> str:
        """The unique name of the node."""
        return self.info.name
