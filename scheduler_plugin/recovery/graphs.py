"""Merges the graphs that were submitted to a previous scheduler. These functions change no state.

Submitting the graphs one by one would compute released inputs again, although only their dependents are needed.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dask.typing import Key

from computemesh.protocol.failover import GENERATIONS_FIELD, GraphGenerations, GraphMessage
from computemesh.scheduler_plugin.compat import restore
from computemesh.scheduler_plugin.compat.restore import Tasks

logger = logging.getLogger("computemesh.scheduler_plugin")

_TOKEN = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")


@dataclass(frozen=True, slots=True)
class Graph:
    """A submitted graph with its tasks, and its annotations by name and key."""

    message: GraphMessage
    tasks: Tasks
    annotations: dict[str, dict[Key, Any]]

    @property
    def actors(self) -> Collection[Key]:
        """The keys that are actors."""
        actors = self.message.get("actors")
        keys: Collection[Key] = self.message["keys"] if actors is True else actors or ()
        return keys

    @property
    def all_keys(self) -> set[Key]:
        """The keys of the tasks, inputs and outputs."""
        return {*self.message["keys"], *list_keys(self.tasks)}

    @property
    def generations(self) -> GraphGenerations | None:
        """The generations of the tasks, or None if no scheduler has accepted the graph."""
        fields = self.message.get(GENERATIONS_FIELD)
        return None if fields is None else GraphGenerations(*fields)


@dataclass(frozen=True, slots=True)
class SpareGraphs:
    """The graphs of a client. Another client may need one of their outputs after this client has released it."""

    graphs: Sequence[Graph]
    values: Mapping[Key, int | None]
    """The generations of the client's keys that have no graph."""
    finished: Collection[Key]
    """The keys of the client's finished futures."""
    outputs: Mapping[Key, int]
    """The generations of the outputs."""
    blocked: set[Key] = field(default_factory=set)
    """The outputs that are being restored, or that these graphs have failed to define."""


def find_spare_outputs(graphs: Sequence[Graph]) -> dict[Key, int]:
    """Return the generations of the outputs that can be computed again."""
    return {
        key: known.get(key)
        for graph in graphs
        if (known := graph.generations) is not None
        for key in (graph.tasks.keys() & graph.message["keys"]).difference(graph.actors)
    }


def list_keys(tasks: Tasks) -> set[Key]:
    """Return the keys of `tasks` and of their inputs."""
    return {*tasks, *(key for task in tasks.values() for key in task.dependencies)}


def load_graphs(messages: Iterable[GraphMessage | Graph]) -> list[Graph]:
    """Deserialize graphs, which runs user code. A graph that fails is left out, so its keys count as lost."""
    graphs = []
    for message in messages:
        try:
            graphs.append(
                message if isinstance(message, Graph) else Graph(message, *restore.materialize(message["expr_ser"]))
            )
        except Exception:
            logger.exception("Cannot load a graph of the previous scheduler")
    return graphs


def merge_graphs(graphs: Sequence[Graph], keys: Iterable[Key]) -> tuple[Tasks, list[list[Key]]]:
    """Return the tasks that `keys` depend on, and for each graph the keys that it defines.

    As in Dask, the first definition of a key counts. The exception is an output of a later graph, which reuses the key.
    A definition that only released outputs needed does not count, because the previous scheduler had forgotten it.
    """
    keys = list(keys)
    owners = _find_owners(graphs, _find_live(graphs, keys))
    merged = {key: graphs[index].tasks[key] for key, index in owners.items()}
    tasks = {key: merged[key] for key in find_needed(merged, keys) if key in merged}
    owned: list[list[Key]] = [[] for _ in graphs]
    for key in tasks:
        owned[owners[key]].append(key)
    return tasks, owned


def _find_owners(graphs: Sequence[Graph], defined: Sequence[Collection[Key]]) -> dict[Key, int]:
    owners: dict[Key, int] = {}
    for index in reversed(range(len(graphs))):
        owners.update(dict.fromkeys(defined[index], index))
    for index, graph in enumerate(graphs):
        owners.update((key, index) for key in graph.message["keys"] if key in defined[index])
    return owners


def _find_live(graphs: Sequence[Graph], keys: Iterable[Key]) -> list[set[Key]]:
    """Return for each graph the tasks that `keys` need from it."""
    owners = _find_owners(graphs, [graph.tasks for graph in graphs])
    live: list[set[Key]] = [set() for _ in graphs]
    pending = list(keys)
    while pending:
        if (index := owners.get(key := pending.pop())) is not None:
            tasks = graphs[index].tasks
            for needed in find_needed(tasks, [key], live[index].__contains__):
                (live[index].add if needed in tasks else pending.append)(needed)
    return live


