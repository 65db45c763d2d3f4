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
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

from computemesh.exceptions import DriverUnreachableError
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
MAX_UNUSED_SIZE = 10**9
"""Bytes of a job's inputs that are kept although no running task needs them."""


class _TransferCancelledError(Exception):
    """Ends the thread of a transfer whose result is no longer needed."""


class DriverTransfers:
    """Requests to the driver for jobs. They pause while the node is suspended, and obey its bandwidth limit."""

    def __init__(self, get_identity: Callable[[], Identity], resources: ResourceManager) -> None:
        self._get_identity, self._resources = get_identity, resources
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
        path = f"/v1/jobs/{job}/files/{sha256}"
        await self._run(lambda identity, pace: download_file(identity, path, sha256, destination, pace))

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
            delay = self._reserve_bandwidth(size)
            while not cancelled.wait(delay):
                if self._resources.enabled.is_set():
                    return
                delay = 0.1
            raise _TransferCancelledError

        try:
            while True:
                try:
                    return await run_in_daemon_thread(lambda: request(self._get_identity(), pace))
                except DriverUnreachableError:
                    await asyncio.sleep(RETRY_DELAY)
        finally:
            cancelled.set()

    def _reserve_bandwidth(self, size: int) -> float:
        """Return the seconds to wait after transferring `size` bytes."""
        if (rate := self._resources.bandwidth.rate) == math.inf:
            return 0.0
        with self._lock:
            now = time.monotonic()
            self._next_send = max(now, self._next_send) + 8 * size / rate
            return self._next_send - now


class InputCache:
    """The input files of one job, in the work directory of `sandbox`. Tasks can only read them.

    `get_room` returns the bytes that the inputs of all jobs may still use.
    """

    def __init__(self, job: str, sandbox: Sandbox, transfers: DriverTransfers, get_room: Callable[[], int]) -> None:
        self._job, self.sandbox, self._transfers, self._get_room = job, sandbox, transfers, get_room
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

    @contextmanager
    def hold(self, files: Sequence[JobFile]) -> Iterator[None]:
        """Keep `files` in the cache during the block."""
        digests = [file.sha256 for file in files]
        self._users.update(digests)
        try:
            yield
        finally:
            self._users.subtract(digests)

    async def fetch(self, files: Sequence[JobFile]) -> dict[str, str]:
        """Download the missing files inside `hold`, and return the source of each path."""
        if missing := {file.sha256: file.size for file in files if file.sha256 not in self._downloads}:
            self._make_room(sum(missing.values()))
            self._sizes |= missing
            self._downloads |= {digest: asyncio.create_task(self._download(digest)) for digest in missing}
        for download in [self._downloads[file.sha256] for file in files]:
            await asyncio.shield(download)  # Other tasks may wait for the same file.
        return {file.path: str(self.sandbox.work / file.sha256) for file in files}

    def close(self) -> None:
        """Stop the downloads."""
        for download in self._downloads.values():
            download.cancel()

    def _make_room(self, size: int) -> None:
        unused = [digest for digest in self._sizes if not self._users[digest]]
        if size > self._get_room() or sum(self._sizes[digest] for digest in unused) > MAX_UNUSED_SIZE:
            for digest in unused:
                self._downloads[digest].cancel()
                self._remove(digest)
        if size > (room := self._get_room()):
            raise OSError(f"The inputs need {format_size(size)}, but the node's disk limit leaves {format_size(room)}")

    async def _download(self, digest: str) -> None:
        # The thread of a cancelled download can still write to its file.
        partial = self.sandbox.work / f"partial-{secrets.token_hex(8)}"
        try:
            async with self._concurrency:
                await self._transfers.download(self._job, digest, partial)
            partial.chmod(0o555)
            partial.replace(self.sandbox.work / digest)
        except Exception:
            self._remove(digest)
            raise
        finally:
            partial.unlink(missing_ok=True)

    def _remove(self, digest: str) -> None:
        del self._downloads[digest], self._sizes[digest]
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
