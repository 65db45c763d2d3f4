"""Comparison of quorum results with an ``agree=`` function."""

from __future__ import annotations

import math
import pickle
from typing import Any

import pytest
from distributed import get_worker

from computemesh.exceptions import InvalidRequirementError, QuorumError, SerializationError
from computemesh.models.task_options import Comparator, parse_comparator
from computemesh.node_agent.worker.quorum import ComparisonPlugin, DigestPlugin, compare_results
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node
from tests.scheduler_plugin.recovery.test_attempts import RUNS, submit_with_options

NOISE = {"a": 0.0, "b": 1e-12, "c": -1e-12}


@pytest.fixture(autouse=True)
def _reset_runs() -> None:
    RUNS.clear()


def measure(faulty_node: str = "") -> float:
    """Return 1 plus node-specific noise, or 2 on `faulty_node`."""
    name = get_worker().name
    RUNS[name] += 1
    return 2.0 if name == faulty_node else 1.0 + NOISE[name]


def close(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-9)


def broken(one: float, other: float) -> bool:
    raise TypeError("no numbers")


def blocking_close(one: float, other: float) -> bool:
    RUNS["comparing"] += 1
    held()
    return close(one, other)


async def enable_quorum(cluster: Mesh) -> list[tuple[str, str]]:
    events: list[tuple[str, str]] = []
    for plugin in (DigestPlugin(), ComparisonPlugin()):
        await cluster.client.register_plugin(plugin)
    cluster.plugin.event_reported.connect(lambda kind, text, node, data: events.append((kind, node)))
    return events


async def test_comparator_accepts_close_results():
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        events = await enable_quorum(cluster)
        future = await submit_with_options(cluster, measure, quorum=2, agree=close)
        assert close(await future, 1.0)
        assert RUNS == {"a": 1, "b": 1}
        assert events == []
        outcomes = sorted(row["outcome"] for row in cluster.plugin.diagnostics.records.describe(future.key)["attempts"])
        assert outcomes == ["matched", "succeeded"]


async def test_mismatch_starts_third_attempt():
    async with mesh("a", "b", nodes=(node("a"), node("b"), node("c"))) as cluster:
        events = await enable_quorum(cluster)
        future = await submit_with_options(cluster, measure, "b", quorum=2, agree=close)
        await async_wait_for(lambda: RUNS == {"a": 1, "b": 1})
        await cluster.join("c")
        assert close(await future, 1.0)
        assert RUNS == {"a": 1, "b": 1, "c": 1}
        assert events == [("quorum-mismatch", "b")]
        outcomes = {
            row["node"]: row["outcome"] for row in cluster.plugin.diagnostics.records.describe(future.key)["attempts"]
        }
        assert outcomes["b"] == "mismatch"


async def test_comparator_error_fails_task():
    async with mesh("a", "b", "c", nodes=tuple(map(node, "abc"))) as cluster:
        await enable_quorum(cluster)
        with pytest.raises(
            QuorumError, match=r"agree=broken cannot compare the results .* it raised TypeError: no numbers"
        ):
            await (await submit_with_options(cluster, measure, quorum=2, agree=broken))
        assert RUNS.total() == 2, "no extra attempt is started"


async def test_compare_size_limit():
    async with mesh("a", "b", nodes=(node("a"), node("b")), computemesh__quorum__max_compare_size="10 B") as cluster:
        await enable_quorum(cluster)
        with pytest.raises(QuorumError, match=r"the limit is 10 B \(computemesh.quorum.max-compare-size\)"):
            await (await submit_with_options(cluster, measure, quorum=2, agree=close))
        assert await (await submit_with_options(cluster, pow, 2, 9, quorum=2, agree=broken)) == 512


async def test_worker_death_during_comparison():
    release = latch("latch")
    async with mesh("a", "b", nodes=(node("a"), node("b"), node("c"))) as cluster:
        events = await enable_quorum(cluster)
        future = await submit_with_options(cluster, measure, quorum=2, agree=blocking_close)
        await async_wait_for(lambda: RUNS["comparing"] == 1)
        primary = cluster.scheduler.tasks[future.key].processing_on
        await cluster.scheduler.remove_worker(primary.address, stimulus_id="test")
        await cluster.join("c")
        release.set()
        assert close(await future, 1.0)
        assert RUNS["c"] == 1
        assert events[0][0] != "quorum-mismatch"


def test_incomparable_result_is_a_mismatch():
    function = pickle.dumps(close)
    assert compare_results(function, 1.0, 1.0 + 1e-12) == {"agree": True}
    assert compare_results(function, 1.0, None) == {"agree": False}
    assert "TypeError" in compare_results(function, "x", "y")["error"]
    assert "cannot be deserialized" in compare_results(b"junk", 1, 1)["error"]


def test_comparator_stays_serialized():
    name, data = pickle.loads(pickle.dumps(Comparator(close)))
    assert name == "close"
    assert pickle.loads(data)(1.0, 1.0)
    assert parse_comparator((name, data)) == parse_comparator([name, data]) == (name, data)


@pytest.mark.parametrize("value", ["equal", 3, float, ("x", "y")])
def test_invalid_comparator_is_rejected(value: Any):
    with pytest.raises(InvalidRequirementError, match="Expected a function that compares two results"):
        parse_comparator(value)


def test_large_comparator_is_rejected():
    data = b"x" * 200_000
    with pytest.raises(SerializationError, match="Remove its references to large objects"):
        Comparator(lambda one, other: one == other == data).serialize()
