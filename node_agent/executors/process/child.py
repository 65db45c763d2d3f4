"""Inside a capsule: one process that runs one task in its main thread and then ends."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from queue import SimpleQueue
from typing import Any

import msgspec

import computemesh
from computemesh.node_agent.executors.process.channel import (
    Buffer,
    ByteReader,
    ByteStream,
    Frame,
    FrameKind,
    pack,
    read_frame,
    unpack,
    write_frame,
)
from computemesh.node_agent.executors.process.forkserver import uses_deferred_modules
from computemesh.node_agent.executors.process.output import LogForwarder
from computemesh.node_agent.platforms.processes import get_peak_memory, reset_peak_memory
from computemesh.utils.time import install_steady_clock

# The keeper of the task in a capsule: it hands checkpoints to the worker, and asks it for the newest.


Send = Callable[[FrameKind, Sequence[Buffer]], None]


class CheckpointClient:
    """Where the worker's answers about checkpoints arrive, for all tasks that the process runs one after another."""

    def __init__(self, send: Send) -> None:
        self.send = send
        self.loaded: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
        self.backend: ProcessCheckpointBackend | None = None
        self.save_id = 0
        """Grows with each checkpoint that is handed over, and with each task."""
        self.load_id = 0
        """Number of the last question."""

    def create_backend(self) -> ProcessCheckpointBackend:
        """Return the keeper for the task that begins; answers to the one before are none of its."""
        self.save_id += 1
        self.backend = ProcessCheckpointBackend(self)
        return self.backend

    def handle_response(self, frame: Frame) -> None:
        """Take an answer; in the thread that hears the worker."""
        if frame.kind is FrameKind.CHECKPOINT_LOADED:
            self.loaded.put(frame.parts)
        elif self.backend is not None and int(bytes(frame.parts[0])) == self.save_id:
            self.backend.save_duration = json.loads(bytes(frame.parts[1]))


class ProcessCheckpointBackend:
    """One task's."""

    def __init__(self, client: CheckpointClient) -> None:
        self._client = client
        self.save_duration: float | None = 0.0
        self.tracker: Any = None

    def load(self) -> list[Buffer] | None:
        """Return the newest checkpoint that can be had whole; called again, the one before."""
        self._client.load_id += 1
        request_id = str(self._client.load_id).encode()
        self._client.send(FrameKind.LOAD_CHECKPOINT, [request_id])
        response_id, status, *parts = self._client.loaded.get()
        while bytes(response_id) != request_id:
            response_id, status, *parts = self._client.loaded.get()
        if bytes(status) == b"nobody":
            self.save_duration = None
        return parts if bytes(status) == b"found" else None

    def save(self, parts: Sequence[Buffer]) -> None:
        """Hand a checkpoint over; returns once the worker has read it, and before it is stored."""
        self._client.save_id += 1
        self.save_duration = None
        self._client.send(FrameKind.SAVE_CHECKPOINT, [str(self._client.save_id).encode(), *parts])

    def progress(self, done: float, total: float) -> None:
        """Tell how far the task is."""
        self._client.send(FrameKind.PROGRESS, [json.dumps([float(done), float(total)]).encode()])

    def note(self, text: str) -> None:
        """Tell why the task has to do without checkpoints."""
        self._client.send(FrameKind.PROGRESS, [json.dumps(text).encode()])


def run_task(run_spec: Any, data: Mapping[Any, Any], delay: float) -> dict[str, Any]:
    """Run a Dask task as a worker's thread would, and return Dask's own message about it.

    The raised exception itself stays here: it is in the message as bytes that only the user's side opens, so an
    exception that cannot be pickled, or read back, does the worker no harm.
    """
    import dask.config
    from distributed.exceptions import Reschedule

    from computemesh.node_agent.worker.dask_compat import execute_task

    # What the task itself computes with Dask it computes here; there is no scheduler to ask.
    with dask.config.set(scheduler="threads"):
        message = execute_task(run_spec, data, delay)
    exception = message.pop("actual_exception", None)
    message.pop("type", None)
    if isinstance(exception, Reschedule):
        message["reschedule"] = True
    return message


def _install_client() -> None:
    """Let Dask's `get_client` and `worker_client` give the client of the user that the task runs for."""
    from computemesh.node_agent.worker.dask_compat import patch_task_process

    connections: list[Any] = []

    def get_client(address: str | None = None, timeout: Any = None, resolve_address: bool = True) -> Any:
        # A task before this one in the same process may have closed it.
        if not connections or connections[0].client.status != "running":
            connections[:] = [computemesh.connect()]
        return connections[0].client

    @contextlib.contextmanager
    def worker_client(timeout: Any = None, separate_thread: bool = True) -> Iterator[Any]:
        yield get_client()

    patch_task_process(get_client, worker_client)


