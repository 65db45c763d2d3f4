"""Tells the work for a task from the work for an earlier task with the same key.

Users reuse keys, and a worker that was disconnected may have missed the release of a key. The scheduler's counter of
run IDs serves as a logical clock. A task's *generation* is the counter's value when the task was created. Each attempt
of the task has a higher run ID, and each attempt of an earlier task with this key has a lower one.

Workers know the run IDs of their work. Clients and stored datasets keep the generations.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from dask.typing import Key
from distributed.scheduler import TaskState, WorkerState

from computemesh.protocol.failover import INVENTORY_KEY, SET_RUN_ID_OP, GraphGenerations
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.restore import next_run_id
from computemesh.scheduler_plugin.hooks import Hook


def supports_failover(ws: WorkerState) -> bool:
    """Return whether a worker handles the operations of failover. Dask closes a worker that gets an unknown one."""
    return INVENTORY_KEY in (ws.extra or {})


class Generations:
    """Records the generation of each task."""

    def __init__(self, adapter: SchedulerAdapter) -> None:
        self._scheduler = adapter.scheduler
        self._first_run_id = next_run_id()
        # Weak references to tasks would not work: a forgotten task equals the next one with its key.
        self._by_key: dict[Key, int] = {}
        self._restarted: set[Key] = set()
        self.graph_added: Hook[str, GraphGenerations] = Hook()
        """Called with the client and the generations of each graph."""

    def add_graph(self, client: str, keys: Iterable[Key]) -> None:
        """Give the new tasks of a graph their generation, before any of them starts. `keys` includes its inputs."""
        generation, record = next_run_id(), self._by_key.setdefault
        older = {key: known for key in keys if (known := record(key, generation)) != generation}
        self.graph_added(client, GraphGenerations(generation, older))

    def assign(self, generations: Mapping[Key, int]) -> None:
        """Set the generations of tasks, for example to those that they had on a previous scheduler."""
        self._by_key.update(generations)

    def forget(self, key: Key) -> None:
        """Remove a task that the scheduler has forgotten."""
        self._by_key.pop(key, None)
        self._restarted.discard(key)

    def clear(self) -> None:
        """Remove all tasks."""
        self._by_key.clear()
        self._restarted.clear()

    def get(self, ts: TaskState) -> int:
        """Return the generation of a task. Scattered data has no graph, and gets it at the first call."""
        if ts.key not in self._by_key:
            self._by_key[ts.key] = next_run_id()
        return self._by_key[ts.key]

    def get_by_key(self, keys: Iterable[Key]) -> dict[Key, int]:
        """Return the generations of those keys that the scheduler knows."""
        return {ts.key: self.get(ts) for ts in map(self._scheduler.tasks.get, keys) if ts is not None}

    def is_current(self, run_id: int, generation: int) -> bool:
        """Return whether work from a previous scheduler belongs to a task of this generation."""
        # After `mesh restore`, the counter can be behind that of a previous scheduler. The order then proves nothing.
        return generation <= run_id < self._first_run_id

    def find_restored(self, keys: Iterable[Key]) -> list[Key]:
        """Return the keys whose tasks were created on a previous scheduler."""
        return [key for key, generation in self.get_by_key(keys).items() if generation < self._first_run_id]

    def find_new(self, keys: Iterable[Key]) -> list[Key]:
        """Return the keys whose tasks were created on this scheduler."""
        return [key for key, generation in self.get_by_key(keys).items() if generation >= self._first_run_id]

    def find_different(self, generations: Mapping[Key, int], defined: Collection[Key]) -> list[Key]:
        """Return the keys whose tasks have another generation from a previous scheduler.

        A later value does not count for a key that is not `defined`, because it may be the same data.
        """
        tasks = self._scheduler.tasks
        return [
            key
            for key, existing in self.get_by_key(generations).items()
            if existing != generations[key] and existing < self._first_run_id
            if existing < generations[key] or key in defined or tasks[key].run_spec is not None
        ]

    def reject_earlier_work(self, keys: Iterable[Key]) -> None:
        """Adopt no work for these tasks. Their generations must stay, because clients and datasets have stored them."""
        self._restarted.update(keys)

    def can_adopt(self, ts: TaskState, run_id: int) -> bool:
        """Return whether work from a previous scheduler is valid for this task."""
        return ts.key not in self._restarted and self.is_current(run_id, self.get(ts))

    def send_run_id(self, ts: TaskState, ws: WorkerState) -> None:
        """Give a copied or scattered value its generation as a run ID, because the worker has run no attempt."""
        if supports_failover(ws):
            self._scheduler.worker_send(ws.address, {"op": SET_RUN_ID_OP, "key": ts.key, "run_id": self.get(ts)})
