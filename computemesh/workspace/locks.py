"""Byte-range locks with the semantics of fcntl(2)."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, replace

from computemesh.protocol.workspace import Lock, LockType


@dataclass(frozen=True, slots=True)
class _Range:
    holder: Hashable
    owner: int
    exclusive: bool
    start: int
    end: int


class LockTable:
    """The locks of one workspace. A *holder* is one mount, and an *owner* is a process or an open file in it."""

    def __init__(self) -> None:
        self._by_path: dict[bytes, list[_Range]] = {}

    def apply(self, holder: Hashable, lock: Lock) -> bool:
        """Replace the owner's locks in the range of `lock`. Return False, and change nothing, if it conflicts."""
        exclusive, kept = lock.type is LockType.EXCLUSIVE, []
        for held in self._by_path.get(lock.path, ()):
            if held.end <= lock.start or lock.end <= held.start:
                kept.append(held)
            elif (held.holder, held.owner) == (holder, lock.owner):
                parts = replace(held, end=lock.start), replace(held, start=lock.end)
                kept += [part for part in parts if part.start < part.end]
            elif lock.type is not LockType.UNLOCKED and (exclusive or held.exclusive):
                return False
            else:
                kept.append(held)
        if lock.type is not LockType.UNLOCKED:
            kept.append(_Range(holder, lock.owner, exclusive, lock.start, lock.end))
        if not lock.test:
            self._store(lock.path, kept)
        return True

    def release(self, holder: Hashable) -> None:
        """Remove all locks of a holder."""
        for path, ranges in list(self._by_path.items()):
            self._store(path, [held for held in ranges if held.holder != holder])

    def _store(self, path: bytes, ranges: list[_Range]) -> None:
        self._by_path[path] = ranges
        if not ranges:
            del self._by_path[path]
