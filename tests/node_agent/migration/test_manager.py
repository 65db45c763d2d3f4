"""A running task moves to another machine and does not notice; whatever goes wrong on the way, it goes on."""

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
from computemesh.node_agent.migration import self_test as proving
from computemesh.node_agent.migration.container import mounts as house
from computemesh.node_agent.migration.container.mounts import end_leftovers
from computemesh.node_agent.migration.helper.protocol import Operation
from computemesh.node_agent.platforms.linux.namespaces import mount
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import MigrationResolved, PrepareMigration, StartMigration
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
from computemesh.testing import async_wait_for
from tests.node_agent import hostile
from tests.node_agent.migration.harness import (
    CUT,
    MB,
    Node,
    adopts,
    cable,
    counts,
    departs,
    helper_process,
    in_thread,
    kill_helper,
    right,
    two_nodes,
)
from tests.node_agent.migration.workloads import ENOUGH

pytestmark = [pytest.mark.criu, pytest.mark.asyncio(loop_scope="module")]
Pair = tuple[Node, Node]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    async with two_nodes(tmp_path_factory.mktemp("nodes")) as both:
        with own_disk(tasks_of(both[1])):
            yield both


@contextmanager
def own_disk(folder: Path) -> Iterator[None]:
    """Have a folder lie on a small disk, which can be filled."""
    mount("tmpfs", str(folder), "tmpfs", options="mode=711,size=64m")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def tasks_of(node: Node) -> Path:
    """Return where a node's tasks have their files."""
    assert node.house is not None
    return Path(node.house.tasks)


@pytest.fixture(autouse=True)
def along() -> Iterator[None]:
    with dask.config.set({"computemesh.agent.post-copy": False}):
        yield


async def test_a_running_task_moves_and_does_not_notice(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 20)
    name = capsule.name
    departs(here, there, name)
    said = await there.says("arrived")
    assert said.data["bytes"] > 20 * MB
    assert (await here.says("sent")).data == said.data
    assert get_process_state(here.process_of(name)) == get_process_state(there.process_of(name)) == "T"
    right(await there.result(await adopts(here, there, name)))
    await here.has_nothing_of(name)
    assert (capsule.error, capsule.exit_code) == ("moved", -9)


def speaks() -> int:
    """Say numbers until it is enough, and return how many."""
    from computemesh.runtime import output

    Path("steps").write_text("begun")
    for number in count():
        output.emit("topic", {"text": f"number {number}."})
        time.sleep(0.005)
        if Path(ENOUGH).exists():
            return number + 1
    return 0


async def test_all_that_it_says_is_heard_on_its_way(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(speaks)
    heard = {}
    for _ in range(3):
        frame = await in_thread(capsule.read)
        heard[capsule.position[1]] = frame
    departs(here, there, capsule.name)
    await there.says("arrived")
    after = await adopts(here, there, capsule.name)
    (there.home(capsule.name) / ENOUGH).touch()
    while (frame := await in_thread(after.read)).kind is not FrameKind.RESULT:
        heard[after.position[1]] = frame
    said = b"".join(bytes(each.parts[0]) for each in heard.values())
    numbers = [int(each) for each in re.findall(rb"number (\d+)\.", said)]
    assert numbers == list(range(unpack(frame.parts[1:]))), "by its place each is known, should it come twice"


def listens() -> dict[str, Any]:
    """Listen on a port of the machine's, which only one can do."""
    with socket.create_server(("127.0.0.1", 0)):
        return counts()


FAULTS = {
    "restore fails": "bind",
    "cable cut": "broke",
    "disk full": "No space left",
    "target killed": "has exited",
    Operation.CHECK: "has exited",
    Operation.RESTORE: "has exited",
    "owner there": "its owner is there",
}
"""What the source hears of each; with a verb the target is killed as it obeys that."""


def fill(disk: Path) -> None:
    with (disk / "full").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free)


def kill_at(node: Node, operation: str, patch: pytest.MonkeyPatch) -> None:
    """Kill a node's helper right after the agent has requested `operation`."""
    process, channel = helper_process(node), node.carrier.stock.helper()._channel
    start_request = channel._start_request

    @contextmanager
    def start_and_kill(message, fd):
        with start_request(message, fd) as future:
            if message.operation == operation:
                process.kill()
            yield future

    patch.setattr(channel, "_start_request", start_and_kill)


