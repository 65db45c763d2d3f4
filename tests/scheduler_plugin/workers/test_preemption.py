"""Rescheduling of tasks from suspended, reclaimed and failed nodes."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from distributed.core import Status

from computemesh.models.node import HarvestState, Health
from computemesh.node_agent.worker.preemption import pause_and_requeue, resume_worker
from computemesh.scheduler_plugin.recovery import failure_attribution
from computemesh.scheduler_plugin.recovery.failure_attribution import is_exit_expected
from computemesh.scheduler_plugin.workers.preemption import is_evicted, is_lost
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

AVAILABLE = node("laptop", worker="tls://10.0.0.7:1")


def increment(x):
    return x + 1


@pytest.mark.parametrize(
    ("laptop", "removed", "expected"),
    [
        (AVAILABLE, False, False),
        (replace(AVAILABLE, harvest=HarvestState.SUSPENDED), False, True),
        (replace(AVAILABLE, harvest=HarvestState.EVICTING), False, True),
        (replace(AVAILABLE, harvest=HarvestState.EVICTING, worker=""), True, True),
        (replace(AVAILABLE, harvest=HarvestState.IN_USE, worker=""), True, True),
        (replace(AVAILABLE, worker=""), False, False),
        (None, False, False),
    ],
)
def test_eviction_predicates(laptop, removed, expected):
    assert is_evicted(laptop) is removed
    assert is_exit_expected(laptop) is expected


async def test_evicted_tasks_are_not_suspicious():
    release = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"), node("desk"))) as cluster:
        # Exceed Dask's allowed-failures.
        for _ in range(5):
            future = cluster.client.submit(held, 5, pure=False, key="work")
            await async_wait_for(lambda future=future: cluster.state(future) == "processing")
            address = cluster.workers["laptop"].address
            cluster.plugin.set_nodes((node("laptop", worker=address), node("desk")))
            cluster.plugin.set_nodes((node("laptop", harvest=HarvestState.EVICTING), node("desk")))
            await async_wait_for(lambda address=address: address not in cluster.scheduler.workers)
            assert cluster.scheduler.tasks["work"].suspicious == 0
            await cluster.workers["laptop"].close(timeout=0, executor_wait=False)
            cluster.plugin.set_nodes((node("laptop"), node("desk")))
            await cluster.join("laptop")
        await cluster.join("desk")
        cluster.plugin.set_nodes((node("laptop", harvest=HarvestState.IN_USE), node("desk")))
        release.set()
        assert await cluster.client.submit(increment, 1) == 2


@pytest.mark.parametrize(
    "nodes",
    [(node("laptop", health=Health.SUSPECTED),), (node("laptop", harvest=HarvestState.EVICTING),), ()],
    ids=["unresponsive", "reclaimed", "removed"],
)
async def test_node_loss_clears_suspicious_count(nodes):
    release = latch("latch")
    async with mesh("laptop", "desk", nodes=(node("laptop"), node("desk"))) as cluster:
        future = cluster.client.submit(held, 5, pure=False, workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        await cluster.scheduler.remove_worker(cluster.workers["laptop"].address, stimulus_id="test")
        ts = cluster.scheduler.tasks[future.key]
        assert ts.suspicious == 1, "the node still appears healthy"
        cluster.plugin.set_nodes((*nodes, node("desk")))
        await async_wait_for(lambda: ts.suspicious == 0)
        release.set()
        assert await future == 5


async def test_crash_on_healthy_node_is_suspicious(monkeypatch):
    monkeypatch.setattr(failure_attribution, "ATTRIBUTION_TIMEOUT", 0.0)
    release = latch("latch")
    async with mesh("laptop", "desk", nodes=(node("laptop"), node("desk"))) as cluster:
        future = cluster.client.submit(held, 5, pure=False, workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        await cluster.scheduler.remove_worker(cluster.workers["laptop"].address, stimulus_id="test")
        cluster.plugin.recovery.attribution.review_deaths()
        cluster.plugin.set_nodes((node("laptop", health=Health.DEAD), node("desk")))
        cluster.plugin.recovery.attribution.review_deaths()
        assert cluster.scheduler.tasks[future.key].suspicious == 1
        release.set()
        assert await future == 5


async def test_suspended_disconnect_is_expected():
    latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),)) as cluster:
        future = cluster.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        cluster.plugin.set_nodes((node("laptop", harvest=HarvestState.SUSPENDED),))
        worker = cluster.workers["laptop"]
        worker.batched_stream.comm.abort()
        await async_wait_for(lambda: worker.address not in cluster.scheduler.workers)
        assert cluster.scheduler.tasks[future.key].suspicious == 0


async def test_suspended_queue_is_rescheduled():
    release = latch("latch")
    async with mesh(
        ("laptop", 1), nodes=(node("laptop"), node("desk")), distributed__scheduler__worker_saturation="inf"
    ) as cluster:
        suspended = cluster.workers["laptop"]
        running = cluster.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: suspended.state.executing)
        await async_wait_for(lambda: cluster.scheduler.workers[suspended.address].executing)
        queued = cluster.client.map(increment, range(5), pure=False)
        single = cluster.client.submit(increment, 5, pure=False)
        await async_wait_for(lambda: len(cluster.scheduler.workers[suspended.address].processing) == 7)
        # Simulate a suspended worker that does not respond.
        suspended.stream_handlers["steal-request"] = suspended.stream_handlers["free-keys"] = lambda **_: None
        cluster.plugin.set_nodes((node("laptop", harvest=HarvestState.SUSPENDED), node("desk")))
        await cluster.join("desk")
        assert await cluster.client.gather([*queued, single]) == [1, 2, 3, 4, 5, 6]
        assert cluster.count_results(queued) == {"desk": 5}
        assert cluster.state(running) == "processing"
        release.set()
        assert await running == 5


async def test_suspended_worker_does_not_time_out():
    async with mesh("laptop", nodes=(node("laptop", harvest=HarvestState.SUSPENDED),)) as cluster:
        (ws,) = cluster.scheduler.workers.values()
        ws.last_seen = 0.0
        await async_wait_for(lambda: time.time() - ws.last_seen < 60)
        assert ws.address in cluster.scheduler.workers


@pytest.mark.parametrize(
    ("health", "heartbeat_age", "removed"),
    [
        (Health.DEAD, 20.0, True),
        (Health.DEAD, 2.0, False),
        (Health.SUSPECTED, 20.0, False),
        (Health.ALIVE, 20.0, False),
    ],
)
def test_is_lost(health, heartbeat_age, removed):
    assert is_lost(node("laptop", health=health), heartbeat_age) is removed
    assert not is_lost(None, heartbeat_age)


async def test_lost_worker_with_open_connection():
    release = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"), node("desk"))) as cluster:
        future = cluster.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        cluster.workers["laptop"].periodic_callbacks["heartbeat"].stop()
        (ws,) = cluster.scheduler.workers.values()
        await cluster.join("desk")
        cluster.plugin.set_nodes((node("laptop", health=Health.DEAD), node("desk")))
        ws.last_seen -= 60
        await async_wait_for(lambda: ws.address not in cluster.scheduler.workers)
        assert cluster.scheduler.tasks[future.key].suspicious == 0
        # The connection is aborted, so a worker that was only asleep notices its removal.
        await async_wait_for(lambda: cluster.workers["laptop"].status is not Status.running)
        release.set()
        assert await future == 5


async def test_pause_requeues_pending_tasks():
    release = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),), distributed__scheduler__worker_saturation="inf") as cluster:
        running = [cluster.client.submit(held, number, pure=False) for number in range(2)]
        queued = [cluster.client.submit(increment, number, pure=False) for number in range(5)]
        waiting = cluster.client.submit(sum, queued)
        (ws,) = cluster.scheduler.workers.values()
        await async_wait_for(lambda: len(ws.processing) == 7)
        worker = cluster.workers["laptop"]
        await async_wait_for(lambda: len(worker.state.tasks) == 7)
        assert pause_and_requeue(worker) == 5
        assert pause_and_requeue(worker) == 0, "the worker is already paused"
        await async_wait_for(lambda: len(ws.processing) == 2)
        await cluster.join("desk")
        cluster.plugin.set_nodes((node("laptop"), node("desk")))
        assert await waiting == sum(range(1, 6))
        release.set()
        assert await cluster.client.gather(running) == [0, 1], "running tasks finish"
        resume_worker(worker)
        await async_wait_for(lambda: ws.status.name == "running")
        worker.validate_state()
