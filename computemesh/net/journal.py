"""The graphs that a client must be able to submit to a new scheduler.

A graph is needed while the scheduler knows one of its outputs. That can be longer than the output's future exists,
because the scheduler remembers the inputs of other tasks. The client cannot see these dependencies, so it *probes* the
scheduler. The reply to a probe also *confirms* that the scheduler has handled all earlier messages.

The journal also keeps the *generations* of the keys. A new scheduler needs them to tell the work for a key from the
work for an earlier use of that key.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from dask.typing import Key
from distributed.protocol import Serialized

from computemesh.protocol.failover import GENERATIONS_FIELD, GraphGenerations, GraphMessage

MAX_REPEATED_KEYS = 2000
"""Limit per probe for the released keys that the scheduler still knew at an earlier probe."""


@dataclass(slots=True, eq=False)
class _Graph:
    message: GraphMessage
    outputs: set[Key]
    probe: int
    generations: GraphGenerations | None = None


@dataclass(slots=True)
class _Value:
    """A key without a graph, such as scattered data or the future of another client."""

    generation: int | None


class GraphJournal:
    """Records a client's messages. Each entry has the number of the first probe that follows it."""

    def __init__(self) -> None:
        self._probe, self._confirmed = 0, -1
        self.last_number = 0
        """The number of the last recorded graph."""
        self._graphs: dict[_Graph, None] = {}  # In the order of submission.
        self._unaccepted: dict[int, _Graph] = {}
        self._owners: dict[Key, _Graph | _Value] = {}
        self._unknown: dict[Key, int] = {}
        """The values whose generation is not known. A released output keeps its graph until it is known."""
        self._released: dict[Key, int] = {}
        self._unprobed: list[Key] = []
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

    def count_wanted(self) -> int:
        """Return the number of recorded keys that are not released."""
        return len(self._owners) - len(self._released)

    def _is_wanted(self, key: Key) -> bool:
        return key in self._owners and key not in self._released

    def _is_value(self, key: Key) -> bool:
        return key in self._unknown or isinstance(self._owners[key], _Value)

    def add_graph(self, message: GraphMessage) -> int | None:
        """Record an ``update-graph`` message. Return its number, or None if other graphs have all its outputs."""
        outputs = {key for key in message["keys"] if not self._is_wanted(key) or self._is_value(key)}
        if not outputs:
            return None
        # A frame can be a view of an array that the user modifies later.
        expression = Serialized(message["expr_ser"].header, [bytes(frame) for frame in message["expr_ser"].frames])
        graph = _Graph({**message, "expr_ser": expression}, outputs, self._probe)
        self.last_number += 1
        self._graphs[graph], self._unaccepted[self.last_number] = None, graph
        self._replace(dict.fromkeys(outputs, graph))
        return self.last_number

    def accept(self, number: int, generations: GraphGenerations) -> None:
        """Record the generations of the graph with this number."""
        if (graph := self._unaccepted.pop(number, None)) is not None:
            graph.generations = generations

    def accept_restored(self, last_number: int, generations: GraphGenerations) -> None:
        """Record the generations of the restored graphs that had none. `last_number` is that of the newest one."""
        for number in [number for number in self._unaccepted if number <= last_number]:
            self.accept(number, generations)

    def add_values(self, keys: Iterable[Key], generations: Mapping[Key, int] = {}) -> None:
        """Record the keys that are new or were released. The next probe asks for the missing generations."""
        values = {
            key: _Value(generations.get(key))
            for key in keys
            if not self._is_wanted(key) or (key in generations and self._is_value(key))
        }
        unknown = values.keys() - generations.keys()
        for key in unknown:
            # The client's own future may have returned from a queue.
            if isinstance(owner := self._owners.get(key), _Graph) and owner.generations is not None:
                del values[key], self._released[key]
        self._replace(values)
        self._unknown.update(dict.fromkeys(unknown, self._probe))

    def _replace(self, owners: Mapping[Key, _Graph | _Value]) -> None:
        for key in self._owners.keys() & owners.keys():
            self._forget(key)
        self._owners.update(owners)

    def release(self, keys: Iterable[Key]) -> None:
        """Record that the client no longer wants these keys."""
        for key in keys:
            if key in self._owners:
                self._released[key] = self._probe
                self._unprobed.append(key)

    def drop_futures(self, keys: Collection[Key]) -> None:
        """Like `release`, for futures that the journal may not have seen, as in ``submit(function, queue.get())``."""
        if self._unaccepted:  # An accepted graph has the generations of its inputs.
            self.add_values(keys)
        self.release(keys)

    def add_message(self, message: Mapping[str, Any]) -> None:
        """Keep a message until it is confirmed."""
        self._messages.append((self._probe, message))

    def start_probe(self) -> tuple[int, list[Key], list[Key]]:
        """Return the number of a new probe, the released keys, and the values whose generations are needed."""
        repeated = list(islice(self._released, MAX_REPEATED_KEYS))
        for key in repeated:
            self._released[key] = self._released.pop(key)
        keys, self._unprobed = list({*repeated, *self._unprobed}), []
        self._probe += 1
        return self._probe - 1, keys, list(self._unknown)

    def confirm(self, probe: int, forgotten: Iterable[Key], generations: Mapping[Key, int]) -> None:
        """Apply the reply to a probe."""
        self._confirmed = probe
        for key, generation in generations.items():
            if self._unknown.get(key, probe + 1) <= probe:
                del self._unknown[key]
                owner = self._owners[key]
                if isinstance(owner, _Graph):
                    if owner.generations is not None and owner.generations.get(key) == generation:
                        continue
                    self._remove_output(owner, key)
                self._owners[key] = _Value(generation)
        for key in forgotten:
            if self._released.get(key, probe + 1) <= probe:
                self._forget(key)
        self._messages = [entry for entry in self._messages if entry[0] > probe]

    def _forget(self, key: Key) -> None:
        self._released.pop(key, None)
        self._unknown.pop(key, None)
        if isinstance(graph := self._owners.pop(key), _Graph):
            self._remove_output(graph, key)

    def _remove_output(self, graph: _Graph, key: Key) -> None:
        graph.outputs.remove(key)
        if not graph.outputs:
            del self._graphs[graph]

    def abandon(self, unfinished: Collection[Key], unconfirmed_only: bool) -> set[Key]:
        """Forget the unconfirmed graphs, and optionally those with an unfinished output. Return their outputs."""
        keys = set()
        for graph in list(self._graphs):
            if graph.probe > self._confirmed or (not unconfirmed_only and not graph.outputs.isdisjoint(unfinished)):
                del self._graphs[graph]
                keys |= graph.outputs
                known = graph.generations
                self._owners.update((key, _Value(known and known.get(key))) for key in graph.outputs)
        return keys

    def get_graphs(self) -> list[GraphMessage]:
        """Return the graphs in the order of their submission."""
        return [
            {
                **graph.message,
                "keys": list(graph.outputs),
                GENERATIONS_FIELD: graph.generations and tuple(graph.generations),
            }
            for graph in self._graphs
        ]

    def get_values(self) -> dict[Key, int | None]:
        """Return the generations of the keys without a graph."""
        values = {key: value.generation for key, value in self._owners.items() if isinstance(value, _Value)}
        return values | dict.fromkeys(self._unknown)

    def get_messages(self) -> list[Mapping[str, Any]]:
        """Return the unconfirmed messages."""
        return [message for _, message in self._messages]
