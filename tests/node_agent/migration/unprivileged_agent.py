"""Scenarios that run on an `unprivileged_host`. Each prints its observations as JSON."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from queue import Queue
from typing import Any

import dask
import msgspec

from computemesh.node_agent.executors.process.channel import FrameKind, pack, unpack
from computemesh.node_agent.executors.process.migratable import MigratableProcess
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import DEFAULT_TASK_UID, SYSTEM_BINDS, Bind, ContainerConfig
from computemesh.node_agent.migration.helper import install, settings
from computemesh.node_agent.migration.helper.client import HelperClient
from computemesh.node_agent.migration.helper.protocol import TaskExited
from computemesh.node_agent.migration.snapshots.store import BLOCK_SIZE, IndexEntry, SnapshotStore, encode_index
from computemesh.node_agent.migration.transfer import archive, protocol
from computemesh.node_agent.migration.transfer.relay import HELPER_PEER
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import MigrationResolved, MigrationStatus
from computemesh.protocol.worker import ProcessExited
from computemesh.sandbox import seccomp
from computemesh.sandbox.confinement import drop_privileges
from computemesh.testing import async_wait_for, wait_for
from tests.node_agent import hostile
from tests.node_agent.fake_driver import Authority
from tests.node_agent.migration.harness import (
    DISCONNECT,
    MB,
    TRANSFER_IDS,
    Node,
    adopt,
    faulty_proxy,
    get_store,
    in_thread,
    interrupt_snapshot,
    list_stores,
    restore_snapshot,
    start_migration,
    take_snapshot,
)
from tests.node_agent.migration.unprivileged_host import SHARED


def compute(megabytes: int = 8) -> dict[str, Any]:
    """Run until the gate file exists, then check that the memory is intact."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    before, steps = float(numbers.sum()), 0
    # Files outside the task directory do not migrate, so the task keeps none of them open.
    (SHARED / "started").touch()
    while not (SHARED / "gate").exists():
        steps += 1
        time.sleep(0.005)
    return {"intact": float(numbers.sum()) == before, "user": os.getuid(), "steps": steps}


def compute_and_attack(home: str) -> dict[str, Any]:
    """Compute, then try to escape from the sandbox."""
    return {**compute(), "attacks": hostile.run_attacks(home, home, "a-secret", "\0unused", "/unused")}


async def start_task(node: Node, function: Callable[..., object], *arguments: object) -> MigratableProcess:
    """Start a migratable task and wait until it runs."""
    for name in ("gate", "started"):
        (SHARED / name).unlink(missing_ok=True)
    task: MigratableProcess = await in_thread(node.launcher.start)
    header = json.dumps({"path": sys.path, "reusable": False}).encode()
    task.send(FrameKind.RUN, [header, *pack((function, arguments))])
    await async_wait_for((SHARED / "started").exists, "the first step")
    return task


async def finish_task(task: MigratableProcess) -> dict[str, Any]:
    """Open the gate and return the result of the task."""
    (SHARED / "gate").touch()
    while (frame := await in_thread(task.read)).kind in (FrameKind.READY, FrameKind.EMIT):
        pass
    assert frame.kind is FrameKind.RESULT, bytes(frame.parts[-1]).decode()
    result: dict[str, Any] = unpack(frame.parts[1:])
    return result


async def migrate(home: Path) -> dict[str, Any]:
    """Migrate a task between two agents. The first attempt loses its connection."""
    authority = Authority()
    first_node, second_node = [await Node(home, authority, name).open(SHARED) for name in ("source", "target")]
    task = await start_task(first_node, compute_and_attack, str(home))
    # Without post-copy, the transfer is large enough to interrupt.
    dask.config.set({"computemesh.agent.post-copy": False})
    first_node.migrations.suspend()
    await async_wait_for(lambda: get_process_state(first_node.get_pid(task.name)) == "T", "the task to be suspended")
    first_node.migrations.resume()
    async with faulty_proxy(second_node.address, 20 << 20, lambda: DISCONNECT) as address:
        start_migration(first_node, second_node, task.name, address)
        failed = await first_node.expect_phase("failed")
    await async_wait_for(lambda: get_process_state(first_node.get_pid(task.name)) != "T", "the task to resume")
    await second_node.wait_for_cleanup(task.name)
    start_migration(first_node, second_node, task.name)
    await second_node.expect_phase("arrived")
    outcome = await finish_task(await adopt(first_node, second_node, task.name))
    for node in (first_node, second_node):
        await node.manager.close()
    remaining = [node.name for node in (first_node, second_node) if node.home(task.name).parents[2].exists()]
    return outcome | {"failed": failed.text, "leftovers": remaining}


