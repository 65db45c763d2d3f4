"""Explains to a user why a cluster has fewer slots than it could use."""

from __future__ import annotations

from computemesh.driver.allocation.ledger import GPU_UNITS, Cluster, Group, Ledger
from computemesh.utils.formatting import format_count, format_size

_NAMED_USERS = 3


def explain_waiting(ledger: Ledger) -> dict[str, str]:
    """Return the reason by cluster ID. A cluster that has every slot that it can use is not waiting."""
    holders = [cluster for cluster in ledger.clusters if cluster.slots]
    holders.sort(key=lambda cluster: (-cluster.priority, -cluster.user.used[0], cluster.id))
    reasons = {}
    for cluster in ledger.clusters:
        pending = [group for group in cluster.groups if group.pending]
        if reason := next(filter(None, (_explain_group(ledger, group, holders) for group in pending)), ""):
            demand = cluster.slots + sum(group.pending * group.size[0] for group in pending)
            reasons[cluster.id] = f"The cluster has {cluster.slots} of the {demand} slots that it could use. {reason}"
    return reasons


def _explain_group(ledger: Ledger, group: Group, holders: list[Cluster]) -> str:
    cluster, user = group.cluster, group.cluster.user
    if not ledger.index.offers:
        return "No node is available. See `mesh nodes`."
    if not cluster.allowed:
        return "Every available node excludes you, is outside the cluster's pools, or failed to build its environment."
    if not group.eligible:
        return (
            f"No available node meets the requirements of {format_count(group.pending, 'task')} ({_describe(group)})."
        )
    quota = user.quota
    limits = (
        format_count(quota.max_slots or 0, "slot"),
        f"{format_size(quota.max_memory or 0)} of memory",
        format_count(quota.max_gpus or 0, "GPU"),
    )
    for needed, remaining, limit in zip(group.size, user.remaining, limits, strict=True):
        if needed > remaining:
            return f"Your quota is {limit}. An administrator can raise it with `mesh quota set`."

    candidates = group.candidates
    ahead: dict[str, str] = {}
    for holder in holders:
        if holder is cluster or holder.user.name in ahead or not holder.serving & candidates:
            continue
        if len(ahead) == _NAMED_USERS:
            ahead[""] = "others"
            break
        name = "your other clusters" if holder.user is user else holder.user.name
        slots = holder.user.used[0] - (cluster.slots if holder.user is user else 0)
        priority = f", priority {holder.priority}" if holder.priority != cluster.priority else ""
        ahead[holder.user.name] = (
            f"{name} ({format_count(slots, 'slot')}, weight {holder.user.quota.weight:g}{priority})"
        )
    if ahead:
        return f"It shares the nodes with {', '.join(ahead.values())}. Your weight is {quota.weight:g}."
    if candidates != group.eligible:
        return f"Its maximum is {format_count(cluster.maximum, 'worker')}."
    return ""


def _describe(group: Group) -> str:
    slots, memory, gpus = group.size
    parts = [format_count(slots, "slot")]
    if memory:
        parts.append(f"{format_size(memory)} of memory")
    if gpus:
        parts.append(f"{gpus / GPU_UNITS:g} GPU{'s' * (gpus > GPU_UNITS)}")
    return ", ".join(parts)
