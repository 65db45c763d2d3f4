"""The allocator: a pure, deterministic function from nodes, demand and quotas to each cluster's workers and slots."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import MappingProxyType

from computemesh.driver.allocation.fair_share import FairShare
from computemesh.driver.allocation.ledger import UNLIMITED, Cluster, Ledger
from computemesh.driver.allocation.model import Assignment, ClusterClaim, NodeOffer, Resources
from computemesh.driver.allocation.node_sets import iterate
from computemesh.driver.allocation.quotas import Quotas
from computemesh.driver.allocation.waiting import explain_waiting

__all__ = ["Assignment", "ClusterClaim", "NodeOffer", "allocate"]

MAX_IDLE_WORKERS = 20_000
"""Number of workers that are kept without demand. Each user has an equal part."""

_Workers = dict[Cluster, dict[int, int]]
"""The slots of each cluster's workers, by node."""


def allocate(
    nodes: Sequence[NodeOffer],
    clusters: Sequence[ClusterClaim],
    quotas: Quotas,
    usage: Mapping[str, float] = MappingProxyType({}),
    previous: Assignment | None = None,
) -> Assignment:
    """Divide the nodes' slots between clusters.

    Clusters with a higher priority are served first. Within a priority, users get weighted dominant-resource fair
    shares, and a user's clusters divide that user's share equally. Quotas are hard limits. Current grants change only
    if that serves more demand or is fairer.

    Parameters
    ----------
    nodes
        The schedulable nodes.
    clusters
        The demand and the current allocations of each cluster.
    quotas
        The users' weights and limits.
    usage
        Each user's recent slot-seconds. A slot that cannot be divided goes to the user with the least usage per
        weight. Such slots rotate only if the caller repeats the call as the usage grows.
    previous
        The result of the last round. Without it, the allocator infers from the held slots which clusters hold memory
        and GPUs, and can move slots needlessly if tasks of several sizes compete.

    Returns
    -------
    Assignment
        The new allocations. `slots` and `needed` have an entry for each cluster.

    Examples
    --------
    >>> from computemesh.models.clusters import ClusterOptions, Demand
    >>> node = NodeOffer("desk", slots=4, memory=8 * 10**9, gpus=0, score=1.0)
    >>> claims = [ClusterClaim(user, user, ClusterOptions(), (Demand(100),), 0, {}, {}) for user in ("ann", "bob")]
    >>> allocate([node], claims, Quotas()).slots
    {'ann': {'desk': 2}, 'bob': {'desk': 2}}
    """
    ledger = Ledger(nodes, clusters, quotas, usage)
    FairShare(ledger).run(previous.tasks if previous else {})
    waiting = explain_waiting(ledger)
    workers = {cluster: _list_workers(cluster) for cluster in ledger.clusters}
    needed = _add_warm_workers(ledger, workers)
    _grant_spare_slots(ledger, workers, needed)
    names = [offer.name for offer in ledger.index.offers]
    return Assignment(
        {cluster.id: {names[node]: slots[node] for node in sorted(slots)} for cluster, slots in workers.items()},
        {cluster.id: frozenset(names[node] for node in kept) for cluster, kept in needed.items()},
        waiting,
        _list_tasks(ledger, names),
    )


def _list_tasks(ledger: Ledger, names: list[str]) -> dict[str, dict[Resources, dict[str, int]]]:
    tasks: dict[str, dict[Resources, dict[str, int]]] = {cluster.id: {} for cluster in ledger.clusters}
    for name, grants in zip(names, ledger.grants, strict=True):
        for group, count in grants.items():
            by_node = tasks[group.cluster.id].setdefault(group.size, {})
            by_node[name] = by_node.get(name, 0) + count
    return tasks


def _list_workers(cluster: Cluster) -> dict[int, int]:
    """Return the workers that serve demand, and as many other existing workers as the cluster's maximum allows."""
    workers = dict(cluster.granted)
    for node in cluster.held:
        if len(workers) < cluster.maximum:
            workers.setdefault(node, 0)
    return workers


def _add_warm_workers(ledger: Ledger, workers: _Workers) -> dict[Cluster, set[int]]:
    """Bring each cluster to its minimum number of workers, and return the nodes that each cluster needs."""
    index = ledger.index
    needed = {cluster: set(cluster.granted) for cluster in workers}
    allowances = {}
    for user in ledger.users.values():
        limit = UNLIMITED if user.quota.max_slots is None else user.quota.max_slots
        allowances[user] = min(limit, MAX_IDLE_WORKERS // len(ledger.users))
    counts = list(ledger.worker_counts)

    def is_complete(cluster: Cluster) -> bool:
        return len(needed[cluster]) >= cluster.minimum or not allowances[cluster.user]

    def add(cluster: Cluster, node: int) -> None:
        needed[cluster].add(node)
        allowances[cluster.user] -= 1

    for cluster, nodes in workers.items():
        for node in nodes:
            if is_complete(cluster):
                break
            usable = not index.offers[node].restricted and counts[node] < ledger.worker_limits[node]
            if usable and node not in needed[cluster]:
                add(cluster, node)
                counts[node] += 1

    incomplete = [cluster for cluster in workers if not is_complete(cluster)]
    if not incomplete:
        return needed
    # A new worker must also fit beside the workers that are waiting to be retired.
    counts = [0] * len(counts)
    for nodes in workers.values():
        for node in nodes:
            counts[node] += 1
    vacant = index.select(offer.name for offer, count in zip(index.offers, counts, strict=True) if not count)
    room = index.select(
        offer.name for node, offer in enumerate(index.offers) if counts[node] < ledger.worker_limits[node]
    )
    for cluster in incomplete:
        candidates = cluster.allowed & index.unrestricted & room
        free = candidates & ledger.available
        for node in iterate(free & vacant, free, candidates):
            if is_complete(cluster) or len(workers[cluster]) >= cluster.maximum:
                break
            if node not in workers[cluster]:
                workers[cluster][node] = 0
                add(cluster, node)
                counts[node] += 1
                vacant &= ~index.bits[node]
                if counts[node] >= ledger.worker_limits[node]:
                    room ^= index.bits[node]
    return needed


def _grant_spare_slots(ledger: Ledger, workers: _Workers, needed: Mapping[Cluster, set[int]]) -> None:
    """Give the slots that no demand needs to existing workers, so that a new task can start without a new round."""
    residents: dict[int, list[Cluster]] = defaultdict(list)

    def grant(cluster: Cluster, node: int, limit: int) -> None:
        slots = min(limit, ledger.free[node][0], cluster.user.remaining[0])
        if slots > 0:
            workers[cluster][node] += slots
            ledger.free[node][0] -= slots
            cluster.user.remaining[0] -= slots

    for cluster, nodes in workers.items():
        for node in nodes:
            if ledger.free[node][0]:
                grant(cluster, node, cluster.held.get(node, 0) - nodes[node])
                residents[node].append(cluster)
    for node, clusters in sorted(residents.items()):
        for cluster in sorted(clusters, key=lambda other: (node not in needed[other], -workers[other][node])):
            grant(cluster, node, UNLIMITED)
