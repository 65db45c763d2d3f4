"""Starts, finds and stops the sandboxed scheduler process.

The scheduler runs user code. The driver therefore records the process ID and the sandbox itself, and reads no file
that the scheduler can write.

A scheduler that outlives its driver is *orphaned*. The next driver *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec
import psutil
from tornado.netutil import bind_unix_socket

from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import scratch
from computemesh.sandbox.layers import Layer
from computemesh.sandbox.scheduler import SchedulerSandbox
from computemesh.sandbox.selection import boot_id
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

STATE_FILE = "scheduler.json"
"""Name of the file in the driver's directory that describes the scheduler process."""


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
        cls, file: Path, sandbox: SchedulerSandbox, identity: Path, listen: str, link: Path, plots: Path
    ) -> SchedulerProcess:
        """Start a scheduler.

        Parameters
        ----------
        file
            Where to record the process.
        sandbox
            The sandbox to run it in.
        identity
            Directory with the scheduler's certificate and key.
        listen
            Dask address, such as ``tls://0.0.0.0:8791``.
        link, plots
            Unix socket paths for control messages and Dask's plots. The scheduler only inherits the bound sockets.

        Raises
        ------
        OSError
            The process or its files cannot be created.
        """
        with (
            contextlib.ExitStack() as undo,
            bind_unix_socket(str(link)) as link_socket,
            bind_unix_socket(str(plots)) as plots_socket,
        ):
            work = Path(tempfile.mkdtemp(prefix="computemesh-scheduler-"))
            undo.callback(_remove, work)
            sandbox = sandbox.with_work(work)
            _copy_identity(identity, work, sandbox.user)
            arguments = [
                "computemesh.scheduler_plugin.server",
                "--link-fd", str(link_socket.fileno()),
                "--plots-fd", str(plots_socket.fileno()),
                "--listen", listen,
                "--identity", str(work / "identity"),
            ]  # fmt: skip
            child = undo.enter_context(sandbox.popen(arguments, (link_socket.fileno(), plots_socket.fileno())))
            state = ProcessState(child.pid, _start_time(child.pid), sandbox.layer, sandbox.user, str(work))
            # The launcher exits without its input, so a crash here leaves no unrecorded scheduler.
            write_private(file, msgspec.json.encode(state))
            assert child.stdin is not None  # noqa: S101 - it is a pipe
            with contextlib.suppress(BrokenPipeError), child.stdin:
                child.stdin.write(sandbox.launcher_input)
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
        return _start_time(self.state.pid) == self.state.start_time != ""

    @property
    def stderr(self) -> IO[bytes] | None:
        """The standard error of the process; None if it was adopted."""
        return self._child.stderr if self._child else None

    def update_identity(self, identity: Path) -> None:
        """Copy the certificate and key from the directory `identity` into the sandbox."""
        _copy_identity(identity, Path(self.state.work), self.state.user)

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

    async def stop(self, grace: float) -> int | None:
        """Stop the process and its descendants, and remove their files. SIGKILL follows SIGTERM after `grace` seconds.

        Return the exit status as in `subprocess`, or None if the process was adopted.
        """
        if self.running:
            with contextlib.suppress(psutil.Error, TimeoutError):
                leader = psutil.Process(self.state.pid)
                # bubblewrap does not forward signals.
                for process in leader.children(recursive=True) if self.state.layer is Layer.BUBBLEWRAP else [leader]:
                    process.terminate()
                async with asyncio.timeout(grace):
                    await self.wait()
        self.kill()
        await self.wait()
        await asyncio.to_thread(_remove, Path(self.state.work))
        self._file.unlink(missing_ok=True)
        return self._child.wait() if self._child else None


def _start_time(pid: int) -> str:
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


def _copy_identity(source: Path, work: Path, user: int | None) -> None:
    _check_owner(work)
    for name in ("ca.crt", "own.key", "own.crt", "identity.json"):
        target = work / "identity" / name
        write_private(target, (source / name).read_bytes())
        if user is not None:
            os.chown(target, user, user, follow_symlinks=False)


def _remove(work: Path) -> None:
    # Leftovers must not prevent a restart: the next scheduler gets a new directory.
    with log_and_suppress(OSError, RecursionError):
        _check_owner(work)
        scratch.remove(work)
        shutil.rmtree(work)
