"""A worker's capsules that may travel: its agent starts them in a house of their own, and lets them go on after a move.

To the worker one is what any capsule is; only that it speaks through files (`capsule_files`) and that signals go by the
agent, which alone knows its processes.
"""

from __future__ import annotations

import contextlib
import secrets
import signal
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from computemesh.node_agent.executors.process.channel import Buffer, Frame, FrameKind, WorkerFileChannel, read_frame
from computemesh.node_agent.migration.container.mounts import WORKER_MOUNT, to_container_path
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess

START_TIMEOUT = 60.0
"""How long the agent may take to start one, or to let one go on; a loaded machine needs seconds for it."""

UPLOADS = "uploads"
"""In `WORKER`."""

SendToAgent = Callable[[Message], None]


def expose_uploads(directory: Path) -> None:
    """Let such capsules see what users upload to the worker's own `folder`, under one name on all machines."""
    directory.chmod(0o755)  # the folder that it lies in is open for nobody else
    root = directory.parents[1]
    (root / UPLOADS).unlink(missing_ok=True)
    (root / UPLOADS).symlink_to(directory.relative_to(root))


def translate_sys_path(path: Iterable[str], directory: str) -> list[str]:
    """Return a module search path as such a capsule sees it: the worker's `folder` too, with what users uploaded."""
    uploads = f"{WORKER_MOUNT}/{UPLOADS}"
    return [
        uploads + entry.removeprefix(directory) if entry.startswith(directory) else to_container_path(entry)
        for entry in path
    ]


class ProcessUnavailableError(Exception):
    """The agent has no such capsule to give, and why."""


class MigratableProcess:
    """One of them, as the worker sees it; the same to `ProcessExecutor` as `spares.Capsule`."""

    pid = 0
    """Nobody here knows its processes."""

    def __init__(self, name: str, send_to_agent: SendToAgent) -> None:
        self.name = name
        self._send_to_agent = send_to_agent
        self.channel: WorkerFileChannel
        self.started, self.exited = threading.Event(), threading.Event()
        self.exit_code: int | None = None
        self.cpu = 0.0
        self.error = ""
        """Why it could not be started, or is gone without having ended by itself."""
        self._send_lock = threading.Lock()
        self._is_open = False

    def open(self, directory: Path) -> None:
        """Begin to speak with it.

        Raises:
            OSError: it is not there.
        """
        self.channel = WorkerFileChannel(directory, self.exited.is_set)
        self._is_open = True

    def close(self) -> None:
        """Close what was opened of it: nobody will speak with it."""
        if self._is_open:
            self._is_open = False
            self.channel.close()

    def read(self) -> Frame:
        """Wait for what it says next; what it said before has been passed on.

        Raises:
            EOFError: it has ended.
        """
        self.channel.mark_forwarded()
        return read_frame(self.channel)

    @property
    def position(self) -> tuple[str, int]:
        """By which a message of it is known, should it come twice: all that it has said, up to here."""
        return self.name + self.channel.generation, self.channel.offset

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Tell it one thing, from any thread.

        Raises:
            OSError: it is gone, or the disk is full.
        """
        with self._send_lock:
            self.channel.send(kind, parts)

    def reply(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Answer its task; one that has ended needs no answer any more."""
        with contextlib.suppress(OSError):
            self.send(kind, parts)

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt in its main thread; its subprocesses get the signal too."""
        self._signal(signal.SIGINT)

    def kill(self) -> None:
        """End all of it."""
        self._signal(signal.SIGKILL)

    def _signal(self, signum: int) -> None:
        if not self.exited.is_set():
            self._send_to_agent(SignalProcess(name=self.name, signal=signum))

    def set_exited(self, code: int, cpu: float, error: str) -> None:
        """Record how it ended; what it had said before can still be read."""
        self.exit_code, self.cpu, self.error = code, cpu, error
        self.exited.set()
        self.started.set()
        if self._is_open:
            self.channel.wake()


class MigratableProcessClient:
    """Those of one worker. `folder` holds each one's files; `tell` speaks to the agent, from any thread."""

    def __init__(self, directory: Path, send_to_agent: SendToAgent) -> None:
        self._directory, self._send_to_agent = directory, send_to_agent
        self._processes: dict[str, MigratableProcess] = {}

    def start(self) -> MigratableProcess:
        """Return a new one that waits for its task.

        Raises:
            NotThere: none can be started here, and why.
        """
        process = self._register(f"m-{secrets.token_hex(4)}")
        try:
            self._request(process, StartProcess(name=process.name))
            process.open(self._directory / process.name)
            # Before that an interrupt would end it instead of its task.
            frame = process.read()
        except (OSError, EOFError) as error:
            process.kill()
            process.close()
            raise ProcessUnavailableError(process.error or f"it ended as it started ({error})") from None
        if frame.kind is not FrameKind.READY:
            process.kill()
            raise ProcessUnavailableError(f"it said {frame.kind.name} instead of READY")
        return process

    def adopt(self, name: str) -> MigratableProcess:
        """Return one that came from another machine, and have it go on.

        Raises:
            NotThere: it did not come, or cannot go on, and why.
        """
        process = self._register(name)
        try:
            # First: once it goes on it may end at any moment, and its folder with it.
            process.open(self._directory / name)
        except OSError as error:
            del self._processes[name]
            raise ProcessUnavailableError(f"{name} is not here: {error}") from None
        try:
            self._request(process, AdoptProcess(name=name))
        except ProcessUnavailableError:
            process.close()
            raise
        return process

    def handle_message(self, message: ProcessStarted | ProcessExited) -> None:
        """Take what the agent says of one."""
        if isinstance(message, ProcessStarted):
            process = self._processes.get(message.name)
            if process is not None:
                process.started.set()
        else:
            process = self._processes.pop(message.name, None)
            if process is not None:
                process.set_exited(message.code, message.cpu, message.text)

    def _register(self, name: str) -> MigratableProcess:
        process = self._processes[name] = MigratableProcess(name, self._send_to_agent)
        return process

    def _request(self, process: MigratableProcess, message: Message) -> None:
        self._send_to_agent(message)
        if not process.started.wait(START_TIMEOUT):
            process.kill()
            raise ProcessUnavailableError(f"the agent did not answer within {START_TIMEOUT:g} s")
        if process.error:
            raise ProcessUnavailableError(process.error)
