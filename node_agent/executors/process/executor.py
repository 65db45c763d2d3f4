"""The executor ``capsule`` of a Dask worker: each task in a process of its own that can be ended at once."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from computemesh import config
from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError
from computemesh.models.task_options import parse_task_options
from computemesh.models.usage import USAGE_TOPIC, AttemptUsage, encode_usage
from computemesh.node_agent.checkpoints.plugin import Checkpoints
from computemesh.node_agent.executors.process.channel import FINAL, OF_CHECKPOINTS, Buffer, Kind, pack, unpack
from computemesh.node_agent.executors.process.child import run_task
from computemesh.node_agent.executors.process.migratable import (
    MovableCapsule,
    Movables,
    NotThere,
    as_in_house,
    show_uploads,
)
from computemesh.node_agent.executors.process.outcomes import (
    Deliver,
    Died,
    Elsewhere,
    End,
    Fail,
    NeverStarted,
    Returned,
    Unusable,
    Unwound,
    Verdict,
    Wish,
    verdict,
)
from computemesh.node_agent.executors.process.pool import KEPT_SECONDS, Capsule, Series, Spares
from computemesh.node_agent.platforms.processes import peak_memory
from computemesh.node_agent.worker.credentials import DelegatedCredentials
from computemesh.node_agent.worker.task_logs import TaskLogPlugin
from computemesh.protocol.dask_extensions import (
    ADOPT_ANNOTATION,
    DUPLICATE_ANNOTATION,
    HAS_SNAPSHOT_ANNOTATION,
    MIGRATABLE_EXECUTOR,
    PROCESS_STARTED_OP,
    REUSE_GROUP_ANNOTATION,
)
from computemesh.protocol.worker import TaskProcessRef
from computemesh.runtime.output import TASK_LOG_TOPIC as PRINTED
from computemesh.sandbox.confinement import Confinement
from computemesh.utils.time import steady_time

logger = logging.getLogger("computemesh.node_agent")

# One task on its way through a capsule, and what is wanted of it meanwhile.


class Run:
    """One execution. What it asks is set before it begins."""

    def __init__(self, key: str, limit: float | None, series: str = "", shadow: bool = False) -> None:
        self.key = key
        self.limit = limit
        self.series = series
        """What tasks have in common that may run one after another in the same process; empty for none."""
        self.shadow = shadow
        """Whether the task is being run elsewhere too, and there officially."""
        self.number = -1
        """Dask's number of this execution; negative for what is no task of Dask's."""
        self.travels = False
        """Whether its capsule may move to another machine."""
        self.adopts = ""
        """The capsule that came from another machine with the task in it; empty for none."""
        self.imaged = False
        """Whether there may be an image of the task to go on from."""
        self.ran = 0.0
        """Seconds for which it had run there."""
        self.again = False
        """Whether its capsule can take another task."""
        self.wish = Wish.NONE
        self.peak = 0
        self.began = time.monotonic()
        self._lock = threading.Lock()
        self._capsule: Capsule | MovableCapsule | None = None

    def attach(self, capsule: Capsule | MovableCapsule) -> bool:
        """Give the run its capsule; returns False when it must not start any more."""
        with self._lock:
            if self.wish is not Wish.NONE and not self.adopts:
                return False
            self._capsule = capsule
            # One that runs already hears now what was wanted while it was on its way.
            if self.wish in (Wish.INTERRUPT, Wish.TIMEOUT):
                capsule.interrupt()
            elif self.wish is not Wish.NONE:
                capsule.kill()
            return True

    def detach(self) -> bool:
        """Take the capsule from the run; returns whether it may serve another: nobody has wanted this one's end."""
        with self._lock:
            self._capsule = None
            return self.again and self.wish is Wish.NONE

    def interrupt(self, wish: Wish) -> None:
        """Ask the task to stop: a KeyboardInterrupt in its main thread."""
        with self._lock:
            self.wish = self.wish or wish
            if self._capsule is not None:
                self._capsule.interrupt()

    def kill(self, wish: Wish) -> None:
        """End the task's process at once."""
        with self._lock:
            # A cancel outweighs all: nobody waits for the task's error any more.
            self.wish = wish if wish is Wish.CANCEL else self.wish or wish
            if self._capsule is not None:
                self.peak = max(self.peak, peak_memory(self._capsule.pid))
                self._capsule.kill()

    def place(self) -> TaskProcessRef | None:
        """Return where the task runs; None while it has no capsule."""
        capsule = self._capsule
        if capsule is None:
            return None
        return TaskProcessRef(str(self.key), capsule.pid, capsule.name if isinstance(capsule, MovableCapsule) else "")

    def look(self) -> int:
        """Note the capsule's peak memory so far and return it."""
        capsule = self._capsule
        if capsule is not None:
            self.peak = max(self.peak, peak_memory(capsule.pid))
        return self.peak


