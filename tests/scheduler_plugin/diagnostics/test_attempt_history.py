"""`mesh task`: every execution of a task is on record, with what became of it and the time that was lost."""

from __future__ import annotations

import time
from typing import Any

import dask
import pytest

from computemesh.exceptions import ComputeMeshError
from computemesh.models.usage import USAGE_TOPIC, AttemptUsage, decode_usage, encode_usage
from computemesh.scheduler_plugin.diagnostics.attempt_history import parse_error_type
from computemesh.scheduler_plugin.diagnostics.tasks import match_prefix
from computemesh.security.certificates import Peer, Role
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node
from tests.scheduler_plugin.recovery.test_attempts import RUNS, named


def ends(m: Mesh, key: Any) -> list[tuple[str, str]]:
    return [(row["node"], row["outcome"]) for row in m.plugin.diagnostics.records.describe(key)["attempts"]]


async def test_a_task_is_on_record_while_it_waits_runs_is_done_and_long_after():
    gate = latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as m:
        future = m.client.submit(held, 1, key="work-1")
        await async_wait_for(lambda: m.workers["desk"].state.executing_count == 1)
        [row] = m.plugin.diagnostics.records.describe("work-1")["attempts"]
        assert (row["node"], row["outcome"]) in {("desk", "assigned"), ("desk", "running")}
        await async_wait_for(
            lambda: m.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        with dask.annotate(mesh={"gpu": 1}):
            waiting = m.client.submit(held, 2, key="work-2")
        await async_wait_for(lambda: m.state(waiting) == "no-worker")
        assert m.plugin.diagnostics.records.describe("work-2")["attempts"] == []
        began = time.time()
        gate.set()
        assert await future == 1
        found = m.plugin.diagnostics.records.describe("work-1")
        [row] = found["attempts"]
        assert (row["outcome"], found["state"], found["time_lost"]) == ("succeeded", "memory", 0)
        assert row["start_time"] < began <= row["start_time"] + row["seconds"] + 0.001 <= time.time() + 0.002, (
            "up to rounding"
        )
        future.release()
        await async_wait_for(lambda: "work-1" not in m.scheduler.tasks)
        assert m.plugin.diagnostics.records.describe("work-1")["attempts"] == [row]


async def test_a_task_too_short_for_a_record_of_its_own_is_known_by_where_it_was_placed():
    async with mesh("desk", nodes=(node("desk"),)) as m:
        future = m.client.submit(int, 1, key="short-1")
        await future
        [row] = m.plugin.diagnostics.records.describe("short-1")["attempts"]
        assert (row["node"], row["outcome"], row["seconds"], row["reason"]) == (
            "desk",
            "succeeded",
            None,
            "within 20 ms",
        )
        assert not m.plugin.recovery.history.keys(), "plain short tasks cost nothing"


MOMENTS: list[float] = []
"""When `unsteady` began and ended, each time."""


def unsteady(name: str) -> str:
    """Raise once, after a while."""
    RUNS[name] += 1
    MOMENTS.append(time.time())
    time.sleep(0.2)
    MOMENTS.append(time.time())
    if RUNS[name] == 1:
        raise ConnectionError("no route")
    return name


async def test_an_error_that_retries_forgive_is_a_failure_with_the_time_that_it_cost():
    RUNS.clear()
    MOMENTS.clear()
    async with mesh("desk", nodes=(node("desk"),)) as m:
        submitted = time.time()
        future = m.client.submit(unsteady, "x", key="unsteady-1", retries=2)
        assert await future == "x"
        found = m.plugin.diagnostics.records.describe("unsteady-1")
        lost, won = found["attempts"]
        assert (lost["outcome"], lost["recovery_node"], lost["recovery"], won["outcome"]) == (
            "lost",
            "desk",
            "restarted",
            "succeeded",
        )
        assert "ConnectionError" in lost["reason"]
        began, ended, again, _ = MOMENTS
        assert found["time_lost"] == lost["time_lost"]
        assert ended - began <= lost["time_lost"] + 0.001 <= again - submitted + 0.002, (
            "what it had run, and no waiting"
        )
        assert found["retries_left"] == 1
        [loss] = m.plugin.recovery.failures.newest(10)
        assert (loss["key"], loss["node"], loss["recovery_node"]) == ("unsteady-1", "desk", "desk")
        m.plugin.recovery.failures.flush_events()
        events = {event["kind"]: event for _, event in m.scheduler.get_events("mesh")}
        assert events["tasks-lost"]["seconds"] == loss["seconds"]
        [told_of] = events["tasks-rescheduled"]["attempts"]
        assert (told_of["node"], told_of["recovery_node"], told_of["seconds"]) == ("desk", "desk", loss["seconds"])


def secretive(*_: Any) -> None:
    raise FileNotFoundError("/home/ada/plan")


async def test_what_a_task_raised_is_for_its_user_alone_also_when_its_future_is_gone():
    async with mesh("desk", nodes=(node("desk"),)) as m:
        m.plugin.users.register(m.client.id, Peer(Role.USER, "ada", 1), m.scheduler)
        future = m.client.submit(secretive, key="bad-1", retries=1)
        with pytest.raises(FileNotFoundError):
            await future
        m.plugin.recovery.failures.flush_events()
        again, ended = m.plugin.recovery.failures.newest(10)
        assert (again["cause"], again["recovery"]) == ("it raised FileNotFoundError", "restarted")
        assert (ended["cause"], ended["recovery"], ended["recovery_node"]) == (
            "it raised FileNotFoundError",
            "the task failed",
            "",
        )
        assert ended["node"] == "desk"
        for released in (False, True):
            if released:
                future.release()
                await async_wait_for(lambda: "bad-1" not in m.scheduler.tasks)
            for who, reads in (("", True), ("ada", True), ("eve", False)):
                found = await m.plugin.diagnostics.details.describe_task("bad-1", who)
                assert [row["outcome"] for row in found["attempts"]] == ["lost", "erred"]
                assert all(("/home/ada" in row["reason"]) is reads for row in found["attempts"])
                assert all("FileNotFoundError" in row["reason"] for row in found["attempts"])
                assert ("in secretive" in found["traceback"], found["is_owner"]) == (reads, reads)
                assert ("/home/ada" in str(found)) is reads
        assert "/home/ada" not in str(m.scheduler.get_events("mesh"))


@pytest.mark.parametrize(
    ("written", "kind"),
    [
        ("ValueError('x')", "ValueError"),
        ("module.Odd(1)", "module.Odd"),
        ("my password (old)", "an error"),
        ("", "an error"),
    ],
)
def test_of_an_error_others_are_told_its_type(written, kind):
    assert parse_error_type(written) == kind


async def test_the_race_of_replicas_is_on_record_and_a_dead_one_has_lost_no_time():
    RUNS.clear()
    gates = {name: latch(name) for name in "abc"}
    async with mesh(*"abc", nodes=tuple(map(node, "abc"))) as m:
        with dask.annotate(mesh={"replicas": 2}):
            future = m.client.submit(named, pure=False, key="race-1")
        await async_wait_for(lambda: RUNS.total() == 2)
        first = m.scheduler.tasks["race-1"].processing_on
        await m.scheduler.remove_worker(first.address, stimulus_id="test")
        await async_wait_for(lambda: RUNS.total() == 3)
        winner = m.scheduler.tasks["race-1"].processing_on.name
        [loser] = {"a", "b", "c"} - {winner, first.name}
        gates[winner].set()
        assert await future == winner
        found = m.plugin.diagnostics.records.describe("race-1")
        assert set(ends(m, "race-1")) == {(first.name, "lost"), (winner, "succeeded"), (loser, "superseded")}
        lost = next(row for row in found["attempts"] if row["outcome"] == "lost")
        assert (lost["recovery_node"], lost["time_lost"], lost["recovery"], found["time_lost"]) == (
            winner,
            0,
            "continued as a duplicate",
            0,
        )
        for gate in gates.values():
            gate.set()


async def test_what_was_called_off_is_on_record():
    gate = latch("latch")
    async with mesh("desk", nodes=(node("desk"),)) as m:
        future = m.client.submit(held, 1, key="work-1")
        await async_wait_for(lambda: m.plugin.diagnostics.records.describe("work-1")["attempts"][-1:] != [])
        await async_wait_for(
            lambda: m.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        await future.cancel()
        await async_wait_for(lambda: "work-1" not in m.scheduler.tasks)
        assert ends(m, "work-1") == [("desk", "cancelled")]
        gate.set()


async def test_time_lost_is_what_has_to_be_run_again_less_what_a_checkpoint_kept():
    gate = latch("latch")
    async with mesh(("laptop", 1), ("desk", 1), nodes=(node("laptop"), node("desk"))) as m:
        future = m.client.submit(held, 1, key="work-1", workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: m.plugin.diagnostics.records.describe("work-1")["attempts"][-1:] != [])
        await async_wait_for(
            lambda: m.plugin.diagnostics.records.describe("work-1")["attempts"][0]["outcome"] == "running"
        )
        address = m.workers["laptop"].address
        await m.scheduler.remove_worker(address, stimulus_id="test")
        [loss] = m.plugin.recovery.failures.for_task("work-1")
        assert loss.seconds == loss.runtime > 0
        saved = time.time()
        assert m.plugin.recovery.checkpoints._record_resume("work-1", m.workers["desk"].address, saved, 0.001) == 0.001
        gate.set()
        await future
        found = m.plugin.diagnostics.records.describe("work-1")
        assert [(row["outcome"], row["checkpoint"]) for row in found["attempts"]] == [
            ("lost", None),
            ("succeeded", saved),
        ]
        assert (found["time_lost"], found["attempts"][0]["recovery"]) == (0.001, "resumed from a checkpoint")


async def test_a_unique_beginning_names_a_task_and_others_get_one_clear_answer():
    async with mesh("desk", nodes=(node("desk"),)) as m:
        futures = [m.client.submit(int, number, key=f"int-{number}") for number in range(12)]
        futures.append(m.client.submit(int, 5, key=("part-ab", 0, 1)))
        await m.client.gather(futures)
        assert await m.plugin.diagnostics.records.resolve_key("int-1") == "int-1", (
            "a whole key is one, though others begin with it"
        )
        assert await m.plugin.diagnostics.records.resolve_key("int-7") == "int-7"
        assert await m.plugin.diagnostics.records.resolve_key("part-a") == ("part-ab", 0, 1)
        with pytest.raises(ComputeMeshError, match="12 task keys start with 'int', such as int-0, int-1"):
            await m.plugin.diagnostics.records.resolve_key("int")
        with pytest.raises(ComputeMeshError, match="No task key starts with 'sum'"):
            await m.plugin.diagnostics.records.resolve_key("sum")


async def test_the_record_has_a_bound():
    async with mesh("desk", nodes=(node("desk"),), computemesh__placement__history_size=8) as m:
        with dask.annotate(mesh={"cpu": 1}):
            await m.client.gather(m.client.map(int, range(30)))
        assert len(m.plugin.recovery.history.keys()) == 8
        m.plugin.log_event(USAGE_TOPIC, encode_usage(AttemptUsage(run, 1.0, 1.0, 1) for run in range(100)))
        assert len(m.plugin.recovery.history.usage) == 8


@pytest.mark.parametrize("message", [None, 3, {}, {"used": 3}, {"used": [["x"]]}, {"used": [[1, 2, 3, None]]}])
def test_whatever_a_client_logs_as_usage_harms_nothing(message):
    assert decode_usage(message) == []


def test_usage_comes_as_it_was_told():
    assert decode_usage(encode_usage([AttemptUsage(1, 2.0, 3.0, 4)])) == [AttemptUsage(1, 2.0, 3.0, 4)]


def test_keys_are_compared_as_they_are_written():
    keys = ["sum-1", "sum-2", ("sum-3", 0), "other"]
    assert match_prefix("sum-", keys) == {"sum-1": "sum-1", "sum-2": "sum-2", "('sum-3', 0)": ("sum-3", 0)}
    assert match_prefix("('sum-3', 0", keys) == {"('sum-3', 0)": ("sum-3", 0)}
