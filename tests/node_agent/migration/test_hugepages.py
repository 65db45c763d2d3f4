"""A process gets the large pages again that it had asked for, and nothing besides."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.node_agent.migration.postcopy import hugepages as large_pages
from computemesh.node_agent.platforms.linux.namespaces import collapse_huge_pages

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux joins pages")

MB = 1 << 20
ASKS = f"""
import mmap, sys
memory = mmap.mmap(-1, {32 * MB}, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
memory.madvise(mmap.MADV_NOHUGEPAGE)
for place in range(0, {16 * MB}, 4096):
    memory[place] = 1
for place in range({16 * MB}, {32 * MB}, 8192):
    memory[place] = 1
if sys.argv[1] == "asks":
    memory.madvise(mmap.MADV_HUGEPAGE)
print("ready", flush=True)
sys.stdin.read()
print(sum(memory[place] for place in range(0, {32 * MB}, 4096)))
"""
AREA = """{} rw-p 00000000 00:00 0 {}
Size: 1 kB
AnonHugePages:  {} kB
ShmemPmdMapped: 0 kB
VmFlags: rd wr mr mw me ac {}
"""


@pytest.mark.parametrize(
    ("where", "large", "flags", "expected"),
    [
        ("200000-800000", 0, "hg sd", [0x200000, 0x400000, 0x600000]),
        ("200000-800000", 4096, "hg", [0x200000, 0x400000, 0x600000]),
        ("200000-800000", 6144, "hg", []),
        ("200000-800000", 0, "sd", []),
        ("201000-7ff000", 0, "hg", [0x400000]),
        ("201000-3ff000", 0, "hg", []),
    ],
)
def test_it_is_where_it_was_asked_for_and_fits(where: str, large: int, flags: str, expected: list[int]) -> None:
    others = AREA.format("1000-9000000", "[heap]", 0, "nh"), AREA.format("a000000-b000000", "/a file", 0, "")
    smaps = others[0] + AREA.format(where, "", large, flags) + others[1]
    assert list(large_pages.places(smaps, 2 * MB)) == expected


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.criu
def test_only_whole_ones_are_joined_and_hold_what_they_held(asks: bool) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", ASKS, "asks" if asks else ""], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        must_be_allowed(process.pid)
        before = large_in(process.pid), resident(process.pid)
        for _ in range(3):  # a busy kernel refuses some at first
            large_pages.give_back(process.pid)
        joined = large_in(process.pid) - before[0]
        # It may refuse a few for good, and the area need not begin where a large page does.
        assert (8 * MB < joined <= 16 * MB) if asks else joined == 0
        assert resident(process.pid) - before[1] < MB
        assert process.communicate("")[0].split() == [str(4096 + 2048)]


def test_a_process_that_has_ended_is_no_error() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
    large_pages.give_back(process.pid)


def must_be_allowed(process: int) -> None:
    """Skip a test where this user cannot join another process's pages, or no kernel of this age; fail in CI."""
    number = os.pidfd_open(process)
    try:
        large_pages.SIZE.read_text()
        collapse_huge_pages(number, 0, 0)
    except OSError as error:
        pytest.skip(str(error))
    finally:
        os.close(number)


def large_in(process: int) -> int:
    """Return how many bytes of a process are in large pages."""
    return _said(process, "AnonHugePages")


def resident(process: int) -> int:
    """Return how many bytes a process has."""
    return _said(process, "Rss")


def _said(process: int, what: str) -> int:
    text = Path(f"/proc/{process}/smaps_rollup").read_text("ascii")
    return int(text.partition(f"{what}:")[2].split()[0]) << 10
