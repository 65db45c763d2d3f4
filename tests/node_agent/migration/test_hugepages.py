"""Tests of restoring huge pages after a migration."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.node_agent.migration.postcopy import hugepages
from computemesh.node_agent.platforms.linux.namespaces import collapse_huge_pages

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")

MB = 1 << 20
SCRIPT = f"""
import mmap, sys
memory = mmap.mmap(-1, {32 * MB}, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
memory.madvise(mmap.MADV_NOHUGEPAGE)
for offset in range(0, {16 * MB}, 4096):
    memory[offset] = 1
for offset in range({16 * MB}, {32 * MB}, 8192):
    memory[offset] = 1
if sys.argv[1] == "advised":
    memory.madvise(mmap.MADV_HUGEPAGE)
print("ready", flush=True)
sys.stdin.read()
print(sum(memory[offset] for offset in range(0, {32 * MB}, 4096)))
"""
AREA = """{} rw-p 00000000 00:00 0 {}
Size: 1 kB
AnonHugePages:  {} kB
ShmemPmdMapped: 0 kB
VmFlags: rd wr mr mw me ac {}
"""


@pytest.mark.parametrize(
    ("addresses", "huge_kib", "flags", "expected"),
    [
        ("200000-800000", 0, "hg sd", [0x200000, 0x400000, 0x600000]),
        ("200000-800000", 4096, "hg", [0x200000, 0x400000, 0x600000]),
        ("200000-800000", 6144, "hg", []),
        ("200000-800000", 0, "sd", []),
        ("201000-7ff000", 0, "hg", [0x400000]),
        ("201000-3ff000", 0, "hg", []),
    ],
)
def test_find_candidates(addresses: str, huge_kib: int, flags: str, expected: list[int]) -> None:
    others = AREA.format("1000-9000000", "[heap]", 0, "nh"), AREA.format("a000000-b000000", "/a file", 0, "")
    smaps = others[0] + AREA.format(addresses, "", huge_kib, flags) + others[1]
    assert list(hugepages.find_candidates(smaps, 2 * MB)) == expected


@pytest.mark.parametrize("advised", [True, False])
@pytest.mark.criu
def test_collapses_only_resident_ranges(advised: bool) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", SCRIPT, "advised" if advised else ""],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        require_collapse_support(process.pid)
        before = get_huge_bytes(process.pid), get_rss(process.pid)
        for _ in range(3):  # A busy kernel skips some pages at first.
            hugepages.restore(process.pid)
        collapsed = get_huge_bytes(process.pid) - before[0]
        # Some pages may never collapse, and the mapping may be unaligned.
        assert (8 * MB < collapsed <= 16 * MB) if advised else collapsed == 0
        assert get_rss(process.pid) - before[1] < MB
        assert process.communicate("")[0].split() == [str(4096 + 2048)]


def test_exited_process_is_ignored() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
    hugepages.restore(process.pid)


def require_collapse_support(process: int) -> None:
    """Skip the test if the kernel or the user cannot collapse another process's pages."""
    pidfd = os.pidfd_open(process)
    try:
        hugepages.HUGE_PAGE_SIZE_FILE.read_text()
        collapse_huge_pages(pidfd, 0, 0)
    except OSError as error:
        pytest.skip(str(error))
    finally:
        os.close(pidfd)


def get_huge_bytes(process: int) -> int:
    return _read_smaps_field(process, "AnonHugePages")


def get_rss(process: int) -> int:
    return _read_smaps_field(process, "Rss")


def _read_smaps_field(process: int, field: str) -> int:
    text = Path(f"/proc/{process}/smaps_rollup").read_text("ascii")
    return int(text.partition(f"{field}:")[2].split()[0]) << 10
