"""A Dask connection between a client and its scheduler that outlives TCP connections.

Each end counts the messages that it has received, and retains the messages that it has sent until the peer acknowledges
them. When the *transport* fails, the client connects a new one, the ends exchange their counts, and both send the
missing messages. Dask sees one connection that delivers every message once and in order.

`computemesh.net.reconnect` has the client's end, and `computemesh.scheduler_plugin.server.clients` the scheduler's.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from distributed.comm import Comm, CommClosedError
from distributed.comm.tcp import TCP
from distributed.comm.utils import from_frames, to_frames
from distributed.protocol import Serialized
from distributed.utils import nbytes

from computemesh.net.pieces import Frame, FrameAssembler

HEARTBEAT_INTERVAL = 2.0  # seconds
MAX_SILENCE = 8.0
"""Seconds. A transport that fails after a longer silence was interrupted. Dask's TCP timeout is at least 11 s."""
RESET_GRACE_PERIOD = 10.0
"""Seconds to wait for a peer whose host has closed the transport. Usually its process has exited."""
ACK_THRESHOLD = 2**16
"""Received bytes that are acknowledged at once, and not with the next message or heartbeat."""
MESSAGE_OVERHEAD = 400
"""Approximate bytes of memory that a retained message needs in addition to its frames."""


class SchedulerLostError(CommClosedError):
    """A connection cannot be resumed. The message says why, and what to do next."""


@dataclass(frozen=True, slots=True)
class _Message:
    frames: Sequence[Frame]
    size: int  # bytes
    part: Mapping[str, object] | None  # see `ResumableComm.write_part`