class TamperingStream(RecordStream):
    """A stream that corrupts memory pages, as a malicious agent could."""

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Return the next record, with one bit flipped if it contains memory."""
        record = super().receive(buffer)
        if record[0] == archive.MEMORY:
            record[3][-1] ^= 1
        return record


async def migrate_post_copy(home: Path) -> dict[str, Any]:
    """Migrate with post-copy: with corrupted pages, normally, and with a source that exits."""
    authority, original_relay, exit_reasons = Authority(), protocol.relay_pages, {}
    first_node, second_node = [await Node(home, authority, name).open(SHARED) for name in ("source", "target")]
    task = await start_task(first_node, compute, 100)
    name, remaining = task.name, first_node.registry.processes[task.name]
    protocol.relay_pages = lambda stream, pages: original_relay(stream, TamperingStream(pages._socket, HELPER_PEER))
    start_migration(first_node, second_node, name, post_copy=True)
    await second_node.expect_phase("failed")
    await second_node.wait_for_cleanup(name)
    exit_reasons["altered"] = last_exit_reason(second_node)
    first_node.command(MigrationResolved, transfer_id=name, resume=True)
    await async_wait_for(
        lambda: not remaining.transfer_id and get_process_state(remaining.pid) not in "Tt", "the source to resume"
    )
    protocol.relay_pages, remaining.post_copy_attempted = original_relay, False
    start_migration(first_node, second_node, name, post_copy=True)
    post_copy = (await second_node.expect_phase("arrived")).data["post_copy"]
    result = await finish_task(await adopt(first_node, second_node, name))
    task = await start_task(first_node, compute, 100)
    first_node.rate = 8 * 50 * MB
    start_migration(first_node, second_node, task.name, post_copy=True)
    await second_node.expect_phase("arrived")
    await first_node.migrations.kill_all()
    await second_node.wait_for_cleanup(task.name)
    exit_reasons["source gone"] = last_exit_reason(second_node)
    for node in (first_node, second_node):
        await node.manager.close()
    return {"exit_reasons": exit_reasons, "post_copy": post_copy, "intact": result["intact"]}


def last_exit_reason(node: Node) -> str:
    """Return the text of a node's last migration status or process exit."""
    outcome = [
        item.text
        for item in (*node.driver_messages, *node.worker_messages)
        if isinstance(item, MigrationStatus | ProcessExited)
    ]
    return outcome[-1]


