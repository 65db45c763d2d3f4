"""Two agents' carriers without their agents; each has a worker's end of movable capsules."""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import psutil
import pytest

from computemesh.node_agent.executors.process.channel import FrameKind, pack, unpack
from computemesh.node_agent.executors.process.migratable import MigratableProcess, MigratableProcessClient
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration import self_test as proving
from computemesh.node_agent.migration.container.mounts import CAPSULE, House, house_of
from computemesh.node_agent.migration.manager import Carrier
from computemesh.node_agent.migration.registry import Surroundings
from computemesh.node_agent.migration.snapshots.store import Shelf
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
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits, python_directories, sandbox_uid
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import Authority
from tests.node_agent.migration.workloads import ENOUGH

MB = 1 << 20
CUT = object()
"""What a fault answers that takes the cable too."""
TICKETS = (f"{number:016x}" for number in count(1))


@dataclass
class Node:
    """One machine: its carrier, and what that says."""

    folder: Path
    authority: Authority
    name: str
    said: list[Message] = field(default_factory=list)
    """To the driver."""
    told: list[Message] = field(default_factory=list)
    """To the worker."""
    house: House | None = None
    heard: bool = True
    """There is a driver."""
    rate: float = inf
    """Bits per second that its owner lets tasks send."""

    async def open(self, *shared: Path, **other: Any) -> Node:
        """Let it have a worker, and take capsules.

        Tasks may write to what is `shared`; `other` than usual may be what of its house.
        """
        root, loop = self.folder / self.name, asyncio.get_running_loop()
        identity = self.authority.identity(root / "node", Role.NODE, self.name, "127.0.0.1:1")
        limits = SandboxLimits(disk=1 << 30, memory=4 << 30, open_files=4096, processes=2048)
        is_root, writable = os.geteuid() == 0, tuple(map(str, shared))
        user = sandbox_uid(root) if is_root else None
        sandbox = Sandbox(Layer.BUBBLEWRAP, root / "work", limits, user, is_root, python_directories(), writable)
        sandbox.prepare()
        ability = proving.find(sandbox)
        self.house = replace(house_of(sandbox, root / "carrier", ability.user, os.environ, True, CAPSULE), **other)
        around = Surroundings(
            house=lambda: self.house,
            host=lambda: "127.0.0.1",
            to_driver=self._to_driver,
            to_worker=self._to_worker,
            follow=lambda _pid: None,
            forget=lambda _pid: None,
            joins=lambda _pid: None,
            room=lambda: 4 << 30,
            rate=lambda: self.rate,
        )
        self.carrier = Carrier(identity, around, random.Random(self.name))
        self.carrier.update_allowlist(AllowlistUpdate(valid=self.authority.issued))
        self.authority.subscribers.append(self.carrier.update_allowlist)
        self.movables = MigratableProcessClient(
            Path(self.house.tasks), lambda message: loop.call_soon_threadsafe(self.carrier.hear, message) and None
        )
        await self.carrier.open(lambda: ability)
        return self

    def _to_driver(self, message: Message) -> bool:
        if self.heard:
            self.said.append(message)
        return self.heard

    def _to_worker(self, message: Message) -> None:
        assert isinstance(message, ProcessStarted | ProcessExited)
        self.told.append(message)
        self.movables.handle_message(message)

    async def runs(self, function: Any, *arguments: Any) -> MigratableProcess:
        """Have a new capsule run a function that writes ``steps``, and wait until it does."""
        capsule: MigratableProcess = await in_thread(self.movables.start)
        head = json.dumps({"path": sys.path, "again": False}).encode()
        capsule.send(FrameKind.RUN, [head, *pack((function, arguments))])
        steps = self.home(capsule.name) / "steps"
        await async_wait_for(lambda: steps.exists() and steps.stat().st_size, f"the first step of {capsule.name}")
        return capsule

    def home(self, name: str) -> Path:
        """Return a task's working directory."""
        assert self.house is not None
        return Path(self.house.tasks, name, "home")

    def process_of(self, name: str) -> int:
        """Return the first process of a capsule."""
        return self.carrier.stock.capsules[name].pid

    async def says(self, what: str) -> MigrationStatus:
        """Wait until the driver is told how a move went."""
        await async_wait_for(lambda: self.said and self.said[-1].phase != "started", f"{what} from {self.name}")
        said = self.said[-1]
        assert isinstance(said, MigrationStatus)
        assert said.phase == what, said
        return said

    def arrived(self) -> dict[str, Any]:
        """Return what the driver was told last of a capsule that came."""
        return next(each.data for each in reversed(self.said) if isinstance(each, MigrationStatus))

    async def has_nothing_of(self, name: str) -> None:
        """Wait until nothing is left of a capsule."""
        capsules, folder = self.carrier.stock.capsules, self.home(name).parent
        await async_wait_for(
            lambda: not folder.exists() and name not in capsules, f"nothing left of {name} on {self.name}"
        )

    async def result(self, capsule: MigratableProcess) -> Any:
        """Let a task end, and wait for what it returns."""
        (self.home(capsule.name) / ENOUGH).touch()
        while (frame := await in_thread(capsule.read)).kind in (FrameKind.READY, FrameKind.EMIT):
            pass
        capsule.channel.close()
        assert frame.kind is FrameKind.RESULT, bytes(frame.parts[-1]).decode()
        await self.has_nothing_of(capsule.name)
        return unpack(frame.parts[1:])


