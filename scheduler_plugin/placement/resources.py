"""Resource accounting for one node, as pure functions.

CPU is measured in cores, memory in bytes, and a GPU share as a fraction from 0 to 1.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from computemesh.models.node import NodeInfo
from computemesh.models.requirements import Requirement
from computemesh.utils.formatting import format_size

_EPSILON = 1e-9  # tolerance for rounding errors in sums of fractional cores and GPUs


@dataclass(frozen=True, slots=True)
class FreeGpu:
    """The unreserved part of one GPU."""

    share: float
    vram: int


@dataclass(frozen=True, slots=True)
class FreeResources:
    """The unreserved resources of a node. Values are negative if the owner now shares less than is reserved."""

    cpu: float = 0.0
    ram: int = 0
    gpus: tuple[FreeGpu, ...] = ()


@dataclass(frozen=True, slots=True)
class Reservation:
    """The resources reserved for one task. `gpus` contains (index, share) pairs."""

    requirement: Requirement
    gpus: tuple[tuple[int, float], ...] = ()

    @property
    def extra_slots(self) -> int:
        """Number of worker slots that the task's cores occupy, in addition to its own slot."""
        return max(0, math.ceil(self.requirement.cpu - _EPSILON) - 1)


def compute_free_resources(
    node_info: NodeInfo, reservations: Iterable[Reservation] = (), max_cores: float = math.inf
) -> FreeResources:
    """Return the node's shared resources, with at most `max_cores` cores, minus `reservations`."""
    free = FreeResources(
        min(node_info.cores, max_cores), node_info.ram, tuple(FreeGpu(1.0, gpu.vram) for gpu in node_info.gpus)
    )
    for reservation in reservations:
        free = _subtract(free, reservation)
    return free


def try_reserve(requirement: Requirement, free: FreeResources) -> Reservation | None:
    """Return a reservation for `requirement`, or None if it does not fit into `free`."""
    if requirement.cpu > free.cpu + _EPSILON or requirement.ram > free.ram:
        return None
    gpus = _allocate_gpus(requirement, free.gpus)
    return None if gpus is None else Reservation(requirement, gpus)


def describe_shortage(requirement: Requirement, free: FreeResources) -> str:
    """Describe the resource that prevents `requirement` from fitting into `free`."""
    if requirement.cpu > free.cpu + _EPSILON:
        return f"has {max(0.0, free.cpu):g} of {requirement.cpu:g} cores free now"
    if requirement.ram > free.ram:
        return f"has {format_size(max(0, free.ram))} of {format_size(requirement.ram)} RAM free now"
    return "has its GPUs taken by other tasks now"


def _subtract(free: FreeResources, reservation: Reservation) -> FreeResources:
    gpus = list(free.gpus)
    for index, share in reservation.gpus:
        if index < len(gpus):
            gpus[index] = FreeGpu(gpus[index].share - share, gpus[index].vram - reservation.requirement.vram)
    return FreeResources(free.cpu - reservation.requirement.cpu, free.ram - reservation.requirement.ram, tuple(gpus))


def _allocate_gpus(requirement: Requirement, gpus: tuple[FreeGpu, ...]) -> tuple[tuple[int, float], ...] | None:
    """Allocate whole GPUs, then the fraction. Best fit keeps large GPUs free for large tasks."""
    whole = math.floor(requirement.gpu + _EPSILON)
    fraction = requirement.gpu - whole if requirement.gpu - whole > _EPSILON else 0.0
    shares = [1.0] * whole + ([fraction] if fraction else [])
    if not shares and requirement.vram:
        shares = [0.0]  # reserve only memory on one GPU
    allocation: list[tuple[int, float]] = []
    for share in shares:
        candidates = [
            (gpu.share, gpu.vram, index)
            for index, gpu in enumerate(gpus)
            if gpu.share + _EPSILON >= share
            and gpu.vram >= requirement.vram
            and all(index != used_index for used_index, _ in allocation)
        ]
        if not candidates:
            return None
        _, _, best_index = min(candidates)
        allocation.append((best_index, share))
    return tuple(allocation)
