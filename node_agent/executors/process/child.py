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
    Channel,
    Frame,
    Kind,
    Receiver,
    pack,
    read_frame,
    unpack,
    write_frame,
)
from computemesh.node_agent.executors.process.forkserver import wanted
from computemesh.node_agent.executors.process.output import Telling
from computemesh.node_agent.platforms.processes import forget_peak_memory, peak_memory
from computemesh.utils.time import install_steady_clock

# The keeper of the task in a capsule: it hands checkpoints to the worker, and asks it for the newest.


Send = Callable[[Kind, Sequence[Buffer]], None]


class Mailbox:
    """Where the worker's answers about checkpoints arrive, for all tasks that the process runs one after another."""

    def __init__(self, send: Send) -> None:
        self.send = send
        self.found: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
        self.keeper: CapsuleKeeper | None = None
        self.count = 0
        """Grows with each checkpoint that is handed over, and with each task."""
        self.asked = 0
        """Number of the last question."""

    def new_keeper(self) -> CapsuleKeeper:
        """Return the keeper for the task that begins; answers to the one before are none of its."""
        self.count += 1
        self.keeper = CapsuleKeeper(self)
        return self.keeper

    def take(self, frame: Frame) -> None:
        """Take an answer; in the thread that hears the worker."""
        if frame.kind is Kind.FOUND:
            self.found.put(frame.parts)
        elif self.keeper is not None and int(bytes(frame.parts[0])) == self.count:
            self.keeper.save_duration = json.loads(bytes(frame.parts[1]))


class CapsuleKeeper:
    """One task's."""

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self.save_duration: float | None = 0.0
        self.tracker: Any = None

    def load(self) -> list[Buffer] | None:
        """Return the newest checkpoint that can be had whole; called again, the one before."""
        self._mailbox.asked += 1
        number = str(self._mailbox.asked).encode()
        self._mailbox.send(Kind.FIND, [number])
        answered, said, *parts = self._mailbox.found.get()
        while bytes(answered) != number:
            answered, said, *parts = self._mailbox.found.get()
        if bytes(said) == b"nobody":
            self.save_duration = None
        return parts if bytes(said) == b"found" else None

    def save(self, parts: Sequence[Buffer]) -> None:
        """Hand a checkpoint over; returns once the worker has read it, and before it is stored."""
        self._mailbox.count += 1
        self.save_duration = None
        self._mailbox.send(Kind.KEEP, [str(self._mailbox.count).encode(), *parts])

    def progress(self, done: float, total: float) -> None:
        """Tell how far the task is."""
        self._mailbox.send(Kind.PROGRESS, [json.dumps([float(done), float(total)]).encode()])

    def note(self, text: str) -> None:
        """Tell why the task has to do without checkpoints."""
        self._mailbox.send(Kind.PROGRESS, [json.dumps(text).encode()])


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

    opened: list[Any] = []

    def get_client(address: str | None = None, timeout: Any = None, resolve_address: bool = True) -> Any:
        # A task before this one in the same process may have closed it.
        if not opened or opened[0].client.status != "running":
            opened[:] = [computemesh.connect()]
        return opened[0].client

    @contextlib.contextmanager
    def worker_client(timeout: Any = None, separate_thread: bool = True) -> Iterator[Any]:
        yield get_client()

    patch_task_process(get_client, worker_client)


