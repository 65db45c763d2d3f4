"""How much of this machine's traffic is certainly no task's: TCP connections that a program of its owner holds.

Without root nobody tells whose a packet is, but Linux tells what each connection has moved, and who has it open. What
is not found that way (UDP, what ended between two looks, programs of other users) is not counted here, and so stays
with the tasks: a task gains nothing by hiding.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.monitor.inventory import outward

# The TCP connections of this machine with what each has moved, as Linux tells anybody (sock_diag(7), tcp(7)).


NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, INET_DIAG_INFO = 4, 20, 2
DONE, ERROR = 3, 2
REQUEST_DUMP = 0x301
ESTABLISHED, CLOSE_WAIT = 1, 8
HEADER = struct.Struct("=IHHII")
"""nlmsghdr: length, type, flags, sequence, port."""
ADDRESSES, USER_AND_INODE, ATTRIBUTES = 8, 64, 72
"""Where in an inet_diag_msg the two addresses, the user with the inode, and what follows the message begin."""
MOVED = struct.Struct("=QQ")
MOVED_AT = 120
"""Where tcp_info counts the bytes that were acknowledged and received (since Linux 4.1)."""
MAPPED = bytes(10) + b"\xff\xff"


@dataclass(frozen=True, slots=True)
class Connection:
    """One that can move data. Addresses are the network's bytes, an IPv4 one's always four."""

    inode: int
    user: int
    local: bytes
    remote: bytes
    moved: int
    """Bytes acknowledged and received since it began."""


def connections() -> list[Connection]:
    """Return those of this machine that are open.

    Raises:
        OSError: the kernel does not tell.
    """
    found: list[Connection] = []
    for family in (socket.AF_INET, socket.AF_INET6):
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            wanted = struct.pack("=BBBBI", family, socket.IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0, _states())
            body = wanted + bytes(48)
            kernel.send(HEADER.pack(HEADER.size + len(body), SOCK_DIAG_BY_FAMILY, REQUEST_DUMP, 1, 0) + body)
            more = True
            while more:
                messages = list(_messages(kernel.recv(1 << 17)))
                found += [
                    each for kind, message in messages if kind == SOCK_DIAG_BY_FAMILY and (each := _read(message))
                ]
                more = all(kind != DONE for kind, _ in messages)
    return found


def _states() -> int:
    return 1 << ESTABLISHED | 1 << CLOSE_WAIT


def _messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    start = 0
    while start + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, start)
        message = data[start + HEADER.size : start + length]
        if kind == ERROR:
            number = -struct.unpack_from("=i", message)[0]
            raise OSError(number, os.strerror(number))
        yield kind, message
        start += (length + 3) & ~3


def _read(message: bytes) -> Connection | None:
    """Read an inet_diag_msg; None for one of which no amount is told."""
    local, remote = (message[at : at + 16] for at in (ADDRESSES, ADDRESSES + 16))
    user, inode = struct.unpack_from("=II", message, USER_AND_INODE)
    start = ATTRIBUTES
    while start + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, start)
        if kind == INET_DIAG_INFO and length >= 4 + MOVED_AT + MOVED.size:
            moved = sum(MOVED.unpack_from(message, start + 4 + MOVED_AT))
            family = message[0]
            return Connection(inode, user, _address(family, local), _address(family, remote), moved)
        start += max(4, (length + 3) & ~3)
    return None


def _address(family: int, raw: bytes) -> bytes:
    if family == socket.AF_INET:
        return raw[:4]
    return raw[12:] if raw.startswith(MAPPED) else raw


LOOK_SECONDS, LEAST_BYTES = 1.0, 100_000
"""Between two looks at the connections, and what must have passed the machine's cards for one to be worth it."""
ADDRESSES_SECONDS = 5.0
"""How often it is looked which addresses lead out of the machine."""
SEARCH_SECONDS = 1.0
SEARCH_PART = 0.005
"""Part of a core that the search for connections' holders may take."""


