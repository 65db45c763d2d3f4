"""Upgrade the agent at the driver's request, and roll back if the new version cannot connect.

The new version is installed next to the running one. After the driver has drained the node, the agent stops and runs
the new version's ``mesh join --self-test``. The process then executes the new version, or the old one if the test
failed. Its PID does not change, so a service manager sees no restart.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from computemesh import config
from computemesh._version import __version__
from computemesh.exceptions import ComputeMeshError, ConfigurationError, DriverUnreachableError
from computemesh.net.connection import Connection
from computemesh.net.leader import Effect, get_drivers
from computemesh.node_agent.deploy.install import current_installation, get_executable
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.protocol.agent import PrepareUpgrade
from computemesh.protocol.base import NodeEvent
from computemesh.protocol.codec import decode, encode
from computemesh.security.credentials import Identity, write_private
from computemesh.utils.errors import log_and_suppress

DOWNLOAD_TIMEOUT = 120.0
SELF_TEST_TIMEOUT = 90.0
"""Seconds for the new version to start and be accepted by the driver."""
RESULT_FILE = "node/upgrade-result.json"
"""Holds the event that the agent reports after its restart."""


class AgentUpgrader:
    """Installs a new version while the agent runs. ``report(kind, text)`` sends an event to the driver."""

    def __init__(
        self, identity: Identity, dedicated: bool, accounting: ProcessAccounting, report: Callable[[str, str], None]
    ) -> None:
        self._identity, self._dedicated, self._accounting, self._report = identity, dedicated, accounting, report
        self._install_lock = asyncio.Lock()
        self.prepared: Path | None = None
        """The new version's environment, once it is installed."""
        self.successor: Path | None = None
        """The environment to switch to after the agent stops. Set by `apply`."""

    async def prepare(self, request: PrepareUpgrade) -> None:
        """Install the requested version and report the outcome."""
        installation = current_installation()
        if not config.get("agent.upgrade"):
            self._report("upgrade-declined", "remote upgrades are disabled (computemesh.agent.upgrade is false)")
        elif installation is None:
            self._report("upgrade-declined", f"{sys.prefix} was installed manually and must be upgraded manually")
        elif not os.access(installation.directory, os.W_OK):
            self._report("upgrade-declined", f"the agent cannot write to {installation.directory}; reinstall as root")
        else:
            try:
                async with self._install_lock:
                    self.prepared = await self._install(request)
            except (ComputeMeshError, OSError) as error:
                self._report("upgrade-failed", f"cannot install {request.wheel}: {error}")
            else:
                self._report("upgrade-ready", f"installed {request.wheel} alongside {__version__}")

    async def _install(self, request: PrepareUpgrade) -> Path:
        """Download and install the wheel, and return its environment."""
        data = await asyncio.to_thread(download, self._identity, f"/install/{request.wheel}")
        if hashlib.sha256(data).hexdigest() != request.digest:
            raise DriverUnreachableError("The downloaded wheel does not have the expected SHA-256.")
        with tempfile.TemporaryDirectory() as directory:
            wheel = Path(directory, Path(request.wheel).name)
            wheel.write_bytes(data)  # noqa: ASYNC240 - the wheel is small
            flags = ["--stage", *(["--dedicated"] if self._dedicated else [])]  # `install.main` describes the flags.
            command = [sys.executable, "-P", "-m", f"{__package__}.install", *flags, str(wheel)]
            # Register the process before yielding to the event loop. Otherwise the agent could kill it as an orphan, or
            # count its CPU usage as the owner's.
            process = subprocess.Popen(  # noqa: ASYNC220
                command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
            )
            self._accounting.track(process.pid)
            try:
                stdout, stderr = await asyncio.to_thread(process.communicate)
            finally:
                process.kill()
                self._accounting.untrack(process.pid)
        if process.returncode:
            raise ConfigurationError(stderr.strip().removeprefix("Error: "))
        return Path(stdout.strip())

    def apply(self) -> bool:
        """Select the prepared version as the successor. Return True if there is one and the agent should stop."""
        self.successor = self.prepared
        return self.successor is not None


def download(identity: Identity, path: str) -> bytes:
    """Download a file from the driver. Raise `DriverError` on failure."""

    def receive(connection: Connection) -> bytes:
        with connection:
            connection.send("GET", path)
            return connection.read()

    return get_drivers(identity).call(receive, Effect.NONE, DOWNLOAD_TIMEOUT)


def switch_version(successor: Path, home: Path, *, plain_logs: bool) -> NoReturn:
    """Restart the agent from the environment `successor`, or from the current one if the self-test fails."""
    installation = current_installation()
    assert installation is not None  # noqa: S101 - checked when the upgrade was prepared
    options = ["join", *(["--plain-logs"] if plain_logs else []), "--home", str(home)]
    version, current = successor.name.partition("-")[0], Path(sys.prefix)
    failure = run_self_test(
        [str(get_executable(successor, "mesh")), "join", "--plain-logs", "--self-test", "--home", str(home)]
    )
    if not failure:
        try:
            installation.activate(successor)
        except OSError as error:
            failure = f"cannot update {installation.command} ({error.strerror})"
    if failure:
        shutil.rmtree(successor, ignore_errors=True)
        event = NodeEvent(kind="upgrade-failed", text=f"rolled back from {version} to {__version__}: {failure}")
    else:
        installation.prune(successor, current)
        event = NodeEvent(kind="upgrade-applied", text=f"upgraded from {__version__} to {version}")
    # The agent must restart even if the disk is full.
    with log_and_suppress(OSError):
        write_private(home / RESULT_FILE, encode(event))
    exec_command([str(get_executable(current if failure else successor, "mesh")), *options])


def run_self_test(command: Sequence[str], timeout: float = SELF_TEST_TIMEOUT) -> str:
    """Run the self-test `command`. Return the reason for its failure, or an empty string on success."""
    with tempfile.TemporaryFile() as output:
        try:
            result = subprocess.run(
                list(command), stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=timeout, check=False
            )
        except subprocess.TimeoutExpired:
            return f"the self-test timed out after {timeout:g} s"
        except OSError as error:
            return f"the self-test could not start: {error}"
        if result.returncode == 0:
            return ""
        output.seek(0)
        lines = output.read().decode(errors="replace").strip().splitlines()
        return f"the self-test exited with code {result.returncode}: {lines[-1] if lines else 'no output'}"


def exec_command(command: Sequence[str]) -> NoReturn:
    """Replace this process with `command`."""
    sys.stdout.flush()
    if sys.platform == "win32":
        # Windows cannot replace a process, so wait for a child instead.
        sys.exit(subprocess.call(list(command)))
    os.execv(command[0], list(command))  # noqa: S606 - the installed mesh command


def pop_upgrade_events(home: Path) -> tuple[NodeEvent, ...]:
    """Read and delete the event that `switch_version` saved, if there is one."""
    file = home / RESULT_FILE
    if not file.exists():
        return ()
    data = file.read_bytes()
    file.unlink()
    with log_and_suppress(ComputeMeshError):
        return (decode(data, NodeEvent),)
    return ()
