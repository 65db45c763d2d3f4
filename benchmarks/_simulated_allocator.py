"""Rounds of the allocator on a generated mesh."""

from __future__ import annotations

import random
import time
from dataclasses import replace

from computemesh.driver.allocation.allocator import ClusterClaim, NodeOffer, allocate
from computemesh.driver.allocation.quotas import Quota, Quotas
from computemesh.models.clusters import ClusterOptions, Demand

GB = 10**9


def create_nodes(count: int, users: list[str], rng: random.Random) -> list[NodeOffer]:
    """Return nodes of mixed sizes. A tenth have a GPU, and a twentieth allow only a few users."""
    return [
        NodeOffer(
            f"node-{number}",
            slots=(slots := rng.choice((2, 4, 8, 8, 16, 32))),
            memory=int(slots * rng.uniform(1, 4) * GB),
            gpus=int(rng.random() < 0.1),
            score=rng.random(),
            users=frozenset(rng.sample(users, 5)) if rng.random() < 0.05 else None,
        )
        for number in range(count)
    ]


def create_demand(nodes: list[NodeOffer], rng: random.Random) -> tuple[Demand, ...]:
    """Return plain tasks, and for some users also tasks that request memory, GPUs, several slots or certain nodes."""
    plain = Demand(rng.choice((len(nodes) // 200, len(nodes) // 20, 10 * len(nodes), 10 * len(nodes))))
    tasks = len(nodes) // 50
    special = (
        Demand(tasks, memory=rng.randint(1, 8) * GB),
        Demand(tasks // 4, gpus=1),
        Demand(tasks, slots=4),
        Demand(tasks, nodes=tuple(node.name for node in rng.sample(nodes, len(nodes) // 100))),
    )
    return (plain, rng.choice(special)) if rng.random() < 0.4 else (plain,)


def time_rounds(node_count: int, user_count: int, seed: int) -> dict[str, float]:
    """Return the seconds of one round in each situation. Each round starts from the result of the previous one."""
    rng = random.Random(seed)
    users = [f"user-{number}" for number in range(user_count)]
    nodes = create_nodes(node_count, users, rng)
    quotas = Quotas(users={user: Quota(rng.choice((1, 1, 2, 4))) for user in users})
    usage = {user: rng.uniform(0, 10**5) for user in users}
    demand = {user: create_demand(nodes, rng) for user in users}
    claims = [ClusterClaim(user, user, ClusterOptions(), (), 4, {}, {}) for user in users]
    changed = demand | {user: create_demand(nodes, rng) for user in rng.sample(users, user_count // 10)}
    situations: dict[str, tuple[list[NodeOffer], dict[str, tuple[Demand, ...]]]] = {
        "empty mesh, all users arrive": (nodes, demand),
        "no change": (nodes, demand),
        "a tenth of the users change their demand": (nodes, changed),
        "a tenth of the nodes leave": (nodes[node_count // 10 :], changed),
        "one user takes every slot": (nodes, {users[0]: (Demand(100 * node_count),)}),
        "all other users return": (nodes, demand | {users[0]: (Demand(100 * node_count),)}),
    }
    seconds, assignment = {}, None
    for name, (offers, demands) in situations.items():
        claims = [replace(claim, demand=demands.get(claim.user, ())) for claim in claims]
        start = time.perf_counter()
        assignment = allocate(offers, claims, quotas, usage, assignment)
        seconds[name] = time.perf_counter() - start
        claims = [replace(claim, held=assignment.slots[claim.id], busy=assignment.slots[claim.id]) for claim in claims]
    return seconds