def altered(store: SnapshotStore, snapshot_id: str, transfer_id: str) -> str:
    """Store a copy of a snapshot with modified memory and matching block hashes."""
    blocks, records = store.open_blocks(os.O_RDWR), store.read_index(snapshot_id)
    index, memory = next((n, item) for n, item in enumerate(records) if item.name.startswith(b"pages") and item.extents)
    data, location = bytearray(store.read_data(blocks, memory)), os.fstat(blocks).st_size // BLOCK_SIZE + 1
    data[100:104] = b"mine"
    os.pwrite(blocks, data, location * BLOCK_SIZE)
    os.close(blocks)
    hash_block = store.create_hasher()
    hashes = b"".join(hash_block(data[start : start + BLOCK_SIZE]) for start in range(0, len(data), BLOCK_SIZE))
    records[index] = msgspec.structs.replace(memory, extents=[(location, -(-len(data) // BLOCK_SIZE))], hashes=hashes)
    store.commit(transfer_id, encode_index(records), (store.directory / snapshot_id / archive.MANIFEST).read_bytes())
    return transfer_id


def forged(store: SnapshotStore, snapshot_id: str, transfer_id: str) -> str:
    """Store a fabricated snapshot with an invalid signature."""
    records = [IndexEntry(archive.DIRECTORY, b"home", 0o755, 0), IndexEntry(archive.END, b"", 0, 32, bytes(32))]
    store.commit(transfer_id, encode_index(records), (store.directory / snapshot_id / archive.MANIFEST).read_bytes())
    return transfer_id


def renamed(store: SnapshotStore, snapshot_id: str, transfer_id: str) -> str:
    """Store a copy of a snapshot under another ID."""
    shutil.copytree(store.directory / snapshot_id, store.directory / transfer_id)
    return transfer_id


async def snapshot_and_restore(home: Path) -> dict[str, Any]:
    """Take two snapshots. On the other agent, restore tampered copies and then the original."""
    authority = Authority()
    first_node, second_node = [await Node(home, authority, name).open(SHARED) for name in ("source", "target")]
    task = await start_task(first_node, compute)
    name = task.name
    owner = await interrupt_snapshot(first_node, name)
    first, full = await take_snapshot(first_node, second_node, name)
    second, incremental = await take_snapshot(first_node, second_node, name)
    await first_node.migrations.kill_all()
    store, reasons = get_store(second_node, name), {}
    for change in (altered, renamed, forged):
        outcome = await restore_snapshot(second_node, name, (change(store, second, next(TRANSFER_IDS)),))
        reasons[change.__name__] = outcome.text
    outcome = await restore_snapshot(second_node, name, (second, first))
    result = await finish_task(await in_thread(second_node.launcher.adopt, name))
    for node in (first_node, second_node):
        await node.manager.close()
    remaining = [
        node.name for node in (first_node, second_node) if (node.directory / node.name / "node" / "snapshots").exists()
    ]
    stored_megabytes = [statistics["new_bytes"] >> 20 for statistics in (full, incremental)]
    return {
        "owner": owner,
        "reason": reasons,
        "restored": outcome.data.get("snapshot_id") == second,
        "new_bytes": stored_megabytes,
        "leftovers": remaining,
        "intact": result["intact"],
    }


async def migrate_mixed(home: Path) -> dict[str, Any]:
    """Migrate between a privileged and an unprivileged agent, kill a helper, and restore each other's snapshots."""
    original_settings = settings.load_settings()
    settings.settings_path().write_bytes(
        msgspec.json.encode(
            msgspec.structs.replace(original_settings, task_uids={0: DEFAULT_TASK_UID, **original_settings.task_uids})
        )
    )
    settings.user_directory(0).mkdir()
    authority, tasks = Authority(), settings.agent_tasks_directory(str(home))
    first_node = await Node(home, authority, "privileged").open(SHARED)
    second_node = await Node(home, authority, "unprivileged").open(SHARED, tasks_directory=tasks)
    second_node.registry.privileged = False
    task = await start_task(first_node, compute)
    name = task.name
    root_snapshot, _ = await take_snapshot(first_node, second_node, name)
    for source, target in ((first_node, second_node), (second_node, first_node), (first_node, second_node)):
        start_migration(source, target, name)
        await target.expect_phase("arrived")
        task = await in_thread(target.launcher.adopt, name)
        await async_wait_for(lambda target=target: not target.driver_messages[-1].data["post_copy"], "all pages")
        source.command(MigrationResolved, transfer_id=name, resume=False)
        await source.wait_for_cleanup(name)
    user_snapshot, _ = await take_snapshot(second_node, first_node, name)
    process = second_node.get_pid(name)
    os.kill(second_node.registry.get_helper().pid, signal.SIGKILL)
    await async_wait_for(lambda: get_process_state(process) in "ZX", "the orphaned task to exit")
    await in_thread(task.exited.wait)
    store = next(item for item in list_stores(first_node, name) if user_snapshot in item.list_snapshots())
    refused = await restore_snapshot(first_node, name, (altered(store, user_snapshot, next(TRANSFER_IDS)),))
    outcome = {"reason": task.error, "refused": refused.text, "intact": []}
    for node, snapshot_id in ((first_node, user_snapshot), (second_node, root_snapshot)):
        arrived = await restore_snapshot(node, name, (snapshot_id,))
        assert arrived.phase == "arrived", arrived
        outcome["intact"].append((await finish_task(await in_thread(node.launcher.adopt, name)))["intact"])
    for node in (first_node, second_node):
        await node.manager.close()
    settings.settings_path().write_bytes(msgspec.json.encode(original_settings))
    return outcome


async def default_container(home: Path) -> ContainerConfig:
    """Return the container configuration that an honest agent requests."""
    node = await Node(home, Authority(), "greedy").open(home)
    await node.manager.close()
    assert node.container is not None
    return node.container


# ---------------------------------------------------------------- Privilege escalation


def capture_error(function: Callable[[], object]) -> str:
    """Call a function and return its error message."""
    try:
        return f"got {function()!r}"
    except (MigrationError, OSError) as error:
        return str(error)


def exceed_disk_limit(container: ContainerConfig) -> str:
    """Exceed the disk limit with many small files, and describe how the task exited."""
    exits: Queue[TaskExited] = Queue()
    code = "n = 0\nwhile True: n += 1; open(str(n), 'wb').write(bytes(1 << 20))"
    program = (container.command[0], "-I", "-S", "-c", code)
    helper = HelperClient(replace(container, command=program, disk_limit=8 << 20), on_task_exit=exits.put)
    helper.launch("m-00000005")
    exited = exits.get(timeout=20)
    helper.close()
    return f"{exited.returncode} above 8 MB: {exited.disk_usage > 8 << 20}"


def restore_forged(helper: HelperClient, name: str) -> str:
    """Try to make the helper restore unsigned images."""
    manifest_fd = helper.prepare(name)
    os.write(manifest_fd, (Path.home() / archive.MANIFEST).read_bytes())
    os.close(manifest_fd)
    helper.check(name)
    local_end, helper_end = socket.socketpair()
    stream = RecordStream(local_end, HELPER_PEER)
    stream.send(archive.IMAGE_CHUNK, b"core-1.img", 0, b"anything")
    stream.send(archive.END, data=bytes(32))
    receive_error = capture_error(lambda: helper.receive(name, post_copy=False, stream=helper_end.fileno()))
    return f"{receive_error}; {capture_error(lambda: helper.restore(name))}"


def escalate(home: Path) -> dict[str, str]:
    """Try to gain privileges through the helper, and return the outcome of each attempt."""
    container, name = asyncio.run(default_container(home)), "m-00000001"
    helper = HelperClient(
        replace(
            container,
            uid=0,
            runtime_directory="/",
            tasks_directory=container.tasks_directory.replace("tasks", "x/../tasks"),
        )
    )
    tasks = Path(container.tasks_directory)
    refused = {"agent directory": capture_error(lambda: helper.is_alive(name))}
    helper = HelperClient(
        replace(
            container,
            uid=0,
            runtime_directory="/",
            worker_gid=0,
            tasks_directory=f"{tasks.parent.with_name('0' * 8)}/tasks",
        )
    )
    helper.launch(name)
    _, manifest_fd = helper.inspect(name)
    (home / archive.MANIFEST).write_bytes(os.read(manifest_fd, 1 << 20))
    status = Path(f"/proc/{helper.launch('m-00000002')}/status").read_text()
    refused |= {
        "user": status.partition("Uid:")[2].split()[0],
        "task name": capture_error(lambda: helper.remove("../../../etc")),
        "symlink": capture_error(lambda: (tasks.parent.with_name("0" * 8) / "tasks" / "m-00000003").symlink_to("/etc")),
        "disk": exceed_disk_limit(container),
        "raw pages": capture_error(lambda: helper._request("pages", name)),
        "images": capture_error(lambda: helper.restore(name)),
        "forged images": restore_forged(helper, "m-00000004"),
    }
    for scenario, bind in {
        "programs": Bind(str(home), "/usr/bin"),
        "unreadable source": Bind("/var/lib/computemesh/migration.json", "/shown"),
        "path traversal": Bind(str(home), "/home/../etc"),
    }.items():
        refused[scenario] = capture_error(
            lambda bind=bind: HelperClient(replace(container, binds=(bind,))).is_alive(name)
        )
    helper.close()
    drop_privileges()
    seccomp.deny()
    return refused | {"sandboxed caller": capture_error(lambda: HelperClient(container).is_alive(name))}


def receive_through_symlink(container: ContainerConfig, replace_directory: bool) -> str:
    """Send an unsigned file whose path contains a task's symlink to a root-only directory."""
    name, victim = "m-00000006", settings.STATE_DIRECTORY / f"received-{replace_directory}"
    script = f"ln -s {victim.parent} link; echo >../out; exec sleep 100"
    helper = HelperClient(replace(container, command=("/bin/sh", "-c", script)))

    def launch() -> None:
        helper.launch(name)
        wait_for(lambda: Path(container.tasks_directory, name, "out").stat().st_size, "the symlink")

    launch()
    with os.fdopen(helper.inspect(name)[1], "rb") as file:
        manifest = file.read()
    helper.kill(name)
    wait_for(lambda: not helper.is_alive(name), "the task to exit")
    if replace_directory:
        helper.remove(name)
        with os.fdopen(helper.prepare(name), "wb") as file:
            file.write(manifest)
    helper.check(name)
    local_end, helper_end = socket.socketpair()
    stream = RecordStream(local_end, HELPER_PEER)

    def send_file() -> None:
        stream.send(archive.FILE, f"home/link/{victim.name}".encode(), 0o644, archive.FILE_METADATA.pack(0, 0))
        stream.send(archive.END, data=bytes(32))

    if not replace_directory:
        send_file()  # The helper may close the stream without reading.
    with ThreadPoolExecutor(1) as executor:
        error = executor.submit(capture_error, lambda: helper.receive(name, False, helper_end.fileno()))
        if replace_directory:
            # This exceeds the socket buffer, so it returns only when the helper is receiving.
            for _ in range(2):
                stream.send(archive.IMAGE_CHUNK, b"core-1.img", 0, bytes(archive.CHUNK_SIZE))
            helper.remove(name)
            launch()
            send_file()
    helper.close()
    return f"root created {victim}" if victim.exists() else error.result()


def mount_through_symlink(container: ContainerConfig, home: Path) -> str:
    """Cover the pinned bind sources through a nested mount point, so that root mounts an unchecked directory."""
    outer, sources = home / "outer", home / "sources"
    for link, target in ((outer / "inner", settings.BINDS_MOUNT_POINT), (sources / "2", settings.STATE_DIRECTORY)):
        link.parent.mkdir()
        link.symlink_to(target)
    system = [bind for bind in container.binds if bind.target in SYSTEM_BINDS]
    binds = (*system, Bind(str(outer), "/a"), Bind(str(sources), "/a/inner"), Bind(str(outer), "/b", writable=True))
    with closing(HelperClient(replace(container, binds=binds, command=("/bin/sleep", "100")))) as helper:
        mounts = Path(f"/proc/{helper.launch('m-00000007')}/mountinfo").read_text()
    return next(line for line in mounts.splitlines() if " /b " in line)


async def plant_symlinks(home: Path) -> dict[str, str]:
    """Try to make the helper follow symlinks as root."""
    home /= "symlinks"
    home.mkdir()
    container = await default_container(home)
    return {
        "used directory": receive_through_symlink(container, replace_directory=False),
        "replaced directory": receive_through_symlink(container, replace_directory=True),
        "nested mount": capture_error(lambda: mount_through_symlink(container, home)),
    }


def access_as_other_user(user: str) -> dict[str, str]:
    """As a user who is not enabled, access the service and another user's tasks."""
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(settings.socket_path()))
        response = stream.recv(1 << 16).decode()
    return {"refused": capture_error((settings.TASKS_DIRECTORY / user / "00000000").stat), "response": response}


def reinstall(user: str) -> dict[str, Any]:
    """As root, reinstall the service with a fake systemctl, then uninstall it."""
    commands: list[str] = []
    units = Path.home()

    def execute(command: Sequence[str]) -> tuple[int, str]:
        commands.append(" ".join(command[1:]))
        return 0, ""

    before = settings.load_settings()
    install.install_service([user, "54399"], "", lambda _text: None, execute, units)
    after, unit = settings.load_settings(), (units / install.UNIT_NAME).exists()
    install.uninstall_service(execute, units)
    locations = (
        settings.settings_path(),
        settings.INSTALL_DIRECTORY,
        settings.TASKS_DIRECTORY,
        settings.CONTAINER_MOUNT_POINT,
        units / install.UNIT_NAME,
    )
    remaining = [str(location) for location in locations if location.exists()]
    return {
        "same key": after.key == before.key,
        "users": len(after.task_uids),
        "unit": unit,
        "leftovers": remaining,
        "commands": commands,
    }


def main() -> None:
    """Run the scenario that the command line names."""
    scenario, home = sys.argv[1], Path.home()
    if scenario in (
        async_scenarios := {
            "migrate": migrate,
            "post_copy": migrate_post_copy,
            "symlinks": plant_symlinks,
            "mixed": migrate_mixed,
            "snapshot": snapshot_and_restore,
        }
    ):
        outcome = asyncio.run(async_scenarios[scenario](home))
    else:
        scenarios = {"other-user": access_as_other_user, "reinstall": reinstall}
        outcome = escalate(home) if scenario == "escalate" else scenarios[scenario](sys.argv[2])
    print(json.dumps(outcome))


if __name__ == "__main__":
    main()
