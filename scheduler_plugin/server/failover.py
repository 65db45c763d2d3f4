"""Restores the clients of a previous scheduler, and prepares for the next one.

The scheduler gives its workers and clients a list of the connected clients and of the named objects in use. The
next scheduler knows which clients to wait for, and which queues, variables, events and locks have lost their state.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from dask.typing import Key
from distributed import Scheduler, SchedulerPlugin
from distributed.scheduler import WorkerState

from computemesh import config
from computemesh.exceptions import SchedulerRestartedError
from computemesh.protocol.failover import (
    ACCEPT_OP,
    ANNOUNCE_OP,
    DESCRIBE_OP,
    GENERATIONS_OP,
    NUMBER_FIELD,
    PROBE_OP,
    RESTORE_OP,
    ClientState,
    GraphGenerations,
    Inventory,
    ObjectName,
)
from computemesh.scheduler_plugin.allocation.demand import TASK_CLIENT_PREFIX
from computemesh.scheduler_plugin.compat import restore
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.recovery.adoption import Adoption
from computemesh.scheduler_plugin.recovery.generations import supports_failover

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_EVENTS = 20_000
"""Events that are kept for the clients that have not returned yet."""
ANNOUNCEMENT_DELAY = 0.02
"""Seconds for which the first use of a name waits, so that it is announced first. Dask sends a batch every 5 ms."""
PLUGIN_TIMEOUT = 10.0
"""Seconds to wait for workers to set up a restored plugin. A suspended worker does not respond."""
_KINDS = {"queue_": "queue", "variable_": "variable", "event_": "event", "semaphore_": "lock", "multi_lock_": "lock"}
"""The kind of object, by the prefix of Dask's handlers."""


