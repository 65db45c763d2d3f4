"""Subprocess that serves the page faults of restored processes, from local images or from the source node.

It runs in the image directory. Its argument is the descriptor of a socket to the source's page server.

It replaces ``criu lazy-pages`` and uses the same protocols (``criu/uffd.c`` and ``criu/page-xfer.c`` in CRIU's source).
CRIU fetches one page per fault, which takes minutes per gigabyte. This handler fetches the surrounding chunk and
prefetches the remaining memory.

The helper is the root process that runs CRIU for an agent. *Images* are the files of a CRIU dump.
A *span* is a range of current addresses. Its `origin` is its start address at the time of the dump.
The two addresses differ if the process has remapped the memory. Images and the page server use the origin.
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
"""Sent by ``criu restore`` after the PID and userfaultfd of each process."""
PS_IOV_GET, PS_IOV_CLOSE = 7, 0x1023  # Commands of CRIU's page server.
PAGE_REQUEST = struct.Struct("=I4xQQQ")
"""Command, page count, address and PID. A response starts with the same header."""

MIN_CHUNK_SIZE, MAX_CHUNK_SIZE = 64 << 10, 1 << 20  # Bytes. A chunk is a range of pages that is fetched at once.
TARGET_LATENCY = 0.003
"""Seconds that fetching one chunk should take. A page fault may have to wait that long."""
COMPLETE = b"1"
"""Written to stdin, which is a socket, when all pages are loaded. Any other byte or EOF means failure."""
MAX_PREFETCH_REQUESTS = 3
"""Requests are pipelined to keep the connection busy."""

# From <linux/userfaultfd.h>.
UFFD_MESSAGE = struct.Struct("=B7xQQQ")
EVENT_PAGEFAULT, EVENT_FORK, EVENT_REMAP, EVENT_REMOVE, EVENT_UNMAP = 0x12, 0x13, 0x14, 0x15, 0x16
UFFDIO_COPY, UFFDIO_ZEROPAGE, UFFDIO_WAKE = 0xC028AA03, 0xC020AA04, 0x8010AA02


@dataclass(eq=False)
class AddressSpace:
    """The memory of one restored process, or of a child that it forked during the transfer."""

    uffd: int  # The userfaultfd: a descriptor that reports the process's page faults and accepts its pages.
    image_pid: int
    """The PID under which the memory was dumped."""
    image: MemoryImage
    missing: RangeSet
    requested: RangeSet = field(default_factory=RangeSet)
    """Ranges that are being fetched. They are no longer in `missing`."""


class FaultHandler:
    """Loads pages into processes through userfaultfd(2). Pages that are not in the images come from `page_server`."""

    def __init__(self, page_server: socket.socket) -> None:
        self.restored = False
        """Whether CRIU has created all processes."""
        self._page_server = page_server
        self._spaces: dict[int, AddressSpace] = {}
        """Address spaces by userfaultfd."""
        self._requests: deque[tuple[AddressSpace, int, int, float]] = deque()
        """Pending requests: address space, start and end address at dump time, and request time."""
        self._retries: deque[tuple[AddressSpace, int, int]] = deque()
        """Ranges that a partial response left out. A thread may be waiting for them."""
        self._faults: deque[tuple[AddressSpace, int]] = deque()
        self._chunk_size, self._last_response_time = MIN_CHUNK_SIZE, 0.0
        self._buffer = mmap.mmap(-1, MAX_CHUNK_SIZE)
        self._buffer_address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._poller = select.poll()
        self._libc_ioctl = ctypes.CDLL(None, use_errno=True).ioctl

    def serve(self, criu: socket.socket) -> None:
        """Handle faults until all pages are loaded. `criu` is the connection from ``criu restore``."""
        self._poller.register(criu, select.POLLIN)
        while not self.restored or any(space.missing or space.requested for space in self._spaces.values()):
            can_prefetch = (self.restored or self._retries) and len(self._requests) < MAX_PREFETCH_REQUESTS
            prefetched = can_prefetch and self._prefetch()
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
        """Register the next process from CRIU. Return True if the restore has finished instead."""
        (pid,) = struct.unpack("=i", _read_exactly(criu, 4))
        if pid == RESTORE_FINISHED:
            self._poller.unregister(criu)
            return True
        if pid >= 0:  # Zombies have a negative PID and no memory.
            _, (uffd,), _, _ = socket.recv_fds(criu, 1, 1)
            image = read_memory_image(Path(), pid)
            self._register(AddressSpace(uffd, pid, image, RangeSet(image.list_lazy_ranges())))
        return False

    def _register(self, space: AddressSpace) -> None:
        self._spaces[space.uffd] = space
        self._poller.register(space.uffd, select.POLLIN)

    def _unregister(self, space: AddressSpace) -> None:
        """Remove an exited process. Responses to its pending requests are discarded."""
        self._poller.unregister(space.uffd)
        del self._spaces[space.uffd]
        os.close(space.uffd)
        space.missing = space.requested = RangeSet()

    def _handle_event(self, space: AddressSpace) -> None:
        try:
            data = os.read(space.uffd, UFFD_MESSAGE.size)
        except BlockingIOError:  # An earlier chunk has resolved the fault.
            return
        event, arg1, arg2, arg3 = UFFD_MESSAGE.unpack(data)
        if event == EVENT_PAGEFAULT:  # arg2 is the address.
            self._faults.append((space, arg2 // PAGE_SIZE * PAGE_SIZE))
        elif event == EVENT_FORK:  # The first 32 bits of arg1 are the child's userfaultfd.
            # Pending responses go only to the parent, so the child must request them again.
            missing = RangeSet([*space.missing, *space.requested])
            self._register(AddressSpace(struct.unpack_from("=I", data, 8)[0], space.image_pid, space.image, missing))
        elif event == EVENT_REMAP:  # The arguments are the old address, the new address and the length.
            for ranges in (space.missing, space.requested):
                ranges.remap(arg1, arg2, arg3)
            self._ioctl(space, UFFDIO_WAKE, arg1, arg3)
        elif event in (EVENT_REMOVE, EVENT_UNMAP):  # The arguments are the start and end address.
            for ranges in (space.missing, space.requested):
                ranges.remove(arg1, arg2)
            # Make waiting threads retry. UFFDIO_UNREGISTER is unsafe: other memory may have been remapped here.
            self._ioctl(space, UFFDIO_WAKE, arg1, arg2 - arg1)

    def _handle_fault(self, space: AddressSpace, page: int) -> None:
        if (span := space.missing.find(page)) is not None:
            start = max(span.start, page // self._chunk_size * self._chunk_size)
            self._fetch(space, start, min(span.end, start + self._chunk_size))
        elif space.requested.find(page) is None:  # The dump has no data for this page.
            self._ioctl(space, UFFDIO_ZEROPAGE, page, PAGE_SIZE, 0, 0)
            self._ioctl(space, UFFDIO_WAKE, page, PAGE_SIZE)

    def _prefetch(self) -> bool:
        """Fetch the next missing chunk, retries first. Return False if none is left."""
        if self._retries:
            self._fetch(*self._retries.popleft())
            return True
        for space in self._spaces.values():
            for span in space.missing:
                self._fetch(space, span.start, min(span.end, span.start + self._chunk_size))
                return True
        return False

    def _fetch(self, space: AddressSpace, start: int, end: int) -> None:
        """Load the missing pages in a range from the local image, or request them from the source."""
        ranges = space.missing.remove(start, end)
        for span in ranges:  # Add all first, so that events handled below apply to each of them.
            space.requested.add(span)
        for span in ranges:
            start_time, length, offset = time.monotonic(), span.end - span.start, space.image.get_offset(span.origin)
            if offset < 0:  # The pages are still on the source node.
                if not self._requests:
                    self._poller.register(self._page_server, select.POLLIN)
                self._requests.append((space, span.origin, span.origin + length, start_time))
                request = PAGE_REQUEST.pack(PS_IOV_GET, length // PAGE_SIZE, span.origin, space.image_pid)
                self._page_server.sendall(request)
            else:
                with space.image.file.open("rb", buffering=0) as file:
                    received = os.preadv(file.fileno(), [memoryview(self._buffer)[:length]], offset)
                if not received:
                    # The image is truncated. It ends before a page that the dump lists.
                    raise ValueError(f"the memory image {space.image.file} is truncated")
                self._install_pages(space, span.origin, span.origin + length, received)
                self._adapt_chunk_size(length, start_time)

    def _handle_response(self) -> None:
        space, start, end, request_time = self._requests.popleft()
        _, count, _, _ = PAGE_REQUEST.unpack(_read_exactly(self._page_server, PAGE_REQUEST.size))
        if not 0 < count <= (end - start) // PAGE_SIZE:
            raise EOFError(f"the page server sent an invalid page count: {count}")
        view = memoryview(self._buffer)[: count * PAGE_SIZE]
        if self._page_server.recv_into(view, 0, socket.MSG_WAITALL) < len(view):
            raise EOFError("the page server disconnected")
        self._adapt_chunk_size(len(view), max(request_time, self._last_response_time))
        self._install_pages(space, start, end, len(view))
        self._last_response_time = time.monotonic()

    def _adapt_chunk_size(self, length: int, start_time: float) -> None:
        if length >= self._chunk_size:  # Smaller requests would overestimate the speed.
            self._chunk_size = next_chunk_size(self._chunk_size, time.monotonic() - start_time)

    def _install_pages(self, space: AddressSpace, start: int, end: int, received: int) -> None:
        """Copy `received` bytes from the buffer to a range of dump-time addresses, and retry the remainder."""
        while span := next((span for span in space.requested if start <= span.origin < end), None):
            length = min(span.end - span.start, start + received - span.origin)
            if length <= 0:
                space.requested.remove(span.start, span.end)
                space.missing.add(span)
                self._retries.append((space, span.start, span.end))
                continue
            total = self._copy(space, span.start, self._buffer_address + span.origin - start, length)
            space.requested.remove(span.start, span.start + total)
            if total < length:  # The process is changing its mappings.
                self._handle_event(space)

    def _copy(self, space: AddressSpace, address: int, source: int, length: int) -> int:
        """Copy bytes into a process. Return the number of bytes that were copied or are no longer needed."""
        total = 0
        while total < length:
            error, copied = self._ioctl(space, UFFDIO_COPY, address + total, source + total, length - total, 0, 0)
            if copied > 0:
                total += copied
            elif error == errno.EAGAIN:
                return total
            elif error == errno.ENOENT and length - total > PAGE_SIZE:
                # The mapping was split after the dump. Find the boundary by bisection.
                half = (length - total) // PAGE_SIZE // 2 * PAGE_SIZE
                done = self._copy(space, address + total, source + total, half)
                total += done
                if done < half:
                    return total
            elif error in (errno.ENOENT, errno.EEXIST):  # The page is unmapped or already present.
                total += PAGE_SIZE
            else:  # The process has exited.
                return length
        return total

    def _ioctl(self, space: AddressSpace, request: int, *fields: int) -> tuple[int, int]:
        """Run a userfaultfd ioctl. Return the errno and the struct's last field, or raise `OSError` if fatal."""
        if self._spaces.get(space.uffd) is not space:  # The process has exited.
            return errno.ESRCH, 0
        argument = (ctypes.c_int64 * len(fields))(*fields)
        if self._libc_ioctl(space.uffd, ctypes.c_ulong(request), argument) == 0:
            return 0, argument[-1]
        error = ctypes.get_errno()
        if error in (errno.ESRCH, errno.ENOSPC):  # Both mean that the process has exited.
            self._unregister(space)
        elif error not in (errno.EAGAIN, errno.ENOENT, errno.EEXIST):
            raise OSError(error, os.strerror(error))
        return error, argument[-1]


