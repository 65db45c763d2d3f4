"""Gives processes that were made anew their memory while they run: from their images, or from the machine they left.

``python -m computemesh.node_agent.migration.postcopy.fault_handler FD``,
in the folder with the images: the descriptor leads to the CRIU
that keeps the memory elsewhere, if one does. This takes the place of ``criu lazy-pages``, and speaks as that does with
the CRIU that makes the processes, and with the one that keeps their memory (`criu/uffd.c` and `criu/page-xfer.c` in
CRIU's source). That one fetches each page alone that a process needs: one that went through all of its memory waited
minutes for a gigabyte. Here what lies around a page comes with it, and the rest as fast as it can meanwhile.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import resource
import select
import socket
import struct
import sys
import time
import traceback
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from computemesh.node_agent.migration.criu.image_format import PAGE, SavedMemory, saved_memory
from computemesh.node_agent.migration.postcopy.missing_pages import Parts

LISTENS = "lazy-pages.socket"
ALL_MADE = 0x52535446
"""What CRIU says when all processes are there; before that, the number of each, and its page faults' descriptor."""
GET, CLOSE = 7, 0x1023
QUESTION = struct.Struct("=I4xQQQ")
"""What, how many pages, from where on, and of which process; an answer begins with the same."""

LEAST, MOST = 64 << 10, 1 << 20
"""Bytes that come together with a page that is needed, or while nobody needs any: fewer from slow machines."""
QUICK = 0.003
"""Seconds in which they come: whoever needs a page next waits as long."""
WHOLE = b"1"
"""What it says on its stdin, a socket, when all is there; anything else, or its end: never."""
AHEAD = 3
"""Questions that wait for their answer, so that the way is never empty."""

EVENT = struct.Struct("=B7xQQQ")
FAULT, FORK, MOVED, EMPTIED, UNMAPPED = 0x12, 0x13, 0x14, 0x15, 0x16
"""What userfaultfd(2) tells."""
_COPY, _ZERO, _WAKE = 0xC028AA03, 0xC020AA04, 0x8010AA02


@dataclass(eq=False)
class Memory:
    """One process's."""

    faults: int
    """Where the kernel tells of its page faults, and takes pages."""
    source: int
    """The process's number in the images."""
    saved: SavedMemory
    missing: Parts
    asked: Parts = field(default_factory=Parts)
    """What is on its way."""


