"""Unprivileged agents migrate tasks through the migration service, and gain no privileges from it."""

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
from types import SimpleNamespace
from typing import Any, cast

import pytest

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import DEFAULT_TASK_UID, derive_task_uid
from computemesh.node_agent.migration.helper import access, install
from computemesh.node_agent.migration.helper.access import (
    MAX_CONNECTIONS_PER_USER,
    has_submounts,
    is_allowed_target,
    rejection_reason,
)
from computemesh.node_agent.migration.helper.settings import socket_path
from computemesh.node_agent.migration.postcopy import session
from computemesh.node_agent.migration.snapshots.store import replay
from computemesh.node_agent.migration.transfer import archive
from computemesh.node_agent.migration.transfer.hmac import (
    RecordHmac,
    SignedStream,
    derive_snapshot_key,
    derive_transfer_key,
)
from computemesh.node_agent.migration.transfer.relay import HELPER_PEER
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.testing.migration_service import private_migration_service
from tests.node_agent import hostile
from tests.node_agent.migration import harness
from tests.node_agent.migration.test_compatibility import connected_streams
from tests.node_agent.migration.unprivileged_host import TIMEOUT, start_host

USER, OTHER_USER = 54321, 54322
RunAs = Callable[..., Any]
TASK_UID = derive_task_uid(DEFAULT_TASK_UID, harness.USER)
SIGNATURE_ERROR = "the snapshot was modified or signed with a different migration key"


@pytest.fixture(scope="module")
def as_user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunAs]:
    """A function that runs a scenario as a given user on a host with the service."""
    with start_host(tmp_path_factory.mktemp("machine"), USER) as machine, session.large_pipes():

        def run_scenario(user: int, *scenario: str) -> Any:
            process = subprocess.run(
                [*machine.python(user), "-m", "tests.node_agent.migration.unprivileged_agent", *scenario],
                capture_output=True, text=True, timeout=TIMEOUT, check=False,
                env={**os.environ, "HOME": f"/home/{USER}"},
            )  # fmt: skip
            assert process.returncode == 0, f"{process.stderr}\n{machine.log.read_text()}"
            return json.loads(process.stdout)

        yield run_scenario


@pytest.mark.criu
def test_migration(as_user: RunAs) -> None:
    result = as_user(USER, "migrate")
    assert result["intact"]
    assert result["steps"] > 1
    assert result["user"] == TASK_UID
    assert "lost the connection" in result["failed"]
    assert result["leftovers"] == []
    attacks = result["attacks"]
    assert attacks.pop("privileges")["CapEff"] == "0" * 16
    assert (attacks.pop("calls"), attacks.pop("raw sockets"), attacks.pop("own environment")) == ([], [], False)
    assert attacks.pop("memory of others").startswith((hostile.DENIED, "opened that of 1: "))
    assert {name: value for name, value in attacks.items() if value != hostile.DENIED} == {}


@pytest.mark.criu
def test_post_copy_rejects_tampering(as_user: RunAs) -> None:
    result = as_user(USER, "post_copy")
    reasons = dict.fromkeys(("altered", "source gone"), session.SOURCE_LOST)
    assert result == {"exit_reasons": reasons, "post_copy": True, "intact": True}


@pytest.mark.criu
def test_snapshot_rejects_tampering(as_user: RunAs) -> None:
    result = as_user(USER, "snapshot")
    assert result.pop("reason") == dict.fromkeys(("altered", "renamed", "forged"), SIGNATURE_ERROR)
    assert result.pop("owner") == ["failed", "T"]
    full, incremental = result.pop("new_bytes")
    assert full > 20 > incremental
    assert result == {"restored": True, "leftovers": [], "intact": True}


@pytest.mark.criu
def test_root_and_user_agents_interoperate(as_user: RunAs) -> None:
    result = as_user(0, "mixed")
    assert result == {"intact": [True, True], "refused": SIGNATURE_ERROR, "reason": "the migration helper has exited"}


@pytest.mark.criu
def test_no_privilege_escalation(as_user: RunAs) -> None:
    refused = as_user(USER, "escalate")
    for scenario, reason in {
        "agent directory": "invalid agent directory name '..'",
        "user": str(TASK_UID),
        "task name": "invalid process name",
        "symlink": "Permission denied",
        "disk": "-9 above 8 MB: True",
        "raw pages": "Invalid enum value 'pages'",
        "images": "no authenticated snapshot of m-00000001",
        "forged images": "invalid transfer signature",
        "programs": "/usr/bin is not allowed as a mount point",
        "unreadable source": f"user {USER} has no access to /var/lib/computemesh/migration.json",
        "path traversal": "/home/../etc is not allowed as a mount point",
        "sandboxed caller": "sandboxed processes may not",
    }.items():
        assert reason in refused.pop(scenario)
    assert refused == {}


