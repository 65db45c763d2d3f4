"""Runs the schedulers on one driver's machine.

A *scheduler host* lives as long as its driver process, whichever driver is the leader. It starts a scheduler only when
the leader asks for it. A scheduler that outlives its driver process is *adopted* by the next one.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import signal
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from computemesh import config
from computemesh.driver.clusters.limits import find_violations
from computemesh.driver.clusters.process import SchedulerProcess, SchedulerSockets, read_lines
from computemesh.driver.clusters.sandboxes import SchedulerSandboxes
from computemesh.environments.builder import EnvironmentBuilder, PreparedEnvironment
from computemesh.exceptions import ComputeMeshError, DriverUnreachableError
from computemesh.models.environment import EnvironmentSpec

logger = logging.getLogger(__name__)

STOP_GRACE_PERIOD = 5.0
"""Seconds between SIGINT and SIGKILL."""
MAX_UNREAD_LINES = 200
"""Lines of a scheduler's output that are kept while no leader reads them."""

LineHandler = Callable[[str], None]


class HostUnreachableError(DriverUnreachableError):
    """The driver that runs a scheduler does not respond. The scheduler may still be running."""


class SchedulerStartError(Exception):
    """The scheduler exited before it accepted connections. The message describes the exit."""


@dataclass(frozen=True, slots=True)
class SchedulerExit:
    """How a scheduler process ended."""

    cause: str
    """A phrase such as ``signal 9``."""
    requested: bool = False
    """Whether a client shut it down."""
    adopted: bool = False
    """Whether the process was started before the call to `SchedulerHost.run`."""


class SchedulerHost(Protocol):
    """The leader's interface to a driver's machine. The coroutines raise `HostUnreachableError`."""

    def get_sockets(self, cluster: str) -> SchedulerSockets:
        """Return the sockets through which this process reaches the scheduler during `run`."""

    async def prepare(self, cluster: str, user: str, environment: EnvironmentSpec, on_progress: LineHandler) -> None:
        """Build a scheduler's environment, or install added packages. Raise `EnvironmentBuildError` on failure.

        The environment of an adopted scheduler is needed only for its successor, and is built in the background.
        """

    async def run(self, cluster: str, on_running: Callable[[], None], on_log: LineHandler) -> SchedulerExit:
        """Adopt or start the scheduler of a prepared cluster, and wait until it exits. Cancelling leaves it running.

        Raises
        ------
        SchedulerStartError
            If the process cannot be created.
        """

    def kill(self, cluster: str, reason: str) -> None:
        """Kill a scheduler, if it is running. `reason` becomes the cause of its exit."""

    async def remove(self, cluster: str, graceful: bool) -> None:
        """Stop a scheduler and remove its files. Only a graceful stop also closes its workers and clients."""


@dataclass
class _Launch:
    """One scheduler process."""

    process: SchedulerProcess
    exit: asyncio.Task[int | None] = field(init=False)
    kill_reason: str = ""
    on_log: LineHandler | None = None
    unread: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_UNREAD_LINES))

    def __post_init__(self) -> None:
        self.exit = asyncio.create_task(self._watch())

    def kill(self, reason: str) -> None:
        self.kill_reason = self.kill_reason or reason
        self.process.kill()

    async def _watch(self) -> int | None:
        log = asyncio.create_task(self._forward_log())
        try:
            await self.process.wait()
            status = await self.process.remove()
            await asyncio.wait({log}, timeout=1)
        finally:
            log.cancel()
        return status

    async def _forward_log(self) -> None:
        async for line in read_lines(self.process.stderr):
            (self.on_log or self.unread.append)(line)