class Pager:
    """Answers page faults until nothing is missing; `pages` leads to who keeps the memory that is not here."""

    def __init__(self, pages: socket.socket) -> None:
        self.made = False
        """All processes are there."""
        self._pages = pages
        self._memories: dict[int, Memory] = {}
        """By the descriptor of their page faults."""
        self._questions: deque[tuple[Memory, int, int, float]] = deque()
        """Whose memory was asked for, from where on and to where, as it was saved, and when."""
        self._again: deque[tuple[Memory, int, int]] = deque()
        """What did not come when it was asked for, and somebody may wait for."""
        self._needed: deque[tuple[Memory, int]] = deque()
        """Pages that somebody waits for."""
        self._piece, self._taken = LEAST, 0.0
        self._buffer = mmap.mmap(-1, MOST)
        self._place = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._events = select.poll()
        self._call = ctypes.CDLL(None, use_errno=True).ioctl

    def serve(self, maker: socket.socket) -> None:
        """Do it; `maker` is the CRIU that makes the processes."""
        self._events.register(maker, select.POLLIN)
        while not self.made or any(memory.missing or memory.asked for memory in self._memories.values()):
            goes_on = (self.made or self._again) and len(self._questions) < AHEAD and self._ask_for_next()
            for descriptor, _ in self._events.poll(0 if goes_on else None):
                if descriptor in self._memories:
                    self._hear(self._memories[descriptor])
                elif descriptor == maker.fileno():
                    self.made = self._meet(maker)
                elif descriptor == self._pages.fileno() and self._questions:
                    self._take_answer()
            while self._needed:
                self._needs(*self._needed.popleft())

    def _meet(self, maker: socket.socket) -> bool:
        """Hear of one more process; return whether it was the last."""
        (said,) = struct.unpack("=i", _exactly(maker, 4))
        if said == ALL_MADE:
            self._events.unregister(maker)
            return True
        if said >= 0:  # else it has ended, and was not waited for
            _, (faults,), _, _ = socket.recv_fds(maker, 1, 1)
            saved = saved_memory(Path(), said)
            self._follow(Memory(faults, said, saved, Parts(saved.missing())))
        return False

    def _follow(self, memory: Memory) -> None:
        self._memories[memory.faults] = memory
        self._events.register(memory.faults, select.POLLIN)

    def _forget(self, memory: Memory) -> None:
        """Its process has ended; what is on its way for it goes nowhere."""
        self._events.unregister(memory.faults)
        del self._memories[memory.faults]
        os.close(memory.faults)
        memory.missing = memory.asked = Parts()

    # ------------------------------------------------------------ what the processes do

    def _hear(self, memory: Memory) -> None:
        try:
            said = os.read(memory.faults, EVENT.size)
        except BlockingIOError:  # somebody else's answer was one to this as well
            return
        event, one, two, three = EVENT.unpack(said)
        if event == FAULT:
            self._needed.append((memory, two // PAGE * PAGE))
        elif event == FORK:
            # What is on its way to the parent comes once more for the child.
            lacks = Parts([*memory.missing, *memory.asked])
            self._follow(Memory(struct.unpack_from("=I", said, 8)[0], memory.source, memory.saved, lacks))
        elif event == MOVED:
            for parts in (memory.missing, memory.asked):
                parts.move(one, two, three)
            self._do(memory, _WAKE, one, three)
        elif event in (EMPTIED, UNMAPPED):
            for parts in (memory.missing, memory.asked):
                parts.take(one, two)
            # Who waits for a page there looks again. Not UFFDIO_UNREGISTER: other memory may have moved there since.
            self._do(memory, _WAKE, one, two - one)

    def _needs(self, memory: Memory, page: int) -> None:
        if (part := memory.missing.at(page)) is not None:
            start = max(part.start, page // self._piece * self._piece)
            self._ask(memory, start, min(part.end, start + self._piece))
        elif memory.asked.at(page) is None:
            self._do(memory, _ZERO, page, PAGE, 0, 0)
            self._do(memory, _WAKE, page, PAGE)

    # ------------------------------------------------------------ what is given to them

    def _ask_for_next(self) -> bool:
        """Ask for something that nobody needs yet, as far as is known; return whether there was anything."""
        if self._again:
            self._ask(*self._again.popleft())
            return True
        for memory in self._memories.values():
            for part in memory.missing:
                self._ask(memory, part.start, min(part.end, part.start + self._piece))
                return True
        return False

    def _ask(self, memory: Memory, start: int, end: int) -> None:
        """Have a process get what it lacks between two addresses: at once if it is here."""
        parts = memory.missing.take(start, end)
        for part in parts:  # all of them first: what the process does meanwhile counts for each
            memory.asked.add(part)
        for part in parts:
            began, length, place = time.monotonic(), part.end - part.start, memory.saved.place_of(part.kept)
            if place < 0:
                if not self._questions:
                    self._events.register(self._pages, select.POLLIN)
                self._questions.append((memory, part.kept, part.kept + length, began))
                self._pages.sendall(QUESTION.pack(GET, length // PAGE, part.kept, memory.source))
            else:
                with memory.saved.file.open("rb", buffering=0) as file:
                    got = os.preadv(file.fileno(), [memoryview(self._buffer)[:length]], place)
                if not got:
                    raise ValueError(f"{memory.saved.file} is too short")
                self._give(memory, part.kept, part.kept + length, got)
                self._learn(length, began)

    def _take_answer(self) -> None:
        memory, first, last, asked = self._questions.popleft()
        _, count, _, _ = QUESTION.unpack(_exactly(self._pages, QUESTION.size))
        if not 0 < count <= (last - first) // PAGE:
            raise EOFError(f"{count} pages came")
        view = memoryview(self._buffer)[: count * PAGE]
        if self._pages.recv_into(view, 0, socket.MSG_WAITALL) < len(view):
            raise EOFError("who keeps the memory has gone")
        self._learn(len(view), max(asked, self._taken))
        self._give(memory, first, last, len(view))
        self._taken = time.monotonic()

    def _learn(self, length: int, began: float) -> None:
        if length >= self._piece:  # little is quick on every way
            self._piece = next_piece(self._piece, time.monotonic() - began)

    def _give(self, memory: Memory, first: int, last: int, there: int) -> None:
        """Give a process what it had between two addresses: so many bytes are there, the rest is asked for again."""
        while part := next((part for part in memory.asked if first <= part.kept < last), None):
            length = min(part.end - part.start, first + there - part.kept)
            if length <= 0:
                memory.asked.take(part.start, part.end)
                memory.missing.add(part)
                self._again.append((memory, part.start, part.end))
                continue
            given = self._copy(memory, part.start, self._place + part.kept - first, length)
            memory.asked.take(part.start, part.start + given)
            if given < length:  # it is changing its memory: that is to be heard first
                self._hear(memory)

    def _copy(self, memory: Memory, address: int, source: int, length: int) -> int:
        """Copy bytes into a process; return how many are done with."""
        given = 0
        while given < length:
            trouble, copied = self._do(memory, _COPY, address + given, source + given, length - given, 0, 0)
            if copied > 0:
                given += copied
            elif trouble == errno.EAGAIN:
                return given
            elif trouble == errno.ENOENT and length - given > PAGE:
                # A border has come to be there since it was saved.
                half = (length - given) // PAGE // 2 * PAGE
                done = self._copy(memory, address + given, source + given, half)
                given += done
                if done < half:
                    return given
            elif trouble in (errno.ENOENT, errno.EEXIST):  # it has thrown it away, or has it
                given += PAGE
            else:
                return length
        return given

    def _do(self, memory: Memory, what: int, *numbers: int) -> tuple[int, int]:
        """Have the kernel do something with a process's memory; return its error, and the last number that it wrote.

        Raises:
            OSError: it cannot, and the process cannot live like that.
        """
        if self._memories.get(memory.faults) is not memory:  # it has ended
            return errno.ESRCH, 0
        said = (ctypes.c_int64 * len(numbers))(*numbers)
        if self._call(memory.faults, ctypes.c_ulong(what), said) == 0:
            return 0, said[-1]
        trouble = ctypes.get_errno()
        if trouble in (errno.ESRCH, errno.ENOSPC):
            self._forget(memory)
        elif trouble not in (errno.EAGAIN, errno.ENOENT, errno.EEXIST):
            raise OSError(trouble, os.strerror(trouble))
        return trouble, said[-1]


def next_piece(piece: int, seconds: float) -> int:
    """Return how many bytes to ask for at once, now that so many have come in so many seconds."""
    return min(2 * piece, MOST) if seconds < QUICK / 2 else max(piece // 2, LEAST) if seconds > QUICK else piece


def _exactly(channel: socket.socket, length: int) -> bytes:
    said = channel.recv(length, socket.MSG_WAITALL)
    if len(said) < length:
        raise EOFError("the other end has gone before all memory was here")
    return said


def main() -> None:
    """Wait for the CRIU that makes the processes, and give them their memory."""
    # One descriptor for each process that is forked meanwhile, and kept until its end is noticed.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with socket.socket(socket.AF_UNIX) as server, socket.socket(fileno=int(sys.argv[1])) as pages:
        server.bind(LISTENS)
        server.listen()
        # Somebody has the other end until the capsule has all; without them nobody comes.
        if select.select([server, pages], [], [])[0] == [pages]:
            return
        maker, _ = server.accept()
        pager = Pager(pages)
        try:
            pager.serve(maker)
        except BaseException:
            traceback.print_exc()
            if not pager.made:  # CRIU waits for us, and gives up
                raise
            os.write(0, b"0")
            # Our end would give empty pages to who was forked meanwhile: first the mover ends them all, then us.
            os.read(0, 1)
            raise
        with suppress(OSError):  # it may not be there, and is not needed any more
            pages.sendall(QUESTION.pack(CLOSE, 0, 0, 0))
        os.write(0, WHOLE)


if __name__ == "__main__":
    main()
