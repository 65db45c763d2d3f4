"""The scheduler's client for the driver's storage, which `computemesh.protocol.cluster_storage` describes."""

from __future__ import annotations

import asyncio
import pickle
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from distributed.protocol.pickle import dumps

from computemesh.exceptions import RequestRejectedError
from computemesh.models.staging import Blocks
from computemesh.protocol import cluster_storage as messages
from computemesh.protocol.cluster_storage import BLOCK_SIZE, EndReason, StorageRequest, StorageResponse, StoredEntry
from computemesh.storage.content import hash_content

REQUEST_TIMEOUT = 30.0  # seconds
RETRY_INTERVAL = 0.5  # seconds
WINDOW = 4
"""Blocks that an upload has in flight."""
_UNREACHABLE = StorageResponse(error="The driver is not reachable.", status=503)


def is_temporary(error: RequestRejectedError) -> bool:
    """Return whether an upload and its `StorageClient.write` can succeed if they are repeated."""
    return error.status in (409, 503)


class StorageClient:
    """Methods raise `RequestRejectedError`. Reads wait while the driver or its storage is unavailable."""

    def __init__(self) -> None:
        self._send: Callable[[StorageRequest], None] | None = None
        self._pending: dict[str, asyncio.Future[StorageResponse]] = {}

    def connect(self, send: Callable[[StorageRequest], None] | None) -> None:
        """Use a new connection to the driver, or none. Pending requests fail."""
        self._send = send
        for request in list(self._pending):
            self.handle_response(msgspec.structs.replace(_UNREACHABLE, id=request))

    def handle_response(self, response: StorageResponse) -> None:
        """Complete a request."""
        if (future := self._pending.pop(response.id, None)) is not None and not future.done():
            future.set_result(response)

    async def upload(self, blocks: Iterable[bytes], stored: Container[str] = ()) -> Blocks:
        """Send the blocks whose digests are not in `stored`, and return all digests. The next `write` must use them."""
        digests, requests = [], deque[asyncio.Task[StorageResponse]]()
        try:
            for block in blocks:
                digests.append(hash_content(block))
                if digests[-1] not in stored:
                    requests.append(asyncio.create_task(self._call(messages.WriteBlock(block))))
                await (requests.popleft() if len(requests) >= WINDOW else asyncio.sleep(0))
            while requests:
                await requests.popleft()
        finally:
            await asyncio.gather(*requests, return_exceptions=True)
        return tuple(digests)

    async def write(self, entries: Mapping[str, StoredEntry], deleted: Mapping[str, EndReason]) -> None:
        """Change entries in one transaction."""
        await self._call(messages.WriteEntries(dict(entries), dict(deleted)))

    async def download(self, blocks: Blocks) -> AsyncIterator[bytes]:
        """Yield the verified blocks in order."""
        for digest in blocks:
            data = (await self._read(messages.ReadBlock(digest))).data
            if hash_content(data) != digest:
                raise RequestRejectedError(f"The stored block {digest[:12]} is damaged.")
            yield data

    async def read(self, blocks: Blocks) -> bytearray:
        """Return the concatenated blocks."""
        data = bytearray()
        async for block in self.download(blocks):
            data += block
        return data

    async def list_entries(self) -> dict[str, StoredEntry]:
        """Return all entries of this cluster."""
        entries: dict[str, StoredEntry] = {}
        while page := (await self._read(messages.ListEntries(next(reversed(entries), None)))).entries:
            entries |= page
        return entries

    async def _read(self, operation: messages.StorageOperation) -> StorageResponse:
        while True:
            try:
                return await self._call(operation)
            except RequestRejectedError as error:
                if not is_temporary(error):
                    raise
            await asyncio.sleep(RETRY_INTERVAL)

    async def _call(self, operation: messages.StorageOperation) -> StorageResponse:
        request, response = StorageRequest(id=secrets.token_hex(8), operation=operation), _UNREACHABLE
        if self._send is not None:
            future = self._pending[request.id] = asyncio.get_running_loop().create_future()
            self._send(request)
            try:
                if (await asyncio.wait([future], timeout=REQUEST_TIMEOUT))[0]:
                    response = future.result()
            finally:
                self._pending.pop(request.id, None)
        if response.error:
            raise RequestRejectedError(response.error, response.status)
        return response


def serialize(value: object) -> list[memoryview]:
    """Pickle a value for `split_frames`. Large buffers get their own frames, so that equal ones share blocks."""
    buffers: list[pickle.PickleBuffer] = []
    data = dumps(value, buffer_callback=buffers.append, protocol=5)
    frames = [memoryview(data), *(buffer.raw() for buffer in buffers)]
    sizes = msgspec.msgpack.encode([frame.nbytes for frame in frames])
    head = b"".join([len(sizes).to_bytes(8), sizes, *(frame for frame in frames if frame.nbytes < BLOCK_SIZE)])
    return [memoryview(head), *(frame for frame in frames if frame.nbytes >= BLOCK_SIZE)]


def split_frames(frames: Iterable[memoryview]) -> Iterator[bytes]:
    """Yield the blocks of each frame."""
    return (bytes(frame[start : start + BLOCK_SIZE]) for frame in frames for start in range(0, len(frame), BLOCK_SIZE))


def deserialize(data: bytearray) -> Any:
    """Return the value of the concatenated result of `serialize`."""
    view = memoryview(data)
    offset = 8 + int.from_bytes(view[:8])
    sizes = msgspec.msgpack.decode(view[8:offset], type=list[int])
    frames = [view] * len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: sizes[index] >= BLOCK_SIZE):
        frames[index], offset = view[offset : offset + sizes[index]], offset + sizes[index]
    return pickle.loads(frames[0], buffers=map(bytearray, frames[1:]))  # noqa: S301 - written by this user's scheduler
