"""Applies the requests of nodes to the client's files. Requests are untrusted."""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import stat
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from computemesh.kernel.workspace.rules import IGNORE_FILE, ExportRules, has_marker
from computemesh.models.workspace import is_inside
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Attributes, Response

PARTIAL_PREFIX = ".computemesh-partial-"
MAX_INLINE_SIZE = 2**17
"""Bytes. A file up to this size is sent when it is opened, which saves a round trip."""
TIMESTAMP_RESOLUTION = 2 * 10**9
"""Nanoseconds. A file that was changed more recently could change again and keep its timestamps."""
MAX_REMEMBERED_RESPONSES = 10_000
_FS_IOC_GETVERSION = 0x80087601


def _fail(number: int) -> NoReturn:
    raise OSError(number, os.strerror(number))


def _describe(status: os.stat_result) -> Attributes:
    return Attributes(status.st_mode, status.st_size, status.st_ino, status.st_mtime_ns, status.st_ctime_ns)


def _describe_open(descriptor: int) -> Attributes:
    status, generation = os.fstat(descriptor), 0
    if sys.platform == "linux":
        with suppress(OSError):  # Not all file systems have generation numbers.
            generation = int.from_bytes(fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(8))[:4], sys.byteorder)
    return replace(_describe(status), inode=status.st_ino ^ generation << 32)


def _get_ignore_version(export: ExportRules) -> Attributes | None:
    with suppress(OSError):
        return _describe(Path(export.path, IGNORE_FILE).stat())
    return None


def _raise(error: OSError) -> NoReturn:
    raise error


def is_partial(path: str) -> bool:
    """Return whether a file is the unpublished replacement of another one."""
    return path.rpartition("/")[2].startswith(PARTIAL_PREFIX)


def is_cacheable(descriptor: int, ctime: int) -> bool:
    """Return whether any later change of an open file will also change its `ctime`, which is in nanoseconds."""
    if time.time_ns() - ctime < TIMESTAMP_RESOLUTION or not hasattr(fcntl, "F_SETLEASE"):
        return False
    # A process that has mapped the file can change it without a new timestamp. A read lease proves that none has.
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError:
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


