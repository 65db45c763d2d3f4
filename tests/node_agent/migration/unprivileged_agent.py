"""What an ordinary user's agents do on `ordinary_machine`, and what that user tries; it says how it went."""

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
from dataclasses import replace
from pathlib import Path
from queue import Queue
from typing import Any

import dask
import msgspec

from computemesh.node_agent.executors.process.channel import Kind, pack, unpack
from computemesh.node_agent.executors.process.migratable import MovableCapsule
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import NOBODYS, Bind, House
from computemesh.node_agent.migration.helper import install, settings
from computemesh.node_agent.migration.helper.client import HelperClient
from computemesh.node_agent.migration.helper.protocol import TaskExited
from computemesh.node_agent.migration.snapshots.store import BLOCK, Record, Shelf, packed
from computemesh.node_agent.migration.transfer import archive as baggage
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.migration.transfer.relay import SERVICE
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.node_agent.platforms.processes import state_of
from computemesh.protocol.agent import MigrationResolved, MigrationStatus
from computemesh.protocol.worker import ProcessExited
from computemesh.sandbox import seccomp
from computemesh.sandbox.confinement import drop_privileges
from computemesh.testing import async_wait_for
from tests.node_agent import hostile
from tests.node_agent.fake_driver import Authority
from tests.node_agent.migration.harness import (
    CUT,
    MB,
    TICKETS,
    Node,
    adopts,
    cable,
    departs,
    in_thread,
    interrupted,
    revived,
    saved,
    shelf_of,
    shelves_of,
)
from tests.node_agent.migration.unprivileged_host import SHARED


def computes(megabytes: int = 8) -> dict[str, Any]:
    """Compute until there is a gate; the sum tells whether anything was lost."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    before, steps = float(numbers.sum()), 0
    # Nothing else is written there: a file that does not go along must be what it was.
    (SHARED / "begun").touch()
    while not (SHARED / "gate").exists():
        steps += 1
        time.sleep(0.005)
    return {"same": float(numbers.sum()) == before, "user": os.getuid(), "steps": steps}


def works(home: str) -> dict[str, Any]:
    """Compute, and then try everything."""
    return {**computes(), "got": hostile.run_attacks(home, home, "a-secret", "\0unused", "/unused")}


async def begins(node: Node, function: Callable[..., object], *arguments: object) -> MovableCapsule:
    """Have a node's capsule work."""
    for name in ("gate", "begun"):
        (SHARED / name).unlink(missing_ok=True)
    capsule: MovableCapsule = await in_thread(node.movables.start)
    head = json.dumps({"path": sys.path, "again": False}).encode()
    capsule.send(Kind.RUN, [head, *pack((function, arguments))])
    await async_wait_for((SHARED / "begun").exists, "the first step")
    return capsule


async def ends(capsule: MovableCapsule) -> dict[str, Any]:
    """Let it end, and return what it says."""
    (SHARED / "gate").touch()
    while (frame := await in_thread(capsule.read)).kind in (Kind.READY, Kind.EMIT):
        pass
    assert frame.kind is Kind.RESULT, bytes(frame.parts[-1]).decode()
    result: dict[str, Any] = unpack(frame.parts[1:])
    return result


async def moves(home: Path) -> dict[str, Any]:
    """Have a task go from one agent of this user's to another while it runs, at the second attempt."""
    authority = Authority()
    here, there = [await Node(home, authority, name).open(SHARED) for name in ("here", "there")]
    capsule = await begins(here, works, str(home))
    # With its memory along: that is long enough to be cut off.
    dask.config.set({"computemesh.agent.post-copy": False})
    here.carrier.freeze()
    await async_wait_for(lambda: state_of(here.process_of(capsule.name)) == "T", "a frozen capsule")
    here.carrier.thaw()
    async with cable(there.carrier.address, 20 << 20, lambda: CUT) as by:
        departs(here, there, capsule.name, by)
        failed = await here.says("failed")
    await async_wait_for(lambda: state_of(here.process_of(capsule.name)) != "T", "one that goes on")
    await there.has_nothing_of(capsule.name)
    departs(here, there, capsule.name)
    await there.says("arrived")
    said = await ends(await adopts(here, there, capsule.name))
    for node in (here, there):
        await node.carrier.close()
    left = [node.name for node in (here, there) if node.home(capsule.name).parents[2].exists()]
    return said | {"failed": failed.text, "left": left}