@asynccontextmanager
async def two_nodes(folder: Path) -> AsyncIterator[tuple[Node, Node]]:
    """Open two nodes, ``here`` and ``there``; where processes cannot move the test is skipped."""
    authority = Authority()
    try:
        both = await Node(folder, authority, "here").open(), await Node(folder, authority, "there").open()
    except MigrationError as error:
        pytest.skip(str(error))
    yield both
    for node in both:
        await node.carrier.close()


@asynccontextmanager
async def cable(
    to: str, after: float = inf, strikes: Callable[[], Any] = lambda: None, cut: asyncio.Event | None = None
) -> AsyncIterator[str]:
    """Lead the way to an agent through this process, and have something strike once so many bytes have passed.

    `cut` takes the cable at once.
    """
    host, _, port = to.rpartition(":")
    passed, struck = 0, False
    ends: list[asyncio.StreamWriter] = []

    async def carry(source: asyncio.StreamReader, target: asyncio.StreamWriter, counts: bool) -> None:
        nonlocal passed, struck
        with suppress(OSError):
            while data := await source.read(65536):
                passed += counts * len(data)
                if passed > after and not struck:
                    struck = True
                    if strikes() is CUT:
                        for end in ends:
                            end.transport.abort()
                        return
                target.write(data)
                await target.drain()
        target.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, to_there = await asyncio.open_connection(host, int(port))
        ends.extend((writer, to_there))
        await asyncio.gather(carry(reader, to_there, True), carry(there, writer, False))

    async def wait_for_cut() -> None:
        if cut is not None:
            await cut.wait()
            for end in ends:
                end.transport.abort()

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    cutting = asyncio.create_task(wait_for_cut())
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        cutting.cancel()
        server.close()


def departs(source: Node, target: Node, name: str, by: str = "", follows: bool = False) -> None:
    """Order a move, as the driver does, `by` a cable or straight; the memory may come behind it if it `follows`."""
    source.said.clear()
    target.said.clear()
    target.carrier.hear(PrepareMigration(transfer_id=name, name=name, source=source.name))
    source.carrier.hear(
        StartMigration(transfer_id=name, name=name, destination=by or target.carrier.address, post_copy=follows)
    )


async def adopts(source: Node, target: Node, name: str) -> MigratableProcess:
    """Have a task go on at its target, as the scheduler and the worker there do: its memory may still follow it."""
    capsule: MigratableProcess = await in_thread(target.movables.adopt, name)
    await async_wait_for(lambda: not target.arrived().get("post_copy"), f"all memory of {name}")
    source.carrier.hear(MigrationResolved(transfer_id=name, resume=False))
    return capsule


