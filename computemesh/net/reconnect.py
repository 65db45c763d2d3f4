"""The client's end of resumable connections. See `computemesh.net.resumable`."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from distributed.comm import Comm

from computemesh.net.resumable import ResumableComm
from computemesh.protocol.dask_extensions import RESUME_OP

logger = logging.getLogger(__name__)

ATTEMPT_TIMEOUT = 10.0  # seconds
RETRY_INTERVAL = 0.5  # seconds
RESUBMIT = "Submit the tasks again."

Connect = Callable[[], Awaitable[Comm]]
"""Opens a TLS connection to the scheduler, without Dask's handshake."""


@dataclass
class ReconnectState:
    """The state that all clients of one cluster in this process share."""

    explain_stop: Callable[[], str] = str
    """Asks the driver why the scheduler will not return. The result is empty if it may return. This can block."""
    interrupted: set[ResumableComm] = field(default_factory=set)
    """The connections that are waiting for a transport."""
    get_env_vars: Callable[[], object] = lambda: None
    """Returns the `computemesh.runtime.env_vars.EnvVars` for a new scheduler, or None if there are none."""
    grace_period: float = 0.0
    """Seconds to wait for a scheduler, as reported by the last one."""

    async def explain_loss(self, elapsed: float) -> str:
        """Return why to give up on a scheduler that has been unreachable for `elapsed` seconds, or an empty string."""
        reason = await asyncio.to_thread(self.explain_stop)
        if not reason and elapsed > self.grace_period:
            reason = (
                f"The scheduler was unreachable for more than {self.grace_period:g} s (clusters.client-grace-period)."
            )
        return reason and f"{reason} {RESUBMIT}"


class _ClientComm(ResumableComm):
    def __init__(self, address: str, deserialize: bool, expected_scheduler: str) -> None:
        super().__init__("tls://unconnected:0", address, deserialize)
        self.id = uuid.uuid4().hex
        self.attempts = 0
        self.scheduler_id = ""
        """Empty until the scheduler has accepted the connection."""
        self.expected_scheduler = expected_scheduler
        """A call must not reach a new scheduler before the client has restored its state there."""
        self.dialing: asyncio.Task[None] | None = None

    @property
    def same_host(self) -> bool:
        # This only decides about compression. A connection that is opened while offline has no local address.
        return False

    def on_ended(self) -> None:
        if self.dialing is not None and self.dialing is not asyncio.current_task(self.dialing.get_loop()):
            self.dialing.cancel()


def _is_relevant(record: logging.LogRecord) -> bool:
    """Hide Dask's traceback for a batch that was not sent. The client restores its state, or explains the loss."""
    arguments = record.args if isinstance(record.args, tuple) else ()
    return record.levelno > logging.INFO or not any(isinstance(argument, _ClientComm) for argument in arguments)


logging.getLogger("distributed.batched").addFilter(_is_relevant)


class Reconnector:
    """Opens the connections of one Dask client to its scheduler, and replaces their transports."""

    def __init__(self, state: ReconnectState) -> None:
        self._state = state
        self._tasks: dict[_ClientComm, asyncio.Task[None]] = {}
        self._scheduler_id = ""
        self._retrying = asyncio.Lock()

    async def open(self, address: str, deserialize: bool, connect: Connect) -> Comm:
        """Return a new connection. Only the first one fails if the scheduler is unreachable. Later ones wait."""
        comm, accepted = _ClientComm(address, deserialize, self._scheduler_id), None
        if all(other.closed() for other in self._tasks):
            accepted = transport, response = await self._request(comm, connect)
            if response is None:  # The scheduler runs a version of ComputeMesh without resumable connections.
                transport.abort()
                return await connect()
        self._tasks[comm] = asyncio.create_task(self._maintain(comm, connect, accepted))
        return comm

    async def _request(self, comm: _ClientComm, connect: Connect) -> tuple[Comm, Any]:
        """Connect a transport, and ask the scheduler to use it for `comm`."""
        comm.attempts += 1
        request = {"id": comm.id, "attempt": comm.attempts, "received": comm.received, "scheduler": comm.scheduler_id}
        transport = await connect()
        try:
            await transport.read()  # This verifies the peer. Its handshake options do not apply to serialized frames.
            await transport.write(transport.handshake_info())
            await transport.write({"op": RESUME_OP, **request})
            return transport, await transport.read()
        except BaseException:
            transport.abort()
            raise

    async def _maintain(self, comm: _ClientComm, connect: Connect, accepted: tuple[Comm, Any] | None) -> None:
        try:
            while not comm.closed() and (accepted := accepted or await self._dial(comm, connect)):
                (transport, response), accepted = accepted, None
                self._state.interrupted.discard(comm)
                self._set_scheduler(response.get("scheduler", self._scheduler_id), comm)
                if response["error"] or comm.closed():
                    transport.abort()
                    comm.abort(f"{response['error']} {RESUBMIT}")
                    return
                comm.scheduler_id, self._state.grace_period = response["scheduler"], response["grace_period"]
                await comm.serve(transport, response["received"])
                if not comm.closed():
                    logger.info("Lost a connection to the scheduler at %s. Reconnecting.", comm.peer_address)
                    self._state.interrupted.add(comm)
        finally:
            if accepted is not None:
                accepted[0].abort()
            comm.abort()
            self._state.interrupted.discard(comm)
            del self._tasks[comm]

    def _set_scheduler(self, scheduler_id: str, comm: _ClientComm) -> None:
        """End the connections that belong to another scheduler than the one that has answered `comm`."""
        self._scheduler_id, comm.expected_scheduler = scheduler_id, comm.expected_scheduler or scheduler_id
        for other in list(self._tasks):
            if other.expected_scheduler not in ("", scheduler_id) and not other.closed():
                other.replaced = True
                other.abort("The scheduler was restarted.")

    async def _dial(self, comm: _ClientComm, connect: Connect) -> tuple[Comm, Any] | None:
        """Repeat `_request` until the scheduler responds. Return None after giving up."""
        start, comm.dialing = time.monotonic(), asyncio.current_task()
        try:
            while True:
                with suppress(OSError):
                    async with asyncio.timeout(ATTEMPT_TIMEOUT):
                        return await self._request(comm, connect)
                self._state.interrupted.add(comm)
                # The connections take turns, so that their number does not multiply the requests to the driver.
                async with self._retrying:
                    if reason := await self._state.explain_loss(time.monotonic() - start):
                        for other in self._state.interrupted & self._tasks.keys():
                            other.abort(reason)
                        return None
                    await asyncio.sleep(RETRY_INTERVAL / len(self._tasks))
        finally:
            comm.dialing = None
