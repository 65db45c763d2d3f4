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
from computemesh.driver.jobs.queue import QueueState, Transaction
from computemesh.models.batch import ExecutorKind
from computemesh.models.node import NodeInfo
from computemesh.models.plans import Plan, PlanState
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
    served: Mapping[str, Plan] = field(default_factory=dict)
    """See `JobShares.find_served`."""


def get_speed(info: NodeInfo) -> float:
    """Return the relative speed of one of a node's slots. The node's own figure is untrusted."""
    return min(max(info.core_speed, 1e-3), 1e6) if info.core_speed > 0 else 1.0


def get_size(job: ActiveJob) -> Resources:
    """Return the resources of each task of a job."""
    return get_task_size(job.spec.slots, job.spec.requirement.ram, job.spec.requirement.gpu)


def select_served(state: QueueState, limits: ClaimLimits) -> list[tuple[ActiveJob, Plan]]:
    """Return the job whose task each idle group answers next. Waiting clients come first. Users take turns."""

    def get_turn(job: ActiveJob) -> float:
        return state.turns.get((job.spec.command, job.user), 0.0)

    waiting = [job for key in limits.served if (job := state.jobs.get(key)) is not None and job.counts.pending]
    busy, selected = {lease.plan for lease in state.leases.values()} if waiting else set(), []
    for job in sorted(waiting, key=lambda job: (not job.spec.interactive, get_turn(job), job.number)):
        plan = limits.served[job.id]
        head, members = plan.members[0].node, [state.jobs.get(member.job) for member in plan.members]
        intact = plan.state is PlanState.SERVING and all(item and item.counts.running for item in members)
        ready = head in limits.offers and plan.id in limits.catalog.get_support(head).serving
        schedulable = all(member.node in limits.nodes for member in plan.members)
        if intact and ready and schedulable and plan.id not in busy:
            busy.add(plan.id)
            selected.append((job, plan))
    return selected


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
        for plan in self._limits.catalog.plans.values():
            yield from self._claim_group(plan)
        for job, plan in select_served(self._state, self._limits):
            if task := self._transaction.claim(job.id, plan.members[0].node, plan=plan.id):
                yield plan.members[0].node, task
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

    def _claim_group(self, plan: Plan) -> list[tuple[str, StartTask]]:
        """Lease all members of a plan, or none."""
        limits, claimed = self._limits, []
        if self._user_slots[plan.user] + len(plan.members) > limits.max_slots.get(plan.user, math.inf):
            return []
        for member in plan.members:
            job, node = self._state.jobs.get(member.job), member.node
            if job is None or not job.counts.pending or node not in limits.eligible.get(job.id, ()):
                return []
            if node not in limits.nodes or node not in limits.grants.get(plan.user, ()):
                return []
            if not all(placement.fits(get_size(job), room) for room in self._get_room(plan.user, node)):
                return []
        for member in plan.members:
            if task := self._transaction.claim(member.job, member.node):
                self._count(self._state.leases[task.lease])
                claimed.append((member.node, task))
        return claimed

    def _count(self, lease: Lease) -> None:
        if lease.plan:
            return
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

    def _get_room(self, user: str, node: str) -> tuple[Resources, Resources]:
        """Return the unused resources of a user's grant, and those of the whole node."""
        limits, info = self._limits, self._limits.nodes[node]
        if info.batch is None or (info.batch.max_tasks is not None and self._node_tasks[node] >= info.batch.max_tasks):
            return (0, 0, 0), (0, 0, 0)
        granted, used = limits.grants[user][node], self._used[user, node]
        slots = min(granted[0], limits.offers.get(node, {}).get(user, 0)) - used[0]
        if user in limits.max_slots:
            slots = min(slots, limits.max_slots[user] - self._user_slots[user])
        # The allocator can grant memory and GPUs that another user's tasks still occupy.
        _, memory, gpus = self._node_used[node]
        on_node = (slots, info.ram - memory, len(info.gpus) * GPU_UNITS - gpus)
        return (slots, granted[1] - used[1], granted[2] - used[2]), on_node

    def _claim(self, user: str, node: str) -> StartTask | None:
        limits, (in_grant, on_node) = self._limits, self._get_room(user, node)
        if in_grant[0] <= 0:
            return None
        for job in (self._state.jobs[job_id] for job_id in self._jobs[user]):
            size = get_size(job)
            if not job.counts.pending or node not in limits.eligible.get(job.id, ()) or job.id in limits.served:
                continue
            if not placement.fits(size, limits.grants[user][node]):
                continue
            if job.spec.executor is ExecutorKind.MEMBER:
                return None  # The slot stays free until the other members have theirs.
            if not placement.fits(size, in_grant):
                return None  # Smaller tasks of newer jobs would keep this job waiting forever.
            if not placement.fits(size, on_node) or not self._models.admit(job, limits.nodes[node]):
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
