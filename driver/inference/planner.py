"""Decides which layers of a model go to which node. All functions are pure, and all sizes are in bytes."""

from __future__ import annotations

import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from computemesh.exceptions import ComputeMeshError
from computemesh.models.catalog import CatalogEntry, ModelDetails
from computemesh.models.plans import MICRO_BATCH, Member
from computemesh.utils.formatting import format_count, format_size

HEAD_OVERHEAD, MEMBER_OVERHEAD = 60 * 10**6, 35 * 10**6
"""The memory of ``llama-server`` and of ``rpc-server`` without a model, each with its sandbox."""
TOKEN_OVERHEAD = 400
"""The memory of the head's tokenizer for each token of the vocabulary."""


class NoPlanError(ComputeMeshError):
    """No group of nodes can hold a model."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A node that may become a member."""

    name: str
    free_memory: int
    has_model: bool = False
    """Whether the node can be the head."""
    round_trips: Mapping[str, float] = field(default_factory=dict)
    """Seconds to each node that it can reach."""


@dataclass(frozen=True, slots=True)
class GroupLimits:
    """The bounds on the number of members, and on the seconds for a round trip from the head to another member."""

    min_nodes: int
    max_nodes: int
    max_round_trip: float


def explain_unsupported(entry: CatalogEntry, details: ModelDetails | None) -> str:
    """Return why llama.cpp cannot serve a model. Empty if nothing is known against it."""
    if entry.source is None:
        return "Only the servers of node owners have the model. Ask an administrator to pull or import it."
    if entry.source.adapters or entry.source.settings.get("messages"):
        return "The model has adapters or preset messages, which only Ollama applies. Import it without them."
    if details is None:
        return "No node has installed the model yet. Run `mesh models list`."
    if "completion" not in details.capabilities:
        return "The model does not generate text. Send requests to it without a plan."
    if not (details.layers and details.layer_size and details.cache_size):
        return f"The sizes of the layers are unknown for the architecture {details.architecture!r}. Use another model."
    return ""


def estimate_memory(details: ModelDetails, context: int, layers: int, head: bool, last: bool) -> int:
    """Return the peak memory of a member with `layers` layers. The head has the input, and the last one the output."""
    weights = layers * details.layer_size + head * details.input_size + last * details.output_size
    buffers = MICRO_BATCH * (8 * context + 64 * details.width + last * 4 * details.vocabulary)
    # Tensors are copied while they are sent, twice on the head. The cache is allocated only after that.
    largest = max(details.layer_size, details.output_size if head or last else 0)
    transfer = 0 if head and last else (1 + head) * largest
    overhead = HEAD_OVERHEAD + TOKEN_OVERHEAD * details.vocabulary if head else MEMBER_OVERHEAD
    return overhead + weights + max(transfer, layers * details.cache_size * context + buffers)


def select_members(
    details: ModelDetails, context: int, candidates: Sequence[Candidate], limits: GroupLimits
) -> tuple[Member, ...]:
    """Return the smallest group that holds a model, with the head first.

    All traffic passes through the head, so only its round trips matter. Each possible head is combined with the nearby
    nodes that have the most free memory. Among these groups, the one with the shortest round trips is chosen.

    Raises
    ------
    NoPlanError
        If there is no such group.

    Examples
    --------
    >>> details = ModelDetails(layers=10, layer_size=10**9, cache_size=1)
    >>> nodes = [Candidate("desk", 8 * 10**9, True, {"rack": 0.001}), Candidate("rack", 8 * 10**9)]
    >>> [(item.node, item.layers) for item in select_members(details, 64, nodes, GroupLimits(1, 4, 0.02))]
    [('desk', 4), ('rack', 6)]
    """
    ranked = sorted(candidates, key=lambda node: (-node.free_memory, node.name))
    if not (heads := [node for node in ranked if node.has_model]):
        raise NoPlanError("No available node has both llama.cpp and the model's file.")
    nearby = {head.name: [node for node in ranked if not _explain_distance(head, node, limits)] for head in heads}
    best: tuple[int, list[Candidate]] = (-1, [])
    for size in range(limits.min_nodes, min(limits.max_nodes, details.layers + 1) + 1):
        # The last member also holds the output, so it is the largest one.
        groups = [[head, *reversed(nearby[head.name][: size - 1])] for head in heads]
        rooms = [(_count_room(details, context, group), group) for group in groups if len(group) == size]
        if fitting := [group for room, group in rooms if room >= details.layers]:
            return _divide(details, context, min(fitting, key=_sum_round_trips))
        best = max([best, *rooms], key=lambda item: item[0])
    raise NoPlanError(_explain_shortage(details, context, ranked, best, limits))


def _sum_round_trips(group: Sequence[Candidate]) -> float:
    return sum(group[0].round_trips[node.name] for node in group[1:])


def _explain_distance(head: Candidate, node: Candidate, limits: GroupLimits) -> str:
    if node is head or (seconds := head.round_trips.get(node.name)) is None:
        return f"{head.name} cannot connect to {node.name}."
    if seconds > limits.max_round_trip:
        return (
            f"A round trip from {head.name} to {node.name} takes {1000 * seconds:.3g} ms, but the limit is "
            f"{1000 * limits.max_round_trip:.3g} ms (computemesh.models.max-round-trip)."
        )
    return ""


def _count_room(details: ModelDetails, context: int, group: Sequence[Candidate]) -> int:
    """Return the number of layers that a group holds, or 0 if one of its nodes is too small to take part."""
    total = 0
    for index, node in enumerate(group):
        estimate = partial(estimate_memory, details, context, head=index == 0, last=index == len(group) - 1)
        if (room := bisect.bisect(range(details.layers + 1), node.free_memory, key=estimate) - 1) < min(index, 1):
            return 0
        total += room
    return total


def _divide(details: ModelDetails, context: int, group: Sequence[Candidate]) -> tuple[Member, ...]:
    """Give each layer to the node that then uses the smallest fraction of its free memory."""
    indexes = range(len(group))
    counts = [min(index, 1) for index in indexes]

    def estimate(index: int, added: int = 0) -> int:
        return estimate_memory(details, context, counts[index] + added, index == 0, index == indexes[-1])

    for _ in range(details.layers - sum(counts)):
        counts[min(indexes, key=lambda index: estimate(index, 1) / group[index].free_memory)] += 1
    trips = [0.0, *(group[0].round_trips[node.name] for node in group[1:])]
    return tuple(
        Member(node.name, sum(counts[:index]), counts[index], estimate(index), node.free_memory, trips[index])
        for index, node in enumerate(group)
    )


def _explain_shortage(
    details: ModelDetails,
    context: int,
    ranked: Sequence[Candidate],
    best: tuple[int, list[Candidate]],
    limits: GroupLimits,
) -> str:
    room, group = best
    if group:
        needed = format_size(estimate_memory(details, context, details.layers, head=True, last=True))
        nodes = ", ".join(f"{node.name} with {format_size(node.free_memory)} free" for node in group)
        text = (
            f"The model needs {needed} of memory for a context of {context:,} tokens. The best group of at most "
            f"{format_count(limits.max_nodes, 'node')} holds {room} of its {details.layers} layers: {nodes}."
        )
    else:
        text = f"No group of {format_count(limits.min_nodes, 'node')} is available for {details.layers} layers."
    head = group[0] if group else next(node for node in ranked if node.has_model)
    distant = filter(None, (_explain_distance(head, node, limits) for node in ranked if node is not head))
    return f"{text} {next(distant, '') if limits.max_nodes > 1 else ''}".rstrip()
