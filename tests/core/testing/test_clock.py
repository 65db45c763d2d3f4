"""`OffsetClock` shifts the wall clock of running and forked processes, but not their monotonic clock."""

from __future__ import annotations

import os
import subprocess
import sys
import time

from computemesh.testing.clock import OffsetClock

SCRIPT = """
import os, sys, time
while sys.stdin.readline():
    reader, writer = os.pipe()
    if not os.fork():
        os.write(writer, repr((time.time(), time.time_ns() / 10**9, time.monotonic())).encode())
        os._exit(0)
    os.wait()
    print(os.read(reader, 1000).decode(), flush=True)
"""


def test_offset_applies_to_running_process(tmp_path):
    clock = OffsetClock(tmp_path / "clock")
    environment = {**os.environ, **clock.environment}
    with subprocess.Popen(
        [sys.executable, "-c", SCRIPT], env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for jump in (0.0, 3600.0, -86400.0, 0.0):
            clock.set(jump)
            process.stdin.write("\n")
            process.stdin.flush()
            wall, nanoseconds, monotonic = eval(process.stdout.readline())
            assert abs(wall - time.time() - jump) < 30
            assert abs(nanoseconds - time.time() - jump) < 30
            assert abs(monotonic - time.monotonic()) < 30
        process.stdin.close()
