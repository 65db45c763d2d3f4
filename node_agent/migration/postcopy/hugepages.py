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

from computemesh.node_agent.migration.criu.image_format import PAGE_SIZE
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.linux.namespaces import collapse_huge_pages
from computemesh.node_agent.platforms.processes import walk_tree

HUGE_PAGE_SIZE_FILE = Path("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
PAGE_PRESENT = 1 << 63
"""What a small page's number in `pagemap` is at least, if there is one."""
SMAPS_AREA = re.compile(
    r"^([0-9a-f]+)-([0-9a-f]+) .*?^AnonHugePages: +(\d+) kB$.*?^VmFlags:(.*?)$", re.MULTILINE | re.DOTALL
)
SKIPPABLE_ERRORS = (errno.EAGAIN, errno.EBUSY, errno.EINVAL)
"""Of the kernel's answers: this one cannot be, others may."""
POLL_INTERVAL = 0.2


def find_candidates(smaps: str, size: int) -> Iterator[int]:
    """Yield the addresses at which a process wants a page of `size` bytes, but for areas that have all of theirs."""
    for start, end, huge_kib, flags in SMAPS_AREA.findall(smaps):
        addresses = range(-(-int(start, 16) // size) * size, int(end, 16) - size + 1, size)
        if "hg" in flags.split() and int(huge_kib) << 10 < len(addresses) * size:
            yield from addresses


def restore(pid: int) -> None:
    """Join the small pages of a process and all below it, one after the other; while it stands still it has peace.

    Only where every small one is there: it is not to need more memory than before.
    """
    try:
        size = int(HUGE_PAGE_SIZE_FILE.read_text("ascii"))
        for member in walk_tree(pid):
            _collapse(member, size)
    except OSError:  # it has ended, there is no more memory, or this system cannot; it does without
        return


def _collapse(pid: int, size: int) -> None:
    pidfd = os.pidfd_open(pid)
    try:
        with Path(f"/proc/{pid}/pagemap").open("rb", buffering=0) as pagemap:
            for address in find_candidates(Path(f"/proc/{pid}/smaps").read_text("utf-8", "replace"), size):
                while processes.get_process_state(pid) in processes.STOPPED_STATES:
                    time.sleep(POLL_INTERVAL)
                pagemap.seek(address // PAGE_SIZE * 8)
                entries = memoryview(pagemap.read(size // PAGE_SIZE * 8)).cast("Q")
                if entries and min(entries) >= PAGE_PRESENT:
                    try:
                        collapse_huge_pages(pidfd, address, size)
                    except OSError as error:
                        if error.errno not in SKIPPABLE_ERRORS:
                            raise
    finally:
        os.close(pidfd)
