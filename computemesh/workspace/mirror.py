"""A node's copy of a shared directory, for the tasks that cannot use a mount. This module does not import Dask."""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import shutil
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from computemesh.exceptions import WorkspaceError
from computemesh.models.staging import (
    Blocks,
    CommitResult,
    Entry,
    EntryKind,
    FileChange,
    Snapshot,
    list_blocks,
    order_changes,
)
from computemesh.models.workspace import AccessMode, DirectoryAccess, WorkspaceAccess, is_inside
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import BLOCK_SIZE
from computemesh.storage.content import hash_content
from computemesh.utils.directories import remove_tree
from computemesh.workspace.blocks import BlockClient
from computemesh.workspace.connection import WorkspaceClient, explain_error

T = TypeVar("T")
MIRROR_SUFFIX = ".staged-workspace"
"""Ends the name of a mirror's directory. Its subdirectory ``files`` repeats the client's absolute paths."""
_lstat = os.lstat  # The path guard replaces this function.
_SAVED_TYPES = (stat.S_IFREG, stat.S_IFDIR)
_DIRECTORIES = (EntryKind.DIRECTORY, EntryKind.UNLISTED)


class _Version(NamedTuple):
    """The state of a local path. Any change of a file changes it."""

    mode: int
    inode: int = 0
    size: int = 0
    mtime: int = 0
    ctime: int = 0


class _Copy(NamedTuple):
    """A local path and its state on the client. `is_exact` is False if the two may differ."""

    entry: Entry
    version: _Version
    is_exact: bool = True
    digest: bytes = b""
    """The hash of a local file's contents."""


