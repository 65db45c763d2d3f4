"""Changes this agent's version when the driver says so, and back when the driver does not welcome the new one.

The new version is made beside the old one and must start. When the driver has emptied the node, the agent ends, and the
new version is tried: an agent of its own that says hello, is welcomed, and ends. Then this process becomes the new
version, or, failing that, the old one again, which reports why. Its process id stays, so that a service goes on.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import http.client
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from computemesh import __version__, config
from computemesh.exceptions import ComputeMeshError, ConfigurationError, DriverUnreachableError
from computemesh.net.address import parse_address
from computemesh.node_agent.deploy.install import current_installation, get_executable
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.protocol.agent import PrepareUpgrade
from computemesh.protocol.base import NodeEvent
from computemesh.protocol.codec import decode, encode
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, write_private

DOWNLOAD_TIMEOUT = 120.0
SELF_TEST_TIMEOUT = 90.0
"""From the new version's start to the driver's welcome."""


class AgentUpgrader:
    """The part that happens while the agent serves. `report` writes into the journal: a kind, and words."""

    def __init__(
        self,
        identity: Identity,
        dedicated: bool,
        accounting: ProcessAccounting,
        report: Callable[[str, str], None],
    ) -> None:
        self._identity, self._dedicated, self._accounting, self._report = identity, dedicated, accounting, report
        self._install_lock = asyncio.Lock()
        self.prepared: Path | None = None
        """Environment of a version that was made ready."""
        self.successor: Path | None = None
        """The same, once this agent is to end for it."""

    async def prepare(self, request: PrepareUpgrade) -> None:
        """Make a version ready, and report that, or why not."""
        installation = current_installation()
        if not config.get("agent.upgrade"):
            self._report("upgrade-declined", "its owner upgrades it: computemesh.agent.upgrade is false there")
        elif installation is None:
            where = f"it runs from {sys.prefix}, which the driver's install script did not make"
            self._report("upgrade-declined", f"{where}: whoever made that upgrades it")
        elif not os.access(installation.directory, os.W_OK):
            self._report(
                "upgrade-declined", f"its agent may not write to {installation.directory}: install anew as root"
            )
        else:
            try:
                async with self._install_lock:
                    self.prepared = await self._install(request)
            except (ComputeMeshError, OSError) as error:
                self._report("upgrade-failed", f"{request.wheel} cannot be used: {error}")
            else:
                self._report("upgrade-ready", f"{request.wheel} is installed beside {__version__}")

    async def _install(self, request: PrepareUpgrade) -> Path:
        """Fetch the wheel and make its environment; return that."""
        data = await asyncio.to_thread(download, self._identity, f"/install/{request.wheel}")
        if hashlib.sha256(data).hexdigest() != request.digest:
            raise DriverUnreachableError("what arrived has another SHA-256 than the driver's order says")
        with tempfile.TemporaryDirectory() as directory:
            wheel = Path(directory, Path(request.wheel).name)
            wheel.write_bytes(data)  # noqa: ASYNC240 - half a megabyte
            flags = ["--beside", *(["--dedicated"] if self._dedicated else [])]
            command = [sys.executable, "-P", "-m", f"{__package__}.install", *flags, str(wheel)]
            # Counted as ours before anything else can happen: the agent ends children that it does not know, and the
            # load would be taken for the owner's.
            process = subprocess.Popen(  # noqa: ASYNC220 - and at once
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
        """Return whether the agent is to end now, for the version that was made ready."""
        self.successor = self.prepared
        return self.successor is not None


def download(identity: Identity, path: str) -> bytes:
    """Return a file of the driver's."""
    host, port = parse_address(identity.driver)
    context = identity.client_context((Role.DRIVER,))
    connection = http.client.HTTPSConnection(host, port, context=context, timeout=DOWNLOAD_TIMEOUT)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        data = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise DriverUnreachableError(f"it cannot be fetched from {identity.driver}: {error}") from None
    finally:
        connection.close()
    if response.status != 200:
        raise DriverUnreachableError(f"{identity.driver} answered with status {response.status}")
    return data


# ---------------------------------------------------------------- between two agents


def switch_version(successor: Path, home: Path, *, plain_logs: bool) -> NoReturn:
    """Become the version in the environment `successor` if the driver welcomes it, else start as this one again."""
    installation = current_installation()
    assert installation is not None  # noqa: S101 - else nothing was made ready
    options = ["join", *(["--plain-logs"] if plain_logs else []), "--home", str(home)]
    version, current = successor.name.partition("-")[0], Path(sys.prefix)
    failure = run_self_test(
        [str(get_executable(successor, "mesh")), "join", "--plain-logs", "--self-test", "--home", str(home)]
    )
    if not failure:
        try:
            installation.activate(successor)
        except OSError as error:
            failure = f"{installation.command} cannot be changed ({error.strerror})"
    if failure:
        shutil.rmtree(successor, ignore_errors=True)
        event = NodeEvent(kind="upgrade-failed", text=f"{version} is not welcome, {__version__} runs again: {failure}")
    else:
        installation.prune(successor, current)
        event = NodeEvent(kind="upgrade-applied", text=f"it runs {version} now, it was {__version__}")
    # Nothing may keep an agent from running again, a full disk neither.
    with contextlib.suppress(OSError):
        write_private(home / "node" / "news.json", encode(event))
    exec_command([str(get_executable(current if failure else successor, "mesh")), *options])


def run_self_test(command: Sequence[str], timeout: float = SELF_TEST_TIMEOUT) -> str:
    """Run an agent's trial; return why it failed, empty when the driver has welcomed it."""
    with tempfile.TemporaryFile() as output:
        try:
            result = subprocess.run(
                list(command), stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=timeout, check=False
            )
        except subprocess.TimeoutExpired:
            return f"the driver had not welcomed it after {timeout:g} s"
        except OSError as error:
            return f"it does not start: {error}"
        if result.returncode == 0:
            return ""
        output.seek(0)
        lines = output.read().decode(errors="replace").strip().splitlines()
        return f"it ended with code {result.returncode}: {lines[-1] if lines else 'without a word'}"


def exec_command(command: Sequence[str]) -> NoReturn:
    """Go on as another program."""
    sys.stdout.flush()
    if sys.platform == "win32":
        # There a process cannot become another; it stays for as long as that runs.
        sys.exit(subprocess.call(list(command)))
    os.execv(command[0], list(command))  # noqa: S606 - a program of our own


def pop_upgrade_events(home: Path) -> tuple[NodeEvent, ...]:
    """Return, once, what the agent before this one left to be reported."""
    file = home / "node" / "news.json"
    try:
        event = decode(file.read_bytes(), NodeEvent)
    except FileNotFoundError:
        return ()
    except ComputeMeshError:
        event = None
    file.unlink()
    return (event,) if event is not None else ()
