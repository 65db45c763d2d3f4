"""Keeps the router process running. See `computemesh.driver.clusters.router`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from computemesh import config
from computemesh.driver.clusters.process import get_start_time, read_lines
from computemesh.security.credentials import write_private

logger = logging.getLogger(__name__)

RESTART_DELAY = 1.0
ROUTER_FILE = "router.pid"


async def stop_router(state_file: Path) -> None:
    """Kill the router of this or an earlier driver process, so that its port is free."""
    with contextlib.suppress(OSError, ValueError):
        pid, _, start_time = state_file.read_text("ascii").partition(" ")  # noqa: ASYNC240 - only at startup and exit
        while start_time and get_start_time(int(pid)) == start_time:
            os.kill(int(pid), signal.SIGKILL)
            await asyncio.sleep(0.01)


async def run_router(listeners: Sequence[socket.socket], directory: Path, state_file: Path) -> None:
    """Keep a router running on `listeners` until cancelled. `directory` contains the schedulers' sockets.

    The last router continues for ``driver.scheduler-orphan-timeout``, or until `stop_router`.
    """
    fds = [listener.fileno() for listener in listeners]
    arguments = [str(directory), str(config.get_seconds("driver.scheduler-orphan-timeout")), *map(str, fds)]
    arguments += ["--allow", *config.get_list("driver.allowed-networks")]
    while True:
        try:
            status = await _run_once(arguments, fds, state_file)
        except OSError:
            logger.exception("The router failed to start. No scheduler is reachable until the next attempt succeeds.")
        else:
            logger.error("The router exited with status %d and will be restarted", status)
        await asyncio.sleep(RESTART_DELAY)


async def _run_once(arguments: Sequence[str], fds: Sequence[int], state_file: Path) -> int:
    """Run one router process, and return its exit status."""
    # An asyncio subprocess would be killed together with the event loop.
    process = subprocess.Popen(  # noqa: ASYNC220
        [sys.executable, "-m", "computemesh.driver.clusters.router", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # a pipe that is inherited from the driver would stay open after a crash
        pass_fds=fds,
        start_new_session=True,
    )
    try:
        write_private(state_file, f"{process.pid} {get_start_time(process.pid)}".encode())
        async for _ in read_lines(process.stdout):  # The pipe ends when the router exits.
            pass
    except Exception:
        process.kill()
        raise
    finally:
        if process.stdin is not None:
            process.stdin.close()
    return await asyncio.to_thread(process.wait)
