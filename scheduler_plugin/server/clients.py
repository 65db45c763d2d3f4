"""The scheduler's end of resumable connections. See `computemesh.net.resumable`.

Dask keeps a client's futures, subscriptions and pending calls for as long as its connections are open, and the driver
keeps a cluster that has a client. Keeping the connections open is therefore all that the grace period needs.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dask.utils import format_bytes
from distributed import Scheduler, SchedulerPlugin, Status
from distributed.comm import Comm

from computemesh.net.resumable import RESET_GRACE_PERIOD, ResumableComm
from computemesh.protocol.dask_extensions import RESUME_OP
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_BACKLOG = 2**28
"""Bytes that can accumulate for one connection while its client is disconnected."""
MAX_LOSS_REASONS = 1000
CLOSE_TIMEOUT = 1.0  # seconds
_TCP_INFO = struct.Struct("44xI8xI")
"""``tcpi_last_data_sent`` and ``tcpi_last_ack_recv`` of Linux's ``struct tcp_info``, in milliseconds."""


class _SchedulerComm(ResumableComm):
    def __init__(self, transport: Comm, forget: Callable[[str], None]) -> None:
        super().__init__(transport.local_address, transport.peer_address, deserialize=False)
        self.allow_offload = False
        self.attempt = 0
        self.expiry: asyncio.TimerHandle | None = None
        self.backlog_limit = MAX_BACKLOG
        self._forget = forget

    async def write(self, msg: Any, serializers: Any = None, on_error: str | None = "message") -> int:
        if self.transport is None and self.backlog > self.backlog_limit:
            self.abort(
                f"More than {format_bytes(MAX_BACKLOG)} of output accumulated while this client was disconnected, so "
                "the scheduler released its work."
            )
        return await super().write(msg, serializers, on_error)

    def on_heartbeat(self, transport: Comm) -> None:
        # The host of a process that is stopped, or that holds the GIL, still acknowledges the heartbeats. If that
        # process is killed, its work must not be retained.
        stream = getattr(transport, "stream", None)
        if sys.platform == "linux" and stream is not None and stream.socket is not None:
            with suppress(OSError, struct.error):
                ages = _TCP_INFO.unpack(stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
                self.responsive_at = max(self.responsive_at, time.time() - max(ages) / 1000)

    def cancel_expiry(self) -> None:
        if self.expiry is not None:
            self.expiry.cancel()

    def on_ended(self) -> None:
        self.cancel_expiry()
        self._forget(self.loss_reason)


class ClientConnections(SchedulerPlugin):
    """Accepts and resumes the connections of clients. `grace_period` is in seconds."""

    name = "computemesh-clients"

    def __init__(self, adapter: SchedulerAdapter, grace_period: float) -> None:
        self._scheduler: Scheduler = adapter.scheduler
        self._grace_period = grace_period
        self._started_at = time.time()
        self._comms: dict[str, _SchedulerComm] = {}
        self._loss_reasons: dict[str, str] = {}
        self._handshakes: set[asyncio.Task[None]] = set()
        adapter.add_handlers({RESUME_OP: self._resume})
        self._scheduler.add_plugin(self)

    async def close(self) -> None:
        """Tell the clients that the scheduler is closing, so that they do not try to resume."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await asyncio.gather(*(comm.close() for comm in list(self._comms.values())))

    async def _resume(self, comm: Comm, id: str, attempt: int, received: int, scheduler: str) -> object:  # noqa: A002
        """Serve the transport `comm`. `scheduler` is the ID of the scheduler that accepted the connection, if any."""
        connection = self._comms.get(id)
        if connection is None:
            if scheduler:
                return {"error": self._explain_loss(id, scheduler), "scheduler": self._scheduler.id}
            connection = self._accept(id, comm)
        if attempt <= connection.attempt:  # The network has delayed a request that the client has abandoned.
            comm.abort()
            return Status.dont_reply
        connection.attempt = attempt
        connection.cancel_expiry()
        response = {"scheduler": self._scheduler.id, "grace_period": self._grace_period, "error": ""}
        with suppress(OSError):  # `serve` then returns at once.
            await comm.write({**response, "received": connection.received})
        await connection.serve(comm, received)
        if not connection.closed() and connection.attempt == attempt:
            self._start_grace_period(connection)
        return Status.dont_reply

    def _accept(self, connection_id: str, transport: Comm) -> _SchedulerComm:
        def forget(loss_reason: str) -> None:
            del self._comms[connection_id]
            if loss_reason:
                self._loss_reasons[connection_id] = loss_reason
                if len(self._loss_reasons) > MAX_LOSS_REASONS:
                    del self._loss_reasons[next(iter(self._loss_reasons))]

        async def start() -> None:
            with suppress(OSError):
                await self._scheduler.listeners[0].on_connection(connection)
                self._scheduler.handle_comm(connection)

        connection = self._comms[connection_id] = _SchedulerComm(transport, forget)
        task = asyncio.create_task(start())
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)
        return connection

    def _start_grace_period(self, connection: _SchedulerComm) -> None:
        if connection.was_responsive and self._grace_period > RESET_GRACE_PERIOD:
            seconds = RESET_GRACE_PERIOD
            cause = f"The connection was reset, and this client did not reconnect within {seconds:g} s"
        else:
            seconds = self._grace_period
            cause = f"This client was disconnected for more than {seconds:g} s (clusters.client-grace-period)"
        logger.info("Lost a connection to the client at %s. Waiting %g s for it.", connection.peer_address, seconds)
        connection.backlog_limit = connection.backlog + MAX_BACKLOG
        reason = f"{cause}, so the scheduler released its work."
        connection.expiry = asyncio.get_running_loop().call_later(seconds, connection.abort, reason)

    def _explain_loss(self, connection_id: str, scheduler: str) -> str:
        if scheduler != self._scheduler.id:
            timestamp = time.strftime("%H:%M:%S %Z", time.localtime(self._started_at))
            return f"The scheduler was restarted at {timestamp}, and has lost its tasks and results."
        return self._loss_reasons.get(connection_id, "The scheduler has closed the connection.")
