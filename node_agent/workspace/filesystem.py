"""The FUSE file system that forwards the file access of tasks to the client.

Consistency is close-to-open, as in NFS. Names and attributes are never cached. The kernel keeps a file's contents
between opens only if the client guarantees that a change would show in the file's attributes.

A file that is truncated when it is opened is written to a *partial file*, which replaces it on close. Duplicate
attempts therefore do not mix their output, and a killed attempt leaves the previous file in place.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import itertools
import math
import os
import stat
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import NoReturn, Protocol

from computemesh.models.workspace import is_inside
from computemesh.node_agent.workspace import callers
from computemesh.node_agent.workspace.open_file import OpenFile, Remote
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Attributes, LockType, Purpose, Response
from computemesh.workspace.connection import WorkspaceClient

READ_AHEAD_THREADS = 8
MAX_BUFFERED_FILES = 32
"""The number of open files that keep data which was read ahead."""
MAX_CACHED_VERSIONS = 100_000
MAX_THREADS = 256
"""Each request to an unreachable client occupies a thread, and killing a task needs a free one."""
WRITE_DELAY = 0.25
"""Seconds after which buffered writes are sent even if their file stays open, like a log."""
LOCK_POLL_INTERVAL = 0.05  # seconds
RELEASE_DELAY = 0.5
"""Seconds that a non-blocking flock(2) waits. The kernel releases the lock of a closed file in the background."""
END_OF_FILE = 2**63
_LOCK_TYPES = {fcntl.F_RDLCK: LockType.SHARED, fcntl.F_WRLCK: LockType.EXCLUSIVE, fcntl.F_UNLCK: LockType.UNLOCKED}
_FLOCK_TYPES = {fcntl.LOCK_SH: LockType.SHARED, fcntl.LOCK_EX: LockType.EXCLUSIVE, fcntl.LOCK_UN: LockType.UNLOCKED}
_UTIME_NOW, _UTIME_OMIT = 2**30 - 1, 2**30 - 2


class FileInfo(Protocol):
    """The fields of libfuse's ``struct fuse_file_info``."""

    flags: int
    fh: int
    direct_io: int
    keep_cache: int
    lock_owner: int


class _FileLock(ctypes.Structure):  # struct flock
    _fields_ = (
        ("type", ctypes.c_short),
        ("whence", ctypes.c_short),
        ("start", ctypes.c_int64),
        ("length", ctypes.c_int64),
        ("pid", ctypes.c_int),
    )


