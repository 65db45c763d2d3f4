"""The attempts, outcomes and time lost that ``mesh task`` reports."""

from __future__ import annotations

import time
from typing import Any

import dask
import pytest

from computemesh.exceptions import ComputeMeshError
from computemesh.models.usage import USAGE_TOPIC, AttemptUsage, decode_usage, encode_usage
from computemesh.scheduler_plugin.diagnostics.attempt_history import parse_error_type
from computemesh.scheduler_plugin.diagnostics.tasks import match_prefix
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node
from tests.scheduler_plugin.recovery.test_attempts import RUNS, named


def get_outcomes(cluster: Mesh, key: Any) -> list[tuple[str, str]]:
    return [(row["node"], row["outcome"]) for row in cluster.plugin.diagnostics.records.describe(key)["attempts"]]


async def test_report_follows_task_lifecycle():
    release = latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        future = cluster.client.submit(held, 1, key="work-1")
        await async_wait_for(lambda: cluster.workers["desk"].state.executing_count == 1)
        [row] = cluster.plugin.diagnostics.records.describe("work-1")["attempts"]
        assert (row["node"], row["outcome"]) in {("desk", "assigned"), ("desk", "running")}
        await async_wait_for(
            lambda: cluster.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        with dask.annotate(mesh={"gpu": 1}):
            waiting = cluster.client.submit(held, 2, key="work-2")
        await async_wait_for(lambda: cluster.state(waiting) == "no-worker")
        assert cluster.plugin.diagnostics.records.describe("work-2")["attempts"] == []
        start = time.time()
        release.set()
        assert await future == 1
        report = cluster.plugin.diagnostics.records.describe("work-1")
        [row] = report["attempts"]
        assert (row["outcome"], report["state"], report["time_lost"]) == ("succeeded", "memory", 0)
        assert row["start_time"] < start <= row["start_time"] + row["seconds"] + 0.001 <= time.time() + 0.002, (
            "up to rounding"
        )
        future.release()
        await async_wait_for(lambda: "work-1" not in cluster.scheduler.tasks)
        assert cluster.plugin.diagnostics.records.describe("work-1")["attempts"] == [row]


async def test_short_task_uses_placement_record():
    async with mesh("desk", nodes=(node("desk"),)) as cluster:
        future = cluster.client.submit(int, 1, key="short-1")
        await future
        [row] = cluster.plugin.diagnostics.records.describe("short-1")["attempts"]
        assert (row["node"], row["outcome"], row["seconds"], row["reason"]) == (
            "desk",
            "succeeded",
            None,
            "within 20 ms",
        )
        assert not cluster.plugin.recovery.history.keys(), "short tasks are not recorded"


TIMESTAMPS: list[float] = []
"""Start and end time of each call of `flaky`."""


def flaky(name: str) -> str:
    """Fail on the first call."""
    RUNS[name] += 1
    TIMESTAMPS.append(time.time())
    time.sleep(0.2)
    TIMESTAMPS.append(time.time())
    if RUNS[name] == 1:
        raise ConnectionError("no route")
    return name


async def test_retried_error_counts_as_lost():
    RUNS.clear()
    TIMESTAMPS.clear()
    async with mesh("desk", nodes=(node("desk"),)) as cluster:
        submitted = time.time()
        future = cluster.client.submit(flaky, "x", key="flaky-1", retries=2)
        assert await future == "x"
        report = cluster.plugin.diagnostics.records.describe("flaky-1")
        lost, succeeded = report["attempts"]
        assert (lost["outcome"], lost["recovery_node"], lost["recovery"], succeeded["outcome"]) == (
            "lost",
            "desk",
            "restarted",
            "succeeded",
        )
        assert "ConnectionError" in lost["reason"]
        start, end, retry_start, _ = TIMESTAMPS
        assert report["time_lost"] == lost["time_lost"]
        assert end - start <= lost["time_lost"] + 0.001 <= retry_start - submitted + 0.002, (
            "time lost excludes queueing"
        )
        assert report["retries_left"] == 1
        [failure] = cluster.plugin.recovery.failures.newest(10)
        assert (failure["key"], failure["node"], failure["recovery_node"]) == ("flaky-1", "desk", "desk")
        cluster.plugin.recovery.failures.flush_events()
        events = {event["kind"]: event for _, event in cluster.scheduler.get_events("mesh")}
        assert events["tasks-lost"]["seconds"] == failure["seconds"]
        [reported] = events["tasks-rescheduled"]["attempts"]
        assert (reported["node"], reported["recovery_node"], reported["seconds"]) == (
            "desk",
            "desk",
            failure["seconds"],
        )


def raise_private_error(*_: Any) -> None:
    raise FileNotFoundError("/home/ada/plan")


async def test_exception_text_stays_out_of_journal():
    async with mesh("desk", nodes=(node("desk"),)) as cluster:
        future = cluster.client.submit(raise_private_error, key="bad-1", retries=1)
        with pytest.raises(FileNotFoundError):
            await future
        cluster.plugin.recovery.failures.flush_events()
        retried, final = cluster.plugin.recovery.failures.newest(10)
        assert (retried["cause"], retried["recovery"]) == ("it raised FileNotFoundError", "restarted")
        assert (final["cause"], final["recovery"], final["recovery_node"]) == (
            "it raised FileNotFoundError",
            "the task failed",
            "",
        )
        assert final["node"] == "desk"
        for released in (False, True):
            if released:
                future.release()
                await async_wait_for(lambda: "bad-1" not in cluster.scheduler.tasks)
            report = await cluster.plugin.diagnostics.details.describe_task("bad-1")
            assert [row["outcome"] for row in report["attempts"]] == ["lost", "erred"]
            assert all("FileNotFoundError('/home/ada" in row["reason"] for row in report["attempts"])
            assert "in raise_private_error" in report["traceback"]
            assert "erred" not in report["message"]
        assert "/home/ada" not in str(cluster.plugin.recovery.failures.newest(10))
        assert "/home/ada" not in str(cluster.scheduler.get_events("mesh"))


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("ValueError('x')", "ValueError"),
        ("module.Odd(1)", "module.Odd"),
        ("my password (old)", "an error"),
        ("", "an error"),
    ],
)
def test_parse_error_type(text, kind):
    assert parse_error_type(text) == kind


