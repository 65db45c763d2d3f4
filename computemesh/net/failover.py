"""Lets a Dask client continue with a new scheduler.

`ClientFailover` takes the place of the client's stream. When the scheduler is replaced, it registers again and sends a
`ClientState`. Dask sees no outage, so futures stay pending and calls wait. `computemesh.net.resumable` covers the
outages after which the scheduler is still the same.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from dask.typing import Key
from distributed import Client, Future
from distributed.batched import BatchedSend
from distributed.comm import CommClosedError, connect
from distributed.core import ConnectionPool, PooledRPCCall, send_recv
from distributed.protocol.serialize import ToPickle
from distributed.versions import get_versions

from computemesh.exceptions import SchedulerRestartedError
from computemesh.net import fire_and_forget
from computemesh.net.journal import GraphJournal
from computemesh.net.reconnect import RESUBMIT, ReconnectState
from computemesh.net.resumable import ResumableComm, SchedulerLostError
from computemesh.protocol.dask_extensions import SET_ENV_VARS_OP
from computemesh.protocol.failover import (
    ACCEPT_OP,
    ANNOUNCE_OP,
    DESCRIBE_OP,
    FIRE_AND_FORGET,
    GENERATIONS_OP,
    NUMBER_FIELD,
    PROBE_OP,
    RESTORE_OP,
    ClientState,
    GraphGenerations,
    ObjectName,
)

logger = logging.getLogger(__name__)

FAILOVER_ARGUMENT = "failover"
"""Connection argument that holds the `FailoverSettings`."""
TICK_INTERVAL = 0.25
"""Seconds between probes of a busy client."""
SLOW_TICKS = 4
"""Ticks between checks of the scheduler's address, and between the probes of an idle client."""
CONNECT_TIMEOUT = 3.0  # seconds
RETRY_INTERVAL = 0.1  # seconds
DETECTION_TIMEOUT = 2.0
"""Seconds for which a failed call waits for the stream to fail too."""
STABLE_UPTIME, IDLE_UPTIME = 10.0, 600.0
"""Seconds after which a scheduler's crash is not blamed on the graphs, with running tasks and without."""
_UNREPEATABLE = frozenset(
    {"broadcast", "proxy", "run_function", "restart", "restart_workers", "terminate", "publish_put"}
)
"""Calls that may have had an effect before the scheduler failed."""
_SETTINGS = frozenset({"register_scheduler_plugin", "register_worker_plugin", "set_metadata"})
"""Calls whose effect a new scheduler needs."""
_SCATTERS = {"scatter": "data", "update_data": "who_has"}
"""The calls that create keys without a graph, and the arguments that have these keys."""
_RESENT = frozenset({"cancel-keys", "publish_flush_batched_send"})
STOPPED = "The scheduler has closed the connection, usually because the cluster or the mesh was stopped."


@dataclass(frozen=True)
class FailoverSettings:
    """How a process finds the scheduler of its cluster."""

    get_address: Callable[[], str]
    """Returns the scheduler's current address."""
    connection_args: Mapping[str, Any]
    """Dask's arguments for a connection that is not resumable."""
    reconnect: ReconnectState | None
    """None inside a task, whose client waits for as long as its worker does."""

    async def identify(self) -> str:
        """Return the ID of the scheduler at the current address, or an empty string if none responds."""
        with suppress(OSError):
            async with asyncio.timeout(CONNECT_TIMEOUT):
                # Dask limits each attempt to a fifth of its timeout.
                comm = await connect(self.get_address(), timeout=CONNECT_TIMEOUT * 5, **self.connection_args)
                try:
                    return str((await send_recv(comm, op="identity", n_workers=0))["id"])
                finally:
                    comm.abort()
        return ""


def abort_connections(pool: ConnectionPool, address: str) -> None:
    """Close a pool's connections to one address, which fails their calls."""
    for comm in [*pool.available.get(address, ()), *pool.occupied.get(address, ())]:
        comm.abort()


