"""Keeps a worker's results and running tasks while its scheduler is replaced, and registers them with the new one.

The Dask worker itself continues, so its address, its data, its actors and its plugins stay valid. `reconnect` covers
the other case, in which the same scheduler has removed the worker and has released its results.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections import deque
from collections.abc import Collection
from concurrent.futures import CancelledError
from typing import Any
from weakref import WeakKeyDictionary

from dask.typing import Key
from dask.utils import typename
from distributed import Worker
from distributed.shuffle._exceptions import P2PConsistencyError
from distributed.worker_state_machine import (
    ExecuteFailureEvent,
    FreeKeysEvent,
    RescheduleEvent,
    StateMachineEvent,
    TaskState,
)

from computemesh.net.failover import FailoverSettings, abort_connections
from computemesh.node_agent.worker import dask_compat
from computemesh.protocol.dask_extensions import (
    ADOPT_ANNOTATION,
    DUPLICATE_ANNOTATION,
    PROCESS_STARTED_OP,
    QUORUM_ANNOTATION,
)
from computemesh.protocol.failover import (
    ANNOUNCE_OP,
    INVENTORY_KEY,
    SET_RUN_ID_OP,
    Inventory,
    ObjectName,
    RunningAttempt,
    StoredResult,
)
from computemesh.runtime.output import output_topic

logger = logging.getLogger(__name__)

RETRY_INTERVAL = 0.1  # seconds
ADDRESS_POLL_INTERVAL = 0.5  # seconds
REGISTRATION_TIMEOUT = 30.0  # seconds
MAX_EVENTS = 10_000
"""Events that are kept during an outage. Older ones are dropped."""
OUTPUT_RETENTION = 3.0
"""Seconds for which sent output is kept, because the scheduler may fail before it has passed the output on."""
_OUTPUT_PREFIX = output_topic("")
_KEPT_STATES = frozenset({"memory", "executing", "long-running"})
_CONNECTION_ERRORS = (OSError, CancelledError, P2PConsistencyError)
"""The errors with which a task's workspace, client or shuffle reports a lost scheduler."""


