"""What screens are told of work: jobs with their stages in the order of the data, in words that add up."""

from __future__ import annotations

from typing import Any

import dask
import pytest
from distributed import Client
from distributed.client import SourceCode
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import ComputeMeshError
from computemesh.models.jobs import CELL_FILENAME_PREFIX, DetachedJobRecord, find_source_cell
from computemesh.scheduler_plugin.diagnostics import job_progress as jobs
from computemesh.scheduler_plugin.diagnostics.job_progress import sort_stages, summarize_states
from computemesh.security.certificates import Peer, Role
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node


def test_every_task_is_in_one_of_five_counts():
    states = {"waiting": 1, "queued": 2, "no-worker": 3, "processing": 4, "memory": 5, "released": 6, "erred": 7}
    assert summarize_states(states) == {"waiting": 6, "running": 4, "done": 11, "failed": 7, "cancelled": 0}
    found = summarize_states({**states, "forgotten": 10}, failed=2, cancelled=3)
    assert found == {"waiting": 6, "running": 4, "done": 16, "failed": 9, "cancelled": 3}


@pytest.mark.parametrize(
    ("after", "ordered"),
    [
        ({"write": {"join"}, "join": {"read", "filter"}, "filter": {"read"}, "read": set()}, "read filter join write"),
        ({"sum": {"sum", "read"}, "read": set()}, "read sum"),
        ({"a": {"b"}, "b": {"a"}, "c": {"a"}, "d": set()}, "d a b c"),
        ({}, ""),
    ],
)
def test_a_stage_comes_behind_those_it_reads_from(after, ordered):
    assert sort_stages(after) == ordered.split()


@given(st.dictionaries(st.sampled_from("abcdef"), st.sets(st.sampled_from("abcdef"))))
def test_no_stage_is_lost_or_twice(after):
    assert sorted(sort_stages(after)) == sorted(after)


@pytest.mark.parametrize("code", [(), (SourceCode("x = 1", 1, 1, "/home/ada/x.py"),), (3,)])
def test_only_what_our_notebooks_tell_of_a_cell_is_taken_for_one(code):
    assert find_source_cell(code) == ("", "")
    assert find_source_cell((*code, SourceCode("a = 1", 0, 0, f"{CELL_FILENAME_PREFIX}7"))) == ("7", "a = 1")


# ---------------------------------------------------------------- on a scheduler


def is_user(m: Mesh, client: Any, name: str) -> None:
    m.plugin.users.register(client.id, Peer(Role.USER, name, 1), m.scheduler)


def sends_from(client: Any, cell: str, title: str) -> None:
    """Have a client tell what a notebook's would."""
    client._get_computation_code = lambda **_: (SourceCode(title, 0, 0, f"{CELL_FILENAME_PREFIX}{cell}"),)


async def jobs_of(m: Mesh, user: str = "") -> dict[str, dict[str, Any]]:
    """Return the jobs by title."""
    titles = m.plugin.jobs.get_titles(user)
    return {titles.get(job["id"], ""): job for job in (await m.plugin.diagnostics.progress.report())["jobs"]}


def fails(number: int) -> None:
    raise ValueError(number)


async def test_cells_of_two_people_that_run_the_same_function_are_jobs_of_their_own():
    gate = latch("latch")
    async with (
        mesh("desk", "rack", nodes=(node("desk"), node("rack"))) as m,
        Client(m.scheduler.address, asynchronous=True, set_as_default=False) as other,
    ):
        is_user(m, m.client, "ada")
        is_user(m, other, "eve")
        sends_from(m.client, "1", "password = 'x'")
        sends_from(other, "1", "hers")
        first = m.client.map(held, range(3), key=[f"held-a{number}" for number in range(3)])
        after = m.client.submit(sum, first, key="sum-1")
        hers = other.map(held, range(9), key=[f"held-b{number}" for number in range(9)])
        await async_wait_for(lambda: "held-b8" in m.scheduler.tasks and "sum-1" in m.scheduler.tasks)
        sends_from(m.client, "2", "next cell")
        failed = m.client.map(fails, range(2), key=["fails-1", "fails-2"])
        await async_wait_for(lambda: "fails-2" in m.scheduler.tasks)
        found = await jobs_of(m)
        assert {title: job["user"] for title, job in found.items()} == {
            "password = 'x'": "ada", "hers": "eve", "next cell": "ada",
        }  # fmt: skip
        assert set(m.plugin.jobs.get_titles("eve").values()) == {"hers"}
        assert "password" not in str(await m.plugin.diagnostics.progress.report())
        stages = {stage["name"]: stage for stage in found["password = 'x'"]["stages"]}
        assert [sum(job["tasks"].values()) for job in found.values()].count(9) == 1
        assert (stages["sum"]["dependencies"], sum(stages["held"]["tasks"].values())) == (["held"], 3)

        hers_now = found["hers"]
        page = m.plugin.diagnostics.details.describe_stage(f"{hers_now['id']} held")
        assert {task["key"][:6] for task in page["tasks"]} == {"held-b"}
        gate.set()
        assert await after == 3
        await other.gather(hers)
        assert (await jobs_of(m))["hers"]["tasks"]["done"] == 9

        # As after a cell: nobody holds its futures when it has failed.
        await async_wait_for(lambda: all(future.status == "error" for future in failed))
        for future in (*failed, *hers):
            future.release()
        await async_wait_for(lambda: not {"fails-1", "fails-2", "held-b0"} & set(m.scheduler.tasks))
        job = (await jobs_of(m))["next cell"]
        assert job["tasks"] == {"waiting": 0, "running": 0, "done": 0, "failed": 2, "cancelled": 0}
        page = m.plugin.diagnostics.details.describe_stage(f"{job['id']} fails")
        assert {(task["key"], task["state"]) for task in page["tasks"]} == {(f"fails-{n}", "failed") for n in (1, 2)}
        assert (await m.plugin.diagnostics.details.describe_task("fails-1", "ada"))["is_owner"]
        with pytest.raises(ComputeMeshError, match="This stage has ended"):
            m.plugin.diagnostics.details.describe_stage("77 fails")


