"""What keeps a task from moving, and what of another machine's is not let in; without any process."""

from __future__ import annotations

import os
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from computemesh.node_agent.executors.process.channel import create_channel_files
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration import self_test as proving
from computemesh.node_agent.migration.compatibility import (
    Manifest,
    Opened,
    Processor,
    connections_in,
    processor_in,
    unfit,
    what_holds,
    why_not,
)
from computemesh.node_agent.migration.container.verify import mounts_in, strange_mounts, strange_rights
from computemesh.node_agent.migration.criu import cuda as graphics
from computemesh.node_agent.migration.criu.cuda import Graphics
from computemesh.node_agent.migration.self_test import Ability
from computemesh.node_agent.migration.transfer import archive as baggage
from computemesh.node_agent.migration.transfer.stream import Wire, listen, port_of
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
from computemesh.security.certificates import Role
from tests.node_agent.fake_driver import Authority

MB = 1 << 20
HERE = Manifest(
    user=0, machine="x86_64", page=4096, cpu=Processor("Intel avx", ("avx", "fma")), kernel=(6, 1), criu=(4, 2, 1),
    seen={"/usr": False}, packages={"numpy": "2.1"},
    files={"/usr/lib/libm.so.6": "aa"}, memory=4000 * MB, disk=1000 * MB,
)  # fmt: skip
WANTED = replace(HERE, memory=100 * MB, disk=MB)


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({}, ""),
        ({"machine": "aarch64"}, "CPU of kind x86_64"),
        ({"cpu": Processor("Intel avx", ("avx",))}, "CPU lacks fma, which"),
        ({"cpu": Processor("Intel avx", ("avx", "fma", "gfni"))}, ""),
        ({"cpu": Processor("Intel avx avx512f", ("avx", "avx512f", "fma"))}, "registers in another way"),
        ({"kernel": (5, 15)}, r"kernel is older \(5.15\)"),
        ({"kernel": (6, 11)}, ""),
        ({"user": 65519}, "run as user 0 and here as 65519"),
        ({"criu": (4, 2, 0)}, r"older here \(4.2.0\)"),
        ({"seen": {"/usr": True}}, "see /usr"),
        ({"packages": {"numpy": "2.2"}}, "numpy is 2.2 here, and 2.1 there"),
        ({"packages": {}}, "numpy is missing here"),
        ({"files": {"/usr/lib/libm.so.6": "bb"}}, "libm.so.6 is another here"),
        ({"files": {}}, "libm.so.6 is missing here"),
        ({"memory": 300 * MB}, "needs 328 MB"),
        ({"disk": 0}, "files take 1 MB"),
        ({"refused": "cc"}, "other system calls"),
    ],
)
def test_why_a_machine_cannot_take_a_task_is_named(changed: dict[str, object], why: str) -> None:
    found = why_not(WANTED, replace(HERE, **changed))  # type: ignore[arg-type]
    assert bool(found) == bool(why)
    if why:
        with pytest.raises(MigrationError, match=why):
            raise MigrationError(found)


SAME = "fpu sse2 avx avx2 fma bmi2 xsave xsavec"
OLDER, NEWER, ARM = (
    f"""processor\t: 0\nvendor_id\t: GenuineIntel\nmodel name\t: i5-8250U\nflags\t\t: {SAME} vmx ept hwp\n""",
    f"""processor\t: 0\nvendor_id\t: GenuineIntel\nmodel name\t: i7-10510U\nflags\t\t: {SAME} md_clear sgx\n""",
    "processor\t: 0\nFeatures\t: fp asimd sve\nCPU implementer\t: 0x41\nCPU architecture: 8\nCPU part\t: 0xd40\n",
)


def test_tasks_move_between_cpus_of_different_models_that_have_the_same_instructions() -> None:
    older, newer, arm = map(processor_in, (OLDER, NEWER, ARM))
    assert unfit(older, newer) == unfit(newer, older) == ""
    assert (arm.kind, arm.can) == ("0x41 0xd40", ("asimd", "fp", "sve"))
    assert "lacks asimd, fp, sve" in unfit(arm, older)
    unknown = processor_in(NEWER.replace("sgx", "apx"))
    assert "lacks apx" in unfit(unknown, newer)
    assert "lacks avx, avx2, bmi2 and 5 more" in unfit(newer, Processor())
    assert "GenuineIntel avx xsave xsavec" in unfit(newer, processor_in(NEWER.replace("Intel", "AMD")))


