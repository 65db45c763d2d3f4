"""What a worker does for checkpoints: it keeps those of its own tasks, copies of other workers', and finds the newest.

The scheduler knows which worker holds what; it says who is to keep a copy and what can go. Contents travel from worker
to worker only, and nobody here reads them: they are the task's own pickles.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from computemesh import config
from computemesh.node_agent.checkpoints.store import (
    CHUNK_SIZE,
    CheckpointQuotaError,
    CheckpointStore,
    InvalidCheckpointError,
    hash_blob,
    parse_manifest,
)
from computemesh.node_agent.executors.process.channel import Frame, FrameKind
from computemesh.protocol.dask_extensions import CHECKPOINT_OP, HAS_CHECKPOINT_ANNOTATION
from computemesh.runtime.checkpoints import EXTENSION, FINAL_SEQUENCE_NUMBER, Buffer

logger = logging.getLogger("computemesh.node_agent")

RPC_TIMEOUT = 30.0
"""How long the scheduler, or another worker with its next piece, may take."""
FAILED_SAVE_DURATION = 10.0
"""What one that could not be stored counts as, so that the task tries again after minutes only."""
MAX_NOTE_LENGTH = 300
"""Characters: it travels with each heartbeat."""
CLEANUP_INTERVAL = 3600.0

Reply = Callable[[FrameKind, Sequence[Buffer]], None]


class CheckpointExtension:
    """The checkpoints of one Dask worker. `folder` is where they lie when none is configured for all nodes."""

    def __init__(self, worker: Any, directory: str) -> None:
        self.worker = worker
        self._pid = os.getpid()
        self.store, self.shared = _open_store(directory)
        self._backends: dict[str, WorkerCheckpointBackend] = {}
        self._progress: dict[str, tuple[float, float, str]] = {}
        self._writers = ThreadPoolExecutor(4, thread_name_prefix="checkpoints")
        self._background: set[asyncio.Task[None]] = set()
        self._closed = self._cleanup_started = False

    def install(self) -> None:
        """Make them known to the worker's tasks, to the scheduler and to other workers."""
        self.worker.extensions[EXTENSION] = self
        self.worker.metrics[EXTENSION] = self.metrics
        self.worker.handlers["mesh_checkpoint_chunk"] = self.get_chunk
        self.worker.stream_handlers[CHECKPOINT_OP] = self.handle_request

    def close(self) -> None:
        """Called by Dask when the worker closes."""
        self._closed = True
        for task in self._background:
            task.cancel()
        self._writers.shutdown(wait=False, cancel_futures=True)
        if not self.shared:
            self.store.clear()

    def metrics(self, _worker: Any = None) -> dict[str, Any]:
        """Return what goes into the worker's heartbeat: how much it keeps, and how far its tasks say that they are."""
        return {"bytes": self.store.nbytes, "progress": dict(self._progress)}

    # ------------------------------------------------------------ its own tasks

    def get_backend(self, key: str) -> WorkerCheckpointBackend:
        """Return what is known of the execution of `key` that runs here now."""
        backend = self._backends.get(key)
        if backend is None:
            backend = self._backends[key] = WorkerCheckpointBackend(self, key)
        return backend

    def get_thread_backend(self) -> WorkerCheckpointBackend | None:
        """Return the same for the task in the thread that calls; None where a task would block the worker's loop."""
        if os.getpid() != self._pid:
            return None  # a forked child has the task's thread ID, but no event loop to answer it
        key = self.worker.active_threads.get(threading.get_ident())
        return self.get_backend(key) if key is not None else None

    def release(self, key: str) -> None:
        """The execution of `key` has ended, or is no longer wanted."""
        self._backends.pop(key, None)
        self._progress.pop(str(key), None)

    def handle_frame(self, key: str, frame: Frame, reply: Reply) -> None:
        """Take what the capsule that runs `key` says; in the thread that listens to it."""
        backend = self.get_backend(key)
        if frame.kind is FrameKind.PROGRESS:
            progress = json.loads(bytes(frame.parts[0]))
            backend.note(progress) if isinstance(progress, str) else backend.progress(*progress)
        elif frame.kind is FrameKind.LOAD_CHECKPOINT:
            parts = _try_load(backend)
            status = b"nobody" if backend.save_duration is None else b"none"
            reply(FrameKind.CHECKPOINT_LOADED, [*frame.parts, *([status] if parts is None else [b"found", *parts])])
        else:
            self._writers.submit(_save_and_reply, backend, frame.parts, reply)

    def set_progress(self, key: str, done: float, total: float, note: str) -> None:
        """Note how far a task says that it is, for the next heartbeat."""
        if key in self._backends:
            self._progress[str(key)] = (done, total, note)

    # ------------------------------------------------------------ what the scheduler says

    def may_have_checkpoint(self, key: str) -> bool:
        """Return whether `key` had a checkpoint when it was sent here; called in any thread."""
        task = self.worker.state.tasks.get(key)
        return task is None or HAS_CHECKPOINT_ANNOTATION in (task.annotations or {})

    def query_scheduler(self, key: str) -> dict[str, Any]:
        """Return under which word `key` keeps its checkpoints, and which there are, newest first, with their holders.

        Called in a task's thread. Empty: a scheduler without the mesh's plugin, or one that wants the task elsewhere.
        """
        request = self.worker.scheduler.mesh_checkpoints(worker=self.worker.address, key=key)
        future = asyncio.run_coroutine_threadsafe(request, self.worker.loop.asyncio_loop)
        try:
            return dict(future.result(RPC_TIMEOUT) or {})
        except (OSError, TimeoutError) as error:
            future.cancel()
            logger.warning("checkpoints of %s: the scheduler did not answer (%s)", key, type(error).__name__)
            return {}

    def report(self, status: str, key: str, task: str, name: str, lock: asyncio.Lock) -> None:
        """Tell the scheduler what became of a checkpoint, from any thread; it hears in order what shares a `turn`."""

        async def in_turn() -> None:
            async with lock:
                await self._report(status, key, task, name)

        self.worker.loop.asyncio_loop.call_soon_threadsafe(self._spawn, in_turn())

    async def _report(self, status: str, key: str, task: str, name: str) -> None:
        """Say that one is ``kept`` here, was ``missing`` where it was to be copied from, or that this worker is
        ``unable`` to copy it, or that its task ``goes-on`` from it; do as the answer says."""
        if not self._cleanup_started:
            self._cleanup_started = True
            self._spawn(self._expire_periodically())
        try:
            reply = await self.worker.scheduler.mesh_checkpoint_told(
                worker=self.worker.address, what=status, key=key, task=task, name=name, shared=self.shared
            )
        except OSError as error:
            logger.warning("checkpoint of %s: the scheduler was not told (%s)", key, type(error).__name__)
            return
        if reply is not None:
            await asyncio.to_thread(self._prune, task, reply["keep"], reply["order"], name)

    def handle_request(
        self,
        key: str,
        task: str,
        keep: Sequence[str],
        order: int,
        copy: str = "",
        source: str = "",
        **_kwargs: Any,
    ) -> None:
        """Keep no other checkpoints of `task` than these, and copy one from the worker at `source`."""
        self._spawn(self._prune_and_replicate(key, task, keep, order, copy, source))

    async def _prune_and_replicate(
        self, key: str, task: str, keep: Sequence[str], order: int, copy: str, source: str
    ) -> None:
        await asyncio.to_thread(self._prune, task, keep, order)
        if not copy:
            return
        self.store.pin(task, copy)
        try:
            await self._replicate(task, copy, source)
        except (InvalidCheckpointError, CheckpointQuotaError, OSError) as error:
            # Most often the task has ended meanwhile.
            logger.info("checkpoint of %s: no copy from %s: %s: %s", key, source, type(error).__name__, error)
            await self._report("missing" if isinstance(error, InvalidCheckpointError) else "unable", key, task, copy)
        else:
            await self._report("kept", key, task, copy)

    def _prune(self, task: str, keep: Sequence[str], order: int, unpin: str = "") -> None:
        if order == FINAL_SEQUENCE_NUMBER:
            self.store.remove(task)
        else:
            self.store.prune(task, keep, order, unpin)

    # ------------------------------------------------------------ other workers

    async def get_chunk(self, task: str, name: str, start: int) -> bytes | None:
        """Answer another worker with a piece of a content; None where it is not here."""
        try:
            return await asyncio.to_thread(self.store.read_chunk, task, name, start)
        except (OSError, InvalidCheckpointError):
            return None

    async def fetch(self, task: str, name: str, source: str) -> list[Buffer]:
        """Return the parts of a checkpoint that the worker at `source` has.

        Raises:
            Unusable: it is not there, or not what it was.
            OSError: the other worker is gone, or does not answer.
        """
        return [
            await self._fetch_blob(task, part, source)
            for part in parse_manifest(await self._fetch_blob(task, name, source))
        ]

    async def _replicate(self, task: str, name: str, source: str) -> None:
        manifest = await self._fetch_blob(task, name, source)
        # The list first: with it, what it names is not taken for something that nobody needs.
        await asyncio.to_thread(self.store.write, task, manifest, name)
        for part in parse_manifest(manifest):
            if not self.store.has(task, part):
                await asyncio.to_thread(self.store.write, task, await self._fetch_blob(task, part, source), part)

    async def _fetch_blob(self, task: str, name: str, source: str) -> bytearray:
        data = bytearray()
        while True:
            async with asyncio.timeout(RPC_TIMEOUT):
                chunk = await self.worker.rpc(source).mesh_checkpoint_chunk(task=task, name=name, start=len(data))
            if chunk is None:
                raise InvalidCheckpointError(f"{name[:12]} is not there any more")
            data += chunk
            if len(chunk) < CHUNK_SIZE:
                break
        if await asyncio.to_thread(hash_blob, data) != name:
            raise InvalidCheckpointError(f"{name[:12]} is not what was saved")
        return data

    # ------------------------------------------------------------ the loop

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if self._closed:
            # A thread may still run what nobody wants any more.
            coroutine.close()
            return
        task = asyncio.ensure_future(coroutine)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _expire_periodically(self) -> None:
        """Begun with the first checkpoint here: most workers never have one, and need not look at a shared store."""
        while True:
            await asyncio.to_thread(self.store.expire, config.get_seconds("checkpoints.retention"))
            await asyncio.sleep(CLEANUP_INTERVAL)