def serve(channel: Channel) -> None:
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
    sending = threading.Lock()
    capsule_pid = os.getpid()

    def reject_forked_child() -> None:
        # A forked child has no channel, and its copies of the locks may be held forever.
        if os.getpid() != capsule_pid:
            raise RequestRejectedError(
                "A child process of a task cannot use the mesh. Make this call in the task itself."
            )

    def emit(topic: str, message: Mapping[str, Any]) -> None:
        send(Kind.EMIT, [msgspec.msgpack.encode((topic, dict(message)))])

    def send(kind: Kind, parts: Sequence[Buffer]) -> None:
        reject_forked_child()
        with sending:
            write_frame(channel, kind, parts)

    checkpoints = Mailbox(send)
    work: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
    answers: SimpleQueue[tuple[Buffer, ...]] = SimpleQueue()
    asking = threading.Lock()
    numbers = itertools.count(1)

    def ask(request: bytes) -> computemesh.security.delegation.DelegatedCredentials:
        reject_forked_child()
        with asking:
            number = str(next(numbers)).encode()
            send(Kind.ASK, [number, request])
            answered, said = answers.get()
            while bytes(answered) != number:
                answered, said = answers.get()
        answer = json.loads(bytes(said))
        if answer.get("error"):
            raise RequestRejectedError(f"This task may not use the mesh: {answer['error']}")
        # A worker that cannot write where this task can leaves it to us.
        return from_builtins(
            {**answer, "home": answer["home"] or tempfile.mkdtemp()},
            computemesh.security.delegation.DelegatedCredentials,
        )

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    threading.Thread(
        target=_hear_worker, args=(channel, work, answers, checkpoints), name="capsule-watch", daemon=True
    ).start()
    write_frame(channel, Kind.READY, [str(os.getpid()).encode()])
    around, telling = SavedProcessState(), Telling(emit)
    again = True
    while again:
        task = work.get()
        around.restore()
        _ready_for_interrupts()
        computemesh.runtime.output.install(emit)
        computemesh.security.delegation.install(ask)
        computemesh.runtime.checkpoints.install(checkpoints.new_keeper())
        telling.begin()
        forget_peak_memory()
        asked, began = json.loads(bytes(task[0])), _spent()
        kind, parts = _interruptible(asked["path"], task[1:])
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        with contextlib.suppress(OSError):
            telling.tell()
        again = asked["again"] and kind is Kind.RESULT and around.is_clean()
        with contextlib.suppress(OSError), sending:
            write_frame(channel, kind, [_usage(began, again), *parts])


def _ready_for_interrupts() -> None:
    """Hold interrupts back until the task begins; between tasks they are ignored: a late one was for the one before."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _interruptible(path: list[str], work: tuple[Buffer, ...]) -> tuple[Kind, list[Buffer]]:
    """Run what `work` holds; an interrupt may come at any moment in between."""
    try:
        # Blocked until now, so that an interrupt that comes early waits for this moment.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        outcome = _outcome(path, work)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return Kind.INTERRUPTED, [traceback.format_exc().encode()]
    return outcome


def _outcome(path: list[str], work: tuple[Buffer, ...]) -> tuple[Kind, list[Buffer]]:
    try:
        sys.path[:] = path
        function, arguments = unpack(work)
    except Exception as error:  # whatever the user's objects raise on being read
        return Kind.FAILED, [f"could not be read in its capsule: {_in_words(error)}".encode()]
    try:
        value = function(*arguments)
    except SystemExit as error:
        return Kind.FAILED, [f"called sys.exit({error.code!r}): let it return or raise instead".encode()]
    except Exception as error:  # run_task reports the task's own; this is anything around it
        if isinstance(error.__context__, KeyboardInterrupt):
            # It came in Dask's own code around the task, which was not ready for it.
            raise error.__context__ from None
        return Kind.FAILED, [f"could not be run: {_in_words(error)}".encode()]
    try:
        return Kind.RESULT, pack(value)
    except Exception as error:  # whatever the result's own pickling raises
        found = value.get("result") if isinstance(value, dict) else value
        return Kind.FAILED, [
            f"returned a {type(found).__module__}.{type(found).__qualname__}, which cannot be sent back: "
            f"{_in_words(error)}".encode()
        ]


def _in_words(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _spent() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _usage(began: float, again: bool) -> bytes:
    used = {"cpu": _spent() - began, "peak": peak_memory(), "stop": time.monotonic(), "again": again, "later": wanted()}
    return json.dumps(used).encode()


def _hear_worker(
    channel: Receiver,
    work: SimpleQueue[tuple[Buffer, ...]],
    answers: SimpleQueue[tuple[Buffer, ...]],
    checkpoints: Mailbox,
) -> None:
    """Take the worker's tasks and answers in; its end is this process's end too."""
    with contextlib.suppress(OSError, EOFError, ValueError):
        while True:
            frame = read_frame(channel)
            if frame.kind is Kind.RUN:
                work.put(frame.parts)
            elif frame.kind in (Kind.FOUND, Kind.KEPT):
                checkpoints.take(frame)
            else:
                answers.put(frame.parts)
    os.killpg(0, signal.SIGKILL)
