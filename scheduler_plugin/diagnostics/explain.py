"""Records and explains placement decisions for ``mesh why``."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from dask.typing import Key

from computemesh.models.node import Node
from computemesh.models.requirements import Requirement
from computemesh.placement.filters import unmet_requirements
from computemesh.placement.scoring import NodeScore
from computemesh.protocol.codec import to_builtins
from computemesh.scheduler_plugin.placement.resources import FreeResources, describe_shortage, try_reserve
from computemesh.utils.formatting import format_count, format_size

# The penalty is added to a task's estimated finish time. A lower node score gives a higher penalty.
PlacementRecord = tuple[str, tuple[float, ...], float, float, int]
"""Node, score components, penalty in seconds, Unix time, and number of workers compared.

This is a plain tuple because the garbage collector stops tracking tuples of atomic values.
"""
FINAL_STATES = {"memory": "is done", "erred": "failed", "forgotten": "its result has been released"}


def format_requirement(requirement: Requirement) -> str:
    """Format a requirement, such as ``2 GPUs with 24 GB, CUDA 12.2``."""
    parts: list[str] = []
    if requirement.cpu:
        parts.append(f"{requirement.cpu:g} core{'s' * (requirement.cpu != 1)}")
    if requirement.ram:
        parts.append(f"{format_size(requirement.ram)} RAM")
    if requirement.gpu or requirement.vram:
        count = requirement.gpu or 1
        with_memory = f" with {format_size(requirement.vram)}" if requirement.vram else ""
        parts.append(f"{count:g} GPU{'s' * (count > 1)}{with_memory}")
    if requirement.cuda != (0, 0):
        parts.append("CUDA {}.{}".format(*requirement.cuda))
    if requirement.network:
        parts.append(f"{requirement.network / 1e6:.0f} Mbit/s")
    if requirement.battery:
        parts.append(f"{requirement.battery:.0f} % battery")
    if requirement.pool:
        parts.append(f"a node of pool {requirement.pool!r}")
    if requirement.nodes:
        parts.append(f"node {' or '.join(requirement.nodes[:5])}{' or others' if len(requirement.nodes) > 5 else ''}")
    if requirement.packages:
        parts.append(f"the packages {', '.join(requirement.packages)}")
    return ", ".join(parts) or "nothing"


def explain_unschedulable(requirement: Requirement, nodes: Iterable[Node]) -> str:
    """Describe a requirement that no node meets, and name the node that comes closest."""
    prefix = f"needs {format_requirement(requirement)}"
    candidates = [(unmet_requirements(requirement, node), node) for node in nodes]
    if not candidates:
        return f"{prefix}; no node has reported its resources"
    candidates = [(unmet or (node.rejection_reason or "does not allow the task",), node) for unmet, node in candidates]
    unmet, best = min(
        candidates,
        key=lambda pair: (len(pair[0]), _compute_shortfall(requirement, pair[1]), pair[1].name),
    )
    only_gpus = all("GPU" in text for text in unmet)
    if only_gpus and best.info.gpus:
        available = f"{len(best.info.gpus)} with {format_size(max(gpu.vram for gpu in best.info.gpus))}"
        return f"{prefix}; the best node has {available} ({best.name})"
    return f"{prefix}; the best node, {best.name}, {' and '.join(unmet)}"


def _compute_shortfall(requirement: Requirement, node: Node) -> float:
    """Return the sum of the fractions of CPU, RAM, GPUs and VRAM that the node lacks."""
    info = node.info
    gpu_memory = max((gpu.vram for gpu in info.gpus), default=0)
    pairs = (
        (requirement.cpu, info.cores),
        (requirement.ram, info.ram),
        (requirement.gpu, len(info.gpus)),
        (requirement.vram, gpu_memory),
    )
    return sum(max(0.0, 1 - available / required) for required, available in pairs if required)


def score_to_dict(score: NodeScore | None) -> dict[str, float]:
    """Return the rounded components of a score."""
    scores: dict[str, float] = to_builtins(score) if score is not None else {}
    return {name: round(value, 4) for name, value in scores.items()}


def get_exclusion_reasons(
    requirement: Requirement, node: Node | None, unschedulable_reasons: tuple[str, ...], free: FreeResources
) -> tuple[list[str], bool]:
    """Return the reasons that a node cannot run a task now, and whether it could run it later."""
    unmet = list(unmet_requirements(requirement, node)) if node is not None and requirement else []
    if node is None and requirement:
        unmet = ["has not reported its resources"]
    reasons = [*unschedulable_reasons, *unmet]
    if not unmet and requirement and try_reserve(requirement, free) is None:
        reasons.append(describe_shortage(requirement, free))
    return reasons, not unmet


def explain_placement(
    key: str,
    state: str,
    requirement: Requirement,
    chosen: str,
    eligible: int,
    unallocated: int,
    excluded: int,
    possible: bool,
    nodes: Iterable[Node],
) -> str:
    """Summarize where a task was placed or why it is waiting.

    `chosen` is the assigned node, if any. `eligible` counts the nodes that can take the task now, `unallocated` those
    that first need a worker or slots, and `excluded` the others. `possible` is whether any node could meet the
    requirement.
    """
    if state == "unknown":
        return f"Unknown task {key!r}: it was never submitted, or its result was released"
    if chosen:
        others = f"; {format_count(excluded, 'other node')} could not run it" if excluded else ""
        if state == "processing":
            return f"{key} is assigned to {chosen}{others}"
        status = FINAL_STATES.get(state, f"is {state}")
        return f"{key} ran on {chosen} and {status}{others}"
    if requirement and not possible:
        missing = explain_unschedulable(requirement, nodes)
        return f"{key} is unschedulable: it {missing}. It starts when such a node joins"
    if state in ("no-worker", "queued"):
        if unallocated and not eligible:
            return f"{key} is waiting for a slot: {format_count(unallocated, 'node')} can run it once allocated"
        if eligible:
            return f"{key} is queued: {format_count(eligible, 'node')} can run it"
        return f"{key} is waiting: no node can take it now, {format_count(excluded, 'node')} excluded"
    if state == "waiting":
        return f"{key} is waiting for its dependencies"
    if state == "erred":
        return f"{key} failed, or depends on a task that failed"
    return f"{key} is {state}; its placement is no longer in the history"


class PlacementHistory:
    """The most recent placement of each task, in two generations of ``max_size / 2`` entries.

    To save a call per task, the caller writes to `newer` directly, and calls `rotate` at `generation_size` entries.
    """

    def __init__(self, max_size: int) -> None:
        self.generation_size = max(1, max_size // 2)
        self.newer: dict[Key, PlacementRecord] = {}
        self._older: dict[Key, PlacementRecord] = {}

    def rotate(self) -> None:
        """Discard the older generation and start a new one."""
        self._older, self.newer = self.newer, {}

    def get(self, key: Key) -> PlacementRecord | None:
        """Return the last recorded placement of a task."""
        placement = self.newer.get(key)
        return placement if placement is not None else self._older.get(key)

    def get_time(self, key: Key) -> float | None:
        """Return the Unix time of the last recorded placement of a task."""
        placement = self.get(key)
        return placement[3] if placement is not None else None

    def get_node(self, key: Key) -> str:
        """Return the node of the last recorded placement of a task, or an empty string."""
        placement = self.get(key)
        return placement[0] if placement is not None else ""

    def newest(self, count: int) -> list[tuple[Key, PlacementRecord]]:
        """Return the last `count` placements, newest first."""
        return list(itertools.islice(self._iter_newest(), count))

    def __iter__(self) -> Iterator[Key]:
        """Iterate over the keys, newest first."""
        return (key for key, _ in self._iter_newest())

    def __len__(self) -> int:
        return len(self.newer.keys() | self._older.keys())

    def _iter_newest(self) -> Iterator[tuple[Key, PlacementRecord]]:
        yield from reversed(self.newer.items())
        yield from ((key, placement) for key, placement in reversed(self._older.items()) if key not in self.newer)
