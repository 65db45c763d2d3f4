"""The worker extension that saves, replicates and loads task checkpoints.

The scheduler tracks where checkpoints are, and tells workers which ones to replicate or delete. The data moves
directly between workers, and only the task unpickles it. `key` is a task's Dask key, and `token` is the random ID
under which its checkpoints are stored.
A checkpoint is stored as one *blob* (file) per part, plus a *manifest* blob that lists them (see `store`).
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

from dask.typing import Key
from distributed import Worker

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
from computemesh.node_agent.worker.dask_compat import get_event_loop
from computemesh.protocol.dask_extensions import CHECKPOINT_OP, HAS_CHECKPOINT_ANNOTATION
from computemesh.runtime.checkpoints import EXTENSION, FINAL_SEQUENCE_NUMBER, Buffer

logger = logging.getLogger("computemesh.node_agent")

RPC_TIMEOUT = 30.0
"""Seconds to wait for the scheduler's reply, or for one chunk from another worker."""
FAILED_SAVE_DURATION = 10.0
"""Seconds reported for a failed save. Tasks save less often after a slow save, so this delays the retry by minutes."""
MAX_NOTE_LENGTH = 300
"""A note says why a task cannot be checkpointed. It is sent with every heartbeat, so it must be short."""
CLEANUP_INTERVAL = 3600.0

Reply = Callable[[FrameKind, Sequence[Buffer]], None]  # Sends a frame (a message) to the task process.


