"""Large task inputs that are transferred to each node only once."""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, SupportsIndex, TypeVar

from computemesh.protocol.dask_extensions import SHARED_INPUT_ANNOTATION

if TYPE_CHECKING:
    from distributed import Client, Future

T = TypeVar("T")
MIN_BLOB_SIZE = 1 << 20
"""Buffers of at least this many bytes are uploaded separately and deduplicated."""
MIN_SHARED_SIZE = 50_000
"""Data of at least this many bytes that several tasks share is submitted once, instead of with each task."""


class Blob:
    """A buffer stored as the result of a Dask task. Pickle protocol 5 serializes it without a copy."""

    __slots__ = ("content", "writable")

    def __init__(self, content: bytes | bytearray | memoryview, writable: bool) -> None:
        self.content = content
        self.writable = writable  # whether the original buffer was writable

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        content = pickle.PickleBuffer(self.content) if int(protocol) >= 5 else bytes(self.content)
        return Blob, (content, self.writable)

    def __sizeof__(self) -> int:
        # Dask uses this for memory accounting. The constant is an estimate for the object itself.
        return 100 + memoryview(self.content).nbytes

    def __repr__(self) -> str:
        return f"<Blob: {memoryview(self.content).nbytes} bytes>"

    def private_copy(self) -> bytearray | memoryview:
        """Return a copy or a read-only view, so that tasks cannot see each other's in-place changes."""
        return bytearray(self.content) if self.writable else memoryview(self.content).toreadonly()


def _identity(value: T) -> T:
    return value


def submit_shared(client: Client, data: T, key: str, priority: int = 0) -> Future[T]:
    """Submit `data` as a task. Unlike scattered data, it can be recomputed after its node fails."""
    import dask

    with dask.annotate(mesh={}, **{SHARED_INPUT_ANNOTATION: True}):
        return client.submit(_identity, data, key=key, pure=False, priority=priority)
