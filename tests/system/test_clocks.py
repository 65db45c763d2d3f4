"""The mesh keeps working when the driver's wall clock jumps."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from computemesh.testing import wait_for
from computemesh.testing.clock import OffsetClock
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


def get_last_seen(dask_scheduler=None) -> float:
    """Return the time of the worker's last heartbeat on the scheduler's clock."""
    (worker,) = dask_scheduler.workers.values()
    return worker.last_seen


def test_driver_clock_jumps(tmp_path: Path):
    clock = OffsetClock(tmp_path / "clock")
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(**clock.environment)
        cluster.start_nodes("desk")
        with cluster.dask_client() as client:
            scheduler = cluster.scheduler_process().pid
            for jump in (3600, 0, -3600, 0):
                clock.set(jump)
                # Let periodic callbacks schedule their next run with the shifted clock.
                time.sleep(2)
                assert client.submit(abs, jump, pure=False).result(timeout=30) == abs(jump)
                previous = client.run_on_scheduler(get_last_seen)
                wait_for(
                    lambda previous=previous: client.run_on_scheduler(get_last_seen) > previous, "the next heartbeat"
                )
        assert cluster.node("desk")["health"] == "alive"
        assert cluster.scheduler_process().pid == scheduler
