"""Real migration managers without agents. The tests act as the driver and the worker."""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import psutil
import pytest

from computemesh.environments.builder import PreparedEnvironment
from computemesh.models.environment import EnvironmentSpec
from computemesh.node_agent.executors.process.channel import FrameKind, pack, unpack
from computemesh.node_agent.executors.process.migratable import MigratableProcess, MigratableProcessClient
from computemesh.node_agent.migration import MigrationError, self_test
from computemesh.node_agent.migration.cluster import ClusterMigrations
from computemesh.node_agent.migration.container.mounts import ContainerConfig
from computemesh.node_agent.migration.integration import configure_container, list_packages
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.migration.registry import AllocationHooks, NodeHooks, ProcessRegistry
from computemesh.node_agent.migration.snapshots.store import SnapshotStore
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import (
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.base import Message
from computemesh.protocol.worker import ProcessExited, ProcessStarted
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits, python_directories, select_free_uid
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import Authority
from tests.node_agent.migration.workloads import STOP_FILE

MB = 1 << 20
CLUSTER, USER = "c-0001", "ada"
OWN_ENVIRONMENT = PreparedEnvironment(sys.executable, (), False, EnvironmentSpec("3"))
DISCONNECT = object()
"""Returned by a fault injector to drop the proxy's connections."""
TRANSFER_IDS = (f"{number:016x}" for number in count(1))


@dataclass
class Node:
    """One cluster's allocation on a migration manager, and the messages that the manager has sent for it."""

    directory: Path
    authority: Authority
    name: str
    cluster: str = CLUSTER
    user: str = USER
    environment: PreparedEnvironment = OWN_ENVIRONMENT
    driver_messages: list[Message] = field(default_factory=list)
    worker_messages: list[Message] = field(default_factory=list)
    container: ContainerConfig | None = None
    driver_connected: bool = True
    rate: float = inf
    """Bandwidth limit in bits per second."""

    async def open(self, *shared: Path, **overrides: Any) -> Node:
        """Start the manager. Tasks may write to `shared`, and `overrides` are fields of `ContainerConfig`."""
        identity = self.authority.identity(self.directory / self.name / "node", Role.NODE, self.name, "127.0.0.1:1")
        self._allocations: dict[str, Node] = {}
        hooks = NodeHooks(
            lambda status: self._allocations.get(getattr(status, "cluster", ""), self)._to_driver(status),
            lambda: self.rate,
        )
        self.manager = MigrationManager(identity, hooks, random.Random(self.name))
        self.manager.update_allowlist(AllowlistUpdate(valid=self.authority.issued))
        self.authority.subscribers.append(self.manager.update_allowlist)
        support = self_test.run(self._create_sandbox(shared))
        await self.manager.start(lambda: support)
        self.start_worker(*shared, **overrides)
        return self

    def add_allocation(self, cluster: str, user: str, environment: PreparedEnvironment = OWN_ENVIRONMENT) -> Node:
        """Return an allocation of another cluster on the same manager."""
        other = self._allocations[cluster] = Node(self.directory, self.authority, self.name, cluster, user, environment)
        other.manager = self.manager
        other.start_worker()
        return other

    def _create_sandbox(self, shared: tuple[Path, ...]) -> Sandbox:
        work = self.directory / self.name / "work" / self.cluster
        limits = SandboxLimits(disk=1 << 30, memory=4 << 30, open_files=4096, processes=2048)
        is_root, writable = os.geteuid() == 0, tuple(map(str, shared))
        user = select_free_uid(str(work)) if is_root else None
        sandbox = Sandbox(Layer.BUBBLEWRAP, work, limits, user, is_root, python_directories(), writable)
        sandbox.prepare()
        return sandbox.with_readable(self.environment.readable)

    def start_worker(self, *shared: Path, **overrides: Any) -> None:
        """Attach the allocation to the manager, as an agent does before it starts a worker."""
        loop, cache = asyncio.get_running_loop(), self.directory / self.name / "environments"
        container = configure_container(
            self._create_sandbox(shared),
            self.environment,
            cache,
            self.private_directory,
            {},
            cluster=self.cluster,
            user=self.user,
            dedicated=True,
        )
        self.container = replace(container, **overrides)
        self.migrations: ClusterMigrations = self.manager.add_cluster(self.cluster)
        self.registry: ProcessRegistry = self.migrations.registry
        self.registry.allocation = AllocationHooks(
            container=self.container,
            send_to_worker=self._to_worker,
            track=lambda _pid: None,
            untrack=lambda _pid: None,
            apply_limits=lambda _pid: None,
            get_free_memory=lambda: 4 << 30,
            list_packages=lambda: list_packages(self.environment),
        )
        self.launcher = MigratableProcessClient(
            Path(self.container.tasks_directory),
            lambda message: loop.call_soon_threadsafe(self.migrations.handle_request, message) and None,
        )

    @property
    def private_directory(self) -> Path:
        """The agent's directory for the allocation."""
        return self.directory / self.name / "node" / "migration" / self.cluster

    @property
    def snapshots(self) -> Path:
        """The directory of the cluster's snapshots."""
        return self.directory / self.name / "node" / "snapshots" / self.cluster

    @property
    def address(self) -> str:
        """The address for incoming transfers."""
        return f"127.0.0.1:{self.manager.port}"

    def command(self, kind: Any, **fields: Any) -> None:
        """Pass a command from the cluster's scheduler to the manager."""
        self.manager.handle_message(kind(cluster=self.cluster, **fields))

    def _to_driver(self, message: Message) -> bool:
        if self.driver_connected:
            self.driver_messages.append(message)
        return self.driver_connected

    def _to_worker(self, message: Message) -> None:
        assert isinstance(message, ProcessStarted | ProcessExited)
        self.worker_messages.append(message)
        self.launcher.handle_message(message)

    async def start_task(self, function: Any, *arguments: Any, path: Sequence[str] = ()) -> MigratableProcess:
        """Run `function` in a new process and wait until it has written to the file ``steps``."""
        task: MigratableProcess = await in_thread(self.launcher.start)
        header = json.dumps({"path": path or sys.path, "reusable": False}).encode()
        task.send(FrameKind.RUN, [header, *pack((function, arguments))])
        steps = self.home(task.name) / "steps"
        await async_wait_for(lambda: steps.exists() and steps.stat().st_size, f"the first step of {task.name}")
        return task

    def home(self, name: str) -> Path:
        """Return a task's working directory."""
        assert self.container is not None
        return Path(self.container.tasks_directory, name, "home")

    def get_pid(self, name: str) -> int:
        """Return the PID of a container's init process."""
        return self.registry.processes[name].pid

    async def expect_phase(self, phase: str) -> MigrationStatus:
        """Wait for a status after ``started`` and assert that it has `phase`."""
        await async_wait_for(
            lambda: self.driver_messages and self.driver_messages[-1].phase != "started", f"{phase} from {self.name}"
        )
        status = self.driver_messages[-1]
        assert isinstance(status, MigrationStatus)
        assert status.phase == phase, status
        return status

    def last_status_data(self) -> dict[str, Any]:
        """Return the data of the latest migration status."""
        return next(message.data for message in reversed(self.driver_messages) if isinstance(message, MigrationStatus))

    async def wait_for_cleanup(self, name: str) -> None:
        """Wait until a process is unregistered and its directory is deleted."""
        processes, directory = self.registry.processes, self.home(name).parent
        await async_wait_for(
            lambda: not directory.exists() and name not in processes, f"cleanup of {name} on {self.name}"
        )

    async def result(self, task: MigratableProcess) -> Any:
        """Tell a task to finish and return its result."""
        (self.home(task.name) / STOP_FILE).touch()
        while (frame := await in_thread(task.read)).kind in (FrameKind.READY, FrameKind.EMIT):
            pass
        task.channel.close()
        assert frame.kind is FrameKind.RESULT, bytes(frame.parts[-1]).decode()
        await self.wait_for_cleanup(task.name)
        return unpack(frame.parts[1:])


@asynccontextmanager
async def two_nodes(directory: Path) -> AsyncIterator[tuple[Node, Node]]:
    """Start two nodes, or skip the test if migration is unavailable."""
    authority = Authority()
    try:
        nodes = await Node(directory, authority, "source").open(), await Node(directory, authority, "target").open()
    except MigrationError as error:
        pytest.skip(str(error))
    yield nodes
    for node in nodes:
        await node.manager.close()


@asynccontextmanager
async def faulty_proxy(
    address: str,
    after: float = inf,
    inject_fault: Callable[[], Any] = lambda: None,
    disconnect: asyncio.Event | None = None,
) -> AsyncIterator[str]:
    """Yield the address of a TCP proxy that calls `inject_fault` once it has forwarded `after` bytes to `address`.

    Setting `disconnect` drops its connections.
    """
    host, _, port = address.rpartition(":")
    forwarded, injected = 0, False
    writers: list[asyncio.StreamWriter] = []

    async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, counted: bool) -> None:
        nonlocal forwarded, injected
        with suppress(OSError):
            while data := await source.read(65536):
                forwarded += counted * len(data)
                if forwarded > after and not injected:
                    injected = True
                    if inject_fault() is DISCONNECT:
                        for endpoint in writers:
                            endpoint.transport.abort()
                        return
                target.write(data)
                await target.drain()
        target.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection(host, int(port))
        writers.extend((writer, upstream_writer))
        await asyncio.gather(forward(reader, upstream_writer, True), forward(upstream_reader, writer, False))

    async def wait_for_disconnect() -> None:
        if disconnect is not None:
            await disconnect.wait()
            for endpoint in writers:
                endpoint.transport.abort()

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    watcher = asyncio.create_task(wait_for_disconnect())
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        watcher.cancel()
        server.close()


