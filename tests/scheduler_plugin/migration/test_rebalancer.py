"""Migrations that free capacity, use faster nodes, or leave unresponsive nodes."""

from __future__ import annotations

import itertools
from typing import Any

import dask
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import Health, NodeInfo
from computemesh.models.requirements import Requirement
from computemesh.protocol.scheduler import MigrationRequest
from computemesh.scheduler_plugin.migration import coordinator, rebalancer
from computemesh.scheduler_plugin.migration.rebalancer import estimate_gain, find_blocking_tasks
from computemesh.scheduler_plugin.placement.resources import Reservation, compute_free_resources, try_reserve
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.migration.test_coordinator import migration_node, start_task, two_node_cluster
from tests.scheduler_plugin.real_mesh import GB, latch, mesh

NODE = NodeInfo(name="a", cores=8.0, ram=16 * GB)


def test_estimate_gain():
    assert estimate_gain(100.0, source_slowness=2.0, target_slowness=1.0) == 50.0
    assert estimate_gain(100.0, source_slowness=1.0, target_slowness=1.0) == 0.0


@pytest.mark.parametrize(
    ("requirement", "blocking"),
    [
        (Requirement(ram=2 * GB), ["small"]),
        (Requirement(ram=5 * GB), ["large"]),
        (Requirement(ram=7 * GB), ["small", "large"]),
        (Requirement(ram=12 * GB), []),
        (Requirement(cpu=16), []),
    ],
)
def test_find_blocking_tasks(requirement: Requirement, blocking: list[str]):
    reservations = {
        name: Reservation(Requirement(ram=size * GB)) for name, size in {"large": 5, "small": 3, "stays": 8}.items()
    }
    assert find_blocking_tasks(requirement, NODE, reservations, ["large", "small"]) == blocking


@given(
    st.lists(st.tuples(st.integers(1, 8), st.integers(1, 16), st.booleans()), max_size=6),
    st.integers(1, 8),
    st.integers(1, 16),
)
def test_blocking_tasks_are_minimal(tasks: list[tuple[int, int, bool]], cpu: int, ram: int):
    requirement = Requirement(cpu=cpu, ram=ram * GB)
    reservations = {
        number: Reservation(Requirement(cpu=cores, ram=size * GB)) for number, (cores, size, _) in enumerate(tasks)
    }
    migratable = [number for number, (_, _, can_migrate) in enumerate(tasks) if can_migrate]

    def fits(blocking: Any) -> bool:
        remaining = [reservation for key, reservation in reservations.items() if key not in blocking]
        return try_reserve(requirement, compute_free_resources(NODE, remaining)) is not None

    blocking = find_blocking_tasks(requirement, NODE, reservations, migratable)
    assert set(blocking) <= set(migratable)
    if blocking:
        assert fits(blocking)
        assert not any(fits(fewer) for fewer in itertools.combinations(blocking, len(blocking) - 1) if fewer)
    else:
        assert fits([]) or not fits(migratable)


async def test_migrates_to_free_capacity(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rebalancer, "MIN_WAIT", 0.1)
    release_source, release_target = latch("home"), latch("b")
    async with mesh("a", nodes=(migration_node("a", ram=16 * GB), migration_node("b", ram=4 * GB))) as cluster:
        future, driver = await start_task(cluster, migrate=True, ram="2GB")
        with dask.annotate(mesh={"ram": "15GB"}):
            large = cluster.client.submit(str, "large", pure=False)
        await async_wait_for(driver.last_request)
        assert (driver.last_request().source, driver.last_request().target) == ("a", "b")
        driver.send_status("b", "arrived")
        assert await large == "large", "both tasks run concurrently"
        assert cluster.count_results([large]) == {"a": 1}
        (text,) = [text for kind, text, _ in driver.events if kind == "migration-completed"]
        assert "a waiting task needs the capacity on a" in text
        release_target.set()
        assert await future == "b"
        release_source.set()


async def test_migrates_to_faster_node(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rebalancer, "MIN_GAIN", 0.0)
    release_source, release_target = latch("home"), latch("b")
    async with mesh("a", nodes=(migration_node("a", speed=1.0), migration_node("b", speed=4.0))) as cluster:
        future, driver = await start_task(cluster)
        await async_wait_for(driver.last_request)
        driver.send_status("b", "arrived")
        release_target.set()
        assert await future == "b"
        (text,) = [text for kind, text, _ in driver.events if kind == "migration-completed"]
        assert "b is 4.0 times as fast and idle" in text
        release_source.set()


async def test_no_migration_without_gain():
    release_source = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        for _ in range(3):
            cluster.plugin.lifecycle.migration.reconcile()
        assert driver.last_request() is None
        release_source.set()
        assert await future == "a"


@pytest.mark.parametrize("acknowledges", [True, False])
async def test_suspected_node_tries_migration_first(monkeypatch: pytest.MonkeyPatch, acknowledges: bool):
    monkeypatch.setattr(coordinator, "ACK_TIMEOUT", 0.1)
    release_source, release_target = latch("home"), latch("b")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        cluster.plugin.set_nodes((migration_node("a", health=Health.SUSPECTED), migration_node("b")))
        request = driver.last_request()
        assert isinstance(request, MigrationRequest)
        assert not request.post_copy
        assert cluster.plugin.recovery.duplicates.by_key == {}
        if acknowledges:
            driver.send_status("a", "started")
            monkeypatch.setattr(coordinator, "ACK_TIMEOUT", 0.0)
            cluster.plugin.lifecycle.migration.reconcile()
            assert cluster.plugin.lifecycle.migration.in_progress
            driver.send_status("a", "failed", "a is not connected")
        await async_wait_for(lambda: cluster.plugin.recovery.duplicates.by_key)
        release_source.set()
        release_target.set()
        await future
