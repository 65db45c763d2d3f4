"""Starts an allocation's worker process, exchanges messages with it, and restarts it when it exits."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from types import UnionType
from typing import Any, cast

import msgspec

from computemesh.environments.builder import PreparedEnvironment
from computemesh.models.clusters import ClusterCredentials
from computemesh.models.workspace import WORKSPACE_VARIABLE, WorkspaceAccess
from computemesh.net.address import parse_address
from computemesh.node_agent.connection.backoff import ExponentialBackoff
from computemesh.node_agent.connection.reconnect import get_routable_addresses
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.resources.launcher import WorkspaceMounts
from computemesh.node_agent.resources.manager import is_disk_full
from computemesh.node_agent.resources.tree import ProcessTree
from computemesh.node_agent.worker.config import (
    COPY_TIMEOUT,
    CREDENTIALS_DIRECTORY,
    RETIRE_TIMEOUT,
    WorkerConfig,
    WorkerExit,
)
from computemesh.node_agent.workspace.access import add_workspace
from computemesh.node_agent.workspace.mount import MOUNT_FAILED
from computemesh.protocol import worker as messages
from computemesh.protocol.agent import WORKER_DIED
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import AsyncChannel
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.utils.formatting import format_exit

logger = logging.getLogger(__name__)

MAX_MESSAGE_SIZE = 2**20
"""Limit in bytes for a message from the worker, which runs user code."""
MAX_LOAD = 0.1
"""Fraction of the event loop's time that one worker's messages may use."""
MAX_TEXT_LENGTH = 500
MAX_TASK_COUNT = 100_000
WORKER_EVENT_KINDS = frozenset({"certificate-rejected", "connection-rejected"})
"""The events that a worker may report. The driver acts on some other kinds."""
MAX_WORKER_EVENTS = 20
"""Limit per worker process, so that one worker cannot displace the node's other events."""
REQUEUE_TIMEOUT = 0.1
"""Seconds for the worker to requeue its pending tasks before it is suspended."""
MIN_RESTART_DELAY = 0.5
MAX_RESTART_DELAY = 20.0
STABLE_UPTIME = 30.0
"""Seconds of uptime after which the restart delay is reset."""
MAX_START_FAILURES = 3
"""Consecutive failures after which the environment counts as unusable."""
_EXIT_REASONS: dict[int, str] = {
    WorkerExit.RETIRED: "retired",
    WorkerExit.START_FAILED: "failed to start",
    WorkerExit.SCHEDULER_LOST: "lost the connection to its scheduler",
    WorkerExit.DISK_FULL: "ran out of disk space",
}


@dataclass(frozen=True, slots=True)
class WorkerHooks:
    """The other parts of the agent that a supervisor uses."""

    report: Callable[[NodeEvent], None]  # Sends an event to the driver.
    on_change: Callable[[], None]  # Called when the worker's address or its occupied slots may have changed.
    prepare: Callable[[], None]  # Creates the parent of the work directory, or raises OSError.
    output: OutputLog
    get_workspace: Callable[[Sandbox, str], WorkspaceAccess] | None = None  # See `WorkspaceSupport.select`.


