"""The main loop of a task process. Tasks run in the main thread, so that SIGINT can interrupt them."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import msgspec

from computemesh.node_agent.executors.process.channel import (
    Buffer,
    ByteReader,
    ByteStream,
    Frame,
    FrameKind,
    ReadAhead,
    pack,
    read_frame,
    unpack,
    write_frame,
)
from computemesh.node_agent.executors.process.output import LogForwarder
from computemesh.node_agent.executors.process.preload import select_deferred
from computemesh.node_agent.platforms.processes import get_peak_memory, reset_peak_memory
from computemesh.runtime import cluster, env_vars
from computemesh.runtime.module_tracker import ModuleTracker
from computemesh.runtime.workspace import get_staged_size
from computemesh.utils.directories import measure_size
from computemesh.utils.time import install_steady_clock

if TYPE_CHECKING:
    from dask.task_spec import Task
    from dask.typing import Key
    from distributed import Client

Send = Callable[[FrameKind, Sequence[Buffer]], None]
"""Sends a frame, which is a message of several parts, to the worker. `channel.FrameKind` lists the parts."""
COLLECTION_THRESHOLD = 50_000_000
"""Bytes by which the process can grow before garbage is collected between tasks."""
MAX_SCRATCH_SIZE = 100_000_000
"""Bytes. A process with more scratch files exits after its task, which deletes them."""
MEASUREMENT_INTERVAL = 0.02
"""Seconds. A series of shorter tasks is measured only this often, because measuring takes longer than such a task."""


class ResourceMonitor:
    """Measures tasks, and limits the memory and disk space that finished tasks occupy.

    `scratch` is a directory that is deleted when the process exits.
    """

    def __init__(self, scratch: Path | None) -> None:
        self._scratch, self._next_measurement = scratch, 0.0
        reset_peak_memory()
        self._baseline = get_peak_memory()
        self.peak_memory = 0
        """Bytes, or 0 if the last task was not measured."""
        self.has_large_files = False

    def measure(self) -> None:
        """Update the attributes after a task."""
        self.peak_memory = 0
        if time.monotonic() >= self._next_measurement:
            self.peak_memory = get_peak_memory()
            size = 0 if self._scratch is None else measure_size(self._scratch)
            self.has_large_files = size > MAX_SCRATCH_SIZE and size - get_staged_size() > MAX_SCRATCH_SIZE
            self._next_measurement = time.monotonic() + MEASUREMENT_INTERVAL

    def collect_garbage(self) -> None:
        """Free the variables of finished tasks, which their functions keep in reference cycles. Reset the peak."""
        if not self.peak_memory:
            return
        reset_peak_memory()
        limit = self._baseline + COLLECTION_THRESHOLD
        if self.peak_memory > limit and get_peak_memory() > limit:
            gc.collect()
            reset_peak_memory()
            self._baseline = get_peak_memory()
        self._baseline = min(self._baseline, self.peak_memory)


class CheckpointClient:
    """Matches the worker's checkpoint responses to requests, across all tasks of this process."""

    def __init__(self, send: Send) -> None:
        self.send = send
        self.loaded: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
        self.backend: ProcessCheckpointBackend | None = None
        self.save_id = 0
        """Incremented for each save and each task, so that late responses for an earlier task are ignored."""
        self.load_id = 0

    def create_backend(self) -> ProcessCheckpointBackend:
        """Return the checkpoint backend for the next task."""
        self.save_id += 1
        self.backend = ProcessCheckpointBackend(self)
        return self.backend

    def handle_response(self, frame: Frame) -> None:
        """Handle a response from the worker. Runs in the receiver thread."""
        if frame.kind is FrameKind.CHECKPOINT_LOADED:
            self.loaded.put(frame.parts)
        elif self.backend is not None and int(bytes(frame.parts[0])) == self.save_id:
            self.backend.save_duration = json.loads(bytes(frame.parts[1]))


