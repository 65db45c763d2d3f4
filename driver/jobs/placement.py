"""Pure decisions of the job queue: which nodes can run a job, and which task a free slot gets."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from computemesh.driver.allocation.ledger import MAX_GROUPS
from computemesh.driver.allocation.model import Resources
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs.model import ActiveJob
from computemesh.models.batch import JobSpec
from computemesh.models.clusters import Demand
from computemesh.models.node import Node
from computemesh.models.plans import Plan
from computemesh.models.quota import Quota
from computemesh.placement.filters import allowlist_violation, container_violation, unmet_requirements
from computemesh.utils.formatting import format_count, format_names

SPEED_TOLERANCE = 1.25
"""A node counts as faster than another one only above this ratio, because the benchmark varies."""
MAX_SLOWDOWN = 4.0
"""A slow node prefers tasks that take it at most this many times as long as the costliest task takes the fastest."""


def explain_exclusion(spec: JobSpec, user: str, node: Node, catalog: Catalog, installing: bool = False) -> str:
    """Return why a node cannot run a job even when it is idle, as a phrase that follows its name. Empty if it can.

    With `installing`, a node that may still get the job's model counts as able.
    """
    support = node.info.batch
    if support is None or spec.executor not in support.executors:
        return f"does not support {spec.executor} jobs"
    if support.max_tasks == 0:
        return "accepts no batch tasks"
    if violation := container_violation(support, spec.image, spec.network):
        return violation
    if violation := allowlist_violation(node.task_allowlist, spec.requirement.pool, "process", user):
        return violation
    if unmet := unmet_requirements(spec.requirement, node):
        return unmet[0]
    if spec.model is None or (installing and node.name not in catalog.reports):
        return ""
    return catalog.explain_exclusion(spec.command, spec.model, node.info, installing)


def find_plan(spec: JobSpec, user: str, nodes: Iterable[Node], catalog: Catalog) -> Plan | None:
    """Return the active plan of a job's model, if each member may receive the job. All of them see its data."""
    plan = catalog.plans.get(spec.command)
    if plan is None or spec.model is None or spec.model.digest != plan.digest:
        return None
    names = {member.node for member in plan.members}
    refused = (
        allowlist_violation(node.task_allowlist, spec.requirement.pool, "process", user)
        or unmet_requirements(spec.requirement, node)
        or catalog.explain_prohibition(plan.model, node.info)
        for node in nodes
        if node.name in names
    )
    return None if any(refused) else plan


def describe_outage(plan: Plan) -> str:
    """Return why the requests to a plan's model cannot run."""
    parts = (f"The model {plan.model} is not being served.", plan.reason, plan.problem, "See `mesh models plans`.")
    return " ".join(filter(None, parts))


def get_placement_key(spec: JobSpec) -> Hashable:
    """Return the part of a job that `explain_exclusion` reads."""
    return spec.executor, spec.requirement, spec.image, spec.network, spec.model and (spec.command, spec.model)


def allows_more_time(job: ActiveJob, node: Node, others: Iterable[Node], catalog: Catalog) -> bool:
    """Return whether one of `others` can run a job, and its owner allows longer tasks than the owner of `node`."""

    def get_timeout(item: Node) -> float:
        return (item.info.batch.timeout if item.info.batch else None) or math.inf

    longer = (other for other in others if get_timeout(other) > get_timeout(node))
    return any(not explain_exclusion(job.spec, job.user, other, catalog) for other in longer)


def explain_quota(spec: JobSpec, quota: Quota) -> str:
    """Return why a single task exceeds a user's quota. Empty if it does not."""
    needs = (
        ("slots", spec.slots, quota.max_slots),
        ("bytes of memory", spec.requirement.ram, quota.max_memory),
        ("GPUs", spec.requirement.gpu, quota.max_gpus),
    )
    for unit, needed, limit in needs:
        if limit is not None and needed > limit:
            return (
                f"Each task needs {needed:,} {unit}, but your quota is {limit:,}. "
                "Request less, or ask an administrator to raise the quota."
            )
    return ""


def explain_unsatisfiable(
    spec: JobSpec, user: str, nodes: Sequence[Node], rule_pools: Iterable[str], catalog: Catalog
) -> str:
    """Return why none of the mesh's nodes, online or not, can run a job. Empty if one can, or if there are no nodes.

    The members of the pools in `rule_pools` can change with the time of day. Charge and throughput vary too.
    """
    if nodes and (unknown := set(spec.requirement.nodes).difference(node.name for node in nodes)):
        return f"No node is named {min(unknown)!r:.100}. Run `mesh nodes` to list nodes."
    requirement = replace(spec.requirement, battery=0.0, network=0)
    if requirement.pool in rule_pools:
        nodes = [replace(node, info=replace(node.info, pools=(requirement.pool,))) for node in nodes]
    relaxed = msgspec.structs.replace(spec, requirement=requirement)
    reasons = {node.name: explain_exclusion(relaxed, user, node, catalog, installing=True) for node in nodes}
    if not reasons or not all(reasons.values()):
        return ""
    return f"No node can run this job: {summarize_reasons(reasons)}. {get_advice(spec)}"


