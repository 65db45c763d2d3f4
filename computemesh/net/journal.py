"""The graphs that a client must be able to submit to a new scheduler.

A graph is needed while the scheduler knows one of its outputs. That can be longer than the output's future exists,
because the scheduler remembers the inputs of other tasks. The client cannot see these dependencies, so it *probes* the
scheduler. The reply to a probe also *confirms* that the scheduler has handled all earlier messages.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from dask.typing import Key
from distributed.protocol import Serialized

from computemesh.protocol.failover import EPOCH_FIELD, GraphMessage

MAX_REPEATED_KEYS = 2000
"""Limit per probe for the released keys that the scheduler still knew at an earlier probe."""


@dataclass(slots=True, eq=False)
class _Graph:
    message: GraphMessage
    outputs: set[Key]
    probe: int
    epoch: int


class GraphJournal:
    """Records a client's messages. Each entry has the number of the first probe that follows it."""

    def __init__(self) -> None:
        self._probe, self._confirmed, self._epoch = 0, -1, 0
        self._graphs: dict[_Graph, None] = {}  # In the order of submission.
        self._owners: dict[Key, _Graph] = {}
        self._released: dict[Key, int] = {}
        self._unprobed: list[Key] = []
        self._reused: dict[Key, int] = {}
        self._messages: list[tuple[int, Mapping[str, Any]]] = []

    def __len__(self) -> int:
        return len(self._graphs)

    @property
    def has_released_keys(self) -> bool:
        """Whether a probe could free a graph."""
        return bool(self._released)

    @property
    def is_confirmed(self) -> bool:
        """Whether the scheduler has confirmed all graphs."""
        return all(graph.probe <= self._confirmed for graph in self._graphs)

    def add_graph(self, message: GraphMessage) -> None:
        """Record an ``update-graph`` message."""
        outputs = {key for key in message["keys"] if key not in self._owners or key in self._released}
        if not outputs:
            return
        for key in self._released.keys() & outputs:
            if self._released[key] > self._confirmed:
                self._reused[key] = self._probe
            self._forget(key)
        # A frame can be a view of an array that the user modifies later.
        expression = Serialized(message["expr_ser"].header, [bytes(frame) for frame in message["expr_ser"].frames])
        graph = _Graph({**message, "expr_ser": expression}, outputs, self._probe, self._epoch)
        self._graphs[graph] = None
        self._owners.update(dict.fromkeys(outputs, graph))

    def release(self, keys: Iterable[Key]) -> None:
        """Record that the client no longer wants these keys."""
        for key in keys:
            if key in self._owners:
                self._released[key] = self._probe
                self._unprobed.append(key)

    def add_message(self, message: Mapping[str, Any]) -> None:
        """Keep a message until it is confirmed."""
        self._messages.append((self._probe, message))

    def start_probe(self) -> tuple[int, list[Key]]:
        """Return the number of a new probe, and the keys to ask about."""
        repeated = list(islice(self._released, MAX_REPEATED_KEYS))
        for key in repeated:
            self._released[key] = self._released.pop(key)
        keys, self._unprobed = list({*repeated, *self._unprobed}), []
        self._probe += 1
        return self._probe - 1, keys

    def confirm(self, probe: int, forgotten: Iterable[Key], epoch: int) -> None:
        """Apply the reply to a probe."""
        self._confirmed, self._epoch = probe, epoch
        for key in self._reused.keys() & self._owners.keys():
            self._owners[key].epoch = epoch
        for key in forgotten:
            if self._released.get(key, probe + 1) <= probe:
                self._forget(key)
        self._reused = {key: number for key, number in self._reused.items() if number > probe}
        self._messages = [entry for entry in self._messages if entry[0] > probe]

    def _forget(self, key: Key) -> None:
        self._released.pop(key, None)
        graph = self._owners.pop(key)
        graph.outputs.remove(key)
        if not graph.outputs:
            del self._graphs[graph]

    def abandon(self, unfinished: Collection[Key], unconfirmed_only: bool) -> set[Key]:
        """Forget the unconfirmed graphs, and optionally those with an unfinished output. Return their outputs."""
        keys = {
            key
            for graph in self._graphs
            if graph.probe > self._confirmed or (not unconfirmed_only and not graph.outputs.isdisjoint(unfinished))
            for key in graph.outputs
        }
        for key in keys:
            self._forget(key)
        return keys

    def get_graphs(self) -> list[GraphMessage]:
        """Return the graphs in the order of their submission."""
        return [{**graph.message, "keys": list(graph.outputs), EPOCH_FIELD: graph.epoch} for graph in self._graphs]

    def get_reused(self) -> list[Key]:
        """Return the keys that were submitted again before their release was confirmed."""
        return list(self._reused)

    def get_messages(self) -> list[Mapping[str, Any]]:
        """Return the unconfirmed messages."""
        return [message for _, message in self._messages]
