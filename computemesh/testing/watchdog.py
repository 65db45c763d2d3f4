"""Clean up after a `ProcessGroup` whose Python process was killed, as happens when a notebook kernel restarts.

This file runs as a script. It reads one process ID per line from standard input. When the input closes, it stops
those processes and removes the directories that its arguments name.
"""

from __future__ import annotations

import shutil
import sys
from contextlib import suppress

import psutil

STOP_TIMEOUT = 20.0


def main() -> None:
    """Wait for the end of standard input, then clean up."""
    processes = []
    for line in sys.stdin:
        # psutil remembers the start time, so it never signals a process that has reused the ID.
        with suppress(psutil.NoSuchProcess):
            processes.append(psutil.Process(int(line)))
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.resume()
            process.terminate()
    for process in psutil.wait_procs(processes, STOP_TIMEOUT)[1]:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    for directory in sys.argv[1:]:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