@pytest.mark.parametrize("fault", FAULTS)
async def test_whatever_fails_on_the_way_it_goes_on_where_it_was(
    nodes: Pair, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (here, there), disk = nodes, tasks_of(nodes[1])
    # The port is taken by the one that waits here: CRIU cannot make the other, after all of it has come.
    capsule = await here.runs(*((listens,) if fault == "restore fails" else (counts, 40)))
    strikes = {"cable cut": lambda: CUT, "disk full": partial(fill, disk), "target killed": kill_helper(there)}
    kill_at(there, fault, monkeypatch)
    async with cable(there.carrier.address, 20 * MB, strikes.get(fault, lambda: None)) as by:
        there.carrier.stock.held = fault == "owner there"
        departs(here, there, capsule.name, by)
        said = await here.says("failed")
    there.carrier.stock.held = False
    (disk / "full").unlink(missing_ok=True)
    assert FAULTS[fault] in said.text
    right(await here.result(capsule))
    assert [message for message in there.said if message.phase == "arrived"] == []
    await there.has_nothing_of(capsule.name)


async def test_without_a_driver_no_move_ends_and_the_task_goes_on_where_it_was(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 40)

    def driver_dies() -> None:
        here.heard = there.heard = False

    async with cable(there.carrier.address, 20 * MB, driver_dies) as by:
        departs(here, there, capsule.name, by)
        await async_wait_for(lambda: not here.heard, "a driver that dies")
        await there.has_nothing_of(capsule.name)
    right(await here.result(capsule))
    here.heard = there.heard = True
    here.carrier.say_again()
    assert "no connection to the driver" in (await here.says("failed")).text


@pytest.mark.parametrize("moment", [Operation.SEND, "on the way"])
async def test_a_source_that_dies_before_its_task_is_elsewhere_leaves_no_copy(
    nodes: Pair, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 40)
    kill_at(here, moment, monkeypatch)
    async with cable(there.carrier.address, 20 * MB, kill_helper(here)) as by:
        departs(here, there, capsule.name, by)
        with pytest.raises(EOFError):  # by which its worker knows: the task begins anew
            await in_thread(lambda: [capsule.read() for _ in iter(int, 1)])
    await there.has_nothing_of(capsule.name)
    assert not [said for said in there.said if said.phase == "arrived"]


async def test_a_source_that_dies_later_leaves_one(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 40)
    departs(here, there, capsule.name)
    await there.says("arrived")
    kill_helper(here)()
    await here.has_nothing_of(capsule.name)
    right(await there.result(await adopts(here, there, capsule.name)))


async def test_from_its_arrival_on_only_the_schedulers_word_lets_a_copy_go_on(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts)
    departs(here, there, capsule.name)
    await there.says("arrived")
    copies = [node.process_of(capsule.name) for node in nodes]
    for node in nodes:
        node.carrier.freeze()
        node.carrier.thaw()
    assert [get_process_state(copy) for copy in copies] == ["T", "T"]
    # The target is lost before it says that the task runs.
    there.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=False))
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=True))
    right(await here.result(capsule))
    await there.has_nothing_of(capsule.name)


async def test_what_the_owner_froze_moves_and_goes_on_elsewhere(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts)
    here.carrier.freeze()
    await async_wait_for(lambda: get_process_state(here.process_of(capsule.name)) == "T", "a frozen capsule")
    departs(here, there, capsule.name)
    await there.says("arrived")
    right(await there.result(await adopts(here, there, capsule.name)))
    here.carrier.thaw()


def connects(port: int) -> dict[str, Any]:
    with socket.create_connection(("127.0.0.1", port)):
        return counts()


async def test_what_cannot_move_is_said_before_it_is_stopped(nodes: Pair) -> None:
    here, there = nodes
    with socket.create_server(("127.0.0.1", 0)) as server:
        capsule = await here.runs(connects, server.getsockname()[1])
        departs(here, there, capsule.name)
        assert "open connection to 127.0.0.1" in (await here.says("failed")).text
        right(await here.result(capsule))


async def test_a_capsule_that_the_driver_has_not_announced_is_not_taken(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts)
    there.carrier.hear(PrepareMigration(transfer_id=capsule.name, name=capsule.name, source="somebody"))
    here.said.clear()
    here.carrier.hear(StartMigration(transfer_id=capsule.name, name=capsule.name, destination=there.carrier.address))
    assert f"has announced {capsule.name} from somebody" in (await here.says("failed")).text
    right(await here.result(capsule))


