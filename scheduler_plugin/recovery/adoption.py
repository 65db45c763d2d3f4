"""Adopts the results and the running tasks that workers have kept from a previous scheduler.

A worker lists them in its `Inventory`. The scheduler *holds* them, outside Dask's state, until `Adoption.restore`
supplies their graphs and their generations. Work of an earlier generation is discarded. So is the held work for the
keys that a new graph defines.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from dask.typing import Key
from distributed.scheduler import Recs, TaskState, WorkerState
from distributed.utils import offload

from computemesh import config
from computemesh.exceptions import SchedulerRestartedError
from computemesh.models.node import HarvestState, Health, Node
from computemesh.protocol.failover import (
    INVENTORY_KEY,
    GraphGenerations,
    GraphMessage,
    Inventory,
    RunningAttempt,
    StoredResult,
)
from computemesh.scheduler_plugin.compat import restore, task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage, WorkerRemoval
from computemesh.scheduler_plugin.compat.restore import Tasks
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import ConstraintIndex
from computemesh.scheduler_plugin.recovery.generations import Generations
from computemesh.scheduler_plugin.recovery.graphs import (
    Graph,
    SpareGraphs,
    drop_outdated,
    find_conflicts,
    find_generations,
    find_needed,
    find_replaced_inputs,
    find_shuffles,
    find_spare_outputs,
    list_keys,
    load_graphs,
    may_change,
    merge_graphs,
)
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")

HOLDER = "mesh-adoption"
"""The Dask client that wants the adopted results until their own clients do."""
SPARE_HOLDER = "mesh-spare"
"""The Dask client that wants the outputs of `SpareGraphs` until the restores that need them have ended."""
HOLD_PERIOD = 10.0
"""Seconds for which work is held after a worker has registered it. It is held longer while a client is missing."""
MIN_WORKER_WAIT, MAX_WORKER_WAIT = 2.0, 10.0
"""Seconds to wait for the worker of any node, and for a worker that is likely to register."""
MIN_DATA_WAIT, MAX_DATA_WAIT = 3.0, 30.0
"""Seconds to wait for a value without a graph. Another client may restore it, or a late worker may have it."""
POLL_INTERVAL = 0.02  # seconds
_CONFLICT = "The scheduler was restarted, and has restored another computation with the same key. Use another key."
_PENDING_STATES = frozenset({"waiting", "queued", "no-worker"})


class Progress(NamedTuple):
    """The numbers of restored tasks that have not started, and that are running."""

    remaining: int
    running: int
    generations: GraphGenerations
    """The generations for the graphs that had none."""


def should_wait(node: Node | None, elapsed: float) -> bool:
    """Return whether to wait for a node's worker, `elapsed` seconds after the scheduler has started."""
    if node is None or node.sample is None:  # The driver has restarted, and the agent has not reconnected yet.
        return elapsed < MAX_WORKER_WAIT
    is_likely = node.health is Health.ALIVE and node.harvest is HarvestState.AVAILABLE and bool(node.worker)
    return elapsed < (MAX_WORKER_WAIT if is_likely else MIN_WORKER_WAIT)


