"""Snapshots of a shared directory, and the changes that tasks make to their copies of it.

Paths are relative to the directory, and use forward slashes. Sizes are in bytes.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec
from msgspec.structs import replace

Blocks = tuple[str, ...]
"""The SHA-256 digests of consecutive parts of some data."""
MAX_VALUE_BLOCKS = 64
"""The size limit of a serialized snapshot or list of changes, which its reader holds in memory."""


class EntryKind(StrEnum):
    """The type of a path in a snapshot."""

    FILE = "file"
    DIRECTORY = "directory"
    LINK = "link"  # A symbolic link within the directory.
    OMITTED = "omitted"  # A file above the size limit, an unreadable file, or a link to another directory.
    UNLISTED = "unlisted"  # A directory that is unreadable or has too many entries.
    HIDDEN = "hidden"  # An excluded path.


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One path. `mtime` is in nanoseconds since the epoch."""

    kind: EntryKind
    mode: int = 0
    size: int = 0
    mtime: int = 0
    blocks: Blocks = ()
    target: bytes = b""
    """The relative target of a link, or ``/`` for an omitted link."""


class Snapshot(msgspec.Struct, frozen=True):
    """The contents of a directory. `room` is the size that further files may have in total."""

    entries: dict[bytes, Entry]
    room: int


class FileChange(msgspec.Struct, frozen=True, array_like=True):
    """A task's change of one path."""

    path: bytes
    entry: Entry | None
    """None if the task has removed the path."""
    previous: Entry | None = None
    """The version that the task has started from."""
    append: bool = False
    """Whether `entry` describes only the data that the task has appended."""


class CommitResult(msgspec.Struct, frozen=True):
    """The outcome of applying a list of changes."""

    processed: int
    """The number of changes that were applied or rejected."""
    rejected: dict[bytes, str]
    """The reason for each path that cannot be changed."""
    error: str = ""
    """Why the remaining changes were not processed, such as a full disk. They can be sent again."""


def order_changes(changes: Sequence[FileChange]) -> list[FileChange]:
    """Put removals as late as possible, so that a moved file is never lost if its new copy cannot be written.

    Examples
    --------
    >>> changes = [FileChange(b"old", None), FileChange(b"new", Entry(EntryKind.FILE))]
    >>> [change.path for change in order_changes(changes)]
    [b'new', b'old']
    """
    removals = sorted((item for item in changes if item.entry is None), key=lambda item: item.path, reverse=True)
    removed = {change.path for change in removals}
    first: list[FileChange] = []
    last: list[FileChange] = []
    for change in changes:
        if change.entry is not None:
            # A file that replaces a directory, or the reverse, must follow the removal.
            prefixes = itertools.accumulate(change.path.split(b"/"), lambda parent, name: parent + b"/" + name)
            (first if removed.isdisjoint(prefixes) else last).append(change)
    return [*first, *removals, *last]


def apply_changes(snapshot: Snapshot, changes: Iterable[FileChange]) -> Snapshot:
    """Return the snapshot after the changes. A file that does not fit into its room is omitted.

    Examples
    --------
    >>> change = FileChange(b"out.csv", Entry(EntryKind.FILE, size=20))
    >>> [apply_changes(Snapshot({}, room), [change]).entries[b"out.csv"].kind.value for room in (20, 19)]
    ['file', 'omitted']
    """
    entries, room = dict(snapshot.entries), snapshot.room
    for change in changes:
        old, new = entries.pop(change.path, None), change.entry
        if old is not None and old.kind is EntryKind.FILE:
            room += old.size
        if new is None:
            continue
        if change.append and old is not None:
            new = replace(old, size=old.size + new.size, mtime=new.mtime, blocks=old.blocks + new.blocks)
        if new.kind is EntryKind.OMITTED or new.size > room:
            new = replace(new, kind=EntryKind.OMITTED, blocks=())
        else:
            room -= new.size
        entries[change.path] = new
    return Snapshot(entries, room)


def list_blocks(entries: Iterable[Entry | None]) -> set[str]:
    """Return the digests that the entries refer to."""
    return {digest for entry in entries if entry is not None for digest in entry.blocks}