# What the newest tasks in capsules have used; the scheduler is told a moment after each has ended, for `mesh task`.


REMEMBERED = 1000
"""Ended tasks whose usage can still be asked for."""
SHORTEST = 0.02
"""Seconds under which a run is not told of: the telling would cost more than it says."""
SOON = 0.2
"""Seconds within which what has ended is told together."""


@dataclass(frozen=True, slots=True)
class Usage:
    """What one task used. Memory in bytes, times in seconds."""

    key: str
    run: int
    """Dask's number of the execution."""
    cpu: float
    peak: int
    seconds: float
    handover: float
    """From the worker's decision to run the task until its capsule had everything."""


class Ended:
    """The usage of the tasks that ended last on one worker, oldest first."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self._all: deque[Usage] = deque(maxlen=REMEMBERED)
        self._untold: list[AttemptUsage] = []

    def __iter__(self) -> Iterator[Usage]:
        return iter(tuple(self._all))

    def add(self, usage: Usage) -> None:
        """Note what a task has used; from any thread."""
        self._all.append(usage)
        if usage.run >= 0 and usage.seconds >= SHORTEST:
            used = AttemptUsage(usage.run, usage.seconds, usage.cpu, usage.peak)
            self.worker.loop.asyncio_loop.call_soon_threadsafe(self._tell_soon, used)

    def _tell_soon(self, used: AttemptUsage) -> None:
        if not self._untold:
            self.worker.loop.asyncio_loop.call_later(SOON, self._tell)
        self._untold.append(used)

    def _tell(self) -> None:
        found, self._untold = self._untold, []
        self.worker.log_event(USAGE_TOPIC, encode_usage(found))


NAME = "process"
UNDELIVERED = 1000
"""Messages of one task that may wait for the worker's loop before the task itself has to wait."""
MOST_CAPSULES = 256
"""Tasks that wait for others hold no slot, but a capsule and a thread that reads it."""
LOOK_SECONDS = 0.5
"""Between two looks whether a task that waits for its image is still wanted."""
ATTEMPTS = 3
"""Capsules that may end while they read one task, before the task is given up."""


