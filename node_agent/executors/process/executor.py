"""The ``process`` executor of a Dask worker. Unlike a thread, a task process can be interrupted or killed.

To *adopt* a migrated or restored process is to use it for its task instead of starting a new one.
A *warm* process is started in advance and waits for a task. A *frame* is a message to or from a task process.
"""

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
from dask.task_spec import Task
from dask.typing import Key
from distributed import Reschedule, Worker
from distributed.core import error_message
from distributed.system import MEMORY_LIMIT
from distributed.worker_state_machine import SecedeEvent

from computemesh import config
from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError
from computemesh.models.task_annotations import OPTIONS_ANNOTATION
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
from computemesh.node_agent.executors.process.pool import ForkedProcess, WarmPool
from computemesh.node_agent.executors.process.reuse import IDLE_MEMORY_FRACTION, ReusePool
from computemesh.node_agent.platforms.processes import get_peak_memory
from computemesh.node_agent.worker.dask_compat import get_event_loop
from computemesh.node_agent.worker.task_logs import TaskLogPlugin
from computemesh.protocol.dask_extensions import (
    ADOPT_ANNOTATION,
    DUPLICATE_ANNOTATION,
    HAS_SNAPSHOT_ANNOTATION,
    MIGRATABLE_EXECUTOR,
    NEW_PROCESS_ANNOTATION,
    PROCESS_STARTED_OP,
)
from computemesh.protocol.worker import TaskProcessRef
from computemesh.runtime import env_vars
from computemesh.runtime.output import TASK_LOG_TOPIC
from computemesh.sandbox.confinement import Confinement
from computemesh.utils.time import steady_time

logger = logging.getLogger("computemesh.node_agent")

EXECUTOR_NAME = "process"
MAX_WAITING_TASKS = 256
"""Processes in addition to the number of slots. A seceded task still needs a process and a reader thread."""
MAX_PENDING_MESSAGES = 1000
"""Output messages per task that can wait for the event loop before the task blocks."""
MAX_SEND_FAILURES = 3
"""A task fails after this many processes died while receiving it."""
RESTORE_POLL_INTERVAL = 0.5
"""Seconds between checks for a stop request while a snapshot is being restored."""
USAGE_HISTORY_SIZE = 1000
USAGE_BATCH_INTERVAL = 0.2
MIN_REPORTED_RUNTIME = 0.02
"""Seconds. For shorter tasks, a usage report is not worth its overhead."""

TaskProcess = ForkedProcess | MigratableProcess


class TaskAttempt:
    """One execution of a task: its options, its process and any request to stop it."""

    def __init__(self, key: Key, timeout: float | None, shares_process: bool, is_duplicate: bool = False) -> None:
        self.key = key
        self.timeout = timeout
        self.shares_process = shares_process
        """Whether the process may run other tasks before and after this one."""
        self.is_duplicate = is_duplicate
        """Whether this is a speculative or replica attempt."""
        self.run_id = -1
        """Dask's run ID, or -1 for a call that is not a Dask task."""
        self.migratable = False
        self.adopted_process = ""
        """Name of the migrated or restored process in which the task is already running, if any."""
        self.has_snapshot = False
        self.previous_runtime = 0.0
        """Seconds that the adopted process has already run."""
        self.reusable = False
        self.stop_reason = StopReason.NONE
        self.peak_memory = 0
        self.start_time = time.monotonic()
        self._lock = threading.Lock()
        self._process: TaskProcess | None = None

    def attach(self, process: TaskProcess) -> bool:
        """Assign a process to the attempt. Return False if the attempt was stopped and must not start."""
        with self._lock:
            if self.stop_reason is not StopReason.NONE and not self.adopted_process:
                return False
            self._process = process
            # An adopted process is already running, so deliver a stop request that arrived during the migration.
            if self.stop_reason in (StopReason.INTERRUPT, StopReason.TIMEOUT):
                process.interrupt()
            elif self.stop_reason is not StopReason.NONE:
                process.kill()
            return True

    def detach(self) -> bool:
        """Release the process and return whether it can be reused."""
        with self._lock:
            self._process = None
            return self.reusable and self.stop_reason is StopReason.NONE

    def interrupt(self, reason: StopReason) -> None:
        """Raise KeyboardInterrupt in the task."""
        with self._lock:
            self.stop_reason = self.stop_reason or reason
            if self._process is not None:
                self._process.interrupt()

    def kill(self, reason: StopReason) -> None:
        """Kill the task process."""
        with self._lock:
            # Cancellation overrides earlier reasons, because no client is waiting for an error anymore.
            self.stop_reason = reason if reason is StopReason.CANCEL else self.stop_reason or reason
            if self._process is not None:
                self.peak_memory = max(self.peak_memory, get_peak_memory(self._process.pid))
                self._process.kill()

    def get_process_ref(self) -> TaskProcessRef | None:
        """Return a reference to the task process, or None if there is none yet."""
        process = self._process
        if process is None:
            return None
        return TaskProcessRef(
            str(self.key), process.pid, process.name if isinstance(process, MigratableProcess) else ""
        )

    def sample_memory(self) -> int:
        """Update and return the peak memory in bytes."""
        process = self._process
        if process is not None:
            self.peak_memory = max(self.peak_memory, get_peak_memory(process.pid))
        return self.peak_memory


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    """Resource usage of one attempt, in bytes and seconds."""

    key: Key
    run_id: int
    cpu: float
    peak_memory: int
    runtime: float
    dispatch_time: float
    """Time from submission to the executor until the task was sent to its process."""


