"""Which tasks an owner lets run: nothing else is sent there, and nothing of it waits for want of a word."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import dask
import pytest
from distributed import Client

from computemesh.models.node import ALLOW_ALL_TASKS, TaskAllowlist
from computemesh.placement.filters import allowlist_violation
from computemesh.scheduler_plugin.server.auth import ClientUsers
from computemesh.security.certificates import Peer, Role
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

OF_ADA = TaskAllowlist(users=("ada",))
NIGHT = TaskAllowlist(pools=("night",))
CAPSULES = TaskAllowlist(executors=("process",))


def increment(x):
    return x + 1


@pytest.mark.parametrize(
    ("terms", "pool", "executor", "user", "why"),
    [
        (ALLOW_ALL_TASKS, "", "", "", ""),
        (OF_ADA, "", "", "ada", ""),
        (OF_ADA, "", "", "eve", "only accepts tasks from user ada"),
        (OF_ADA, "", "", "", "only accepts tasks from user ada"),
        (NIGHT, "night", "", "", ""),
        (NIGHT, "", "", "ada", "only accepts tasks for pool night"),
        (CAPSULES, "", "process", "", ""),
        (CAPSULES, "", "", "", "only accepts tasks with executor process"),
        (TaskAllowlist(executors=("thread",)), "", "", "", ""),
        (TaskAllowlist(users=()), "", "", "ada", "from user (none)"),
        (TaskAllowlist(users=("ada",), pools=("night",)), "day", "", "ada", "pool night"),
    ],
)
def test_terms_in_words(terms, pool, executor, user, why):
    found = allowlist_violation(terms, pool, executor, user)
    assert (why in found) if why else not found


async def is_of(m: Mesh, client: Client, name: str) -> None:
    m.plugin.users.register(client.id, Peer(Role.USER, name, 1), m.scheduler)


@pytest.mark.parametrize("saturation", [1.1, "inf"])
async def test_plain_tasks_go_round_an_owner_with_terms(saturation):
    nodes = (node("choosy", task_allowlist=NIGHT, pools=("night",)), node("open"))
    async with mesh("choosy", "open", nodes=nodes, distributed__scheduler__worker_saturation=saturation) as m:
        plain = m.client.map(increment, range(40))
        await m.client.gather(plain)
        assert set(m.ran(plain)) == {"open"}
        # with dependencies, and where only the data of one are near
        total = m.client.submit(sum, plain)
        assert await total == sum(range(1, 41))
        with dask.annotate(mesh={"pool": "night"}):
            there = m.client.map(increment, range(100, 110), pure=False)
        await m.client.gather(there)
        assert set(m.ran(there)) == {"choosy"}


async def test_only_the_named_persons_tasks_run_there():
    async with mesh("choosy", "open", nodes=(node("choosy", task_allowlist=OF_ADA), node("open"))) as m:
        latch("latch")
        await is_of(m, m.client, "ada")
        async with Client(m.scheduler.address, asynchronous=True) as other:
            await is_of(m, other, "eve")
            hers = m.client.map(held, range(8), pure=False)
            theirs = other.map(held, range(100, 108), pure=False)
            await async_wait_for(lambda: sum(len(ws.processing) for ws in m.scheduler.workers.values()) >= 4)
            (choosy,) = (ws for ws in m.scheduler.workers.values() if ws.name == "choosy")
            assert {ts.key for ts in choosy.processing} <= {future.key for future in hers}
            assert choosy.processing
            latch_of = held.__globals__["LATCHES"]["latch"]
            latch_of.set()
            assert await m.client.gather(hers) == list(range(8))
            assert await other.gather(theirs) == list(range(100, 108))
            assert set(m.ran(theirs)) == {"open"}


async def test_what_waited_before_its_owner_was_named_runs_there():
    async with mesh("choosy", nodes=(node("choosy", task_allowlist=TaskAllowlist(users=("grace",))),)) as m:
        await is_of(m, m.client, "ada")
        roots = m.client.map(increment, range(5))
        total = m.client.submit(sum, roots)
        await async_wait_for(lambda: m.state(roots[0]) in ("no-worker", "queued"))
        answer = m.why(roots[0])
        assert "only accepts tasks from user grace" in str(answer["excluded"])
        assert not answer["eligible"]
        m.plugin.update_nodes([node("choosy", task_allowlist=OF_ADA)])
        assert await asyncio.wait_for(total, DEFAULT_TIMEOUT) == 15


async def test_terms_that_are_lifted_let_everything_in():
    async with mesh("choosy", nodes=(node("choosy", task_allowlist=CAPSULES),)) as m:
        roots = m.client.map(increment, range(5))
        total = m.client.submit(sum, roots)
        await async_wait_for(lambda: m.state(roots[0]) in ("no-worker", "queued"))
        m.plugin.update_nodes([node("choosy")])
        assert await asyncio.wait_for(total, DEFAULT_TIMEOUT) == 15


async def test_an_actor_waits_for_terms_to_be_lifted():
    # Dask's own checks say of any actor that waits for a worker that it must not.
    terms = (node("choosy", task_allowlist=CAPSULES),)
    async with mesh("choosy", nodes=terms, distributed__scheduler__validate=False) as m:
        actor = m.client.submit(dict, actor=True)
        await async_wait_for(lambda: m.state(actor) == "no-worker")
        m.plugin.update_nodes([node("choosy")])
        await asyncio.wait_for(actor, DEFAULT_TIMEOUT)
        await m.client.cancel([actor])
        await async_wait_for(lambda: m.state(actor) == "unknown")


async def test_terms_that_come_while_tasks_run_move_what_has_not_begun():
    gate = latch("latch")
    nodes = (node("choosy"), node("open"))
    async with mesh("choosy", nodes=nodes, distributed__scheduler__worker_saturation="inf") as m:
        futures = m.client.map(held, range(10), pure=False)
        (ws,) = m.scheduler.workers.values()
        await async_wait_for(lambda: len(ws.processing) == 10)
        await m.join("open")
        m.plugin.update_nodes([replace(nodes[0], task_allowlist=NIGHT)])
        await async_wait_for(lambda: len(ws.processing) <= 2)
        gate.set()
        assert await m.client.gather(futures) == list(range(10))
        assert m.ran(futures)["open"] >= 8


async def test_the_plugin_taken_off_forgets_terms():
    async with mesh("choosy", nodes=(node("choosy", task_allowlist=NIGHT),)) as m:
        future = m.client.submit(increment, 1)
        await async_wait_for(lambda: m.state(future) in ("no-worker", "queued"))
        await m.scheduler.unregister_scheduler_plugin(m.plugin.name)
        await m.join("stock")
        assert await asyncio.wait_for(future, DEFAULT_TIMEOUT) == 2


def test_people_behind_clients():
    scheduler = SimpleNamespace(clients={"one": None})
    people = ClientUsers()
    people.register("one", Peer(Role.USER, "ada", 1), scheduler)
    people.register("one", Peer(Role.USER, "eve", 2), scheduler)
    people.register("two", Peer(Role.NODE, "n1", 3), scheduler)
    assert (people.get_client_user("one"), people.get_client_user("two"), people.get_client_user("three")) == (
        "ada",
        "",
        "",
    )