class Adoption:
    """Holds the work that workers have kept, and connects it to the graphs that clients and named jobs restore."""

    def __init__(self, adapter: SchedulerAdapter, registry: WorkerRegistry, constraints: ConstraintIndex) -> None:
        self._adapter, self._scheduler = adapter, adapter.scheduler
        self._registry, self._constraints = registry, constraints
        self._started_at, self._held_until = time.monotonic(), -math.inf
        self._is_restart = self._restoring = False
        self._pending_restores = 0
        self._absent_nodes: set[str] = set()
        self._running: dict[Key, tuple[WorkerState, RunningAttempt]] = {}
        """The held attempts."""
        self._results: dict[WorkerState, dict[Key, StoredResult]] = {}
        """The held results."""
        self._spares: list[SpareGraphs] = []
        self._abandoned: set[Key] = set()
        """The keys that a client has given up. Their spare graphs would crash the scheduler again."""
        self._deleting: dict[str, set[Key]] = {}
        """The held results that a scatter has replaced, by worker address, until the worker has deleted them."""
        self.generations = Generations(adapter)
        self.awaits_clients: Callable[[], bool] = bool
        """Whether a client of the previous scheduler may still return."""
        self.awaits_datasets: Callable[[], bool] = bool
        """Whether the published datasets of the previous scheduler are still being restored."""
        self.keys_defined: Hook[Collection[Key]] = Hook()
        """Called with the keys that a graph or a scatter may use again, before Dask creates their tasks."""
        self.inventory_received: Hook[WorkerState, Inventory] = Hook()
        self.process_attached: Hook[Key, int, str, str] = Hook()
        """Called with the key, run ID, process name and worker address of an adopted task that can migrate."""
        restore.ignore_unknown_spans(adapter)

    def expect(self, nodes: Iterable[str], is_restart: bool) -> None:
        """Set the nodes whose workers may have kept work."""
        self._absent_nodes, self._is_restart = set(nodes), is_restart
        if is_restart:
            self._held_until = time.monotonic() + HOLD_PERIOD

    async def wait_for_workers(self) -> None:
        """Return when the surviving workers have registered their results, or at once on a cluster's first start."""
        while self._is_restart and self._awaits_workers():  # noqa: ASYNC110 - this also depends on the time
            await asyncio.sleep(POLL_INTERVAL)

    async def wait_for_restores(self) -> None:
        """Return when the clients and datasets of the previous scheduler are restored, or after `HOLD_PERIOD`."""
        while time.monotonic() < self._held_until and self._awaits_restores():  # noqa: ASYNC110 - several sources
            await asyncio.sleep(POLL_INTERVAL)

    def _awaits_restores(self) -> bool:
        return self._pending_restores > 0 or self.awaits_datasets() or self.awaits_clients()

    def _awaits_workers(self) -> bool:
        elapsed = time.monotonic() - self._started_at
        return any(should_wait(self._registry.nodes.get(name), elapsed) for name in self._absent_nodes)

    @property
    def holding(self) -> bool:
        """Whether workers or clients of a previous scheduler may still return."""
        return time.monotonic() < self._held_until or self._awaits_restores()

    def get_nodes(self) -> set[str]:
        """Return the nodes whose workers must stay, although Dask knows of no work there."""
        workers = {ws for ws, _ in self._running.values()} | {ws for ws, results in self._results.items() if results}
        return {str(ws.name) for ws in workers} | (self._absent_nodes if self.holding else set())

    def tick(self) -> None:
        """Discard the work that nobody has claimed in time."""
        if self._spares and not self.holding:
            self._spares.clear()
        if self._has_work and not self.holding:
            self._discard({*self._running, *(key for results in self._results.values() for key in results)})
            self._results.clear()
            if HOLDER in self._scheduler.clients:
                self._scheduler.remove_client(HOLDER)

    @property
    def _has_work(self) -> bool:
        return bool(self._running or self._results) or HOLDER in self._scheduler.clients

    # Workers

    def on_worker_added(self, ws: WorkerState) -> None:
        """Adopt the work that a new worker lists."""
        self._absent_nodes.discard(str(ws.name))
        inventory: Inventory | None = (ws.extra or {}).get(INVENTORY_KEY)
        if inventory is None:
            return
        ws.extra[INVENTORY_KEY] = None  # Dask sends the metadata to each client that asks for the workers.
        self._is_restart, self._held_until = True, time.monotonic() + HOLD_PERIOD
        self.inventory_received(ws, inventory)
        self._add_results(ws, [StoredResult(*result) for result in inventory["results"]])
        for attempt in inventory["running"]:
            self._add_attempt(ws, RunningAttempt(*attempt))
        counts = len(inventory["results"]), len(inventory["running"])
        logger.info("Worker %s has kept %d results and %d running tasks", ws.name, *counts)

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Prepare the loss of the results that only this worker has."""
        if not self._is_restart:
            return
        lost = [ts for ts in removal.worker.has_what if ts.who_has == {removal.worker}]
        restore.detach_lost_inputs(self._scheduler, restore.add_released_inputs(lost))
        if HOLDER in self._scheduler.clients:  # Dask would compute a held result again, although no client needs it.
            self._scheduler.client_releases_keys([ts.key for ts in lost], HOLDER)

    def on_worker_removed(self, address: str) -> None:
        """Forget the worker's held work."""
        self._running = {key: entry for key, entry in self._running.items() if entry[0].address != address}
        self._results = {ws: results for ws, results in self._results.items() if ws.address != address}
        self._deleting.pop(address, None)

    def _add_results(self, ws: WorkerState, results: Iterable[StoredResult]) -> None:
        scheduler, unwanted = self._scheduler, []
        for result in results:
            if (known := scheduler.tasks.get(result.key)) is None:
                self._results.setdefault(ws, {})[result.key] = result
            elif not self.generations.can_adopt(known, result.run_id) or (known.actor and known.who_has):
                unwanted.append(result.key)
            elif known.state == "memory" and known.run_id is None:  # Otherwise, it may have another value now.
                restore.add_replica(self._adapter, known, ws, result.typename, result.actor)
            elif self._take_over(known, ws, run_id := restore.next_run_id()):
                details: dict[str, Any] = {"nbytes": result.nbytes, "typename": result.typename, "type": None}
                self._adapter.original.handle_task_finished(
                    known.key, ws.address, f"mesh-adopt-{run_id}", run_id=run_id, metadata={}, startstops=[], **details
                )
            else:
                unwanted.append(result.key)
        restore.free_keys(scheduler, ws.address, unwanted)

    def _add_attempt(self, ws: WorkerState, attempt: RunningAttempt) -> None:
        key = attempt.key
        if (ts := self._scheduler.tasks.get(key)) is not None:
            if self._attach(ts, ws, attempt):
                return
        elif key not in self._running or _rank(attempt) > _rank(self._running[key][1]):
            self._discard_attempts([key])
            self._running[key] = ws, attempt
            return
        restore.free_keys(self._scheduler, ws.address, [key])

    def _take_over(self, ts: TaskState, ws: WorkerState, run_id: int) -> bool:
        """Make `run_id` on `ws` the attempt of a task that is needed. Return False if the task is not needed."""
        scheduler, previous = self._scheduler, ts.processing_on
        if previous is not None and not ts.actor:
            if (stealing := scheduler.extensions.get("stealing")) is not None:
                stealing.transition(ts.key, "processing", "released")
            self._constraints.release(ts.key)
            task_state.reassign(scheduler, ts, ws, run_id)
            if previous is not ws:
                restore.free_keys(scheduler, previous.address, [ts.key])
            scheduler.check_idle_saturated(previous)
            scheduler.check_idle_saturated(ws)
        elif ts.state in _PENDING_STATES or (ts.state == "released" and self._restoring):
            restore.assign(scheduler, ts, ws, run_id)
        else:
            return False
        return True

    def _attach(self, ts: TaskState, ws: WorkerState, attempt: RunningAttempt) -> bool:
        """Let a kept attempt continue as the attempt of `ts`. Return False if it is outdated or not needed."""
        is_ready = all(dependency.state == "memory" for dependency in ts.dependencies)
        if not (
            is_ready and self.generations.can_adopt(ts, attempt.run_id) and self._take_over(ts, ws, attempt.run_id)
        ):
            return False
        if (info := self._registry.workers.get(ws.address)) is not None:
            self._constraints.reserve(ts.key, info)
        if attempt.seceded:
            task_state.release_slot(self._scheduler, ts, ws)
        if attempt.process:
            self.process_attached(ts.key, attempt.run_id, attempt.process, ws.address)
        return True

    def _is_held(self, message: WorkerMessage) -> bool:
        entry = self._running.get(message["key"]) if self._running else None
        return entry is not None and entry[0].address == message.get("worker")

    def consume_result(self, message: WorkerMessage) -> bool:
        """Adopt the result of a held attempt."""
        if not self._is_held(message):
            return False
        ws, attempt = self._running.pop(message["key"])
        result = StoredResult(attempt.key, attempt.run_id, message["nbytes"], message["typename"], actor=False)
        self._add_results(ws, [result])
        return True

    def consume_failure(self, message: WorkerMessage) -> bool:
        """Forget a held attempt that has failed. Its task runs again when its graph is restored."""
        if held := self._is_held(message):
            self._discard_attempts([message["key"]])
        return held

    def record_secession(self, message: WorkerMessage) -> None:
        """Note that a held attempt has given up its slot."""
        if self._is_held(message):
            ws, attempt = self._running[message["key"]]
            self._running[attempt.key] = ws, attempt._replace(seceded=True)

    # Graphs

    def before_new_tasks(self, tasks: Tasks) -> None:
        """Discard the held work for the keys that a new graph defines, and protect the results that it uses."""
        if not self._restoring:
            self._redefine(tasks)
        if self._is_restart:
            inputs = map(self._scheduler.tasks.get, list_keys(tasks) - tasks.keys())
            restore.detach_lost_inputs(self._scheduler, [ts for ts in inputs if ts and ts.state == "memory"])

    def _redefine(self, keys: Collection[Key]) -> None:
        if self._has_work:
            self._discard(self._add_dependents(keys))
        self.keys_defined(keys)  # A listener may keep holding the keys that still exist.

    def _add_dependents(self, keys: Collection[Key]) -> set[Key]:
        """Return `keys` and all their dependents. Dask keeps the old definition of a key while it has a dependent."""
        tasks, found = self._scheduler.tasks, set(keys)
        pending = [tasks[key] for key in found if key in tasks]
        while pending:
            dependents = [ts for ts in pending.pop().dependents if ts.key not in found]
            found.update(ts.key for ts in dependents)
            pending += dependents
        return found

    def claim(self, generations: Mapping[Key, int], defined: Collection[Key] = ()) -> None:
        """Add the held results of these generations to Dask's state. Discard the other held results for these keys.

        A value that is not `defined` by a graph may have been scattered again. It then keeps its later generation.
        """
        scheduler = self._scheduler
        for ws, held in self._results.items():
            results = [held.pop(key) for key in held.keys() & generations.keys()]
            new = {
                result.key: result
                for result in results
                if result.key not in scheduler.tasks
                and self.generations.is_current(result.run_id, generations[result.key])
            }
            self._discard_attempts(new)
            for key, result in new.items():
                scheduler.new_task(key, None, "memory").set_nbytes(result.nbytes)
                is_exact = result.received and key not in defined
                self.generations.assign({key: result.run_id if is_exact else generations[key]})
            with restore.mute_reports(scheduler):
                scheduler.client_desires_keys(new, HOLDER)
            restore.free_keys(scheduler, ws.address, [item.key for item in results if item.key not in scheduler.tasks])
            self._add_results(ws, [result for result in results if result.key in scheduler.tasks])

    def hold(self, keys: Iterable[Key]) -> None:
        """Keep the results of restored tasks while a client is missing. The client would submit the tasks again."""
        if self._awaits_restores():
            with restore.mute_reports(self._scheduler):
                self._scheduler.client_desires_keys(self.generations.find_restored(keys), HOLDER)

    def _discard_attempts(self, keys: Iterable[Key]) -> None:
        for key in [key for key in keys if key in self._running]:
            restore.free_keys(self._scheduler, self._running.pop(key)[0].address, [key])

    def _discard_results(self, keys: Collection[Key]) -> None:
        unique = set(keys)
        for ws, held in self._results.items():
            restore.free_keys(self._scheduler, ws.address, [held.pop(key).key for key in held.keys() & unique])

    def _discard(self, keys: Collection[Key]) -> None:
        self._discard_attempts(keys)
        self._discard_results(keys)
        if HOLDER in self._scheduler.clients and (known := [key for key in keys if key in self._scheduler.tasks]):
            self._scheduler.client_releases_keys(known, HOLDER)

    async def restore(
        self,
        client: str,
        graphs: Sequence[GraphMessage | Graph],
        keys: Collection[Key],
        generations: Mapping[Key, int | None],
        *,
        finished: Collection[Key] = (),
        inactive: Collection[Key] = (),
        abandoned: Collection[Key] = (),
    ) -> Progress:
        """Wait for the workers, make `client` want `keys`, and compute only what the workers do not have.

        A key that is needed, but is neither in a graph nor on a worker, fails with `SchedulerRestartedError`.

        Parameters
        ----------
        client : str
            The name of a Dask client. It need not be connected.
        graphs : sequence of GraphMessage or Graph
            The graphs that define `keys` and their inputs, in the order of their submission.
        generations : mapping
            The generations of the keys that no graph has submitted.
        keys, finished, inactive, abandoned : collection of Key
            See `computemesh.protocol.failover.ClientState`.
        """
        self._abandoned.update(abandoned)
        try:
            progress = await self._restore(client, graphs, keys, generations, finished, inactive, abandoned)
            await self._restore_spares({})
        finally:
            if not self._pending_restores and SPARE_HOLDER in self._scheduler.clients:
                self._scheduler.remove_client(SPARE_HOLDER)
        return progress

    def is_spare(self, key: Key) -> bool:
        """Return whether the graph of a key is kept for the other clients."""
        return any(key in spare.outputs for spare in self._spares)

    async def _restore_spares(self, missing: Mapping[Key, int]) -> None:
        """Restore the spare outputs that are `missing` in this generation, or that exist without a definition."""
        tasks = self._scheduler.tasks
        for spare in list(self._spares):
            outputs = spare.outputs.keys() - spare.blocked - self._abandoned
            undefined = self.generations.get_by_key(key for key in outputs if restore.lacks_definition(tasks.get(key)))
            needed = {**undefined, **missing}
            if keys := {key for key in outputs & needed.keys() if spare.outputs[key] == needed[key]}:
                spare.blocked.update(keys)
                inactive = [key for key in keys if key in tasks and tasks[key].state != "erred"]
                await self._restore(SPARE_HOLDER, spare.graphs, keys, spare.values, spare.finished, inactive, ())
                spare.blocked.difference_update(
                    k for k in keys if k in tasks and not restore.lacks_definition(tasks[k])
                )

    async def _restore(
        self,
        client: str,
        graphs: Sequence[GraphMessage | Graph],
        keys: Collection[Key],
        generations: Mapping[Key, int | None],
        finished: Collection[Key],
        inactive: Collection[Key],
        abandoned: Collection[Key],
    ) -> Progress:
        scheduler, self._is_restart = self._scheduler, True
        finished, abandoned, active = set(finished), set(abandoned), set(keys).difference(inactive)
        self._pending_restores += 1
        try:
            loaded = await offload(drop_outdated, await offload(load_graphs, graphs), generations, keys)
            tasks, owned = await offload(merge_graphs, loaded, keys)
            known = await offload(find_generations, loaded, owned, generations, keys)
            for key in [key for graph in loaded for key in graph.actors if key in finished]:
                tasks.pop(key, None)  # A new instance would not have the actor's state.
            referenced = {*keys, *list_keys(tasks)}
            known = {key: known[key] for key in known.keys() & referenced}
            if client != SPARE_HOLDER and (outputs := find_spare_outputs(loaded)):
                self._spares.append(SpareGraphs(loaded, generations, finished, outputs))
            await self.wait_for_workers()
            await self._wait_for_data(client, tasks, active, abandoned, known)
        finally:
            self._pending_restores -= 1

        if self._isolate_replaced_inputs(loaded, tasks, known, owned):
            referenced = find_needed(tasks, keys)
            tasks = {key: task for key, task in tasks.items() if key in referenced}
        conflicts = self._isolate_conflicts(tasks, known)
        if conflicts and client in scheduler.client_comms:
            restore.cancel_futures(scheduler, client, conflicts.intersection(keys), _CONFLICT)
            keys, active = set(keys) - conflicts, active - conflicts
        # An earlier restore has lacked these definitions.
        replaced = [key for key in tasks if key in scheduler.tasks and restore.is_placeholder(scheduler.tasks[key])]
        self.generations.assign({key: known[key] for key in replaced if key in known})
        retried = restore.clear_placeholders(scheduler, replaced, tasks)
        self._discard_attempts(abandoned)
        # Without a generation, nothing shows that a result belongs to this use of its key.
        self._discard_results(referenced.difference(known))
        stale = self._discard_shuffles(tasks, active)
        needed = find_needed(tasks, active, self._is_available)
        lost = {key: _explain_loss(key, key in abandoned) for key in referenced if not self._is_defined(tasks, key)}
        tasks |= {key: restore.make_placeholder(key, text) for key, text in lost.items()}
        new, generation = tasks.keys() - scheduler.tasks.keys(), restore.next_run_id()
        self._restoring = True
        try:
            recommendations = self._create_tasks(client, loaded, tasks, owned)
            scheduler.client_desires_keys(keys, client)
            self.generations.assign({key: known.get(key, generation) for key in new})
            self.generations.reject_earlier_work(stale & new)
            self._discard_attempts(self._running.keys() & tasks.keys() - needed)
            running = self._attach_all(needed)
            for key in replaced:
                if scheduler.tasks[key].state == "processing":
                    restore.keep_inputs(scheduler.tasks[key])
        finally:
            self._restoring = False
        for key in lost.keys() & needed - running:
            restore.set_error(scheduler.tasks[key], SchedulerRestartedError(lost[key]))
            recommendations[key] = "erred"
        recommendations |= restore.propagate_errors(scheduler, retried)
        scheduler.transitions(recommendations, f"mesh-restore-{time.time()}")
        self._start({*active, *retried})
        # Another client may still need a value that cannot be computed again, so such a value stays held.
        self._discard(
            [key for key in tasks if key in active or (key in scheduler.tasks and scheduler.tasks[key].waiters)]
        )
        lost_results = [key for key in finished & needed if scheduler.tasks[key].state != "erred"]
        scheduler.send_all({client: [{"op": "lost-data", "key": key} for key in lost_results]}, {})
        used = {key for graph in loaded if graph.generations is None for key in graph.all_keys}
        older = {key: value for key, value in self.generations.get_by_key(used).items() if value != generation}
        return Progress(len(needed) - len(running), len(running), GraphGenerations(generation, older))

    def _supersede(self, tasks: Tasks, generations: Mapping[Key, int]) -> None:
        """Release the tasks of an earlier use of these keys. A stored graph may have restored them."""
        existing = self.generations.get_by_key({*tasks, *generations})
        self._redefine([key for key, generation in existing.items() if generation < generations.get(key, math.inf)])

    def _isolate_replaced_inputs(
        self, graphs: Sequence[Graph], tasks: Tasks, generations: Mapping[Key, int], owned: Sequence[Collection[Key]]
    ) -> bool:
        """Turn each task with a replaced input into a placeholder. Return whether there are any."""
        known, latest = self._scheduler.tasks, {}
        for key in filter(may_change, generations):
            is_value = key not in tasks and key in known and known[key].run_spec is None
            latest[key] = max(generations[key], self.generations.get(known[key]) if is_value else 0)
        replaced = find_replaced_inputs(graphs, owned, latest)
        tasks.update(
            (key, restore.make_placeholder(key, _explain_replacement(key, old))) for key, old in replaced.items()
        )
        return bool(replaced)

    def _isolate_conflicts(self, tasks: Tasks, generations: Mapping[Key, int]) -> set[Key]:
        """Return the keys that are in use for another computation. Remove them from `tasks`, and fail their dependents.

        This happens if a dataset is restored although it was released, and one of its keys was used again. It also
        happens if a client has used a key since the restart, before a late client or a spare graph restores that key.
        """
        known = self._scheduler.tasks
        shared = filter(may_change, generations.keys() & tasks.keys() & known.keys())
        reused = [key for key in self.generations.find_new(shared) if not restore.is_placeholder(known[key])]
        others = {key: known[key].run_spec for key in (*self.generations.find_different(generations, tasks), *reused)}
        conflicts = find_conflicts(tasks, others)
        for key, task in list(tasks.items()) if conflicts else ():
            if key in conflicts:
                del tasks[key]
            elif inputs := conflicts.intersection(task.dependencies):
                tasks[key] = restore.make_placeholder(key, f"Task {key!r} needs {inputs.pop()!r}. {_CONFLICT}")
        return conflicts

    def _is_available(self, key: Key) -> bool:
        return (ts := self._scheduler.tasks.get(key)) is not None and ts.state != "released"

    def _is_defined(self, tasks: Tasks, key: Key) -> bool:
        return key in tasks or key in self._scheduler.tasks

    async def _wait_for_data(
        self,
        client: str,
        tasks: Tasks,
        keys: Collection[Key],
        abandoned: Collection[Key],
        generations: Mapping[Key, int],
    ) -> None:
        """Claim the held results, and wait for the needed values that no graph defines."""
        start = time.monotonic()
        while True:
            self._supersede(tasks, generations)
            self.claim(generations, tasks)
            needed = find_needed(tasks, keys, self._is_available)
            if not (missing := [key for key in needed if not self._is_defined(tasks, key) and key not in abandoned]):
                return
            if spare := {key: generations[key] for key in generations.keys() & missing if self.is_spare(key)}:
                await self._restore_spares(spare)
                if any(key in self._scheduler.tasks for key in spare):
                    continue
            nodes = self._registry.nodes
            is_late = any(name in nodes and nodes[name].health is not Health.DEAD for name in self._absent_nodes)
            if client in self._scheduler.client_comms and self.awaits_datasets():  # A dataset may define the key.
                start = time.monotonic()
            if time.monotonic() - start > (MAX_DATA_WAIT if is_late else MIN_DATA_WAIT):
                return
            await asyncio.sleep(10 * POLL_INTERVAL)

    def _discard_shuffles(self, tasks: Tasks, keys: Collection[Key]) -> set[Key]:
        """Discard and return the tasks that belong to a shuffle run of a previous scheduler."""
        shuffles = find_shuffles(tasks)
        stale = {key for barrier, (transfers, _) in shuffles.items() for key in (barrier, *transfers)}
        self._discard(stale)
        # As in Dask, a shuffle that restarts computes all of its outputs again.
        while restarted := shuffles and shuffles.keys() & find_needed(tasks, keys, self._is_available):
            outputs = {key for barrier in restarted for key in shuffles.pop(barrier)[1]}
            self._discard(outputs)
            stale |= outputs
        return stale

    def _create_tasks(self, client: str, graphs: list[Graph], tasks: Tasks, owned: list[list[Key]]) -> Recs:
        """Create all tasks without starting any. Return the transitions of those whose inputs have failed."""
        scheduler, remaining = self._scheduler, dict(tasks)
        scheduler.client_desires_keys((), client)
        with restore.defer_transitions(scheduler) as deferred, restore.mute_reports(scheduler):
            for graph, keys in zip(graphs, owned, strict=True):
                subset = {key: remaining.pop(key) for key in find_needed(remaining, keys, lambda k: k not in remaining)}
                if subset:
                    actors = [key for key in graph.actors if key in subset and subset[key] is graph.tasks.get(key)]
                    restore.create_tasks(scheduler, client, subset, graph.annotations, graph.message, actors)
            if remaining:
                restore.create_tasks(scheduler, client, remaining, {}, {"span_metadata": {"collections": []}}, [])
        return {key: state for key, state in deferred.items() if state == "erred" and not self._is_available(key)}

    def _attach_all(self, needed: set[Key]) -> set[Key]:
        """Attach the held attempts of the needed tasks, and return their keys."""
        attached = set()
        for key in self._running.keys() & needed:
            if self._attach(self._scheduler.tasks[key], *self._running[key]):
                del self._running[key]
                attached.add(key)
            else:
                self._discard_attempts([key])
        return attached

    def _start(self, keys: Iterable[Key]) -> None:
        tasks = self._scheduler.tasks
        released = [ts for ts in map(tasks.get, keys) if ts is not None and ts.state == "released"]
        # Dask applies the last recommendation first.
        released.sort(key=task_state.get_priority, reverse=True)
        self._scheduler.transitions({ts.key: "waiting" for ts in released}, f"mesh-restore-{time.time()}")

    def before_scatter(self, who_has: Mapping[Key, Collection[str]]) -> None:
        """Replace the released or lost values of keys that have been scattered to these workers."""
        scheduler = self._scheduler
        for ws, held in self._results.items():
            replaced = [held.pop(key).key for key in held.keys() & who_has.keys()]
            outdated = [key for key in replaced if ws.address not in who_has[key]]
            restore.free_keys(scheduler, ws.address, outdated)
            self._deleting.setdefault(ws.address, set()).update(outdated)
        running = {key: self._running[key][0] for key in self._running.keys() & who_has.keys()}
        self._discard_attempts(key for key, ws in running.items() if ws.address not in who_has[key])
        if not scheduler.workers.keys() >= {address for addresses in who_has.values() for address in addresses}:
            return  # A worker has left, so Dask fails the call and would not add the removed replicas again.
        known = [scheduler.tasks[key] for key in who_has.keys() & scheduler.tasks.keys()]
        for ts in known:
            # These workers already have the new value, so a release must not reach them. Dask adds them again.
            for ws in [ws for ws in ts.who_has or () if ws.address in who_has[ts.key]]:
                scheduler.remove_replica(ts, ws)
        replicas = [(ts, ws) for ts in known for ws in ts.who_has or ()]
        self._redefine([ts.key for ts in known])
        for ts, ws in replicas:
            if ts.state != "memory":
                self._deleting.setdefault(ws.address, set()).add(ts.key)
        for ts in known:
            if ts.state != "forgotten" and restore.is_placeholder(ts):
                for dts in ts.dependents if may_change(ts.key) else ():
                    if dts.state != "erred":  # The user may retry a failed task with the new value.
                        dts.run_spec = restore.make_placeholder(dts.key, _explain_replacement(dts.key, ts.key))
                restore.turn_into_data(ts)
                self.generations.assign({ts.key: restore.next_run_id()})

    def record_deletion(self, message: WorkerMessage) -> None:
        """Note that a worker has deleted a value."""
        if keys := self._deleting.get(message["worker"]):
            keys.discard(message["key"])

    def consume_lost_value(self, message: WorkerMessage) -> bool:
        """Forget a value without a definition if its last worker has deleted it.

        This happens if a key is scattered again right after its release. Dask would try to compute the value for a
        running dependent, and fail in the middle of the transition.
        """
        ts = self._scheduler.tasks.get(message["key"])
        if ts is None or ts.run_spec is not None or [ws.address for ws in ts.who_has or ()] != [message["worker"]]:
            return False
        self._scheduler.transitions({ts.key: "forgotten"}, message["stimulus_id"])
        return True

    async def wait_for_deletion(self, address: str, keys: Collection[Key]) -> None:
        """Return when a worker has deleted its replaced values of `keys`. Until then, it would not fetch new ones."""
        deadline = time.monotonic() + MAX_DATA_WAIT
        while not self._deleting.get(address, set()).isdisjoint(keys) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)


def _rank(attempt: RunningAttempt) -> tuple[bool, int]:
    """Order the attempts for one key. The newest one is the most likely to be current."""
    return not attempt.duplicate, attempt.run_id


def _explain_replacement(key: Key, dependency: Key) -> str:
    return (
        f"The result of task {key!r} was lost. It cannot be computed again, because its input {dependency!r} has been "
        "replaced by another value. Release the task and submit it again."
    )


def _explain_loss(key: Key, is_abandoned: bool) -> str:
    if is_abandoned:
        return (
            f"Task {key!r} was not submitted again, because the scheduler kept crashing without any progress "
            f"(clusters.max-scheduler-restarts is {config.get('clusters.max-scheduler-restarts')}). Run "
            "`mesh clusters logs` to see why. If it ran out of memory, use fewer tasks or smaller arguments."
        )
    return (
        f"The scheduler was restarted, and no worker has kept the value of {key!r}. Scattered data, "
        "actors and the tasks of closed clients cannot be computed again. Scatter or submit the value again."
    )
