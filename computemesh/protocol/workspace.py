"""Messages between a node and a client's file server. The cluster's scheduler relays them.

Both sides connect to the scheduler's port with the cluster's TLS certificates, and select this protocol by ALPN. A
connection starts with a `Hello`, and then carries one request at a time. A frame is a length and a MessagePack value.

As in NFS version 3 (RFC 1813), the server keeps no state about open files, so a request can be repeated on another
connection. Paths are absolute, and sizes are in bytes.
"""

from __future__ import annotations

import errno
import os
import struct
from enum import StrEnum

import msgspec

from computemesh.models.staging import Blocks

ALPN_PROTOCOL = "computemesh-workspace/1"
FRAME_LENGTH = struct.Struct("!I")
BLOCK_SIZE = 2**20
"""Largest amount of file data in one message."""
MAX_FRAME_SIZE = 2 * BLOCK_SIZE
MAX_LISTED_ENTRIES = 4000
"""Directory entries per response. A name has at most 255 bytes."""


class Purpose(StrEnum):
    """The use of a connection."""

    SERVE = "serve"  # A file server answers requests.
    LEAVE = "leave"  # A file server has stopped. The response is whether another one remains.
    FILES = "files"  # A node sends requests.
    LOCKS = "locks"  # A node sends `Lock` requests. Closing the connection releases its locks.
    STAGING = "staging"  # A node or a client sends a `StagingRequest`, which the scheduler answers itself.


class Hello(msgspec.Struct, frozen=True):
    """The first message. `server` identifies a file server process."""

    purpose: Purpose
    server: str = ""


class Attributes(msgspec.Struct, frozen=True, array_like=True):
    """The fields of stat(2). Times are in nanoseconds since the epoch.

    For an open file, `inode` also includes the generation number where available, because inode numbers are reused.
    """

    mode: int
    size: int
    inode: int
    mtime: int
    ctime: int


class _Operation(msgspec.Struct, frozen=True, tag=True, array_like=True):
    path: bytes


class Exists(_Operation, frozen=True):
    """Succeed if the path exists. This is the only request that applies to paths outside the workspace."""


class Stat(_Operation, frozen=True):
    """Return the attributes, without following a symbolic link."""


class ListDirectory(_Operation, frozen=True):
    """Return the next entries in sorted order, starting behind the name `after`."""

    after: bytes = b""


class ReadLink(_Operation, frozen=True):
    """Return the target of a symbolic link as data."""


class OpenForReading(_Operation, frozen=True):
    """Return the attributes, and the data of a small file unless the node has cached `version`."""

    version: Attributes | None = None


class OpenForWriting(_Operation, frozen=True):
    """Return the attributes of a file that will be changed in place. With `mode`, create it if it is missing."""

    mode: int | None = None
    exclusive: bool = False


class CreateReplacement(_Operation, frozen=True):
    """Create an empty *partial file* that will replace the path. Return its attributes, and its path as data."""

    mode: int = 0o666


class Publish(_Operation, frozen=True):
    """Rename the partial file `partial` to the path."""

    partial: bytes


class Read(_Operation, frozen=True):
    """Return data. This fails with ESTALE unless the path still refers to `inode`."""

    inode: int
    offset: int
    size: int


class Write(_Operation, frozen=True):
    """Write data. Append it if `offset` is None. This fails with ESTALE unless the path still refers to `inode`."""

    inode: int
    offset: int | None
    data: bytes


class SetAttributes(_Operation, frozen=True):
    """Change the attributes that are not None."""

    size: int | None = None
    mode: int | None = None
    mtime: int | None = None


class MakeDirectory(_Operation, frozen=True):
    """Create a directory."""

    mode: int


class Remove(_Operation, frozen=True):
    """Remove a file or an empty directory."""

    directory: bool = False


class Rename(_Operation, frozen=True):
    """Rename the path to `target`."""

    target: bytes


class Link(_Operation, frozen=True):
    """Create the hard link `target` to a file."""

    target: bytes


class TakeSnapshot(_Operation, frozen=True):
    """Upload a shared directory to the scheduler's store. Return the `Blocks` of its `Snapshot` as data."""


class Commit(_Operation, frozen=True):
    """Apply a stored list of `FileChange` to a shared directory. Return the `Blocks` of a `CommitResult` as data."""

    changes: Blocks


