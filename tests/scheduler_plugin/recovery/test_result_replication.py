"""Results on several machines: the loss of one makes nobody compute again."""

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
PROMPT: dict[str, Any] = {"computemesh__results__replicas": 2, "computemesh__results__min_runtime": "30 ms"}


@pytest.fixture(autouse=True)
def _nothing_has_run() -> None:
    RUNS.clear()


def slow(number: Any, size: int = 10) -> bytes:
    RUNS[number] += 1
    time.sleep(0.05)
    return bytes(size)


def quick(number: Any) -> Any:
    RUNS[number] += 1
    return number


def homes(m: Mesh, future: Any) -> set[str]:
    return {ws.name for ws in m.scheduler.tasks[future.key].who_has or ()}


async def lose(m: Mesh, name: str) -> None:
    """Let a worker vanish as a killed one does."""
    await m.scheduler.remove_worker(m.workers[name].address, stimulus_id="test", expected=True, close=True)


@pytest.mark.parametrize(
    ("size", "seconds", "copied"),
    [(10, 0.1, True), (1_000_000, 9, True), (1_000_001, 9, False), (10, 0.09, False)],
)
def test_what_is_small_and_took_a_while_is_worth_a_copy(size: int, seconds: float, copied: bool):
    assert ReplicationConfig().should_replicate(size, seconds) is copied
    assert not ReplicationConfig(replicas=1).should_replicate(size, seconds)


async def test_small_results_survive_a_machine_without_running_again():
    async with mesh("a", "b", "c", nodes=NODES, **PROMPT) as m:
        futures = m.client.map(slow, range(12))
        await wait(futures)
        await async_wait_for(lambda: all(len(homes(m, future)) == 2 for future in futures))
        for _ in range(5):
            m.scheduler.extensions["amm"].run_once()
        await lose(m, "a")
        assert await m.client.gather(futures) == [bytes(10)] * 12
        assert set(RUNS.values()) == {1}
        await async_wait_for(lambda: all(homes(m, future) == {"b", "c"} for future in futures))


async def test_nothing_is_copied_of_what_is_large_or_quick_and_nothing_remembered_of_what_is_gone():
    async with mesh("a", "b", nodes=NODES[:2], **PROMPT) as m:
        futures = [m.client.submit(slow, 1), m.client.submit(slow, 2, 2_000_000), m.client.submit(quick, 3)]
        await wait(futures)
        await async_wait_for(lambda: len(homes(m, futures[0])) == 2)
        assert [len(homes(m, future)) for future in futures] == [2, 1, 1]
        futures.clear()
        await async_wait_for(lambda: not m.scheduler.tasks)
        assert not m.plugin.recovery.replicator.replica_targets


async def test_what_somebody_asked_for_is_kept_whatever_its_size_also_when_it_is_computed_anew():
    async with mesh("a", "b", "c", nodes=NODES) as m:
        future = m.client.submit(quick, "x", pure=False)
        assert m.plugin.recovery.replicator.set_replicas([future.key], 2) == 1, "the task may still be under way"
        await future
        await async_wait_for(lambda: len(homes(m, future)) == 2)
        for name in homes(m, future):
            await lose(m, name)
        assert await future == "x"
        assert RUNS["x"] == 2
        assert m.plugin.recovery.replicator.replica_targets == {future.key: 2}
        with pytest.raises(InvalidRequirementError, match="Invalid value copies=0"):
            m.plugin.recovery.replicator.set_replicas([future.key], 0)


async def test_copies_go_to_another_machine_and_to_another_site_first():
    there = (node("a", site="x"), node("b", site="x"), node("c", site="y"))
    async with mesh("a", "b", "c", nodes=there, **PROMPT) as m:
        future = m.client.submit(slow, 1, workers=["a"])
        await future
        await async_wait_for(lambda: len(homes(m, future)) == 2)
        assert homes(m, future) == {"a", "c"}