def get_advice(spec: JobSpec) -> str:
    """Return what a user can do about a job that no node can run."""
    if spec.model is None:
        return "Change its requirements, or add such a node."
    return f"Run `mesh models list {spec.command}`. `mesh models plan` shows whether several nodes can share a model."


def summarize_reasons(reasons: Mapping[str, str]) -> str:
    """Join the three most common reasons of nodes.

    Examples
    --------
    >>> summarize_reasons({"desk": "has no CUDA", "rack": "has no CUDA", "lab": "is dead"})
    'desk (and 1 other node) has no CUDA, lab is dead'
    """
    examples = {reason: name for name, reason in reversed(list(reasons.items()))}
    parts = []
    for reason, count in Counter(reasons.values()).most_common():
        others = f" (and {format_count(count - 1, 'other node')})" if count > 1 else ""
        parts.append(f"{examples[reason]}{others} {reason}")
    return format_names(parts, limit=3)


def build_demand(jobs: Iterable[tuple[JobSpec, int, frozenset[str]]], slots: Mapping[str, int]) -> tuple[Demand, ...]:
    """Return one user's demand. Older jobs come first, so a job is omitted while they can fill all of its nodes.

    Parameters
    ----------
    jobs
        Oldest first, each job's settings, its number of pending and running tasks, and the nodes that can run it.
    slots
        The slots of each node.
    """
    groups: Counter[Demand] = Counter()
    filled: set[str] = set()
    for spec, tasks, nodes in jobs:
        if not tasks or nodes <= filled:
            continue
        group = Demand(0, spec.slots, spec.requirement.ram, spec.requirement.gpu, tuple(sorted(nodes)))
        if group in groups or len(groups) < MAX_GROUPS:
            groups[group] += tasks
        # Larger tasks can leave slots unused.
        if (group.slots, group.memory, group.gpus) == (1, 0, 0) and groups[group] >= sum(slots[node] for node in nodes):
            filled |= nodes
    return tuple(replace(group, tasks=tasks) for group, tasks in groups.items())


def fits(size: Resources, available: Sequence[int]) -> bool:
    """Return whether a task of `size` fits into `available`. A resource that the task does not request is ignored."""
    return all(not needed or needed <= free for needed, free in zip(size, available, strict=True))


def estimate_remaining_cost(job: ActiveJob, cost: float, speed: float, seconds: float) -> float | None:
    """Return the part of a running task's cost that is still to do, or None if it takes far longer than its cost."""
    if not job.seconds_per_unit:
        return cost
    done = seconds * speed / job.seconds_per_unit
    return max(0.0, cost - done) if done < 2 * cost else None


@dataclass(slots=True)
class NodeLoad:
    """A node's part in one job."""

    speed: float
    slots: int = 0
    """The number of the job's tasks that the node can run at once."""
    running: int = 0
    remaining_cost: float = 0.0
    """Of the running tasks together."""


def select_max_cost(speed: float, pending: tuple[float, float, float], nodes: Collection[NodeLoad]) -> float:
    """Return the highest cost that a free slot should take, or 0 if faster slots would finish every task sooner.

    This is the longest-processing-time rule for machines of different speeds (Gonzalez, Ibarra and Sahni, "Bounds for
    LPT schedules on uniform processors", 1977), decided for one slot at a time: a slot takes the costliest task that it
    can finish before the whole job could end.

    Parameters
    ----------
    speed
        The speed of the free slot.
    pending
        The lowest, the highest and the total cost of the pending tasks.
    nodes
        All nodes that the job can use, including that of the free slot.

    Examples
    --------
    >>> select_max_cost(1, (1, 40, 90), [NodeLoad(speed=1, slots=1), NodeLoad(speed=8, slots=1)])
    10.0
    """
    lowest, highest, total = pending
    fastest = max(node.speed for node in nodes if node.slots)
    if fastest <= speed * SPEED_TOLERANCE:
        return math.inf
    remaining = total + sum(node.remaining_cost for node in nodes)
    makespan = max(remaining / sum(node.speed * node.slots for node in nodes), highest / fastest)
    if (limit := speed * min(makespan, MAX_SLOWDOWN * highest / fastest)) >= lowest:
        return limit
    if faster := [node for node in nodes if node.running and node.speed > speed * SPEED_TOLERANCE]:
        backlog = total - lowest + sum(node.remaining_cost for node in faster)
        delay = backlog / sum(node.speed * node.running for node in faster)
        if delay + lowest / max(node.speed for node in faster) < lowest / speed:
            return 0.0
    return lowest
