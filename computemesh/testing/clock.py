"""An adjustable wall clock for subprocesses.

Linux has one wall clock per machine, so this module patches ``time.time`` and ``time.time_ns`` to add an offset from a
memory-mapped file. Monotonic clocks and C code are not affected, including ``datetime.now``, certificate validation and
file timestamps. A migrated process keeps the clock of its original node.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path

VARIABLE = "DASK_COMPUTEMESH_CLOCK"
"""Holds the path of the offset file. The ``DASK_`` prefix lets the variable pass into the sandbox."""
SITECUSTOMIZE = f"""\
import mmap, os, struct, time
with open(os.environ["{VARIABLE}"], "rb") as file:
    offset = mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)
seconds, nanoseconds, read = time.time, time.time_ns, struct.Struct("<d").unpack_from
time.time = lambda: seconds() + read(offset)[0]
time.time_ns = lambda: nanoseconds() + int(read(offset)[0] * 10**9)
"""


class OffsetClock:
    """The wall clock of the Python processes that are started with `environment`.

    Clocks in the same directory add the same ``PYTHONPATH`` entry, which keeps their nodes compatible for migration.
    """

    def __init__(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self.file = file
        self.set(0.0)
        (file.parent / "sitecustomize.py").write_text(SITECUSTOMIZE, "utf-8")

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that enable this clock in a subprocess."""
        path = os.pathsep.join(filter(None, (str(self.file.parent), os.environ.get("PYTHONPATH"))))
        return {VARIABLE: str(self.file), "PYTHONPATH": path}

    def set(self, seconds: float) -> None:
        """Set the offset from the real time. Running processes see it immediately."""
        # Write in place, because the processes have mapped this file.
        with self.file.open("r+b" if self.file.exists() else "w+b", buffering=0) as file:
            file.write(struct.pack("<d", seconds))
