"""Tests of compatibility checks, sandbox verification and the archive format. They need no CRIU."""

from __future__ import annotations

import os
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import dask
import pytest

from computemesh.node_agent.executors.process.channel import create_channel_files
from computemesh.node_agent.migration import MigrationError, self_test
from computemesh.node_agent.migration.compatibility import (
    CpuProfile,
    Manifest,
    OpenFile,
    find_blocker,
    find_cpu_mismatch,
    find_incompatibility,
    parse_cpuinfo,
    parse_sockets,
)
from computemesh.node_agent.migration.container.verify import (
    find_mount_violation,
    find_privilege_violation,
    parse_mountinfo,
)
from computemesh.node_agent.migration.criu import cuda
from computemesh.node_agent.migration.criu.cuda import CudaSupport
from computemesh.node_agent.migration.self_test import MigrationSupport
from computemesh.node_agent.migration.transfer import archive
from computemesh.node_agent.migration.transfer.stream import RecordStream, get_port, listen
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
from computemesh.security.certificates import Role
from tests.node_agent.fake_driver import Authority

MB = 1 << 20
AVAILABLE = Manifest(
    uid=0,
    architecture="x86_64",
    page_size=4096,
    cpu=CpuProfile("Intel avx", ("avx", "fma")),
    kernel=(6, 1),
    criu=(4, 2, 1),
    mounts={"/usr": False},
    packages={"numpy": "2.1"},
    files={"/usr/lib/libm.so.6": "aa"},
    memory=4000 * MB,
    disk=1000 * MB,
)
REQUIRED = replace(AVAILABLE, memory=100 * MB, disk=MB)


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({}, ""),
        ({"architecture": "aarch64"}, "architecture is x86_64"),
        ({"cpu": CpuProfile("Intel avx", ("avx",))}, "CPU lacks fma, which"),
        ({"cpu": CpuProfile("Intel avx", ("avx", "fma", "gfni"))}, ""),
        ({"cpu": CpuProfile("Intel avx avx512f", ("avx", "avx512f", "fma"))}, "register layout"),
        ({"kernel": (5, 15)}, r"kernel is older \(5.15\)"),
        ({"kernel": (6, 11)}, ""),
        ({"uid": 65519}, "user ID of tasks is 0 on the source, but 65519"),
        ({"criu": (4, 2, 0)}, r"CRIU is older \(4.2.0\)"),
        ({"mounts": {"/usr": True}}, "not mount /usr read-only"),
        ({"packages": {"numpy": "2.2"}}, "numpy is 2.1 on the source, but 2.2 on the target"),
        ({"packages": {}}, "numpy is 2.1 on the source, but missing on the target"),
        ({"files": {"/usr/lib/libm.so.6": "bb"}}, "libm.so.6 is different on the target"),
        ({"files": {}}, "libm.so.6 is missing on the target"),
        ({"memory": 300 * MB}, "needs 328 MiB"),
        ({"disk": 0}, "files take 1 MiB"),
        ({"seccomp_hash": "cc"}, "different seccomp filter"),
    ],
)
def test_incompatibility_reason(changed: dict[str, object], reason: str) -> None:
    result = find_incompatibility(REQUIRED, replace(AVAILABLE, **changed))  # type: ignore[arg-type]
    assert bool(result) == bool(reason)
    if reason:
        with pytest.raises(MigrationError, match=reason):
            raise MigrationError(result)


COMMON_FLAGS = "fpu sse2 avx avx2 fma bmi2 xsave xsavec"
OLDER, NEWER, ARM = (
    f"""processor\t: 0\nvendor_id\t: GenuineIntel\nmodel name\t: i5-8250U\nflags\t\t: {COMMON_FLAGS} vmx ept hwp\n""",
    f"""processor\t: 0\nvendor_id\t: GenuineIntel\nmodel name\t: i7-10510U\nflags\t\t: {COMMON_FLAGS} md_clear sgx\n""",
    "processor\t: 0\nFeatures\t: fp asimd sve\nCPU implementer\t: 0x41\nCPU architecture: 8\nCPU part\t: 0xd40\n",
)


def test_cpu_compatibility() -> None:
    older, newer, arm = map(parse_cpuinfo, (OLDER, NEWER, ARM))
    assert find_cpu_mismatch(older, newer) == find_cpu_mismatch(newer, older) == ""
    assert (arm.register_layout, arm.features) == ("0x41 0xd40", ("asimd", "fp", "sve"))
    assert "lacks asimd, fp, sve" in find_cpu_mismatch(arm, older)
    unknown = parse_cpuinfo(NEWER.replace("sgx", "apx"))
    assert "lacks apx" in find_cpu_mismatch(unknown, newer)
    assert "lacks avx, avx2, bmi2 and 5 more" in find_cpu_mismatch(newer, CpuProfile())
    assert "GenuineIntel avx xsave xsavec" in find_cpu_mismatch(newer, parse_cpuinfo(NEWER.replace("Intel", "AMD")))


