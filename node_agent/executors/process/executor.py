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
from computemesh.node_agent.checkpoints.plugin import CheckpointExtension
from computemesh.node_agent.executors.process.channel import (
    CHECKPOINT_FRAMES,
    FINAL_FRAMES,
    Buffer,
    FrameKind,
    pack,
    unpack,
)
from computemesh.node_agent.executors.process.child import run_task
from computemesh.node_agent.executors.process.migratable import (
    MigratableProcess,
    MigratableProcessClient,
    ProcessUnavailableError,
    expose_uploads,
    translate_sys_path,
)
from computemesh.node_agent.executors.process.outcomes import (
    Deliver,
    Died,
    Fail,
    Interrupted,
    NeverStarted,
    NoResult,
    NotOnNode,
    ProcessOutcome,
    Returned,
    StopReason,
    TaskAction,
    choose_action,
)
from computemesh.node_agent.executors.process.pool import REUSE_TIMEOUT, ForkedProcess, ReusePool, WarmPool
from computemesh.node_agent.platforms.processes import get_peak_memory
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


class TaskAttempt:
    """One execution. What it asks is set before it begins."""

    def __init__(self, key: str, timeout: float | None, reuse_group: str = "", is_duplicate: bool = False) -> None:
        self.key = key
        self.timeout = timeout
        self.reuse_group = reuse_group
        """What tasks have in common that may run one after another in the same process; empty for none."""
        self.is_duplicate = is_duplicate
        """Whether the task is being run elsewhere too, and there officially."""
        self.run_id = -1
        """Dask's number of this execution; negative for what is no task of Dask's."""
        self.migratable = False
        """Whether its capsule may move to another machine."""
        self.adopted_process = ""
        """The capsule that came from another machine with the task in it; empty for none."""
        self.has_snapshot = False
        """Whether there may be an image of the task to go on from."""
        self.previous_runtime = 0.0
        """Seconds for which it had run there."""
        self.reusable = False
        """Whether its capsule can take another task."""
        self.stop_reason = StopReason.NONE
        self.peak_memory = 0
        self.start_time = time.monotonic()
        self._lock = threading.Lock()
        self._process: ForkedProcess | MigratableProcess | None = None

    def attach(self, process: ForkedProcess | MigratableProcess) -> bool:
        """Give the run its capsule; returns False when it must not start any more."""
        with self._lock:
            if self.stop_reason is not StopReason.NONE and not self.adopted_process:
                return False
            self._process = process
            # One that runs already hears now what was wanted while it was on its way.
            if self.stop_reason in (StopReason.INTERRUPT, StopReason.TIMEOUT):
                process.interrupt()
            elif self.stop_reason is not StopReason.NONE:
                process.kill()
            return True

    def detach(self) -> bool:
        """Take the capsule from the run; returns whether it may serve another: nobody has wanted this one's end."""
        with self._lock:
            self._process = None
            return self.reusable and self.stop_reason is StopReason.NONE

    def interrupt(self, reason: StopReason) -> None:
        """Ask the task to stop: a KeyboardInterrupt in its main thread."""
        with self._lock:
            self.stop_reason = self.stop_reason or reason
            if self._process is not None:
                self._process.interrupt()

    def kill(self, reason: StopReason) -> None:
        """End the task's process at once."""
        with self._lock:
            # A cancel outweighs all: nobody waits for the task's error any more.
            self.stop_reason = reason if reason is StopReason.CANCEL else self.stop_reason or reason
            if self._process is not None:
                self.peak_memory = max(self.peak_memory, get_peak_memory(self._process.pid))
                self._process.kill()

    def get_process_ref(self) -> TaskProcessRef | None:
        """Return where the task runs; None while it has no capsule."""
        process = self._process
        if process is None:
            return None
        return TaskProcessRef(
            str(self.key), process.pid, process.name if isinstance(process, MigratableProcess) else ""
        )

    def sample_memory(self) -> int:
        """Note the capsule's peak memory so far and return it."""
        process = self._process
        if process is not None:
            self.peak_memory = max(self.peak_memory, get_peak_memory(process.pid))
        return self.peak_memory


# What the newest tasks in capsules have used; the scheduler is told a moment after each has ended, for `mesh task`.


USAGE_HISTORY_SIZE = 1000
"""Ended tasks whose usage can still be asked for."""
MIN_REPORTED_RUNTIME = 0.02
"""Seconds under which a run is not told of: the telling would cost more than it says."""
USAGE_BATCH_INTERVAL = 0.2
"""Seconds within which what has ended is told together."""


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    """What one task used. Memory in bytes, times in seconds."""

    key: str
    run_id: int
    """Dask's number of the execution."""
    cpu: float
    peak_memory: int
    runtime: float
    dispatch_time: float
    """From the worker's decision to run the task until its capsule had everything."""


