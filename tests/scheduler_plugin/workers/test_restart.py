"""Restarting and retiring workers that an agent supervises."""

from __future__ import annotations

import asyncio

import dask
import pytest
from distributed import wait

from computemesh.protocol.scheduler import DemandReport
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

NODES = (node("a", slots=2), node("b", slots=2))


async def replace_worker(cluster: Mesh, name: str) -> None:
    """Start a new worker when the current one has closed, as an agent does."""
    await cluster.workers[name].finished()
    await cluster.join(name)


async def test_restart_clears_state_and_waits():
    async with mesh("a", "b", nodes=NODES) as cluster:
        previous = set(cluster.scheduler.workers)
        with dask.annotate(mesh={"cpu": 1}):
            futures = [cluster.client.submit(abs, -1), cluster.client.submit(abs, -2, workers=["nowhere"])]
        await futures[0]
        agents = asyncio.gather(replace_worker(cluster, "a"), replace_worker(cluster, "b"))
        await cluster.client.restart()
        assert len(cluster.scheduler.workers.keys() - previous) == 2
        await agents
        assert cluster.report() == DemandReport(clients=1)
        assert not cluster.plugin.placement.constraints.by_key
        assert await cluster.client.submit(abs, -3) == 3


async def test_restart_selected_workers():
    async with mesh("a", "b", nodes=NODES) as cluster:
        agent = asyncio.create_task(replace_worker(cluster, "a"))
        assert await cluster.client.restart_workers(["a"]) == {"a": "OK"}
        await agent
        assert await cluster.client.restart_workers(["b"], timeout=0.1, raise_for_error=False) == {"b": "timed out"}
        with pytest.raises(TimeoutError, match="The workers of a did not return"):
            await cluster.plugin.lifecycle.restarter.restart_workers(timeout=0.1, stimulus_id="test")


async def test_worker_without_agent_needs_nanny():
    async with mesh("a", nodes=(node("a"),)) as cluster:
        with pytest.raises(ValueError, match="requires a nanny"):
            await cluster.client.restart_workers(["a"])


async def test_retiring_worker_keeps_results():
    release = latch("latch")
    async with mesh("a", "b", nodes=(node("a", slots=2), node("b", slots=0))) as cluster:
        data, running = await cluster.client.scatter(7, workers=["a"]), cluster.client.submit(held, 1)
        worker = cluster.workers["a"]
        await async_wait_for(lambda: worker.state.executing)
        assert await worker.scheduler.retire_workers(workers=[worker.address], close_workers=False, remove=True)
        assert cluster.count_results([data]) == {"b": 1}
        assert cluster.scheduler.tasks[running.key].suspicious == 0
        release.set()
        cluster.grant(b=1)
        await wait(running)
        assert await cluster.client.gather([data, running]) == [7, 1]
