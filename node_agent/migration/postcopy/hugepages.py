"""Gives processes that came from elsewhere the large pages again that they had asked for.

Their memory arrives in small ones, and the kernel by itself takes hours to join them. In large ones a process finds its
memory quicker, and stands still for half as long when it moves again.
"""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

from computemesh.node_agent.migration.criu.image_format import PAGE
from computemesh.node_agent.platforms import processes as reins
from computemesh.node_agent.platforms.linux.namespaces import collapse_huge_pages
from computemesh.node_agent.platforms.processes import walk_tree

SIZE = Path("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
THERE = 1 << 63
"""What a small page's number in `pagemap` is at least, if there is one."""
AREA = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) .*?^AnonHugePages: +(\d+) kB$.*?^VmFlags:(.*?)$", re.MULTILINE | re.DOTALL)
LEAVE_OUT = (errno.EAGAIN, errno.EBUSY, errno.EINVAL)
"""Of the kernel's answers: this one cannot be, others may."""
PAUSE_SECONDS = 0.2


def places(smaps: str, size: int) -> Iterator[int]:
    """Yield the addresses at which a process wants a page of `size` bytes, but for areas that have all of theirs."""
    for start, end, large, flags in AREA.findall(smaps):
        found = range(-(-int(start, 16) // size) * size, int(end, 16) - size + 1, size)
        if "hg" in flags.split() and int(large) << 10 < len(found) * size:
            yield from found


def give_back(process: int) -> None:
    """Join the small pages of a process and all below it, one after the other; while it stands still it has peace.

    Only where every small one is there: it is not to need more memory than before.
    """
    try:
        size = int(SIZE.read_text("ascii"))
        for each in walk_tree(process):
            _join(each, size)
    except OSError:  # it has ended, there is no more memory, or this system cannot; it does without
        return


def _join(process: int, size: int) -> None:
    number = os.pidfd_open(process)
    try:
        with Path(f"/proc/{process}/pagemap").open("rb", buffering=0) as pages:
            for place in places(Path(f"/proc/{process}/smaps").read_text("utf-8", "replace"), size):
                while reins.get_process_state(process) in reins.STOPPED_STATES:
                    time.sleep(PAUSE_SECONDS)
                pages.seek(place // PAGE * 8)
                small = memoryview(pages.read(size // PAGE * 8)).cast("Q")
                if small and min(small) >= THERE:
                    try:
                        collapse_huge_pages(number, place, size)
                    except OSError as error:
                        if error.errno not in LEAVE_OUT:
                            raise
    finally:
        os.close(number)
