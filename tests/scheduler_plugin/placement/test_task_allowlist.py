"""Task allowlists, which restrict a node to certain users, pools or executors."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import dask
import pytest
from distributed import Client

from computemesh.models.node import ALLOW_ALL_TASKS, TaskAllowlist
from computemesh.placement.filters import allowlist_violation
from computemesh.scheduler_plugin.users import ClientUsers
from computemesh.security.certificates import Peer, Role
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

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


async def register_user(cluster: Mesh, client: Client, name: str) -> None:
    cluster.plugin.users.register(client.id, Peer(Role.USER, name, 1), cluster.scheduler)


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


async def test_user_allowlist():
    async with mesh("restricted", "open", nodes=(node("restricted", task_allowlist=ADA_ONLY), node("open"))) as cluster:
        release = latch("latch")
        await register_user(cluster, cluster.client, "ada")
        async with Client(cluster.scheduler.address, asynchronous=True) as other:
            await register_user(cluster, other, "eve")
            ada_futures = cluster.client.map(held, range(8), pure=False)
            eve_futures = other.map(held, range(100, 108), pure=False)
            await async_wait_for(lambda: sum(len(ws.processing) for ws in cluster.scheduler.workers.values()) >= 4)
            (restricted,) = (ws for ws in cluster.scheduler.workers.values() if ws.name == "restricted")
            assert {ts.key for ts in restricted.processing} <= {future.key for future in ada_futures}
            assert restricted.processing
            release.set()
            assert await cluster.client.gather(ada_futures) == list(range(8))
            assert await other.gather(eve_futures) == list(range(100, 108))
            assert set(cluster.count_results(eve_futures)) == {"open"}


async def test_adding_user_starts_waiting_tasks():
    async with mesh(
        "restricted", nodes=(node("restricted", task_allowlist=TaskAllowlist(users=("grace",))),)
    ) as cluster:
        await register_user(cluster, cluster.client, "ada")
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


def test_client_users():
    scheduler = SimpleNamespace(clients={"one": None})
    users = ClientUsers()
    users.register("one", Peer(Role.USER, "ada", 1), scheduler)
    users.register("one", Peer(Role.USER, "eve", 2), scheduler)
    users.register("two", Peer(Role.NODE, "n1", 3), scheduler)
    assert (users.get_client_user("one"), users.get_client_user("two"), users.get_client_user("three")) == (
        "ada",
        "",
        "",
    )