class CheckpointExtension:
    """Manages the checkpoints on one worker. They are stored in `directory` unless ``checkpoints.url`` is set."""

    def __init__(self, worker: Worker, directory: str) -> None:
        self.worker = worker
        self._pid = os.getpid()
        self.store, self.shared = _open_store(directory)
        self._backends: dict[Key, WorkerCheckpointBackend] = {}
        self._progress: dict[str, tuple[float, float, str]] = {}
        self._writers = ThreadPoolExecutor(4, thread_name_prefix="checkpoints")
        self._background: set[asyncio.Task[None]] = set()
        self._closed = self._cleanup_started = False

    def install(self) -> None:
        """Register the extension, its handlers and its metrics on the worker."""
        self.worker.extensions[EXTENSION] = self
        self.worker.metrics[EXTENSION] = self.metrics
        self.worker.handlers["mesh_checkpoint_chunk"] = self.get_chunk
        self.worker.stream_handlers[CHECKPOINT_OP] = self.handle_request

    def close(self) -> None:
        """Stop background work and delete local checkpoints. Dask calls this when the worker closes."""
        self._closed = True
        for task in self._background:
            task.cancel()
        self._writers.shutdown(wait=False, cancel_futures=True)
        if not self.shared:
            self.store.clear()

    def metrics(self, _worker: Worker | None = None) -> dict[str, Any]:
        """Return the stored bytes and the progress of tasks for the worker's heartbeat."""
        return {"bytes": self.store.nbytes, "progress": dict(self._progress)}

    def get_backend(self, key: Key) -> WorkerCheckpointBackend:
        """Return the backend for the running attempt of `key`, creating it if necessary."""
        backend = self._backends.get(key)
        if backend is None:
            backend = self._backends[key] = WorkerCheckpointBackend(self, key)
        return backend

    def get_thread_backend(self) -> WorkerCheckpointBackend | None:
        """Return the backend of the task in the calling thread. Async tasks get None: it would block the event loop."""
        if os.getpid() != self._pid:
            return None  # a forked child has the task's thread ID, but no event loop to answer it
        key = self.worker.active_threads.get(threading.get_ident())
        return self.get_backend(key) if key is not None else None

    def release(self, key: Key) -> None:
        """Drop the backend and progress of a finished or cancelled task."""
        self._backends.pop(key, None)
        self._progress.pop(str(key), None)

    def handle_frame(self, key: Key, frame: Frame, reply: Reply) -> None:
        """Handle a checkpoint frame from a task process. Runs in that task's reader thread."""
        backend = self.get_backend(key)
        if frame.kind is FrameKind.PROGRESS:
            progress = json.loads(bytes(frame.parts[0]))
            if isinstance(progress, str):
                backend.note(progress)
            else:
                backend.progress(*progress)
        elif frame.kind is FrameKind.LOAD_CHECKPOINT:
            parts = _try_load(backend)
            status = b"disabled" if backend.save_duration is None else b"none"
            reply(FrameKind.CHECKPOINT_LOADED, [*frame.parts, *([status] if parts is None else [b"found", *parts])])
        else:
            self._writers.submit(_save_and_reply, backend, frame.parts, reply)

    def set_progress(self, key: Key, done: float, total: float, note: str) -> None:
        """Record a task's progress for the next heartbeat."""
        if key in self._backends:
            self._progress[str(key)] = (done, total, note)

    def may_have_checkpoint(self, key: Key) -> bool:
        """Return False if the task had no checkpoint when it was assigned to this worker. Thread-safe."""
        task = self.worker.state.tasks.get(key)
        return task is None or HAS_CHECKPOINT_ANNOTATION in (task.annotations or {})

    def query_scheduler(self, key: Key) -> dict[str, Any]:
        """Return the task's token and its checkpoints, newest first, with the workers that hold them.

        Blocks, so it must not run on the event loop. The result is empty if the scheduler does not respond, has no
        `MeshPlugin`, or has reassigned the task.
        """
        request = self.worker.scheduler.mesh_checkpoints(worker=self.worker.address, key=key)
        future = asyncio.run_coroutine_threadsafe(request, get_event_loop(self.worker))
        try:
            return dict(future.result(RPC_TIMEOUT) or {})
        except (OSError, TimeoutError) as error:
            future.cancel()
            logger.warning("Cannot query the scheduler for checkpoints of task %s: %s", key, type(error).__name__)
            return {}

    def report(self, status: str, key: Key, token: str, name: str, lock: asyncio.Lock) -> None:
        """Report a checkpoint's status to the scheduler. Thread-safe. Reports that share `lock` arrive in order."""

        async def report_in_order() -> None:
            async with lock:
                await self._report(status, key, token, name)

        get_event_loop(self.worker).call_soon_threadsafe(self._spawn, report_in_order())

    async def _report(self, status: str, key: Key, token: str, name: str) -> None:
        """Report a checkpoint's status, then delete the checkpoints that the scheduler no longer needs.

        `status` is ``stored``, ``resumed``, ``missing`` (at the replication source) or ``failed`` (to replicate).
        """
        if not self._cleanup_started:
            self._cleanup_started = True
            self._spawn(self._expire_periodically())
        try:
            reply = await self.worker.scheduler.mesh_checkpoint_status(
                worker=self.worker.address, status=status, key=key, token=token, name=name, shared=self.shared
            )
        except OSError as error:
            logger.warning("Cannot report a checkpoint of task %s to the scheduler: %s", key, type(error).__name__)
            return
        if reply is not None:
            await asyncio.to_thread(self._prune, token, reply["retain"], reply["sequence"], name)

    def handle_request(
        self,
        key: Key,
        token: str,
        retain: Sequence[str],  # Names of the checkpoints to keep.
        sequence: int,  # Orders the scheduler's requests, so that an outdated one deletes nothing.
        replicate: str = "",  # Name of the checkpoint to copy.
        source: str = "",  # Address of the worker that has it.
        **_kwargs: object,
    ) -> None:
        """Prune a task's checkpoints as the scheduler requests, and optionally replicate one from `source`."""
        self._spawn(self._prune_and_replicate(key, token, retain, sequence, replicate, source))

    async def _prune_and_replicate(
        self, key: Key, token: str, retain: Sequence[str], sequence: int, replicate: str, source: str
    ) -> None:
        await asyncio.to_thread(self._prune, token, retain, sequence)
        if not replicate:
            return
        self.store.pin(token, replicate)
        try:
            await self._replicate(token, replicate, source)
        except (InvalidCheckpointError, CheckpointQuotaError, OSError) as error:
            # Usually the task has finished in the meantime.
            logger.info("Cannot replicate a checkpoint of task %s from %s: %r", key, source, error)
            status = "missing" if isinstance(error, InvalidCheckpointError) else "failed"
            await self._report(status, key, token, replicate)
        else:
            await self._report("stored", key, token, replicate)

    def _prune(self, token: str, retain: Sequence[str], sequence: int, unpin: str = "") -> None:
        if sequence == FINAL_SEQUENCE_NUMBER:
            self.store.remove(token)
        else:
            self.store.prune(token, retain, sequence, unpin)

    async def get_chunk(self, token: str, name: str, start: int) -> bytes | None:
        """Return a chunk of a blob to another worker, or None if it cannot be read."""
        try:
            return await asyncio.to_thread(self.store.read_chunk, token, name, start)
        except (OSError, InvalidCheckpointError):
            logger.debug("Cannot read checkpoint blob %s", name, exc_info=True)
            return None

    async def fetch(self, token: str, name: str, source: str) -> list[Buffer]:
        """Download a checkpoint's parts from the worker at `source`.

        Raises
        ------
        InvalidCheckpointError
            If a blob is missing or corrupt.
        OSError
            If the worker does not respond.
        """
        manifest = await self._fetch_blob(token, name, source)
        return [await self._fetch_blob(token, part, source) for part in parse_manifest(manifest)]

    async def _replicate(self, token: str, name: str, source: str) -> None:
        manifest = await self._fetch_blob(token, name, source)
        # Write the manifest first, so that pruning does not delete its blobs as unreferenced.
        await asyncio.to_thread(self.store.write, token, manifest, name)
        for part in parse_manifest(manifest):
            if not self.store.has(token, part):
                await asyncio.to_thread(self.store.write, token, await self._fetch_blob(token, part, source), part)

    async def _fetch_blob(self, token: str, name: str, source: str) -> bytearray:
        data = bytearray()
        while True:
            async with asyncio.timeout(RPC_TIMEOUT):
                chunk = await self.worker.rpc(source).mesh_checkpoint_chunk(token=token, name=name, start=len(data))
            if chunk is None:
                raise InvalidCheckpointError(f"Blob {name[:12]} no longer exists.")
            data += chunk
            if len(chunk) < CHUNK_SIZE:
                break
        if await asyncio.to_thread(hash_blob, data) != name:
            raise InvalidCheckpointError(f"Blob {name[:12]} does not match its checksum.")
        return data

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if self._closed:
            # A cancelled task's thread can outlive the worker.
            coroutine.close()
            return
        task = asyncio.ensure_future(coroutine)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _expire_periodically(self) -> None:
        """Delete expired checkpoints. Starts with the first checkpoint, so most workers never scan a shared store."""
        while True:
            await asyncio.to_thread(self.store.expire, config.get_seconds("checkpoints.retention"))
            await asyncio.sleep(CLEANUP_INTERVAL)