class FileServer:
    """Serves the directories that `exports` describe. Thread-safe.

    The process must ignore SIGIO, which the kernel sends if another process opens a file during `is_cacheable`.
    """

    def __init__(self, exports: Sequence[ExportRules]) -> None:
        self._exports = list(exports)
        self._ignore_files = [_get_ignore_version(export) for export in exports]
        # Held from the check of a path until its use, so that a concurrent rename cannot redirect it.
        self._namespace_lock = threading.Lock()
        self._change_lock = threading.Lock()
        self._responses: dict[bytes, Response] = {}
        self._partials: set[str] = set()
        self._created_sources: dict[str, Attributes] = {}
        """The source files that nodes have written. They may change them again until the user does."""

    def handle(self, request: messages.Request) -> Response:
        """Return the response to a request."""
        if isinstance(request.operation, messages.Query):
            return self._apply(request.operation)
        if not isinstance(request.operation, messages.Change):
            return Response.from_errno(errno.ENOSYS)
        with self._change_lock:
            if request.id not in self._responses:
                self._responses[request.id] = response = self._apply(request.operation)
                if not response.error:
                    self._record_source(request.operation)
                if len(self._responses) > MAX_REMEMBERED_RESPONSES:
                    del self._responses[next(iter(self._responses))]
            return self._responses[request.id]

    def _record_source(self, change: messages.Change) -> None:
        path = os.fsdecode(change.target if isinstance(change, messages.Rename) else change.path)
        if self.find_export(path).is_protected(path):
            with suppress(OSError):
                self._created_sources[path] = _describe(os.lstat(path))

    def _is_created(self, path: str) -> bool:
        return self._created_sources.get(path) == _describe(os.lstat(path))

    def remove_partials(self) -> None:
        """Remove the partial files of the attempts that did not finish."""
        with self._change_lock:
            for path in self._partials:
                with suppress(OSError):
                    Path(path).unlink()

    def _apply(self, operation: messages.Query | messages.Change) -> Response:
        path = os.fsdecode(operation.path)
        try:
            match operation:
                case messages.Exists():
                    return Response() if os.path.lexists(path) else Response.from_errno(errno.ENOENT)
                case messages.OpenForReading():
                    return self._open_for_reading(path, operation.version)
                case messages.Read():
                    with self.open(path, os.O_RDONLY, operation.inode) as descriptor:
                        size = min(operation.size, messages.BLOCK_SIZE)
                        return Response(data=os.pread(descriptor, size, operation.offset))
                case messages.Write():
                    return self._write(path, operation)
                case messages.OpenForWriting():
                    create = 0 if operation.mode is None else os.O_CREAT | (os.O_EXCL if operation.exclusive else 0)
                    with self.open(path, os.O_WRONLY | create, mode=operation.mode or 0) as descriptor:
                        return Response(attributes=_describe_open(descriptor))
            with self._namespace_lock:
                return self._apply_to_name(path, operation) or Response()
        except OSError as error:
            return Response.from_errno(error.errno)
        except (ValueError, OverflowError):  # such as a null byte in a path, or a huge offset
            return Response.from_errno(errno.EINVAL)

    def _apply_to_name(self, path: str, operation: messages.Query | messages.Change) -> Response | None:
        if isinstance(operation, messages.Change):
            self._check_writable(path, is_directory=isinstance(operation, messages.MakeDirectory))
        else:
            self._check_visible(path)
        match operation:
            case messages.Stat():
                return Response(attributes=_describe(os.lstat(path)))
            case messages.ReadLink():
                return Response(data=os.fsencode(_read_link(Path(path))))
            case messages.ListDirectory():
                return self._list(path, operation.after)
            case messages.CreateReplacement():
                return self._create_replacement(path, operation.mode)
            case messages.Publish():
                self._publish(path, os.fsdecode(operation.partial))
            case messages.SetAttributes():
                _set_attributes(path, operation)
            case messages.MakeDirectory():
                Path(path).mkdir(operation.mode & 0o777)
            case messages.Remove(directory=True):
                _remove_directory(Path(path))
            case messages.Remove():
                Path(path).unlink()
                self._partials.discard(path)
            case messages.Rename():
                self._rename(path, os.fsdecode(operation.target))
            case messages.Link():
                self._link(path, os.fsdecode(operation.target))
        return None

    # Access checks

    def find_export(self, path: str) -> ExportRules:
        """Return the shared directory that contains a normalized path. Raise `PermissionError` if there is none."""
        if os.path.normpath(path) == path:
            for index, export in enumerate(self._exports):
                if is_inside(path, (export.path,)):
                    if (version := _get_ignore_version(export)) != self._ignore_files[index]:
                        try:
                            self._exports[index] = export.reload()
                        except (OSError, ValueError):  # Nothing is visible until the user corrects the file.
                            _fail(errno.EACCES)
                        self._ignore_files[index] = version
                    return self._exports[index]
        _fail(errno.EACCES)

    def _check_visible(self, path: str, is_directory: bool = False) -> ExportRules:
        """Raise `OSError` unless nodes may see `path`. Nodes resolve symbolic links, so no parent may be one."""
        export = self.find_export(path)
        current = export.path
        for name in path[len(current) :].split("/")[1:]:
            current = f"{current}/{name}"
            is_last = len(current) == len(path)
            try:
                mode = os.lstat(current).st_mode
            except FileNotFoundError:
                if not is_last:
                    raise
                mode = stat.S_IFDIR if is_directory else stat.S_IFREG
            if is_hidden(export, current, mode) or (stat.S_ISLNK(mode) and not is_last):
                _fail(errno.EACCES)
            # On the node, a link that leaves the workspace would look like a missing file.
            if stat.S_ISLNK(mode) and not is_inside(os.path.realpath(path), (item.path for item in self._exports)):
                _fail(errno.EACCES)
        return export

    def _check_writable(self, path: str, is_directory: bool = False) -> None:
        export = self._check_visible(path, is_directory)
        if not export.writable:
            _fail(errno.EROFS)
        if path == export.path:
            _fail(errno.EACCES)
        if not self.may_change(export, path):
            _fail(errno.EACCES)

    def may_change(self, export: ExportRules, path: str) -> bool:
        """Return whether nodes may change a visible path."""
        is_source = export.is_protected(path) and Path(path).is_file() and not self._is_created(path)
        return export.writable and not is_source

    @contextmanager
    def open(self, path: str, flags: int, inode: int | None = None, mode: int = 0) -> Iterator[int]:
        """Open a file that nodes may use, and yield its descriptor. With `inode`, it must still be that file."""
        with self._namespace_lock:
            try:
                (self._check_writable if flags & os.O_WRONLY else self._check_visible)(path)
                descriptor = os.open(path, flags | os.O_NOFOLLOW, mode & 0o777)
            except FileNotFoundError:
                _fail(errno.ENOENT if inode is None else errno.ESTALE)
        try:
            if inode not in (None, _describe_open(descriptor).inode):
                _fail(errno.ESTALE)
            yield descriptor
        finally:
            os.close(descriptor)

    # Operations

    def _open_for_reading(self, path: str, cached: Attributes | None) -> Response:
        with self.open(path, os.O_RDONLY) as descriptor:
            attributes = _describe_open(descriptor)
            inline = attributes.size <= MAX_INLINE_SIZE and attributes != cached
            data = os.pread(descriptor, attributes.size, 0) if inline else b""
            return Response(attributes=attributes, data=data, cacheable=is_cacheable(descriptor, attributes.ctime))

    def _write(self, path: str, write: messages.Write) -> Response:
        with self.open(path, os.O_WRONLY | (os.O_APPEND if write.offset is None else 0), write.inode) as descriptor:
            os.lseek(descriptor, write.offset or 0, os.SEEK_SET)
            remaining = memoryview(write.data)
            while remaining:  # A short write precedes the error of a full disk.
                remaining = remaining[os.write(descriptor, remaining) :]
        return Response()

    def _list(self, path: str, after: bytes) -> Response:
        if Path(path).is_symlink():
            _fail(errno.ENOTDIR)
        export = self.find_export(path)
        entries: list[tuple[bytes, int]] = []
        for name in sorted(name for name in os.listdir(os.fsencode(path)) if name > after):  # noqa: PTH208 - bytes
            child = f"{path}/{os.fsdecode(name)}"
            with suppress(FileNotFoundError):
                mode = os.lstat(child).st_mode
                if not is_partial(child) and not is_hidden(export, child, mode):
                    entries.append((name, stat.S_IFMT(mode)))
            if len(entries) == messages.MAX_LISTED_ENTRIES:
                break
        return Response(entries=tuple(entries))

    def _create_replacement(self, path: str, mode: int) -> Response:
        existing = None
        with suppress(FileNotFoundError):
            os.close(os.open(path, os.O_WRONLY | os.O_NOFOLLOW))  # Fails like a local write, as for a read-only file.
            existing = os.lstat(path).st_mode
        partial = Path(path).with_name(PARTIAL_PREFIX + secrets.token_hex(8))
        partial.touch(mode & 0o777 | 0o600, exist_ok=False)  # Each write opens the file again.
        self._partials.add(str(partial))
        if existing is not None:
            partial.chmod(existing & 0o777)
        with partial.open("ab") as file:
            return Response(attributes=_describe_open(file.fileno()), data=os.fsencode(partial))

    def _publish(self, path: str, partial: str) -> None:
        if not is_partial(partial):
            _fail(errno.EINVAL)
        self._rename(partial, path)
        self._partials.discard(partial)

    def _link(self, path: str, target: str) -> None:
        self._check_writable(target)
        # A second name would let nodes change a source file after the user has edited it.
        is_source = any(self.find_export(name).is_protected(name) for name in (path, target))
        if is_source or not stat.S_ISREG(os.lstat(path).st_mode):
            _fail(errno.EPERM)
        os.link(path, target)

    def _rename(self, path: str, target: str) -> None:
        self._check_writable(path)
        status = os.lstat(path)
        is_directory = stat.S_ISDIR(status.st_mode)
        self._check_writable(target, is_directory)
        if not is_directory and status.st_nlink > 1 and self.find_export(target).is_protected(target):
            _fail(errno.EPERM)  # See `_link`.
        # Under its new name, a directory could expose hidden files or make room for a different source file.
        for parent, directories, files in os.walk(path, onerror=_raise) if is_directory else ():
            for name in (*directories, *files):
                self._check_writable(f"{parent}/{name}")
        Path(path).replace(target)