def _get_version(status: os.stat_result) -> _Version:
    if stat.S_ISDIR(status.st_mode):
        return _Version(stat.S_IFDIR)
    return _Version(status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def _create_trees(access: WorkspaceAccess, directory: DirectoryAccess) -> Path:
    """Return a new directory with the read-only tree ``files`` and the future copy ``spare``."""
    parent = Path(tempfile.mkdtemp(prefix=".")).resolve()
    for tree in ("files", "spare"):
        Path(f"{parent}/{tree}{access.cwd}").mkdir(parents=True)
    for path in (parent / "files", *(parent / "files").rglob("*")):
        path.chmod(0o555)
    for other in access.directories:
        if other != directory and other.mode is not AccessMode.NONE:
            link = Path(f"{parent}/spare{other.path}")
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(other.path)
    return parent.rename(f"{parent}{MIRROR_SUFFIX}")  # With this name, the path guard refuses the calls above.


class Mirror:
    """One process's copy of `directory`. Thread-safe. Methods raise `WorkspaceError`.

    The copy is visible only from `stage` until the last task has ended. An empty, read-only tree takes its place in
    between, so that a task never reads outdated files. Tasks that use no files need no connection to the client.

    Parameters
    ----------
    get_credentials
        Returns the directory of the node's cluster credentials. A worker has none yet when it enters the mirror.
    """

    def __init__(
        self, access: WorkspaceAccess, directory: DirectoryAccess, get_credentials: Callable[[], Path]
    ) -> None:
        self.directory, self._node, self._get_credentials = directory, access.node, get_credentials
        self.cwd = access.cwd
        parent = _create_trees(access, directory)
        self._base, self._spare = parent / "files", parent / "spare"
        self._lock = threading.RLock()
        self._transferring_thread: int | None = None
        self._tasks: list[int] = []  # Thread IDs.
        self._is_job = False
        self._manifest: Blocks = ()
        self._snapshot = Snapshot({}, 0)
        self._copies: dict[bytes, _Copy] = {}
        self._appends: dict[bytes, bool] = {}  # Whether all opens of a file for writing were in append mode.
        self._left_open: set[bytes] = set()  # The files that finished tasks have left open, such as logs.
        self._overlay: set[bytes] = set()  # The paths that come from uploads.
        self._bypassed: set[bytes] = set()  # The files that a task has written by their absolute paths.
        self.is_staged = False
        self.staged_by: int | None = None
        """The thread whose access has made the copy visible, if that is the main thread of a task."""

    @cached_property
    def _store(self) -> BlockClient:
        return BlockClient(self._get_credentials())

    @cached_property
    def _client(self) -> WorkspaceClient:
        return WorkspaceClient(self._get_credentials())

    @property
    def in_task(self) -> bool:
        """Whether a task is running."""
        return bool(self._tasks)

    @property
    def is_transferring(self) -> bool:
        """Whether the calling thread is doing this object's own file access."""
        return self._transferring_thread == threading.get_ident()

    @property
    def size(self) -> int:
        """The size of the copied files in bytes."""
        return sum(copy.version.size for copy in self._copies.values())

    def locate(self, path: str) -> Path:
        """Return the local path for an absolute path of the client."""
        return Path(f"{self._base}{path}")

    def translate(self, path: str) -> str:
        """Return the client's path for a local one, or an empty string if that is not part of this mirror."""
        base = str(self._base)
        return (path[len(base) :] or "/") if is_inside(path, (base,)) else ""

    def correct_cwd(self, cwd: str) -> str:
        """Return the visible path of a working directory that another thread may be exchanging at this moment."""
        parent, separator, rest = cwd.partition(f"{MIRROR_SUFFIX}/")
        return f"{parent}{separator}{self._base.name}/{rest.partition('/')[2]}" if separator else cwd

    def find_unstaged(self, path: str) -> Entry | None:
        """Return the entry of the client's `path` or of a parent, if the mirror lacks its contents."""
        name = self._get_name(path)
        while name not in self._overlay:
            entry = self._snapshot.entries.get(name)
            if entry is not None and entry.kind in (EntryKind.OMITTED, EntryKind.UNLISTED, EntryKind.HIDDEN):
                return entry if self._is_placeholder(name, entry) else None
            if not name:
                return None
            name = name.rpartition(b"/")[0]
        return None

    def record_use(self, path: str, is_write: bool, in_copy: bool) -> bool:
        """Record a use of the client's `path`. Return False if the task has written it in the other location.

        A node with a mount has each file twice: in the copy, and at its absolute path.
        """
        name = self._get_name(path)
        if is_write and not in_copy:
            self._bypassed.add(name)
        return name not in (self._bypassed if in_copy else self._appends)

    def record_write(self, path: str, flags: int) -> None:
        """Record that a task is about to open the client's `path` for writing, with the flags of open(2)."""
        name = self._get_name(path)
        self._appends[name] = self._appends.get(name, True) and bool(flags & os.O_APPEND) and not flags & os.O_TRUNC

    def release_placeholder(self, path: str, remove: bool) -> None:
        """Let a task remove or overwrite the client's `path` if it is an omitted file. `remove` clears the way now."""
        name = self._get_name(path)
        with self._lock, self._transfer("replace"):
            copy = self._copies.get(name)
            is_omitted = copy is not None and copy.entry.kind is EntryKind.OMITTED and copy.entry.mode & stat.S_IWUSR
            if copy is not None and is_omitted and self._is_placeholder(name, copy.entry):
                self._copies[name] = _Copy(copy.entry, copy.version._replace(mode=0), is_exact=False)
                if remove:
                    self._locate_name(name).unlink()

    @contextmanager
    def run_task(self) -> Iterator[None]:
        """Send the changed files to the client after the block, unless it was interrupted."""
        with self._lock:
            if self.is_staged:  # The copy has been visible since an earlier task started.
                self._update(is_shared=True)
            self._tasks.append(thread := threading.get_ident())
        try:
            try:
                yield
            except Exception:
                self.commit()
                raise
            self.commit()
        finally:
            with self._lock:
                self._tasks.remove(thread)
                if not self._tasks:
                    self._find_open_files()
                    if self.is_staged:
                        self._swap()

    def _find_open_files(self) -> None:
        if candidates := self._appends.keys() if self.is_staged else self._left_open:
            with self._transfer("save"):
                paths = _list_open_files()
                self._left_open = {name for name in candidates if str(self._locate_name(name)) in paths}

    @contextmanager
    def overlay(self, source: Path, cwd: str) -> Iterator[None]:
        """Add the contents of `source` to the copy of the client's directory `cwd`. Only their changes are saved."""
        try:
            with self._lock, self._transfer("add uploads to"):
                for path in sorted(source.rglob("*")):
                    local = self._locate_name(name := self._get_name(f"{cwd}/{path.relative_to(source)}"))
                    if path.is_dir() and local.is_dir():
                        continue
                    self._clear(name)
                    if path.is_dir():
                        local.mkdir()
                    else:
                        shutil.copy(path, local)
                    entry = Entry(EntryKind.DIRECTORY if path.is_dir() else EntryKind.FILE)
                    self._copies[name] = _Copy(entry, _get_version(_lstat(local)), is_exact=False)
                    self._overlay.add(name)
            yield
        finally:
            self._overlay.clear()

    def enter(self, is_empty: bool = True) -> None:
        """Make the visible tree the working directory."""
        cwd = self.locate(self.cwd)
        cwd.mkdir(parents=True, exist_ok=True)
        cwd.chmod(0o755)
        os.chdir(cwd)
        if is_empty:
            # Libraries that use files from C then fail, instead of finding none. On macOS, getcwd(3) would fail too.
            cwd.chmod(0 if sys.platform == "linux" else 0o555)

    def stage(self, is_job: bool = False) -> None:
        """Update the copy and make it visible, unless it is. Call this in `run_task`.

        The task of a named job (`is_job`) exchanges its files with the scheduler, so the client may be away.
        """
        with self._lock:
            self._is_job = is_job or (self._is_job and self.is_staged)
            if not self.is_staged:
                # Other threads must not see the copy before it is complete.
                self._update(is_shared=False)
                self._swap()
                self.staged_by = threading.get_ident() if threading.get_ident() in self._tasks else None

    def _swap(self) -> None:
        with self._transfer("stage"):
            try:
                was_inside = bool(self.translate(str(Path.cwd())))
            except OSError:  # The task has removed its working directory.
                was_inside = True
            temporary = self._base.with_name("swap")
            was_staged, self.is_staged, self.staged_by = self.is_staged, False, None
            self._base.rename(temporary)
            self._spare.rename(self._base)
            temporary.rename(self._spare)
            if was_inside:
                self.enter(is_empty=was_staged)
            self.is_staged = not was_staged

    @contextmanager
    def _transfer(self, action: str) -> Iterator[None]:
        previous, self._transferring_thread = self._transferring_thread, threading.get_ident()
        try:
            yield
        except OSError as error:
            raise WorkspaceError(
                f"Node {self._node} cannot {action} the files of {self.directory.path}: {explain_error(error)}."
            ) from None
        finally:
            self._transferring_thread = previous
            self._store.close()  # An open connection would prevent migration.
            self._client.close()

    def _get_name(self, path: str) -> bytes:
        return os.fsencode(path[len(self.directory.path) + 1 :])

    def _locate_name(self, name: bytes) -> Path:
        return Path(f"{self._base if self.is_staged else self._spare}{self.directory.path}", os.fsdecode(name))

    def _clear(self, name: bytes) -> None:
        """Remove a local path before it is replaced, and forget the paths below it."""
        remove_tree(self._locate_name(name))
        self._copies = {key: copy for key, copy in self._copies.items() if not key.startswith(name + b"/")}

    def _is_placeholder(self, name: bytes, entry: Entry) -> bool:
        if entry.kind is not EntryKind.OMITTED:
            return True
        with suppress(OSError):
            return name in self._copies and self._copies[name].version == _get_version(_lstat(self._locate_name(name)))
        return False

    def _scan(self) -> dict[bytes, _Version]:
        """Return the state of each local path. A directory precedes its entries."""
        versions, directories = {}, [b""]
        for directory in directories:
            if (copy := self._copies.get(directory)) is not None and copy.entry.kind is EntryKind.UNLISTED:
                continue
            with suppress(FileNotFoundError), os.scandir(self._locate_name(directory)) as children:
                for child in children:
                    name = (directory + b"/" + os.fsencode(child.name)).removeprefix(b"/")
                    with suppress(FileNotFoundError):
                        if child.name != "__pycache__":
                            versions[name] = version = _get_version(_lstat(child.path))
                            if stat.S_ISDIR(version.mode):
                                directories.append(name)
        return versions

    # From the client to the node

    def _update(self, is_shared: bool) -> None:
        """Make the copy equal to the client's files. With `is_shared`, keep the changes of the running tasks."""

        def update() -> None:
            root = os.fsencode(self.directory.path)
            if self._is_job:
                data = self._store.call(messages.GetJobSnapshot(root))
            else:
                data = self._client.call(messages.TakeSnapshot(root)).data
            if (manifest := msgspec.msgpack.decode(data, type=Blocks)) != self._manifest:
                self._snapshot, self._manifest = self._store.load(manifest, Snapshot), manifest
            wanted = {
                name: entry
                for name, entry in self._snapshot.entries.items()
                if name and entry.kind is not EntryKind.HIDDEN
            }
            self._download(self._remove_outdated(wanted, is_shared))

        with self._transfer("stage"):
            self._repeat_after_restart(update)

    def _repeat_after_restart(self, transfer: Callable[[], T]) -> T:
        """Start a transfer again if a new scheduler lacks its blocks."""
        while True:
            failures = self._store.failed_connections + self._client.failed_connections
            try:
                return transfer()
            except OSError as error:
                has_reconnected = self._store.failed_connections + self._client.failed_connections > failures
                if not has_reconnected or error.errno not in (errno.ENOENT, errno.EDQUOT):
                    raise

    def _remove_outdated(self, wanted: Mapping[bytes, Entry], is_shared: bool) -> dict[bytes, Entry]:
        """Remove the local paths that the client lacks. Return the entries that must be written."""
        local, outdated, unfinished = self._scan(), dict(wanted), cache(_list_open_files)
        if is_shared:
            outdated = {name: entry for name, entry in wanted.items() if name in local or name not in self._copies}
        else:
            self._copies = {name: copy for name, copy in self._copies.items() if name in local}
            self._appends = {name: append for name, append in self._appends.items() if name in self._left_open}
            self._bypassed.clear()
        for name, version in reversed(local.items()):
            copy, entry = self._copies.get(name), wanted.get(name)
            is_changed = copy is None or copy.version != version
            is_current = copy is not None and not is_changed and copy.is_exact and copy.entry == entry
            if (
                is_current
                or name in self._left_open
                or (is_shared and (is_changed or name in self._overlay or str(self._locate_name(name)) in unfinished()))
            ):
                outdated.pop(name, None)
            elif entry is None or (entry.kind in _DIRECTORIES) != stat.S_ISDIR(version.mode):
                path = self._locate_name(name)
                if not (is_shared and stat.S_ISDIR(version.mode) and any(path.iterdir())):
                    remove_tree(path)
                    self._copies.pop(name, None)
        return outdated

    def _download(self, entries: Mapping[bytes, Entry]) -> None:
        names = sorted(entries)
        blocks = self._store.download(digest for name in names for digest in entries[name].blocks)
        for name in names:
            path, entry, digest = self._locate_name(name), entries[name], b""
            path.parent.mkdir(parents=True, exist_ok=True)
            if entry.kind in _DIRECTORIES:
                if entry.kind is EntryKind.UNLISTED:
                    self._clear(name)
                path.mkdir(exist_ok=True)
                path.chmod(0o755 if entry.kind is EntryKind.DIRECTORY else 0)
            else:
                temporary = self._base.with_name("download")
                temporary.unlink(missing_ok=True)
                digest = self._create(temporary, name, entry, itertools.islice(blocks, len(entry.blocks)))
                temporary.replace(path)  # Another task may be reading the previous version.
            self._copies[name] = _Copy(entry, _get_version(_lstat(path)), True, digest)

    def _create(self, path: Path, name: bytes, entry: Entry, blocks: Iterator[bytes]) -> bytes:
        """Create a file or a link. Return the hash of a file with contents."""
        contents = hashlib.sha256()
        if entry.kind is EntryKind.LINK:
            path.symlink_to(os.fsdecode(entry.target))
        elif entry.target and self.directory.mode is not AccessMode.NONE:  # A link to another shared directory.
            path.symlink_to(f"{self.directory.path}/{os.fsdecode(name)}")
        else:
            with path.open("wb") as file:
                for block in blocks:
                    file.write(block)
                    contents.update(block)
            os.utime(path, ns=(entry.mtime, entry.mtime))
            # A library that opens an omitted file from C must not find it missing or empty.
            path.chmod(entry.mode | stat.S_IRUSR if entry.kind is EntryKind.FILE else 0)
        return contents.digest() if entry.kind is EntryKind.FILE else b""

    # From the node to the client

    def commit(self) -> None:
        """Send the changes so far."""
        with self._lock:
            if self.is_staged:
                self._save_changes()
            elif self._left_open:
                self._is_job = True  # A task that only logs must not depend on the client.
                self._save_changes()

    def _save_changes(self) -> None:
        with self._transfer("save"):
            local = self._scan()
            changed = {
                name: version
                for name, version in local.items()
                if name not in self._copies or self._copies[name].version != version
            }
            if changed and len(self._tasks) > 1:
                unfinished = _list_open_files()
                changed = {
                    name: version
                    for name, version in changed.items()
                    if self._appends.get(name) or str(self._locate_name(name)) not in unfinished
                }
            removed = self._copies.keys() - local.keys()
            if not self.is_staged:  # Any other change remains from an interrupted task.
                changed, removed = {name: changed[name] for name in changed.keys() & self._left_open}, set()
            self._check_changes(changed)
            special = [name for name, version in changed.items() if stat.S_IFMT(version.mode) not in _SAVED_TYPES]
            if special:  # One of them can be a moved link, which must then keep its previous name.
                changed, removed = {name: version for name, version in changed.items() if name not in special}, set()
            self._save(changed, removed)
            if special:
                raise self._fail_save(special[0], "tasks can create only files and directories")

    def _save(self, changed: Mapping[bytes, _Version], removed: set[bytes]) -> None:
        copies: dict[bytes, _Copy] = {}

        def send() -> tuple[list[FileChange], bytes]:
            changes = [FileChange(name, None, self._copies[name].entry) for name in removed]
            self._store.upload(self._read_changes(changed, changes, copies))
            changes = order_changes(changes)
            return changes, self._send(changes) if changes else b""

        # The client may have applied a part of the changes of an unnamed task.
        changes, response = self._repeat_after_restart(send) if self._is_job else send()
        if not changes:
            return
        result = self._store.load(msgspec.msgpack.decode(response, type=Blocks), CommitResult)
        if result.error:
            raise self._fail_save(changes[result.processed].path, f"{result.error} on the notebook's machine")
        for change in changes:
            self._copies.pop(change.path, None)
        for name, copy in copies.items():
            self._copies[name] = copy._replace(is_exact=False) if name in result.rejected else copy
        for name, reason in result.rejected.items():
            raise self._fail_save(name, reason)

    def _check_changes(self, changed: Mapping[bytes, _Version]) -> None:
        """Refuse all changes if one of them would replace a file of the client with a placeholder."""
        placeholders = {
            copy.version.inode: (name, copy)
            for name, copy in self._copies.items()
            if copy.entry.kind is EntryKind.OMITTED
        }
        for name, version in changed.items():
            original, copy = placeholders.get(version.inode, (b"", None))
            # A new file can reuse the inode of a released placeholder, but has another timestamp.
            if copy is not None and ((original == name and copy.is_exact) or copy.version.mtime == version.mtime):
                raise self._fail_save(original, "the task has changed or moved it, but had no copy of its contents")

    def _fail_save(self, name: bytes, reason: str) -> WorkspaceError:
        path = f"{self.directory.path}/{os.fsdecode(name)}"
        return WorkspaceError(f"Node {self._node} cannot save {path}: {reason}.")

    def _read_changes(
        self, versions: Mapping[bytes, _Version], changes: list[FileChange], copies: dict[bytes, _Copy]
    ) -> Iterator[bytes]:
        """Yield the new data of the changed paths. Describe each path in `changes`, and its new state in `copies`."""
        for name, version in versions.items():
            path, copy = self._locate_name(name), self._copies.get(name)
            previous = None if copy is None else copy.entry
            if copy is not None and stat.S_ISDIR(copy.version.mode) != stat.S_ISDIR(version.mode):
                changes.append(FileChange(name, None, previous))
            if stat.S_ISDIR(version.mode):
                copies[name] = _Copy(Entry(EntryKind.DIRECTORY), version)
                changes.append(FileChange(name, copies[name].entry))
                continue
            append, start, contents = self._appends.get(name, False), 0, hashlib.sha256()
            if append and copy is not None:
                for block in _read_file(path, 0, copy.version.size):
                    contents.update(block)
                # The task may have removed or truncated the file first.
                append = contents.digest() == copy.digest
                start, contents = (copy.version.size, contents) if append else (0, hashlib.sha256())
            digests, size = [], 0
            for block in _read_file(path, start, version.size):
                digests.append(hash_content(block))
                contents.update(block)
                size += len(block)
                yield block
            entry = Entry(EntryKind.FILE, version.mode & 0o777, size, version.mtime, tuple(digests))
            changes.append(FileChange(name, entry, previous, append))
            copies[name] = _Copy(replace(entry, size=start + size), version, not append, contents.digest())

    def _send(self, changes: list[FileChange]) -> bytes:
        root, blocks = os.fsencode(self.directory.path), self._store.save(changes)
        if self._store.find_missing(list_blocks(change.entry for change in changes)):
            raise OSError(errno.EDQUOT, "Later blocks have displaced earlier ones")
        if self._is_job:
            return self._store.call(messages.CommitJobChanges(root, blocks))
        return self._client.call(messages.Commit(root, blocks)).data


def _read_file(path: Path, start: int, end: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(start)
        while block := file.read(min(BLOCK_SIZE, max(0, end - file.tell()))):
            yield block


def _list_open_files() -> set[str]:
    """Return the files that this process and its descendants may still be writing."""
    import psutil

    paths = set()
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            paths |= {file.path for file in process.open_files() if getattr(file, "mode", "w") != "r"}
    return paths