async def test_lost_replica_loses_no_time():
    RUNS.clear()
    releases = {name: latch(name) for name in "abc"}
    async with mesh(*"abc", nodes=tuple(map(node, "abc"))) as cluster:
        with dask.annotate(mesh={"replicas": 2}):
            future = cluster.client.submit(named, pure=False, key="race-1")
        await async_wait_for(lambda: RUNS.total() == 2)
        first = cluster.scheduler.tasks["race-1"].processing_on
        await async_wait_for(lambda: any(seconds > 0.05 for seconds in first.executing.values()))
        await cluster.scheduler.remove_worker(first.address, stimulus_id="test")
        await async_wait_for(lambda: RUNS.total() == 3)
        winner = cluster.scheduler.tasks["race-1"].processing_on.name
        [loser] = {"a", "b", "c"} - {winner, first.name}
        releases[winner].set()
        assert await future == winner
        report = cluster.plugin.diagnostics.records.describe("race-1")
        assert set(get_outcomes(cluster, "race-1")) == {
            (first.name, "lost"),
            (winner, "succeeded"),
            (loser, "superseded"),
        }
        lost = next(row for row in report["attempts"] if row["outcome"] == "lost")
        assert report["message"].startswith(f"race-1 ran on {winner} and is done")
        assert lost["seconds"] >= 0.05
        assert (lost["recovery_node"], lost["time_lost"], lost["recovery"], report["time_lost"]) == (
            winner,
            0,
            "continued as a duplicate",
            0,
        )
        for release in releases.values():
            release.set()


