"""Clean up after a `ProcessGroup` whose Python process was killed, as happens when a notebook kernel restarts.

This file runs as a script. Its arguments are the ID of that process, followed by the directories to remove. It reads
the IDs of the processes to stop from standard input, one per line.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
from contextlib import suppress

import psutil

STOP_TIMEOUT = 20.0
POLL_INTERVAL = 0.5


def _read_processes(processes: list[psutil.Process]) -> None:
    # Unbuffered, because Python aborts at exit if a daemon thread holds the lock of a buffer.
    for line in os.fdopen(0, "rb", buffering=0):
        # psutil remembers the start time, so it never signals a process that has reused the ID.
        with suppress(psutil.NoSuchProcess):
            processes.append(psutil.Process(int(line)))


def main() -> None:
    """Wait until the parent has exited, then clean up."""
    processes: list[psutil.Process] = []
    reader = threading.Thread(target=_read_processes, args=(processes,), daemon=True)
    reader.start()
    # Also check the parent's ID, because the input stays open while a forked child of the parent lives.
    while reader.is_alive() and (sys.platform == "win32" or os.getppid() == int(sys.argv[1])):
        reader.join(POLL_INTERVAL)
    reader.join(POLL_INTERVAL)  # Read any remaining IDs.
    descendants = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            descendants += process.children(recursive=True)
            process.resume()
            process.terminate()
    _, survivors = psutil.wait_procs(processes, STOP_TIMEOUT)
    for process in survivors + descendants:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    for directory in sys.argv[2:]:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