class CapsuleExecutor(Executor):
    """Runs a worker's tasks in capsules. `install` puts it into a worker."""

    def __init__(
        self,
        worker: Any,
        checkpoints: Checkpoints,
        spares: int | None = None,
        confinement: Confinement | None = None,
        movables: Movables | None = None,
    ) -> None:
        wanted = config.get("agent.warm-processes") if spares is None else spares
        self.worker = worker
        self._checkpoints = checkpoints
        self.node = str(worker.name)
        self.grace = config.get_seconds("notebook.interrupt-grace")
        self._confinement = confinement
        self.spares = Spares(wanted, confinement=confinement)
        self._series = Series()
        self._movables = movables
        self.running: dict[str, Run] = {}
        self.ended = Ended(worker)
        self.counts = {"finished": 0, "failed": 0, "ended": 0}
        self._credentials = DelegatedCredentials(worker)
        self._threads = ThreadPoolExecutor(MOST_CAPSULES, thread_name_prefix="process")
        self.serve(worker)

    def serve(self, worker: Any) -> None:
        """Speak by this worker from now on."""
        self.worker = self.ended.worker = self._credentials.worker = worker
        if self._movables is not None:
            show_uploads(Path(worker.local_directory))

    # ------------------------------------------------------------ what Dask calls

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run one task as `distributed.Worker.execute` asks for it, on the worker's loop.

        The arguments are the task's specification, its data and the clock's delay; `fn`, Dask's own runner, is
        replaced by the one inside the capsule.
        """
        run_spec, data, delay = args
        key = run_spec.key
        run = Run(
            key,
            self._limit(key),
            self._annotated(key, REUSE_GROUP_ANNOTATION) or "",
            bool(self._annotated(key, DUPLICATE_ANNOTATION)),
        )
        self._travels(run)
        task = self.worker.state.tasks.get(key)
        run.number = task.run_id if task is not None else -1
        self.running[key] = run
        return self._threads.submit(self._through, run, run_spec, data, delay)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End all capsules."""
        for run in list(self.running.values()):
            run.kill(Wish.CANCEL)
        self.spares.close()
        self._threads.shutdown(wait=wait, cancel_futures=cancel_futures)

    # ------------------------------------------------------------ what the mesh calls

    def signal(self, key: str, how: str = "interrupt", **_kwargs: Any) -> None:
        """Stop the task `key`, on the worker's loop: ``interrupt`` it, or ``kill`` it at once.

        A task that is not here, or no longer, is no error: the message may have crossed its end.
        """
        run = self.running.get(key)
        if how not in ("interrupt", "kill"):
            logger.warning("capsule %s: unknown signal %r", key, how)
        elif run is None:
            logger.info("capsule %s: %s came when it was not running", key, how)
        elif how == "kill":
            run.kill(Wish.KILL)
        else:
            self._interrupt(run, Wish.INTERRUPT)

    def secede(self, key: str, **_kwargs: Any) -> None:
        """Let others have the slot of `key`, which uses the mesh itself and may wait for them; on the worker's loop."""
        from distributed.worker_state_machine import SecedeEvent

        run = self.running.get(key)
        if run is not None:
            seconds_so_far = time.monotonic() - run.began
            self.worker.handle_stimulus(
                SecedeEvent(key=key, compute_duration=seconds_so_far, stimulus_id=f"mesh-secede-{time.time()}")
            )

    def cancel(self, key: str) -> None:
        """End `key` because the scheduler no longer wants it here."""
        run = self.running.get(key)
        if run is not None:
            run.kill(Wish.CANCEL)

    def metrics(self, _worker: Any = None) -> dict[str, Any]:
        """Return what goes into the worker's heartbeat: executors, counts, and the memory of running capsules."""
        runs = list(self.running.values())
        return {
            "executors": [NAME] if self._movables is None else [NAME, MIGRATABLE_EXECUTOR],
            "capsules": len(runs),
            "spares": self.spares.ready,
            "memory": sum(run.look() for run in runs),
            **self.counts,
        }

    def places(self) -> tuple[TaskProcessRef, ...]:
        """Return where each task runs, and which processes wait for one."""
        running = [place for run in list(self.running.values()) if (place := run.place()) is not None]
        return (*running, *(TaskProcessRef("", process) for process in self.spares.processes()))

    # ------------------------------------------------------------ on the loop

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop: asyncio.AbstractEventLoop = self.worker.loop.asyncio_loop
        return loop

    def _limit(self, key: str) -> float | None:
        asked = self._annotated(key, "mesh")
        limit = asked.get("timeout") if isinstance(asked, Mapping) else None
        return parse_task_options({"timeout": limit}).timeout or None

    def _travels(self, run: Run) -> None:
        """Find out whether the task is to be in a capsule that may travel, or is in one already."""
        asked, adopted = self._annotated(run.key, "mesh"), self._annotated(run.key, ADOPT_ANNOTATION)
        if isinstance(adopted, Mapping):
            run.adopts, run.ran = str(adopted["name"]), float(adopted["ran"])
        run.travels = bool(run.adopts) or (isinstance(asked, Mapping) and bool(asked.get("migrate")))
        run.imaged = bool(self._annotated(run.key, HAS_SNAPSHOT_ANNOTATION)) and not run.adopts and not run.shadow
        if run.travels:
            run.series = ""

    def _annotated(self, key: str, name: str) -> Any:
        task = self.worker.state.tasks.get(key)
        return (task.annotations or {}).get(name) if task is not None else None

    def _interrupt(self, run: Run, wish: Wish) -> None:
        run.interrupt(wish)
        self._loop.call_later(self.grace, run.kill, wish)

    def _later(self, seconds: float, act: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(self._loop.call_later, seconds, act, *arguments)

    def _end_old_capsules(self) -> None:
        self._series.end_old(time.monotonic() - KEPT_SECONDS + 0.01)

    def _out_of_time(self, run: Run) -> None:
        if self.running.get(run.key) is run:
            self._interrupt(run, Wish.TIMEOUT)

    # ------------------------------------------------------------ one thread a task

    def _through(self, run: Run, run_spec: Any, data: Mapping[Any, Any], delay: float) -> dict[str, Any]:
        start = steady_time() + delay
        value: Any = None
        try:
            try:
                # The worker's own path, because it grows: uploaded files, environments.
                path = as_in_house(sys.path, self.worker.local_directory) if run.travels else sys.path
                head = json.dumps({"path": path, "again": bool(run.series)}).encode()
                parts = [head, *pack((run_task, (run_spec, data, delay)))] if not run.adopts else []
            except Exception as error:  # whatever the user's objects raise on being pickled
                return self._failed(
                    TaskDiedError(f"Cannot be sent to its capsule: {type(error).__name__}: {error}"), start
                )
            try:
                end, value = self._in_capsule(run, parts)
            except ComputeMeshError as error:
                return self._failed(error, start)
            decided = verdict(end, run.wish, self.node, run.limit, self.grace)
            return self._message(decided, value, start)
        finally:
            if self.running.get(run.key) is run:
                del self.running[run.key]

    def _in_capsule(self, run: Run, parts: list[Buffer]) -> tuple[End, Any]:
        for _attempt in range(ATTEMPTS):
            try:
                capsule = self._taken(run)
            except NotThere as error:
                logger.warning("%s cannot go on here: %s", run.key, error)
                return Elsewhere(), None
            try:
                if not run.attach(capsule):
                    return NeverStarted(), None
                try:
                    if not run.adopts:
                        capsule.send(Kind.RUN, parts)
                except OSError:
                    # It starts nothing before it has all; so another may try, unless this one was ended on purpose.
                    if run.wish is Wish.NONE:
                        continue
                    return NeverStarted(), None
                handed = time.monotonic()
                if run.limit is not None:
                    self._later(max(0.0, run.limit - run.ran), self._out_of_time, run)
                if isinstance(capsule, MovableCapsule):
                    self._say_where(run, capsule.name)
                return self._listen(run, capsule, handed)
            finally:
                self._credentials.remove(run.key)
                if run.detach() and isinstance(capsule, Capsule):
                    self._series.keep(run.series, capsule)
                    self._later(KEPT_SECONDS, self._end_old_capsules)
                else:
                    # The result is here, or there will be none. A thread that the task left running ends with it.
                    capsule.kill()
                    capsule.channel.close()
        raise TaskDiedError(
            f"The task could not be handed to a capsule on {self.node}: {ATTEMPTS} of them ended while they read it; "
            "most often the node has too little memory for its arguments"
        )

    def _taken(self, run: Run) -> Capsule | MovableCapsule:
        """Return a capsule for a task, or the one that it is in.

        Raises:
            NotThere: the task was to come from another machine.
            TaskDiedError: capsules cannot be started here.
        """
        if run.travels and self._movables is not None:
            if run.adopts:
                return self._movables.adopt(run.adopts)
            if run.imaged and (revived := self._revived(run, self._movables)) is not None:
                return revived
            try:
                return self._movables.start()
            except NotThere as error:
                logger.warning("%s runs in a capsule that cannot travel: %s", run.key, error)
        elif run.adopts:
            raise NotThere("this worker takes no capsules of others")
        return self._series.take(run.series) or self.spares.take()

    def _revived(self, run: Run, movables: Movables) -> MovableCapsule | None:
        """Return the capsule that goes on from an image of the task; None: there is none, and it begins anew."""
        run.imaged = False
        question = self.worker.scheduler.mesh_image(worker=self.worker.address, key=run.key)
        asked = asyncio.run_coroutine_threadsafe(question, self._loop)
        # As long as an image needs to come here, unless nobody wants it any more.
        while run.wish is Wish.NONE and not wait([asked], LOOK_SECONDS).done:
            pass
        try:
            answer = asked.result(0) if asked.done() else {}
            if not answer:
                return None
            capsule = movables.adopt(answer["name"])
        except Exception as error:  # whatever it is, the task can begin anew
            logger.warning("%s does not go on from its image: %s", run.key, error)
            return None
        finally:
            asked.cancel()
        run.adopts, run.ran = capsule.name, float(answer["ran"])
        return capsule

    def _say_where(self, run: Run, name: str) -> None:
        about = {"op": PROCESS_STARTED_OP, "key": run.key, "run_id": run.number, "name": name}
        self._loop.call_soon_threadsafe(self.worker.batched_send, about)

    def _listen(self, run: Run, capsule: Capsule | MovableCapsule, handed: float) -> tuple[End, Any]:
        """Pass on what the capsule emits until its end."""
        undelivered = threading.BoundedSemaphore(UNDELIVERED)
        try:
            while (frame := capsule.read()).kind not in FINAL:
                if frame.kind is Kind.READY:
                    continue  # it was heard on the machine where it began
                if frame.kind is Kind.ASK:
                    number, request = frame.parts
                    answer = self._credentials.request(run.key, bytes(request), self._own_folder(capsule))
                    capsule.answer(Kind.ANSWER, [number, answer])
                    continue
                if frame.kind in OF_CHECKPOINTS:
                    self._checkpoints.hear(run.key, frame, capsule.answer)
                    continue
                undelivered.acquire()
                self._loop.call_soon_threadsafe(self._emitted, run, bytes(frame.parts[0]), capsule.place, undelivered)
        except (EOFError, OSError, ValueError):
            # The stream's end comes a moment before the zygote's notice of how it ended.
            if not capsule.ended.wait(0.5):
                capsule.kill()
                capsule.ended.wait(10.0)
            self._remember(run, capsule.cpu, 0, handed)
            if isinstance(capsule, MovableCapsule) and capsule.why:
                return Elsewhere(), None
            return Died(capsule.code), None
        about = json.loads(bytes(frame.parts[0]))
        self._remember(run, about["cpu"], about["peak"], handed)
        run.again = about["again"]
        if about["later"]:
            self.spares.preload_later()
        return _read_final(frame.kind, frame.parts)

    def _own_folder(self, capsule: Capsule | MovableCapsule) -> str:
        if isinstance(capsule, MovableCapsule):
            return ""
        if self._confinement is None:
            return str(self.worker.local_directory)
        return str(Path(self._confinement.tasks, str(capsule.pid)))

    def _remember(self, run: Run, cpu: float, peak: int, handed: float) -> None:
        seconds = time.monotonic() - run.began
        # The clock of a process that has moved begins anew.
        self.ended.add(Usage(run.key, run.number, max(0.0, cpu), max(peak, run.peak), seconds, handed - run.began))

    def _emitted(
        self, run: Run, packed: bytes, place: tuple[str, int] | None, undelivered: threading.BoundedSemaphore
    ) -> None:
        undelivered.release()
        topic, message = msgspec.msgpack.decode(packed)
        if topic == PRINTED:
            if logs := self.worker.plugins.get(TaskLogPlugin.name):
                logs.set_log(run.key, run.number, message["text"])
            return
        message["key"] = str(run.key)
        if place is not None:
            message["position"] = (*place, self.node)
        if run.shadow:
            message["duplicate_node"] = self.node
        self.worker.log_event(topic, message)

    # ------------------------------------------------------------ Dask's messages

    def _message(self, decided: Verdict, value: Any, start: float) -> dict[str, Any]:
        if isinstance(decided, Fail):
            return self._failed(decided.error, start)
        if not isinstance(decided, Deliver):
            return self._rescheduled(start)
        message: dict[str, Any] = value
        if message["op"] == "task-finished":
            result = message["result"]
            message["type"] = type(result) if result is not None else None
            self.counts["finished"] += 1
        elif message.pop("reschedule", False):
            return self._rescheduled(start)
        else:
            message["actual_exception"] = TaskDiedError(message["exception_text"])
            self.counts["failed"] += 1
        return message

    def _failed(self, error: ComputeMeshError, start: float) -> dict[str, Any]:
        self.counts["ended" if isinstance(error, TaskInterruptedError) else "failed"] += 1
        return _erred(error, start)

    def _rescheduled(self, start: float) -> dict[str, Any]:
        from distributed.exceptions import Reschedule

        self.counts["ended"] += 1
        return _erred(Reschedule(), start)


def _read_final(kind: Kind, parts: tuple[Buffer, ...]) -> tuple[End, Any]:
    if kind is Kind.RESULT:
        try:
            return Returned(), unpack(parts[1:])
        except Exception as error:  # whatever the user's objects raise on being read
            return Unusable(f"returned what cannot be read back: {type(error).__name__}: {error}"), None
    text = bytes(parts[1]).decode(errors="replace")
    return (Unwound(text) if kind is Kind.INTERRUPTED else Unusable(text)), None


def _erred(error: Exception, start: float) -> dict[str, Any]:
    from distributed.core import error_message

    message: dict[str, Any] = error_message(error)  # type: ignore[assignment]
    return {
        **message,
        "op": "task-erred",
        "actual_exception": error,
        "thread": threading.get_ident(),
        "start": start,
        "stop": max(start, steady_time()),
    }