class UsageReporter:
    """The usage of the tasks that ended last on one worker, oldest first."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self._history: deque[ProcessUsage] = deque(maxlen=USAGE_HISTORY_SIZE)
        self._batch: list[AttemptUsage] = []

    def __iter__(self) -> Iterator[ProcessUsage]:
        return iter(tuple(self._history))

    def add(self, usage: ProcessUsage) -> None:
        """Note what a task has used; from any thread."""
        self._history.append(usage)
        if usage.run_id >= 0 and usage.runtime >= MIN_REPORTED_RUNTIME:
            record = AttemptUsage(usage.run_id, usage.runtime, usage.cpu, usage.peak_memory)
            self.worker.loop.asyncio_loop.call_soon_threadsafe(self._enqueue, record)

    def _enqueue(self, record: AttemptUsage) -> None:
        if not self._batch:
            self.worker.loop.asyncio_loop.call_later(USAGE_BATCH_INTERVAL, self._flush)
        self._batch.append(record)

    def _flush(self) -> None:
        batch, self._batch = self._batch, []
        self.worker.log_event(USAGE_TOPIC, encode_usage(batch))


EXECUTOR_NAME = "process"
MAX_PENDING_MESSAGES = 1000
"""Messages of one task that may wait for the worker's loop before the task itself has to wait."""
MAX_PROCESSES = 256
"""Tasks that wait for others hold no slot, but a capsule and a thread that reads it."""
RESTORE_POLL_INTERVAL = 0.5
"""Between two looks whether a task that waits for its image is still wanted."""
MAX_SEND_ATTEMPTS = 3
"""Capsules that may end while they read one task, before the task is given up."""


