"""Fills the free slots that agents offer, within each user's share."""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from computemesh.driver.allocation.ledger import GPU_UNITS, get_task_size
from computemesh.driver.allocation.model import Resources
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs import placement
from computemesh.driver.jobs.model import ActiveJob, Lease
from computemesh.driver.jobs.model_capacity import ModelCapacity
from computemesh.driver.jobs.queue import Transaction
from computemesh.models.node import NodeInfo
from computemesh.protocol.batch import StartTask

MAX_CLAIMS = 500
"""Per transaction, so that other writers wait only briefly."""


@dataclass(frozen=True, slots=True)
class ClaimLimits:
    """A snapshot of everything that limits claims, apart from the queue itself."""

    nodes: Mapping[str, NodeInfo]
    """The schedulable nodes."""
    offers: Mapping[str, Mapping[str, int]]
    """By node and user, the slots that the agent has asked to fill."""
    grants: Mapping[str, Mapping[str, Resources]]
    """By user and node, the allocator's grants."""
    max_slots: Mapping[str, int]
    """The part of each user's quota that their clusters do not occupy. Users without a quota have no entry."""
    eligible: Mapping[str, frozenset[str]]
    """By job, the nodes that can run it."""
    usage: Mapping[str, float]
    """By user, the recent slot seconds of batch tasks."""
    catalog: Catalog = field(default_factory=Catalog)


def get_speed(info: NodeInfo) -> float:
    """Return the relative speed of one of a node's slots. The node's own figure is untrusted."""
    return min(max(info.core_speed, 1e-3), 1e6) if info.core_speed > 0 else 1.0


def get_size(job: ActiveJob) -> Resources:
    """Return the resources of each task of a job."""
    return get_task_size(job.spec.slots, job.spec.requirement.ram, job.spec.requirement.gpu)


class ClaimRound:
    """Leases tasks inside one transaction. `now` is in seconds since the epoch."""

    def __init__(self, transaction: Transaction, limits: ClaimLimits, now: float) -> None:
        self._transaction, self._state, self._limits, self._now = transaction, transaction.state, limits, now
        self._used: defaultdict[tuple[str, str], list[int]] = defaultdict(lambda: [0, 0, 0])
        self._node_used: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0, 0])
        self._node_tasks: Counter[str] = Counter()
        self._user_slots: Counter[str] = Counter()
        self._models = ModelCapacity(limits.catalog)
        self._loads: dict[str, dict[str, placement.NodeLoad]] = {}
        """By job and node, for the jobs with mixed costs that this round has considered."""
        self._jobs: defaultdict[str, list[str]] = defaultdict(list)
        for lease in self._state.leases.values():
            self._count(lease)
        for job in self._state.jobs.values():
            if job.counts.pending:
                self._jobs[job.user].append(job.id)

    def run(self) -> Iterator[tuple[str, StartTask]]:
        """Yield each new lease with its node. The fastest nodes choose first."""
        nodes, grants = self._limits.nodes, self._limits.grants
        shares = [(user, node) for user in self._jobs for node in grants.get(user, ()) if node in nodes]
        shares.sort(key=lambda share: (-get_speed(nodes[share[1]]), share[1]))
        for node, group in itertools.groupby(shares, key=lambda share: share[1]):
            users = [user for user, _ in group]
            while users:
                # A node's limit on tasks can be lower than its slots, so the users take turns.
                user = min(users, key=lambda name: (self._user_slots[name], self._limits.usage.get(name, 0.0)))
                if (task := self._claim(user, node)) is None:
                    users.remove(user)
                else:
                    self._count(self._state.leases[task.lease])
                    yield node, task

    def _count(self, lease: Lease) -> None:
        job = self._state.jobs[lease.job]
        for resource, amount in enumerate(get_size(job)):
            self._used[job.user, lease.node][resource] += amount
            self._node_used[lease.node][resource] += amount
        self._node_tasks[lease.node] += 1
        self._models.add(job, lease.node)
        if job.id in self._loads:
            self._loads[job.id][lease.node].running += 1
            self._loads[job.id][lease.node].remaining_cost += lease.cost
        # Tasks on a suspended or offline node must not keep the user's other tasks waiting.
        self._user_slots[job.user] += job.spec.slots if lease.node in self._limits.nodes else 0

    def _claim(self, user: str, node: str) -> StartTask | None:
        limits, support = self._limits, self._limits.nodes[node].batch
        if support is None or (support.max_tasks is not None and self._node_tasks[node] >= support.max_tasks):
            return None
        granted, used = limits.grants[user][node], self._used[user, node]
        slots = min(granted[0], limits.offers.get(node, {}).get(user, 0)) - used[0]
        if user in limits.max_slots:
            slots = min(slots, limits.max_slots[user] - self._user_slots[user])
        if slots <= 0:
            return None
        for job in (self._state.jobs[job_id] for job_id in self._jobs[user]):
            size = get_size(job)
            if not job.counts.pending or node not in limits.eligible.get(job.id, ()):
                continue
            if not placement.fits(size, granted):
                continue
            if not placement.fits(size, (slots, granted[1] - used[1], granted[2] - used[2])):
                return None  # Smaller tasks of newer jobs would keep this job waiting forever.
            # The allocator can grant memory and GPUs that another user's tasks still occupy.
            info, (_, memory, gpus) = limits.nodes[node], self._node_used[node]
            if not placement.fits(size, (slots, info.ram - memory, len(info.gpus) * GPU_UNITS - gpus)):
                continue
            if not self._models.admit(job, info):
                continue
            if (max_cost := self._get_max_cost(job, node)) and (
                task := self._transaction.claim(job.id, node, max_cost)
            ):
                return task
        return None

    def _get_max_cost(self, job: ActiveJob, node: str) -> float:
        if not job.mixed_costs:
            return math.inf
        if job.id not in self._loads:
            self._loads[job.id] = self._measure_loads(job)
        loads, pending = self._loads[job.id], (*self._transaction.get_cost_range(job.id), job.pending_cost)
        return placement.select_max_cost(loads[node].speed, pending, loads.values())

    def _measure_loads(self, job: ActiveJob) -> dict[str, placement.NodeLoad]:
        nodes, eligible = self._limits.nodes, self._limits.eligible[job.id]
        loads = {
            name: placement.NodeLoad(get_speed(nodes[name]), _count_task_slots(job, granted, nodes[name]))
            for name, granted in self._limits.grants[job.user].items()
            if name in eligible and name in nodes
        }
        for lease in self._state.leases.values():
            if lease.job == job.id and (load := loads.get(lease.node)) is not None:
                seconds = self._now - lease.started_at
                if (remaining := placement.estimate_remaining_cost(job, lease.cost, load.speed, seconds)) is not None:
                    load.running += 1
                    load.remaining_cost += remaining
        return loads


def _count_task_slots(job: ActiveJob, granted: Resources, info: NodeInfo) -> int:
    count = granted[0] // job.spec.slots
    return count if info.batch is None or info.batch.max_tasks is None else min(count, info.batch.max_tasks)
