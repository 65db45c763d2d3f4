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
from computemesh.node_agent.checkpoints.store import PIECE, NoRoom, Store, Unusable, name_of, named_in
from computemesh.node_agent.executors.process.channel import Frame, Kind
from computemesh.protocol.dask_extensions import CHECKPOINT_OP, HAS_CHECKPOINT_ANNOTATION
from computemesh.runtime.checkpoints import EXTENSION, FINAL_SEQUENCE_NUMBER, Buffer

logger = logging.getLogger("computemesh.node_agent")

ANSWER_SECONDS = 30.0
"""How long the scheduler, or another worker with its next piece, may take."""
REFUSED_SECONDS = 10.0
"""What one that could not be stored counts as, so that the task tries again after minutes only."""
LONGEST_NOTE = 300
"""Characters: it travels with each heartbeat."""
HOUR = 3600.0

Answer = Callable[[Kind, Sequence[Buffer]], None]


class Checkpoints:
    """The checkpoints of one Dask worker. `folder` is where they lie when none is configured for all nodes."""

    def __init__(self, worker: Any, folder: str) -> None:
        self.worker = worker
        self._pid = os.getpid()
        self.store, self.shared = _store(folder)
        self._running: dict[str, Running] = {}
        self._progress: dict[str, tuple[float, float, str]] = {}
        self._writers = ThreadPoolExecutor(4, thread_name_prefix="checkpoints")
        self._background: set[asyncio.Task[None]] = set()
        self._closed = self._cleans = False

    def install(self) -> None:
        """Make them known to the worker's tasks, to the scheduler and to other workers."""
        self.worker.extensions[EXTENSION] = self
        self.worker.metrics[EXTENSION] = self.metrics
        self.worker.handlers["mesh_checkpoint_piece"] = self.piece
        self.worker.stream_handlers[CHECKPOINT_OP] = self.obey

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
        return {"bytes": self.store.held, "progress": dict(self._progress)}

    # ------------------------------------------------------------ its own tasks

    def of(self, key: str) -> Running:
        """Return what is known of the execution of `key` that runs here now."""
        found = self._running.get(key)
        if found is None:
            found = self._running[key] = Running(self, key)
        return found

    def of_thread(self) -> Running | None:
        """Return the same for the task in the thread that calls; None where a task would block the worker's loop."""
        if os.getpid() != self._pid:
            return None  # a forked child has the task's thread ID, but no event loop to answer it
        key = self.worker.active_threads.get(threading.get_ident())
        return self.of(key) if key is not None else None

    def ended(self, key: str) -> None:
        """The execution of `key` has ended, or is no longer wanted."""
        self._running.pop(key, None)
        self._progress.pop(str(key), None)

    def hear(self, key: str, frame: Frame, answer: Answer) -> None:
        """Take what the capsule that runs `key` says; in the thread that listens to it."""
        running = self.of(key)
        if frame.kind is Kind.PROGRESS:
            told = json.loads(bytes(frame.parts[0]))
            running.note(told) if isinstance(told, str) else running.progress(*told)
        elif frame.kind is Kind.FIND:
            parts = _found(running)
            said = b"nobody" if running.save_duration is None else b"none"
            answer(Kind.FOUND, [*frame.parts, *([said] if parts is None else [b"found", *parts])])
        else:
            self._writers.submit(_keep_for_capsule, running, frame.parts, answer)

    def note_progress(self, key: str, done: float, total: float, note: str) -> None:
        """Note how far a task says that it is, for the next heartbeat."""
        if key in self._running:
            self._progress[str(key)] = (done, total, note)

    # ------------------------------------------------------------ what the scheduler says

    def may_have(self, key: str) -> bool:
        """Return whether `key` had a checkpoint when it was sent here; called in any thread."""
        task = self.worker.state.tasks.get(key)
        return task is None or HAS_CHECKPOINT_ANNOTATION in (task.annotations or {})

    def ask(self, key: str) -> dict[str, Any]:
        """Return under which word `key` keeps its checkpoints, and which there are, newest first, with their holders.

        Called in a task's thread. Empty: a scheduler without the mesh's plugin, or one that wants the task elsewhere.
        """
        question = self.worker.scheduler.mesh_checkpoints(worker=self.worker.address, key=key)
        asked = asyncio.run_coroutine_threadsafe(question, self.worker.loop.asyncio_loop)
        try:
            return dict(asked.result(ANSWER_SECONDS) or {})
        except (OSError, TimeoutError) as error:
            asked.cancel()
            logger.warning("checkpoints of %s: the scheduler did not answer (%s)", key, type(error).__name__)
            return {}

    def tell(self, what: str, key: str, task: str, name: str, turn: asyncio.Lock) -> None:
        """Tell the scheduler what became of a checkpoint, from any thread; it hears in order what shares a `turn`."""

        async def in_turn() -> None:
            async with turn:
                await self._tell(what, key, task, name)

        self.worker.loop.asyncio_loop.call_soon_threadsafe(self._in_background, in_turn())

    async def _tell(self, what: str, key: str, task: str, name: str) -> None:
        """Say that one is ``kept`` here, was ``missing`` where it was to be copied from, or that this worker is
        ``unable`` to copy it, or that its task ``goes-on`` from it; do as the answer says."""
        if not self._cleans:
            self._cleans = True
            self._in_background(self._remove_old())
        try:
            answer = await self.worker.scheduler.mesh_checkpoint_told(
                worker=self.worker.address, what=what, key=key, task=task, name=name, shared=self.shared
            )
        except OSError as error:
            logger.warning("checkpoint of %s: the scheduler was not told (%s)", key, type(error).__name__)
            return
        if answer is not None:
            await asyncio.to_thread(self._keep_only, task, answer["keep"], answer["order"], name)

    def obey(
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
        self._in_background(self._obey(key, task, keep, order, copy, source))

    async def _obey(self, key: str, task: str, keep: Sequence[str], order: int, copy: str, source: str) -> None:
        await asyncio.to_thread(self._keep_only, task, keep, order)
        if not copy:
            return
        self.store.pin(task, copy)
        try:
            await self._copy(task, copy, source)
        except (Unusable, NoRoom, OSError) as error:
            # Most often the task has ended meanwhile.
            logger.info("checkpoint of %s: no copy from %s: %s: %s", key, source, type(error).__name__, error)
            await self._tell("missing" if isinstance(error, Unusable) else "unable", key, task, copy)
        else:
            await self._tell("kept", key, task, copy)

    def _keep_only(self, task: str, keep: Sequence[str], order: int, known: str = "") -> None:
        if order == FINAL_SEQUENCE_NUMBER:
            self.store.remove(task)
        else:
            self.store.keep_only(task, keep, order, known)

    # ------------------------------------------------------------ other workers

    async def piece(self, task: str, name: str, start: int) -> bytes | None:
        """Answer another worker with a piece of a content; None where it is not here."""
        try:
            return await asyncio.to_thread(self.store.piece, task, name, start)
        except (OSError, Unusable):
            return None

    async def fetched(self, task: str, name: str, source: str) -> list[Buffer]:
        """Return the parts of a checkpoint that the worker at `source` has.

        Raises:
            Unusable: it is not there, or not what it was.
            OSError: the other worker is gone, or does not answer.
        """
        return [await self._content(task, part, source) for part in named_in(await self._content(task, name, source))]

    async def _copy(self, task: str, name: str, source: str) -> None:
        listed = await self._content(task, name, source)
        # The list first: with it, what it names is not taken for something that nobody needs.
        await asyncio.to_thread(self.store.write, task, listed, name)
        for part in named_in(listed):
            if not self.store.has(task, part):
                await asyncio.to_thread(self.store.write, task, await self._content(task, part, source), part)

    async def _content(self, task: str, name: str, source: str) -> bytearray:
        data = bytearray()
        while True:
            async with asyncio.timeout(ANSWER_SECONDS):
                piece = await self.worker.rpc(source).mesh_checkpoint_piece(task=task, name=name, start=len(data))
            if piece is None:
                raise Unusable(f"{name[:12]} is not there any more")
            data += piece
            if len(piece) < PIECE:
                break
        if await asyncio.to_thread(name_of, data) != name:
            raise Unusable(f"{name[:12]} is not what was saved")
        return data

    # ------------------------------------------------------------ the loop

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        if self._closed:
            # A thread may still run what nobody wants any more.
            work.close()
            return
        task = asyncio.ensure_future(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _remove_old(self) -> None:
        """Begun with the first checkpoint here: most workers never have one, and need not look at a shared store."""
        while True:
            await asyncio.to_thread(self.store.remove_old, config.get_seconds("checkpoints.retention"))
            await asyncio.sleep(HOUR)


class Running:
    """The keeper of one execution of a task; called in the task's thread, or in the one that listens to its capsule."""

    def __init__(self, checkpoints: Checkpoints, key: str) -> None:
        self._checkpoints, self._key = checkpoints, key
        self._task = ""
        """The word under which the task keeps its checkpoints."""
        self._older: Iterator[Any] | None = None
        self._turn = asyncio.Lock()
        self._far, self._note = (0.0, 0.0), ""
        self.save_duration: float | None = 0.0
        self.tracker: Any = None

    def _known(self) -> Iterator[Any]:
        if self._older is None:
            about = self._checkpoints.ask(self._key)
            self._task = about.get("task", "")
            self._older = iter(about.get("kept", ()))
            if not self._task:
                self.save_duration = None
        return self._older

    def load(self) -> list[Buffer] | None:
        """Return the newest checkpoint that can be had whole; called again, the one before."""
        if not self._checkpoints.may_have(self._key):
            # The way to the scheduler and back is long on a busy machine, and few tasks have begun before.
            return None
        for name, holders in self._known():
            for source in holders:
                try:
                    parts = self._had_from(name, source)
                except (Unusable, OSError) as error:
                    logger.warning("checkpoint of %s from %s: %s", self._key, source, error or type(error).__name__)
                    continue
                self._checkpoints.tell("goes-on", self._key, self._task, name, self._turn)
                return parts
        return None

    def _had_from(self, name: str, source: str) -> list[Buffer]:
        here = self._checkpoints
        if here.shared or source == here.worker.address:
            return here.store.load(self._task, name)
        # Not into the own store, which may be full: the next checkpoint comes soon.
        fetching = here.fetched(self._task, name, source)
        return asyncio.run_coroutine_threadsafe(fetching, here.worker.loop.asyncio_loop).result()

    def save(self, parts: Sequence[Buffer]) -> None:
        """Store a checkpoint here, and have the scheduler see to its copy."""
        self._known()
        if not self._task:
            return
        self.save_duration, began = None, time.monotonic()
        try:
            name = self._checkpoints.store.save(self._task, parts)
            self._checkpoints.tell("kept", self._key, self._task, name, self._turn)
        except Exception as error:  # whatever the store's library raises is no matter of the task's
            logger.warning("%s goes on without a new checkpoint: %s: %s", self._key, type(error).__name__, error)
            self.save_duration = REFUSED_SECONDS
        else:
            self.save_duration = time.monotonic() - began

    def progress(self, done: float, total: float) -> None:
        """Note how far it is."""
        self._far = (done, total)
        self._checkpoints.note_progress(self._key, done, total, self._note)

    def note(self, text: str) -> None:
        """Note why it has to do without checkpoints."""
        self._note = text[:LONGEST_NOTE]
        self.progress(*self._far)


def _found(running: Running) -> list[Buffer] | None:
    try:
        return running.load()
    except Exception:  # the capsule waits for an answer, and can do without a checkpoint
        logger.exception("no checkpoint was found")
        return None


def _keep_for_capsule(running: Running, parts: Sequence[Buffer], answer: Answer) -> None:
    running.save(parts[1:])
    answer(Kind.KEPT, [parts[0], json.dumps(running.save_duration).encode()])


def _store(folder: str) -> tuple[Store, bool]:
    """Return the configured store and True, else one in `folder`."""
    url = str(config.get("checkpoints.url") or "")
    if url:
        try:
            return Store(url), True
        except (ImportError, ValueError, OSError) as error:
            logger.error("computemesh.checkpoints.url %r cannot be used, checkpoints stay on the nodes: %s", url, error)  # noqa: TRY400
    return Store(folder, config.get_bytes("checkpoints.quota")), False
