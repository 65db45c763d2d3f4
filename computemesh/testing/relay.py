"""A relay in the middle of a cable: Ethernet frames pass it late, not all of them, in bursts, or not to everybody.

It stands between two TAP devices and works on any kernel; both ends' TCP lives through the real thing, with its
retransmissions and timeouts, and no connection is ended by the relay itself.
"""

from __future__ import annotations

import heapq
import os
import select
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from random import Random

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
MAX_FRAME_SIZE = 65536
MAX_QUEUED_FRAMES = 2000
"""Frames that wait in one direction at most; more are lost, as in any switch."""
IPV4, TCP = b"\x08\x00", 6


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """What happens to frames on their way, in both directions."""

    delay: float = 0.0
    """Seconds."""
    loss: float = 0.0
    """Share of the frames, 0 to 1."""
    stall: float = 0.0
    """So many seconds nothing passes, then all that has waited; then a second as ever; and so on."""
    blocked_port: int = 0
    """TCP connections to this port get nothing through."""
    blocked_host: str = ""
    """Nothing passes from and to this IPv4 address."""


def delivery_delay(conditions: LinkConditions, frame: bytes, age: float, random: Random) -> float | None:
    """Return in how many seconds a frame arrives that comes when the weather is `age` seconds old; None: never."""
    if frame_matches(frame, conditions.blocked_port, conditions.blocked_host) or random.random() < conditions.loss:
        return None
    phase = age % (conditions.stall + 1.0)
    return conditions.delay + max(0.0, conditions.stall - phase)


def frame_matches(frame: bytes, port: int, host: str) -> bool:
    """Return whether an Ethernet frame is of a TCP connection with `port` at one end, or from or to `host`."""
    if frame[12:14] != IPV4:
        return False
    if host and ip_address(host).packed in (frame[26:30], frame[30:34]):
        return True
    ports = 14 + 4 * (frame[14] & 15)
    return bool(port) and frame[23] == TCP and port in struct.unpack("!HH", frame[ports : ports + 4])


def create_tap(name: str) -> int:
    """Make the TAP device `name` in the calling thread's network; it is there for as long as the descriptor is open."""
    import fcntl  # not on Windows, where the rest of this module can at least be read

    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    try:
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


class FrameRelay(threading.Thread):
    """Carries frames between two TAP devices until it is closed; then the devices are gone too."""

    def __init__(self, near: int, far: int, conditions: LinkConditions, seed: int) -> None:
        super().__init__(name="relay", daemon=True)
        self._other = {near: far, far: near}
        self._conditions, self._random = conditions, Random(seed)
        self._stop_reader, self._stop_writer = os.pipe()
        self._queue: list[tuple[float, int, int, bytes]] = []
        """When each frame is due, a number that keeps their order, where to, and the frame."""
        self._last_due = {near: 0.0, far: 0.0}
        self._count = 0

    def run(self) -> None:
        """Carry frames."""
        start = time.monotonic()
        while True:
            now = time.monotonic()
            self._deliver(now)
            due = self._queue[0][0] - now if self._queue else None
            ready, _, _ = select.select([*self._other, self._stop_reader], [], [], due)
            if self._stop_reader in ready:
                return
            for device in ready:
                self._receive(device, start)

    def _receive(self, device: int, start: float) -> None:
        with suppress(BlockingIOError):
            while True:
                frame, now = os.read(device, MAX_FRAME_SIZE), time.monotonic()
                delay = delivery_delay(self._conditions, frame, now - start, self._random)
                if delay is None or len(self._queue) > 2 * MAX_QUEUED_FRAMES:
                    continue
                other = self._other[device]
                # None overtakes another.
                self._last_due[other] = max(self._last_due[other], now + delay)
                self._count += 1
                heapq.heappush(self._queue, (self._last_due[other], self._count, other, frame))

    def _deliver(self, now: float) -> None:
        while self._queue and self._queue[0][0] <= now:
            _, _, device, frame = heapq.heappop(self._queue)
            # A device whose queue is full, or that is not up yet, loses frames like any other.
            with suppress(OSError):
                os.write(device, frame)

    def close(self) -> None:
        """End it, whether it was started or not."""
        os.write(self._stop_writer, b"x")
        if self.ident is not None:
            self.join()
        for descriptor in (*self._other, self._stop_reader, self._stop_writer):
            os.close(descriptor)