async def in_thread(act: Any, *arguments: Any) -> Any:
    """Wait for something that blocks; not for ever."""
    async with asyncio.timeout(60):
        return await asyncio.to_thread(act, *arguments)


def helper_process(node: Node) -> psutil.Process:
    """Return a node's migration helper, starting it if necessary."""
    helper = node.carrier.stock.helper()
    helper.is_alive("m-00000000")  # The process ID arrives before the first response.
    return psutil.Process(helper.pid)


def kill_helper(node: Node) -> Callable[[], object]:
    """Return what ends a node's capsules, as though its machine were lost."""
    return lambda: helper_process(node).kill()


# ---------------------------------------------------------------- what runs there


def counts(megabytes: int = 1) -> dict[str, Any]:
    """Use memory, a file that grows and one that is deleted, until it is enough; say how long it once stood still."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    before, step = float(numbers.sum()), 0
    with Path("steps").open("w") as log, tempfile.TemporaryFile() as scratch:
        gap, last = 0.0, time.time()
        while not Path(ENOUGH).exists():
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


def right(result: dict[str, Any]) -> None:
    gap = result.pop("gap")
    assert set(result.values()) == {True}, result
    assert gap < 30


# ---------------------------------------------------------------- images


def said_of(node: Node, transfer_id: str) -> list[MigrationStatus]:
    """Return what a node has told the driver of an image."""
    return [each for each in node.said if isinstance(each, MigrationStatus) and each.transfer_id == transfer_id]


async def says(node: Node, transfer_id: str, *what: str) -> MigrationStatus:
    """Wait until a node has said one of these words of an image."""

    def heard() -> list[MigrationStatus]:
        return [each for each in said_of(node, transfer_id) if each.phase in what]

    return (await async_wait_for(heard, f"{what} from {node.name}"))[0]


async def saved(source: Node, target: Node, name: str) -> tuple[str, dict[str, Any]]:
    """Have an image taken, and a copy kept; return its name and the figures."""
    transfer_id = next(TICKETS)
    target.carrier.hear(PrepareMigration(transfer_id=transfer_id, name=name, source=source.name, snapshot_only=True))
    source.carrier.hear(TakeSnapshot(transfer_id=transfer_id, name=name, destination=target.carrier.address))
    said = await says(source, transfer_id, "saved", "failed")
    assert said.phase == "saved", said
    await says(target, transfer_id, "replicated")
    return transfer_id, said.data


async def interrupted(node: Node, name: str) -> tuple[str, str]:
    """Have images taken until the owner comes back in the middle of one; return what became of it and of the task."""
    for _ in range(10):
        transfer_id = next(TICKETS)
        node.carrier.hear(TakeSnapshot(transfer_id=transfer_id, name=name, destination=""))
        # A busy machine may have been too slow to see it stand still.
        told = partial(said_of, node, transfer_id)
        await async_wait_for(
            lambda told=told: get_process_state(node.process_of(name)) in "Tt" or told(), "a task that is saved"
        )
        node.carrier.freeze()
        said, state = await says(node, transfer_id, "saved", "failed"), get_process_state(node.process_of(name))
        node.carrier.thaw()
        if said.phase == "failed":
            break
    return said.phase, state


async def revived(node: Node, name: str, images: tuple[str, ...]) -> MigrationStatus:
    """Have a task go on from its images on the node that has them; return how that went."""
    transfer_id = next(TICKETS)
    node.carrier.hear(PrepareMigration(transfer_id=transfer_id, name=name, source=node.name))
    node.carrier.hear(
        StartMigration(transfer_id=transfer_id, name=name, destination=node.carrier.address, snapshots=images)
    )
    return await says(node, transfer_id, "arrived", "failed")


def shelves_of(node: Node, name: str) -> list[Shelf]:
    """Return where images of a capsule lie on a node."""
    return [Shelf(each) for each in (node.folder / node.name / "node" / "images" / name).iterdir()]


def shelf_of(node: Node, name: str) -> Shelf:
    """Return the only one."""
    (found,) = shelves_of(node, name)
    return found