def install() -> None:
    """Give each Dask client whose connection arguments have `FailoverSettings` a `ClientFailover`."""
    original = Client._ensure_connected
    if hasattr(original, "has_failover"):
        return

    @wraps(original)
    async def ensure_connected(client: Client, timeout: float | None = None) -> None:
        await original(client, timeout)  # type: ignore[no-untyped-call]
        settings = client.connection_args.get(FAILOVER_ARGUMENT)
        if settings is not None and isinstance(client.scheduler_comm, BatchedSend):
            await ClientFailover(client, settings).start()

    ensure_connected.has_failover = True  # type: ignore[attr-defined]
    Client._ensure_connected = ensure_connected  # type: ignore[method-assign]
    fire_and_forget.install()


class CrashCounter:
    """Counts the consecutive schedulers that have crashed before the client's work made progress."""

    def __init__(self) -> None:
        self.count = 0
        self._remaining, self._is_busy = 0, False
        self._restored_at: float | None = None

    def record_restore(self, remaining: int, is_busy: bool, now: float) -> None:
        """Record the number of the client's unfinished tasks after a restore, and whether the cluster runs any task."""
        if remaining < self._remaining or not remaining:
            self.count = 0
        self._remaining, self._is_busy, self._restored_at = remaining, is_busy, now

    def record_crash(self, has_finished_futures: bool, now: float) -> None:
        """Record a crash. `has_finished_futures` is whether a future has finished since the last restore."""
        if self._restored_at is not None:
            is_stable = now - self._restored_at > (STABLE_UPTIME if self._is_busy else IDLE_UPTIME)
            if has_finished_futures or is_stable:
                self.count = 0
        self.count, self._restored_at = self.count + 1, None


class _SchedulerCalls(PooledRPCCall):
    """Replaces ``Client.scheduler``."""

    def __init__(self, calls: PooledRPCCall, call: Callable[..., Awaitable[object]]) -> None:
        super().__init__(calls.addr, calls.pool, calls.serializers, calls.deserializers)  # type: ignore[no-untyped-call]
        self._call = call

    def __getattr__(self, operation: str) -> Callable[..., Awaitable[object]]:
        return partial(self._call, operation)


