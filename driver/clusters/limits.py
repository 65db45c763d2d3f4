"""The memory and disk limit of the schedulers and builds on the driver's machine."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import psutil

from computemesh.sandbox import scratch
from computemesh.utils.formatting import format_size


def find_violations(sandboxes: Mapping[int, Path], limit: int) -> dict[int, str]:
    """Describe the excess of each sandbox whose resident memory or temporary files exceed `limit` bytes.

    `sandboxes` maps process groups to work directories. A sandbox keeps its processes in their group.
    """
    memory = Counter[int]()
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            if (group := os.getpgid(pid)) in sandboxes:
                memory[group] += psutil.Process(pid).memory_info().rss
    return {
        group: f"{format_size(used)} of {resource} in use, above its limit of {format_size(limit)} "
        "(clusters.scheduler-memory)"
        for group, work in sandboxes.items()
        for resource, used in (("disk space", sum(scratch.usage(work).values())), ("memory", memory[group]))
        if used > limit
    }