class OwnersTraffic:
    """Call it with the machine's bytes so far for those of its owner. `agent` is the process under which all tasks run.

    The kernel takes milliseconds for a look at all connections, so there is one a second, and none while hardly
    anything moves. Between two looks the owner's programs count as going on as they did.
    """

    def __init__(
        self,
        agent: int,
        look: Callable[[], list[Connection]] = connections,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._look, self._clock = look, clock
        self._holders = Holders(agent, clock)
        self._before: dict[int, int] | None = None
        self._unclaimed: dict[int, int] = {}
        """By connection, what it has moved while nobody knew whose it is."""
        self._ways_out, self._due = frozenset[bytes](), float("-inf")
        self._looked, self._machine = clock(), 0
        self._rate = 0.0
        self.known = 0
        """Bytes that the owner's programs had certainly moved by the last look, since the first."""

    def __call__(self, machine: int) -> int:
        """Return how many bytes the owner's programs have moved since the first call; `machine`: all that passed."""
        passed = self._clock() - self._looked
        if self._before is None or (passed >= LOOK_SECONDS and machine - self._machine >= LEAST_BYTES):
            with suppress(OSError):
                self._count({each.inode: each.moved for each in self._look() if self._leads_out(each)}, passed)
            self._looked, self._machine, passed = self._clock(), machine, 0.0
        return self.known + round(self._rate * min(passed, LOOK_SECONDS))

    def _count(self, found: dict[int, int], passed: float) -> None:
        # One that was not there at the last look has moved all that it has since then.
        before = found if self._before is None else self._before
        fresh = {inode: moved - before.get(inode, 0) for inode, moved in found.items()}
        self._before = found
        waiting = {inode: self._unclaimed.get(inode, 0) + moved for inode, moved in fresh.items()}
        self._unclaimed = {inode: moved for inode, moved in waiting.items() if moved > 0}
        self._holders.find(self._unclaimed)
        going_on = 0
        for inode in list(self._unclaimed):
            owners = self._holders.is_owners(inode)
            if owners is not None:
                moved = self._unclaimed.pop(inode)
                self.known += moved if owners else 0
                going_on += fresh[inode] if owners else 0
        self._rate = going_on / passed if passed else 0.0

    def _leads_out(self, connection: Connection) -> bool:
        """Return whether its packets pass the cards whose traffic counts: not within the machine, nor in a tunnel."""
        if self._clock() >= self._due:
            self._due = self._clock() + ADDRESSES_SECONDS
            self._ways_out = frozenset(_ways_out())
        return connection.local in self._ways_out and connection.remote not in self._ways_out


def _ways_out() -> Iterator[bytes]:
    import psutil

    cards = psutil.net_if_addrs()
    for name in outward(cards):
        for each in cards[name]:
            if each.family in (socket.AF_INET, socket.AF_INET6):
                yield socket.inet_pton(each.family, each.address.partition("%")[0])


class Holders:
    """Which connections are held open by tasks, and which by other programs."""

    def __init__(self, agent: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._agent, self._clock = agent, clock
        self._known: dict[int, tuple[Path, bool]] = {}
        self._due = float("-inf")

    def is_owners(self, inode: int) -> bool | None:
        """Return whether a program of the owner's holds the connection; None: nobody is known to."""
        known = self._known.get(inode)
        if known is None:
            return None
        link, owners = known
        if _leads_to(link) != inode:
            # It was closed there, or handed on.
            del self._known[inode]
            return None
        return owners

    def find(self, inodes: Iterable[int]) -> None:
        """Look who holds those that are not known yet; now and then, for it takes a look at all programs."""
        wanted = {inode for inode in inodes if self.is_owners(inode) is None}
        if not wanted or self._clock() < self._due:
            return
        began = time.monotonic()
        found: dict[int, tuple[Path, bool]] = {}
        for folder in Path("/proc").iterdir():
            if folder.name.isdigit():
                for inode, link in _held(folder):
                    # What a task holds too is a task's.
                    if inode in wanted and (inode not in found or found[inode][1]):
                        found[inode] = link, not self._is_task(int(folder.name))
        self._known = {inode: known for inode, known in self._known.items() if _leads_to(known[0]) == inode} | found
        self._due = self._clock() + max(SEARCH_SECONDS, (time.monotonic() - began) / SEARCH_PART)

    def _is_task(self, process: int) -> bool:
        """Return whether a process runs below the agent; one that ended meanwhile might have.

        Upwards, since a tree that grows meanwhile is never seen whole from above; the agent adopts its orphans.
        """
        if process == self._agent:
            return False
        while process > 1:
            try:
                stat = Path(f"/proc/{process}/stat").read_bytes()
            except OSError:
                return True
            process = int(stat[stat.rindex(b")") + 2 :].split()[1])
            if process == self._agent:
                return True
        return False


def _held(process: Path) -> Iterator[tuple[int, Path]]:
    with suppress(OSError):  # it ended, or is another user's
        for link in (process / "fd").iterdir():
            inode = _leads_to(link)
            if inode:
                yield inode, link


def _leads_to(link: Path) -> int:
    """Return the socket that a process has open there; 0 when it is none."""
    with suppress(OSError):
        target = os.readlink(link)  # noqa: PTH115 - thousands of them, and a Path is slow to make
        if target.startswith("socket:["):
            return int(target[8:-1])
    return 0
