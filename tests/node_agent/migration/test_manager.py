"""Tests of migration without post-copy, including failures at each step."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import dask
import pytest
import pytest_asyncio

from computemesh.node_agent.executors.process.channel import FrameKind, unpack
from computemesh.node_agent.migration import self_test
from computemesh.node_agent.migration.container import environment, mounts
from computemesh.node_agent.migration.container.mounts import kill_orphans
from computemesh.node_agent.migration.helper.protocol import Operation
from computemesh.node_agent.migration.transfer import protocol
from computemesh.node_agent.platforms.linux.namespaces import mount
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import MigrationResolved, PrepareMigration, PruneSnapshots, StartMigration
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
from computemesh.testing import async_wait_for
from tests.node_agent import hostile
from tests.node_agent.migration.harness import (
    DISCONNECT,
    MB,
    Node,
    adopt,
    assert_intact,
    count_steps,
    faulty_proxy,
    helper_process,
    in_thread,
    kill_helper,
    start_migration,
    two_nodes,
)
from tests.node_agent.migration.workloads import STOP_FILE

pytestmark = [pytest.mark.criu, pytest.mark.asyncio(loop_scope="module")]
Pair = tuple[Node, Node]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    async with two_nodes(tmp_path_factory.mktemp("nodes")) as pair:
        with small_disk(get_tasks_directory(pair[1])):
            yield pair


@contextmanager
def small_disk(directory: Path) -> Iterator[None]:
    """Mount a 64 MB file system that a test can fill."""
    mount("tmpfs", str(directory), "tmpfs", options="mode=711,size=64m")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def get_tasks_directory(node: Node) -> Path:
    assert node.container is not None
    return Path(node.container.tasks_directory)


@pytest.fixture(autouse=True)
def disable_post_copy() -> Iterator[None]:
    with dask.config.set({"computemesh.agent.post-copy": False}):
        yield


async def test_migration_preserves_state(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 20)
    name = task.name
    start_migration(source, target, name)
    status = await target.expect_phase("arrived")
    assert status.data["bytes"] > 20 * MB
    assert (await source.expect_phase("sent")).data == status.data
    assert get_process_state(source.get_pid(name)) == get_process_state(target.get_pid(name)) == "T"
    assert_intact(await target.result(await adopt(source, target, name)))
    await source.wait_for_cleanup(name)
    assert (task.error, task.exit_code) == ("migrated", -9)


def emit_numbers() -> int:
    """Emit consecutive numbers until stopped, and return the count."""
    from computemesh.runtime import output

    Path("steps").write_text("started")
    for number in count():
        output.emit("topic", {"text": f"number {number}."})
        time.sleep(0.005)
        if Path(STOP_FILE).exists():
            return number + 1
    return 0


async def test_migration_preserves_output(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(emit_numbers)
    frames = {}
    for _ in range(3):
        frame = await in_thread(task.read)
        frames[task.position[1]] = frame
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    adopted = await adopt(source, target, task.name)
    (target.home(task.name) / STOP_FILE).touch()
    while (frame := await in_thread(adopted.read)).kind is not FrameKind.RESULT:
        frames[adopted.position[1]] = frame
    output = b"".join(bytes(item.parts[0]) for item in frames.values())
    numbers = [int(item) for item in re.findall(rb"number (\d+)\.", output)]
    assert numbers == list(range(unpack(frame.parts[1:]))), "duplicate frames have the same offset"


def count_while_listening() -> dict[str, Any]:
    with socket.create_server(("127.0.0.1", 0)):
        return count_steps()


FAULTS = {
    "restore fails": "bind",
    "disconnect": "lost the connection",
    "disk full": "No space left",
    "target killed": "has exited",
    Operation.CHECK: "has exited",
    Operation.RESTORE: "has exited",
    "node in use": "in use by its owner",
}
"""The expected error for each fault. An operation means that the target's helper is killed during it."""


def fill(disk: Path) -> None:
    with (disk / "full").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free)


def kill_at(node: Node, operation: str, patch: pytest.MonkeyPatch) -> None:
    """Kill a node's helper right after the agent has requested `operation`."""
    helper, channel = helper_process(node), node.registry.get_helper()._channel
    start_request = channel._start_request

    @contextmanager
    def start_and_kill(message, fd):
        with start_request(message, fd) as future:
            if message.operation == operation:
                helper.kill()
            yield future

    patch.setattr(channel, "_start_request", start_and_kill)


