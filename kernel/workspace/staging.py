"""The client's part of staging: taking snapshots of a shared directory, and applying the changes of tasks."""

from __future__ import annotations

import errno
import itertools
import os
import secrets
import stat
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from computemesh.kernel.workspace.files import FileServer, is_cacheable, is_hidden, is_partial
from computemesh.kernel.workspace.rules import ExportRules
from computemesh.models.staging import Blocks, CommitResult, Entry, EntryKind, FileChange, Snapshot, list_blocks
from computemesh.models.workspace import is_inside
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Response
from computemesh.storage.content import hash_content
from computemesh.workspace.blocks import BlockClient, read_blocks

MAX_ENTRIES = 20_000
"""The number of paths in a snapshot. Each staged task causes a check of all of them."""
MAX_REMEMBERED_COMMITS = 1000
_REJECTIONS = (
    errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL, errno.EILSEQ, errno.EEXIST, errno.ENOENT, errno.ENOTDIR,
    errno.EISDIR, errno.ENOTEMPTY, errno.ELOOP, errno.ENAMETOOLONG, errno.EFBIG,
)  # fmt: skip
"""The errors that would occur again."""
_PROTECTED = "tasks cannot change hidden paths, read-only files or existing source files"


class Stager:
    """Answers the staging requests of nodes, and passes all others to `files`. Thread-safe.

    All reads and writes go through `files`, so its exclusions and protections apply.

    Parameters
    ----------
    limit
        The total size of the files in a snapshot, in bytes.
    """

    def __init__(self, files: FileServer, store: BlockClient, limit: int) -> None:
        self._files, self._store, self._limit = files, store, limit
        self._lock = threading.Lock()
        self._digests: dict[tuple[int, ...], Blocks] = {}  # By the identity and version of a file.
        self._outputs: set[str] = set()
        self._responses: dict[bytes, Response] = {}

    def handle(self, request: messages.Request) -> Response:
        """Return the response to a request."""
        operation = request.operation
        if not isinstance(operation, messages.TakeSnapshot | messages.Commit):
            return self._files.handle(request)
        root = os.fsdecode(operation.path)
        try:
            with self._lock:
                if isinstance(operation, messages.TakeSnapshot):
                    return Response(data=msgspec.msgpack.encode(self._store.save(self.take_snapshot(root))))
                if request.id not in self._responses:
                    result = self.commit(root, self._store.load(operation.changes, list[FileChange]))
                    self._responses[request.id] = Response(data=msgspec.msgpack.encode(self._store.save(result)))
                    if len(self._responses) > MAX_REMEMBERED_COMMITS:
                        del self._responses[next(iter(self._responses))]
                return self._responses[request.id]
        except OSError as error:
            return Response.from_errno(error.errno)
        except ValueError:
            return Response.from_errno(errno.EINVAL)

    # Snapshots

    def take_snapshot(self, root: str) -> Snapshot:
        """Upload the files of the shared directory `root`, as far as they fit into the limit."""
        export = self._files.find_export(root)
        if root != export.path:
            raise OSError(errno.EINVAL, f"{root} is not a shared directory")
        entries, room = self._list(export), self._limit
        known, self._digests = self._digests, {}
        files = [path for path, entry in entries.items() if entry.kind is EntryKind.FILE]
        # The many outputs of a running job must not displace its inputs.
        for path in sorted(files, key=lambda path: (path in self._outputs, entries[path].size)):
            entry, entries[path] = entries[path], replace(entries[path], kind=EntryKind.OMITTED)
            if entry.size <= room:
                with suppress(OSError):
                    entries[path] = self._describe_file(path, entry, known)
                    room -= entry.size
        missing = self._store.find_missing(list_blocks(entries.values()))
        outdated = [path for path in files if not missing.isdisjoint(entries[path].blocks)]
        self._store.upload(self._read_files(outdated, entries))
        return Snapshot({os.fsencode(path[len(root) + 1 :]): entry for path, entry in entries.items()}, max(room, 0))

    def _list(self, export: ExportRules) -> dict[str, Entry]:
        """Describe the paths breadth first, without their contents."""
        entries: dict[str, Entry] = {}
        directories = deque([export.path])
        while directories:
            directory, room = directories.popleft(), MAX_ENTRIES - len(entries)
            children = None
            with suppress(OSError), os.scandir(directory) as listing:
                children = list(itertools.islice(listing, room + 1))
            if children is None or len(children) > room:
                entries[directory] = Entry(EntryKind.UNLISTED)
                continue
            for child in sorted(children, key=lambda child: child.name):
                with suppress(FileNotFoundError):
                    if not is_partial(child.path):
                        entries[child.path] = entry = self._describe(export, child)
                        if entry.kind is EntryKind.DIRECTORY:
                            directories.append(child.path)
        return entries

    def _describe(self, export: ExportRules, child: os.DirEntry[str]) -> Entry:
        status = child.stat(follow_symlinks=False)
        if is_hidden(export, child.path, status.st_mode):
            return Entry(EntryKind.HIDDEN)
        if stat.S_ISDIR(status.st_mode):
            return Entry(EntryKind.DIRECTORY)
        if stat.S_ISLNK(status.st_mode):
            if not is_inside(target := os.path.realpath(child.path), (export.path,)):
                return Entry(EntryKind.OMITTED, target=b"/")
            return Entry(EntryKind.LINK, target=os.fsencode(os.path.relpath(target, Path(child.path).parent)))
        mode = status.st_mode & (0o777 if self._files.may_change(export, child.path) else 0o555)
        return Entry(EntryKind.FILE, mode, status.st_size, status.st_mtime_ns)

    def _describe_file(self, path: str, entry: Entry, known: dict[tuple[int, ...], Blocks]) -> Entry:
        status = os.lstat(path)
        version = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
        if (blocks := known.get(version)) is None:
            with self._files.open(path, os.O_RDONLY) as descriptor:
                is_stable = is_cacheable(descriptor, status.st_ctime_ns)
                blocks = tuple(map(hash_content, read_blocks(descriptor)))
            if not is_stable:
                return replace(entry, blocks=blocks)
        self._digests[version] = blocks
        return replace(entry, blocks=blocks)

    def _read_files(self, paths: Sequence[str], entries: dict[str, Entry]) -> Iterator[bytes]:
        """Yield the blocks of the files. Correct the entry of a file that has changed since it was hashed."""
        for path in paths:
            digests = []
            try:
                with self._files.open(path, os.O_RDONLY) as descriptor:
                    for block in read_blocks(descriptor):
                        digests.append(hash_content(block))
                        yield block
                entries[path] = replace(entries[path], blocks=tuple(digests))
            except OSError:
                entries[path] = replace(entries[path], kind=EntryKind.OMITTED, blocks=())

    # Changes

    def commit(self, root: str, changes: Sequence[FileChange]) -> CommitResult:
        """Apply changes to the directory `root` in order, until one fails for a reason that can pass."""
        rejected: dict[bytes, str] = {}
        for index, change in enumerate(changes):
            path = f"{root}/{os.fsdecode(change.path)}"
            if rejected and change.entry is None:  # The rejected file may be this one under a new name.
                rejected[change.path] = "it was not removed, because another change has failed"
                continue
            try:
                self._files.find_export(path)
                if change.entry is not None:
                    self._create_parents(root, change.path)
                self._apply(path, change)
            except OSError as error:
                if error.errno not in _REJECTIONS:
                    return CommitResult(index, rejected, error.strerror or str(error))
                rejected[change.path] = _PROTECTED if error.errno == errno.EACCES else os.strerror(error.errno or 0)
            self._outputs.add(path)
        return CommitResult(len(changes), rejected)

    def _create_parents(self, root: str, name: bytes) -> None:
        """Create the directories that the user has removed since the task started."""
        path = os.fsencode(root)
        for part in name.split(b"/")[:-1]:
            if not os.path.lexists(path := path + b"/" + part):
                self._call(messages.MakeDirectory(path, 0o777))

    def _apply(self, path: str, change: FileChange) -> None:
        name, entry, current = os.fsencode(path), change.entry, None
        with suppress(FileNotFoundError):
            current = self._call(messages.Stat(name)).attributes
        is_file = current is not None and stat.S_ISREG(current.mode)
        is_expected = current is None or _is_same_version(change.previous, current)
        if entry is None:
            if is_file and not is_expected:
                print(f"Keeping {path}, which has changed while a task removed its copy.", file=sys.stderr)
            elif current is not None:
                self._call(messages.Remove(name, directory=stat.S_ISDIR(current.mode)))
        elif entry.kind is EntryKind.DIRECTORY:
            if current is None or not stat.S_ISDIR(current.mode):
                self._call(messages.MakeDirectory(name, 0o777))
        elif entry.kind is not EntryKind.FILE:
            raise PermissionError(errno.EPERM, "Tasks can create only files and directories")
        elif change.append:
            self._append(name, entry)
        elif is_expected or not is_file:
            self._replace(name, entry)
        elif not self._has_contents(path, entry):
            # A leading dot keeps the copy out of the patterns that select the outputs.
            backup = Path(path).with_name(f".{Path(path).name[:200]}.conflict-{secrets.token_hex(4)}")
            self._replace(name, entry, os.fsencode(backup))
            print(
                f"A task replaced {path}, which had changed meanwhile. The other version is {backup}.", file=sys.stderr
            )

    def _has_contents(self, path: str, entry: Entry) -> bool:
        with self._files.open(path, os.O_RDONLY) as descriptor:
            return tuple(map(hash_content, read_blocks(descriptor))) == entry.blocks

    def _append(self, name: bytes, entry: Entry) -> None:
        opened = self._call(messages.OpenForWriting(name, entry.mode))
        try:
            self._write(name, opened, entry.blocks, append=True)
        except OSError:
            with suppress(OSError):  # The change may be sent again.
                self._call(messages.SetAttributes(name, size=opened.get_attributes().size))
            raise
        with suppress(OSError):
            self._call(messages.SetAttributes(name, mtime=entry.mtime))

    def _replace(self, name: bytes, entry: Entry, backup: bytes = b"") -> None:
        created = self._call(messages.CreateReplacement(name, entry.mode))
        try:
            self._write(created.data, created, entry.blocks)
            self._call(messages.SetAttributes(created.data, mode=entry.mode, mtime=entry.mtime))
            if backup:
                self._call(messages.Rename(name, backup))
            self._call(messages.Publish(name, created.data))
        except OSError:
            with suppress(OSError):
                self._call(messages.Remove(created.data))
            raise

    def _write(self, name: bytes, opened: Response, blocks: Blocks, append: bool = False) -> None:
        inode, offset = opened.get_attributes().inode, 0
        for block in self._store.download(blocks):
            self._call(messages.Write(name, inode, None if append else offset, block))
            offset += len(block)

    def _call(self, operation: messages.Query | messages.Change) -> Response:
        return self._files.handle(messages.Request(os.urandom(16), operation)).check()


def _is_same_version(entry: Entry | None, attributes: messages.Attributes) -> bool:
    return entry is not None and (entry.size, entry.mtime) == (attributes.size, attributes.mtime)
