"""How good a node is for the next task: NodeScore, its parts, and the penalty in seconds that placement adds.

NodeScore = 0.35 CPU + 0.25 memory + 0.15 GPU + 0.15 reliability + 0.10 network, each part in 0…1 (DESIGN.md,
section 4). Candidates are ordered by NodeScore × (0.8 + 0.1 battery + 0.1 idleness).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from computemesh.models.node import Node, Reliability


@dataclass(frozen=True, slots=True)
class ScoreWeights:
    """How much each part counts, from configuration (``computemesh.scores``)."""

    cpu: float = 0.35
    memory: float = 0.25
    gpu: float = 0.15
    reliability: float = 0.15
    network: float = 0.10
    base: float = 0.8
    battery: float = 0.1
    idleness: float = 0.1
    max_penalty: float = 2.0
    """Penalty in seconds of the worst possible node against the best possible."""


@dataclass(frozen=True, slots=True)
class MaxCapacity:
    """The mesh's best in each measure: what the parts are relative to."""

    cpu: float = 0.0
    memory: float = 0.0
    gpu: float = 0.0


@dataclass(frozen=True, slots=True)
class NodeScore:
    """A node's score with its parts, each in 0…1."""

    cpu: float
    memory: float
    gpu: float
    reliability: float
    network: float
    battery: float
    idleness: float
    total: float
    """NodeScore."""
    order: float
    """What candidates are ordered by."""


def effective_speed(node: Node) -> float:
    """Return how fast one task runs on `node`, in the join benchmark's unit corrected by what was observed.

    An unmeasured node counts as 1, so that a mesh without measurements treats all nodes alike.
    """
    return (node.info.core_speed or 1.0) * (node.speed or 1.0)


def free_cpu(node: Node) -> float:
    """Return the CPU that others leave, in the join benchmark's unit."""
    owner_load = node.sample.cpu_owner / 100 if node.sample else 0.0
    return effective_speed(node) * node.info.cores * max(0.0, 1.0 - owner_load)


def free_memory(node: Node) -> float:
    """Return the memory in bytes that a task could use now."""
    return float(min(node.info.ram, node.sample.ram_free) if node.sample else node.info.ram)


def free_gpu(node: Node) -> float:
    """Return the free GPU memory in bytes, or all of it while unsampled."""
    if node.sample is not None and node.sample.gpus:
        return float(sum(gpu.vram_free for gpu in node.sample.gpus))
    return float(sum(gpu.vram for gpu in node.info.gpus))


def max_capacity(nodes: Iterable[Node]) -> MaxCapacity:
    """Return the best free capacity in the mesh, measure by measure."""
    capacities = [(free_cpu(node), free_memory(node), free_gpu(node)) for node in nodes]
    if not capacities:
        return MaxCapacity()
    cpu, memory, gpu = (max(column) for column in zip(*capacities, strict=True))
    return MaxCapacity(cpu, memory, gpu)


def reliability_score(history: Reliability) -> float:
    """Return the share of loans that ended by plan, Beta(2, 1)-smoothed so that a new node starts at 2/3."""
    return (history.clean_exits + 2.0) / (history.clean_exits + history.failures + 3.0)


def network_score(round_trip: float, throughput: float) -> float:
    """Return 0…1 from a round trip in seconds and a throughput in bits per second, half each.

    10 ms and 1 Gbit/s score one half; a node that measured nothing counts as such a one.
    """
    latency_score = 0.010 / (0.010 + round_trip) if round_trip > 0 else 0.5
    throughput_score = throughput / (throughput + 1e9) if throughput > 0 else 0.5
    return (latency_score + throughput_score) / 2


def score(node: Node, maximum: MaxCapacity, weights: ScoreWeights) -> NodeScore:
    """Return the score of `node` in a mesh whose best capacities are `largest`."""
    sample = node.sample
    on_battery = sample is not None and sample.battery is not None and not sample.charging
    components = {
        "cpu": _normalize(free_cpu(node), maximum.cpu),
        "memory": _normalize(free_memory(node), maximum.memory),
        "gpu": _normalize(free_gpu(node), maximum.gpu),
        "reliability": reliability_score(node.reliability),
        "network": network_score(node.network.round_trip, node.network.throughput),
        "battery": (sample.battery or 0.0) / 100 if on_battery and sample else 1.0,
        "idleness": max(0.0, 1.0 - sample.cpu_owner / 100) if sample else 1.0,
    }
    total = sum(
        getattr(weights, name) * components[name] for name in ("cpu", "memory", "gpu", "reliability", "network")
    )
    factor = weights.base + weights.battery * components["battery"] + weights.idleness * components["idleness"]
    return NodeScore(**components, total=total, order=total * factor)


def _normalize(amount: float, maximum: float) -> float:
    return min(1.0, amount / maximum) if maximum > 0 else 0.0


def penalty(order: float, weights: ScoreWeights) -> float:
    """Return the seconds that placement adds to a node's estimated start for its place in the order."""
    return weights.max_penalty * (1.0 - min(1.0, max(0.0, order)))
