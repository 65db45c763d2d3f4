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

from computemesh.node_agent.migration.criu.image_format import PAGE_SIZE, MemoryImage, read_memory_image
from computemesh.node_agent.migration.postcopy.missing_pages import RangeSet

SOCKET_NAME = "lazy-pages.socket"
RESTORE_FINISHED = 0x52535446
"""What CRIU says when all processes are there; before that, the number of each, and its page faults' descriptor."""
PS_IOV_GET, PS_IOV_CLOSE = 7, 0x1023
PAGE_REQUEST = struct.Struct("=I4xQQQ")
"""What, how many pages, from where on, and of which process; an answer begins with the same."""

MIN_CHUNK_SIZE, MAX_CHUNK_SIZE = 64 << 10, 1 << 20
"""Bytes that come together with a page that is needed, or while nobody needs any: fewer from slow machines."""
TARGET_LATENCY = 0.003
"""Seconds in which they come: whoever needs a page next waits as long."""
COMPLETE = b"1"
"""What it says on its stdin, a socket, when all is there; anything else, or its end: never."""
MAX_PREFETCH_REQUESTS = 3
"""Questions that wait for their answer, so that the way is never empty."""

UFFD_MESSAGE = struct.Struct("=B7xQQQ")
EVENT_PAGEFAULT, EVENT_FORK, EVENT_REMAP, EVENT_REMOVE, EVENT_UNMAP = 0x12, 0x13, 0x14, 0x15, 0x16
"""What userfaultfd(2) tells."""
UFFDIO_COPY, UFFDIO_ZEROPAGE, UFFDIO_WAKE = 0xC028AA03, 0xC020AA04, 0x8010AA02


@dataclass(eq=False)
class AddressSpace:
    """One process's."""

    uffd: int
    """Where the kernel tells of its page faults, and takes pages."""
    image_pid: int
    """The process's number in the images."""
    image: MemoryImage
    missing: RangeSet
    requested: RangeSet = field(default_factory=RangeSet)
    """What is on its way."""


