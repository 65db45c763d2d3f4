"""Named environments, and the libraries that administrators install on nodes."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from computemesh.models.environment import EnvironmentSpec

SHARED_OWNER = "*"
"""The owner under which the environments for all users are stored."""


@dataclass(frozen=True, slots=True)
class NamedEnvironment:
    """An environment that is stored on the driver."""

    name: str
    spec: EnvironmentSpec
    shared: bool = False
    """Whether all users can use it."""
    user: str = ""
    """The creator, who has uploaded its wheels."""
    created_at: float = 0.0  # seconds since the epoch


@dataclass(frozen=True, slots=True)
class Rollout:
    """A requirement for one node, for one pool, or for all nodes if both are empty."""

    name: str
    """The normalized name of the package."""
    requirement: str
    pool: str = ""
    node: str = ""
    revision: int = 0
    """Increases with each installation request, so that nodes retry a failed build."""

    @property
    def key(self) -> tuple[str, str, str]:
        """A new rollout replaces the one with the same key."""
        return self.name, self.pool, self.node

    @property
    def target(self) -> str:
        """A description of the nodes, such as ``pool gpu``."""
        return f"node {self.node}" if self.node else f"pool {self.pool}" if self.pool else "all nodes"


class LibraryState(StrEnum):
    """A node's progress toward its requirements."""

    FAILED = "failed"
    INSTALLING = "installing"
    WAITING = "waiting"
    """The node is not being shared, or its agent is too old."""
    OFFLINE = "offline"
    READY = "ready"


@dataclass(frozen=True, slots=True)
class InstalledPackage:
    """A package in a node's library."""

    name: str
    version: str
    size: int = 0  # bytes
    requires: tuple[str, ...] = ()
    """The dependencies that apply on the node, without those of extras."""


@dataclass(frozen=True, slots=True)
class NodeLibrary:
    """The state of one node's library."""

    name: str
    python: str
    cuda: str
    """The newest CUDA version that the GPU driver supports. Empty without a GPU."""
    state: LibraryState
    message: str = ""
    """The progress, the resolver's error, or the reason for waiting."""
    requirements: tuple[str, ...] = ()
    size: int = 0  # bytes


@dataclass(frozen=True, slots=True)
class RolloutProgress:
    """The number of a rollout's nodes in each state."""

    rollout: Rollout
    counts: dict[LibraryState, int]


@dataclass(frozen=True, slots=True)
class PackageUsage:
    """One version of a package, and the nodes that have it."""

    package: InstalledPackage
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class EnvironmentSummary:
    """An environment that the caller can use."""

    name: str
    kind: str
    """``cluster``, ``named`` or ``shared``."""
    python: str
    packages: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LibraryOverview:
    """The response to ``GET /v1/libraries``."""

    rollouts: tuple[RolloutProgress, ...]
    nodes: tuple[NodeLibrary, ...]
    """Sorted by state, failures first."""
    packages: tuple[PackageUsage, ...]
    conflicts: tuple[str, ...]
    environments: tuple[EnvironmentSummary, ...]
