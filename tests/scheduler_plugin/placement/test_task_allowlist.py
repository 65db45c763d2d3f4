"""Task allowlists, which restrict a node to certain users, pools or executors."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import dask
import pytest

from computemesh.models.node import ALLOW_ALL_TASKS, TaskAllowlist
from computemesh.placement.filters import allowlist_violation
from computemesh.protocol.dask_extensions import PREFER_PROCESS_ANNOTATION
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

ADA_ONLY = TaskAllowlist(users=("ada",))
NIGHT_ONLY = TaskAllowlist(pools=("night",))
PROCESS_ONLY = TaskAllowlist(executors=("process",))


def increment(x):
    return x + 1


@pytest.mark.parametrize(
    ("allowlist", "pool", "executor", "user", "expected"),
    [
        (ALLOW_ALL_TASKS, "", "", "", ""),
        (ADA_ONLY, "", "", "ada", ""),
        (ADA_ONLY, "", "", "eve", "only accepts tasks from user ada"),
        (ADA_ONLY, "", "", "", "only accepts tasks from user ada"),
        (NIGHT_ONLY, "night", "", "", ""),
        (NIGHT_ONLY, "", "", "ada", "only accepts tasks for pool night"),
        (PROCESS_ONLY, "", "process", "", ""),
        (PROCESS_ONLY, "", "", "", "only accepts tasks with executor process"),
        (TaskAllowlist(executors=("thread",)), "", "", "", ""),
        (TaskAllowlist(users=()), "", "", "ada", "from user (none)"),
        (TaskAllowlist(users=("ada",), pools=("night",)), "day", "", "ada", "pool night"),
    ],
)
def test_allowlist_violation(allowlist, pool, executor, user, expected):
    violation = allowlist_violation(allowlist, pool, executor, user)
    assert (expected in violation) if expected else not violation


@pytest.mark.parametrize("saturation", [1.1, "inf"])
async def test_plain_tasks_avoid_restricted_node(saturation):
    nodes = (node("restricted", task_allowlist=NIGHT_ONLY, pools=("night",)), node("open"))
    async with mesh("restricted", "open", nodes=nodes, distributed__scheduler__worker_saturation=saturation) as cluster:
        plain = cluster.client.map(increment, range(40))
        await cluster.client.gather(plain)
        assert set(cluster.count_results(plain)) == {"open"}
        # A task with dependencies is placed by data locality.
        total = cluster.client.submit(sum, plain)
        assert await total == sum(range(1, 41))
        with dask.annotate(mesh={"pool": "night"}):
            pool_futures = cluster.client.map(increment, range(100, 110), pure=False)
        await cluster.client.gather(pool_futures)
        assert set(cluster.count_results(pool_futures)) == {"restricted"}


@pytest.mark.parametrize(("user", "expected"), [("ada", {"restricted", "open"}), ("eve", {"open"}), ("", {"open"})])
async def test_user_allowlist(user, expected):
    plugin = MeshPlugin((node("restricted", task_allowlist=ADA_ONLY), node("open")), monitor_workers=False, user=user)
    async with mesh("restricted", "open", plugin=plugin) as cluster:
        release = latch("latch")
        futures = cluster.client.map(held, range(12))
        await async_wait_for(lambda: cluster.scheduler.queued)
        release.set()
        assert await cluster.client.gather(futures) == list(range(12))
        assert set(cluster.count_results(futures)) == expected


async def test_adding_user_starts_waiting_tasks():
    nodes = (node("restricted", task_allowlist=TaskAllowlist(users=("grace",))),)
    async with mesh("restricted", plugin=MeshPlugin(nodes, monitor_workers=False, user="ada")) as cluster:
        roots = cluster.client.map(increment, range(5))
        total = cluster.client.submit(sum, roots)
        await async_wait_for(lambda: cluster.state(roots[0]) in ("no-worker", "queued"))
        response = cluster.why(roots[0])
        assert "only accepts tasks from user grace" in str(response["excluded"])
        assert not response["eligible"]
        cluster.plugin.update_nodes([node("restricted", task_allowlist=ADA_ONLY)])
        assert await asyncio.wait_for(total, DEFAULT_TIMEOUT) == 15


async def test_removing_allowlist_starts_tasks():
    async with mesh("restricted", nodes=(node("restricted", task_allowlist=PROCESS_ONLY),)) as cluster:
        roots = cluster.client.map(increment, range(5))
        total = cluster.client.submit(sum, roots)
        await async_wait_for(lambda: cluster.state(roots[0]) in ("no-worker", "queued"))
        cluster.plugin.update_nodes([node("restricted")])
        assert await asyncio.wait_for(total, DEFAULT_TIMEOUT) == 15


async def test_removing_allowlist_starts_actor():
    # Dask's validation rejects any actor in the no-worker state.
    allowlist = (node("restricted", task_allowlist=PROCESS_ONLY),)
    async with mesh("restricted", nodes=allowlist, distributed__scheduler__validate=False) as cluster:
        actor = cluster.client.submit(dict, actor=True)
        await async_wait_for(lambda: cluster.state(actor) == "no-worker")
        cluster.plugin.update_nodes([node("restricted")])
        await asyncio.wait_for(actor, DEFAULT_TIMEOUT)
        await cluster.client.cancel([actor])
        await async_wait_for(lambda: cluster.state(actor) == "unknown")


async def test_new_allowlist_moves_queued_tasks():
    release = latch("latch")
    nodes = (node("restricted"), node("open"))
    async with mesh("restricted", nodes=nodes, distributed__scheduler__worker_saturation="inf") as cluster:
        futures = cluster.client.map(held, range(10), pure=False)
        (ws,) = cluster.scheduler.workers.values()
        await async_wait_for(lambda: len(ws.processing) == 10)
        await cluster.join("open")
        cluster.plugin.update_nodes([replace(nodes[0], task_allowlist=NIGHT_ONLY)])
        await async_wait_for(lambda: len(ws.processing) <= 2)
        release.set()
        assert await cluster.client.gather(futures) == list(range(10))
        assert cluster.count_results(futures)["open"] >= 8


async def test_unregister_discards_allowlists():
    async with mesh("restricted", nodes=(node("restricted", task_allowlist=NIGHT_ONLY),)) as cluster:
        future = cluster.client.submit(increment, 1)
        await async_wait_for(lambda: cluster.state(future) in ("no-worker", "queued"))
        await cluster.scheduler.unregister_scheduler_plugin(cluster.plugin.name)
        await cluster.join("plain")
        assert await asyncio.wait_for(future, DEFAULT_TIMEOUT) == 2


@pytest.mark.parametrize("joins_later", [False, True])
async def test_process_only_node_takes_tasks_that_prefer_process(joins_later):
    nodes = (node("closed", task_allowlist=NIGHT_ONLY), node("restricted", task_allowlist=PROCESS_ONLY))
    async with mesh("closed", nodes=nodes[:1] if joins_later else nodes) as cluster:
        with dask.annotate(**{PREFER_PROCESS_ANNOTATION: True}):
            futures = cluster.client.map(increment, range(20))
        await async_wait_for(lambda: cluster.state(futures[-1]) == ("queued" if joins_later else "no-worker"))
        cluster.plugin.update_nodes(nodes)
        await cluster.join("restricted")
        assert await asyncio.wait_for(cluster.client.gather(futures), DEFAULT_TIMEOUT) == list(range(1, 21))
        assert cluster.count_results(futures) == {"restricted": 20}