class ClientFailover:
    """Replaces ``Client.scheduler_comm``, and is also its ``comm``. Use it only on the client's event loop."""

    def __init__(self, client: Client, settings: FailoverSettings) -> None:
        self._client: Any = client
        self._settings, self._address = settings, settings.get_address()
        self._stream: Any = client.scheduler_comm
        self._calls: Any = client.rpc(client.scheduler.address)  # type: ignore[union-attr]
        self._scheduler_id, self._max_restarts, self._restarts = "", 0, 0
        self.journal = GraphJournal()
        self._topics: set[str] = set()
        self._names: set[ObjectName] = set()
        self._configuration: dict[object, tuple[str, Mapping[str, Any]]] = {}
        self._fire_and_forget: dict[Key, asyncio.Task[None]] = {}
        """Each task keeps the future of a `distributed.fire_and_forget` key until that is done."""
        self._close_guard = fire_and_forget.CloseGuard(client, self._write, self._fire_and_forget)
        self._crashes = CrashCounter()
        self._pending: set[Key] = set()
        self._abandoned: set[Key] = set()
        self._last_restored_graph = 0
        self._restored, self._ended, self._probing, self._has_changes = True, False, False, False
        self._tasks: list[asyncio.Task[None]] = []
        self.loss_reason = ""
        """Why the client has given up, if that is known, and what to do next."""

    async def start(self) -> None:
        """Attach to the client, unless its scheduler runs a version of ComputeMesh without failover."""
        client = self._client
        client._stream_handlers.update(
            {
                ACCEPT_OP: self._handle_accept,
                ANNOUNCE_OP: self._handle_announce,
                PROBE_OP: self._handle_probe,
                RESTORE_OP: self._handle_restored,
            }
        )
        client._stream_handlers["restart"] = self._handle_restart
        client.scheduler_comm = self  # Messages that Dask has buffered must not bypass the journal.
        description = await getattr(self._calls, DESCRIBE_OP)(client=client.id)
        if description is None:
            client.scheduler_comm, client.scheduler = self._stream, self._calls
            return
        self._scheduler_id, self._max_restarts = description["id"], description["max_restarts"]
        client.scheduler = _SchedulerCalls(self._calls, self._call)
        self._tasks = [asyncio.create_task(self._tick())]

    # The interface of Dask's stream

    @property
    def comm(self) -> ClientFailover:
        """The object that Dask reads from."""
        return self

    def closed(self) -> bool:
        """Return whether the stream has ended. An outage does not end it."""
        return self._ended

    async def close(self) -> None:
        """End the stream."""
        self._end()
        await self._stream.close()

    def send(self, message: dict[str, Any]) -> None:
        """Record a message, and send it if the scheduler is connected."""
        match operation := message["op"]:
            case "update-graph":
                # The scheduler also cancels the dependents of a cancelled key, whose futures remain.
                self.journal.release(filter(self._is_cancelled, message["keys"]))
                if (number := self.journal.add_graph(message)) is not None:
                    message = {**message, NUMBER_FIELD: number}
            case "client-releases-keys":
                self.journal.drop_futures(message["keys"])
            case "cancel-keys":
                self.journal.release(message["keys"])
            case "subscribe-topic":
                self._topics.add(message["topic"])
            case "unsubscribe-topic":
                self._topics.discard(message["topic"])
            case "client-desires-keys" if message.get("client") == FIRE_AND_FORGET:
                self._close_guard.record_call()
                for key in message["keys"]:
                    if key in self._client.futures and key not in self._fire_and_forget:
                        self._fire_and_forget[key] = asyncio.create_task(self._keep(Future(key, self._client)))
        if operation in _RESENT:
            self.journal.add_message(message)
        self._has_changes = self._has_changes or operation != "heartbeat-client"
        self._write(message)

    async def read(self) -> Any:
        """Return the next batch of messages. Raise `CommClosedError` if no scheduler can continue."""
        while True:
            try:
                return await self._stream.comm.read()
            except CommClosedError:
                if not self._ended and self._client.status == "running" and not self._client._is_finalizing():
                    self._tasks[1:] = [recovery := asyncio.create_task(self._recover())]
                    await asyncio.wait([recovery])
                    if not recovery.cancelled():
                        recovery.result()
                if self._stream.closed() and (self._ended or self._client.status != "running"):
                    self._end()
                    raise

    def _is_cancelled(self, key: Key) -> bool:
        return (state := self._client.futures.get(key)) is not None and state.status == "cancelled"

    def _write(self, message: Mapping[str, Any]) -> None:
        if not self._stream.closed():
            self._stream.send(message)

    async def _keep(self, future: Future[Any]) -> None:
        await future._state.wait()  # type: ignore[union-attr]
        del self._fire_and_forget[future.key]

    def _end(self, reason: str = "") -> None:
        self._ended, self.loss_reason = True, self.loss_reason or reason
        for task in [*self._tasks, *self._fire_and_forget.values()]:
            if task is not asyncio.current_task():
                task.cancel()
        if reason:  # Dask would cancel the futures without the reason.
            for state in list(self._client.futures.values()):
                state.cancel(reason="scheduler-connection-lost", msg=reason)
            self._client.futures.clear()

    # Calls

    @property
    def _connected(self) -> bool:
        comm = self._stream.comm
        return self._restored and not comm.closed() and (not isinstance(comm, ResumableComm) or bool(comm.transport))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not (condition() or self._ended or self._client.status != "running"):  # noqa: ASYNC110 - several sources
            await asyncio.sleep(RETRY_INTERVAL / 5)

    async def _call(self, operation: str, /, **arguments: Any) -> object:
        """Call the scheduler, and repeat the call if the scheduler is replaced before it responds."""
        for _ in range(1 + self._max_restarts):
            await self._wait_until(lambda: self._connected)
            if self.loss_reason:
                raise SchedulerLostError(self.loss_reason)
            restarts = self._restarts
            try:
                response = await getattr(self._calls, operation)(**arguments)
                if operation in _SCATTERS:
                    await self._record_scatter(arguments[_SCATTERS[operation]])
            except OSError as error:
                if await self._was_replaced(restarts, error):
                    if operation == "log_event":  # Output must neither repeat nor fail its task.
                        return None
                    if operation in _UNREPEATABLE:
                        break
                    continue
                if self._ended and isinstance(error, CommClosedError) and not isinstance(error, SchedulerLostError):
                    raise SchedulerLostError(self.loss_reason or f"{STOPPED} {RESUBMIT}") from None
                raise
            self._record_call(operation, arguments)
            return response
        raise SchedulerRestartedError(
            f"The scheduler was restarted during the call {operation!r}, which may or may not have taken effect. "
            "Repeat the call if that is safe."
        )

    async def _was_replaced(self, restarts: int, error: OSError) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(DETECTION_TIMEOUT if isinstance(error, CommClosedError) else 0):
                await self._wait_until(lambda: self._restarts > restarts or not self._connected)
        await self._wait_until(lambda: self._connected)
        return self._restarts > restarts and not self._ended

    async def _record_scatter(self, keys: Collection[Key]) -> None:
        generations = await getattr(self._calls, GENERATIONS_OP)(keys=list(keys))
        self.journal.release(filter(self._is_cancelled, keys))
        self.journal.add_values(generations, generations)

    def _record_call(self, operation: str, arguments: Mapping[str, Any]) -> None:
        if operation.removeprefix("un") in _SETTINGS:
            name = operation.removeprefix("un"), arguments.get("name") or tuple(arguments.get("keys", ()))
            self._configuration.pop(name, None)
            if operation in _SETTINGS:
                self._configuration[name] = operation, arguments

    # Messages from the scheduler

    def _handle_announce(self, names: Collection[ObjectName], **_: object) -> None:
        self._names.update(names)

    def _handle_accept(self, number: int, generations: tuple[int, Mapping[Key, int]]) -> None:
        self.journal.accept(number, GraphGenerations(*generations))

    def _handle_probe(self, number: int, forgotten: Collection[Key], generations: Mapping[Key, int]) -> None:
        self.journal.confirm(number, forgotten, generations)
        self._probing = False

    def _handle_restored(self, remaining: int, is_busy: bool, generations: tuple[int, Mapping[Key, int]]) -> None:
        self.journal.accept_restored(self._last_restored_graph, GraphGenerations(*generations))
        self._crashes.record_restore(remaining, is_busy, time.monotonic())
        self._restored, self._abandoned = True, set()

    def _handle_restart(self) -> None:
        self.journal.release(self._client.futures)
        self._client._handle_restart()

    async def _tick(self) -> None:
        ticks = 0
        while self._client.status != "closed":
            await asyncio.sleep(TICK_INTERVAL)
            is_slow_tick = not (ticks := ticks + 1) % SLOW_TICKS
            # A future from a queue, a variable or a dataset comes without a graph.
            has_new_futures = len(self._client.futures) > self.journal.count_wanted()
            is_due = self._has_changes or has_new_futures or (is_slow_tick and self.journal.has_released_keys)
            if is_due and self._connected and not self._probing:
                if has_new_futures:
                    self.journal.add_values(await self._list_futures())
                self._probe()
            if is_slow_tick and (address := self._settings.get_address()) != self._address:
                await self._follow(address)

    def _probe(self) -> None:
        number, keys, values = self.journal.start_probe()
        self._probing, self._has_changes = True, False
        self._write({"op": PROBE_OP, "number": number, "keys": keys, "values": values})

    async def _list_futures(self) -> list[Key]:
        """Return the keys of the futures. The journal has seen all messages about them."""
        with self._client._refcount_lock:
            keys = list(self._client.futures)
        await asyncio.sleep(0)  # Dask has scheduled a call of `send` for the graph of each of these futures.
        return [key for key in keys if key in self._client.futures]

    async def _follow(self, address: str) -> None:
        """Leave the scheduler if another one runs at the cluster's new address. The old one may still respond."""
        stream = self._stream
        if scheduler_id := await self._settings.identify():
            self._address = address
            if scheduler_id != self._scheduler_id and stream is self._stream:
                if isinstance(stream.comm, ResumableComm):
                    stream.comm.replaced = True
                stream.abort()

    # Recovery

    async def _recover(self) -> None:
        """Register with the next scheduler and send it the client's state, or end the stream."""
        comm, self._restored = self._stream.comm, False
        self._stream.abort()
        if isinstance(comm, ResumableComm) and not comm.replaced:
            self._end(comm.loss_reason or await self._explain_close())
            return
        logger.info("Lost the scheduler at %s. Waiting for its replacement.", self._calls.address)
        abort_connections(self._client.rpc, self._calls.address)
        start, reconnect = time.monotonic(), self._settings.reconnect
        while True:
            address = self._settings.get_address()
            if (scheduler_id := await self._settings.identify()) == self._scheduler_id:
                self._end()  # This scheduler has released the client's work.
                return
            with suppress(OSError):
                if scheduler_id:
                    stream = await self._register()
                    break
            if reconnect is not None and (reason := await reconnect.explain_loss(time.monotonic() - start)):
                self._end(reason)
                return
            await asyncio.sleep(RETRY_INTERVAL)
        keys = await self._list_futures()
        self._stream, self._address, self._restarts = stream, address, self._restarts + 1
        self._restore(keys)

    async def _explain_close(self) -> str:
        reconnect = self._settings.reconnect
        reason = await reconnect.explain_loss(0) if reconnect is not None else ""
        return reason or f"{STOPPED} {RESUBMIT}"

    async def _register(self) -> BatchedSend:
        client = self._client
        async with asyncio.timeout(10 * CONNECT_TIMEOUT):
            comm = await connect(self._calls.address, timeout=CONNECT_TIMEOUT, **client.connection_args)
            try:
                await comm.write(
                    {"op": "register-client", "client": client.id, "reply": False, "versions": get_versions()}
                )
                await comm.read()
                self._scheduler_id = (await getattr(self._calls, DESCRIBE_OP)(client=client.id))["id"]
            except BaseException:
                comm.abort()
                raise
        stream = BatchedSend(interval="10ms", loop=client.loop)
        stream.start(comm)
        return stream

    def _restore(self, keys: list[Key]) -> None:
        futures, journal = self._client.futures, self.journal
        statuses = {key: state.status for key in keys if (state := futures.get(key)) is not None}
        journal.add_values(keys)
        statuses = {key: status for key, status in statuses.items() if status != "cancelled"}
        pending = {key for key, status in statuses.items() if status in ("pending", "lost")}
        self._crashes.record_crash(not self._pending <= pending, time.monotonic())
        self._pending = pending
        if (is_hopeless := self._crashes.count > 2 * self._max_restarts) or self._crashes.count > self._max_restarts:
            self._abandoned |= journal.abandon(pending, unconfirmed_only=not is_hopeless)
        if is_hopeless:
            self._abandoned |= pending
            self._configuration.clear()
        messages = [
            {**message, "keys": [key for key in message["keys"] if key not in futures]}
            if "keys" in message
            else message
            for message in journal.get_messages()
        ]
        cancelled = [key for message in messages for key in message.get("keys", ())]
        calls = list(self._configuration.values())
        if self._settings.reconnect is not None and (variables := self._settings.reconnect.get_env_vars()):
            calls.insert(0, (SET_ENV_VARS_OP, {"variables": ToPickle(variables)}))
        state = ClientState(
            graphs=journal.get_graphs(),
            generations=journal.get_values(),
            keys=[*statuses, *cancelled],
            finished=[key for key, status in statuses.items() if status == "finished"],
            inactive=[*(key for key, status in statuses.items() if status == "error"), *cancelled],
            abandoned=list(self._abandoned),
            calls=calls,
            topics=list(self._topics),
            names=list(self._names),
        )
        self._last_restored_graph = journal.last_number
        self._write({"op": RESTORE_OP, "state": state})
        if unfinished := list(pending & self._fire_and_forget.keys()):
            self._write({"op": "client-desires-keys", "keys": unfinished, "client": FIRE_AND_FORGET})
            self._close_guard.request()
        for message in messages:
            self._write(message)
        self._probe()