Query = Exists | Stat | ListDirectory | ReadLink | OpenForReading | Read
Change = OpenForWriting | CreateReplacement | Publish | Write | SetAttributes | MakeDirectory | Remove | Rename | Link


class Request(msgspec.Struct, frozen=True, array_like=True):
    """An operation with a random ID. The server applies a repeated `Change` only once."""

    id: bytes
    operation: Query | Change | TakeSnapshot | Commit


class _StagingOperation(msgspec.Struct, frozen=True, tag=True, array_like=True):
    pass


class PutBlock(_StagingOperation, frozen=True):
    """Store at most `BLOCK_SIZE` bytes under their digest."""

    data: bytes


class GetBlock(_StagingOperation, frozen=True):
    """Return a block as data."""

    digest: str


class FindMissingBlocks(_StagingOperation, frozen=True):
    """Return the digests that the store lacks as data."""

    digests: Blocks


class GetJobSnapshot(_StagingOperation, frozen=True):
    """Like `TakeSnapshot`, but return the last snapshot if the client is away, unless `refresh` is set."""

    path: bytes
    refresh: bool = False


class CommitJobChanges(_StagingOperation, frozen=True):
    """Like `Commit`, but keep the changes for later if the client is away."""

    path: bytes
    changes: Blocks


class DeliverJobChanges(_StagingOperation, frozen=True):
    """Send the kept changes to the client if it is connected.

    Return the `Blocks` of the remaining lists of changes, by commit ID, as data.
    """


class DiscardJobChanges(_StagingOperation, frozen=True):
    """Forget the kept changes with these commit IDs."""

    commits: tuple[bytes, ...]


StagingOperation = (
    PutBlock | GetBlock | FindMissingBlocks | GetJobSnapshot | CommitJobChanges | DeliverJobChanges | DiscardJobChanges
)


class StagingRequest(msgspec.Struct, frozen=True, array_like=True):
    """An operation with a random ID. The scheduler applies a repeated `CommitJobChanges` only once."""

    id: bytes
    operation: StagingOperation


class LockType(StrEnum):
    """The states of a byte range."""

    SHARED = "shared"
    EXCLUSIVE = "exclusive"
    UNLOCKED = "unlocked"


class Lock(msgspec.Struct, frozen=True, array_like=True):
    """Set or test a lock on the bytes from `start` up to `end`. The scheduler answers with EAGAIN on a conflict."""

    path: bytes
    """Not an inode, because each task that overwrites a file has its own partial file."""
    owner: int
    type: LockType
    start: int
    end: int
    test: bool = False


class Response(msgspec.Struct, frozen=True, array_like=True):
    """The result of a request."""

    error: str = ""
    """The name of an errno value, because the numbers differ between operating systems."""
    attributes: Attributes | None = None
    data: bytes = b""
    entries: tuple[tuple[bytes, int], ...] = ()
    """Names and file types."""
    cacheable: bool = False
    """Whether any later change of the file's contents will also change `attributes`."""

    @classmethod
    def from_errno(cls, number: int | None) -> Response:
        """Return the response for an error."""
        return cls(error=errno.errorcode.get(number or errno.EIO, "EIO"))

    def check(self) -> Response:
        """Return this response, or raise its error as `OSError`."""
        if self.error:
            number = getattr(errno, self.error) if self.error in errno.errorcode.values() else errno.EIO
            raise OSError(number, os.strerror(number))
        return self

    def get_attributes(self) -> Attributes:
        """Return `attributes`. Raise `OSError` if there are none."""
        if self.attributes is None:
            raise OSError(errno.EIO, "The response has no attributes")
        return self.attributes


def encode_frame(message: object) -> bytearray:
    """Serialize a message with its length."""
    frame = bytearray(FRAME_LENGTH.size)
    msgspec.msgpack.Encoder().encode_into(message, frame, FRAME_LENGTH.size)
    FRAME_LENGTH.pack_into(frame, 0, len(frame) - FRAME_LENGTH.size)
    return frame


def parse_frame_length(header: bytes | bytearray) -> int:
    """Return the length in a frame's header. Raise `ConnectionError` if it exceeds `MAX_FRAME_SIZE`."""
    length: int = FRAME_LENGTH.unpack(header)[0]
    if length > MAX_FRAME_SIZE:
        raise ConnectionError(f"A workspace message has {length} bytes, but the limit is {MAX_FRAME_SIZE}.")
    return length
