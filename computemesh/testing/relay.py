"""Emulate latency, packet loss, stalls and partitions by relaying Ethernet frames between two TAP devices.

The relay needs no netem support in the kernel. It never closes a connection, so both ends go through real TCP
retransmissions and timeouts.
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

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000  # from <linux/if_tun.h>
MAX_FRAME_SIZE = 65536
MAX_QUEUED_FRAMES = 4000
"""Capacity of the queue, which both directions share. Further frames are dropped."""
ETHERTYPE_IPV4, PROTOCOL_TCP = b"\x08\x00", 6


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """Impairments of a link. They apply in both directions."""

    delay: float = 0.0
    """One-way latency in seconds."""
    loss: float = 0.0
    """Fraction of frames to drop, from 0 to 1."""
    stall: float = 0.0
    """Seconds for which frames are held back. Stalls alternate with one second of normal delivery."""
    blocked_port: int = 0
    """Drop TCP traffic from and to this port."""
    blocked_host: str = ""
    """Drop traffic from and to this IPv4 address."""


def delivery_delay(conditions: LinkConditions, frame: bytes, age: float, random: Random) -> float | None:
    """Return a frame's delay in seconds, or None to drop it. `age` is the time since the relay started."""
    if frame_matches(frame, conditions.blocked_port, conditions.blocked_host) or random.random() < conditions.loss:
        return None
    phase = age % (conditions.stall + 1.0)
    return conditions.delay + max(0.0, conditions.stall - phase)


def frame_matches(frame: bytes, port: int, host: str) -> bool:
    """Return whether the source or destination of an Ethernet frame is the TCP `port` or the IPv4 address `host`."""
    ethertype, packet = frame[12:14], frame[14:]
    if ethertype != ETHERTYPE_IPV4:
        return False
    # Fields of the IPv4 header (RFC 791). The TCP header follows it, and starts with the two ports.
    header_size, protocol, addresses = 4 * (packet[0] & 0x0F), packet[9], (packet[12:16], packet[16:20])
    if host and ip_address(host).packed in addresses:
        return True
    return bool(port) and protocol == PROTOCOL_TCP and port in struct.unpack_from("!HH", packet, header_size)


def create_tap(name: str) -> int:
    """Create a TAP device in this thread's network namespace. Closing the returned descriptor removes it."""
    import fcntl  # Not available on Windows, where this module must still be importable.

    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    try:
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))  # struct ifreq
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


class FrameRelay(threading.Thread):
    """Forwards frames between two TAP devices, and takes ownership of their descriptors."""

    def __init__(self, near: int, far: int, conditions: LinkConditions, seed: int) -> None:
        super().__init__(name="relay", daemon=True)
        self._other = {near: far, far: near}
        self._conditions, self._random = conditions, Random(seed)
        self._stop_reader, self._stop_writer = os.pipe()
        self._queue: list[tuple[float, int, int, bytes]] = []
        """Heap of (due time, sequence number, destination, frame)."""
        self._last_due = {near: 0.0, far: 0.0}
        self._count = 0

    def run(self) -> None:
        """Forward frames until `close` is called."""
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
                if delay is None or len(self._queue) > MAX_QUEUED_FRAMES:
                    continue
                other = self._other[device]
                # Preserve the order of frames.
                self._last_due[other] = max(self._last_due[other], now + delay)
                self._count += 1
                heapq.heappush(self._queue, (self._last_due[other], self._count, other, frame))

    def _deliver(self, now: float) -> None:
        while self._queue and self._queue[0][0] <= now:
            _, _, device, frame = heapq.heappop(self._queue)
            # Drop the frame if the device's queue is full or the device is not up yet.
            with suppress(OSError):
                os.write(device, frame)

    def close(self) -> None:
        """Stop the thread if it was started, and close the devices."""
        os.write(self._stop_writer, b"x")
        if self.ident is not None:
            self.join()
        for descriptor in (*self._other, self._stop_reader, self._stop_writer):
            os.close(descriptor)
