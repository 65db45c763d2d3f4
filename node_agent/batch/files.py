"""Transfers the files of batch tasks between the driver and this node."""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import secrets
import stat
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

from computemesh.exceptions import DriverUnreachableError, RequestRejectedError
from computemesh.models.batch import JobFile, JobSpec
from computemesh.net.api_client import DriverClient
from computemesh.net.transfer import CHUNK_SIZE, download_file, upload_file
from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.protocol.codec import from_builtins
from computemesh.sandbox.layers import Sandbox
from computemesh.security.credentials import Identity
from computemesh.utils.concurrency import run_in_daemon_thread
from computemesh.utils.formatting import format_size

T = TypeVar("T")

RETRY_DELAY = 2.0
"""Seconds between requests to an unreachable driver. The end of the lease ends them."""
ROOM_POLL_INTERVAL = 0.5
MAX_UNUSED_SIZE = 10**9
"""Bytes of a job's inputs that are kept although no running task needs them."""


class _TransferCancelledError(Exception):
    """Ends the thread of a transfer whose result is no longer needed."""


class DriverTransfers:
    """Requests to the driver for jobs. They pause while the node is suspended, and obey its bandwidth limit."""

    def __init__(self, get_identity: Callable[[], Identity], resources: ResourceManager) -> None:
        self.get_identity, self._resources = get_identity, resources
        self._lock = threading.Lock()
        self._next_send = 0.0

    async def fetch_spec(self, job: str) -> JobSpec:
        """Return the settings of a job."""
        path = f"/v1/jobs/{job}/spec"
        return from_builtins(
            await self._run(lambda identity, _: DriverClient(identity, rediscover=False).get(path)), JobSpec
        )

    async def download(self, job: str, sha256: str, destination: Path) -> None:
        """Download an input file."""
        await self.download_from(f"/v1/jobs/{job}/files", sha256, destination)

    async def download_from(
        self, collection: str, sha256: str, destination: Path, progress: Callable[[int], None] = lambda size: None
    ) -> None:
        """Download the file ``collection/sha256``. A thread calls `progress` with the bytes received so far."""

        def receive(identity: Identity, pace: Callable[[int], None]) -> None:
            received = 0

            def count(size: int) -> None:
                nonlocal received
                progress(received := received + size)
                pace(size)

            download_file(identity, f"{collection}/{sha256}", sha256, destination, count)

        await self._run(receive)

    async def upload(
        self, job: str, root: Path, directory: str, names: Sequence[str], owner: int | None
    ) -> list[JobFile]:
        """Upload the output files `names` in `directory`. See `open_untrusted` for `root` and `owner`.

        The disk limit applies to their total size. Sparse files and hard links need no room, but the agent reads them.
        """
        files, room = [], self._resources.sandbox.limits.disk
        for name in names:
            files.append(await self._upload_file(job, root, directory, name, owner, room))
            room -= files[-1].size
        return files

    async def _upload_file(
        self, job: str, root: Path, directory: str, name: str, owner: int | None, room: int
    ) -> JobFile:

        def send(identity: Identity, pace: Callable[[int], None]) -> JobFile:
            with open_untrusted(root, f"{directory}/{name}", owner) as file:
                if (size := os.fstat(file.fileno()).st_size) > room:
                    limit = format_size(self._resources.sandbox.limits.disk)
                    raise TaskFailedError(f"With {name}, the outputs exceed the node's disk limit of {limit}.")
                digest = hashlib.sha256()
                while file.tell() < size and (chunk := file.read(CHUNK_SIZE)):
                    pace(0)
                    digest.update(chunk)
                file.seek(0)
                upload_file(identity, f"/v1/jobs/{job}/files/{digest.hexdigest()}", file, size, pace)
            return JobFile(name, digest.hexdigest(), size)

        return await self._run(send)

    async def _run(self, request: Callable[[Identity, Callable[[int], None]], T]) -> T:
        cancelled = threading.Event()

        def pace(size: int) -> None:
            delay = self.reserve_bandwidth(max(size, 0))
            while not cancelled.wait(delay):
                if self._resources.enabled.is_set():
                    return
                delay = 0.1
            raise _TransferCancelledError

        try:
            while True:
                try:
                    return await run_in_daemon_thread(lambda: request(self.get_identity(), pace))
                except DriverUnreachableError:
                    await asyncio.sleep(RETRY_DELAY)
                except RequestRejectedError as error:
                    if error.status != 503:  # An outage of the driver's file store must not fail the task.
                        raise
                    await asyncio.sleep(RETRY_DELAY)
        finally:
            cancelled.set()

    def reserve_bandwidth(self, size: int) -> float:
        """Return the seconds to wait after transferring `size` bytes."""
        if (rate := self._resources.bandwidth.rate) == math.inf:
            return 0.0
        with self._lock:
            now = time.monotonic()
            self._next_send = max(now, self._next_send) + 8 * size / rate
            return self._next_send - now