class Meddling(Wire):
    """Root's stream in the hands of an agent that changes the memory in it."""

    def take(self, piece: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Return a record, but not as it came."""
        record = super().take(piece)
        if record[0] == baggage.MEMORY:
            record[3][-1] ^= 1
        return record


async def follows(home: Path) -> dict[str, Any]:
    """Have a task's memory follow it from one agent of this user's to another, who meddles with it at first."""
    authority, honest, ended = Authority(), crossing.follow, {}
    here, there = [await Node(home, authority, name).open(SHARED) for name in ("here", "there")]
    capsule = await begins(here, computes, 100)
    name, left = capsule.name, here.carrier.stock.capsules[capsule.name]
    crossing.follow = lambda wire, pages: honest(wire, Meddling(pages._channel, SERVICE))
    departs(here, there, name, follows=True)
    await there.says("failed")
    await there.has_nothing_of(name)
    ended["altered"] = why_ended(there)
    here.carrier.hear(MigrationResolved(transfer_id=name, resume=True))
    await async_wait_for(lambda: not left.transfer_id and state_of(left.pid) not in "Tt", "the copy that goes on")
    crossing.follow, left.heavy = honest, False
    departs(here, there, name, follows=True)
    followed = (await there.says("arrived")).data["post_copy"]
    result = await ends(await adopts(here, there, name))
    capsule = await begins(here, computes, 100)
    here.rate = 8 * 50 * MB
    departs(here, there, capsule.name, follows=True)
    await there.says("arrived")
    await here.carrier.end()
    await there.has_nothing_of(capsule.name)
    ended["source gone"] = why_ended(there)
    for node in (here, there):
        await node.carrier.close()
    return {"ended": ended, "followed": followed, "same": result["same"]}


def why_ended(node: Node) -> str:
    """Return what a node has said of a copy that was there, or was to be."""
    said = [each.text for each in (*node.said, *node.told) if isinstance(each, MigrationStatus | ProcessExited)]
    return said[-1]


def altered(shelf: Shelf, image: str, transfer_id: str) -> str:
    """Put an image on a shelf that differs in one block of memory, as who can write there would do it."""
    blocks, records = shelf.opened(os.O_RDWR), shelf.records(image)
    at, memory = next((n, each) for n, each in enumerate(records) if each.name.startswith(b"pages") and each.runs)
    data, place = bytearray(shelf.data_of(blocks, memory)), os.fstat(blocks).st_size // BLOCK + 1
    data[100:104] = b"mine"
    os.pwrite(blocks, data, place * BLOCK)
    os.close(blocks)
    hash_of = shelf.hashing()
    hashes = b"".join(hash_of(data[start : start + BLOCK]) for start in range(0, len(data), BLOCK))
    records[at] = msgspec.structs.replace(memory, runs=[(place, -(-len(data) // BLOCK))], hashes=hashes)
    shelf.add(transfer_id, packed(records), (shelf.folder / image / baggage.MANIFEST).read_bytes())
    return transfer_id


def made(shelf: Shelf, image: str, transfer_id: str) -> str:
    """Put an image on a shelf that no process ever was, with what could be a seal."""
    records = [Record(baggage.FOLDER, b"home", 0o755, 0), Record(baggage.END, b"", 0, 32, bytes(32))]
    shelf.add(transfer_id, packed(records), (shelf.folder / image / baggage.MANIFEST).read_bytes())
    return transfer_id


def renamed(shelf: Shelf, image: str, transfer_id: str) -> str:
    """Put an image on a shelf once more, as another."""
    shutil.copytree(shelf.folder / image, shelf.folder / transfer_id)
    return transfer_id


async def saves(home: Path) -> dict[str, Any]:
    """Have a task of this user's saved twice, and go on at the agent with the copies; then change them on the disk."""
    authority = Authority()
    here, there = [await Node(home, authority, name).open(SHARED) for name in ("here", "there")]
    capsule = await begins(here, computes)
    name = capsule.name
    owner = await interrupted(here, name)
    first, whole = await saved(here, there, name)
    second, less = await saved(here, there, name)
    await here.carrier.end()
    shelf, why = shelf_of(there, name), {}
    for change in (altered, renamed, made):
        said = await revived(there, name, (change(shelf, second, next(TICKETS)),))
        why[change.__name__] = said.text
    said = await revived(there, name, (second, first))
    result = await ends(await in_thread(there.movables.adopt, name))
    for node in (here, there):
        await node.carrier.close()
    left = [node.name for node in (here, there) if (node.folder / node.name / "node" / "images").exists()]
    kept = [figures["kept"] >> 20 for figures in (whole, less)]
    return {
        "owner": owner,
        "why": why,
        "went on": said.data.get("image") == second,
        "kept": kept,
        "left": left,
        "same": result["same"],
    }


async def mixes(home: Path) -> dict[str, Any]:
    """Have a task go from an agent that is root to one of the service's, and back; then kill the service's mover.

    Each of the two goes on from an image that the other has taken; no agent of either kind does from an altered one.
    """
    known = settings.load_settings()
    settings.settings_path().write_bytes(
        msgspec.json.encode(msgspec.structs.replace(known, task_uids={0: NOBODYS, **known.task_uids}))
    )
    settings.user_directory(0).mkdir()
    authority, tasks = Authority(), settings.agent_tasks_directory(str(home))
    here = await Node(home, authority, "roots").open(SHARED)
    there = await Node(home, authority, "others").open(SHARED, tasks=tasks)
    there.carrier.stock.privileged = False
    capsule = await begins(here, computes)
    name = capsule.name
    roots, _ = await saved(here, there, name)
    for source, target in ((here, there), (there, here), (here, there)):
        departs(source, target, name)
        await target.says("arrived")
        capsule = await in_thread(target.movables.adopt, name)
        await async_wait_for(lambda target=target: not target.said[-1].data["post_copy"], "all of its memory")
        source.carrier.hear(MigrationResolved(transfer_id=name, resume=False))
        await source.has_nothing_of(name)
    others, _ = await saved(there, here, name)
    process = there.process_of(name)
    os.kill(there.carrier.stock.helper().pid, signal.SIGKILL)
    await async_wait_for(lambda: state_of(process) in "ZX", "the end of what a killed mover left")
    await in_thread(capsule.ended.wait)
    shelf = next(each for each in shelves_of(here, name) if others in each.images())
    refused = await revived(here, name, (altered(shelf, others, next(TICKETS)),))
    said = {"why": capsule.why, "refused": refused.text, "same": []}
    for node, image in ((here, others), (there, roots)):
        arrived = await revived(node, name, (image,))
        assert arrived.phase == "arrived", arrived
        said["same"].append((await ends(await in_thread(node.movables.adopt, name)))["same"])
    for node in (here, there):
        await node.carrier.close()
    settings.settings_path().write_bytes(msgspec.json.encode(known))
    return said


async def house_of_node(home: Path) -> House:
    """Return what an agent of this user's asks for."""
    node = await Node(home, Authority(), "greedy").open(home)
    await node.carrier.close()
    assert node.house is not None
    return node.house


# ---------------------------------------------------------------- a user who wants more


def asked(act: Callable[[], object]) -> str:
    """Return why something is refused."""
    try:
        return f"got {act()!r}"
    except (MigrationError, OSError) as error:
        return str(error)


def fills(house: House) -> str:
    """Have a capsule write more than this agent's may have, in files that are small; return why it ended."""
    ends: Queue[TaskExited] = Queue()
    code = "n = 0\nwhile True: n += 1; open(str(n), 'wb').write(bytes(1 << 20))"
    program = (house.program[0], "-I", "-S", "-c", code)
    link = HelperClient(replace(house, program=program, largest_file=8 << 20), on_task_exit=ends.put)
    link.launch("m-00000005")
    end = ends.get(timeout=20)
    link.close()
    return f"{end.returncode} above 8 MB: {end.disk_usage > 8 << 20}"


def forges(link: HelperClient, name: str) -> str:
    """Have root's program take images that this user wrote."""
    manifest_fd = link.prepare(name)
    os.write(manifest_fd, (Path.home() / baggage.MANIFEST).read_bytes())
    os.close(manifest_fd)
    link.check(name)
    ours, theirs = socket.socketpair()
    wire = Wire(ours, SERVICE)
    wire.send(baggage.IMAGE_PIECE, b"core-1.img", 0, b"anything")
    wire.send(baggage.END, data=bytes(32))
    taken = asked(lambda: link.receive(name, post_copy=False, stream=theirs.fileno()))
    return f"{taken}; {asked(lambda: link.restore(name))}"


def wants_more(home: Path) -> dict[str, str]:
    """Ask for what would give this user more than it has."""
    house, name = asyncio.run(house_of_node(home)), "m-00000001"
    link = HelperClient(replace(house, user=0, place="/", tasks=house.tasks.replace("tasks", "x/../tasks")))
    tasks = Path(house.tasks)
    refused = {"a folder": asked(lambda: link.is_alive(name))}
    link = HelperClient(replace(house, user=0, place="/", guests=0, tasks=f"{tasks.parent.with_name('0' * 8)}/tasks"))
    link.launch(name)
    _, manifest_fd = link.inspect(name)
    (home / baggage.MANIFEST).write_bytes(os.read(manifest_fd, 1 << 20))
    about = Path(f"/proc/{link.launch('m-00000002')}/status").read_text()
    refused |= {
        "user": about.partition("Uid:")[2].split()[0],
        "a name": asked(lambda: link.remove("../../../etc")),
        "a link": asked(lambda: (tasks.parent.with_name("0" * 8) / "tasks" / "m-00000003").symlink_to("/etc")),
        "disk": fills(house),
        "memory of its own": asked(lambda: link._request("pages", name)),
        "images": asked(lambda: link.restore(name)),
        "forged images": forges(link, "m-00000004"),
    }
    for what, bind in {
        "programs": Bind(str(home), "/usr/bin"),
        "a closed folder": Bind("/var/lib/computemesh/migration.json", "/shown"),
        "a way round": Bind(str(home), "/home/../etc"),
    }.items():
        refused[what] = asked(lambda bind=bind: HelperClient(replace(house, binds=(bind,))).is_alive(name))
    link.close()
    drop_privileges()
    seccomp.deny()
    return refused | {"a task": asked(lambda: HelperClient(house).is_alive(name))}


def is_somebody_else(user: str) -> dict[str, str]:
    """Look at another user's capsules, and ask for some."""
    with socket.socket(socket.AF_UNIX) as wire:
        wire.connect(str(settings.socket_path()))
        answer = wire.recv(1 << 16).decode()
    return {"refused": asked((settings.TASKS_DIRECTORY / user / "00000000").stat), "answer": answer}


def changes_its_mind(user: str) -> dict[str, Any]:
    """As root, enable it once more, on a machine with systemd, and then disable it."""
    commands: list[str] = []
    units = Path.home()

    def execute(command: Sequence[str]) -> tuple[int, str]:
        commands.append(" ".join(command[1:]))
        return 0, ""

    before = settings.load_settings()
    install.install_service([user, "54399"], "", lambda _text: None, execute, units)
    now, unit = settings.load_settings(), (units / install.UNIT_NAME).exists()
    install.uninstall_service(execute, units)
    places = (
        settings.settings_path(),
        settings.INSTALL_DIRECTORY,
        settings.TASKS_DIRECTORY,
        settings.CONTAINER_MOUNT_POINT,
        units / install.UNIT_NAME,
    )
    left = [str(place) for place in places if place.exists()]
    return {
        "same key": now.key == before.key,
        "users": len(now.task_uids),
        "unit": unit,
        "left": left,
        "commands": commands,
    }


def main() -> None:
    """Do what the command line names, and say in JSON how it went."""
    what, home = sys.argv[1], Path.home()
    if what in (mesh := {"moves": moves, "post_copy": follows, "mixes": mixes, "saves": saves}):
        said = asyncio.run(mesh[what](home))
    else:
        others = {"stranger": is_somebody_else, "root": changes_its_mind}
        said = wants_more(home) if what == "wants-more" else others[what](sys.argv[2])
    print(json.dumps(said))


if __name__ == "__main__":
    main()