class SchedulerFailover(SchedulerPlugin):
    """Handles the client operations of `computemesh.protocol.failover`, and rejects the use of lost objects."""

    name = "computemesh-failover"

    def __init__(self, adapter: SchedulerAdapter, adoption: Adoption) -> None:
        self._adapter, self._scheduler, self._adoption = adapter, adapter.scheduler, adoption
        self._deadline = time.monotonic() + config.get_seconds("clusters.client-grace-period")
        self._generations = adoption.generations
        self._graph_numbers: dict[str, int] = {}
        """The number of the graph that each client is submitting."""
        self._clients: set[str] = set()
        self._absent_clients: set[str] = set()
        self._returned_clients: set[str] = set()
        self._names: dict[ObjectName, float] = {}
        """The monotonic time from which each name may be used."""
        self._lost_names: set[ObjectName] = set()
        self._events: deque[tuple[str, tuple[float, object]]] = deque(maxlen=MAX_EVENTS)
        self._kept_plugins: dict[str, Collection[str]] = {}
        adoption.awaits_clients = lambda: bool(self._get_absent_clients())
        adoption.inventory_received.connect(self._read_inventory)
        adapter.add_handlers({DESCRIBE_OP: self._describe, GENERATIONS_OP: self._generations.get_by_key})
        adapter.wrap_graph_handler(self._submit_graph)
        self._generations.graph_added.connect(self._accept_graph)
        adapter.add_handlers({RESTORE_OP: self._restore, PROBE_OP: self._probe}, stream=True)
        for prefix, kind in _KINDS.items():
            adapter.wrap_handlers(prefix, partial(self._use_object, kind))
        restore.reject_unknown_shuffles(adapter)
        self._scheduler.add_plugin(self)

    # The announcement

    def _get_absent_clients(self) -> set[str]:
        return self._absent_clients if time.monotonic() < self._deadline else set()

    def _announce(self, names: Iterable[ObjectName], workers: Iterable[str], clients: Iterable[str]) -> None:
        known = [*self._clients, *self._get_absent_clients()]
        announcement = [{"op": ANNOUNCE_OP, "id": self._scheduler.id, "clients": known, "names": list(names)}]
        recipients = [address for address in workers if supports_failover(self._scheduler.workers[address])]
        self._scheduler.send_all(dict.fromkeys(clients, announcement), dict.fromkeys(recipients, announcement))

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Send the announcement to a new worker."""
        self._announce([*self._names, *self._lost_names], [worker], ())

    def remove_worker(self, scheduler: Scheduler, worker: str, **kwargs: object) -> None:
        """Forget the worker's plugins."""
        self._kept_plugins.pop(worker, None)

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """Remove a client from the announcement."""
        if client in self._clients:
            self._clients.remove(client)
            self._announce((), scheduler.workers, ())

    def _describe(self, client: str) -> dict[str, object]:
        if not client.startswith(TASK_CLIENT_PREFIX) and client in self._scheduler.clients:
            self._clients.add(client)
            self._announce((), self._scheduler.workers, ())
            self._announce([*self._names, *self._lost_names], (), [client])
        return {"id": self._scheduler.id, "max_restarts": config.get("clusters.max-scheduler-restarts")}

    def _read_inventory(self, ws: WorkerState, inventory: Inventory) -> None:
        self._absent_clients |= set(inventory["clients"]) - self._returned_clients
        self._kept_plugins[ws.address] = inventory["plugins"]
        self._add_lost_names(inventory["names"])

    def _add_lost_names(self, names: Iterable[ObjectName]) -> None:
        if added := set(names) - self._lost_names:
            self._lost_names |= added
            self._announce(added, self._scheduler.workers, self._clients)

    async def _use_object(
        self, kind: str, operation: str, arguments: Mapping[str, Any], call: Callable[[], Awaitable[object]]
    ) -> object:
        # A `MultiLock` is acquired with the names of its locks, and released with only its ID.
        values = [*arguments.get("locks", ()), *(arguments[field] for field in ("name", "id") if field in arguments)]
        names = [(kind, value) for value in values]
        await self._adoption.wait_for_workers()
        if lost := next((name for name in names if name in self._lost_names), None):
            if operation == "semaphore_refresh_leases":  # This call runs in the background.
                return None
            text = (
                f"The scheduler was restarted, and has lost the state of the {kind} {lost[1]!r}. Use another name, or "
                "stop the cluster with `mesh clusters stop` to use this one again."
            )
            return restore.make_error_reply(SchedulerRestartedError(text))
        if added := [name for name in names if name not in self._names]:
            self._names.update(dict.fromkeys(added, time.monotonic() + ANNOUNCEMENT_DELAY))
            self._announce(added, self._scheduler.workers, self._clients)
        if (delay := max((self._names[name] for name in names), default=0.0) - time.monotonic()) > 0:
            await asyncio.sleep(delay)
        return await call()

    # Clients

    def log_event(self, topic: str, msg: object) -> None:
        """Keep the events that a returning client may have subscribed to."""
        if self._adoption.holding:
            self._events.append((topic, (time.time(), msg)))
        elif self._events:
            self._events.clear()

    async def _submit_graph(self, message: dict[str, Any], submit: Callable[..., Awaitable[None]]) -> None:
        client = message["client"]
        if client.startswith(TASK_CLIENT_PREFIX):  # The graph may use a future of a client that has not returned yet.
            await self._adoption.wait_for_restores()
        if NUMBER_FIELD in message:
            self._graph_numbers[client] = message.pop(NUMBER_FIELD)
        await submit(**message)
        if client in self._graph_numbers:  # Dask has rejected the graph.
            self._generations.add_graph(client, ())

    def _accept_graph(self, client: str, generations: GraphGenerations) -> None:
        if (number := self._graph_numbers.pop(client, None)) is not None:
            self._scheduler.client_send(client, {"op": ACCEPT_OP, "number": number, "generations": tuple(generations)})

    def _probe(self, client: str, number: int, keys: Collection[Key], values: Collection[Key]) -> None:
        forgotten = [key for key in keys if key not in self._scheduler.tasks and not self._adoption.is_spare(key)]
        generations = self._generations.get_by_key(values)
        reply = {"op": PROBE_OP, "number": number, "forgotten": forgotten, "generations": generations}
        self._scheduler.client_send(client, reply)

    async def _restore(self, client: str, state: ClientState) -> None:
        """Dask handles the client's later messages only after this has returned."""
        scheduler, topics = self._scheduler, set(state["topics"])
        self._add_lost_names(state["names"])
        for topic in topics:
            scheduler.subscribe_topic(topic, client)
        missed = [{"op": "event", "topic": topic, "event": event} for topic, event in self._events if topic in topics]
        scheduler.send_all({client: missed}, {})
        for operation, arguments in state["calls"]:
            try:
                await self._repeat(operation, arguments)
            except Exception:  # A plugin is user code.
                logger.exception("Cannot repeat the call %s of client %s", operation, client)
        remaining, running, generations = await self._adoption.restore(
            client,
            state["graphs"],
            state["keys"],
            state["generations"],
            finished=state["finished"],
            inactive=state["inactive"],
            abandoned=state["abandoned"],
        )
        self._absent_clients.discard(client)
        self._returned_clients.add(client)
        logger.info("Restored client %s with %d tasks to start and %d running tasks", client, remaining, running)
        reply = {"op": RESTORE_OP, "remaining": remaining + running, "generations": tuple(generations)}
        scheduler.client_send(client, {**reply, "is_busy": self._adapter.has_processing_tasks()})

    async def _repeat(self, operation: str, arguments: Mapping[str, Any]) -> None:
        scheduler, name = self._scheduler, arguments.get("name", "")
        if operation != "register_worker_plugin":
            if name not in scheduler.plugins:
                await self._adapter.call_handler(operation, arguments)
        elif name not in scheduler.worker_plugins:
            scheduler.worker_plugins[name] = arguments["plugin"]
            # A second setup would disturb the running tasks.
            workers = [address for address in scheduler.workers if name not in self._kept_plugins.get(address, ())]
            message = {"op": "plugin-add", "plugin": arguments["plugin"], "name": name}
            with suppress(TimeoutError):
                async with asyncio.timeout(PLUGIN_TIMEOUT):
                    await asyncio.shield(scheduler.broadcast(msg=message, workers=workers, on_error="ignore"))
