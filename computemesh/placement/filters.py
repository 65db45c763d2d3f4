"""Filters that decide whether a node can run a task. Only nodes that pass them are scored.

A missing metric never makes a node unschedulable, but it cannot satisfy a task's network or package requirement.
Reasons are phrases that follow the node name in a message, such as "is cordoned".
"""

from __future__ import annotations

from dataclasses import dataclass

from computemesh.models.images import is_image_allowed
from computemesh.models.node import BatchSupport, HarvestState, Health, Node, TaskAllowlist
from computemesh.models.requirements import Requirement
from computemesh.models.task_options import ANY_EXECUTOR, EXECUTORS
from computemesh.utils.formatting import format_size

_HARVEST_REASONS = {  # A node's "harvest" state says whether the mesh may use it now.
    HarvestState.IN_USE: "is in use by its owner",
    HarvestState.BLOCKED_BY_POLICY: "is blocked by its sharing policy",
    HarvestState.SUSPENDED: "is suspended for its owner",
    HarvestState.EVICTING: "is evicting its tasks",
}


@dataclass(frozen=True, slots=True)
class EligibilityLimits:
    """Thresholds beyond which a node is unschedulable, from the ``computemesh.placement`` configuration."""

    min_battery: float = 60.0  # Percent. Ignored for nodes on AC power.
    max_temperature: float = 90.0  # °C


def unschedulable_reasons(node: Node, limits: EligibilityLimits) -> tuple[str, ...]:
    """Return the reasons why `node` cannot accept any task, or an empty tuple if it is schedulable."""
    if node.health is Health.DEAD:
        # The rest of a dead node's state is stale.
        return (node.rejection_reason or "is dead",)
    reasons: list[str] = []
    if node.rejection_reason:
        reasons.append(node.rejection_reason)
    if node.health is not Health.ALIVE:
        reasons.append(f"is {node.health}")
    if node.cordoned:
        reasons.append("is draining" if node.draining else "is cordoned")
    if node.harvest is not HarvestState.AVAILABLE:
        reasons.append(_HARVEST_REASONS[node.harvest])
    sample = node.sample
    if sample is not None:
        if sample.battery is not None and not sample.charging and sample.battery < limits.min_battery:
            reasons.append(f"runs on battery at {sample.battery:.0f} %, below {limits.min_battery:.0f} %")
        if sample.temperature is not None and sample.temperature > limits.max_temperature:
            reasons.append(f"is too hot: {sample.temperature:.0f} °C, above {limits.max_temperature:.0f} °C")
    return tuple(reasons)


def unmet_requirements(requirement: Requirement, node: Node) -> tuple[str, ...]:
    """Return a reason for each part of `requirement` that `node` cannot meet even when it is empty.

    The scheduler accounts separately for resources that other tasks have reserved.
    """
    info, sample = node.info, node.sample
    reasons: list[str] = []
    if requirement.cpu > info.cores:
        reasons.append(f"has {info.cores:g} of {requirement.cpu:g} cores")
    if requirement.ram > info.ram:
        reasons.append(f"has {format_size(info.ram)} of {format_size(requirement.ram)} RAM")
    if requirement.gpu > len(info.gpus):
        reasons.append(f"has {len(info.gpus)} of {requirement.gpu:g} GPUs")
    if requirement.vram:
        largest = format_size(max((gpu.vram for gpu in info.gpus), default=0))
        required = max(1, round(requirement.gpu + 0.499))  # Round up, but ignore an excess below 0.001.
        suitable = sum(gpu.vram >= requirement.vram for gpu in info.gpus)
        if suitable < required:
            reasons.append(
                f"has {suitable} of {required} GPUs with {format_size(requirement.vram)} (largest: {largest})"
                if info.gpus
                else f"has no GPU with {format_size(requirement.vram)}"
            )
    if requirement.cuda > info.cuda:
        supported = "has no CUDA" if info.cuda == (0, 0) else "has CUDA {}.{}".format(*info.cuda)
        reasons.append("{}, needs {}.{}".format(supported, *requirement.cuda))
    if requirement.network > node.network.throughput:
        reasons.append(
            f"has {node.network.throughput / 1e6:.0f} of {requirement.network / 1e6:.0f} Mbit/s network throughput"
            if node.network.throughput
            else "has no measured network throughput"
        )
    charge = sample.battery if sample is not None and not sample.charging else None
    if charge is not None and charge < requirement.battery:
        reasons.append(f"has {charge:.0f} % of {requirement.battery:.0f} % battery")
    if requirement.pool and requirement.pool not in info.pools:
        reasons.append(f"is not in pool {requirement.pool!r}")
    if requirement.nodes and info.name not in requirement.nodes:
        reasons.append("is not one of the requested nodes")
    reasons.extend(unmet_packages(requirement.packages, info.packages))
    return tuple(reasons)


def container_violation(support: BatchSupport, image: str, network: bool) -> str:
    """Return why a node refuses a job's container, as a phrase that follows its name. Empty if it does not."""
    if image and not is_image_allowed(image, support.images):
        return f"does not allow the image {image}" if support.images else "does not run containers"
    return "does not allow network access for containers" if network and not support.container_network else ""


def allowlist_violation(allowlist: TaskAllowlist, pool: str, executor: str, user: str) -> str:
    """Return why the owner's allowlist excludes a task, or an empty string if the task is allowed.

    An empty `executor` means the thread executor. An empty `user` means that the user is unknown.
    """
    if allowlist.users is not None and user not in allowlist.users:
        return f"only accepts tasks from user {_join_names(allowlist.users)}"
    if allowlist.pools is not None and pool not in allowlist.pools:
        return f"only accepts tasks for pool {_join_names(allowlist.pools)}"
    executors = EXECUTORS if executor == ANY_EXECUTOR else (executor or "thread",)
    if allowlist.executors is not None and set(executors).isdisjoint(allowlist.executors):
        return f"only accepts tasks with executor {_join_names(allowlist.executors)}"
    return ""


def _join_names(names: tuple[str, ...]) -> str:
    return " or ".join(names) or "(none)"


def unmet_packages(required: tuple[str, ...], installed: dict[str, str] | None) -> list[str]:
    """Return a reason for each PEP 508 requirement that the `installed` versions do not meet."""
    if not required:
        return []
    if installed is None:
        return ["does not report its installed packages"]
    from packaging.requirements import Requirement as PackageRequirement
    from packaging.utils import canonicalize_name

    reasons = []
    for text in required:
        package = PackageRequirement(text)
        version = installed.get(canonicalize_name(package.name))
        try:
            satisfied = version is not None and package.specifier.contains(version, prereleases=True)
        except ValueError:  # Python does not convert numbers with thousands of digits.
            satisfied = False
        if version is None:
            reasons.append(f"has no {package.name}")
        elif not satisfied:
            reasons.append(f"has {package.name} {version}, needs {package.specifier}")
    return reasons