def serve(channel: ByteStream) -> None:
    """Wait for a task on `channel`, run it and send what came of it; then another of its series, where one may follow.

    Only a process in which the task has left no thread and no child takes another.
    """
    import computemesh.runtime.checkpoints
    import computemesh.runtime.multiprocessing_pickle
    import computemesh.runtime.output
    import computemesh.security.delegation
    from computemesh.exceptions import RequestRejectedError
    from computemesh.protocol.codec import from_builtins
    from computemesh.runtime.process_state import SavedProcessState

    install_steady_clock()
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
    responses: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
    request_lock = threading.Lock()
    request_ids = itertools.count(1)

    def ask(request: bytes) -> computemesh.security.delegation.DelegatedCredentials:
        reject_forked_child()
        with request_lock:
            request_id = str(next(request_ids)).encode()
            send(FrameKind.REQUEST_CREDENTIALS, [request_id, request])
            response_id, said = responses.get()
            while bytes(response_id) != request_id:
                response_id, said = responses.get()
        response = json.loads(bytes(said))
        if response.get("error"):
            raise RequestRejectedError(f"This task may not use the mesh: {response['error']}")
        # A worker that cannot write where this task can leaves it to us.
        return from_builtins(
            {**response, "home": response["home"] or tempfile.mkdtemp()},
            computemesh.security.delegation.DelegatedCredentials,
        )

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    threading.Thread(
        target=_receive_frames, args=(channel, tasks, responses, checkpoints), name="capsule-watch", daemon=True
    ).start()
    write_frame(channel, FrameKind.READY, [str(os.getpid()).encode()])
    initial_state, logs = SavedProcessState(), LogForwarder(emit)
    reusable = True
    while reusable:
        task = tasks.get()
        initial_state.restore()
        _defer_interrupts()
        computemesh.runtime.output.install(emit)
        computemesh.security.delegation.install(ask)
        computemesh.runtime.checkpoints.install(checkpoints.create_backend())
        logs.reset()
        reset_peak_memory()
        header, cpu_start = json.loads(bytes(task[0])), _cpu_time()
        kind, parts = _run_interruptibly(header["path"], task[1:])
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        with contextlib.suppress(OSError):
            logs.flush()
        reusable = header["again"] and kind is FrameKind.RESULT and initial_state.is_clean()
        with contextlib.suppress(OSError), send_lock:
            write_frame(channel, kind, [_encode_stats(cpu_start, reusable), *parts])


def _defer_interrupts() -> None:
    """Hold interrupts back until the task begins; between tasks they are ignored: a late one was for the one before."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _run_interruptibly(path: list[str], parts: tuple[Buffer, ...]) -> tuple[FrameKind, list[Buffer]]:
    """Run what `work` holds; an interrupt may come at any moment in between."""
    try:
        # Blocked until now, so that an interrupt that comes early waits for this moment.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        outcome = _call(path, parts)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return FrameKind.INTERRUPTED, [traceback.format_exc().encode()]
    return outcome


def _call(path: list[str], parts: tuple[Buffer, ...]) -> tuple[FrameKind, list[Buffer]]:
    try:
        sys.path[:] = path
        function, arguments = unpack(parts)
    except Exception as error:  # whatever the user's objects raise on being read
        return FrameKind.FAILED, [f"could not be read in its capsule: {_format_error(error)}".encode()]
    try:
        value = function(*arguments)
    except SystemExit as error:
        return FrameKind.FAILED, [f"called sys.exit({error.code!r}): let it return or raise instead".encode()]
    except Exception as error:  # run_task reports the task's own; this is anything around it
        if isinstance(error.__context__, KeyboardInterrupt):
            # It came in Dask's own code around the task, which was not ready for it.
            raise error.__context__ from None
        return FrameKind.FAILED, [f"could not be run: {_format_error(error)}".encode()]
    try:
        return FrameKind.RESULT, pack(value)
    except Exception as error:  # whatever the result's own pickling raises
        result = value.get("result") if isinstance(value, dict) else value
        return FrameKind.FAILED, [
            f"returned a {type(result).__module__}.{type(result).__qualname__}, which cannot be sent back: "
            f"{_format_error(error)}".encode()
        ]


def _format_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _cpu_time() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _encode_stats(cpu_start: float, reusable: bool) -> bytes:
    stats = {
        "cpu": _cpu_time() - cpu_start,
        "peak": get_peak_memory(),
        "stop": time.monotonic(),
        "again": reusable,
        "later": uses_deferred_modules(),
    }
    return json.dumps(stats).encode()


def _receive_frames(
    channel: ByteReader,
    tasks: SimpleQueue[tuple[Buffer, ...]],
    responses: SimpleQueue[tuple[Buffer, ...]],
    checkpoints: CheckpointClient,
) -> None:
    """Take the worker's tasks and answers in; its end is this process's end too."""
    with contextlib.suppress(OSError, EOFError, ValueError):
        while True:
            frame = read_frame(channel)
            if frame.kind is FrameKind.RUN:
                tasks.put(frame.parts)
            elif frame.kind in (FrameKind.CHECKPOINT_LOADED, FrameKind.CHECKPOINT_SAVED):
                checkpoints.handle_response(frame)
            else:
                responses.put(frame.parts)
    os.killpg(0, signal.SIGKILL)