class ResumableComm(Comm):
    """One end of a resumable connection. `write` succeeds and `read` waits while there is no transport.

    Attributes
    ----------
    received : int
        Number of messages that have arrived.
    backlog : int
        Bytes that the peer has not acknowledged.
    loss_reason : str
        Why the connection could not be resumed. Empty if it is open or was closed normally.
    replaced : bool
        Whether the connection has ended because the cluster has a new scheduler.
    """

    def __init__(self, local_address: str, peer_address: str, deserialize: bool) -> None:
        super().__init__(deserialize=deserialize)
        self._local_addr, self._peer_addr = local_address, peer_address
        self.transport: Comm | None = None
        self.received = self.backlog = 0
        self.loss_reason, self.replaced = "", False
        self.responsive_at = time.time()  # The monotonic clock does not advance while a laptop sleeps.
        self._ended = False
        self._unacknowledged: deque[_Message] = deque()
        self._acknowledged = 0
        self._unconfirmed_bytes = 0  # Received since this end last sent an acknowledgement.
        self._backlog_shrank = asyncio.Event()
        self._inbox: asyncio.Queue[list[Sequence[Frame]] | None] = asyncio.Queue()
        """Each item holds the frames of a message, followed by those of its parts. None marks the end."""
        self._parts: dict[int, FrameAssembler] = {}

    @property
    def local_address(self) -> str:
        """The address of this end."""
        return self._local_addr

    @property
    def peer_address(self) -> str:
        """The address of the other end when the connection was opened."""
        return self._peer_addr

    @property
    def was_responsive(self) -> bool:
        """Whether the peer responded recently. If the transport has just failed, the peer's host has closed it."""
        return abs(time.time() - self.responsive_at) < MAX_SILENCE

    async def read(self, deserializers: Any = None) -> Any:
        """Return the next message, or raise `CommClosedError` after the last one."""
        try:
            item = await self._inbox.get()
        except asyncio.CancelledError:
            self.abort()  # As in Dask, the next reader must not receive the response to this one.
            raise
        if item is None:
            self._inbox.put_nowait(None)
            raise self._create_error()
        message, *parts = [
            await from_frames(frames, self.deserialize, deserializers, self.allow_offload) for frames in item
        ]
        if parts and message.get("status") == "OK":
            for part in parts:
                message["data"].update(part)
        return message

    async def write(self, msg: Any, serializers: Any = None, on_error: str | None = "message") -> int:
        """Serialize and send a message, and return its size in bytes."""
        frames = await to_frames(
            msg,
            allow_offload=self.allow_offload,
            serializers=serializers,
            on_error=on_error,
            context={"sender": self.local_info, "recipient": self.remote_info, **self.handshake_options},
            frame_split_size=TCP.max_shard_size,
        )
        if isinstance(msg, list):
            # The sender of a batch does not wait, and may modify an array in it long before the batch is sent again.
            frames = [frame if isinstance(frame, bytes) else bytearray(frame) for frame in frames]
        return await self._send(frames, None)

    async def write_part(self, number: int, sizes: Sequence[int], piece: Sequence[Frame]) -> None:
        """Send a piece of a serialized dict, which the peer adds to the ``data`` of the next message.

        `number` identifies the dict. `sizes` is the argument of `FrameAssembler`, and is needed only with the first
        piece. The peer ignores a dict that is incomplete when the message arrives.
        """
        await self._send(piece, {"number": number, "sizes": sizes})

    async def drain(self, limit: int) -> None:
        """Wait until `backlog` is at most `limit` bytes, or the connection has ended."""
        while self.backlog > limit:
            self._backlog_shrank.clear()
            await self._backlog_shrank.wait()

    async def close(self) -> None:
        """End the connection, and tell the peer if it is reachable."""
        transport, self.transport = self.transport, None
        self.abort()
        if transport is not None:
            with suppress(CommClosedError):
                await transport.write({"ack": self.received, "close": True})
            await transport.close()

    def abort(self, loss_reason: str = "") -> None:
        """End the connection without telling the peer."""
        if self._ended:
            return
        self._ended, self.loss_reason = True, loss_reason
        self._drop_transport()
        self._acknowledge(self._acknowledged + len(self._unacknowledged))
        self._parts.clear()
        self._inbox.put_nowait(None)
        self.on_ended()

    def closed(self) -> bool:
        """Return whether the connection has ended. The failure of a transport does not end it."""
        return self._ended

    def on_ended(self) -> None:
        """Release the resources of a subclass."""

    def on_heartbeat(self, transport: Comm) -> None:
        """Let a subclass inspect the transport periodically."""

    async def serve(self, transport: Comm, peer_received: int) -> None:
        """Use `transport` until it fails or is replaced, or the connection ends."""
        # Without offloading, a write does not yield to the event loop, so messages cannot overtake each other.
        transport.deserialize = transport.allow_offload = False
        self._drop_transport()
        self.transport, self.responsive_at = transport, time.time()
        self._acknowledge(peer_received)
        heartbeats = asyncio.create_task(self._send_heartbeats(transport))
        try:
            for message in list(self._unacknowledged):
                await self._transmit(message)
            with suppress(OSError):
                while True:
                    envelope = await transport.read()
                    if self.transport is transport:
                        await self._receive(envelope)
                    del envelope  # An idle connection must not retain its last message.
        except BaseException:
            self.abort()
            raise
        finally:
            heartbeats.cancel()
            transport.abort()
            if self.transport is transport:
                self.transport = None

    async def _receive(self, envelope: Mapping[str, Any]) -> None:
        self.responsive_at = time.time()
        self._acknowledge(envelope["ack"])
        if "close" in envelope:
            self.abort()
        elif "data" in envelope:
            self.received += 1
            frames = envelope["data"].frames
            if (part := envelope["part"]) is None:
                parts, self._parts = self._parts.values(), {}
                self._inbox.put_nowait([frames, *(assembler.frames for assembler in parts if assembler.complete)])
            else:
                self._parts.setdefault(part["number"], FrameAssembler(part["sizes"])).add(frames)
            self._unconfirmed_bytes += sum(map(nbytes, frames))
            if self._unconfirmed_bytes >= ACK_THRESHOLD:
                await self._transmit(None)

    async def _send(self, frames: Sequence[Frame], part: Mapping[str, object] | None) -> int:
        if self._ended:
            raise self._create_error()
        message = _Message(frames, sum(map(nbytes, frames)), part)
        self._unacknowledged.append(message)
        self.backlog += message.size + MESSAGE_OVERHEAD
        await self._transmit(message)
        return message.size

    async def _transmit(self, message: _Message | None) -> None:
        """Send a message, or only an acknowledgement. `serve` notices if the transport has failed."""
        if self.transport is not None:
            envelope: dict[str, object] = {"ack": self.received}
            self._unconfirmed_bytes = 0
            if message is not None:
                envelope |= {"data": Serialized({}, list(message.frames)), "part": message.part}
            with suppress(CommClosedError):
                await self.transport.write(envelope)

    async def _send_heartbeats(self, transport: Comm) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_INTERVAL)
            self.on_heartbeat(transport)
            await self._transmit(None)

    def _acknowledge(self, count: int) -> None:
        while self._acknowledged < count:
            self.backlog -= self._unacknowledged.popleft().size + MESSAGE_OVERHEAD
            self._acknowledged += 1
        self._backlog_shrank.set()

    def _drop_transport(self) -> None:
        if self.transport is not None:
            self.transport.abort()
            self.transport = None

    def _create_error(self) -> Exception:
        error: Exception = CommClosedError(f"The connection to {self.peer_address} was closed.")
        return SchedulerLostError(self.loss_reason) if self.loss_reason else error
