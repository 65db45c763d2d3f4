"""Whether a node may be given work at all, and whether it has what a task asks.

Gates come before scores: a node behind a closed gate gets nothing however good it is. A fact that nobody knows never
closes a gate; a requirement on an unknown fact is not met and says so.
"""

from __future__ import annotations

from dataclasses import dataclass

from computemesh.models.node import HarvestState, Health, Node, TaskAllowlist
from computemesh.models.requirements import Requirement


@dataclass(frozen=True, slots=True)
class EligibilityLimits:
    """The bounds that gates look at, from configuration (``computemesh.placement``)."""

    battery: float = 60.0
    """Least charge in percent of a node that is not on mains power."""
    temperature: float = 90.0
    """Hottest sensor in °C."""


def unschedulable_reasons(node: Node, limits: EligibilityLimits) -> tuple[str, ...]:
    """Return why `node` may not be given work, one phrase a reason; empty when it may."""
    if node.health is Health.DEAD:
        # What a node that is not there last said of itself is no reason.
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
        if sample.battery is not None and not sample.charging and sample.battery < limits.battery:
            reasons.append(f"runs on battery at {sample.battery:.0f} %, below {limits.battery:.0f} %")
        if sample.temperature is not None and sample.temperature > limits.temperature:
            reasons.append(f"is too hot: {sample.temperature:.0f} °C, above {limits.temperature:.0f} °C")
    return tuple(reasons)


_HARVEST_REASONS = {
    HarvestState.IN_USE: "is in use by its owner",
    HarvestState.BLOCKED_BY_POLICY: "is idle but not lent yet",
    HarvestState.SUSPENDED: "is suspended for its owner",
    HarvestState.EVICTING: "is being given back to its owner",
}


def unmet_requirements(requirement: Requirement, node: Node) -> tuple[str, ...]:
    """Return what `node` lacks of `requirement` even when nothing else runs there, one phrase a lack.

    Counted resources are compared with all that the node lends; what other tasks hold at the moment is the
    scheduler's to subtract.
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
        best = max((gpu.vram for gpu in info.gpus), default=0)
        required = max(1, round(requirement.gpu + 0.499))
        suitable = sum(gpu.vram >= requirement.vram for gpu in info.gpus)
        if suitable < required:
            reasons.append(
                f"has {suitable} of {required} GPUs with {format_size(requirement.vram)}; its best has {format_size(best)}"
                if info.gpus
                else f"has no GPU with {format_size(requirement.vram)}"
            )
    if requirement.cuda > info.cuda:
        supported = "has no CUDA" if info.cuda == (0, 0) else "has CUDA {}.{}".format(*info.cuda)
        reasons.append("{}, needs {}.{}".format(supported, *requirement.cuda))
    if requirement.network > node.network.throughput:
        reasons.append(
            f"reaches {node.network.throughput / 1e6:.0f} of {requirement.network / 1e6:.0f} Mbit/s"
            if node.network.throughput
            else "has no measured network throughput"
        )
    charge = sample.battery if sample is not None and not sample.charging else None
    if charge is not None and charge < requirement.battery:
        reasons.append(f"has {charge:.0f} % of {requirement.battery:.0f} % battery")
    if requirement.pool and requirement.pool not in info.pools:
        reasons.append(f"is not in pool {requirement.pool!r}")
    reasons.extend(_unmet_packages(requirement.packages, info.packages))
    return tuple(reasons)


def allowlist_violation(allowlist: TaskAllowlist, pool: str, executor: str, user: str) -> str:
    """Return in words why an owner's terms keep a task off the machine; empty when they let it in.

    An empty `executor` is the worker's own threads; an empty `user`: nobody knows whose the task is.
    """
    if allowlist.users is not None and user not in allowlist.users:
        return f"its owner lets only tasks of {_join_names(allowlist.users)} run there"
    if allowlist.pools is not None and pool not in allowlist.pools:
        return f"its owner lends it only to tasks of pool {_join_names(allowlist.pools)}"
    if allowlist.executors is not None and (executor or "thread") not in allowlist.executors:
        return f"its owner lets tasks run there only as {_join_names(allowlist.executors)}"
    return ""


def _join_names(names: tuple[str, ...]) -> str:
    return " or ".join(names) or "nobody"


def _unmet_packages(required: tuple[str, ...], installed: dict[str, str] | None) -> list[str]:
    if not required:
        return []
    if installed is None:
        return ["does not say which packages it has"]
    from packaging.requirements import Requirement as PackageRequirement
    from packaging.utils import canonicalize_name

    reasons = []
    for text in required:
        package = PackageRequirement(text)
        version = installed.get(canonicalize_name(package.name))
        if version is None:
            reasons.append(f"has no {package.name}")
        elif not package.specifier.contains(version, prereleases=True):
            reasons.append(f"has {package.name} {version}, needs {package.specifier}")
    return reasons


def format_size(nbytes: float) -> str:
    """Return bytes as people say them, such as ``16 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if nbytes < 1000:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1000
    return f"{nbytes:.3g} TB"
