"""Score nodes for task placement.

Each component of a score is between 0 and 1, and higher is better. With the default weights::

    total = 0.35 * cpu + 0.25 * memory + 0.15 * gpu + 0.15 * reliability + 0.10 * network
    order = total * (0.8 + 0.1 * battery + 0.1 * idleness)

``order`` ranks the nodes. `penalty` converts it to seconds, which the scheduler adds to a task's estimated start time.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from computemesh.models.node import Node, Reliability


@dataclass(frozen=True, slots=True)
class ScoreWeights:
    """Weights of the score components, from the ``computemesh.scores`` configuration."""

    cpu: float = 0.35
    memory: float = 0.25
    gpu: float = 0.15
    reliability: float = 0.15
    network: float = 0.10
    base: float = 0.8  # The constant 0.8 in the formula for ``order``.
    battery: float = 0.1
    idleness: float = 0.1
    max_penalty: float = 2.0
    """Penalty in seconds for a node with a score of 0."""


@dataclass(frozen=True, slots=True)
class MaxCapacity:
    """The largest free capacity of any node, per resource. Used to normalize scores."""

    cpu: float = 0.0
    memory: float = 0.0
    gpu: float = 0.0


@dataclass(frozen=True, slots=True)
class NodeScore:
    """The score of a node and its components, each between 0 and 1. The module docstring has the formulas."""

    cpu: float
    memory: float
    gpu: float
    reliability: float
    network: float
    battery: float
    idleness: float  # The fraction of the CPU that the owner is not using.
    total: float
    order: float


def effective_speed(node: Node) -> float:
    """Return the node's single-core benchmark result, corrected by its observed task speed.

    Missing measurements count as 1, so that unmeasured nodes rank equally.
    """
    return (node.info.core_speed or 1.0) * (node.speed or 1.0)


def free_cpu(node: Node) -> float:
    """Return the CPU capacity that the owner is not using, as cores times `effective_speed`."""
    owner_load = node.sample.cpu_owner / 100 if node.sample else 0.0
    return effective_speed(node) * node.info.cores * max(0.0, 1.0 - owner_load)


def free_memory(node: Node) -> float:
    """Return the memory currently available to tasks, in bytes."""
    return float(min(node.info.ram, node.sample.ram_free) if node.sample else node.info.ram)


def free_gpu(node: Node) -> float:
    """Return the free GPU memory in bytes, or the total if there is no sample."""
    if node.sample is not None and node.sample.gpus:
        return float(sum(gpu.vram_free for gpu in node.sample.gpus))
    return float(sum(gpu.vram for gpu in node.info.gpus))


def max_capacity(nodes: Iterable[Node]) -> MaxCapacity:
    """Return the largest free capacity among `nodes` for each resource."""
    capacities = [(free_cpu(node), free_memory(node), free_gpu(node)) for node in nodes]
    if not capacities:
        return MaxCapacity()
    cpu, memory, gpu = (max(column) for column in zip(*capacities, strict=True))
    return MaxCapacity(cpu, memory, gpu)


def reliability_score(history: Reliability) -> float:
    """Return the fraction of clean exits, with a Beta(2, 1) prior so that a new node starts at 2/3."""
    return (history.clean_exits + 2.0) / (history.clean_exits + history.failures + 3.0)


def network_score(round_trip: float, throughput: float) -> float:
    """Score a round-trip time in seconds and a throughput in bits per second, with equal weight.

    10 ms, 1 Gbit/s and missing measurements each score 0.5.
    """
    latency_score = 0.010 / (0.010 + round_trip) if round_trip > 0 else 0.5
    throughput_score = throughput / (throughput + 1e9) if throughput > 0 else 0.5
    return (latency_score + throughput_score) / 2


def score(node: Node, maximum: MaxCapacity, weights: ScoreWeights) -> NodeScore:
    """Score `node` relative to the largest free capacities in the mesh."""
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
    """Convert `NodeScore.order` to seconds to add to a task's estimated start time on that node."""
    return weights.max_penalty * (1.0 - min(1.0, max(0.0, order)))