TCP_TABLE = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11 1 0
   1: 0100007F:1F90 0205000A:01BB 01 00000000:00000000 00:00000000 00000000     0        0 12 1 0
"""


def test_open_file_blockers() -> None:
    result = parse_sockets(TCP_TABLE, "tcp")

    def blocker(*files: OpenFile) -> str:
        return find_blocker(files, CudaSupport())

    assert blocker(result["11"], OpenFile("/task/home/log"), OpenFile("/dev/null")) == ""
    assert blocker(result["12"]) == "the task has an open connection to 10.0.5.2:443"
    assert "io_uring" in blocker(OpenFile("anon_inode:[io_uring]"))
    assert "UDP" in blocker(OpenFile("socket:[7]", "udp", "07", "10.0.0.1:53"))
    assert "deleted file of 2048 MiB" in blocker(OpenFile("/task/tmp/x (deleted)", size=2 << 30))
    journals = {b"\1\1": "database home/a.db open, which needs journal_mode=wal", b"\2\2": ""}
    for versions, reason in journals.items():
        assert reason in blocker(OpenFile("/task/home/a.db", header=b"SQLite format 3\0\x10\0" + versions))


VERSION = """NVRM version: NVIDIA UNIX x86_64 Kernel Module  570.86.10  Sat Jan 18 02:52:39 UTC 2025
GCC version:  gcc version 12.3.0 (Ubuntu 12.3.0-1ubuntu1~22.04)
"""
OPEN_VERSION = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  580.95.05  Release Build  (dvs-builder)\n"
INFORMATION = """Model: \t\t NVIDIA H200
IRQ:   \t\t 137
GPU UUID: \t GPU-3c2b1e4a-0f6d-9b8a-7c5e-112233445566
"""
H200 = CudaSupport("570.86.10", ("NVIDIA H200",), has_tool=True, has_plugin=True)


def test_gpu_compatibility(tmp_path: Path) -> None:
    (tmp_path / "gpus" / "0000:18:00.0").mkdir(parents=True)
    (tmp_path / "gpus" / "0000:18:00.0" / "information").write_text(INFORMATION)
    (tmp_path / "version").write_text(VERSION)
    (tmp_path / "usr/lib/criu").mkdir(parents=True)
    (tmp_path / "usr/lib/criu/cuda_plugin.so").touch()
    assert replace(cuda.detect(str(tmp_path / "criu"), tmp_path), has_tool=True) == H200
    assert cuda.parse_driver_version(OPEN_VERSION) == "580.95.05"
    assert H200.summary == "GPU tasks can migrate using 1 × NVIDIA H200 with driver 570.86.10."
    device = OpenFile("/dev/nvidia0")
    assert find_blocker([device], H200) == ""
    for support, reason in (
        (replace(H200, driver="550.54.14"), "570 or later is required (found 550.54.14)"),
        (replace(H200, has_tool=False), "cuda-checkpoint is not installed"),
        (replace(H200, has_plugin=False), "CRIU's CUDA plugin"),
        (CudaSupport(), "only NVIDIA GPUs"),
    ):
        assert reason in find_blocker([device], support)
        assert str(support) == ""
    assert "only NVIDIA GPUs" in find_blocker([OpenFile("/dev/kfd")], H200)
    required = replace(REQUIRED, gpus=str(H200))
    assert find_incompatibility(required, replace(AVAILABLE, gpus=str(H200))) == ""
    two = str(replace(H200, models=2 * H200.models))
    assert find_incompatibility(required, replace(AVAILABLE, gpus=two)).endswith(
        "with 2 × NVIDIA H200 with driver 570.86.10"
    )
    assert find_incompatibility(required, AVAILABLE).endswith("with no GPU")
    assert cuda.parse_memory_usage("4711, 1024\n4712, 5\n17, [N/A]\n", [4711, 17]) == 1 << 30


def test_self_test_result_is_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes: list[MigrationSupport | str] = ["no sockets", MigrationSupport("4.2.1", 65519, 0.1, 0.1), "nested"]

    def probe(_sandbox: Sandbox) -> MigrationSupport:
        if isinstance(outcome := outcomes.pop(0), str):
            raise MigrationError(outcome)
        return outcome

    for name, replacement in {
        "_find_missing_prerequisite": str,
        "get_install_directory": lambda: tmp_path / "criu",
        "_probe": probe,
    }.items():
        monkeypatch.setattr(self_test, name, replacement)
    monkeypatch.setenv("COMPUTEMESH_MIGRATION_SERVICE", str(tmp_path))
    (tmp_path / "socket").touch()
    sandbox = Sandbox(Layer.SECCOMP, tmp_path, SandboxLimits(1, 1, 1, 1))
    for refresh, reason in ((False, "no sockets$"), (False, r"no sockets \(cached result"), (True, "")):
        if reason:
            with pytest.raises(MigrationError, match=reason):
                self_test.run(sandbox, refresh)
        else:
            assert self_test.run(sandbox, refresh) == self_test.run(sandbox)
    with (
        dask.config.set({"computemesh.agent.task-limits.read": ["/data"]}),
        pytest.raises(MigrationError, match=r"nested$"),
    ):
        self_test.run(sandbox)


def test_restore_gpu_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "cuda-checkpoint"
    program.write_text(
        '#!/bin/sh\ncase "$*" in "--get-state --pid 7") echo checkpointed;; "--get-state --pid 8") exit 1;; esac\n'
        f'echo "$*" >> {tmp_path}/calls\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    cuda.restore_state([7, 8])
    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls == ["--get-state --pid 7", "--action restore --pid 7", "--action unlock --pid 7"]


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
    ("old", "new", "violation"),
    [
        ("", "", ""),
        ("CapBnd:\t0000000000000000", "CapBnd:\t0000000000200000", "capabilities"),
        ("Uid:\t0\t0", "Uid:\t0\t1000", "the user 0"),
        ("Groups:\t", "Groups:\t27", "the supplementary groups 27"),
        ("NoNewPrivs:\t1", "NoNewPrivs:\t0", "no_new_privs disabled"),
    ],
)
def test_privilege_violations(old: str, new: str, violation: str) -> None:
    result = find_privilege_violation(STATUS.replace(old, new, 1), 0)
    assert result.startswith(violation)
    assert bool(result) == bool(violation)


def test_mount_violations() -> None:
    def line(target: str, options: str, kind: str) -> str:
        return f"91 69 0:41 /x {target} {options},nosuid,relatime - {kind} none rw"

    expected = {"/": False, "/usr": False, "/task": True}
    good = [
        line("/", "ro", "tmpfs"),
        line("/usr", "ro", "ext4"),
        line("/proc", "ro", "proc"),
        line("/task", "rw", "ext4"),
    ]
    assert find_mount_violation(parse_mountinfo("\n".join(good)), expected) == ""
    for bad, violation in (
        (line("/mnt", "ro", "ext4"), "ext4 at /mnt"),
        (line("/usr", "rw", "ext4"), "writable /usr"),
        (line("/proc", "rw", "proc"), "writable /proc"),
        (line("/proc", "ro", "ext4"), "ext4 at /proc"),
    ):
        assert violation in find_mount_violation(parse_mountinfo("\n".join([*good, bad])), expected)


@contextmanager
def connected_streams(directory: Path) -> Iterator[tuple[RecordStream, RecordStream]]:
    """Yield both ends of a TLS connection between two nodes."""
    authority, server = Authority(), listen()
    one, two = (authority.identity(directory / name, Role.NODE, name, "127.0.0.1:1") for name in ("one", "two"))
    accepted: list[RecordStream] = []
    context = two.server_context((Role.NODE,))
    acceptor = threading.Thread(
        target=lambda: accepted.append(RecordStream.handshake(server.accept()[0], context, server=True))
    )
    acceptor.start()
    first = RecordStream.connect(f"127.0.0.1:{get_port(server)}", one.client_context((Role.NODE,)))
    acceptor.join()
    server.close()
    yield first, accepted[0]
    first.close()
    accepted[0].close()


@pytest.mark.parametrize(
    ("kind", "name", "data"),
    [
        (archive.DIRECTORY, b"../outside", b""),
        (archive.DIRECTORY, b"/outside", b""),
        (archive.IMAGE_CHUNK, b"../pages-1.img", b"x"),
        (archive.IMAGE_CHUNK, b"pid", b"x"),
        (b"?", b"home/x", b""),
        (archive.LINK, b"home", b"/etc"),
        (archive.FILE_CHUNK, b"", bytes(2 * MB)),
        (archive.COMPRESSED_CHUNK, b"pages-1.img", zlib.compress(bytes(5 * MB))),
        (archive.COMPRESSED_CHUNK, b"pages-1.img", b"no zlib"),
    ],
)
def test_archive_rejects_invalid_records(tmp_path: Path, kind: bytes, name: bytes, data: bytes) -> None:
    directory, images = tmp_path / "directory", tmp_path / "images"
    directory.mkdir()
    images.mkdir()
    with connected_streams(tmp_path) as (sender, receiver):
        thread = threading.Thread(target=lambda: (sender.send(kind, name, 0o755, data), sender.send(archive.END)))
        thread.start()
        descriptor = os.open(images, os.O_RDONLY)
        with pytest.raises(MigrationError):
            archive.receive(receiver, descriptor, directory, MB)
        os.close(descriptor)
        thread.join()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["directory", "images", "one", "two"]


def test_archive_rejects_nested_symlinks(tmp_path: Path) -> None:
    directory, images, outside = (tmp_path / name for name in ("directory", "images", "outside"))
    for path in (directory, images, outside):
        path.mkdir()
    records = (
        (archive.DIRECTORY, b"home", 0o755, b""),
        (archive.LINK, b"home/away", 0, bytes(outside)),
        (archive.LINK, b"home/away/ld.so.preload", 0, b"anything"),
        (archive.END, b"", 0, b""),
    )
    with connected_streams(tmp_path) as (sender, receiver):
        thread = threading.Thread(target=lambda: [sender.send(*record) for record in records])
        thread.start()
        descriptor = os.open(images, os.O_RDONLY)
        with pytest.raises(MigrationError):
            archive.receive(receiver, descriptor, directory, MB)
        os.close(descriptor)
        thread.join()
    assert not list(outside.iterdir())


def test_slow_connection_compresses(tmp_path: Path) -> None:
    source, target, directory = (tmp_path / name for name in ("source", "target", "directory"))
    for path in (source, target, directory):
        path.mkdir()
    create_channel_files(directory)
    random = Random(1)
    pages = b"".join(random.randbytes(MB) if number % 8 == 7 else bytes(MB) for number in range(64))
    (source / "pages-1.img").write_bytes(pages)
    written = threading.Event()
    written.set()
    with connected_streams(tmp_path) as (sender, receiver):
        sender.get_rate_limit = lambda: 8 * 40e6

        def send() -> None:
            images_fd = os.open(source, os.O_RDONLY)
            archive.send_images(sender, images_fd, written)
            os.close(images_fd)
            archive.send_directory(sender, directory)

        thread = threading.Thread(target=send)
        thread.start()
        descriptor = os.open(target, os.O_RDONLY)
        (tmp_path / "arrived").mkdir()
        archive.receive(receiver, descriptor, tmp_path / "arrived", MB)
        os.close(descriptor)
        thread.join()
    assert (target / "pages-1.img").read_bytes() == pages
    assert sender.bytes_sent < 40 * MB, "compression starts once the speed is known"


def test_directory_round_trip(tmp_path: Path) -> None:
    source, target, images = (tmp_path / name for name in ("source", "target", "images"))
    for directory in (source, target, images):
        directory.mkdir()
    create_channel_files(source)
    home = source / "home"
    (home / "file").write_bytes(b"x" * 10)
    (home / "file").chmod(0o640)
    os.utime(home / "file", ns=(0, 1_000_000_007))
    (home / "link").symlink_to("/etc/passwd")
    with (home / "sparse").open("wb") as sparse:
        sparse.truncate(1 << 30)
        sparse.seek(1 << 29)
        sparse.write(b"middle")
    os.mkfifo(home / "pipe")
    with connected_streams(tmp_path) as (sender, receiver):
        thread = threading.Thread(target=archive.send_directory, args=(sender, source))
        thread.start()
        descriptor = os.open(images, os.O_RDONLY)
        archive.receive(receiver, descriptor, target, MB)
        os.close(descriptor)
        thread.join()
    for path in sorted(source.rglob("*")):
        original, copy = path.lstat(), (target / path.relative_to(source)).lstat()
        assert (original.st_mode, original.st_size) == (copy.st_mode, copy.st_size) or path.is_dir()
    assert (target / "home" / "link").readlink() == Path("/etc/passwd")
    assert (target / "home" / "file").stat().st_mtime_ns == 1_000_000_007
    moved = target / "home" / "sparse"
    assert moved.stat().st_blocks * 512 < MB
    with moved.open("rb") as sparse:
        sparse.seek(1 << 29)
        assert sparse.read(6) == b"middle"