class WorkerFailover:
    """Moves one worker from scheduler to scheduler. Create it before the worker starts."""

    def __init__(self, worker: Worker, settings: FailoverSettings) -> None:
        self._worker, self._settings, self._address = worker, settings, settings.get_address()
        self._threads = worker.state.nthreads
        self._scheduler_id = ""
        self._clients: Collection[str] = ()
        self._names: set[ObjectName] = set()
        self._events: deque[tuple[float, dict[str, Any]]] = deque(maxlen=MAX_EVENTS)
        self._sequence = itertools.count(1)
        self._processes: dict[Key, str] = {}
        self._inherited: dict[Key, bool] = {}
        """Whether the outcome counts, for each running task that a previous scheduler has started."""
        self._generations: WeakKeyDictionary[TaskState, int] = WeakKeyDictionary()
        """The generations of the values that this worker has received."""
        self._connected, self._registering = True, False
        self._heartbeat: asyncio.Task[None] | None = None
        self._original_send = worker.batched_send
        worker.batched_send = self._send  # type: ignore[method-assign, assignment]
        worker.periodic_callbacks["heartbeat"].callback = self._send_heartbeat
        worker.startup_information[INVENTORY_KEY] = lambda _worker: None
        worker.stream_handlers[ANNOUNCE_OP] = self._handle_announce
        worker.stream_handlers[SET_RUN_ID_OP] = self._set_run_id
        dask_compat.wrap_execute(worker, self._execute)
        dask_compat.on_free_keys(worker, self._invalidate)
        dask_compat.replace_on_scatter(worker)

    async def follow_moves(self) -> None:
        """Leave the scheduler whenever another one runs at the cluster's new address. The old one may still respond."""
        while True:
            await asyncio.sleep(ADDRESS_POLL_INTERVAL)
            address, stream = self._settings.get_address(), self._worker.batched_stream
            if self._connected and address != self._address and (scheduler_id := await self._settings.identify()):
                self._address = address
                if scheduler_id != self._scheduler_id:
                    logger.info("The scheduler has moved to %s", address)
                    stream.abort()

    async def wait_for_scheduler(self) -> bool:
        """Wait after a lost connection until a scheduler responds. Return whether it is a new one."""
        worker, self._connected = self._worker, False
        dask_compat.disconnect(worker)
        if self._heartbeat is not None:
            self._heartbeat.cancel()  # A new scheduler would reply that it does not know this worker.
        abort_connections(worker.rpc, worker.scheduler.address)
        self._free([key for key, ts in worker.state.tasks.items() if ts.state not in _KEPT_STATES])
        while True:
            self._address = self._settings.get_address()
            if scheduler_id := await self._settings.identify():
                return self._scheduler_id not in ("", scheduler_id)
            await asyncio.sleep(RETRY_INTERVAL)

    async def register(self) -> bool:
        """Register the kept work with the new scheduler. Return False if that has failed."""
        worker = self._worker
        dask_compat.fail_shuffles(worker)
        try:
            async with asyncio.timeout(REGISTRATION_TIMEOUT):
                response = await dask_compat.register_again(worker, self._threads, self._start_registration)
        except OSError as error:
            logger.info("Cannot register with the new scheduler: %r", error)
            return False
        finally:
            self._registering = False
        self._connected, now = True, time.monotonic()
        events, self._events = self._events, deque(maxlen=MAX_EVENTS)
        for _, message in events:
            self._original_send(message)
            if _is_output(message):
                self._events.append((now, message))
        await dask_compat.resume(worker, *response)
        return True

    def resend_events(self, worker: Worker) -> None:
        """Send the output of an outage through the worker that has replaced this one."""
        for _, message in self._events:
            if _is_output(message):
                worker.batched_stream.send(message)

    def _start_registration(self) -> dict[str, Inventory]:
        """Return the registration metadata. Later changes are reported when the registration has succeeded."""
        state = self._worker.state
        self._free([key for key, ts in state.tasks.items() if ts.state not in _KEPT_STATES or _is_vote(ts)])
        running = [ts for ts in state.all_running_tasks if self._inherited.get(ts.key, True)]
        self._inherited = dict.fromkeys((ts.key for ts in state.all_running_tasks), False)
        self._inherited |= {ts.key: True for ts in running if ts.state in _KEPT_STATES}
        self._registering = True
        inventory = Inventory(
            results=[tuple(self._describe_result(ts)) for ts in state.tasks.values() if ts.state == "memory"],
            running=[tuple(self._describe(ts)) for ts in running if self._inherited[ts.key]],
            plugins=list(self._worker.plugins),
            clients=list(self._clients),
            names=list(self._names),
        )
        return {INVENTORY_KEY: inventory}

    def _describe_result(self, ts: TaskState) -> StoredResult:
        is_actor, is_received = ts.key in self._worker.state.actors, self._generations.get(ts) == ts.run_id
        return StoredResult(ts.key, ts.run_id, ts.get_nbytes(), typename(ts.type), is_actor, is_received)

    def _describe(self, ts: TaskState) -> RunningAttempt:
        # The source of an unfinished migration resumes, and its copy is complete.
        is_duplicate = not {DUPLICATE_ANNOTATION, ADOPT_ANNOTATION}.isdisjoint(ts.annotations or ())
        process = self._processes.get(ts.key, "")
        return RunningAttempt(ts.key, ts.run_id, ts.state == "long-running", is_duplicate, process)

    def _free(self, keys: list[Key]) -> None:
        self._invalidate(keys)
        self._worker.handle_stimulus(FreeKeysEvent(keys=keys, stimulus_id=f"mesh-failover-{time.time()}"))

    def _invalidate(self, keys: Collection[Key]) -> None:
        """Keep Dask from resuming these cancelled attempts. A key may now belong to another task or shuffle run."""
        if self._inherited:
            self._inherited.update(dict.fromkeys(self._inherited.keys() & keys, False))

    async def _execute(self, execute: dask_compat.Execute, key: Key, stimulus_id: str) -> StateMachineEvent:
        event = await execute(key, stimulus_id=stimulus_id)
        self._processes.pop(key, None)
        counts = self._inherited.pop(key, None)
        if counts is False or (counts and _is_connection_failure(event)):
            return RescheduleEvent(key=key, stimulus_id=f"mesh-failover-{time.time()}")
        return event

    def _send(self, message: dict[str, Any]) -> None:
        operation = message["op"]
        if operation == "log-event":
            if _is_output(message):  # The client drops the messages that it has already received.
                message["msg"]["sequence"] = self._worker.id, next(self._sequence)
            if _is_output(message) or not self._connected:
                self._events.append((time.monotonic(), message))
            if not self._connected:
                return
        elif operation == PROCESS_STARTED_OP:
            self._processes[message["key"]] = message["name"]
        if self._registering:
            self._worker.batched_stream.send(message)
        else:
            self._original_send(message)

    async def _send_heartbeat(self) -> None:
        start, self._heartbeat = time.monotonic(), asyncio.create_task(self._worker.heartbeat())
        await asyncio.wait([self._heartbeat])
        is_connected = self._connected and not self._worker.batched_stream.closed()
        while is_connected and self._events and self._events[0][0] < start - OUTPUT_RETENTION:
            self._events.popleft()

    def _handle_announce(self, id: str, clients: Collection[str], names: Collection[ObjectName]) -> None:  # noqa: A002
        self._scheduler_id, self._clients = id, clients
        self._names.update(names)

    def _set_run_id(self, key: Key, run_id: int) -> None:
        if (ts := self._worker.state.tasks.get(key)) is not None and ts.state == "memory":
            ts.run_id, self._generations[ts] = max(ts.run_id, run_id), run_id


def _is_output(message: dict[str, Any]) -> bool:
    return str(message["topic"]).startswith(_OUTPUT_PREFIX) and isinstance(message["msg"], dict)


def _is_vote(ts: TaskState) -> bool:
    """Return whether a result needs the agreement of other workers, which only the previous scheduler could check."""
    return ts.annotations is not None and QUORUM_ANNOTATION in ts.annotations


def _is_connection_failure(event: StateMachineEvent) -> bool:
    if not isinstance(event, ExecuteFailureEvent):
        return False
    error = getattr(event.exception, "data", None)
    return isinstance(error, _CONNECTION_ERRORS) or isinstance(getattr(error, "__cause__", None), _CONNECTION_ERRORS)
