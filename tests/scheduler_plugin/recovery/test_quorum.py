"""With `agree=`, a quorum's results are compared by the user's function, on a node."""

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
from tests.scheduler_plugin.recovery.test_attempts import RUNS, submitted

NOISE = {"a": 0.0, "b": 1e-12, "c": -1e-12}


@pytest.fixture(autouse=True)
def _nothing_has_run() -> None:
    RUNS.clear()


def measured(odd: str = "") -> float:
    """Come to 1 but for the last bits, on the odd node to 2."""
    name = get_worker().name
    RUNS[name] += 1
    return 2.0 if name == odd else 1.0 + NOISE[name]


def close(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-9)


def broken(one: float, other: float) -> bool:
    raise TypeError("no numbers")


def patient(one: float, other: float) -> bool:
    RUNS["comparing"] += 1
    held()
    return close(one, other)


async def quorate(m: Mesh) -> list[tuple[str, str]]:
    heard: list[tuple[str, str]] = []
    for plugin in (DigestPlugin(), ComparisonPlugin()):
        await m.client.register_plugin(plugin)
    m.plugin.event_reported.connect(lambda kind, text, node, data: heard.append((kind, node)))
    return heard


async def test_results_agree_by_the_users_function_though_their_contents_differ():
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        heard = await quorate(m)
        future = await submitted(m, measured, quorum=2, agree=close)
        assert close(await future, 1.0)
        assert RUNS == {"a": 1, "b": 1}
        assert heard == []
        ends = sorted(row["outcome"] for row in m.plugin.diagnostics.records.describe(future.key)["attempts"])
        assert ends == ["matched", "succeeded"]


async def test_disagreement_goes_to_a_third_node_and_names_the_odd_one():
    async with mesh("a", "b", nodes=(node("a"), node("b"), node("c"))) as m:
        heard = await quorate(m)
        future = await submitted(m, measured, "b", quorum=2, agree=close)
        await async_wait_for(lambda: RUNS == {"a": 1, "b": 1})
        await m.join("c")
        assert close(await future, 1.0)
        assert RUNS == {"a": 1, "b": 1, "c": 1}
        assert heard == [("quorum-mismatch", "b")]
        ends = {row["node"]: row["outcome"] for row in m.plugin.diagnostics.records.describe(future.key)["attempts"]}
        assert ends["b"] == "mismatch"


async def test_a_function_that_raises_ends_the_task_with_one_clear_error():
    async with mesh("a", "b", "c", nodes=tuple(map(node, "abc"))) as m:
        await quorate(m)
        with pytest.raises(QuorumError, match=r"agree=broken cannot compare what .* it raised TypeError: no numbers"):
            await (await submitted(m, measured, quorum=2, agree=broken))
        assert RUNS.total() == 2, "no further node is asked for what none can say"


async def test_results_that_are_too_large_to_copy_say_so_and_equal_ones_need_no_copy():
    async with mesh("a", "b", nodes=(node("a"), node("b")), computemesh__quorum__max_compare_size="10 B") as m:
        await quorate(m)
        with pytest.raises(
            QuorumError, match=r"at most 10 B are copied for that \(computemesh.quorum.max-compare-size\)"
        ):
            await (await submitted(m, measured, quorum=2, agree=close))
        assert await (await submitted(m, pow, 2, 9, quorum=2, agree=broken)) == 512


async def test_a_node_that_dies_during_the_comparison_is_replaced():
    gate = latch("latch")
    async with mesh("a", "b", nodes=(node("a"), node("b"), node("c"))) as m:
        heard = await quorate(m)
        future = await submitted(m, measured, quorum=2, agree=patient)
        await async_wait_for(lambda: RUNS["comparing"] == 1)
        official = m.scheduler.tasks[future.key].processing_on
        await m.scheduler.remove_worker(official.address, stimulus_id="test")
        await m.join("c")
        gate.set()
        assert close(await future, 1.0)
        assert RUNS["c"] == 1
        assert heard[0][0] != "quorum-mismatch"


def test_a_function_that_cannot_compare_one_result_finds_it_different_and_is_not_to_blame():
    function = pickle.dumps(close)
    assert compare_results(function, 1.0, 1.0 + 1e-12) == {"agree": True}
    assert compare_results(function, 1.0, None) == {"agree": False}
    assert "TypeError" in compare_results(function, "x", "y")["error"]
    assert "cannot be deserialized" in compare_results(b"junk", 1, 1)["error"]


def test_the_function_travels_as_bytes_that_nobody_opens():
    name, data = pickle.loads(pickle.dumps(Comparator(close)))
    assert name == "close"
    assert pickle.loads(data)(1.0, 1.0)
    assert parse_comparator((name, data)) == parse_comparator([name, data]) == (name, data)


@pytest.mark.parametrize("value", ["equal", 3, float, ("x", "y")])
def test_what_is_no_function_is_refused_with_its_value(value: Any):
    with pytest.raises(InvalidRequirementError, match="Expected a function that compares two results"):
        parse_comparator(value)


def test_a_function_that_drags_data_along_is_refused():
    data = b"x" * 200_000
    with pytest.raises(SerializationError, match="Remove its references to large objects"):
        Comparator(lambda one, other: one == other == data).serialize()