def is_hostile(home: str, owners: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Try everything, before and after the move."""
    before = hostile.run_attacks(home, owners, "a-secret", "\0unused", "/unused")
    Path("steps").write_text("begun")
    while not Path(ENOUGH).exists():
        time.sleep(0.01)
    return before, hostile.run_attacks(home, owners, "a-secret", "\0unused", "/unused") | {
        "settings": sets_the_machine()
    }


def sets_the_machine() -> str:
    """Write where root needs no capability for it."""
    return hostile.try_attack(lambda: Path("/proc/sys/kernel/core_pattern").write_text("|/task/home/mine"))


async def test_a_hostile_task_gets_nothing_more_by_moving(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(is_hostile, str(here.folder / "here"), str(here.folder))
    departs(here, there, capsule.name)
    await there.says("arrived")
    for got in await there.result(await adopts(here, there, capsule.name)):
        rights = got.pop("privileges")
        assert rights == {"NoNewPrivs": "1", "Seccomp": "2"} | dict.fromkeys(("CapPrm", "CapEff", "CapBnd"), "0" * 16)
        assert (got.pop("calls"), got.pop("raw sockets"), got.pop("own environment")) == ([], [], False)
        # Its own first process is all that it sees beside itself.
        assert got.pop("memory of others").startswith((hostile.DENIED, "opened that of 1: "))
        assert {name: value for name, value in got.items() if value != hostile.DENIED} == {}


async def test_a_machine_without_room_for_the_images_keeps_its_task(nodes: Pair, tmp_path: Path) -> None:
    _, there = nodes
    narrow = await Node(tmp_path, there.authority, "narrow").open(images=30 * MB)
    try:
        capsule = await narrow.runs(counts, 40)
        # Images that were sent take no room any more, so only a slow way makes them many.
        narrow.rate = 100 * MB
        departs(narrow, there, capsule.name)
        assert "No space left" in (await narrow.says("failed")).text
        right(await narrow.result(capsule))
    finally:
        await narrow.carrier.close()
    await there.has_nothing_of(capsule.name)


async def test_a_killed_criu_leaves_its_task_running_or_without_blame(nodes: Pair) -> None:
    here, there = nodes
    for moment in (0.01, 0.05, 0.1):
        capsule = await here.runs(counts, 40)
        process = here.process_of(capsule.name)
        departs(here, there, capsule.name)
        criu = await async_wait_for(lambda one=process: tracer_of(one), "CRIU at work")
        await asyncio.sleep(moment)
        with suppress(ProcessLookupError):
            os.kill(criu, signal.SIGKILL)
        said = await async_wait_for(
            lambda: {each.phase for each in (*here.said, *there.said)} - {"started", "sent"}, "an end"
        )
        if said == {"failed"}:
            try:
                right(await here.result(capsule))
            except (EOFError, FileNotFoundError):  # it has ended, and its folder may be gone already
                await here.has_nothing_of(capsule.name)
                assert "damaged" in capsule.error, "CRIU was in the middle of changing it"
        else:  # it was quicker
            right(await there.result(await adopts(here, there, capsule.name)))


async def test_pythons_environment_is_in_one_place_for_tasks_wherever_its_owner_has_it(
    nodes: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert house.in_house(sys.executable) == sys.executable, "not within a source tree, which is shown too"
    monkeypatch.setattr(house, "environment_apart", lambda: True)
    assert house.in_house(f"{sys.prefix}/bin/python") == f"{house.ENVIRONMENT}/bin/python"
    here = nodes[0].house
    assert here is not None
    limits = SandboxLimits(disk=1 << 30, memory=1 << 30, open_files=4096, processes=2048)
    sandbox = Sandbox(Layer.BUBBLEWRAP, tmp_path, limits, here.guests, True, (sys.prefix, sys.base_prefix))
    seen = {bind.target: bind.source for bind in house.binds_of(sandbox)}
    assert seen[house.ENVIRONMENT] == sys.prefix
    assert sys.prefix not in seen
    assert (await in_thread(proving.find, sandbox, True)).user == here.user


async def test_what_an_agent_left_that_was_killed_with_its_mover_ends_with_the_next(nodes: Pair) -> None:
    here, _ = nodes
    capsule = await here.runs(counts)
    assert here.house is not None
    end_leftovers(Path(here.house.tasks))
    await here.has_nothing_of(capsule.name)
    assert capsule.exit_code == -9


def tracer_of(process: int) -> int:
    status = Path(f"/proc/{process}/status").read_text()
    return int(status.partition("TracerPid:")[2].split()[0])


async def test_restore_drops_groups_of_root() -> None:
    command = [sys.executable, "-m", "computemesh.testing.migration_service", "doctor"]
    result = await asyncio.to_thread(subprocess.run, command, extra_groups=[0], capture_output=True, text=True)
    assert "Running tasks can move" in result.stdout, result