@pytest.mark.parametrize("fault", FAULTS)
async def test_failure_resumes_on_source(nodes: Pair, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (source, target), disk = nodes, get_tasks_directory(nodes[1])
    # The source's copy still holds the port, so the restore fails after a complete transfer.
    task = await source.start_task(*((count_while_listening,) if fault == "restore fails" else (count_steps, 40)))
    injectors = {
        "disconnect": lambda: DISCONNECT,
        "disk full": partial(fill, disk),
        "target killed": kill_helper(target),
    }
    kill_at(target, fault, monkeypatch)
    async with faulty_proxy(target.address, 20 * MB, injectors.get(fault, lambda: None)) as proxy:
        target.registry.suspended = fault == "node in use"
        start_migration(source, target, task.name, proxy)
        status = await source.expect_phase("failed")
    target.registry.suspended = False
    (disk / "full").unlink(missing_ok=True)
    assert FAULTS[fault] in status.text
    assert_intact(await source.result(task))
    assert [message for message in target.driver_messages if message.phase == "arrived"] == []
    await target.wait_for_cleanup(task.name)


async def test_driver_loss_resumes_on_source(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 40)

    def driver_dies() -> None:
        source.driver_connected = target.driver_connected = False

    async with faulty_proxy(target.address, 20 * MB, driver_dies) as proxy:
        start_migration(source, target, task.name, proxy)
        await async_wait_for(lambda: not source.driver_connected, "the driver to disconnect")
        await target.wait_for_cleanup(task.name)
    assert_intact(await source.result(task))
    source.driver_connected = target.driver_connected = True
    source.manager.resend_statuses()
    assert "no connection to the driver" in (await source.expect_phase("failed")).text


@pytest.mark.parametrize("moment", [Operation.SEND, "mid-transfer"])
async def test_source_dies_before_handoff(nodes: Pair, moment: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 40)
    kill_at(source, moment, monkeypatch)
    async with faulty_proxy(target.address, 20 * MB, kill_helper(source)) as proxy:
        start_migration(source, target, task.name, proxy)
        with pytest.raises(EOFError):  # A worker would restart the task.
            await in_thread(lambda: [task.read() for _ in iter(int, 1)])
    await target.wait_for_cleanup(task.name)
    assert not [status for status in target.driver_messages if status.phase == "arrived"]


async def test_task_exits_during_offer(nodes: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = nodes
    task = await source.start_task(count_steps)
    send_offer, loop = protocol.send_offer, asyncio.get_running_loop()

    def offer_and_exit(*arguments: Any) -> str:
        nonce = send_offer(*arguments)
        os.kill(source.get_pid(task.name), signal.SIGKILL)
        asyncio.run_coroutine_threadsafe(source.wait_for_cleanup(task.name), loop).result()
        return nonce

    monkeypatch.setattr(protocol, "send_offer", offer_and_exit)
    start_migration(source, target, task.name)
    assert (await source.expect_phase("failed")).text == f"task process {task.name} has exited"
    await target.wait_for_cleanup(task.name)


async def test_source_dies_after_handoff(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 40)
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    kill_helper(source)()
    await source.wait_for_cleanup(task.name)
    assert_intact(await target.result(await adopt(source, target, task.name)))


async def test_only_scheduler_resumes_after_handoff(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps)
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    copies = [node.get_pid(task.name) for node in nodes]
    for node in nodes:
        node.migrations.suspend()
        node.migrations.resume()
    assert [get_process_state(copy) for copy in copies] == ["T", "T"]
    # The scheduler gives up on the target before the task is adopted.
    target.command(MigrationResolved, transfer_id=task.name, resume=False)
    source.command(MigrationResolved, transfer_id=task.name, resume=True)
    assert_intact(await source.result(task))
    await target.wait_for_cleanup(task.name)


async def test_new_scheduler_resumes_on_source(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps)
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    for node in nodes:
        node.command(PruneSnapshots, name="", keep=())
    assert_intact(await source.result(task))
    await target.wait_for_cleanup(task.name)


async def test_suspended_task_migrates(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps)
    source.migrations.suspend()
    await async_wait_for(lambda: get_process_state(source.get_pid(task.name)) == "T", "the suspension")
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    assert_intact(await target.result(await adopt(source, target, task.name)))
    source.migrations.resume()


def count_while_connected(port: int) -> dict[str, Any]:
    with socket.create_connection(("127.0.0.1", port)):
        return count_steps()


async def test_blocker_is_reported(nodes: Pair) -> None:
    source, target = nodes
    with socket.create_server(("127.0.0.1", 0)) as server:
        task = await source.start_task(count_while_connected, server.getsockname()[1])
        start_migration(source, target, task.name)
        assert "open connection to 127.0.0.1" in (await source.expect_phase("failed")).text
        assert_intact(await source.result(task))


async def test_unannounced_process_is_rejected(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps)
    target.command(PrepareMigration, transfer_id=task.name, name=task.name, source="other-node")
    source.driver_messages.clear()
    source.command(StartMigration, transfer_id=task.name, name=task.name, destination=target.address)
    assert f"announced {task.name} from other-node" in (await source.expect_phase("failed")).text
    assert_intact(await source.result(task))


def attack_twice(home: str, owner_directory: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Try to escape from the sandbox before and after the migration."""
    before = hostile.run_attacks(home, owner_directory, "a-secret", "\0unused", "/unused")
    Path("steps").write_text("started")
    while not Path(STOP_FILE).exists():
        time.sleep(0.01)
    return before, hostile.run_attacks(home, owner_directory, "a-secret", "\0unused", "/unused") | {
        "settings": write_sysctl()
    }


def write_sysctl() -> str:
    """Write a kernel setting that user ID 0 could change without capabilities."""
    return hostile.try_attack(lambda: Path("/proc/sys/kernel/core_pattern").write_text("|/task/home/mine"))


async def test_sandbox_survives_migration(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(attack_twice, str(source.directory / "source"), str(source.directory))
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    for outcomes in await target.result(await adopt(source, target, task.name)):
        privileges = outcomes.pop("privileges")
        assert privileges == {"NoNewPrivs": "1", "Seccomp": "2"} | dict.fromkeys(
            ("CapPrm", "CapEff", "CapBnd"), "0" * 16
        )
        assert (outcomes.pop("calls"), outcomes.pop("raw sockets"), outcomes.pop("own environment")) == ([], [], False)
        # The only other visible process is the container's init.
        assert outcomes.pop("memory of others").startswith((hostile.DENIED, "opened that of 1: "))
        assert {name: value for name, value in outcomes.items() if value != hostile.DENIED} == {}


async def test_full_image_storage_keeps_task(nodes: Pair, tmp_path: Path) -> None:
    _, target = nodes
    small_node = await Node(tmp_path, target.authority, "small").open(max_image_size=30 * MB)
    try:
        task = await small_node.start_task(count_steps, 40)
        # Images are freed as they are sent, so they accumulate only on a slow connection.
        small_node.rate = 100 * MB
        start_migration(small_node, target, task.name)
        assert "No space left" in (await small_node.expect_phase("failed")).text
        assert_intact(await small_node.result(task))
    finally:
        await small_node.manager.close()
    await target.wait_for_cleanup(task.name)


async def test_killed_criu_does_not_blame_task(nodes: Pair) -> None:
    source, target = nodes
    for delay in (0.01, 0.05, 0.1):
        task = await source.start_task(count_steps, 40)
        pid = source.get_pid(task.name)
        start_migration(source, target, task.name)
        criu = await async_wait_for(lambda pid=pid: get_tracer(pid), "CRIU to attach")
        await asyncio.sleep(delay)
        with suppress(ProcessLookupError):
            os.kill(criu, signal.SIGKILL)
        phases = await async_wait_for(
            lambda: {item.phase for item in (*source.driver_messages, *target.driver_messages)} - {"started", "sent"},
            "the outcome",
        )
        if phases == {"failed"}:
            try:
                assert_intact(await source.result(task))
            except (EOFError, FileNotFoundError):  # The task crashed, and its directory may be deleted.
                await source.wait_for_cleanup(task.name)
                assert "damaged" in task.error, "CRIU's injected code was still in the process"
        else:  # The dump finished before the kill.
            assert_intact(await target.result(await adopt(source, target, task.name)))


async def test_venv_is_relocated(nodes: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert environment.describe_own_environment().python == sys.executable, "a venv in a source tree is not relocated"
    monkeypatch.setattr(environment, "can_relocate_venv", lambda: True)
    own = environment.describe_own_environment()
    assert own.python == f"{environment.VENV_MOUNT}/bin/{Path(sys.executable).name}"
    container = nodes[0].container
    assert container is not None
    limits = SandboxLimits(disk=1 << 30, memory=1 << 30, open_files=4096, processes=2048)
    sandbox = Sandbox(Layer.BUBBLEWRAP, tmp_path, limits, container.worker_gid, True, (sys.prefix, sys.base_prefix))
    binds = {bind.target: bind.source for bind in mounts.list_sandbox_binds(sandbox, own.relocations)}
    assert binds[environment.VENV_MOUNT] == sys.prefix
    assert sys.prefix not in binds
    assert (await in_thread(self_test.run, sandbox, True)).task_uid == mounts.derive_task_uid(
        mounts.DEFAULT_TASK_UID, ""
    )


async def test_kill_orphans(nodes: Pair) -> None:
    source, _ = nodes
    task = await source.start_task(count_steps)
    assert source.container is not None
    kill_orphans(Path(source.container.tasks_directory))
    await source.wait_for_cleanup(task.name)
    assert task.exit_code == -9


def get_tracer(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("TracerPid:")[2].split()[0])


async def test_restore_drops_groups_of_root() -> None:
    command = [sys.executable, "-m", "computemesh.testing.migration_service", "doctor"]
    result = await asyncio.to_thread(subprocess.run, command, extra_groups=[0], capture_output=True, text=True)
    assert "Migration is available" in result.stdout, result