class WorkerSupervisor:
    """Keeps one worker running in `tree` while the node is available and `environment` is set.

    The worker runs the user's code, so its messages are untrusted.
    """

    def __init__(self, credentials: ClusterCredentials, tree: ProcessTree, hooks: WorkerHooks, random: Random) -> None:
        self.tree, self._credentials, self._hooks = tree, credentials, hooks
        self.host = ""
        """The IP address that the worker listens on."""
        self.address = ""
        """The worker's Dask address, or empty if it is not registered."""
        self.slots = 0
        """The number of tasks that the worker may run at once."""
        self.occupied_slots = 0
        """`slots`, or more while tasks that started under a higher limit are running."""
        self.running_tasks = 0
        """Includes seceded tasks, which occupy no slot."""
        self.start_error = ""
        """Why the worker has repeatedly failed to start. Empty if it has not."""
        self.main_pids: frozenset[int] = frozenset()
        """The registered worker's process and the sandbox processes above it."""
        self.workspace: WorkspaceAccess | None = None
        """The access of the current worker to its client's files."""
        self.base_sandbox = tree.sandbox
        """The sandbox without the environment and the workspace."""
        self.allows_migratable_default = True
        """Whether migratable tasks have the same files as the worker. It is set before a worker starts."""
        self._library = self._mount_error = ""
        self._sent_libraries: list[str] = []
        self._environment: PreparedEnvironment | None = None
        self._backoff = ExponentialBackoff(MIN_RESTART_DELAY, MAX_RESTART_DELAY, random)
        self._channel: AsyncChannel | None = None
        self._subscribers: list[tuple[type[Message] | UnionType, Callable[[Any], None]]] = []
        self._revoked_nodes: dict[str, float] = {}
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._requeued = asyncio.Event()
        self._exit_requested = False
        self._task_defaults = messages.SetTaskDefaults()
        self._start_failures = self._events = 0
        self._last_output = b""

    @property
    def environment(self) -> PreparedEnvironment | None:
        """The environment of the next worker, or None until it is built."""
        return self._environment

    @environment.setter
    def environment(self, environment: PreparedEnvironment) -> None:
        self._environment = environment
        self._changed.set()

    @property
    def libraries(self) -> tuple[str, ...]:
        """The library directories of the running worker in order of precedence, or else those of the next worker."""
        return tuple(filter(None, (self._library,) if self._channel is None else self._sent_libraries))

    def set_library(self, directory: str) -> None:
        """Set the library of the next worker. A running worker searches it after those that it already has."""
        self._library = directory
        if directory and self._channel is not None and directory not in self._sent_libraries:
            self._sent_libraries.append(directory)
            self.send(messages.AddLibrary(directory=directory))

    def send(self, message: Message) -> None:
        """Send a message to the worker, if one is running."""
        if self._channel is not None:
            self._channel.notify(message)

    def subscribe(self, message_type: type[Message] | UnionType, handler: Callable[[Any], None]) -> None:
        """Pass the worker's messages of this type to `handler`."""
        self._subscribers.append((message_type, handler))

    def set_credentials(self, credentials: ClusterCredentials, revoked_nodes: Mapping[str, float]) -> None:
        """Update the certificate and the revocations. The worker follows the scheduler to a new address."""
        self._credentials, self._revoked_nodes = credentials, dict(revoked_nodes)
        self.send(messages.UpdateCredentials(credentials=credentials, revoked_nodes=self._revoked_nodes))
        self._backoff.reset()

    def set_slots(self, slots: int) -> None:
        """Limit the number of tasks that run at once. Running tasks continue."""
        if slots != self.slots:
            self.slots = slots
            self.send(messages.SetSlots(slots=slots))
            self._changed.set()
            self._set_occupied(self.occupied_slots if self.address else 0)

    def _set_occupied(self, slots: int) -> None:
        self.occupied_slots = self.tree.slots = max(slots, self.slots)
        self.tree.idle = not self.occupied_slots and not self.running_tasks

    def set_task_defaults(self, defaults: messages.SetTaskDefaults) -> None:
        """Set how new tasks run if they request no executor."""
        if defaults != self._task_defaults:
            self._task_defaults = defaults
            self._send_task_defaults()

    def _send_task_defaults(self) -> None:
        defaults = self._task_defaults
        self.send(defaults if self.allows_migratable_default else msgspec.structs.replace(defaults, migratable=False))

    async def check_address(self) -> bool:
        """Restart the worker if the machine has lost its IP address. Return False if the check must be repeated."""
        if not self.tree.running:
            return True
        try:
            host = await asyncio.to_thread(_get_local_address, self._credentials.scheduler)
        except OSError as error:
            logger.info("No route to the scheduler yet: %s", error)
            return False
        if self.tree.pid is None or host == self.host:
            return True
        if self.host in get_routable_addresses():  # for example, a docked laptop that is still on Wi-Fi
            logger.info("This machine has the additional address %s; the worker stays at %s", host, self.host)
        else:
            logger.info("This machine's address changed from %s to %s. Restarting the worker.", self.host, host)
            self.tree.kill()
        return True

    def suspend(self) -> None:
        """Suspend all task processes at once, and ask the worker to requeue its pending tasks."""
        if self.tree.pid is not None and not self.tree.suspended:
            self._requeued.clear()
            self.tree.suspend(exempt=self.main_pids)
            self.send(messages.Pause())

    async def finish_suspend(self) -> None:
        """Suspend the worker itself when it has requeued its tasks, or after `REQUEUE_TIMEOUT`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REQUEUE_TIMEOUT):
                await self._requeued.wait()
        self._requeued.set()
        self.tree.finish_suspend()

    def resume(self) -> None:
        """Let the worker accept tasks again, or start one. The caller has resumed the processes."""
        self.send(messages.Resume())
        self._changed.set()

    async def restart(self) -> None:
        """Let the worker copy its results to other workers, and replace it. The scheduler reschedules its tasks."""
        await self._retire(copy_results=True)

    async def stop(self, copy_results: bool) -> None:
        """Retire the worker and make `run` return. See `computemesh.protocol.worker.Retire`."""
        self._stopping.set()
        self._changed.set()
        await self._retire(copy_results)

    def kill(self) -> None:
        """Kill the worker and its tasks, and make `run` return."""
        self._stopping.set()
        self._changed.set()
        self._kill_worker()

    def _kill_worker(self) -> None:
        self._exit_requested = True
        self.tree.kill()

    async def _retire(self, copy_results: bool) -> None:
        self._exit_requested, pid = True, self.tree.pid
        if self.address and not self.tree.suspended:
            self.send(messages.Retire(copy_results=copy_results))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETIRE_TIMEOUT + (COPY_TIMEOUT if copy_results else RETIRE_TIMEOUT)):
                    await self.tree.wait()
        if self.tree.pid == pid:
            self.tree.kill()
            await self.tree.wait()
            self._set_occupied(0)

    async def run(self) -> None:
        """Supervise until `stop` or `kill` is called. Cancellation kills the worker."""
        loop = asyncio.get_running_loop()
        while (environment := await self._wait_until_needed()) is not None:
            start = loop.time()
            self._exit_requested, self._events, self._last_output = False, 0, b""
            code = await self._run_worker(environment)
            address, self.address = self.address, ""
            self.running_tasks, self.main_pids, self._channel = 0, frozenset(), None
            self._set_occupied(0)
            if code == MOUNT_FAILED and self.tree.sandbox.mounts and not address:
                self._mount_error = f"the mount failed ({self._get_last_line()})"
                continue
            expected = self._exit_requested or self.tree.reclaimed or (code == WorkerExit.CLOSED and bool(address))
            if expected or loop.time() - start > STABLE_UPTIME:
                self._backoff.reset()
            delay = 0.0 if expected else self._handle_failure(code, address)
            self._hooks.on_change()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._stopping.wait()

    async def _wait_until_needed(self) -> PreparedEnvironment | None:
        """Wait until a worker should start, and return its environment. Return None when stopping."""
        while not self._stopping.is_set():
            # A worker that was stopped to free memory would only use that memory again.
            needed = self.slots > 0 or not self.tree.reclaimed
            if needed and self._environment is not None and self.tree.resources.enabled.is_set():
                return self._environment
            self._changed.clear()
            await self._changed.wait()
        return None

    def _handle_failure(self, code: int, address: str) -> float:
        """Report an unexpected exit, and return the seconds until the restart."""
        delay, cluster = self._backoff.next(), self._credentials.cluster
        reason = _EXIT_REASONS.get(code) or format_exit(code)
        logger.warning("The worker %s. Restarting it in %.1f s (cluster %s).", reason, delay, cluster)
        if code not in (WorkerExit.SCHEDULER_LOST, WorkerExit.START_FAILED, WorkerExit.DISK_FULL):
            data = {"cluster": cluster, "worker": address, "reason": reason}
            self._hooks.report(NodeEvent(kind=WORKER_DIED, text=f"the worker {reason}", data=data))
        if not address and code not in (WorkerExit.SCHEDULER_LOST, WorkerExit.DISK_FULL):
            self._start_failures += 1
            if self._start_failures >= MAX_START_FAILURES:
                detail = self._get_last_line()
                self.start_error = f"The worker {reason}: {detail}" if detail else f"The worker {reason}."
        return delay

    def _get_last_line(self) -> str:
        return self._last_output.decode(errors="replace").strip().rpartition("\n")[2]

    async def _run_worker(self, environment: PreparedEnvironment) -> int:
        tree, scheduler = self.tree, self._credentials.scheduler
        tree.sandbox = self.base_sandbox.with_readable(environment.readable)
        variables, mounts = get_python_variables(environment), None
        try:
            self.host = _get_local_address(scheduler)
        except OSError as error:
            logger.warning("Cannot find a route to the scheduler at %s: %s", scheduler, error)
            return WorkerExit.SCHEDULER_LOST
        try:
            self._hooks.prepare()
            if self._hooks.get_workspace is not None:
                self.workspace = workspace = self._hooks.get_workspace(tree.sandbox, self._mount_error)
                tree.sandbox = add_workspace(tree.sandbox, workspace)
                variables[WORKSPACE_VARIABLE] = msgspec.json.encode(workspace).decode()
                if tree.sandbox.mounts:
                    credentials = f"{tree.sandbox.local_directory}/{CREDENTIALS_DIRECTORY}"
                    mounts = WorkspaceMounts(tree.sandbox.mounts, workspace.cwd, credentials)
            tree.prepare()
            if is_disk_full(tree.sandbox.work):
                return WorkerExit.DISK_FULL
            connect = partial(self._connect, await tree.external.prepare())
            command = [environment.python, "-m", "computemesh.node_agent.worker"]
            return await tree.run(command, connect, variables, mounts)
        except OSError as error:
            logger.warning("Cannot start the worker: %s", error)
            self._last_output = str(error).encode()
            return WorkerExit.DISK_FULL if is_disk_full(tree.sandbox.work.parent) else WorkerExit.START_FAILED

    def _connect(self, migration_directory: str, process: Process) -> Awaitable[object]:
        """Configure a new worker. This is synchronous, so that no update is lost or precedes the configuration."""
        stdout, stdin = cast(asyncio.StreamReader, process.stdout), cast(asyncio.StreamWriter, process.stdin)
        self._channel = AsyncChannel(stdout, stdin, messages.WorkerToAgent, "worker", MAX_MESSAGE_SIZE)
        sandbox, resources = self.tree.sandbox, self.tree.resources
        sandboxed = sandbox.layer is not Layer.OFF
        config = WorkerConfig(
            name=resources.node,
            credentials=self._credentials,
            revoked_nodes=self._revoked_nodes,
            host=self.host,
            nthreads=resources.capacity.cpu.threads,
            slots=self.slots,
            memory_limit=resources.capacity.memory,
            max_spill=sandbox.limits.disk // 2 if sandboxed else 0,  # leaves half for the tasks' files
            local_directory=sandbox.local_directory,
            confinement=sandbox.confinement if sandboxed else None,
            migration_directory=migration_directory,
        )
        self.send(config)
        self._sent_libraries = []
        self.set_library(self._library)
        self._send_task_defaults()
        if self._exit_requested or self._stopping.is_set():
            self._kill_worker()  # the request arrived before there was a process
        stderr = cast(asyncio.StreamReader, process.stderr)
        return asyncio.gather(self._channel.serve(self._handle_message, max_load=MAX_LOAD), self._log_output(stderr))

    def _handle_message(self, message: messages.WorkerToAgent) -> None:
        match message:
            case messages.WorkerReady():
                self.address, self.main_pids = message.address[:MAX_TEXT_LENGTH], self.tree.get_main_pids()
                self._start_failures, self.start_error = 0, ""
                logger.info("The worker is ready at %s (cluster %s)", self.address, self._credentials.cluster)
                self._hooks.on_change()
            case messages.WorkerBusy():
                self.running_tasks = min(max(0, message.tasks), MAX_TASK_COUNT)
                # A report can only release slots. Claiming more would take them from other clusters.
                self._set_occupied(min(self.occupied_slots, message.occupied_slots))
                self._hooks.on_change()
            case messages.Paused():
                self._requeued.set()
                self.tree.end_exemption()
            case messages.WorkerFailed():
                logger.warning("The worker failed to start: %s", message.text[:MAX_TEXT_LENGTH])
            case NodeEvent() if message.kind in WORKER_EVENT_KINDS and self._events < MAX_WORKER_EVENTS:
                self._events += 1
                data = {"cluster": self._credentials.cluster, "peer": str(message.data.get("peer"))[:MAX_TEXT_LENGTH]}
                self._hooks.report(NodeEvent(kind=message.kind, text=message.text[:MAX_TEXT_LENGTH], data=data))
        for message_type, handler in self._subscribers:
            if isinstance(message, message_type):
                handler(message)

    async def _log_output(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(65536):
            self._hooks.output.write(data)
            self._last_output = (self._last_output + data)[-MAX_TEXT_LENGTH:]


def get_python_variables(environment: PreparedEnvironment) -> dict[str, str]:
    """Return the variables that select `environment`, for the worker and the programs that its tasks start."""
    inherited = [] if environment.built else os.environ.get("PYTHONPATH", "").split(os.pathsep)
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, (*environment.pythonpath, *inherited)))}
    if environment.built:
        scripts = os.path.dirname(environment.python)  # noqa: PTH120
        variables["PATH"] = os.pathsep.join((scripts, os.environ.get("PATH", os.defpath)))
        variables["VIRTUAL_ENV"] = os.path.dirname(scripts)  # noqa: PTH120
    return variables


def _get_local_address(scheduler: str) -> str:
    """Return the local IP address of the route to the scheduler. No packet is sent."""
    host, port = parse_address(scheduler.removeprefix("tls://"))
    family, socket_type, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket_type, protocol) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])
