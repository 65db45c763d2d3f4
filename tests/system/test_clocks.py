"""A driver's clock that is set, and set right again, stops nothing of the mesh."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from computemesh.testing import wait_for
from computemesh.testing.clock import OffsetClock
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


def last_word(dask_scheduler=None) -> float:
    """Return when the scheduler heard of its worker, by its own clock."""
    (worker,) = dask_scheduler.workers.values()
    return worker.last_seen


def test_a_drivers_clock_that_is_set_stops_nothing(tmp_path: Path):
    clock = OffsetClock(tmp_path / "clock")
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(**clock.environment)
        cluster.start_nodes("desk")
        scheduler = cluster.scheduler_process().pid
        with cluster.dask_client() as client:
            for jump in (3600, 0, -3600, 0):
                clock.set(jump)
                # Whoever goes by the clock has its next hour planned by then.
                time.sleep(2)
                assert client.submit(abs, jump, pure=False).result(timeout=30) == abs(jump)
                heard = client.run_on_scheduler(last_word)
                wait_for(lambda heard=heard: client.run_on_scheduler(last_word) > heard, "the worker's next word")
        assert cluster.node("desk")["health"] == "alive"
        assert cluster.scheduler_process().pid == scheduler
