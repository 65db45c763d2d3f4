"""Starts, finds and stops a sandboxed scheduler process.

The scheduler runs user code. The driver therefore records the process ID and the sandbox itself, and reads no file
that the scheduler can write.

A scheduler that outlives its driver is *orphaned*. The next driver *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec
import psutil
from tornado.netutil import bind_unix_socket

from computemesh.driver.clusters.router import get_connections_socket
from computemesh.environments.builder import PreparedEnvironment
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox.layers import Layer
from computemesh.sandbox.scheduler import SchedulerSandbox
from computemesh.sandbox.selection import boot_id
from computemesh.security.credentials import write_private
from computemesh.utils.directories import remove_tree
from computemesh.utils.errors import log_and_suppress

CONNECTION_BACKLOG = 1024
LINES_PER_PAUSE, OUTPUT_PAUSE = 100, 0.05
"""The driver pauses for this many seconds after this many lines, so that a process cannot keep it busy with output."""


@dataclass(frozen=True)
class SchedulerSockets:
    """The Unix sockets of one scheduler. The scheduler only inherits the bound sockets, and cannot see the paths."""

    directory: Path
    cluster: str

    @property
    def link(self) -> Path:
        """Carries the driver's control messages."""
        return self.directory / f"{self.cluster}.link"

    @property
    def plots(self) -> Path:
        """Serves the Dask dashboard."""
        return self.directory / f"{self.cluster}.plots"

    @property
    def connections(self) -> Path:
        """Receives the connections of clients and workers from the router."""
        return get_connections_socket(self.directory, self.cluster)

    def remove(self) -> None:
        """Delete the socket files."""
        for path in (self.link, self.plots, self.connections):
            path.unlink(missing_ok=True)


@dataclass(frozen=True)
class ProcessState:
    """The information that the next driver needs to adopt a scheduler."""

    pid: int
    """Also the ID of the process group."""
    start_time: str
    """Distinguishes the process from a later one with the same ID."""
    layer: Layer  # the kind of sandbox
    user: int | None  # user ID, if the scheduler runs as a separate user
    work: str  # the scheduler's temporary directory


