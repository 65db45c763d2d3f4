"""The state of the thread that is waiting for a FUSE request, from proc(5)."""

from __future__ import annotations

import os
import re
import signal
import stat
from contextlib import suppress
from pathlib import Path

_PF_EXITING = 0x4
_FLAGS_FIELD, _EXIT_CODE_FIELD = 6, 49  # In /proc/PID/stat, counted from the field behind the command name.


def is_interrupted(thread: int) -> bool:
    """Return whether a thread has a pending SIGINT or SIGKILL. Neither takes effect until the request is answered."""
    with suppress(OSError):
        masks = re.findall(rb"\n(?:Sig|Shd)Pnd:\s*(\w+)", Path(f"/proc/{thread}/status").read_bytes())
        return any(int(mask, 16) >> (number - 1) & 1 for mask in masks for number in (signal.SIGINT, signal.SIGKILL))
    return False


def is_writing(thread: int, path: bytes) -> bool:
    """Return whether a thread's process has a descriptor with which it can write to `path`."""
    target = Path(os.fsdecode(path))
    with suppress(OSError), os.scandir(f"/proc/{thread}/fd") as descriptors:
        for descriptor in descriptors:
            # The permissions of the link show the access mode. Neither call reaches the file system.
            with suppress(OSError):
                if (
                    Path(descriptor).readlink() == target
                    and descriptor.stat(follow_symlinks=False).st_mode & stat.S_IWUSR
                ):
                    return True
    return False


def was_killed(thread: int) -> bool:
    """Return whether a thread is exiting because of a signal. The kernel then closes its files."""
    with suppress(OSError, IndexError):
        fields = Path(f"/proc/{thread}/stat").read_bytes().rpartition(b")")[2].split()
        return bool(int(fields[_FLAGS_FIELD]) & _PF_EXITING and int(fields[_EXIT_CODE_FIELD]) & 0x7F)
    return False