class WorkerCheckpointBackend:
    """The keeper of one execution of a task; called in the task's thread, or in the one that listens to its capsule."""

    def __init__(self, extension: CheckpointExtension, key: str) -> None:
        self._extension, self._key = extension, key
        self._task = ""
        """The word under which the task keeps its checkpoints."""
        self._candidates: Iterator[Any] | None = None
        self._report_lock = asyncio.Lock()
        self._progress, self._note = (0.0, 0.0), ""
        self.save_duration: float | None = 0.0
        self.tracker: Any = None

    def _get_candidates(self) -> Iterator[Any]:
        if self._candidates is None:
            reply = self._extension.query_scheduler(self._key)
            self._task = reply.get("task", "")
            self._candidates = iter(reply.get("kept", ()))
            if not self._task:
                self.save_duration = None
        return self._candidates

    def load(self) -> list[Buffer] | None:
        """Return the newest checkpoint that can be had whole; called again, the one before."""
        if not self._extension.may_have_checkpoint(self._key):
            # The way to the scheduler and back is long on a busy machine, and few tasks have begun before.
            return None
        for name, holders in self._get_candidates():
            for source in holders:
                try:
                    parts = self._load_from(name, source)
                except (InvalidCheckpointError, OSError) as error:
                    logger.warning("checkpoint of %s from %s: %s", self._key, source, error or type(error).__name__)
                    continue
                self._extension.report("goes-on", self._key, self._task, name, self._report_lock)
                return parts
        return None

    def _load_from(self, name: str, source: str) -> list[Buffer]:
        extension = self._extension
        if extension.shared or source == extension.worker.address:
            return extension.store.load(self._task, name)
        # Not into the own store, which may be full: the next checkpoint comes soon.
        fetch = extension.fetch(self._task, name, source)
        return asyncio.run_coroutine_threadsafe(fetch, extension.worker.loop.asyncio_loop).result()

    def save(self, parts: Sequence[Buffer]) -> None:
        """Store a checkpoint here, and have the scheduler see to its copy."""
        self._get_candidates()
        if not self._task:
            return
        self.save_duration, start = None, time.monotonic()
        try:
            name = self._extension.store.save(self._task, parts)
            self._extension.report("kept", self._key, self._task, name, self._report_lock)
        except Exception as error:  # whatever the store's library raises is no matter of the task's
            logger.warning("%s goes on without a new checkpoint: %s: %s", self._key, type(error).__name__, error)
            self.save_duration = FAILED_SAVE_DURATION
        else:
            self.save_duration = time.monotonic() - start

    def progress(self, done: float, total: float) -> None:
        """Note how far it is."""
        self._progress = (done, total)
        self._extension.set_progress(self._key, done, total, self._note)

    def note(self, text: str) -> None:
        """Note why it has to do without checkpoints."""
        self._note = text[:MAX_NOTE_LENGTH]
        self.progress(*self._progress)


def _try_load(backend: WorkerCheckpointBackend) -> list[Buffer] | None:
    try:
        return backend.load()
    except Exception:  # the capsule waits for an answer, and can do without a checkpoint
        logger.exception("no checkpoint was found")
        return None


def _save_and_reply(backend: WorkerCheckpointBackend, parts: Sequence[Buffer], reply: Reply) -> None:
    backend.save(parts[1:])
    reply(FrameKind.CHECKPOINT_SAVED, [parts[0], json.dumps(backend.save_duration).encode()])


def _open_store(directory: str) -> tuple[CheckpointStore, bool]:
    """Return the configured store and True, else one in `folder`."""
    url = str(config.get("checkpoints.url") or "")
    if url:
        try:
            return CheckpointStore(url), True
        except (ImportError, ValueError, OSError) as error:
            logger.error("computemesh.checkpoints.url %r cannot be used, checkpoints stay on the nodes: %s", url, error)  # noqa: TRY400
    return CheckpointStore(directory, config.get_bytes("checkpoints.quota")), False