class WorkspaceFileSystem:
    """The operations of one mount, with the signatures of ``mfusepy.Operations``. Paths are relative to the mount.

    Parameters
    ----------
    root, cwd
        The shared directory and the working directory of tasks, as paths on the client.
    credentials
        The directory of the node's cluster credentials.
    get_caller
        Returns the ID of the thread that caused the current request.
    """

    use_ns = True

    def __init__(self, root: str, cwd: str, credentials: Path, get_caller: Callable[[], int]) -> None:
        self._root, self._cwd, self._get_caller = root, cwd, get_caller
        self._client = WorkspaceClient(credentials)
        self._lock_client, self._lock_client_lock = WorkspaceClient(credentials, Purpose.LOCKS), threading.Lock()
        self._lock_owners: set[tuple[bytes, int]] = set()  # Paths and owners that may hold a lock.
        self._flock_owners: dict[int, tuple[bytes, int]] = {}  # By file handle.
        pool = ThreadPoolExecutor(READ_AHEAD_THREADS)
        self._remote = Remote(self._call, lambda read: pool.submit(self._client.call, read), self._is_interrupted)
        self._files: dict[int, OpenFile] = {}
        self._numbers = itertools.count(1)
        self._table_lock = threading.Lock()
        self._buffered: deque[OpenFile] = deque()
        self._cached_versions: dict[bytes, Attributes] = {}
        now = time.time_ns()
        self._fixed_directory = Attributes(stat.S_IFDIR | 0o755, 0, 0, now, now)
        self._written = threading.Event()
        self._writer = threading.Thread(target=self._write_in_background, daemon=True)
        self._writer.start()

    def _write_in_background(self) -> None:
        while self._written.wait():
            time.sleep(WRITE_DELAY)
            self._written.clear()
            for file in list(self._files.values()):
                if file.has_unwritten_data and not file.partial:
                    with suppress(OSError):  # The file's next write or close reports it.
                        file.flush()

    def _is_interrupted(self) -> bool:
        if threading.current_thread() is self._writer:
            return False
        caller = self._get_caller()
        return callers.is_interrupted(caller) or callers.was_killed(caller)

    def _call(self, operation: messages.Query | messages.Change) -> Response:
        if isinstance(operation, messages.Write) and any(path == operation.path for path, _ in list(self._lock_owners)):
            # This request has no effect, but fails if the locks have been lost.
            self._request_lock(messages.Lock(operation.path, 0, LockType.UNLOCKED, 0, 0, test=True))
        return self._client.call(operation, self._is_interrupted)

    def _resolve(self, path: str) -> bytes:
        return os.fsencode(self._root + path.rstrip("/"))

    def _find_open(self, path: bytes) -> list[OpenFile]:
        return [file for file in list(self._files.values()) if file.path == path]

    def _synchronize(self, path: str) -> bytes:
        """Send this node's writes to the client before another operation uses the file. Return the client's path."""
        target = self._resolve(path)
        for file in self._find_open(target):
            file.drop_read_buffers()
            file.publish()
        return target

    def _locate(self, path: str, info: FileInfo | None = None) -> bytes:
        """Return the client's path at which this node's changes of a file are collected, and send them there."""
        target = self._resolve(path)
        files = self._find_open(target) if info is None else [self._files[info.fh]]
        for file in files:
            if file.has_unwritten_data:
                file.flush()
        return next((file.partial for file in reversed(files) if file.partial), target)

    # Names and attributes

    def getattr(self, path: str, info: FileInfo | None = None) -> dict[str, int]:
        """Return the fields of stat(2)."""
        target = self._resolve(path)
        if path == "/" or is_inside(self._cwd, (os.fsdecode(target),)):
            attributes = self._fixed_directory  # A process must be able to start while the client is unreachable.
        elif info is not None and info.fh in self._files:
            attributes = self._files[info.fh].attributes
        elif unpublished := [file for file in self._find_open(target) if file.partial]:
            attributes = unpublished[-1].attributes
        else:
            attributes = self._call(messages.Stat(self._locate(path))).get_attributes()
        return {
            "st_mode": attributes.mode,
            "st_size": attributes.size,
            "st_blocks": -(-attributes.size // 512),
            "st_nlink": 1,
            "st_uid": os.getuid(),
            "st_gid": os.getgid(),
            "st_atime": attributes.mtime,
            "st_mtime": attributes.mtime,
            "st_ctime": attributes.ctime,
        }

    def statfs(self, _path: str) -> dict[str, int]:
        """Report ample space. A full disk on the client fails the write itself."""
        return {"f_bsize": 4096, "f_frsize": 4096, "f_namemax": 255} | dict.fromkeys(
            ("f_blocks", "f_bfree", "f_bavail"), 2**32
        )

    def readdir(self, path: str, _handle: int) -> Iterator[tuple[str, int, int]]:
        """Yield the name and the file type of each entry."""
        directory, after = self._resolve(path), b""
        entries = {b".": stat.S_IFDIR, b"..": stat.S_IFDIR}
        for file in list(self._files.values()):
            parent, _, name = file.path.rpartition(b"/")
            if file.partial and parent == directory:
                entries[name] = stat.S_IFREG
        while True:
            page = self._call(messages.ListDirectory(directory, after)).entries
            entries.update(page)
            if len(page) < messages.MAX_LISTED_ENTRIES:
                return ((os.fsdecode(name), mode, 0) for name, mode in entries.items())
            after = page[-1][0]

    def readlink(self, path: str) -> str:
        """Return the target of a symbolic link."""
        return os.fsdecode(self._call(messages.ReadLink(self._resolve(path))).data)

    def mkdir(self, path: str, mode: int) -> None:
        """Create a directory."""
        self._call(messages.MakeDirectory(self._resolve(path), mode))

    def rmdir(self, path: str) -> None:
        """Remove an empty directory."""
        self._call(messages.Remove(self._resolve(path), directory=True))

    def unlink(self, path: str) -> None:
        """Remove a file. libfuse renames an open file instead, and removes it when it is closed."""
        self._call(messages.Remove(self._synchronize(path)))

    def rename(self, old: str, new: str) -> None:
        """Rename a file or a directory."""
        source, target = self._resolve(old), self._resolve(new)
        moved = [file for file in list(self._files.values()) if (file.path + b"/").startswith(source + b"/")]
        for file in moved:
            file.publish()
        self._call(messages.Rename(source, target))
        for file in moved:
            file.drop_read_buffers()
            file.path = target + file.path[len(source) :]

    def link(self, new: str, existing: str) -> None:
        """Create a hard link. Zarr uses one to create a file only if it does not exist."""
        self._call(messages.Link(self._synchronize(existing), self._resolve(new)))

    def chmod(self, path: str, mode: int) -> None:
        """Change the permissions."""
        self._call(messages.SetAttributes(self._locate(path), mode=mode))

    def chown(self, _path: str, uid: int, gid: int) -> None:
        """Accept the owner that `getattr` reports, which programs such as ``cp -p`` set."""
        if uid not in (-1, os.getuid()) or gid not in (-1, os.getgid()):
            raise PermissionError(errno.EPERM, "The owner cannot be changed")

    def utimens(self, path: str, times: tuple[int, int] | None = None) -> None:
        """Change the modification time."""
        mtime = _UTIME_NOW if times is None else times[1]
        if mtime != _UTIME_OMIT:
            mtime = time.time_ns() if mtime == _UTIME_NOW else mtime
            self._call(messages.SetAttributes(self._locate(path), mtime=mtime))

    def truncate(self, path: str, length: int, info: FileInfo | None = None) -> None:
        """Change the size."""
        location = self._locate(path, info)
        self._call(messages.SetAttributes(location, size=length))
        for file in self._find_open(self._resolve(path)):
            if (file.partial or file.path) == location:
                file.drop_read_buffers()
                file.set_size(length)

    # Contents

    def create(self, path: str, mode: int, info: FileInfo) -> None:
        """Create and open a file."""
        self._open(path, info, mode)

    def open(self, path: str, info: FileInfo) -> None:
        """Open a file."""
        self._open(path, info, None)

    def _open(self, path: str, info: FileInfo, mode: int | None) -> None:
        access, append = info.flags & os.O_ACCMODE, bool(info.flags & os.O_APPEND)
        exclusive, target = bool(info.flags & os.O_EXCL), self._resolve(path)
        cached = self._cached_versions.pop(target, None)
        if info.flags & os.O_TRUNC and not exclusive and not append:
            response = self._call(messages.CreateReplacement(target, 0o666 if mode is None else mode))
            file = OpenFile(self._remote, target, response.get_attributes(), partial=response.data)
            file.opener = self._get_caller()
        elif access == os.O_RDONLY and mode is None:
            response = self._call(messages.OpenForReading(self._synchronize(path), cached))
            file = OpenFile(self._remote, target, response.get_attributes(), data=response.data)
        else:
            response = self._call(messages.OpenForWriting(self._synchronize(path), mode, exclusive))
            file = OpenFile(self._remote, target, response.get_attributes(), append=append)
            if info.flags & os.O_TRUNC:
                self._call(messages.SetAttributes(target, size=0))
                file.set_size(0)
        with self._table_lock:
            # The kernel has one cache per path, which two different files must not share.
            shared = any(other.attributes.inode != file.attributes.inode for other in self._find_open(target))
            info.direct_io = shared or append or access == os.O_WRONLY
            if response.cacheable and not shared:
                info.keep_cache = cached == file.attributes
                if len(self._cached_versions) >= MAX_CACHED_VERSIONS:
                    self._cached_versions.clear()
                self._cached_versions[target] = file.attributes
            info.fh = next(self._numbers)
            self._files[info.fh] = file

    def read(self, _path: str, size: int, offset: int, info: FileInfo) -> bytes:
        """Read from an open file."""
        file = self._files[info.fh]
        for other in self._find_open(file.path):
            if other.has_unwritten_data:
                other.flush()
        with self._table_lock:
            if file not in self._buffered:
                self._buffered.append(file)
                if len(self._buffered) > MAX_BUFFERED_FILES:
                    self._buffered.popleft().drop_read_buffers()
        return file.read(offset, size)

    def write(self, _path: str, data: bytes, offset: int, info: FileInfo) -> int:
        """Write to an open file."""
        file = self._files[info.fh]
        for other in self._find_open(file.path):
            other.drop_read_buffers()
            if other is not file and other.has_unwritten_data and other.attributes.inode == file.attributes.inode:
                other.flush()  # This keeps the order of the writes.
        file.write(offset, data)
        self._written.set()
        return len(data)

    def fsync(self, _path: str, _datasync: int, info: FileInfo) -> None:
        """Send the buffered writes to the client."""
        self._files[info.fh].flush()

    def flush(self, _path: str, info: FileInfo) -> None:
        """Publish a file whose last descriptor is closed, unless its process was killed before it was complete."""
        file, caller = self._files[info.fh], self._get_caller()
        if file.partial:
            file.is_complete = not callers.was_killed(caller)
            if not file.is_complete:
                return
            # A shell closes a copy of the descriptor before it writes, and so does each program that it starts.
            is_only = len(self._find_open(file.path)) == 1
            if is_only and any(callers.is_writing(thread, file.path) for thread in {caller, file.opener}):
                file.flush()
                return
        file.publish()

    def release(self, _path: str, info: FileInfo) -> None:
        """Forget a file whose last descriptor and mapping are gone."""
        file = self._files[info.fh]
        file.close()
        file.drop_read_buffers()
        del self._files[info.fh]
        if (owner := self._flock_owners.pop(info.fh, None)) is not None:
            self._lock_owners.discard(owner)
            self._request_lock(messages.Lock(*owner, LockType.UNLOCKED, END_OF_FILE, END_OF_FILE + 1))

    # Locks

    def flock(self, _path: str, info: FileInfo, operation: int) -> None:
        """Set a lock of flock(2). It applies on all nodes."""
        # These locks are independent of those of fcntl(2), so they use a range that no file reaches.
        kind = _FLOCK_TYPES[operation & ~fcntl.LOCK_NB]
        self._flock_owners[info.fh] = self._files[info.fh].lock_path, info.lock_owner
        self._set_lock(
            info, kind, END_OF_FILE, END_OF_FILE + 1, RELEASE_DELAY if operation & fcntl.LOCK_NB else math.inf
        )

    def lock(self, _path: str, info: FileInfo, command: int, address: int) -> None:
        """Set or test a lock of fcntl(2). It applies on all nodes."""
        lock = ctypes.cast(address, ctypes.POINTER(_FileLock)).contents
        kind, end = _LOCK_TYPES[lock.type], lock.start + lock.length if lock.length else END_OF_FILE
        if command != fcntl.F_GETLK:
            self._set_lock(info, kind, lock.start, end, math.inf if command == fcntl.F_SETLKW else 0.0)
            return
        path = self._files[info.fh].lock_path
        free = self._request_lock(messages.Lock(path, info.lock_owner, kind, lock.start, end, test=True))
        lock.type, lock.pid = fcntl.F_UNLCK if free else fcntl.F_WRLCK, 0

    def _set_lock(self, info: FileInfo, kind: LockType, start: int, end: int, timeout: float) -> None:
        file = self._files[info.fh]
        owner = (file.lock_path, info.lock_owner)
        if kind is LockType.UNLOCKED and owner not in self._lock_owners:
            return  # libfuse unlocks each file that is closed.
        request = messages.Lock(*owner, kind, start, end)
        try:
            file.flush()  # The next holder must see the writes.
        finally:
            if kind is LockType.UNLOCKED:
                self._request_lock(request)
        if kind is LockType.UNLOCKED:
            if start == END_OF_FILE or (start, end) == (0, END_OF_FILE):
                self._lock_owners.discard(owner)
            return
        deadline = time.monotonic() + timeout
        while not self._request_lock(request):
            if (expired := time.monotonic() >= deadline) or self._is_interrupted():
                raise OSError(errno.EAGAIN if expired else errno.EINTR, "The file is locked")
            time.sleep(LOCK_POLL_INTERVAL)
        self._lock_owners.add(owner)
        # The previous holder may have changed the file. The kernel discards its cache when it sees the new attributes.
        file.drop_read_buffers()
        with suppress(FileNotFoundError):
            attributes = self._call(messages.OpenForReading(file.partial or file.path)).get_attributes()
            if attributes.inode == file.attributes.inode:
                file.attributes = attributes

    def _request_lock(self, lock: messages.Lock) -> bool:
        with self._lock_client_lock:  # The locks belong to one connection.
            failures = self._lock_client.failed_connections
            try:
                self._lock_client.call(lock)
            except BlockingIOError:
                return False
            finally:
                if self._lock_client.failed_connections != failures and self._lock_owners:
                    self._handle_lost_locks()
        return True

    def _handle_lost_locks(self) -> NoReturn:
        """Stop the writes to locked files, because another node may now hold their locks."""
        error = OSError(errno.EIO, "The locks were lost with the connection to the scheduler")
        paths, self._lock_owners = {path for path, _ in self._lock_owners}, set()
        for file in list(self._files.values()):
            if file.lock_path in paths:
                file.fail_writes(error)
        raise error


def load_library(name: str) -> None:
    """Load libfuse, which happens when mfusepy is imported."""
    os.environ["FUSE_LIBRARY_PATH"] = name
    import_module("mfusepy")


def serve(root: str, device: int, cwd: str, credentials: Path) -> None:
    """Answer the requests of a mount until it is gone. `device` is its descriptor. Call `load_library` first."""
    import mfusepy

    operations = WorkspaceFileSystem(root, cwd, credentials, lambda: int(mfusepy.fuse_get_context()[2]))
    options = dict.fromkeys(("entry_timeout", "attr_timeout", "negative_timeout"), 0)
    if mfusepy.fuse_version_minor >= 12:  # Earlier versions have no limit.
        options["max_threads"] = MAX_THREADS
    mfusepy.FUSE(operations, f"/dev/fd/{device}", raw_fi=True, foreground=True, **options)