class LocalHost:
    """The `SchedulerHost` of this machine.

    Parameters
    ----------
    directory : Path
        Has a subdirectory for each cluster, with the record of its scheduler process.
    sockets : Path
        The directory of the schedulers' Unix sockets.
    sandboxes : SchedulerSandboxes
    builder : EnvironmentBuilder
    """

    def __init__(
        self, directory: Path, sockets: Path, sandboxes: SchedulerSandboxes, builder: EnvironmentBuilder
    ) -> None:
        self.directory, self.sockets, self.sandboxes, self._builder = directory, sockets, sandboxes, builder
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._environments: dict[str, tuple[str, PreparedEnvironment]] = {}
        self._launches: dict[str, _Launch] = {}
        self._rebuilds: dict[str, tuple[EnvironmentSpec, asyncio.Task[None]]] = {}
        """The builds of the environments of adopted schedulers."""
        self._removals: dict[str, asyncio.Task[None]] = {}

    def list_clusters(self) -> list[str]:
        """Return the clusters that have files or a scheduler on this machine."""
        return sorted({*self._environments, *(path.name for path in self.directory.iterdir())})

    def count_running(self) -> int:
        """Return the number of scheduler processes."""
        return sum(launch.process.running for launch in self._launches.values())

    def adopt(self) -> None:
        """Watch the schedulers that the previous driver process has left."""
        for cluster in self.list_clusters():
            if cluster in self._launches or (process := SchedulerProcess.find(self._locate(cluster))) is None:
                continue
            launch = self._launches[cluster] = _Launch(process)
            if process.state.layer is not self.sandboxes.template.layer:  # the layer is the kind of sandbox
                logger.warning("Stopping the previous driver's scheduler: its sandbox is %s", process.state.layer)
                launch.kill("a change of the sandbox")

    def get_sockets(self, cluster: str) -> SchedulerSockets:
        """See `SchedulerHost.get_sockets`."""
        return SchedulerSockets(self.sockets, cluster)

    async def prepare(self, cluster: str, user: str, environment: EnvironmentSpec, on_progress: LineHandler) -> None:
        """See `SchedulerHost.prepare`."""
        if (removal := self._removals.get(cluster)) is not None:
            await asyncio.wait({removal})
        if cluster in self._launches and cluster not in self._environments:
            # After an upgrade, this can be a full build. The running scheduler must not wait for its driver meanwhile.
            if cluster not in self._rebuilds:
                self._rebuilds[cluster] = environment, asyncio.create_task(self._rebuild(cluster, user, environment))
            if self._rebuilds[cluster][0] == environment:
                return
        self._environments[cluster] = user, await self._builder.prepare(user, cluster, environment, on_progress)

    async def _rebuild(self, cluster: str, user: str, environment: EnvironmentSpec) -> None:
        try:
            self._environments[cluster] = user, await self._builder.prepare(user, cluster, environment, logger.debug)
        except (ComputeMeshError, OSError) as error:  # The next start of the scheduler tries again.
            logger.warning("Cannot build the environment for the next scheduler of cluster %s: %s", cluster, error)

    async def _cancel_rebuild(self, cluster: str) -> None:
        if cluster in self._rebuilds:
            _, task = self._rebuilds.pop(cluster)
            task.cancel()
            await asyncio.wait({task})

    async def run(self, cluster: str, on_running: Callable[[], None], on_log: LineHandler) -> SchedulerExit:
        """See `SchedulerHost.run`."""
        adopted = cluster in self._launches
        if cluster in self._removals or not (adopted or cluster in self._environments):
            raise HostUnreachableError(f"Cluster {cluster} is not prepared on this driver.")
        launch = self._launches[cluster] = self._launches[cluster] if adopted else self._start(cluster)
        launch.on_log = on_log
        try:
            while launch.unread:
                on_log(launch.unread.popleft())
            if launch.process.running:
                on_running()
            status = await asyncio.shield(launch.exit)
        finally:
            if launch.on_log is on_log:
                launch.on_log = None
        if self._launches.get(cluster) is launch:
            del self._launches[cluster]
        requested = status == 0 and not launch.kill_reason
        return SchedulerExit(launch.kill_reason or _describe_exit(status), requested, adopted)

    def kill(self, cluster: str, reason: str) -> None:
        """See `SchedulerHost.kill`."""
        if (launch := self._launches.get(cluster)) is not None:
            launch.kill(reason)

    async def remove(self, cluster: str, graceful: bool) -> None:
        """See `SchedulerHost.remove`."""
        await asyncio.shield(self.start_removal(cluster, graceful))

    def start_removal(self, cluster: str, graceful: bool) -> asyncio.Task[None]:
        """Run `remove` in the background, unless it is in progress."""
        if cluster not in self._removals:
            self._removals[cluster] = asyncio.create_task(self._remove(cluster, graceful))
        return self._removals[cluster]

    async def enforce_limits(self) -> None:
        """Kill the schedulers that use more memory or disk space than ``clusters.scheduler-memory``."""
        launches = {launch.process.state.pid: launch for launch in self._launches.values() if not launch.exit.done()}
        if not launches:
            return
        sandboxes = {pid: Path(launch.process.state.work) for pid, launch in launches.items()}
        violations = await asyncio.to_thread(find_violations, sandboxes, config.get_bytes("clusters.scheduler-memory"))
        for pid, violation in violations.items():
            launches[pid].kill(f"{violation},")

    async def close(self) -> None:
        """Finish the removals in progress. Other schedulers continue, and the next driver process adopts them."""
        await asyncio.gather(*self._removals.values(), return_exceptions=True)
        for launch in self._launches.values():
            launch.exit.cancel()
        for cluster in list(self._rebuilds):
            await self._cancel_rebuild(cluster)
        await self._builder.close()

    def _locate(self, cluster: str) -> Path:
        return self.directory / cluster / "scheduler.json"

    def _start(self, cluster: str) -> _Launch:
        user, environment = self._environments[cluster]
        try:
            sandbox = self.sandboxes.get(user, environment.readable)
            return _Launch(
                SchedulerProcess.start(self._locate(cluster), sandbox, environment, self.get_sockets(cluster))
            )
        except OSError as error:
            raise SchedulerStartError(str(error)) from None

    async def _remove(self, cluster: str, graceful: bool) -> None:
        try:
            await self._cancel_rebuild(cluster)
            if (launch := self._launches.get(cluster)) is not None:
                launch.kill_reason = "its removal from this driver"
                await launch.process.stop(STOP_GRACE_PERIOD if graceful else 0)
                await launch.exit
        finally:
            self._launches.pop(cluster, None)
            self._environments.pop(cluster, None)
            del self._removals[cluster]
            self.get_sockets(cluster).remove()
            self._builder.release(cluster)
            shutil.rmtree(self.directory / cluster, ignore_errors=True)


def _describe_exit(status: int | None) -> str:
    """Return the cause of an exit. Bubblewrap adds 128 to the number of a signal.

    >>> [_describe_exit(status) for status in (-9, 137, 1, 255)]
    ['signal 9', 'signal 9', 'status 1', 'status 255']
    """
    if status is None:
        return "an unknown status"
    if 0 < status - 128 < signal.NSIG:
        return f"signal {status - 128}"
    return f"signal {-status}" if status < 0 else f"status {status}"
