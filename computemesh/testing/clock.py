"""A wall clock of a node's own, which can be set while the node runs.

Linux has one wall clock for all of a machine, so the real one is left alone: the Python of this node's processes reads
``time.time`` through an offset in a shared file. What asks the system in C does not see it: ``datetime.now``, the
check of certificates, the times of files. Clocks that only run forwards are not touched, as when a clock is set.

A process that moves to another node still reads the clock of its first.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path

VARIABLE = "DASK_COMPUTEMESH_CLOCK"
"""Names the file to a process; what begins with ``DASK_`` reaches tasks too."""
SITECUSTOMIZE = f"""\
import mmap, os, struct, time
with open(os.environ["{VARIABLE}"], "rb") as file:
    offset = mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)
seconds, nanoseconds, read = time.time, time.time_ns, struct.Struct("<d").unpack_from
time.time = lambda: seconds() + read(offset)[0]
time.time_ns = lambda: nanoseconds() + int(read(offset)[0] * 10**9)
"""
"""Run by each Python that finds it as ``sitecustomize`` on its path."""


class OffsetClock:
    """The wall clock of what runs in its `environment`.

    Clocks in one folder bring the same to Python's path, so tasks see the same on all nodes and can move between them.
    """

    def __init__(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self.file = file
        self.set(0.0)
        (file.parent / "sitecustomize.py").write_text(SITECUSTOMIZE, "utf-8")

    @property
    def environment(self) -> dict[str, str]:
        """Return what shows it to a process, beside what this one has."""
        path = os.pathsep.join(filter(None, (str(self.file.parent), os.environ.get("PYTHONPATH"))))
        return {VARIABLE: str(self.file), "PYTHONPATH": path}

    def set(self, seconds: float) -> None:
        """Put it that far from the real one, at once."""
        # In place: a new file would not be the one that they look at.
        with self.file.open("r+b" if self.file.exists() else "w+b", buffering=0) as file:
            file.write(struct.pack("<d", seconds))
