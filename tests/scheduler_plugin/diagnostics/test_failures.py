"""The cause, time lost and recovery of attempts on a lost worker."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from computemesh.models.node import HarvestState, Health
from computemesh.protocol.scheduler import PREEMPTION_REASON
from computemesh.scheduler_plugin.diagnostics.failures import describe_worker_loss, estimate_runtimes
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

LAPTOP = node("laptop")


@pytest.mark.parametrize(
    ("state", "expected", "cause"),
    [
        (LAPTOP, False, "its worker died"),
        (LAPTOP, True, "its node left the mesh"),
        (replace(LAPTOP, slots=0), True, "its worker was stopped"),
        (
            replace(LAPTOP, harvest=HarvestState.EVICTING, harvest_reason=PREEMPTION_REASON),
            True,
            "its slot went to another user",
        ),
        (replace(LAPTOP, harvest=HarvestState.EVICTING), True, "its node was reclaimed by the owner"),
        (replace(LAPTOP, harvest=HarvestState.SUSPENDED), False, "its node was reclaimed by the owner"),
        (replace(LAPTOP, health=Health.DEAD), True, "its node became unresponsive"),
    ],
)
def test_describe_worker_loss(state, expected, cause):
    assert describe_worker_loss(state, expected) == cause


@pytest.mark.parametrize(
    ("processing", "executing", "heartbeat_age", "threads", "lost"),
    [
        ([("a", 90.0), ("b", 90.0)], {"a": 8.0}, 2.0, 1, {"a": 10.0}),
        ([("a", 90.0), ("b", 99.5), ("c", 99.6)], {"a": 8.0}, 2.0, 2, {"a": 10.0, "b": 0.5}),
        ([("a", 97.0), ("b", 99.0), ("c", 99.0)], {}, 2.0, 2, {"a": 2.0, "b": 1.0}),
        ([], {}, 2.0, 2, {}),
    ],
    ids=["queued", "assigned after heartbeat", "started after heartbeat", "idle"],
)
def test_estimate_runtimes(processing, executing, heartbeat_age, threads, lost):
    assert estimate_runtimes(processing, executing, heartbeat_age, threads, 100.0) == lost


async def test_worker_loss_is_logged_and_updated():
    release = latch("latch")
    # Otherwise, the queued task could be stolen before the worker is removed.
    no_stealing = {"distributed__scheduler__work_stealing": False}
    async with mesh(("laptop", 1), ("desk", 1), nodes=(LAPTOP, node("desk")), **no_stealing) as cluster:
        on_laptop = {"workers": ["laptop"], "allow_other_workers": True}
        start = time.monotonic()
        futures = [cluster.client.submit(held, 0, key="work-0", **on_laptop)]
        await async_wait_for(lambda: cluster.workers["laptop"].state.executing_count == 1)
        futures.append(cluster.client.submit(held, 1, key="work-1", **on_laptop))
        await async_wait_for(lambda: len(cluster.plugin.registry.get_by_name("laptop").worker.processing) == 2)
        await cluster.scheduler.remove_worker(cluster.workers["laptop"].address, stimulus_id="test")
        (failure,) = cluster.plugin.recovery.failures.newest(10)
        assert (failure["key"], failure["node"], failure["recovery_node"], failure["cause"]) == (
            "work-0",
            "laptop",
            "desk",
            "its worker died",
        )
        assert 0 < failure["seconds"] < time.monotonic() - start + 1
        events = [event for _, event in cluster.scheduler.get_events("mesh") if event["kind"] == "tasks-lost"]
        assert [event["tasks"] for event in events] == [["work-0"]]
        cluster.plugin.set_nodes((replace(LAPTOP, health=Health.DEAD), node("desk")))
        await async_wait_for(lambda: cluster.plugin.recovery.failures.newest(1)[0]["cause"] == "its node disconnected")
        release.set()
        assert await cluster.client.gather(futures) == [0, 1]
        assert "s lost on laptop (its node disconnected)" in cluster.why(futures[0])["message"]
        assert "lost" not in cluster.why(futures[1])["message"]
        assert not cluster.plugin.recovery.failures.unrecovered