def start_migration(source: Node, target: Node, name: str, proxy: str = "", post_copy: bool = False) -> None:
    """Send the driver's commands for a migration, optionally through a proxy."""
    source.driver_messages.clear()
    target.driver_messages.clear()
    target.command(PrepareMigration, transfer_id=name, name=name, source=source.name)
    source.command(
        StartMigration, transfer_id=name, name=name, destination=proxy or target.address, post_copy=post_copy
    )


async def adopt(source: Node, target: Node, name: str) -> MigratableProcess:
    """Resume a task on the target, wait for its pages and discard the source's copy."""
    task: MigratableProcess = await in_thread(target.launcher.adopt, name)
    await async_wait_for(lambda: not target.last_status_data().get("post_copy"), f"all memory of {name}")
    source.command(MigrationResolved, transfer_id=name, resume=False)
    return task


async def in_thread(function: Any, *arguments: Any) -> Any:
    """Run a blocking function with a timeout."""
    async with asyncio.timeout(60):
        return await asyncio.to_thread(function, *arguments)


def helper_process(node: Node) -> psutil.Process:
    """Return a node's migration helper, starting it if necessary."""
    helper = node.registry.get_helper()
    helper.is_alive("m-00000000")  # The process ID arrives before the first response.
    return psutil.Process(helper.pid)


