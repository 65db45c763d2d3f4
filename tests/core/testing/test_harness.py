"""The test harness itself."""

from __future__ import annotations

import os
import signal
import socket
import sys
from pathlib import Path

import dask
import pytest

from computemesh.exceptions import DriverUnreachableError
from computemesh.testing import ProcessGroup, WaitTimeoutError, async_wait_for, is_alive, reserved_port, wait_for
from computemesh.testing.dask_cluster import process_cluster

PARENT = """
import os, time
from computemesh.testing import ProcessGroup, wait_for
group = ProcessGroup()
group.start("child", "timeit", {child!r})
wait_for(lambda: len(group.tree("child")) == 2)
if {fork} and os.fork() == 0:
    while group.directory.exists():
        time.sleep(0.05)
    os._exit(0)
print(group.directory)
time.sleep(600)
"""
ORPHANER = "import subprocess, time; subprocess.Popen(['sleep', '600']); time.sleep(600)"


def test_timeout_reports_last_error():
    def unreachable():
        raise DriverUnreachableError("port closed")

    with pytest.raises(WaitTimeoutError, match="waiting for the driver.*port closed"):
        wait_for(unreachable, "the driver", timeout=0.01)


def test_other_errors_end_wait():
    with pytest.raises(ZeroDivisionError):
        wait_for(lambda: 1 / 0)


async def test_coroutine_condition_is_awaited():
    results = [7, 0, None]

    async def condition():
        return results.pop()

    assert await async_wait_for(condition) == 7


@pytest.mark.skipif(sys.platform != "linux", reason="other systems release the port")
def test_port_stays_reserved():
    with reserved_port() as port:
        socket.create_server(("127.0.0.1", port)).close()
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))


def test_close_kills_orphans():
    with ProcessGroup() as group:
        group.start("parent", "timeit", ORPHANER)
        wait_for(lambda: len(group.tree("parent")) == 2, "the child to start")
        group.stop("parent", signal.SIGKILL)
        (orphan,) = group.tree("parent")
    wait_for(lambda: not is_alive(orphan), "the orphan to exit")


@pytest.mark.parametrize("fork", [False, True])
def test_watchdog_cleans_up_after_crash(fork):
    with ProcessGroup() as group:
        group.start("parent", "timeit", PARENT.format(child=ORPHANER, fork=fork))
        wait_for(lambda: group.log("parent").endswith("\n"), "the child to start")
        folder = Path(group.log("parent").strip())
        assert folder.is_dir()
        group.stop("parent", signal.SIGKILL)
        wait_for(lambda: not group.tree("parent"), "the child and the watchdog to exit")
        assert not folder.exists()


def test_killed_worker_restarts_after_lost_worker_timeout():
    with process_cluster(1) as cluster, dask.config.set({"distributed.deploy.lost-worker-timeout": "0 s"}):
        (address,) = cluster.scheduler.workers
        os.kill(cluster.workers[0].pid, signal.SIGKILL)
        wait_for(lambda: {worker.address for worker in cluster.scheduler.running} - {address}, "a new worker")
        assert list(cluster.workers) == [0]