TABLE = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11 1 0
   1: 0100007F:1F90 0205000A:01BB 01 00000000:00000000 00:00000000 00000000     0        0 12 1 0
"""


def test_what_keeps_a_task_where_it_is_is_named() -> None:
    found = connections_in(TABLE, "tcp")

    def holds(*opened: Opened) -> str:
        return what_holds(opened, Graphics())

    assert holds(found["11"], Opened("/task/home/log"), Opened("/dev/null")) == ""
    assert holds(found["12"]) == "it has an open connection to 10.0.5.2:443"
    assert "io_uring" in holds(Opened("anon_inode:[io_uring]"))
    assert "UDP" in holds(Opened("socket:[7]", "udp", "07", "10.0.0.1:53"))
    assert "deleted file of 2048 MB" in holds(Opened("/task/tmp/x (deleted)", size=2 << 30))
    journals = {b"\1\1": "database home/a.db open, which needs journal_mode=wal", b"\2\2": ""}
    for versions, why in journals.items():
        assert why in holds(Opened("/task/home/a.db", begins=b"SQLite format 3\0\x10\0" + versions))


VERSION = """NVRM version: NVIDIA UNIX x86_64 Kernel Module  570.86.10  Sat Jan 18 02:52:39 UTC 2025
GCC version:  gcc version 12.3.0 (Ubuntu 12.3.0-1ubuntu1~22.04)
"""
OPEN_VERSION = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  580.95.05  Release Build  (dvs-builder)\n"
INFORMATION = """Model: \t\t NVIDIA H200
IRQ:   \t\t 137
GPU UUID: \t GPU-3c2b1e4a-0f6d-9b8a-7c5e-112233445566
"""
H200 = Graphics("570.86.10", ("NVIDIA H200",), program=True, plugin=True)


def test_a_task_that_uses_a_gpu_moves_where_both_machines_can_and_have_the_same(tmp_path: Path) -> None:
    (tmp_path / "gpus" / "0000:18:00.0").mkdir(parents=True)
    (tmp_path / "gpus" / "0000:18:00.0" / "information").write_text(INFORMATION)
    (tmp_path / "version").write_text(VERSION)
    (tmp_path / "usr/lib/criu").mkdir(parents=True)
    (tmp_path / "usr/lib/criu/cuda_plugin.so").touch()
    assert replace(graphics.look(str(tmp_path / "criu"), tmp_path), program=True) == H200
    assert graphics.driver_in(OPEN_VERSION) == "580.95.05"
    assert H200.about == "So can those that use 1 × NVIDIA H200 with driver 570.86.10."
    card = Opened("/dev/nvidia0")
    assert what_holds([card], H200) == ""
    for lacking, why in (
        (replace(H200, driver="550.54.14"), "from version 570 on, and this is 550.54.14"),
        (replace(H200, program=False), "cuda-checkpoint is not installed"),
        (replace(H200, plugin=False), "CRIU's plugin for GPUs"),
        (Graphics(), "none of NVIDIA's"),
    ):
        assert why in what_holds([card], lacking)
        assert str(lacking) == ""
    assert "none of NVIDIA's" in what_holds([Opened("/dev/kfd")], H200)
    wanted = replace(WANTED, graphics=str(H200))
    assert why_not(wanted, replace(HERE, graphics=str(H200))) == ""
    two = str(replace(H200, models=2 * H200.models))
    assert why_not(wanted, replace(HERE, graphics=two)).endswith("with 2 × NVIDIA H200 with driver 570.86.10")
    assert why_not(wanted, HERE).endswith("with no GPU")
    assert graphics.memory_in("4711, 1024\n4712, 5\n17, [N/A]\n", [4711, 17]) == 1 << 30


def test_how_a_trial_went_is_remembered_until_somebody_asks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trials: list[Ability | str] = ["no sockets", Ability("4.2.1", 65519, 0.1, 0.1), "not reached"]

    def tried(_sandbox: Sandbox) -> Ability:
        if isinstance(went := trials.pop(0), str):
            raise MigrationError(went)
        return went

    for name, instead in {"_hopeless": str, "place": lambda: tmp_path / "criu", "_tried": tried}.items():
        monkeypatch.setattr(proving, name, instead)
    monkeypatch.setenv("COMPUTEMESH_MIGRATION_SERVICE", str(tmp_path))
    (tmp_path / "socket").touch()
    sandbox = Sandbox(Layer.SECCOMP, tmp_path, SandboxLimits(1, 1, 1, 1))
    for anew, why in ((False, "no sockets$"), (False, r"no sockets \(found earlier"), (True, "")):
        if why:
            with pytest.raises(MigrationError, match=why):
                proving.find(sandbox, anew)
        else:
            assert proving.find(sandbox, anew) == proving.find(sandbox)


def test_a_task_that_stays_after_all_gets_back_what_it_had_on_its_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "cuda-checkpoint"
    program.write_text(
        '#!/bin/sh\ncase "$*" in "--get-state --pid 7") echo checkpointed;; "--get-state --pid 8") exit 1;; esac\n'
        f'echo "$*" >> {tmp_path}/asked\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    graphics.give_back([7, 8])
    asked = (tmp_path / "asked").read_text().splitlines()
    assert asked == ["--get-state --pid 7", "--action restore --pid 7", "--action unlock --pid 7"]


STATUS = """Uid:\t0\t0\t0\t0
Gid:\t0\t0\t0\t0
Groups:\t
CapInh:\t0000000000000000
CapPrm:\t0000000000000000
CapEff:\t0000000000000000
CapBnd:\t0000000000000000
CapAmb:\t0000000000000000
NoNewPrivs:\t1
"""


@pytest.mark.parametrize(
    ("old", "new", "strange"),
    [
        ("", "", ""),
        ("CapBnd:\t0000000000000000", "CapBnd:\t0000000000200000", "capabilities"),
        ("Uid:\t0\t0", "Uid:\t0\t1000", "the user 0"),
        ("Groups:\t", "Groups:\t27", "the supplementary groups 27"),
        ("NoNewPrivs:\t1", "NoNewPrivs:\t0", "a way to new rights"),
    ],
)
def test_processes_with_more_rights_than_a_capsules_are_not_let_run(old: str, new: str, strange: str) -> None:
    found = strange_rights(STATUS.replace(old, new, 1), 0)
    assert found.startswith(strange)
    assert bool(found) == bool(strange)


def test_a_mount_that_no_capsule_has_is_found() -> None:
    def line(target: str, options: str, kind: str) -> str:
        return f"91 69 0:41 /x {target} {options},nosuid,relatime - {kind} none rw"

    expected = {"/": False, "/usr": False, "/task": True}
    good = [
        line("/", "ro", "tmpfs"),
        line("/usr", "ro", "ext4"),
        line("/proc", "ro", "proc"),
        line("/task", "rw", "ext4"),
    ]
    assert strange_mounts(mounts_in("\n".join(good)), expected) == ""
    for bad, word in (
        (line("/mnt", "ro", "ext4"), "ext4 at /mnt"),
        (line("/usr", "rw", "ext4"), "writable /usr"),
        (line("/proc", "rw", "proc"), "writable /proc"),
        (line("/proc", "ro", "ext4"), "ext4 at /proc"),
    ):
        assert word in strange_mounts(mounts_in("\n".join([*good, bad])), expected)


@contextmanager
def wires(folder: Path) -> Iterator[tuple[Wire, Wire]]:
    """Connect two agents."""
    authority, server = Authority(), listen()
    one, two = (authority.identity(folder / name, Role.NODE, name, "127.0.0.1:1") for name in ("one", "two"))
    made: list[Wire] = []
    context = two.server_context((Role.NODE,))
    answering = threading.Thread(target=lambda: made.append(Wire.over(server.accept()[0], context, server=True)))
    answering.start()
    first = Wire.to(f"127.0.0.1:{port_of(server)}", one.client_context((Role.NODE,)))
    answering.join()
    server.close()
    yield first, made[0]
    first.close()
    made[0].close()


@pytest.mark.parametrize(
    ("kind", "name", "data"),
    [
        (baggage.FOLDER, b"../outside", b""),
        (baggage.FOLDER, b"/outside", b""),
        (baggage.IMAGE_PIECE, b"../pages-1.img", b"x"),
        (baggage.IMAGE_PIECE, b"pid", b"x"),
        (b"?", b"home/x", b""),
        (baggage.LINK, b"home", b"/etc"),
        (baggage.FILE_PIECE, b"", bytes(2 * MB)),
        (baggage.PACKED_PIECE, b"pages-1.img", zlib.compress(bytes(5 * MB))),
        (baggage.PACKED_PIECE, b"pages-1.img", b"no zlib"),
    ],
)
def test_what_another_agent_sends_leads_nowhere_else(tmp_path: Path, kind: bytes, name: bytes, data: bytes) -> None:
    folder, images = tmp_path / "folder", tmp_path / "images"
    folder.mkdir()
    images.mkdir()
    with wires(tmp_path) as (sender, receiver):
        sending = threading.Thread(target=lambda: (sender.send(kind, name, 0o755, data), sender.send(baggage.END)))
        sending.start()
        descriptor = os.open(images, os.O_RDONLY)
        with pytest.raises(MigrationError):
            baggage.receive(receiver, descriptor, folder, MB)
        os.close(descriptor)
        sending.join()
    assert sorted(each.name for each in tmp_path.iterdir()) == ["folder", "images", "one", "two"]


def test_no_link_is_made_through_another(tmp_path: Path) -> None:
    folder, images, outside = (tmp_path / name for name in ("folder", "images", "outside"))
    for each in (folder, images, outside):
        each.mkdir()
    records = (
        (baggage.FOLDER, b"home", 0o755, b""),
        (baggage.LINK, b"home/away", 0, bytes(outside)),
        (baggage.LINK, b"home/away/ld.so.preload", 0, b"anything"),
        (baggage.END, b"", 0, b""),
    )
    with wires(tmp_path) as (sender, receiver):
        sending = threading.Thread(target=lambda: [sender.send(*record) for record in records])
        sending.start()
        descriptor = os.open(images, os.O_RDONLY)
        with pytest.raises(MigrationError):
            baggage.receive(receiver, descriptor, folder, MB)
        os.close(descriptor)
        sending.join()
    assert not list(outside.iterdir())


def test_memory_is_compressed_for_a_slow_way_and_arrives_as_it_was(tmp_path: Path) -> None:
    source, target, folder = (tmp_path / name for name in ("source", "target", "folder"))
    for each in (source, target, folder):
        each.mkdir()
    create_channel_files(folder)
    random = Random(1)
    pages = b"".join(random.randbytes(MB) if number % 8 == 7 else bytes(MB) for number in range(64))
    (source / "pages-1.img").write_bytes(pages)
    written = threading.Event()
    written.set()
    with wires(tmp_path) as (sender, receiver):
        sender.rate = lambda: 8 * 40e6

        def send() -> None:
            one = os.open(source, os.O_RDONLY)
            baggage.send_images(sender, one, written)
            os.close(one)
            baggage.send_folder(sender, folder)

        sending = threading.Thread(target=send)
        sending.start()
        descriptor = os.open(target, os.O_RDONLY)
        (tmp_path / "arrived").mkdir()
        baggage.receive(receiver, descriptor, tmp_path / "arrived", MB)
        os.close(descriptor)
        sending.join()
    assert (target / "pages-1.img").read_bytes() == pages
    assert sender.sent < 40 * MB, "the first are sent as they are, until the way is known to be slow"


def test_a_folder_arrives_as_it_left(tmp_path: Path) -> None:
    source, target, images = (tmp_path / name for name in ("source", "target", "images"))
    for folder in (source, target, images):
        folder.mkdir()
    create_channel_files(source)
    home = source / "home"
    (home / "kept").write_bytes(b"x" * 10)
    (home / "kept").chmod(0o640)
    os.utime(home / "kept", ns=(0, 1_000_000_007))
    (home / "link").symlink_to("/etc/passwd")
    with (home / "sparse").open("wb") as sparse:
        sparse.truncate(1 << 30)
        sparse.seek(1 << 29)
        sparse.write(b"middle")
    os.mkfifo(home / "pipe")
    with wires(tmp_path) as (sender, receiver):
        sending = threading.Thread(target=baggage.send_folder, args=(sender, source))
        sending.start()
        descriptor = os.open(images, os.O_RDONLY)
        baggage.receive(receiver, descriptor, target, MB)
        os.close(descriptor)
        sending.join()
    for one in sorted(source.rglob("*")):
        other = target / one.relative_to(source)
        assert (one.lstat().st_mode, one.lstat().st_size) == (
            other.lstat().st_mode,
            other.lstat().st_size,
        ) or one.is_dir()
    assert (target / "home" / "link").readlink() == Path("/etc/passwd")
    assert (target / "home" / "kept").stat().st_mtime_ns == 1_000_000_007
    moved = target / "home" / "sparse"
    assert moved.stat().st_blocks * 512 < MB
    with moved.open("rb") as sparse:
        sparse.seek(1 << 29)
        assert sparse.read(6) == b"middle"
