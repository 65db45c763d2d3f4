"""Restore the transparent huge pages of a migrated process.

Memory arrives in base pages, and the kernel takes hours to collapse them. Huge pages speed up memory access and halve
the downtime of the next migration.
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
from computemesh.utils.errors import log_and_suppress

HUGE_PAGE_SIZE_FILE = Path("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
PAGE_PRESENT = 1 << 63
"""The highest bit of a page's 8-byte entry in ``/proc/PID/pagemap``."""
SMAPS_AREA = re.compile(
    r"^([0-9a-f]+)-([0-9a-f]+) .*?^AnonHugePages: +(\d+) kB$.*?^VmFlags:(.*?)$", re.MULTILINE | re.DOTALL
)
SKIPPABLE_ERRORS = (errno.EAGAIN, errno.EBUSY, errno.EINVAL)
"""Errors that affect only one huge page."""
POLL_INTERVAL = 0.2


def find_candidates(smaps: str, size: int) -> Iterator[int]:
    """Yield the aligned addresses in MADV_HUGEPAGE mappings that are not fully backed by pages of `size` bytes."""
    for start, end, huge_kib, flags in SMAPS_AREA.findall(smaps):
        addresses = range((int(start, 16) + size - 1) // size * size, int(end, 16) - size + 1, size)
        if "hg" in flags.split() and int(huge_kib) << 10 < len(addresses) * size:
            yield from addresses


def restore(pid: int) -> None:
    """Collapse the pages of a process tree, pausing while it is suspended.

    Only fully resident ranges are collapsed, so memory usage does not grow.
    """
    with log_and_suppress(OSError):  # Huge pages are only an optimization.
        size = int(HUGE_PAGE_SIZE_FILE.read_text("ascii"))
        for member in processes.walk_tree(pid):
            _collapse(member, size)


def _collapse(pid: int, size: int) -> None:
    pidfd = os.pidfd_open(pid)
    try:
        with Path(f"/proc/{pid}/pagemap").open("rb", buffering=0) as pagemap:
            for address in find_candidates(Path(f"/proc/{pid}/smaps").read_text("utf-8", "replace"), size):
                while processes.get_process_state(pid) in processes.STOPPED_STATES:
                    time.sleep(POLL_INTERVAL)
                pagemap.seek(address // PAGE_SIZE * 8)
                entries = memoryview(pagemap.read(size // PAGE_SIZE * 8)).cast("Q")
                if entries and min(entries) >= PAGE_PRESENT:  # All pages are resident.
                    try:
                        collapse_huge_pages(pidfd, address, size)
                    except OSError as error:
                        if error.errno not in SKIPPABLE_ERRORS:
                            raise
    finally:
        os.close(pidfd)
