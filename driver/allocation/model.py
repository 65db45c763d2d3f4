"""The input and output of the allocator."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from computemesh.models.clusters import ClusterOptions, Demand
from computemesh.protocol.batch import BATCH_CLUSTER_PREFIX

Resources = tuple[int, int, int]
"""Slots, bytes of memory, and millionths of a GPU."""


def get_batch_claim_id(user: str) -> str:
    """Return the ID under which the allocator treats all batch jobs of a user like one cluster."""
    return BATCH_CLUSTER_PREFIX + user


@dataclass(frozen=True, slots=True)
class NodeOffer:
    """A schedulable node."""

    name: str
    slots: int
    memory: int
    """Bytes that the owner shares."""
    gpus: int
    score: float
    users: frozenset[str] | None = None
    """The owner's allowlist, or None if all users are allowed."""
    restricted: bool = False
    """Whether the owner restricts pools or executors. Such a node serves only a `Demand` that lists it."""
    pools: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class ClusterClaim:
    """A cluster's demand and its current allocations. `options`, `demand`, `busy` and `data_nodes` are untrusted."""

    id: str
    user: str
    options: ClusterOptions
    demand: tuple[Demand, ...]
    warm_workers: int
    """Number of workers to keep without demand. The larger of this and ``options.minimum`` applies."""
    held: Mapping[str, int]
    """The granted slots of each existing allocation, by node."""
    busy: Mapping[str, int]
    """The slots that run a task, by node."""
    excluded: frozenset[str] = frozenset()
    """Nodes that the cluster cannot use."""
    usage: float = 0.0
    """Recent slot-seconds. They decide which of a user's clusters gets a slot that cannot be divided."""
    running: frozenset[str] = frozenset()
    """The nodes whose worker has started."""
    data_nodes: frozenset[str] = frozenset()
    """The nodes whose worker holds results."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The result of one round. All keys are cluster IDs."""

    slots: dict[str, dict[str, int]]
    """The granted slots by node. The cluster has a worker on each listed node, even with 0 slots."""
    needed: dict[str, frozenset[str]]
    """The nodes that serve demand or the minimum number of workers. Workers on other nodes can be retired."""
    waiting: dict[str, str]
    """Why a cluster has fewer slots than it could use. Clusters that are not waiting have no entry."""
    tasks: dict[str, dict[Resources, dict[str, int]]] = field(default_factory=dict)
    """The number of tasks that the slots were granted for, by task size and node."""