async def test_what_was_called_off_is_not_done_and_a_kept_job_is_its_users_when_their_notebook_is_gone():
    latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as m:
        async with Client(m.scheduler.address, asynchronous=True, set_as_default=False) as client:
            is_user(m, client, "ada")
            kept = client.submit(held, 1, key="held-kept")
            dropped = client.map(held, range(5), key=[f"held-{number}" for number in range(5)])
            record = DetachedJobRecord("fit", "ada", "submit", "held", 1, 0.0, 5e9)
            await client.publish_dataset(kept, name=record.dataset)
            await client.cancel(dropped)
            await async_wait_for(lambda: list(m.scheduler.tasks) == ["held-kept"])
            await async_wait_for(lambda: m.plugin.diagnostics.running.describe_all()["tasks"])
            del kept
        await async_wait_for(lambda: client.id not in m.scheduler.clients)
        (job,) = (await m.plugin.diagnostics.progress.report())["jobs"]
        assert job["tasks"] == {"waiting": 0, "running": 1, "done": 0, "failed": 0, "cancelled": 5}
        assert (job["expires"], m.plugin.jobs.get_titles("ada")) == (5e9, {job["id"]: "fit: held"})
        (row,) = m.plugin.diagnostics.running.describe_all()["tasks"]
        page = await m.plugin.diagnostics.details.describe_task("held-kept", "ada")
        assert (row["user"], page["is_owner"], page["running"]["node"]) == ("ada", True, "desk")
        with pytest.raises(ComputeMeshError, match="runs in a thread"):
            m.plugin.diagnostics.running.stop("held-kept", "ada", "kill")
        with pytest.raises(ComputeMeshError, match="does not belong to eve"):
            m.plugin.diagnostics.running.stop("held-kept", "eve", "kill")


async def test_of_many_stages_those_that_run_are_shown_and_inner_tasks_are_their_users():
    latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as m:
        is_user(m, m.client, "ada")
        sends_from(m.client, "1", "many")
        done = [m.client.submit(int, number, key=(f"step{number}-ab", 0)) for number in range(210)]
        await m.client.gather(done)
        inner = dask.delayed(held)(3, dask_key_name="inner-1")
        future = m.client.compute(dask.delayed(sum)([inner], dask_key_name="outer-1"))
        await async_wait_for(lambda: m.plugin.diagnostics.running.describe_all()["tasks"])
        (job,) = (await m.plugin.diagnostics.progress.report())["jobs"]
        names = [stage["name"] for stage in job["stages"]]
        assert (len(names), job["omitted"]) == (200, 12)
        assert names.index("inner") < names.index("outer")
        page = await m.plugin.diagnostics.details.describe_task("inner-1", "ada")
        assert (page["is_owner"], page["running"]["user"]) == (True, "ada"), "so its buttons are shown"
        assert (await m.plugin.diagnostics.details.describe_task("inner-1", "eve"))["is_owner"] is False
        await future.cancel()


async def test_a_job_that_never_ends_takes_no_more_memory_with_time(monkeypatch):
    monkeypatch.setattr(jobs, "TRIM_THRESHOLD", 10)
    async with mesh(("desk", 1), nodes=(node("desk"),)) as m:
        sends_from(m.client, "1", "while True:")
        for number in range(40):
            await m.client.submit(int, number, key=(f"int{number}-ab", 0))
        (job,) = m.plugin.jobs.get_jobs()
        assert len(job.tasks) + len(job.stages) <= 12


async def test_a_stage_whose_tasks_come_one_by_one_is_one():
    async with mesh(("desk", 1), nodes=(node("desk"),)) as m:
        sends_from(m.client, "1", "for number in range(5):")
        for number in range(5):
            await m.client.submit(int, number, key=f"int-{number}")
            await async_wait_for(lambda: not m.scheduler.tasks)
        (job,) = (await m.plugin.diagnostics.progress.report())["jobs"]
        assert [(stage["name"], stage["tasks"]["done"]) for stage in job["stages"]] == [("int", 5)]