def kill_helper(node: Node) -> Callable[[], object]:
    """Return a fault injector that simulates the loss of a node."""
    return lambda: helper_process(node).kill()


def count_steps(megabytes: int = 1) -> dict[str, Any]:
    """Update memory and files until stopped. Return which of them are intact, and the longest pause in seconds."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    before, step = float(numbers.sum()), 0
    with Path("steps").open("w") as log, tempfile.TemporaryFile() as scratch:
        gap, last = 0.0, time.time()
        while not Path(STOP_FILE).exists():
            log.write(f"{step}\n")
            log.flush()
            scratch.write(b"x")
            step += 1
            time.sleep(0.005)
            now = time.time()
            gap, last = max(gap, now - last), now
        scratch.seek(0)
        return {
            "memory": float(numbers.sum()) == before,
            "steps": Path("steps").read_text() == "".join(f"{number}\n" for number in range(step)),
            "scratch": scratch.read() == b"x" * step,
            "gap": gap,
        }


def assert_intact(result: dict[str, Any]) -> None:
    gap = result.pop("gap")
    assert set(result.values()) == {True}, result
    assert gap < 30


def get_statuses(node: Node, transfer_id: str) -> list[MigrationStatus]:
    """Return the statuses that a node has sent for a transfer."""
    return [
        message
        for message in node.driver_messages
        if isinstance(message, MigrationStatus) and message.transfer_id == transfer_id
    ]


async def wait_for_status(node: Node, transfer_id: str, *phases: str) -> MigrationStatus:
    """Wait for a status with one of `phases`."""

    def matching() -> list[MigrationStatus]:
        return [message for message in get_statuses(node, transfer_id) if message.phase in phases]

    return (await async_wait_for(matching, f"{phases} from {node.name}"))[0]


async def take_snapshot(source: Node, target: Node, name: str) -> tuple[str, dict[str, Any]]:
    """Take and replicate a snapshot. Return its ID and statistics."""
    transfer_id = next(TRANSFER_IDS)
    target.command(PrepareMigration, transfer_id=transfer_id, name=name, source=source.name, snapshot_only=True)
    source.command(TakeSnapshot, transfer_id=transfer_id, name=name, destination=target.address)
    status = await wait_for_status(source, transfer_id, "saved", "failed")
    assert status.phase == "saved", status
    await wait_for_status(target, transfer_id, "replicated")
    return transfer_id, status.data


async def interrupt_snapshot(node: Node, name: str) -> tuple[str, str]:
    """Suspend the node during a snapshot. Return the snapshot's final phase and the process state."""
    for _ in range(10):
        transfer_id = next(TRANSFER_IDS)
        node.command(TakeSnapshot, transfer_id=transfer_id, name=name, destination="")
        # On a busy machine, the snapshot may finish before the suspension is observed.
        statuses = partial(get_statuses, node, transfer_id)
        await async_wait_for(
            lambda statuses=statuses: get_process_state(node.get_pid(name)) in "Tt" or statuses(),
            "the dump",
        )
        node.migrations.suspend()
        status = await wait_for_status(node, transfer_id, "saved", "failed")
        state = get_process_state(node.get_pid(name))
        node.migrations.resume()
        if status.phase == "failed":
            break
    return status.phase, state


async def restore_snapshot(node: Node, name: str, snapshot_ids: tuple[str, ...]) -> MigrationStatus:
    """Restore a task on the node that stores its snapshots, and return the final status."""
    transfer_id = next(TRANSFER_IDS)
    node.command(PrepareMigration, transfer_id=transfer_id, name=name, source=node.name)
    node.command(StartMigration, transfer_id=transfer_id, name=name, destination=node.address, snapshots=snapshot_ids)
    return await wait_for_status(node, transfer_id, "arrived", "failed")


def list_stores(node: Node, name: str) -> list[SnapshotStore]:
    """Return a node's snapshot stores for a process."""
    return [SnapshotStore(path) for path in (node.snapshots / name).iterdir()]


def get_store(node: Node, name: str) -> SnapshotStore:
    """Return a node's only snapshot store for a process."""
    (store,) = list_stores(node, name)
    return store