class WorkerCheckpointBackend:
    """The `CheckpointBackend` of one attempt. Runs in the task's thread, or in the reader thread of its process."""

    def __init__(self, extension: CheckpointExtension, key: Key) -> None:
        self._extension, self._key = extension, key
        self._token = ""
        self._candidates: Iterator[tuple[str, list[str]]] | None = None
        self._report_lock = asyncio.Lock()
        self._progress, self._note = (0.0, 0.0), ""
        self.save_duration: float | None = 0.0
        """Seconds that the last save took. None during a save, or if checkpoints are not stored."""
        self.tracker: object = None
        """Holds the state of ``mesh.resume`` for this attempt."""

    def _get_candidates(self) -> Iterator[tuple[str, list[str]]]:
        if self._candidates is None:
            reply = self._extension.query_scheduler(self._key)
            self._token = reply.get("token", "")
            self._candidates = iter(reply.get("checkpoints", ()))
            if not self._token:
                self.save_duration = None  # tells the task not to save
        return self._candidates

    def load(self) -> list[Buffer] | None:
        """Return the newest complete checkpoint. Each further call returns the next older one."""
        if not self._extension.may_have_checkpoint(self._key):
            # Most tasks have no checkpoint, so avoid a round trip to the scheduler.
            return None
        for name, holders in self._get_candidates():
            for source in holders:
                try:
                    parts = self._load_from(name, source)
                except (InvalidCheckpointError, OSError) as error:
                    logger.warning("Cannot load a checkpoint of task %s from %s: %r", self._key, source, error)
                    continue
                self._extension.report("resumed", self._key, self._token, name, self._report_lock)
                return parts
        return None

    def _load_from(self, name: str, source: str) -> list[Buffer]:
        extension = self._extension
        if extension.shared or source == extension.worker.address:
            return extension.store.load(self._token, name)
        # Do not store a local copy: the store may be full, and the task will soon save a newer checkpoint.
        fetch = extension.fetch(self._token, name, source)
        return asyncio.run_coroutine_threadsafe(fetch, get_event_loop(extension.worker)).result()

    def save(self, parts: Sequence[Buffer]) -> None:
        """Store a checkpoint and notify the scheduler, which arranges its replication."""
        self._get_candidates()  # also fetches the token
        if not self._token:
            return
        self.save_duration, start = None, time.monotonic()
        try:
            name = self._extension.store.save(self._token, parts)
            self._extension.report("stored", self._key, self._token, name, self._report_lock)
        except Exception as error:  # a storage error must not fail the task
            logger.warning("Cannot save a checkpoint of task %s: %s: %s", self._key, type(error).__name__, error)
            self.save_duration = FAILED_SAVE_DURATION
        else:
            self.save_duration = time.monotonic() - start

    def progress(self, done: float, total: float) -> None:
        """Report the task's progress."""
        self._progress = (done, total)
        self._extension.set_progress(self._key, done, total, self._note)

    def note(self, text: str) -> None:
        """Report why the task cannot be checkpointed."""
        self._note = text[:MAX_NOTE_LENGTH]
        self.progress(*self._progress)


def _try_load(backend: WorkerCheckpointBackend) -> list[Buffer] | None:
    try:
        return backend.load()
    except Exception:  # the task process needs a response, and can start without a checkpoint
        logger.exception("Failed to load a checkpoint")
        return None


def _save_and_reply(backend: WorkerCheckpointBackend, parts: Sequence[Buffer], reply: Reply) -> None:
    request_id, *checkpoint = parts
    backend.save(checkpoint)
    reply(FrameKind.CHECKPOINT_SAVED, [request_id, json.dumps(backend.save_duration).encode()])


def _open_store(directory: str) -> tuple[CheckpointStore, bool]:
    """Return the store and whether all nodes share it. Fall back to a local store in `directory`."""
    url = str(config.get("checkpoints.url") or "")
    if url:
        try:
            return CheckpointStore(url), True
        except (ImportError, ValueError, OSError) as error:
            logger.error("Cannot open checkpoints.url %r, using local storage instead: %s", url, error)  # noqa: TRY400
    return CheckpointStore(directory, config.get_bytes("checkpoints.quota")), False