class ProcessExecutor(Executor):
    """Runs a worker's tasks in capsules. `install` puts it into a worker."""

    def __init__(
        self,
        worker: Any,
        checkpoints: CheckpointExtension,
        warm_processes: int | None = None,
        confinement: Confinement | None = None,
        migratable: MigratableProcessClient | None = None,
    ) -> None:
        pool_size = config.get("agent.warm-processes") if warm_processes is None else warm_processes
        self.worker = worker
        self._checkpoints = checkpoints
        self.node = str(worker.name)
        self.grace_period = config.get_seconds("notebook.interrupt-grace")
        self._confinement = confinement
        self.pool = WarmPool(pool_size, confinement=confinement)
        self._reusable = ReusePool()
        self._migratable = migratable
        self.running: dict[str, TaskAttempt] = {}
        self.usage = UsageReporter(worker)
        self.counts = {"finished": 0, "failed": 0, "ended": 0}
        self._credentials = DelegatedCredentials(worker)
        self._threads = ThreadPoolExecutor(MAX_PROCESSES, thread_name_prefix="process")
        self.bind(worker)

    def bind(self, worker: Any) -> None:
        """Speak by this worker from now on."""
        self.worker = self.usage.worker = self._credentials.worker = worker
        if self._migratable is not None:
            expose_uploads(Path(worker.local_directory))

    # ------------------------------------------------------------ what Dask calls

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run one task as `distributed.Worker.execute` asks for it, on the worker's loop.

        The arguments are the task's specification, its data and the clock's delay; `fn`, Dask's own runner, is
        replaced by the one inside the capsule.
        """
        run_spec, data, delay = args
        key = run_spec.key
        attempt = TaskAttempt(
            key,
            self._get_timeout(key),
            self._get_annotation(key, REUSE_GROUP_ANNOTATION) or "",
            bool(self._get_annotation(key, DUPLICATE_ANNOTATION)),
        )
        self._read_migration_options(attempt)
        task = self.worker.state.tasks.get(key)
        attempt.run_id = task.run_id if task is not None else -1
        self.running[key] = attempt
        return self._threads.submit(self._execute, attempt, run_spec, data, delay)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End all capsules."""
        for attempt in list(self.running.values()):
            attempt.kill(StopReason.CANCEL)
        self.pool.close()
        self._threads.shutdown(wait=wait, cancel_futures=cancel_futures)

    # ------------------------------------------------------------ what the mesh calls

    def signal(self, key: str, how: str = "interrupt", **_kwargs: Any) -> None:
        """Stop the task `key`, on the worker's loop: ``interrupt`` it, or ``kill`` it at once.

        A task that is not here, or no longer, is no error: the message may have crossed its end.
        """
        attempt = self.running.get(key)
        if how not in ("interrupt", "kill"):
            logger.warning("capsule %s: unknown signal %r", key, how)
        elif attempt is None:
            logger.info("capsule %s: %s came when it was not running", key, how)
        elif how == "kill":
            attempt.kill(StopReason.KILL)
        else:
            self._interrupt(attempt, StopReason.INTERRUPT)

    def secede(self, key: str, **_kwargs: Any) -> None:
        """Let others have the slot of `key`, which uses the mesh itself and may wait for them; on the worker's loop."""
        from distributed.worker_state_machine import SecedeEvent

        attempt = self.running.get(key)
        if attempt is not None:
            elapsed = time.monotonic() - attempt.start_time
            self.worker.handle_stimulus(
                SecedeEvent(key=key, compute_duration=elapsed, stimulus_id=f"mesh-secede-{time.time()}")
            )

    def cancel(self, key: str) -> None:
        """End `key` because the scheduler no longer wants it here."""
        attempt = self.running.get(key)
        if attempt is not None:
            attempt.kill(StopReason.CANCEL)

    def metrics(self, _worker: Any = None) -> dict[str, Any]:
        """Return what goes into the worker's heartbeat: executors, counts, and the memory of running capsules."""
        attempts = list(self.running.values())
        return {
            "executors": [EXECUTOR_NAME] if self._migratable is None else [EXECUTOR_NAME, MIGRATABLE_EXECUTOR],
            "capsules": len(attempts),
            "spares": self.pool.ready,
            "memory": sum(attempt.sample_memory() for attempt in attempts),
            **self.counts,
        }

    def list_processes(self) -> tuple[TaskProcessRef, ...]:
        """Return where each task runs, and which processes wait for one."""
        running = [ref for attempt in list(self.running.values()) if (ref := attempt.get_process_ref()) is not None]
        return (*running, *(TaskProcessRef("", pid) for pid in self.pool.list_pids()))

    # ------------------------------------------------------------ on the loop

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop: asyncio.AbstractEventLoop = self.worker.loop.asyncio_loop
        return loop

    def _get_timeout(self, key: str) -> float | None:
        options = self._get_annotation(key, "mesh")
        timeout = options.get("timeout") if isinstance(options, Mapping) else None
        return parse_task_options({"timeout": timeout}).timeout or None

    def _read_migration_options(self, attempt: TaskAttempt) -> None:
        """Find out whether the task is to be in a capsule that may travel, or is in one already."""
        options, adopted = (
            self._get_annotation(attempt.key, "mesh"),
            self._get_annotation(attempt.key, ADOPT_ANNOTATION),
        )
        if isinstance(adopted, Mapping):
            attempt.adopted_process, attempt.previous_runtime = str(adopted["name"]), float(adopted["runtime"])
        attempt.migratable = bool(attempt.adopted_process) or (
            isinstance(options, Mapping) and bool(options.get("migrate"))
        )
        attempt.has_snapshot = (
            bool(self._get_annotation(attempt.key, HAS_SNAPSHOT_ANNOTATION))
            and not attempt.adopted_process
            and not attempt.is_duplicate
        )
        if attempt.migratable:
            attempt.reuse_group = ""

    def _get_annotation(self, key: str, name: str) -> Any:
        task = self.worker.state.tasks.get(key)
        return (task.annotations or {}).get(name) if task is not None else None

    def _interrupt(self, attempt: TaskAttempt, reason: StopReason) -> None:
        attempt.interrupt(reason)
        self._loop.call_later(self.grace_period, attempt.kill, reason)

    def _call_later(self, seconds: float, callback: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(self._loop.call_later, seconds, callback, *arguments)

    def _expire_reusable(self) -> None:
        self._reusable.expire(time.monotonic() - REUSE_TIMEOUT + 0.01)

    def _handle_timeout(self, attempt: TaskAttempt) -> None:
        if self.running.get(attempt.key) is attempt:
            self._interrupt(attempt, StopReason.TIMEOUT)

    # ------------------------------------------------------------ one thread a task

    def _execute(self, attempt: TaskAttempt, run_spec: Any, data: Mapping[Any, Any], delay: float) -> dict[str, Any]:
        start = steady_time() + delay
        value: Any = None
        try:
            try:
                # The worker's own path, because it grows: uploaded files, environments.
                path = translate_sys_path(sys.path, self.worker.local_directory) if attempt.migratable else sys.path
                header = json.dumps({"path": path, "again": bool(attempt.reuse_group)}).encode()
                parts = [header, *pack((run_task, (run_spec, data, delay)))] if not attempt.adopted_process else []
            except Exception as error:  # whatever the user's objects raise on being pickled
                return self._fail(
                    TaskDiedError(f"Cannot be sent to its capsule: {type(error).__name__}: {error}"), start
                )
            try:
                outcome, value = self._run_in_process(attempt, parts)
            except ComputeMeshError as error:
                return self._fail(error, start)
            action = choose_action(outcome, attempt.stop_reason, self.node, attempt.timeout, self.grace_period)
            return self._build_message(action, value, start)
        finally:
            if self.running.get(attempt.key) is attempt:
                del self.running[attempt.key]

    def _run_in_process(self, attempt: TaskAttempt, parts: list[Buffer]) -> tuple[ProcessOutcome, Any]:
        for _attempt in range(MAX_SEND_ATTEMPTS):
            try:
                process = self._acquire_process(attempt)
            except ProcessUnavailableError as error:
                logger.warning("%s cannot go on here: %s", attempt.key, error)
                return NotOnNode(), None
            try:
                if not attempt.attach(process):
                    return NeverStarted(), None
                try:
                    if not attempt.adopted_process:
                        process.send(FrameKind.RUN, parts)
                except OSError:
                    # It starts nothing before it has all; so another may try, unless this one was ended on purpose.
                    if attempt.stop_reason is StopReason.NONE:
                        continue
                    return NeverStarted(), None
                dispatched_at = time.monotonic()
                if attempt.timeout is not None:
                    self._call_later(
                        max(0.0, attempt.timeout - attempt.previous_runtime), self._handle_timeout, attempt
                    )
                if isinstance(process, MigratableProcess):
                    self._report_process(attempt, process.name)
                return self._read_frames(attempt, process, dispatched_at)
            finally:
                self._credentials.remove(attempt.key)
                if attempt.detach() and isinstance(process, ForkedProcess):
                    self._reusable.release(attempt.reuse_group, process)
                    self._call_later(REUSE_TIMEOUT, self._expire_reusable)
                else:
                    # The result is here, or there will be none. A thread that the task left running ends with it.
                    process.kill()
                    process.channel.close()
        raise TaskDiedError(
            f"The task could not be handed to a capsule on {self.node}: {MAX_SEND_ATTEMPTS} of them ended while they read it; "
            "most often the node has too little memory for its arguments"
        )

    def _acquire_process(self, attempt: TaskAttempt) -> ForkedProcess | MigratableProcess:
        """Return a capsule for a task, or the one that it is in.

        Raises:
            NotThere: the task was to come from another machine.
            TaskDiedError: capsules cannot be started here.
        """
        if attempt.migratable and self._migratable is not None:
            if attempt.adopted_process:
                return self._migratable.adopt(attempt.adopted_process)
            if attempt.has_snapshot and (restored := self._restore_snapshot(attempt, self._migratable)) is not None:
                return restored
            try:
                return self._migratable.start()
            except ProcessUnavailableError as error:
                logger.warning("%s runs in a capsule that cannot travel: %s", attempt.key, error)
        elif attempt.adopted_process:
            raise ProcessUnavailableError("this worker takes no capsules of others")
        return self._reusable.acquire(attempt.reuse_group) or self.pool.acquire()

    def _restore_snapshot(self, attempt: TaskAttempt, migratable: MigratableProcessClient) -> MigratableProcess | None:
        """Return the capsule that goes on from an image of the task; None: there is none, and it begins anew."""
        attempt.has_snapshot = False
        request = self.worker.scheduler.mesh_image(worker=self.worker.address, key=attempt.key)
        future = asyncio.run_coroutine_threadsafe(request, self._loop)
        # As long as an image needs to come here, unless nobody wants it any more.
        while attempt.stop_reason is StopReason.NONE and not wait([future], RESTORE_POLL_INTERVAL).done:
            pass
        try:
            response = future.result(0) if future.done() else {}
            if not response:
                return None
            process = migratable.adopt(response["name"])
        except Exception as error:  # whatever it is, the task can begin anew
            logger.warning("%s does not go on from its image: %s", attempt.key, error)
            return None
        finally:
            future.cancel()
        attempt.adopted_process, attempt.previous_runtime = process.name, float(response["runtime"])
        return process

    def _report_process(self, attempt: TaskAttempt, name: str) -> None:
        message = {"op": PROCESS_STARTED_OP, "key": attempt.key, "run_id": attempt.run_id, "name": name}
        self._loop.call_soon_threadsafe(self.worker.batched_send, message)

    def _read_frames(
        self, attempt: TaskAttempt, process: ForkedProcess | MigratableProcess, dispatched_at: float
    ) -> tuple[ProcessOutcome, Any]:
        """Pass on what the capsule emits until its end."""
        pending = threading.BoundedSemaphore(MAX_PENDING_MESSAGES)
        try:
            while (frame := process.read()).kind not in FINAL_FRAMES:
                if frame.kind is FrameKind.READY:
                    continue  # it was heard on the machine where it began
                if frame.kind is FrameKind.REQUEST_CREDENTIALS:
                    request_id, request = frame.parts
                    response = self._credentials.request(attempt.key, bytes(request), self._get_task_directory(process))
                    process.reply(FrameKind.CREDENTIALS, [request_id, response])
                    continue
                if frame.kind in CHECKPOINT_FRAMES:
                    self._checkpoints.handle_frame(attempt.key, frame, process.reply)
                    continue
                pending.acquire()
                self._loop.call_soon_threadsafe(
                    self._forward_message, attempt, bytes(frame.parts[0]), process.position, pending
                )
        except (EOFError, OSError, ValueError):
            # The stream's end comes a moment before the zygote's notice of how it ended.
            if not process.exited.wait(0.5):
                process.kill()
                process.exited.wait(10.0)
            self._record_usage(attempt, process.cpu, 0, dispatched_at)
            if isinstance(process, MigratableProcess) and process.error:
                return NotOnNode(), None
            return Died(process.exit_code), None
        stats = json.loads(bytes(frame.parts[0]))
        self._record_usage(attempt, stats["cpu"], stats["peak"], dispatched_at)
        attempt.reusable = stats["again"]
        if stats["later"]:
            self.pool.preload_deferred()
        return _parse_final_frame(frame.kind, frame.parts)

    def _get_task_directory(self, process: ForkedProcess | MigratableProcess) -> str:
        if isinstance(process, MigratableProcess):
            return ""
        if self._confinement is None:
            return str(self.worker.local_directory)
        return str(Path(self._confinement.tasks, str(process.pid)))

    def _record_usage(self, attempt: TaskAttempt, cpu: float, peak: int, dispatched_at: float) -> None:
        seconds = time.monotonic() - attempt.start_time
        # The clock of a process that has moved begins anew.
        self.usage.add(
            ProcessUsage(
                attempt.key,
                attempt.run_id,
                max(0.0, cpu),
                max(peak, attempt.peak_memory),
                seconds,
                dispatched_at - attempt.start_time,
            )
        )

    def _forward_message(
        self, attempt: TaskAttempt, packed: bytes, position: tuple[str, int] | None, pending: threading.BoundedSemaphore
    ) -> None:
        pending.release()
        topic, message = msgspec.msgpack.decode(packed)
        if topic == PRINTED:
            if logs := self.worker.plugins.get(TaskLogPlugin.name):
                logs.set_log(attempt.key, attempt.run_id, message["text"])
            return
        message["key"] = str(attempt.key)
        if position is not None:
            message["position"] = (*position, self.node)
        if attempt.is_duplicate:
            message["duplicate_node"] = self.node
        self.worker.log_event(topic, message)

    # ------------------------------------------------------------ Dask's messages

    def _build_message(self, action: TaskAction, value: Any, start: float) -> dict[str, Any]:
        if isinstance(action, Fail):
            return self._fail(action.error, start)
        if not isinstance(action, Deliver):
            return self._reschedule(start)
        message: dict[str, Any] = value
        if message["op"] == "task-finished":
            result = message["result"]
            message["type"] = type(result) if result is not None else None
            self.counts["finished"] += 1
        elif message.pop("reschedule", False):
            return self._reschedule(start)
        else:
            message["actual_exception"] = TaskDiedError(message["exception_text"])
            self.counts["failed"] += 1
        return message

    def _fail(self, error: ComputeMeshError, start: float) -> dict[str, Any]:
        self.counts["ended" if isinstance(error, TaskInterruptedError) else "failed"] += 1
        return _error_message(error, start)

    def _reschedule(self, start: float) -> dict[str, Any]:
        from distributed.exceptions import Reschedule

        self.counts["ended"] += 1
        return _error_message(Reschedule(), start)


def _parse_final_frame(kind: FrameKind, parts: tuple[Buffer, ...]) -> tuple[ProcessOutcome, Any]:
    if kind is FrameKind.RESULT:
        try:
            return Returned(), unpack(parts[1:])
        except Exception as error:  # whatever the user's objects raise on being read
            return NoResult(f"returned what cannot be read back: {type(error).__name__}: {error}"), None
    text = bytes(parts[1]).decode(errors="replace")
    return (Interrupted(text) if kind is FrameKind.INTERRUPTED else NoResult(text)), None


def _error_message(error: Exception, start: float) -> dict[str, Any]:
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
