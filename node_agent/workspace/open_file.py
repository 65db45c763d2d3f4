"""An open workspace file, with its read-ahead and write buffers."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import BLOCK_SIZE, Attributes, Response
from computemesh.workspace.connection import POLL_INTERVAL

READ_AHEAD_BLOCKS = 4
SEQUENTIAL_READS = 3
"""The number of adjacent reads after which a file is read ahead."""


@dataclass(frozen=True, slots=True)
class Remote:
    """Sends requests to the client."""

    call: Callable[[messages.Query | messages.Change], Response]
    submit: Callable[[messages.Read], Future[Response]]
    """Sends a request in the background."""
    is_interrupted: Callable[[], bool]
    """Returns whether the process that caused the current request has been interrupted or killed."""


class OpenFile:
    """One open file description. Thread-safe. Methods raise `OSError`.

    Parameters
    ----------
    path
        The path on the client. The file system updates it after a rename.
    partial
        The path of the partial file that receives the writes until `publish`. Empty if the file is changed in place.
    data
        The start of the file, if the server has sent it.
    """

    def __init__(
        self,
        remote: Remote,
        path: bytes,
        attributes: Attributes,
        partial: bytes = b"",
        append: bool = False,
        data: bytes = b"",
    ) -> None:
        self._remote, self.path, self.attributes, self.partial, self._append = remote, path, attributes, partial, append
        self.lock_path = path
        """The name of the file's locks, which a rename does not change."""
        self.opener = 0
        """The ID of the thread that has opened a partial file."""
        self.is_complete = False
        """Whether the latest close of a descriptor of the partial file was not caused by a signal."""
        self._lock = threading.RLock()
        self._head = data
        self._blocks: dict[int, Future[Response]] = {}
        self._read_end = self._adjacent_reads = 0
        self._unwritten, self._write_offset = bytearray(), 0
        self._write_error: OSError | None = None

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the file."""
        head, chunks, end = self._head, [], offset + size
        if head and (end <= len(head) or len(head) == self.attributes.size):
            return head[offset:end]
        # The kernel sends its own read-ahead requests concurrently, so they can arrive out of order.
        self._adjacent_reads = self._adjacent_reads + 1 if abs(offset - self._read_end) <= 2 * size else 0
        self._read_end = end
        while offset < end and (chunk := self._read_chunk(offset, end - offset)):
            chunks.append(chunk)
            offset += len(chunk)
            if offset == self.attributes.size:
                break
        return b"".join(chunks)

    def _read_chunk(self, offset: int, size: int) -> bytes:
        index, start = divmod(offset, BLOCK_SIZE)
        with self._lock:
            if self._adjacent_reads >= SEQUENTIAL_READS:
                last = min(index + READ_AHEAD_BLOCKS, (self.attributes.size - 1) // BLOCK_SIZE)
                previous = {index - 1: self._blocks[index - 1]} if index - 1 in self._blocks else {}
                self._blocks = previous | {
                    number: self._blocks.get(number) or self._remote.submit(self._request(number * BLOCK_SIZE))
                    for number in range(index, last + 1)
                }
            block = self._blocks.get(index)
        if block is None:
            return self._remote.call(self._request(offset, size)).data
        while not wait([block], POLL_INTERVAL).done:
            if self._remote.is_interrupted():
                raise InterruptedError(errno.EINTR, "The read was interrupted")
        if block.exception() is not None:
            self.drop_read_buffers()
        return block.result().data[start : start + size]

    def _request(self, offset: int, size: int = BLOCK_SIZE) -> messages.Read:
        return messages.Read(self.partial or self.path, self.attributes.inode, offset, min(size, BLOCK_SIZE))

    def drop_read_buffers(self) -> None:
        """Discard the data that was read ahead."""
        self._head, self._blocks, self._adjacent_reads = b"", {}, 0

    def write(self, offset: int, data: bytes) -> None:
        """Buffer a write. An error can surface in a later `write` or `flush`."""
        with self._lock:
            is_adjacent = self._append or offset == self._write_offset + len(self._unwritten)
            if not is_adjacent or len(self._unwritten) + len(data) > BLOCK_SIZE or self._write_error:
                self.flush()
            if not self._unwritten:
                self._write_offset = offset
            self._unwritten += data
            end = (self.attributes.size if self._append else offset) + len(data)
            self.set_size(max(self.attributes.size, end))

    def fail_writes(self, error: OSError) -> None:
        """Make all writes fail that have not been sent yet."""
        self._write_error = error

    def set_size(self, size: int) -> None:
        """Record the file's new size."""
        self.attributes = replace(self.attributes, size=size)

    @property
    def has_unwritten_data(self) -> bool:
        """Whether `flush` has data to send."""
        return bool(self._unwritten)

    def flush(self) -> None:
        """Send the buffered data. After a failure the file is incomplete, so all later calls fail too."""
        with self._lock:
            if self._unwritten and self._write_error is None:
                offset, data = None if self._append else self._write_offset, bytes(self._unwritten)
                try:
                    self._remote.call(messages.Write(self.partial or self.path, self.attributes.inode, offset, data))
                except InterruptedError:
                    raise
                except OSError as error:
                    self._write_error = error
                self._unwritten.clear()
            if self._write_error is not None:
                raise self._write_error

    def publish(self) -> None:
        """Send the buffered data, and replace the file on the client. Later writes change it in place."""
        with self._lock:
            self.flush()
            if self.partial:
                self._remote.call(messages.Publish(self.path, self.partial))
                self.partial = b""

    def close(self) -> None:
        """Remove an incomplete partial file, or send the remaining data of a file that is changed in place."""
        if self.is_complete:  # Two processes have closed it at the same time.
            with suppress(OSError):
                self.publish()
        with self._lock, suppress(OSError):
            partial, self.partial = self.partial, b""
            if partial:
                self._unwritten.clear()
                self._remote.call(messages.Remove(partial))
            self.flush()
