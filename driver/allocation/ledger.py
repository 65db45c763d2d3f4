"""The working state of one round: which tasks have resources on which nodes.

The ledger validates the untrusted input and knows the hard limits. It makes no decisions about fairness.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from computemesh.driver.allocation.model import ClusterClaim, NodeOffer, Resources
from computemesh.driver.allocation.node_sets import CapacityIndex, NodeIndex, NodeSet
from computemesh.driver.allocation.quotas import Quota, Quotas

WORKER_MEMORY = 250_000_000
"""Bytes that a node needs for each worker."""
MAX_GROUPS = 64
"""Further groups of a cluster's demand are ignored until the earlier ones have finished."""
MAX_LISTED_NODES = 100_000
"""Number of node names that are read from the demand of one user's clusters."""
GPU_UNITS = 1_000_000
"""GPUs are counted in integer fractions, so that sums are exact."""
UNLIMITED = 2**63


def clamp(value: float, high: int = UNLIMITED) -> int:
    """Return an untrusted number as an integer from 0 to `high`. NaN becomes 0."""
    return int(min(value, high)) if value > 0 else 0


def get_task_size(slots: int, memory: int, gpus: float) -> Resources:
    """Convert the untrusted request of one task."""
    # GPUs are rounded down, so that three requests for a third fit on one GPU.
    return max(1, clamp(slots)), clamp(memory), max(1, clamp(gpus * GPU_UNITS)) if gpus > 0 else 0


