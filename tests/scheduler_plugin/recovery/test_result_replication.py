"""Automatic and requested replication of results."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import pytest
from distributed import wait

from computemesh.exceptions import InvalidRequirementError
from computemesh.scheduler_plugin.recovery.result_replication import ReplicationConfig
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, mesh, node

RUNS: Counter[Any] = Counter()
"""How often each task ran."""
NODES = tuple(map(node, "abc"))
REPLICATION_CONFIG: dict[str, Any] = {"computemesh__results__replicas": 2, "computemesh__results__min_runtime": "30 ms"}


@pytest.fixture(autouse=True)
def _reset_runs() -> None:
    RUNS.clear()


def slow(number: Any, size: int = 10) -> bytes:
    RUNS[number] += 1
    time.sleep(0.05)
    return bytes(size)


def quick(number: Any) -> Any:
    RUNS[number] += 1
    return number


def get_holders(cluster: Mesh, future: Any) -> set[str]:
    return {ws.name for ws in cluster.scheduler.tasks[future.key].who_has or ()}


async def remove_worker(cluster: Mesh, name: str) -> None:
    """Remove a worker without copying its results."""
    await cluster.scheduler.remove_worker(cluster.workers[name].address, stimulus_id="test", expected=True, close=True)


@pytest.mark.parametrize(
    ("size", "seconds", "copied"),
    [(10, 0.1, True), (1_000_000, 9, True), (1_000_001, 9, False), (10, 0.09, False)],
)
def test_should_replicate(size: int, seconds: float, copied: bool):
    assert ReplicationConfig().should_replicate(size, seconds) is copied
    assert not ReplicationConfig(replicas=1).should_replicate(size, seconds)


async def test_small_results_survive_node_loss():
    async with mesh("a", "b", "c", nodes=NODES, **REPLICATION_CONFIG) as cluster:
        futures = cluster.client.map(slow, range(12))
        await wait(futures)
        await async_wait_for(lambda: all(len(get_holders(cluster, future)) == 2 for future in futures))
        for _ in range(5):
            cluster.scheduler.extensions["amm"].run_once()
        await remove_worker(cluster, "a")
        assert await cluster.client.gather(futures) == [bytes(10)] * 12
        assert set(RUNS.values()) == {1}
        await async_wait_for(lambda: all(get_holders(cluster, future) == {"b", "c"} for future in futures))


async def test_replication_thresholds_and_cleanup():
    async with mesh("a", "b", nodes=NODES[:2], **REPLICATION_CONFIG) as cluster:
        futures = [
            cluster.client.submit(slow, 1),
            cluster.client.submit(slow, 2, 2_000_000),
            cluster.client.submit(quick, 3),
        ]
        await wait(futures)
        await async_wait_for(lambda: len(get_holders(cluster, futures[0])) == 2)
        assert [len(get_holders(cluster, future)) for future in futures] == [2, 1, 1]
        futures.clear()
        await async_wait_for(lambda: not cluster.scheduler.tasks)
        assert not cluster.plugin.recovery.replicator.replica_targets


async def test_request_survives_recomputation():
    async with mesh("a", "b", "c", nodes=NODES) as cluster:
        future = cluster.client.submit(quick, "x", pure=False)
        assert cluster.plugin.recovery.replicator.set_replicas([future.key], 2) == 1, (
            "the task may not have arrived yet"
        )
        await future
        await async_wait_for(lambda: len(get_holders(cluster, future)) == 2)
        for name in get_holders(cluster, future):
            await remove_worker(cluster, name)
        assert await future == "x"
        assert RUNS["x"] == 2
        assert cluster.plugin.recovery.replicator.replica_targets == {future.key: 2}
        with pytest.raises(InvalidRequirementError, match="Invalid value copies=0"):
            cluster.plugin.recovery.replicator.set_replicas([future.key], 0)


async def test_replicas_prefer_another_site():
    nodes = (node("a", site="x"), node("b", site="x"), node("c", site="y"))
    async with mesh("a", "b", "c", nodes=nodes, **REPLICATION_CONFIG) as cluster:
        future = cluster.client.submit(slow, 1, workers=["a"])
        await future
        await async_wait_for(lambda: len(get_holders(cluster, future)) == 2)
        assert get_holders(cluster, future) == {"a", "c"}