def drop_outdated(graphs: Sequence[Graph], values: Mapping[Key, int | None], wanted: Iterable[Key] = ()) -> list[Graph]:
    """Remove the definitions of the keys that were used again without a graph, for example for scattered data.

    A value without a generation counts only if it is `wanted`, or is an input of a graph without generations.
    """
    used = set(wanted).union(*(graph.all_keys - graph.tasks.keys() for graph in graphs if graph.generations is None))
    values = {key: generation for key, generation in values.items() if generation is not None or key in used}
    # A later graph knows the generations of its inputs, also if the client has dropped their futures.
    inputs = {key: value for graph in graphs if graph.generations for key, value in graph.generations.older.items()}
    values, current = {**inputs, **values}, []
    for graph in graphs:
        known = graph.generations
        outdated = {
            key
            for key in graph.tasks.keys() & values.keys()
            if known is not None and ((generation := values[key]) is None or known.get(key) < generation)
        }
        tasks = {key: task for key, task in graph.tasks.items() if key not in outdated} if outdated else graph.tasks
        current.append(replace(graph, tasks=tasks))
    return current


def find_generations(
    graphs: Sequence[Graph],
    owned: Sequence[Collection[Key]],
    values: Mapping[Key, int | None],
    wanted: Iterable[Key] = (),
) -> dict[Key, int]:
    """Return the known generations of the tasks and their inputs. `owned` is from `merge_graphs`.

    The tasks of a graph that no scheduler has accepted have none, because their keys may have had another use.
    The exception is a key that is also one of `values` and is still `wanted`.
    """
    defined = {key for keys in owned for key in keys}
    reused = defined.difference(wanted)
    generations = {
        key: generation for key, generation in values.items() if generation is not None and key not in reused
    }
    for graph, keys in zip(graphs, owned, strict=True):
        if (known := graph.generations) is not None:
            inputs = {dependency for key in keys for dependency in graph.tasks[key].dependencies}
            # A persisted future is an output without a task.
            inputs.update(key for key in graph.message["keys"] if key not in values)
            for key in (inputs & known.older.keys()) - defined:  # The same data may have been scattered again.
                generations[key] = max(known.older[key], generations.get(key, 0))
            generations.update((key, known.get(key)) for key in keys)
    return generations


def may_change(key: Key) -> bool:
    """Return whether a key may stand for different values. Dask's own keys contain a hash or a UUID."""
    return _TOKEN.search(str(key)) is None


def find_replaced_inputs(
    graphs: Sequence[Graph], owned: Sequence[Collection[Key]], latest: Mapping[Key, int]
) -> dict[Key, Key]:
    """Return the tasks that have used an earlier generation of a key than `latest`, each with that key."""
    return {
        key: dependency
        for graph, keys in (zip(graphs, owned, strict=True) if latest else ())
        if (known := graph.generations) is not None
        for key in keys
        for dependency in graph.tasks[key].dependencies
        if known.get(dependency) < latest.get(dependency, 0)
    }


def find_conflicts(tasks: Tasks, others: Mapping[Key, object]) -> set[Key]:
    """Return the keys of `others` that may stand for another computation than in `tasks`.

    `others` has the definitions of another generation, or None for a value. The generations alone prove nothing,
    because two clients may have submitted the same task to different schedulers.
    """
    conflicts = {key for key, task in others.items() if task is None or task != tasks.get(key)}
    while more := {key for key in others.keys() - conflicts if not conflicts.isdisjoint(tasks[key].dependencies)}:
        conflicts |= more
    return conflicts


def find_needed(tasks: Tasks, keys: Iterable[Key], is_available: Callable[[Key], bool] = lambda key: False) -> set[Key]:
    """Return `keys` and their direct and indirect dependencies, without available keys and what only those need."""
    needed: set[Key] = set()
    pending = list(keys)
    while pending:
        if (key := pending.pop()) not in needed and not is_available(key):
            needed.add(key)
            if key in tasks:
                pending += tasks[key].dependencies
    return needed


def find_shuffles(tasks: Tasks) -> dict[Key, tuple[set[Key], set[Key]]]:
    """Return the transfer tasks and the output tasks of each P2P shuffle, by the key of its barrier."""
    shuffles: dict[Key, tuple[set[Key], set[Key]]] = {key: (set(), set()) for key in tasks if restore.is_barrier(key)}
    for barrier, (transfers, _) in shuffles.items():
        pending = list(tasks[barrier].dependencies)
        while pending:
            transfers.add(key := pending.pop())
            if restore.is_alias(tasks.get(key)):  # A fused transfer task reaches its barrier through an alias.
                pending += tasks[key].dependencies
    for key, task in tasks.items() if shuffles else ():
        for barrier in shuffles.keys() & task.dependencies:
            shuffles[barrier][1].add(key)
    return shuffles