@pytest.mark.criu
def test_helper_does_not_follow_symlinks(as_user: RunAs) -> None:
    errors = as_user(USER, "symlinks")
    assert "is not empty" in errors["used directory"]
    assert "cannot write the received files" in errors["replaced directory"]
    assert "/a/inner is inside /a" in errors["nested mount"]


@pytest.mark.criu
def test_service_survives_many_groups() -> None:
    script = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1])"
    script += "; s.shutdown(1); print(s.recv(999))"
    with private_migration_service():
        command = [sys.executable, "-c", script, str(socket_path())]
        subprocess.check_output(command, extra_groups=list(range(1000, 1300)), timeout=TIMEOUT)
        assert b"has not opened a session" in subprocess.check_output(command, timeout=TIMEOUT)


@pytest.mark.criu
def test_other_users_rejected(as_user: RunAs) -> None:
    result = as_user(OTHER_USER, "other-user", str(USER))
    assert "Permission denied" in result["refused"]
    assert f"migration is not enabled for user {OTHER_USER}" in result["response"]


@pytest.mark.criu
def test_reinstall_and_uninstall(as_user: RunAs) -> None:
    assert as_user(0, "reinstall", str(USER)) == {
        "same key": True,
        "users": 2,
        "unit": True,
        "leftovers": [],
        "commands": [
            "show-environment", "daemon-reload", f"enable {install.UNIT_NAME}", f"restart {install.UNIT_NAME}",
            f"disable --now {install.UNIT_NAME}", "daemon-reload",
        ],
    }  # fmt: skip


@pytest.mark.parametrize(("filters", "own_filters", "expected"), [(0, 0, False), (1, 1, False), (2, 1, True)])
def test_sandboxed_caller(monkeypatch: pytest.MonkeyPatch, filters: int, own_filters: int, expected: bool) -> None:
    caller = access.Caller(os.getppid(), 1000, 1000)
    monkeypatch.setattr(access, "_count_seccomp_filters", {caller.pid: filters, os.getpid(): own_filters}.get)
    assert caller.is_sandboxed() is expected


def test_caller_and_mount_target_rules() -> None:
    assert rejection_reason(1000, {1000}, False, 0) == ""
    assert "not enabled" in rejection_reason(1001, {1000}, False, 0)
    assert "not enabled" in rejection_reason(0, {1000}, False, 0)
    assert "sandboxed" in rejection_reason(1000, {1000}, True, 0)
    assert "64 connections" in rejection_reason(1000, {1000}, False, MAX_CONNECTIONS_PER_USER)
    assert [path for path in ("/home/ada/env", "/srv/data", "/worker") if not is_allowed_target(path)] == []
    forbidden = (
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
        "/a]:/home/ada",
    )
    assert [path for path in forbidden if is_allowed_target(path)] == []


def test_has_submounts() -> None:
    table = "91 69 0:41 / / rw - ext4 /dev/vda rw\n92 91 0:42 / /home/ada\\040b/disk rw - ext4 /dev/vdb rw\n"
    assert [path for path in ("/", "/home", "/home/ada b") if not has_submounts(path, table)] == []
    assert [path for path in ("/home/ada", "/home/ada b/disk", "/srv") if has_submounts(path, table)] == []


def test_task_uid_ranges_do_not_overlap() -> None:
    users = [f"user{number}" for number in range(100)]
    ranges = [sorted({derive_task_uid(base, user) for user in users}) for base in install.TASK_UIDS]
    assert {len(uids) for uids in ranges} == {100}
    everyone = [uid for uids in ranges for uid in uids]
    assert everyone == sorted(everyone)
    assert everyone[-1] < 0x7FFE0000


def test_task_uids_are_distinct() -> None:
    task_uids = install.assign_task_uids({1000: DEFAULT_TASK_UID}, [1001, 1000, 1002])
    assert task_uids == {1000: DEFAULT_TASK_UID, 1001: DEFAULT_TASK_UID + 1, 1002: DEFAULT_TASK_UID + 2}
    with pytest.raises(MigrationError, match="enabled for 15 users"):
        install.assign_task_uids(task_uids, range(2000, 2020))


