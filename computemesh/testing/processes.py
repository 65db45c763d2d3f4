"""Start, signal and clean up named subprocesses."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

import psutil

from computemesh.security.credentials import without_connection_variables
from computemesh.testing import watchdog
from computemesh.testing.ports import reserved_port

if TYPE_CHECKING:
    from computemesh.testing.network import Host

T = TypeVar("T")

LOG_TAIL_LINES = 30
MIGRATION_SERVICE_VARIABLE = "COMPUTEMESH_MIGRATION_SERVICE"


class ProcessExitedError(RuntimeError):
    """A process exited while it was expected to run."""


class ProcessGroup:
    """Named Python subprocesses that share a directory and are stopped together.

    Parameters
    ----------
    directory : Path, optional
        Directory for logs and other files. By default, a temporary directory that `close` removes.
    hosts : mapping of str to Host, optional
        Network namespace for each process name. Other processes use this machine's network.
    environment : mapping of str to str, optional
        Additional environment variables for all processes.

    Examples
    --------
    >>> with ProcessGroup() as group:  # doctest: +SKIP
    ...     group.start("web", "http.server", str(group.reserve_port()))
    """

    interpreter = sys.executable
    """The Python that runs the processes."""

    def __init__(
        self,
        directory: Path | None = None,
        *,
        hosts: Mapping[str, Host] | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._cleanup = ExitStack()
        self.directory = directory or Path(tempfile.mkdtemp(prefix="mesh-"))
        self.directory.mkdir(parents=True, exist_ok=True)
        if directory is None:
            # Tasks of an agent that runs as root have another user ID, and must reach their own subdirectories.
            self.directory.chmod(0o711)
            self._cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
        self.hosts = dict(hosts or {})
        self.environment = dict(environment or {})
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._seen: dict[str, set[psutil.Process]] = {}
        temporary_directories = [] if directory else [str(self.directory)]
        self._watchdog = self._cleanup.enter_context(  # Cleans up if this process is killed.
            subprocess.Popen(
                [sys.executable, "-P", watchdog.__file__, str(os.getpid()), *temporary_directories],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                bufsize=0,
                start_new_session=True,
            )
        )
        self._cleanup.callback(self._watchdog.kill)

    def reserve_port(self) -> int:
        """Return a loopback port that stays reserved until `close`."""
        return self._cleanup.enter_context(reserved_port())

    def python(self, name: str) -> list[str]:
        """Return the command that runs Python on the host of process `name`."""
        return [*(self.hosts[name].command if name in self.hosts else []), self.interpreter]

    def call_on(self, name: str, function: Callable[[], T]) -> T:
        """Call `function` in this process, with the network of process `name`."""
        return self.hosts[name].call(function) if name in self.hosts else function()

    def start(self, name: str, module: str, /, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        """Run ``python -m MODULE ARGUMENTS`` in the background, and append its output to the log of `name`."""
        path = self.directory / f"{name}.log"
        path.touch(mode=0o600)  # The driver prints a join token, and other accounts can enter the directory.
        with path.open("ab") as log:
            process = self.processes[name] = subprocess.Popen(
                [*self.python(name), "-m", module, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={
                    **without_connection_variables(os.environ),
                    "PYTHONUNBUFFERED": "1",
                    **self.environment,
                    **environment,
                },
            )
        if self._watchdog.stdin is not None:
            self._watchdog.stdin.write(b"%d\n" % process.pid)
        return process

    def log(self, name: str) -> str:
        """Return the output of all processes that have had this name."""
        return (self.directory / f"{name}.log").read_text("utf-8", errors="replace")

    def log_tail(self, name: str) -> str:
        """Return the last lines of a log, with a heading."""
        return "\n".join([f"--- end of {name}.log", *self.log(name).splitlines()[-LOG_TAIL_LINES:]])

    def check_running(self, name: str) -> None:
        """Raise `ProcessExitedError`, with the end of the log, if process `name` has exited by itself."""
        process = self.processes.get(name)
        if process is not None and process.poll() is not None:
            raise ProcessExitedError(
                f"Process {name!r} exited with status {process.returncode}.\n{self.log_tail(name)}"
            )

    def tree(self, name: str) -> list[psutil.Process]:
        """Return process `name` and its live descendants, oldest first, including orphans that an earlier call saw."""
        seen = set(self._seen.get(name, ()))
        process = self.processes.get(name)
        if process is not None and process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                root = psutil.Process(process.pid)
                seen |= {root, *root.children(recursive=True), *helper_processes(root.pid)}
        alive = self._seen[name] = set(filter(is_alive, seen))
        return sorted(alive, key=lambda member: (member.create_time(), member.pid))

    def signal_tree(self, name: str, number: int) -> None:
        """Send a signal to process `name` and its descendants."""
        for process in self.tree(name):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def stop(self, name: str, number: int = signal.SIGTERM) -> int:
        """Send a signal to process `name` only, wait for it to exit, and return its exit status."""
        self.tree(name)  # Record the descendants, so that `close` finds any that become orphans.
        self.processes[name].send_signal(number)
        status = self.processes[name].wait(timeout=60)
        del self.processes[name]
        return status

    def kill(self, name: str) -> None:
        """Kill process `name` and its descendants without notice, as a power failure would."""
        for process in self.tree(name):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if name in self.processes:
            self.processes.pop(name).wait()

    def terminate(self, names: Iterable[str]) -> None:
        """Ask these processes to exit, and wait for each until a timeout."""
        running = {name: self.processes[name] for name in names if name in self.processes}
        for name, process in running.items():
            for member in self.tree(name):
                with suppress(psutil.NoSuchProcess):
                    member.resume()  # A stopped process cannot handle SIGTERM.
            process.terminate()
        for process in running.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(watchdog.STOP_TIMEOUT)

    def shut_down(self) -> None:
        """Ask all processes to exit."""
        self.terminate(self.processes)

    def close(self) -> None:
        """Stop all processes, kill any that remain, and release all resources. A second call does nothing."""
        with self._cleanup:
            try:
                self.shut_down()
            finally:
                for name in {*self.processes, *self._seen}:
                    self.kill(name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        if isinstance(error, Exception):
            # The logs may be removed with the directory.
            for name in self.processes:
                error.add_note(self.log_tail(name))
        self.close()


def helper_processes(agent_pid: int) -> list[psutil.Process]:
    """Return an agent's migratable task processes and their parent, the migration helper.

    They descend from the test's `migration_service`, so they are not in the agent's process tree.
    """
    processes = []
    if MIGRATION_SERVICE_VARIABLE in os.environ:
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.name() == f"helper-{agent_pid}":
                    processes += [process, *process.children(recursive=True)]
    return processes


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def command_line(process: psutil.Process) -> str:
    """Return the command line of a process, or an empty string if it cannot be read."""
    try:
        return " ".join(process.cmdline())
    except (psutil.NoSuchProcess, psutil.AccessDenied):
        return ""