class InputCache:
    """The input files of one job, in the work directory of `sandbox`. Tasks can only read them.

    `get_caches` returns the caches of all jobs, which share the sandbox's disk limit.
    """

    def __init__(
        self, job: str, sandbox: Sandbox, transfers: DriverTransfers, get_caches: Callable[[], list[InputCache]]
    ) -> None:
        self._job, self.sandbox, self._transfers, self._get_caches = job, sandbox, transfers, get_caches
        self._downloads: dict[str, asyncio.Task[None]] = {}
        self._sizes: dict[str, int] = {}
        self._users: Counter[str] = Counter()
        self._concurrency = asyncio.Semaphore(4)

    @property
    def size(self) -> int:
        """Bytes on disk, including unfinished downloads."""
        return sum(self._sizes.values())

    def create_directory(self) -> None:
        """Create the directory, which only the agent and the sandbox's user can read."""
        self.sandbox.work.mkdir(mode=0o700, exist_ok=True)
        if self.sandbox.user is not None:
            os.chown(self.sandbox.work, -1, self.sandbox.user)
            self.sandbox.work.chmod(0o750)

    @asynccontextmanager
    async def hold(self, files: Sequence[JobFile]) -> AsyncIterator[None]:
        """Wait until other tasks leave room for `files`, start to download them, and keep them during the block.

        Raises
        ------
        OSError
            If the files alone exceed the node's disk limit.
        """
        sizes, limit = {file.sha256: file.size for file in files}, self.sandbox.limits.disk
        if (total := sum(sizes.values())) > limit:
            raise OSError(f"The inputs need {format_size(total)}, but the node's disk limit is {format_size(limit)}")
        # A waiting task holds no files, so tasks cannot wait for each other.
        while not self._make_room(sizes):  # noqa: ASYNC110 - any job can free room
            await asyncio.sleep(ROOM_POLL_INTERVAL)
        for digest in sizes.keys() - self._downloads.keys():
            self._sizes[digest], self._downloads[digest] = sizes[digest], asyncio.create_task(self._download(digest))
        self._users.update(sizes.keys())
        try:
            yield
        finally:
            self._users.subtract(sizes.keys())

    async def fetch(self, files: Sequence[JobFile]) -> dict[str, str]:
        """Wait for the downloads inside `hold`, and return the source of each path."""
        for download in [self._downloads[file.sha256] for file in files]:
            await asyncio.shield(download)  # Other tasks may wait for the same file.
        return {file.path: str(self.sandbox.work / file.sha256) for file in files}

    def remove_unused(self, keep: Collection[str] = (), above: int = 0) -> None:
        """Delete the files that no task holds, except `keep`, if they have more than `above` bytes."""
        unused = [digest for digest in self._sizes if not self._users[digest] and digest not in keep]
        if sum(self._sizes[digest] for digest in unused) > above:
            self._remove(unused)

    def close(self) -> None:
        """Stop the downloads."""
        for download in self._downloads.values():
            download.cancel()

    def _make_room(self, sizes: Mapping[str, int]) -> bool:
        self._remove([digest for digest in sizes if self._has_failed(digest) and not self._users[digest]])
        if not (needed := sum(size for digest, size in sizes.items() if digest not in self._sizes)):
            return True
        self.remove_unused(sizes, MAX_UNUSED_SIZE)
        caches, limit = self._get_caches(), self.sandbox.limits.disk - needed
        if sum(cache.size for cache in caches) > limit:
            for cache in caches:
                cache.remove_unused(sizes if cache is self else ())
        return sum(cache.size for cache in caches) <= limit

    def _has_failed(self, digest: str) -> bool:
        download = self._downloads.get(digest)
        return download is not None and download.done() and (download.cancelled() or bool(download.exception()))

    async def _download(self, digest: str) -> None:
        # The thread of a cancelled download can still write to its file.
        partial = self.sandbox.work / f"partial-{secrets.token_hex(8)}"
        try:
            async with self._concurrency:
                await self._transfers.download(self._job, digest, partial)
            partial.chmod(0o555)
            partial.replace(self.sandbox.work / digest)
        finally:
            partial.unlink(missing_ok=True)

    def _remove(self, digests: Iterable[str]) -> None:
        for digest in digests:
            self._downloads.pop(digest).cancel()
            del self._sizes[digest]
            (self.sandbox.work / digest).unlink(missing_ok=True)


def open_untrusted(root: Path, path: str, owner: int | None) -> BinaryIO:
    """Open a regular file below `root`, a directory whose contents a sandbox controls, without following any link.

    `path` must be relative and normalized. Unless `owner` is None, the file must belong to that user ID. This excludes
    hard links to files that only the agent can read.

    Raises
    ------
    TaskFailedError
        If the file is missing or is not acceptable.
    """
    if sys.platform == "win32":  # has no sandbox
        return (root / path).open("rb")
    flags, (*parents, name) = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, path.split("/")
    with ExitStack() as stack:
        try:
            stack.callback(os.close, directory := os.open(root, flags | os.O_DIRECTORY))
            for parent in parents:
                stack.callback(os.close, directory := os.open(parent, flags | os.O_DIRECTORY, dir_fd=directory))
            stack.callback(os.close, descriptor := os.open(name, flags, dir_fd=directory))
        except OSError as error:
            raise TaskFailedError(f"Cannot read the output {name}: {error.strerror}. Links are not followed.") from None
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or owner not in (None, status.st_uid):
            raise TaskFailedError(f"The output {name} is not a regular file that the task has created.")
        return os.fdopen(os.dup(descriptor), "rb")