def count_fitting(size: Resources, available: Sequence[int]) -> int:
    """Return how many tasks of `size` fit into `available`."""
    count = available[0] // size[0]
    if size[1]:
        count = min(count, available[1] // size[1])
    if size[2]:
        count = min(count, available[2] // size[2])
    return count


@dataclass(eq=False, slots=True)
class User:
    """A user's totals over all of their clusters."""

    name: str
    quota: Quota
    usage: float
    """Recent slot-seconds."""
    remaining: list[int]
    """The resources that the quota still allows."""
    used: list[int] = field(default_factory=lambda: [0, 0, 0])
    tier_slots: list[int] = field(default_factory=lambda: [0, 0, 0])
    """For each value of `Group.tier`, the slots of the groups with that tier or a lower one."""
    share: float = 0.0
    """The larger of the user's fractions of all slots and of all memory, divided by the weight."""
    clusters: list[Cluster] = field(default_factory=list)
    listed_nodes: int = 0
    changes: int = 0
    """Number of changes to the user's grants, for invalidating caches."""


@dataclass(eq=False, slots=True)
class Cluster:
    """A cluster's validated claim and its grants."""

    id: str
    user: User
    priority: int
    minimum: int
    maximum: int
    allowed: NodeSet
    held: dict[int, int]
    """The slots before this round by node, starting with the workers that are most worth keeping."""
    busy: dict[int, int]
    usage: float
    """Recent slot-seconds."""
    groups: list[Group] = field(default_factory=list)
    """Starting with the group that is hardest to place."""
    granted: dict[int, int] = field(default_factory=dict)
    """The slots that serve demand, by node."""
    slots: int = 0
    """The sum of `granted`."""
    existing: NodeSet = 0
    """The nodes in `held` that some of the demand can use."""
    serving: NodeSet = 0
    """The nodes in `granted`."""
    idle: NodeSet = 0
    """The nodes with a granted slot that runs no task."""
    added: NodeSet = 0
    """The nodes with a slot that was granted in this round."""

    @property
    def workers(self) -> NodeSet:
        """The nodes where demand needs no additional worker."""
        return self.existing | self.serving


@dataclass(eq=False, slots=True)
class Group:
    """Tasks of one cluster that have the same requirements."""

    cluster: Cluster
    size: Resources
    pending: int
    """Number of tasks without a grant."""
    eligible: NodeSet
    width: int
    """Number of eligible nodes."""
    tier: int
    """0 for tasks that request GPUs, 1 for other tasks that request memory, and 2 for the rest."""
    placed: NodeSet = 0
    """The nodes where the group has a grant."""

    @property
    def candidates(self) -> NodeSet:
        """The eligible nodes that the cluster's maximum number of workers allows."""
        cluster = self.cluster
        if cluster.maximum < UNLIMITED and cluster.workers.bit_count() >= cluster.maximum:
            return self.eligible & cluster.workers
        return self.eligible


class Ledger:
    """The free resources of each node, and the grants of each group, cluster and user."""

    def __init__(
        self, offers: Sequence[NodeOffer], claims: Sequence[ClusterClaim], quotas: Quotas, usage: Mapping[str, float]
    ) -> None:
        self.index = index = NodeIndex(offers)
        self.free = [[clamp(node.slots), clamp(node.memory), clamp(node.gpus) * GPU_UNITS] for node in index.offers]
        self.worker_limits = [max(1, free[1] // WORKER_MEMORY) for free in self.free]
        self.grants: list[dict[Group, int]] = [{} for _ in offers]
        """For each node, the number of tasks by group."""
        self.worker_counts = [0] * len(offers)
        """For each node, the number of clusters with a grant."""
        amounts = [[free[resource] for free in self.free] for resource in range(3)]
        self.totals = [sum(amount) for amount in amounts]
        self._scales = [1 / total if total else 0.0 for total in self.totals]
        self._capacities = [CapacityIndex(amount, index.bits) for amount in amounts]
        self.available = self._capacities[0].at_least(1)
        """The nodes with a free slot."""
        self.available_gpus = self._capacities[2].at_least(1)
        """The nodes with a GPU that is not fully granted."""
        self.vacant = index.all
        """The nodes that have had no worker so far."""
        self._changes: list[tuple[Group, int, int]] = []

        self.users: dict[str, User] = {}
        self.clusters: list[Cluster] = []
        for claim in sorted(claims, key=lambda claim: claim.id):
            if claim.user not in self.users:
                self.users[claim.user] = _create_user(claim.user, quotas.get(claim.user), usage.get(claim.user, 0.0))
            self.clusters.append(self._create_cluster(claim, self.users[claim.user]))

    def iterate_groups(self) -> Iterator[Group]:
        """Yield the groups of all clusters."""
        for cluster in self.clusters:
            yield from cluster.groups

    def get_share(self, group: Group, tasks: int, gpus: bool = False) -> float:
        """Return the weighted dominant share that the group's user would have with `tasks` more tasks.

        Only the resources that the group requests count, and GPUs only if `gpus` is set. The slots of higher tiers do
        not count: a user gives those up first, so they must not keep the user's GPU tasks waiting.
        """
        user, size, scales = group.cluster.user, group.size, self._scales
        share = (user.tier_slots[group.tier] + tasks * size[0]) * scales[0]
        if size[1]:
            share = max(share, (user.used[1] + tasks * size[1]) * scales[1])
        if gpus:
            share = max(share, (user.used[2] + tasks * size[2]) * scales[2])
        return share / user.quota.weight

    def count_room(self, group: Group, node: int) -> int:
        """Return how many pending tasks of `group` fit on `node` and within the user's quota."""
        if self.lacks_worker(group.cluster, node):
            return 0
        size = group.size
        return min(
            group.pending, count_fitting(size, self.free[node]), count_fitting(size, group.cluster.user.remaining)
        )

    def lacks_worker(self, cluster: Cluster, node: int) -> bool:
        """Return whether the cluster needs a worker on `node`, and the node has no memory for another one."""
        return self.worker_counts[node] >= self.worker_limits[node] and node not in cluster.granted

    def grant(self, group: Group, node: int, tasks: int) -> None:
        """Grant the resources of `tasks` tasks on `node`. A negative number releases them."""
        self._changes.append((group, node, tasks))
        cluster, bit = group.cluster, self.index.bits[node]
        user, free, grants = cluster.user, self.free[node], self.grants[node]
        size = group.size
        slots = tasks * size[0]
        for resource in (0,) if group.tier == 2 else (0, 1, 2):
            amount = tasks * size[resource]
            free[resource] -= amount
            user.remaining[resource] -= amount
            user.used[resource] += amount
        for tier in range(group.tier, 3):
            user.tier_slots[tier] += slots
        user.share = max(user.used[0] * self._scales[0], user.used[1] * self._scales[1]) / user.quota.weight
        user.changes += 1
        group.pending -= tasks
        if group not in grants:
            grants[group] = 0
            group.placed |= bit
        grants[group] += tasks
        if not grants[group]:
            del grants[group]
            group.placed ^= bit

        before = cluster.granted.get(node, 0)
        cluster.granted[node] = after = before + slots
        cluster.slots += slots
        if not after:
            del cluster.granted[node]
        if not (before and after):
            cluster.serving ^= bit
            self.worker_counts[node] += 1 if after else -1
        busy, held = cluster.busy.get(node, 0), cluster.held.get(node, 0)
        if (before > busy) != (after > busy):
            cluster.idle ^= bit
        if (before > held) != (after > held):
            cluster.added ^= bit
        if not (free[0] and free[0] + slots):
            self.available ^= bit
        if group.size[2] and not (free[2] and free[2] + tasks * group.size[2]):
            self.available_gpus ^= bit

    def begin(self) -> None:
        """Start a series of changes that `rollback` can undo."""
        self._changes.clear()

    def rollback(self) -> None:
        """Undo the changes since `begin`."""
        for group, node, tasks in self._changes[::-1]:
            self.grant(group, node, -tasks)
        self._changes.clear()

    def _create_cluster(self, claim: ClusterClaim, user: User) -> Cluster:
        index, options = self.index, claim.options
        allowed = index.get_allowed(claim)
        maximum = UNLIMITED if options.maximum is None else clamp(options.maximum)
        held: dict[int, int] = {}
        busy: dict[int, int] = {}
        for name, slots in claim.held.items():
            node = index.positions.get(name)
            if node is not None and allowed & index.bits[node]:
                held[node] = clamp(slots)
                busy[node] = clamp(claim.busy.get(name, 0), held[node])

        def rank(node: int) -> tuple[int, ...]:
            # A retiring worker can copy its results only to one that has started.
            name = index.offers[node].name
            return name not in claim.running, -busy[node], name not in claim.data_nodes, -held[node], node

        kept = sorted(held, key=rank)[:maximum]
        cluster = Cluster(
            claim.id,
            user,
            priority=min(options.priority, user.quota.max_priority),
            minimum=min(max(clamp(options.minimum), claim.warm_workers), maximum),
            maximum=maximum,
            allowed=allowed,
            held={node: held[node] for node in kept},
            busy=busy,
            usage=claim.usage,
        )
        user.clusters.append(cluster)
        self._create_groups(cluster, claim)
        workers = index.select(index.offers[node].name for node in kept)
        self.vacant &= ~workers
        for group in cluster.groups:
            cluster.existing |= workers & group.eligible
        return cluster

    def _create_groups(self, cluster: Cluster, claim: ClusterClaim) -> None:
        user = cluster.user
        groups: dict[tuple[Resources, NodeSet], Group] = {}
        for demand in claim.demand[:MAX_GROUPS]:
            if not (tasks := clamp(demand.tasks, 10**9)):
                continue
            size = get_task_size(demand.slots, demand.memory, demand.gpus)
            if demand.nodes is None:
                eligible = cluster.allowed & self.index.unrestricted
            else:
                names = demand.nodes[: MAX_LISTED_NODES - user.listed_nodes]
                user.listed_nodes += len(names)
                eligible = cluster.allowed & self.index.select(names)
            for capacity, amount in zip(self._capacities, size, strict=True):
                eligible &= capacity.at_least(amount)
            tier = 0 if size[2] else 1 if size[1] else 2
            group = groups.setdefault((size, eligible), Group(cluster, size, 0, eligible, eligible.bit_count(), tier))
            group.pending += tasks
        cluster.groups = sorted(
            groups.values(), key=lambda group: (group.tier, group.width, *(-amount for amount in group.size))
        )


def _create_user(name: str, quota: Quota, usage: float) -> User:
    limits = (quota.max_slots, quota.max_memory, None if quota.max_gpus is None else quota.max_gpus * GPU_UNITS)
    remaining = [UNLIMITED**2 if limit is None else limit for limit in limits]
    return User(name, quota, usage if 0 < usage < math.inf else 0.0, remaining)