async def test_cancellation_is_recorded():
    release = latch("latch")
    async with mesh("desk", nodes=(node("desk"),)) as cluster:
        future = cluster.client.submit(held, 1, key="work-1")
        await async_wait_for(lambda: cluster.plugin.diagnostics.records.describe("work-1")["attempts"][-1:] != [])
        await async_wait_for(
            lambda: cluster.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        await future.cancel()
        await async_wait_for(lambda: "work-1" not in cluster.scheduler.tasks)
        assert get_outcomes(cluster, "work-1") == [("desk", "cancelled")]
        release.set()


async def test_checkpoint_reduces_time_lost():
    release = latch("latch")
    async with mesh(("laptop", 1), ("desk", 1), nodes=(node("laptop"), node("desk"))) as cluster:
        future = cluster.client.submit(held, 1, key="work-1", workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: cluster.plugin.diagnostics.records.describe("work-1")["attempts"][-1:] != [])
        await async_wait_for(
            lambda: cluster.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        address = cluster.workers["laptop"].address
        await cluster.scheduler.remove_worker(address, stimulus_id="test")
        [failure] = cluster.plugin.recovery.failures.for_task("work-1")
        assert failure.seconds == failure.runtime > 0
        saved = time.time()
        assert (
            cluster.plugin.recovery.checkpoints._record_resume("work-1", cluster.workers["desk"].address, saved, 0.001)
            == 0.001
        )
        release.set()
        await future
        report = cluster.plugin.diagnostics.records.describe("work-1")
        assert [(row["outcome"], row["checkpoint"]) for row in report["attempts"]] == [
            ("lost", None),
            ("succeeded", saved),
        ]
        assert (report["time_lost"], report["attempts"][0]["recovery"]) == (0.001, "resumed from a checkpoint")


async def test_resolve_key_prefix():
    async with mesh("desk", nodes=(node("desk"),)) as cluster:
        futures = [cluster.client.submit(int, number, key=f"int-{number}") for number in range(12)]
        futures.append(cluster.client.submit(int, 5, key=("part-ab", 0, 1)))
        await cluster.client.gather(futures)
        assert await cluster.plugin.diagnostics.records.resolve_key("int-1") == "int-1", "exact match"
        assert await cluster.plugin.diagnostics.records.resolve_key("int-7") == "int-7"
        assert await cluster.plugin.diagnostics.records.resolve_key("part-a") == ("part-ab", 0, 1)
        with pytest.raises(ComputeMeshError, match="12 task keys start with 'int', such as int-0, int-1"):
            await cluster.plugin.diagnostics.records.resolve_key("int")
        with pytest.raises(ComputeMeshError, match="No task key starts with 'sum'"):
            await cluster.plugin.diagnostics.records.resolve_key("sum")


async def test_history_is_bounded():
    async with mesh("desk", nodes=(node("desk"),), computemesh__placement__history_size=8) as cluster:
        with dask.annotate(mesh={"cpu": 1}):
            await cluster.client.gather(cluster.client.map(int, range(30)))
        assert len(cluster.plugin.recovery.history.keys()) == 8
        cluster.plugin.log_event(USAGE_TOPIC, encode_usage(AttemptUsage(run, 1.0, 1.0, 1) for run in range(100)))
        assert len(cluster.plugin.recovery.history.usage) == 8


@pytest.mark.parametrize("message", [None, 3, {}, {"used": 3}, {"used": [["x"]]}, {"used": [[1, 2, 3, None]]}])
def test_malformed_usage_is_ignored(message):
    assert decode_usage(message) == []


def test_usage_round_trip():
    assert decode_usage(encode_usage([AttemptUsage(1, 2.0, 3.0, 4)])) == [AttemptUsage(1, 2.0, 3.0, 4)]


def test_match_prefix():
    keys = ["sum-1", "sum-2", ("sum-3", 0), "other"]
    assert match_prefix("sum-", keys) == {"sum-1": "sum-1", "sum-2": "sum-2", "('sum-3', 0)": ("sum-3", 0)}
    assert match_prefix("('sum-3', 0", keys) == {"('sum-3', 0)": ("sum-3", 0)}