class UsageReporter:
    """Keeps the resource usage of recent attempts, and reports it to the scheduler in batches."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self._history: deque[ProcessUsage] = deque(maxlen=USAGE_HISTORY_SIZE)
        self._batch: list[AttemptUsage] = []

    def __iter__(self) -> Iterator[ProcessUsage]:
        return iter(tuple(self._history))

    def add(self, usage: ProcessUsage) -> None:
        """Record the usage of a finished attempt. Thread-safe."""
        self._history.append(usage)
        if usage.run_id >= 0 and usage.runtime >= MIN_REPORTED_RUNTIME:
            record = AttemptUsage(usage.run_id, usage.runtime, usage.cpu, usage.peak_memory)
            self.worker.loop.add_callback(self._enqueue, record)

    def _enqueue(self, record: AttemptUsage) -> None:
        if not self._batch:
            self.worker.loop.call_later(USAGE_BATCH_INTERVAL, self._flush)
        self._batch.append(record)

    def _flush(self) -> None:
        batch, self._batch = self._batch, []
        self.worker.log_event(USAGE_TOPIC, encode_usage(batch))


class ProcessExecutor(Executor):
    """Runs a worker's tasks in separate processes. `ProcessExecutorPlugin` installs it.

    Tasks are submitted and stopped on the worker's event loop. Each has a thread that communicates with its process.
    """

    def __init__(
        self,
        worker: Worker,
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
        self.pool = WarmPool(pool_size, confinement=confinement)
        self.reusable = ReusePool(int(IDLE_MEMORY_FRACTION * (worker.memory_manager.memory_limit or MEMORY_LIMIT)))
        self._migratable = migratable
        self.running: dict[Key, TaskAttempt] = {}
        self.usage = UsageReporter(worker)
        self.counts = {"finished": 0, "failed": 0, "stopped": 0}
        self._max_processes = worker.state.nthreads + MAX_WAITING_TASKS
        self._threads = ThreadPoolExecutor(self._max_processes, thread_name_prefix="process")
        self.bind(worker)

    def bind(self, worker: Worker) -> None:
        """Use `worker` from now on. A reconnect replaces the worker but keeps the executor."""
        self.worker = self.usage.worker = worker
        if self._migratable is not None:
            expose_uploads(Path(worker.local_directory))

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: object) -> Future[Any]:
        """Run a task for `distributed.Worker.execute`.

        `args` are the task specification, its dependencies and the offset to the scheduler's clock. `fn` is Dask's
        task runner. It is ignored, because the task process calls `run_task` instead.
        """
        run_spec, data, clock_offset = args
        key = run_spec.key
        if len(self.running) >= self._max_processes:
            # Waiting for a process would deadlock if the other tasks wait for this one.
            raise TaskDiedError(
                f"Cannot start the task on {self.node}, which already runs {len(self.running)} task processes. "
                'Use executor="thread" for tasks that wait for other tasks.'
            )
        attempt = TaskAttempt(
            key,
            self._get_timeout(key),
            not self._get_annotation(key, NEW_PROCESS_ANNOTATION),
            bool(self._get_annotation(key, DUPLICATE_ANNOTATION)),
        )
        self._read_migration_options(attempt)
        task = self.worker.state.tasks.get(key)
        attempt.run_id = task.run_id if task is not None else -1
        self.running[key] = attempt
        return self._threads.submit(self._execute, attempt, run_spec, data, clock_offset)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Kill all task processes."""
        for attempt in list(self.running.values()):
            attempt.kill(StopReason.CANCEL)
        self.close_pools()
        self._threads.shutdown(wait=wait, cancel_futures=cancel_futures)

    def close_pools(self) -> None:
        """Kill all forked processes and wait for them to exit."""
        self.reusable.close()
        self.pool.close()

    def signal(self, key: Key, action: str = "interrupt", **_kwargs: object) -> None:
        """Stop a task. `action` is ``interrupt`` or ``kill``. Unknown keys are ignored: the task may have finished."""
        attempt = self.running.get(key)
        if action not in ("interrupt", "kill"):
            logger.warning("Ignoring unknown signal %r for task %s", action, key)
        elif attempt is None:
            logger.info("Ignoring %s for task %s, which is not running", action, key)
        elif action == "kill":
            attempt.kill(StopReason.KILL)
        else:
            self._interrupt(attempt, StopReason.INTERRUPT)

    def _secede(self, attempt: TaskAttempt) -> None:
        """Free the slot of a task that submits other tasks and may wait for them."""
        if self.running.get(attempt.key) is attempt and attempt.run_id >= 0:
            elapsed = time.monotonic() - attempt.start_time
            self.worker.handle_stimulus(
                SecedeEvent(key=attempt.key, compute_duration=elapsed, stimulus_id=f"mesh-secede-{time.time()}")
            )

    def cancel(self, key: Key) -> None:
        """Kill a task that the scheduler has released from this worker."""
        attempt = self.running.get(key)
        if attempt is not None:
            attempt.kill(StopReason.CANCEL)

    def metrics(self, _worker: Worker | None = None) -> dict[str, Any]:
        """Return the executor names, task counts and memory usage for the worker's heartbeat."""
        attempts = list(self.running.values())
        return {
            "executors": [EXECUTOR_NAME] if self._migratable is None else [EXECUTOR_NAME, MIGRATABLE_EXECUTOR],
            "processes": len(attempts),
            "warm_processes": self.pool.ready,
            "memory": sum(attempt.sample_memory() for attempt in attempts),
            **self.counts,
        }

    def list_processes(self) -> tuple[TaskProcessRef, ...]:
        """Return all task processes. Idle processes have an empty key."""
        running = [ref for attempt in list(self.running.values()) if (ref := attempt.get_process_ref()) is not None]
        return (*running, *(TaskProcessRef("", pid) for pid in (*self.pool.list_pids(), *self.reusable.list_pids())))

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return get_event_loop(self.worker)

    def _get_timeout(self, key: Key) -> float | None:
        options = self._get_annotation(key, OPTIONS_ANNOTATION)
        timeout = options.get("timeout") if isinstance(options, Mapping) else None
        return None if timeout is None else parse_task_options({"timeout": timeout}).timeout

    def _read_migration_options(self, attempt: TaskAttempt) -> None:
        options = self._get_annotation(attempt.key, OPTIONS_ANNOTATION)
        adopted = self._get_annotation(attempt.key, ADOPT_ANNOTATION)
        if isinstance(adopted, Mapping):
            attempt.adopted_process, attempt.previous_runtime = str(adopted["name"]), float(adopted["runtime"])
        requested = isinstance(options, Mapping) and options.get("migrate")
        attempt.migratable = bool(attempt.adopted_process or requested)
        if not attempt.adopted_process and not attempt.is_duplicate:
            attempt.has_snapshot = bool(self._get_annotation(attempt.key, HAS_SNAPSHOT_ANNOTATION))
        if attempt.migratable:
            attempt.shares_process = False

    def _get_annotation(self, key: Key, name: str) -> Any:
        task = self.worker.state.tasks.get(key)
        return (task.annotations or {}).get(name) if task is not None else None

    def _interrupt(self, attempt: TaskAttempt, reason: StopReason) -> None:
        attempt.interrupt(reason)
        self._loop.call_later(self.grace_period, attempt.kill, reason)

    def _call_later(self, seconds: float, callback: Callable[..., None], *arguments: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.call_later, seconds, callback, *arguments)

    def _handle_timeout(self, attempt: TaskAttempt) -> None:
        if self.running.get(attempt.key) is attempt:
            self._interrupt(attempt, StopReason.TIMEOUT)

    # The methods below run in the task's thread, except for _forward_message.

    def _execute(
        self, attempt: TaskAttempt, run_spec: Task, data: Mapping[Key, object], clock_offset: float
    ) -> dict[str, Any]:
        start = steady_time() + clock_offset
        try:
            try:
                # Send sys.path with every task, because uploads and environments extend it.
                path = translate_sys_path(sys.path, self.worker.local_directory) if attempt.migratable else sys.path
                settings = {"path": path, "reusable": attempt.shares_process, "env": env_vars.get_applied()}
                header = json.dumps(settings).encode()
                parts = (
                    [header, *pack((run_task, (run_spec, data, clock_offset)))] if not attempt.adopted_process else []
                )
            except Exception as error:  # pickling runs user code
                return self._fail(
                    TaskDiedError(f"The task could not be serialized: {type(error).__name__}: {error}"), start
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
        for _ in range(MAX_SEND_FAILURES):
            try:
                process = self._acquire_process(attempt)
            except ProcessUnavailableError as error:
                logger.warning("Cannot resume task %s on this node: %s", attempt.key, error)
                return NotOnNode(), None
            try:
                if not attempt.attach(process):
                    return NeverStarted(), None
                try:
                    if not attempt.adopted_process:
                        process.send(FrameKind.RUN, parts)
                except OSError:
                    # A retry is safe, because a task does not start before it is fully received.
                    if attempt.stop_reason is StopReason.NONE:
                        continue
                    return NeverStarted(), None
                dispatched_at = time.monotonic()
                if attempt.timeout is not None:
                    remaining = max(0.0, attempt.timeout - attempt.previous_runtime)
                    self._call_later(remaining, self._handle_timeout, attempt)
                if isinstance(process, MigratableProcess):
                    self._report_process(attempt, process.name)
                return self._read_frames(attempt, process, dispatched_at)
            finally:
                if attempt.detach() and isinstance(process, ForkedProcess):
                    self.reusable.release(process)
                else:
                    # This also stops any threads that the task left running.
                    process.kill()
                    process.channel.close()
        raise TaskDiedError(
            f"Cannot start the task on {self.node}: {MAX_SEND_FAILURES} processes died while receiving it. "
            "The node may not have enough memory for the task's arguments."
        )

    def _acquire_process(self, attempt: TaskAttempt) -> TaskProcess:
        """Return an idle process, or the migrated or restored process that already runs the task.

        Raises
        ------
        ProcessUnavailableError
            If the migrated process cannot be adopted.
        TaskDiedError
            If this worker cannot start processes.
        """
        if attempt.migratable and self._migratable is not None:
            if attempt.adopted_process:
                return self._migratable.adopt(attempt.adopted_process)
            if attempt.has_snapshot and (restored := self._restore_snapshot(attempt, self._migratable)) is not None:
                return restored
            try:
                return self._migratable.start()
            except ProcessUnavailableError as error:
                logger.warning("Running task %s in a process that cannot migrate: %s", attempt.key, error)
        elif attempt.adopted_process:
            raise ProcessUnavailableError("this worker does not accept migrations")
        return (self.reusable.acquire() if attempt.shares_process else None) or self.pool.acquire()

    def _restore_snapshot(self, attempt: TaskAttempt, migratable: MigratableProcessClient) -> MigratableProcess | None:
        """Return the process restored from the task's snapshot, or None if the task must restart."""
        attempt.has_snapshot = False
        request = self.worker.scheduler.mesh_restore_snapshot(worker=self.worker.address, key=attempt.key)
        future = asyncio.run_coroutine_threadsafe(request, self._loop)
        # No timeout: transferring a large snapshot can take a long time.
        while attempt.stop_reason is StopReason.NONE and not wait([future], RESTORE_POLL_INTERVAL).done:
            pass
        try:
            response = future.result(0) if future.done() else {}
            if not response:
                return None
            process = migratable.adopt(response["name"])
        except Exception as error:  # restarting is always possible
            logger.warning("Cannot restore task %s from its snapshot: %s", attempt.key, error)
            return None
        finally:
            future.cancel()
        attempt.adopted_process, attempt.previous_runtime = process.name, float(response["runtime"])
        return process

    def _report_process(self, attempt: TaskAttempt, name: str) -> None:
        message = {"op": PROCESS_STARTED_OP, "key": attempt.key, "run_id": attempt.run_id, "name": name}
        self._loop.call_soon_threadsafe(self.worker.batched_send, message)

    def _read_frames(
        self, attempt: TaskAttempt, process: TaskProcess, dispatched_at: float
    ) -> tuple[ProcessOutcome, Any]:
        """Handle frames until the task ends. Return the outcome and, if there is one, Dask's task message."""
        pending = threading.BoundedSemaphore(MAX_PENDING_MESSAGES)
        try:
            while (frame := process.read()).kind not in FINAL_FRAMES:
                if frame.kind is FrameKind.READY:
                    continue  # replayed after a migration
                if frame.kind is FrameKind.SECEDE:
                    self._loop.call_soon_threadsafe(self._secede, attempt)
                    continue
                if frame.kind in CHECKPOINT_FRAMES:
                    self._checkpoints.handle_frame(attempt.key, frame, process.reply)
                    continue
                pending.acquire()
                self._loop.call_soon_threadsafe(
                    self._forward_message, attempt, bytes(frame.parts[0]), process.position, pending
                )
        except (EOFError, OSError, ValueError):
            # The channel closes before the exit code is reported. A cancelled task needs none, and must free its slot
            # even while the fork server is busy with an import.
            if not process.exited.wait(0.5) and attempt.stop_reason is not StopReason.CANCEL:
                process.kill()
                process.exited.wait(10.0)
            self._record_usage(attempt, process.cpu, 0, dispatched_at)
            if isinstance(process, MigratableProcess) and process.error:
                return NotOnNode(), None
            return Died(process.exit_code), None
        stats = json.loads(bytes(frame.parts[0]))
        # A restore resets the process's CPU clock, so the reading from the start of the task no longer applies.
        cpu = stats["process_cpu" if attempt.adopted_process else "cpu"]
        self._record_usage(attempt, cpu, stats["peak_memory"], dispatched_at)
        attempt.reusable = stats["reusable"]
        if stats["preload"]:
            self.pool.preload(stats["preload"])
        return _parse_final_frame(frame.kind, frame.parts)

    def _record_usage(self, attempt: TaskAttempt, cpu: float, peak: int, dispatched_at: float) -> None:
        runtime, dispatch_time = time.monotonic() - attempt.start_time, dispatched_at - attempt.start_time
        cpu, peak = max(0.0, cpu), max(peak, attempt.peak_memory)
        self.usage.add(ProcessUsage(attempt.key, attempt.run_id, cpu, peak, runtime, dispatch_time))

    def _forward_message(
        self, attempt: TaskAttempt, packed: bytes, position: tuple[str, int] | None, pending: threading.BoundedSemaphore
    ) -> None:
        pending.release()
        topic, message = msgspec.msgpack.decode(packed)
        if topic == TASK_LOG_TOPIC:
            if isinstance(logs := self.worker.plugins.get(TaskLogPlugin.name), TaskLogPlugin):
                logs.set_log(attempt.key, attempt.run_id, message["text"])
            return
        message["key"] = str(attempt.key)
        if position is not None:
            message["position"] = (*position, self.node)
        if attempt.is_duplicate:
            message["duplicate_node"] = self.node
        self.worker.log_event(topic, message)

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
            # Dask requires this field. The client still gets the task's own exception, which stays serialized.
            message["actual_exception"] = TaskDiedError(message["exception_text"])
            self.counts["failed"] += 1
        return message

    def _fail(self, error: ComputeMeshError, start: float) -> dict[str, Any]:
        self.counts["stopped" if isinstance(error, TaskInterruptedError) else "failed"] += 1
        return _error_message(error, start)

    def _reschedule(self, start: float) -> dict[str, Any]:
        self.counts["stopped"] += 1
        return _error_message(Reschedule(), start)


def _parse_final_frame(kind: FrameKind, parts: tuple[Buffer, ...]) -> tuple[ProcessOutcome, Any]:
    if kind is FrameKind.RESULT:
        try:
            return Returned(), unpack(parts[1:])
        except Exception as error:  # unpickling runs user code
            return NoResult(f"returned a value that cannot be deserialized: {type(error).__name__}: {error}"), None
    text = bytes(parts[1]).decode(errors="replace")
    return (Interrupted(text) if kind is FrameKind.INTERRUPTED else NoResult(text)), None


def _error_message(error: Exception, start: float) -> dict[str, Any]:
    return {
        **error_message(error),
        "op": "task-erred",
        "actual_exception": error,
        "thread": threading.get_ident(),
        "start": start,
        "stop": max(start, steady_time()),
    }