@pytest.mark.parametrize("tampering", ["", "data", "name", "key", "cluster", "no signature"])
def test_transfer_signature(tmp_path: Path, tampering: str) -> None:
    images, directory = tmp_path / "images", tmp_path / "directory"
    images.mkdir()
    directory.mkdir()
    secret, other = "ab" * 32, "cd" * 32
    with connected_streams(tmp_path) as (sender, receiver):
        cluster = "c-2" if tampering == "cluster" else "c-1"
        key = derive_transfer_key(other if tampering == "key" else secret, "01", cluster, "m-00000001")
        signer = SignedStream(sender, key)

        def send() -> None:
            signer.send(archive.IMAGE_CHUNK, b"core-1.img", 0, b"memory")
            if tampering in ("data", "name"):
                name, data = (b"core-2.img", b"memory") if tampering == "name" else (b"core-1.img", b"mine")
                sender.send(archive.IMAGE_CHUNK, name, 0, data)
            for part in ("in", "out", "offset"):
                signer.send(archive.DIRECTORY, part.encode(), 0o755)
            (sender if tampering == "no signature" else signer).send(archive.END)

        thread = threading.Thread(target=send)
        thread.start()
        images_fd = os.open(images, os.O_RDONLY)
        verifier = SignedStream(receiver, derive_transfer_key(secret, "01", "c-1", "m-00000001"))
        if tampering:
            with pytest.raises(MigrationError, match="invalid transfer signature"):
                archive.receive(verifier, images_fd, directory, 1 << 20)
        else:
            archive.receive(verifier, images_fd, directory, 1 << 20)
            assert (images / "core-1.img").read_bytes() == b"memory"
        os.close(images_fd)
        thread.join()


@pytest.mark.parametrize("tampering", ["", "altered", "omitted", "repeated", "reflected", "other stream"])
def test_post_copy_signature_chain(tampering: str) -> None:
    key, buffer = derive_transfer_key("ab" * 32, "01", "c-1", "m-00000001"), memoryview(bytearray(64))
    source, near, far, target = (RecordStream(end, HELPER_PEER) for _ in range(2) for end in socket.socketpair())
    source_stream, target_stream = SignedStream(source, key), SignedStream(target, key)
    if tampering == "other stream":
        source_stream.send(archive.DIRECTORY, b"home")
    outgoing, incoming = source_stream.chain(is_source=True), target_stream.chain(is_source=False)
    for data in (b"first", b"second"):
        outgoing.send(archive.MEMORY, data=data)
    if tampering == "other stream":
        near.receive(buffer)
    first, second = [(*near.receive(buffer)[:3], data) for data in (b"first", b"second")]
    forwarded = {"altered": [(*first[:3], b"other")], "omitted": [second], "repeated": [first, first]}
    end, receiver = (near, outgoing) if tampering == "reflected" else (far, incoming)
    for record in forwarded.get(tampering, [first, second]):
        end.send(*record)
    if tampering:
        with pytest.raises(MigrationError, match="invalid transfer signature"):
            [receiver.receive(buffer) for _ in range(2)]
    else:
        assert [bytes(receiver.receive(buffer)[3]) for _ in range(2)] == [b"first", b"second"]
    for stream in (source, near, far, target):
        stream.close()


@pytest.mark.parametrize("other", ["", "image", "cluster", "process", "key", "order", "signature", "no signature"])
def test_replay_verifies_stored_signature(other: str) -> None:
    secret, image, task_name = "ab" * 32, "0" * 16, "m-00000001"
    signature = RecordHmac(derive_snapshot_key(secret, image, "c-1", task_name))
    records = [(archive.IMAGE_CHUNK, name, 0, b"memory") for name in (b"pages-1.img", b"core-1.img")]
    for record in records:
        signature.update(*record)
    records.append((archive.END, b"", 0, signature.hash.digest()))
    if other == "order":
        records[:2] = reversed(records[:2])
    elif "signature" in other:
        records[2:] = [] if other == "no signature" else [(archive.END, b"", 0, bytes(32))]
    key = derive_snapshot_key(
        "cd" * 32 if other == "key" else secret,
        "1" * 16 if other == "image" else image,
        "c-2" if other == "cluster" else "c-1",
        "m-00000002" if other == "process" else task_name,
    )
    sent = []
    target = SimpleNamespace(speed=float("inf"), send=lambda kind, *_: sent.append(kind))
    if other:
        with pytest.raises(MigrationError, match=SIGNATURE_ERROR):
            replay(records, cast(RecordStream, target), "2" * 16, RecordHmac(key))
    else:
        replay(records, cast(RecordStream, target), "2" * 16, RecordHmac(key))
    assert (sent[-1] == archive.END) is not bool(other)


@pytest.mark.packaging
def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    unit = tmp_path / install.UNIT_NAME
    unit.write_text(install.render_unit(sys.executable))
    process = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False)
    assert install.UNIT_NAME not in process.stderr, process.stderr