def next_chunk_size(size: int, seconds: float) -> int:
    """Adjust the chunk size toward `TARGET_LATENCY`, given that `size` bytes took `seconds`."""
    if seconds < TARGET_LATENCY / 2:
        return min(2 * size, MAX_CHUNK_SIZE)
    return max(size // 2, MIN_CHUNK_SIZE) if seconds > TARGET_LATENCY else size


def _read_exactly(sock: socket.socket, length: int) -> bytes:
    data = sock.recv(length, socket.MSG_WAITALL)
    if len(data) < length:
        raise EOFError("the connection closed before all pages arrived")
    return data


def main() -> None:
    """Wait for ``criu restore``, serve its processes and report the outcome to the helper."""
    # Each fork during the transfer adds a descriptor.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with socket.socket(socket.AF_UNIX) as server, socket.socket(fileno=int(sys.argv[1])) as page_server:
        server.bind(SOCKET_NAME)
        server.listen()
        # EOF on the page socket means that the restore was cancelled.
        if select.select([server, page_server], [], [])[0] == [page_server]:
            return
        criu, _ = server.accept()
        handler = FaultHandler(page_server)
        try:
            handler.serve(criu)
        except BaseException:
            traceback.print_exc()
            if not handler.restored:  # Exiting makes the restore fail.
                raise
            os.write(0, b"0")  # Report the failure (see `COMPLETE`).
            # Exiting now would give zero pages to forked children. Wait until the helper has killed them.
            os.read(0, 1)
            raise
        with suppress(OSError):  # The page server may have exited.
            page_server.sendall(PAGE_REQUEST.pack(PS_IOV_CLOSE, 0, 0, 0))
        os.write(0, COMPLETE)


if __name__ == "__main__":
    main()