class SchedulerProcess:
    """A scheduler and its descendants, started by this driver or an earlier one."""

    def __init__(self, file: Path, state: ProcessState, child: subprocess.Popen[bytes] | None = None) -> None:
        self._file, self.state, self._child = file, state, child
        # After an exit that this driver did not observe, the group ID may belong to another program.
        self._owns_group = child is not None or self.running

    @classmethod
    def start(
        cls, file: Path, sandbox: SchedulerSandbox, environment: PreparedEnvironment, sockets: SchedulerSockets
    ) -> SchedulerProcess:
        """Start a scheduler, and record the process in `file`. Raise `OSError` on failure."""
        with (
            contextlib.ExitStack() as undo,
            bind_unix_socket(str(sockets.link)) as link,
            bind_unix_socket(str(sockets.plots)) as plots,
            bind_unix_socket(str(sockets.connections), backlog=CONNECTION_BACKLOG) as connections,
        ):
            work = create_work_directory()
            undo.callback(remove_work_directory, work)
            sandbox = sandbox.with_work(work)
            command = [
                environment.python, "-u", "-m", "computemesh.scheduler_plugin.server",
                "--link-fd", str(link.fileno()),
                "--plots-fd", str(plots.fileno()),
                "--connections-fd", str(connections.fileno()),
            ]  # fmt: skip
            child = undo.enter_context(sandbox.popen(command, (link.fileno(), plots.fileno(), connections.fileno())))
            state = ProcessState(child.pid, get_start_time(child.pid), sandbox.layer, sandbox.user, str(work))
            # The launcher exits without its input, so a crash here leaves no unrecorded scheduler.
            write_private(file, msgspec.json.encode(state))
            # The driver's own import path could shadow the packages of a built environment.
            inherited = "" if environment.built else sandbox.environment(os.environ).get("PYTHONPATH", "")
            sandbox.release(child, {"PYTHONPATH": os.pathsep.join(filter(None, (*environment.pythonpath, inherited)))})
            undo.pop_all()
        return cls(file, state, child)

    @classmethod
    def find(cls, file: Path) -> SchedulerProcess | None:
        """Return the process that `file` records, if any. It may have exited.

        Raises
        ------
        ConfigurationError
            The file is damaged.
        """
        try:
            return cls(file, msgspec.json.decode(file.read_bytes(), type=ProcessState))
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigurationError(
                f"{file} cannot be read ({error}). Stop the scheduler and remove the file."
            ) from None

    @property
    def running(self) -> bool:
        """Whether the process is alive."""
        return get_start_time(self.state.pid) == self.state.start_time != ""

    @property
    def stderr(self) -> IO[bytes] | None:
        """The standard error of the process; None if it was adopted."""
        return self._child.stderr if self._child else None

    async def wait(self) -> None:
        """Wait until the process has exited."""
        while self.running:  # noqa: ASYNC110 - an adopted process is not our child
            await asyncio.sleep(0.1)

    def kill(self) -> None:
        """Kill the process and its descendants."""
        if self._owns_group:
            self._owns_group = False
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.state.pid, signal.SIGKILL)

    async def stop(self, grace: float) -> None:
        """Stop the process and its descendants. SIGKILL follows SIGINT after `grace` seconds, or replaces it at 0."""
        if grace and self.running:
            with contextlib.suppress(psutil.Error, TimeoutError):
                leader = psutil.Process(self.state.pid)
                # bubblewrap does not forward signals.
                for process in leader.children(recursive=True) if self.state.layer is Layer.BUBBLEWRAP else [leader]:
                    process.send_signal(signal.SIGINT)
                async with asyncio.timeout(grace):
                    await self.wait()
        self.kill()
        await self.wait()

    async def remove(self) -> int | None:
        """Kill the process and its descendants, and remove their files.

        Return the exit status as in `subprocess`, or None if the process was adopted.
        """
        await self.stop(grace=0)
        await asyncio.to_thread(remove_work_directory, Path(self.state.work))
        self._file.unlink(missing_ok=True)
        return self._child.wait() if self._child else None


def get_start_time(pid: int) -> str:
    """Return when a process started, or an empty string if it has exited."""
    try:
        if psutil.LINUX:
            # psutil's create_time changes when the wall clock is set. After the command name in parentheses, field 0 is
            # the state (Z for a zombie), and field 19 is the start time in clock ticks since boot.
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            return "" if fields[0] == b"Z" else f"{boot_id()} {int(fields[19])}"
        process = psutil.Process(pid)
        return "" if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    except (FileNotFoundError, ProcessLookupError, PermissionError, psutil.Error):
        return ""


def _check_owner(work: Path) -> None:
    # Another user can take the name after the temporary directory was cleaned.
    if work.lstat().st_uid != os.geteuid():
        raise PermissionError(f"{work} belongs to another user")


def create_work_directory() -> Path:
    """Create the temporary directory of a sandbox."""
    return Path(tempfile.mkdtemp(prefix="computemesh-scheduler-"))


def remove_work_directory(work: Path) -> None:
    """Remove the result of `create_work_directory`."""
    # Leftovers must not prevent a restart: the next scheduler gets a new directory.
    with log_and_suppress(OSError):
        _check_owner(work)
        remove_tree(work)


async def read_lines(pipe: IO[bytes] | None) -> AsyncIterator[str]:
    """Yield the lines of a process's output at a limited rate. The start of a line above 64 KiB is lost."""
    if pipe is None:
        return
    stream = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(stream), pipe
    )
    with contextlib.closing(transport):
        count = 0
        while True:
            try:
                line = await stream.readline()
            except ValueError:
                line = await stream.read(65536)
            if not line:
                return
            for part in line.decode(errors="replace").splitlines():  # A carriage return also ends a line.
                yield part.rstrip()
                if (count := count + 1) % LINES_PER_PAUSE == 0:
                    await asyncio.sleep(OUTPUT_PAUSE)
