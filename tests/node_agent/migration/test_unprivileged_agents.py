"""Agents of ordinary users move running tasks by a service of root's, and their users gain nothing by it."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import NOBODYS
from computemesh.node_agent.migration.helper import install
from computemesh.node_agent.migration.helper.access import (
    MAX_CONNECTIONS_PER_USER,
    has_submounts,
    is_allowed_target,
    rejection_reason,
)
from computemesh.node_agent.migration.postcopy import session as memory_later
from computemesh.node_agent.migration.postcopy import session as pipes
from computemesh.node_agent.migration.snapshots.store import Shelf, play
from computemesh.node_agent.migration.snapshots.writer import Tape
from computemesh.node_agent.migration.transfer import archive as baggage
from computemesh.node_agent.migration.transfer.hmac import Seal, Sealed, key_for, key_for_image
from computemesh.node_agent.migration.transfer.relay import SERVICE
from computemesh.node_agent.migration.transfer.stream import Wire
from tests.node_agent import hostile
from tests.node_agent.migration.test_compatibility import wires
from tests.node_agent.migration.unprivileged_host import BOUND, started

USER, STRANGER = 54321, 54322
As = Callable[..., Any]
CHANGED = "its image is not what a machine with this one's key has saved, or was changed since"


@pytest.fixture(scope="module")
def as_user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[As]:
    """A machine with the service; call it to have a user do something there."""
    with started(tmp_path_factory.mktemp("machine"), USER) as machine, pipes.wide():

        def act(user: int, *what: str) -> Any:
            done = subprocess.run(
                [*machine.python(user), "-m", "tests.node_agent.migration.unprivileged_agent", *what],
                capture_output=True, text=True, timeout=BOUND, check=False,
                env={**os.environ, "HOME": f"/home/{USER}"},
            )  # fmt: skip
            assert done.returncode == 0, f"{done.stderr}\n{machine.log.read_text()}"
            return json.loads(done.stdout)

        yield act


@pytest.mark.criu
def test_a_running_task_moves_between_agents_that_are_not_root(as_user: As) -> None:
    said = as_user(USER, "moves")
    assert said["same"]
    assert said["steps"] > 1
    assert said["user"] == NOBODYS
    assert "broke" in said["failed"]
    assert said["left"] == []
    got = said["got"]
    assert got.pop("privileges")["CapEff"] == "0" * 16
    assert (got.pop("calls"), got.pop("raw sockets"), got.pop("own environment")) == ([], [], False)
    assert got.pop("memory of others").startswith((hostile.DENIED, "opened that of 1: "))
    assert {name: value for name, value in got.items() if value != hostile.DENIED} == {}


@pytest.mark.criu
def test_its_memory_follows_it_and_who_carries_that_cannot_change_it(as_user: As) -> None:
    said = as_user(USER, "post_copy")
    lacked = dict.fromkeys(("altered", "source gone"), memory_later.NO_MEMORY)
    assert said == {"ended": lacked, "followed": True, "same": True}


@pytest.mark.criu
def test_a_task_is_saved_and_goes_on_unless_somebody_has_changed_its_image(as_user: As) -> None:
    said = as_user(USER, "saves")
    assert said.pop("why") == dict.fromkeys(("altered", "renamed", "made"), CHANGED)
    assert said.pop("owner") == ["failed", "T"]
    whole, less = said.pop("kept")
    assert whole > 20 > less
    assert said == {"went on": True, "left": [], "same": True}


@pytest.mark.criu
def test_agents_that_are_root_and_others_exchange_tasks(as_user: As) -> None:
    said = as_user(0, "mixes")
    assert said == {"same": [True, True], "refused": CHANGED, "why": "the migration helper has exited"}


@pytest.mark.criu
def test_a_user_gains_nothing_by_asking(as_user: As) -> None:
    refused = as_user(USER, "wants-more")
    for what, why in {
        "a folder": "invalid agent directory name '..'",
        "user": str(NOBODYS),
        "a name": "is no capsule's name",
        "a link": "Permission denied",
        "disk": "-9 above 8 MB: True",
        "memory of its own": "Invalid enum value 'pages'",
        "images": "no authenticated snapshot of m-00000001",
        "forged images": "not sealed by a machine that has this one's key",
        "programs": "/usr/bin is not allowed as a mount point",
        "a closed folder": f"user {USER} has no access to /var/lib/computemesh/migration.json",
        "a way round": "/home/../etc is not allowed as a mount point",
        "a task": "sandboxed processes may not",
    }.items():
        assert why in refused.pop(what)
    assert refused == {}


@pytest.mark.criu
def test_nobody_else_reaches_the_service_or_anothers_capsules(as_user: As) -> None:
    said = as_user(STRANGER, "stranger", str(USER))
    assert "Permission denied" in said["refused"]
    assert f"migration is not enabled for user {STRANGER}" in said["answer"]


@pytest.mark.criu
def test_root_can_enable_it_for_others_too_and_remove_all_of_it(as_user: As) -> None:
    assert as_user(0, "root", str(USER)) == {
        "same key": True,
        "users": 2,
        "unit": True,
        "left": [],
        "commands": [
            "show-environment", "daemon-reload", f"enable {install.UNIT_NAME}", f"restart {install.UNIT_NAME}",
            f"disable --now {install.UNIT_NAME}", "daemon-reload",
        ],
    }  # fmt: skip


def test_who_may_ask_and_what_it_may_show() -> None:
    assert rejection_reason(1000, {1000}, False, 0) == ""
    assert "not enabled" in rejection_reason(1001, {1000}, False, 0)
    assert "not enabled" in rejection_reason(0, {1000}, False, 0)
    assert "sandboxed" in rejection_reason(1000, {1000}, True, 0)
    assert "16 agents" in rejection_reason(1000, {1000}, False, MAX_CONNECTIONS_PER_USER)
    assert [place for place in ("/home/ada/env", "/srv/data", "/worker") if not is_allowed_target(place)] == []
    hidden = (
        "/",
        "/usr",
        "//usr",
        "/usr/lib",
        "/var",
        "/etc/ssl",
        "/proc",
        "/dev/shm",
        "home",
        "/home/",
        "/a/../usr",
        "/task/in",
    )
    assert [place for place in hidden if is_allowed_target(place)] == []


def test_what_others_have_mounted_below_a_folder_is_not_uncovered() -> None:
    table = "91 69 0:41 / / rw - ext4 /dev/vda rw\n92 91 0:42 / /home/ada\\040b/disk rw - ext4 /dev/vdb rw\n"
    assert [place for place in ("/", "/home", "/home/ada b") if not has_submounts(place, table)] == []
    assert [place for place in ("/home/ada", "/home/ada b/disk", "/srv") if has_submounts(place, table)] == []


def test_two_users_capsules_are_never_the_same_user() -> None:
    numbers = install.assign_task_uids({1000: NOBODYS}, [1001, 1000, 1002])
    assert numbers == {1000: NOBODYS, 1001: NOBODYS + 1, 1002: NOBODYS + 2}
    with pytest.raises(MigrationError, match="enabled for 15 users"):
        install.assign_task_uids(numbers, range(2000, 2020))


@pytest.mark.parametrize("meddling", ["", "data", "name", "key", "no seal"])
def test_what_comes_counts_only_if_its_seal_does(tmp_path: Path, meddling: str) -> None:
    images, folder = tmp_path / "images", tmp_path / "folder"
    images.mkdir()
    folder.mkdir()
    secret, other = "ab" * 32, "cd" * 32
    with wires(tmp_path) as (sender, receiver):
        sealing = Sealed(sender, key_for(other if meddling == "key" else secret, "01", "m-00000001"))

        def send() -> None:
            sealing.send(baggage.IMAGE_PIECE, b"core-1.img", 0, b"memory")
            if meddling in ("data", "name"):
                name, data = (b"core-2.img", b"memory") if meddling == "name" else (b"core-1.img", b"mine")
                sender.send(baggage.IMAGE_PIECE, name, 0, data)
            for part in ("in", "out", "heard"):
                sealing.send(baggage.FOLDER, part.encode(), 0o755)
            (sender if meddling == "no seal" else sealing).send(baggage.END)

        sending = threading.Thread(target=send)
        sending.start()
        opened = os.open(images, os.O_RDONLY)
        sealed = Sealed(receiver, key_for(secret, "01", "m-00000001"))
        if meddling:
            with pytest.raises(MigrationError, match="not sealed"):
                baggage.receive(sealed, opened, folder, 1 << 20)
        else:
            baggage.receive(sealed, opened, folder, 1 << 20)
            assert (images / "core-1.img").read_bytes() == b"memory"
        os.close(opened)
        sending.join()


@pytest.mark.parametrize("meddling", ["", "altered", "left out", "repeated", "sent back", "of another moment"])
def test_memory_that_follows_counts_only_in_its_place(meddling: str) -> None:
    key, piece = key_for("ab" * 32, "01", "m-00000001"), memoryview(bytearray(64))
    source, near, far, target = (Wire(end, SERVICE) for _ in range(2) for end in socket.socketpair())
    leaves, comes = Sealed(source, key), Sealed(target, key)
    if meddling == "of another moment":
        leaves.send(baggage.FOLDER, b"home")
    leaving, coming = leaves.behind(leaves=True), comes.behind(leaves=False)
    for data in (b"first", b"second"):
        leaving.send(baggage.MEMORY, data=data)
    if meddling == "of another moment":
        near.take(piece)
    first, second = [(*near.take(piece)[:3], data) for data in (b"first", b"second")]
    passed = {"altered": [(*first[:3], b"other")], "left out": [second], "repeated": [first, first]}
    end, hears = (near, leaving) if meddling == "sent back" else (far, coming)
    for record in passed.get(meddling, [first, second]):
        end.send(*record)
    if meddling:
        with pytest.raises(MigrationError, match="not sealed"):
            [hears.take(piece) for _ in range(2)]
    else:
        assert [bytes(hears.take(piece)[3]) for _ in range(2)] == [b"first", b"second"]
    for wire in (source, near, far, target):
        wire.close()


@pytest.mark.parametrize("other", ["", "image", "process", "key", "order", "seal", "no seal"])
def test_an_image_becomes_a_move_only_if_its_own_seal_is_right(tmp_path: Path, other: str) -> None:
    secret, image, capsule = "ab" * 32, "0" * 16, "m-00000001"
    shelf = Shelf(tmp_path)
    signature = Seal(key_for_image(secret, image, capsule))
    pieces = [(baggage.IMAGE_PIECE, name, 0, b"memory") for name in (b"pages-1.img", b"core-1.img")]
    for record in pieces:
        signature.add(*record)
    pieces.append((baggage.END, b"", 0, signature.hash.digest()))
    if other == "order":
        pieces[:2] = reversed(pieces[:2])
    elif "seal" in other:
        pieces[2:] = [] if other == "no seal" else [(baggage.END, b"", 0, bytes(32))]
    key = key_for_image(
        "cd" * 32 if other == "key" else secret,
        "1" * 16 if other == "image" else image,
        "m-00000002" if other == "process" else capsule,
    )
    target = Tape(shelf, 1 << 20)
    if other:
        with pytest.raises(MigrationError, match=CHANGED):
            play(pieces, cast(Wire, target), "2" * 16, Seal(key))
    else:
        play(pieces, cast(Wire, target), "2" * 16, Seal(key))
    assert (target.records[-1].kind == baggage.END) is not bool(other)


@pytest.mark.packaging
def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    unit = tmp_path / install.UNIT_NAME
    unit.write_text(install.render_unit(sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False)
    assert install.UNIT_NAME not in done.stderr, done.stderr