class ProcessCheckpointBackend:
    """A `CheckpointBackend` that forwards one task's calls to the worker."""

    def __init__(self, client: CheckpointClient) -> None:
        self._client = client
        self.save_duration: float | None = 0.0
        """Seconds that the last save took. None during a save, or if checkpoints are not stored."""
        self.tracker: object = None
        """Holds the state of ``mesh.resume`` for this attempt."""

    def load(self) -> list[Buffer] | None:
        """Return the newest complete checkpoint. Each further call returns the next older one."""
        self._client.load_id += 1
        request_id = str(self._client.load_id).encode()
        self._client.send(FrameKind.LOAD_CHECKPOINT, [request_id])
        response_id, status, *parts = self._client.loaded.get()
        while bytes(response_id) != request_id:
            response_id, status, *parts = self._client.loaded.get()
        if bytes(status) == b"disabled":
            self.save_duration = None
        return parts if bytes(status) == b"found" else None

    def save(self, parts: Sequence[Buffer]) -> None:
        """Send a checkpoint to the worker, without waiting until it is stored."""
        self._client.save_id += 1
        self.save_duration = None
        self._client.send(FrameKind.SAVE_CHECKPOINT, [str(self._client.save_id).encode(), *parts])

    def progress(self, done: float, total: float) -> None:
        """Report the task's progress."""
        self._client.send(FrameKind.PROGRESS, [json.dumps([float(done), float(total)]).encode()])

    def note(self, text: str) -> None:
        """Report why the task cannot be checkpointed."""
        self._client.send(FrameKind.PROGRESS, [json.dumps(text).encode()])


def run_task(run_spec: Task, data: Mapping[Key, object], clock_offset: float) -> dict[str, Any]:
    """Run a Dask task and return Dask's ``task-finished`` or ``task-erred`` message.

    The message contains an exception only in serialized form. Only the client unpickles it, so an exception that
    cannot be unpickled does not affect the worker.
    """
    import dask.config
    from distributed.exceptions import Reschedule

    from computemesh.node_agent.worker.dask_compat import execute_task

    # Nested computations run locally, unless the task has connected a client.
    with dask.config.set(scheduler="threads"):
        message = execute_task(run_spec, data, clock_offset)
    exception = message.pop("actual_exception", None)
    message.pop("type", None)
    if isinstance(exception, Reschedule):
        message["reschedule"] = True
    return message


def _install_client() -> None:
    """Make Dask's `get_client`, `worker_client` and coordination primitives connect to the task's cluster."""
    from distributed import Client

    from computemesh.node_agent.worker.dask_compat import patch_task_process

    clients: list[Client] = []
    lock = threading.Lock()

    def connect() -> Client:
        with lock:
            # The task, or an earlier one in this process, may have closed the client.
            if not clients or clients[0].status != "running":
                if (security := cluster.get_task_security()) is None:
                    raise ValueError("No global client found, and this worker is not part of a mesh.")
                # As in a worker's thread, results do not pass through the scheduler.
                address = security.scheduler_address
                clients[:] = [Client(address, security=security, name="worker-task", direct_to_workers=True)]
            return clients[0]

    patch_task_process(connect, cluster.secede_task)