def is_hidden(export: ExportRules, path: str, mode: int) -> bool:
    """Return whether nodes must not see a path with this file type. Its parents are not considered."""
    if stat.S_ISDIR(mode):
        return export.is_excluded(path, True) or has_marker(path)
    is_special = not (stat.S_ISREG(mode) or stat.S_ISLNK(mode))
    return is_special or (not is_partial(path) and export.is_excluded(path, False))


def _read_link(link: Path) -> Path:
    """Return a link's target. Resolve it if it passes through other links, which a node may not have."""
    target, resolved = link.readlink(), Path(os.path.realpath(link))
    return target if os.path.normpath(link.parent / target) == str(resolved) else resolved


def _set_attributes(path: str, change: messages.SetAttributes) -> None:
    if Path(path).is_symlink():
        _fail(errno.EPERM)
    if change.size is not None:
        os.truncate(path, change.size)
    if change.mode is not None:
        Path(path).chmod(change.mode & 0o777)
    if change.mtime is not None:
        os.utime(path, ns=(change.mtime, change.mtime))


def _remove_directory(directory: Path) -> None:
    # Nodes do not see the partial files that lost attempts have left.
    if not directory.is_symlink() and all(is_partial(entry.name) for entry in directory.iterdir()):
        for entry in directory.iterdir():
            entry.unlink()
    directory.rmdir()
