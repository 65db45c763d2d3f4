"""The worker's side of migratable task processes.

The agent starts these processes in containers and restores them after a migration. The worker exchanges frames with
them through a file channel. Signals go through the agent, because only the agent knows the PIDs.

To *adopt* a migrated or restored process is to use it for its task instead of starting a new one.
A *frame* is one message. The `channel` module describes frames, the file channel and generations.
"""

from __future__ import annotations

import secrets
import signal
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from computemesh.node_agent.executors.process.channel import Buffer, Frame, FrameKind, WorkerFileChannel, read_frame
from computemesh.node_agent.migration.container.mounts import WORKER_MOUNT
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess
from computemesh.utils.errors import log_and_suppress

START_TIMEOUT = 60.0
"""Seconds to wait for the agent to start or resume a process."""

UPLOADS = "uploads"
"""Name of the symlink to the worker's local directory."""

SendToAgent = Callable[[Message], None]


def expose_uploads(directory: Path) -> None:
    """Make the uploads in the worker's local `directory` visible to containers, at the same path on every node."""
    directory.chmod(0o755)  # the parent directory keeps other users out
    root = directory.parents[1]  # containers mount this at WORKER_MOUNT
    (root / UPLOADS).unlink(missing_ok=True)
    (root / UPLOADS).symlink_to(directory.relative_to(root))


def translate_sys_path(path: Iterable[str], directory: str) -> list[str]:
    """Translate the entries of a module search path that lie in the worker's local `directory` to the container.

    The task process translates the entries in its Python environment (see `migratable_child`).
    """
    uploads = f"{WORKER_MOUNT}/{UPLOADS}"
    return [uploads + entry.removeprefix(directory) if entry.startswith(directory) else entry for entry in path]


class ProcessUnavailableError(Exception):
    """The agent cannot start or resume the requested process."""


class MigratableProcess:
    """A handle to a migratable task process, with the same interface as `ForkedProcess`."""

    pid = 0
    """Unknown to the worker."""

    def __init__(self, name: str, send_to_agent: SendToAgent) -> None:
        self.name = name
        self._send_to_agent = send_to_agent
        self.channel: WorkerFileChannel
        self.started, self.exited = threading.Event(), threading.Event()
        self.exit_code: int | None = None
        self.cpu = 0.0  # CPU seconds used on this node. Set when the process exits.
        self.error = ""
        """Why the process failed to start or left this node. Empty if it exited by itself."""
        self._send_lock = threading.Lock()
        self._is_open = False

    def open(self, directory: Path) -> None:
        """Open the channel in `directory`. Raise OSError if it does not exist."""
        self.channel = WorkerFileChannel(directory, self.exited.is_set)
        self._is_open = True

    def close(self) -> None:
        """Close the channel if it is open."""
        if self._is_open:
            self._is_open = False
            self.channel.close()

    def read(self) -> Frame:
        """Mark earlier frames as forwarded and read the next one. Raise EOFError if the process has exited."""
        self.channel.mark_forwarded()
        return read_frame(self.channel)

    @property
    def position(self) -> tuple[str, int]:
        """The stream ID and offset of the last frame, which clients use to drop duplicate output."""
        return self.name + self.channel.generation, self.channel.offset

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Send a frame. Thread-safe. Raise OSError if the channel was removed or the disk is full."""
        with self._send_lock:
            self.channel.send(kind, parts)

    def reply(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Send a response, ignoring errors because the process may have exited."""
        with log_and_suppress(OSError):
            self.send(kind, parts)

    def interrupt(self) -> None:
        """Send SIGINT to the process and its children."""
        self._signal(signal.SIGINT)

    def kill(self) -> None:
        """Kill the process and its children."""
        self._signal(signal.SIGKILL)

    def _signal(self, signum: int) -> None:
        if not self.exited.is_set():
            self._send_to_agent(SignalProcess(name=self.name, signal=signum))

    def set_exited(self, code: int, cpu: float, error: str) -> None:
        """Record the exit status. Frames that were already written can still be read."""
        self.exit_code, self.cpu, self.error = code, cpu, error
        self.exited.set()
        self.started.set()
        if self._is_open:
            self.channel.wake()


class MigratableProcessClient:
    """Requests migratable processes from the agent.

    `directory` contains one subdirectory per process. `send_to_agent` must be thread-safe.
    """

    def __init__(self, directory: Path, send_to_agent: SendToAgent) -> None:
        self._directory, self._send_to_agent = directory, send_to_agent
        self._processes: dict[str, MigratableProcess] = {}

    def start(self) -> MigratableProcess:
        """Start a process and wait until it is ready. Raise `ProcessUnavailableError` on failure."""
        process = self._register(f"m-{secrets.token_hex(4)}")
        try:
            self._request(process, StartProcess(name=process.name))
            process.open(self._directory / process.name)
            # Before READY, SIGINT would kill the process instead of interrupting its task.
            frame = process.read()
        except (OSError, EOFError) as error:
            process.kill()
            process.close()
            raise ProcessUnavailableError(process.error or f"the process exited during startup ({error})") from None
        if frame.kind is not FrameKind.READY:
            process.kill()
            raise ProcessUnavailableError(f"the process sent {frame.kind.name} instead of READY")
        return process

    def adopt(self, name: str) -> MigratableProcess:
        """Resume a migrated or restored process. Raise `ProcessUnavailableError` on failure."""
        process = self._register(name)
        try:
            # Open the channel first: a resumed process can exit at any time, which removes its directory.
            process.open(self._directory / name)
        except OSError as error:
            del self._processes[name]
            raise ProcessUnavailableError(f"process {name} is not on this node: {error}") from None
        try:
            self._request(process, AdoptProcess(name=name))
        except ProcessUnavailableError:
            process.close()
            raise
        return process

    def handle_message(self, message: ProcessStarted | ProcessExited) -> None:
        """Handle a process status message from the agent."""
        if isinstance(message, ProcessStarted):
            if process := self._processes.get(message.name):
                process.started.set()
        elif process := self._processes.pop(message.name, None):
            process.set_exited(message.code, message.cpu, message.text)

    def _register(self, name: str) -> MigratableProcess:
        process = self._processes[name] = MigratableProcess(name, self._send_to_agent)
        return process

    def _request(self, process: MigratableProcess, message: Message) -> None:
        self._send_to_agent(message)
        if not process.started.wait(START_TIMEOUT):
            process.kill()
            raise ProcessUnavailableError(f"the agent did not respond within {START_TIMEOUT:g} s")
        if process.error:
            raise ProcessUnavailableError(process.error)