class FaultHandler:
    """Answers page faults until nothing is missing; `pages` leads to who keeps the memory that is not here."""

    def __init__(self, page_server: socket.socket) -> None:
        self.restored = False
        """All processes are there."""
        self._page_server = page_server
        self._spaces: dict[int, AddressSpace] = {}
        """By the descriptor of their page faults."""
        self._requests: deque[tuple[AddressSpace, int, int, float]] = deque()
        """Whose memory was asked for, from where on and to where, as it was saved, and when."""
        self._retries: deque[tuple[AddressSpace, int, int]] = deque()
        """What did not come when it was asked for, and somebody may wait for."""
        self._faults: deque[tuple[AddressSpace, int]] = deque()
        """Pages that somebody waits for."""
        self._chunk_size, self._last_response_time = MIN_CHUNK_SIZE, 0.0
        self._buffer = mmap.mmap(-1, MAX_CHUNK_SIZE)
        self._buffer_address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._poller = select.poll()
        self._libc_ioctl = ctypes.CDLL(None, use_errno=True).ioctl

    def serve(self, criu: socket.socket) -> None:
        """Do it; `maker` is the CRIU that makes the processes."""
        self._poller.register(criu, select.POLLIN)
        while not self.restored or any(space.missing or space.requested for space in self._spaces.values()):
            prefetched = (
                (self.restored or self._retries) and len(self._requests) < MAX_PREFETCH_REQUESTS and self._prefetch()
            )
            for descriptor, _ in self._poller.poll(0 if prefetched else None):
                if descriptor in self._spaces:
                    self._handle_event(self._spaces[descriptor])
                elif descriptor == criu.fileno():
                    self.restored = self._accept_process(criu)
                elif descriptor == self._page_server.fileno() and self._requests:
                    self._handle_response()
            while self._faults:
                self._handle_fault(*self._faults.popleft())

    def _accept_process(self, criu: socket.socket) -> bool:
        """Hear of one more process; return whether it was the last."""
        (pid,) = struct.unpack("=i", _read_exactly(criu, 4))
        if pid == RESTORE_FINISHED:
            self._poller.unregister(criu)
            return True
        if pid >= 0:  # else it has ended, and was not waited for
            _, (uffd,), _, _ = socket.recv_fds(criu, 1, 1)
            image = read_memory_image(Path(), pid)
            self._register(AddressSpace(uffd, pid, image, RangeSet(image.list_lazy_ranges())))
        return False

    def _register(self, space: AddressSpace) -> None:
        self._spaces[space.uffd] = space
        self._poller.register(space.uffd, select.POLLIN)

    def _unregister(self, space: AddressSpace) -> None:
        """Its process has ended; what is on its way for it goes nowhere."""
        self._poller.unregister(space.uffd)
        del self._spaces[space.uffd]
        os.close(space.uffd)
        space.missing = space.requested = RangeSet()

    # ------------------------------------------------------------ what the processes do

    def _handle_event(self, space: AddressSpace) -> None:
        try:
            data = os.read(space.uffd, UFFD_MESSAGE.size)
        except BlockingIOError:  # somebody else's answer was one to this as well
            return
        event, arg1, arg2, arg3 = UFFD_MESSAGE.unpack(data)
        if event == EVENT_PAGEFAULT:
            self._faults.append((space, arg2 // PAGE_SIZE * PAGE_SIZE))
        elif event == EVENT_FORK:
            # What is on its way to the parent comes once more for the child.
            missing = RangeSet([*space.missing, *space.requested])
            self._register(AddressSpace(struct.unpack_from("=I", data, 8)[0], space.image_pid, space.image, missing))
        elif event == EVENT_REMAP:
            for ranges in (space.missing, space.requested):
                ranges.remap(arg1, arg2, arg3)
            self._ioctl(space, UFFDIO_WAKE, arg1, arg3)
        elif event in (EVENT_REMOVE, EVENT_UNMAP):
            for ranges in (space.missing, space.requested):
                ranges.remove(arg1, arg2)
            # Who waits for a page there looks again. Not UFFDIO_UNREGISTER: other memory may have moved there since.
            self._ioctl(space, UFFDIO_WAKE, arg1, arg2 - arg1)

    def _handle_fault(self, space: AddressSpace, page: int) -> None:
        if (span := space.missing.find(page)) is not None:
            start = max(span.start, page // self._chunk_size * self._chunk_size)
            self._fetch(space, start, min(span.end, start + self._chunk_size))
        elif space.requested.find(page) is None:
            self._ioctl(space, UFFDIO_ZEROPAGE, page, PAGE_SIZE, 0, 0)
            self._ioctl(space, UFFDIO_WAKE, page, PAGE_SIZE)

    # ------------------------------------------------------------ what is given to them

    def _prefetch(self) -> bool:
        """Ask for something that nobody needs yet, as far as is known; return whether there was anything."""
        if self._retries:
            self._fetch(*self._retries.popleft())
            return True
        for space in self._spaces.values():
            for span in space.missing:
                self._fetch(space, span.start, min(span.end, span.start + self._chunk_size))
                return True
        return False

    def _fetch(self, space: AddressSpace, start: int, end: int) -> None:
        """Have a process get what it lacks between two addresses: at once if it is here."""
        ranges = space.missing.remove(start, end)
        for span in ranges:  # all of them first: what the process does meanwhile counts for each
            space.requested.add(span)
        for span in ranges:
            start_time, length, offset = time.monotonic(), span.end - span.start, space.image.get_offset(span.origin)
            if offset < 0:
                if not self._requests:
                    self._poller.register(self._page_server, select.POLLIN)
                self._requests.append((space, span.origin, span.origin + length, start_time))
                self._page_server.sendall(
                    PAGE_REQUEST.pack(PS_IOV_GET, length // PAGE_SIZE, span.origin, space.image_pid)
                )
            else:
                with space.image.file.open("rb", buffering=0) as file:
                    received = os.preadv(file.fileno(), [memoryview(self._buffer)[:length]], offset)
                if not received:
                    raise ValueError(f"{space.image.file} is too short")
                self._install_pages(space, span.origin, span.origin + length, received)
                self._adapt_chunk_size(length, start_time)

    def _handle_response(self) -> None:
        space, start, end, request_time = self._requests.popleft()
        _, count, _, _ = PAGE_REQUEST.unpack(_read_exactly(self._page_server, PAGE_REQUEST.size))
        if not 0 < count <= (end - start) // PAGE_SIZE:
            raise EOFError(f"{count} pages came")
        view = memoryview(self._buffer)[: count * PAGE_SIZE]
        if self._page_server.recv_into(view, 0, socket.MSG_WAITALL) < len(view):
            raise EOFError("who keeps the memory has gone")
        self._adapt_chunk_size(len(view), max(request_time, self._last_response_time))
        self._install_pages(space, start, end, len(view))
        self._last_response_time = time.monotonic()

    def _adapt_chunk_size(self, length: int, start_time: float) -> None:
        if length >= self._chunk_size:  # little is quick on every way
            self._chunk_size = next_chunk_size(self._chunk_size, time.monotonic() - start_time)

    def _install_pages(self, space: AddressSpace, start: int, end: int, received: int) -> None:
        """Give a process what it had between two addresses: so many bytes are there, the rest is asked for again."""
        while span := next((span for span in space.requested if start <= span.origin < end), None):
            length = min(span.end - span.start, start + received - span.origin)
            if length <= 0:
                space.requested.remove(span.start, span.end)
                space.missing.add(span)
                self._retries.append((space, span.start, span.end))
                continue
            total = self._copy(space, span.start, self._buffer_address + span.origin - start, length)
            space.requested.remove(span.start, span.start + total)
            if total < length:  # it is changing its memory: that is to be heard first
                self._handle_event(space)

    def _copy(self, space: AddressSpace, address: int, source: int, length: int) -> int:
        """Copy bytes into a process; return how many are done with."""
        total = 0
        while total < length:
            error, copied = self._ioctl(space, UFFDIO_COPY, address + total, source + total, length - total, 0, 0)
            if copied > 0:
                total += copied
            elif error == errno.EAGAIN:
                return total
            elif error == errno.ENOENT and length - total > PAGE_SIZE:
                # A border has come to be there since it was saved.
                half = (length - total) // PAGE_SIZE // 2 * PAGE_SIZE
                done = self._copy(space, address + total, source + total, half)
                total += done
                if done < half:
                    return total
            elif error in (errno.ENOENT, errno.EEXIST):  # it has thrown it away, or has it
                total += PAGE_SIZE
            else:
                return length
        return total

    def _ioctl(self, space: AddressSpace, request: int, *fields: int) -> tuple[int, int]:
        """Have the kernel do something with a process's memory; return its error, and the last number that it wrote.

        Raises:
            OSError: it cannot, and the process cannot live like that.
        """
        if self._spaces.get(space.uffd) is not space:  # it has ended
            return errno.ESRCH, 0
        argument = (ctypes.c_int64 * len(fields))(*fields)
        if self._libc_ioctl(space.uffd, ctypes.c_ulong(request), argument) == 0:
            return 0, argument[-1]
        error = ctypes.get_errno()
        if error in (errno.ESRCH, errno.ENOSPC):
            self._unregister(space)
        elif error not in (errno.EAGAIN, errno.ENOENT, errno.EEXIST):
            raise OSError(error, os.strerror(error))
        return error, argument[-1]


def next_chunk_size(size: int, seconds: float) -> int:
    """Return how many bytes to ask for at once, now that so many have come in so many seconds."""
    return (
        min(2 * size, MAX_CHUNK_SIZE)
        if seconds < TARGET_LATENCY / 2
        else max(size // 2, MIN_CHUNK_SIZE)
        if seconds > TARGET_LATENCY
        else size
    )


def _read_exactly(sock: socket.socket, length: int) -> bytes:
    data = sock.recv(length, socket.MSG_WAITALL)
    if len(data) < length:
        raise EOFError("the other end has gone before all memory was here")
    return data


def main() -> None:
    """Wait for the CRIU that makes the processes, and give them their memory."""
    # One descriptor for each process that is forked meanwhile, and kept until its end is noticed.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with socket.socket(socket.AF_UNIX) as server, socket.socket(fileno=int(sys.argv[1])) as page_server:
        server.bind(SOCKET_NAME)
        server.listen()
        # Somebody has the other end until the capsule has all; without them nobody comes.
        if select.select([server, page_server], [], [])[0] == [page_server]:
            return
        criu, _ = server.accept()
        handler = FaultHandler(page_server)
        try:
            handler.serve(criu)
        except BaseException:
            traceback.print_exc()
            if not handler.restored:  # CRIU waits for us, and gives up
                raise
            os.write(0, b"0")
            # Our end would give empty pages to who was forked meanwhile: first the mover ends them all, then us.
            os.read(0, 1)
            raise
        with suppress(OSError):  # it may not be there, and is not needed any more
            page_server.sendall(PAGE_REQUEST.pack(PS_IOV_CLOSE, 0, 0, 0))
        os.write(0, COMPLETE)


if __name__ == "__main__":
    main()