def serve(channel: ByteStream, translate_path: Callable[[str], str] = str, scratch: Path | None = None) -> None:
    """Receive a task from `channel`, run it, and send its outcome.

    Repeat if the worker allows reuse and the task left no threads, child processes or large files in `scratch` behind.
    `translate_path` converts an entry of the worker's `sys.path` for this process.
    """
    import computemesh.runtime.checkpoints
    import computemesh.runtime.multiprocessing_pickle
    import computemesh.runtime.output
    from computemesh.exceptions import RequestRejectedError
    from computemesh.node_agent.worker.dask_compat import wrap_task_calls
    from computemesh.runtime.process_state import SavedProcessState
    from computemesh.runtime.workspace import call_staged, enter_workspace, find_unmounted_directory

    install_steady_clock()
    enter_workspace()
    if find_unmounted_directory() is not None:
        wrap_task_calls(call_staged)
    _install_client()
    computemesh.runtime.multiprocessing_pickle.install()
    send_lock = threading.Lock()
    pid = os.getpid()

    def reject_forked_child() -> None:
        # A forked child has no channel, and its copies of the locks may be held forever.
        if os.getpid() != pid:
            raise RequestRejectedError(
                "A child process of a task cannot use the mesh. Make this call in the task itself."
            )

    def emit(topic: str, message: Mapping[str, Any]) -> None:
        send(FrameKind.EMIT, [msgspec.msgpack.encode((topic, dict(message)))])

    def send(kind: FrameKind, parts: Sequence[Buffer]) -> None:
        reject_forked_child()
        with send_lock:
            write_frame(channel, kind, parts)

    checkpoints = CheckpointClient(send)
    tasks: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()

    def secede() -> None:
        if os.getpid() == pid:
            send(FrameKind.SECEDE, [])

    cluster.install(secede)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # inherited, so the receiver never gets SIGINT
    threading.Thread(
        target=_receive_frames, args=(ReadAhead(channel), tasks, checkpoints), name="computemesh-receiver", daemon=True
    ).start()
    write_frame(channel, FrameKind.READY, [str(os.getpid()).encode()])
    initial_state, logs = SavedProcessState(), LogForwarder(emit)
    modules, resources = ModuleTracker(), ResourceMonitor(scratch)
    initial_state.restore()  # A fork has the random state of the fork server.
    while True:
        computemesh.runtime.checkpoints.install(checkpoints.create_backend())
        resources.collect_garbage()
        task = tasks.get()
        _defer_interrupts()
        computemesh.runtime.output.install(emit)
        logs.reset()
        header, cpu_start = json.loads(bytes(task[0])), _cpu_time()
        env_vars.apply(header.get("env", {}))
        modules.start_task([translate_path(entry) for entry in header["path"]])
        kind, parts = _run_interruptibly(task[1:])
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        with contextlib.suppress(OSError):
            logs.flush()
        resources.measure()
        reusable = header["reusable"] and kind is FrameKind.RESULT
        reusable = reusable and initial_state.is_clean() and not resources.has_large_files
        try:
            if reusable:
                initial_state.restore()
        except Exception:  # This calls libraries that the task may have broken, which must not fail the next task.
            reusable = False
        stats = {
            "cpu": _cpu_time() - cpu_start,
            "process_cpu": _cpu_time(),
            "peak_memory": resources.peak_memory,
            "reusable": reusable,
            "preload": select_deferred(modules.finish_task()),
        }
        with contextlib.suppress(OSError), send_lock:
            write_frame(channel, kind, [json.dumps(stats).encode(), *parts])
        if not reusable:
            return
        del task, parts


def _defer_interrupts() -> None:
    """Block SIGINT until the task starts. Between tasks it is ignored, because it was meant for the previous task."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _run_interruptibly(parts: tuple[Buffer, ...]) -> tuple[FrameKind, list[Buffer]]:
    """Call the packed function with SIGINT enabled, and return the final frame's kind and parts."""
    try:
        # An interrupt that arrived early is delivered here.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        outcome = _call(parts)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return FrameKind.INTERRUPTED, [traceback.format_exc().encode()]
    return outcome


def _call(parts: tuple[Buffer, ...]) -> tuple[FrameKind, list[Buffer]]:
    try:
        function, arguments = unpack(parts)
    except Exception as error:  # unpickling runs user code
        return FrameKind.FAILED, [f"could not be deserialized: {_format_error(error)}".encode()]
    try:
        value = function(*arguments)
    except SystemExit as error:
        return FrameKind.FAILED, [f"called sys.exit({error.code!r}). Return or raise an exception instead.".encode()]
    except Exception as error:  # not from the task itself: run_task catches those
        if isinstance(error.__context__, KeyboardInterrupt):
            # The interrupt arrived in Dask's code around the task and caused another error there.
            raise error.__context__ from None
        return FrameKind.FAILED, [f"could not be run: {_format_error(error)}".encode()]
    try:
        return FrameKind.RESULT, pack(value)
    except Exception as error:  # pickling runs user code
        result = value.get("result") if isinstance(value, dict) else value
        return FrameKind.FAILED, [
            f"returned a {type(result).__module__}.{type(result).__qualname__}, which cannot be serialized: "
            f"{_format_error(error)}".encode()
        ]


def _format_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _cpu_time() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _receive_frames(
    channel: ByteReader,
    tasks: SimpleQueue[tuple[Buffer, ...]],
    checkpoints: CheckpointClient,
) -> None:
    """Dispatch frames from the worker. Kill this process group when the channel closes."""
    with contextlib.suppress(OSError, EOFError, ValueError):
        while True:
            frame = read_frame(channel)
            if frame.kind is FrameKind.RUN:
                tasks.put(frame.parts)
            elif frame.kind in (FrameKind.CHECKPOINT_LOADED, FrameKind.CHECKPOINT_SAVED):
                checkpoints.handle_response(frame)
            del frame  # An idle process must not hold the last task's arguments.
    os.killpg(0, signal.SIGKILL)
