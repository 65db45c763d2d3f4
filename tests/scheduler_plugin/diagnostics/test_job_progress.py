"""Grouping of tasks into jobs and stages for the dashboard."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import Any

import dask
import pytest
from distributed import Client
from distributed.client import SourceCode
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import ComputeMeshError
from computemesh.models.jobs import CELL_FILENAME_PREFIX, ClientProgress, DetachedJobRecord, find_source_cell
from computemesh.scheduler_plugin.diagnostics import job_progress
from computemesh.scheduler_plugin.diagnostics.job_progress import sort_stages, summarize_states
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node


def test_summarize_states():
    states = {"waiting": 1, "queued": 2, "no-worker": 3, "processing": 4, "memory": 5, "released": 6, "erred": 7}
    assert summarize_states(states) == {"waiting": 6, "running": 4, "done": 11, "failed": 7, "cancelled": 0}
    counts = summarize_states({**states, "forgotten": 10}, failed=2, cancelled=3)
    assert counts == {"waiting": 6, "running": 4, "done": 16, "failed": 9, "cancelled": 3}


@pytest.mark.parametrize(
    ("dependencies", "ordered"),
    [
        ({"write": {"join"}, "join": {"read", "filter"}, "filter": {"read"}, "read": set()}, "read filter join write"),
        ({"sum": {"sum", "read"}, "read": set()}, "read sum"),
        ({"a": {"b"}, "b": {"a"}, "c": {"a"}, "d": set()}, "d a b c"),
        ({"end": {"sum"}, "sum": {"barrier"}, "barrier": {"read", "sum"}, "read": set()}, "read barrier sum end"),
        ({}, ""),
    ],
)
def test_sort_stages(dependencies, ordered):
    assert sort_stages(dependencies) == ordered.split()


@given(st.dictionaries(st.sampled_from("abcdef"), st.sets(st.sampled_from("abcdef"))))
def test_sort_stages_is_permutation(dependencies):
    assert sorted(sort_stages(dependencies)) == sorted(dependencies)


@pytest.mark.parametrize("code", [(), (SourceCode("x = 1", 1, 1, "/home/ada/x.py"),), (3,)])
def test_find_source_cell(code):
    assert find_source_cell(code) == ("", "")
    assert find_source_cell((*code, SourceCode("a = 1", 0, 0, f"{CELL_FILENAME_PREFIX}7"))) == ("7", "a = 1")


def set_source_cell(client: Any, cell: str, title: str) -> None:
    """Make the client report a notebook cell as the source of its graphs."""
    client._get_computation_code = lambda **_: (SourceCode(title, 0, 0, f"{CELL_FILENAME_PREFIX}{cell}"),)


async def get_jobs(cluster: Mesh) -> dict[str, dict[str, Any]]:
    """Return the jobs by title."""
    titles = cluster.plugin.jobs.get_titles()
    return {titles.get(job["id"], ""): job for job in (await cluster.plugin.diagnostics.progress.report())["jobs"]}


def fails(number: int) -> None:
    raise ValueError(number)


async def test_audit_reports_each_node_of_a_job_once():
    async with mesh("desk", "rack", nodes=(node("desk"), node("rack"))) as cluster:
        events = []
        cluster.plugin.audit.event_reported.connect(lambda *event: events.append(event))
        set_source_cell(cluster.client, "1", "password = 'x'")
        for number, name in enumerate(("desk", "desk", "rack")):
            await cluster.client.submit(abs, number, workers=name)
            cluster.plugin.audit.flush()
        assert events == [
            ("job-placed", f"Job 1 (abs) has tasks on {name}", "", {"job": 1, "tasks": ["abs"], "nodes": [name]})
            for name in ("desk", "rack")
        ]
        await cluster.client.submit(divmod, 7, 2, workers="desk")
        cluster.plugin.audit.flush()
        assert [event[3] for event in events[2:]] == [{"job": 1, "tasks": ["divmod"], "nodes": ["desk"]}]


async def test_jobs_are_split_by_client_and_cell():
    release = latch("latch")
    async with (
        mesh("desk", "rack", nodes=(node("desk"), node("rack"))) as cluster,
        Client(cluster.scheduler.address, asynchronous=True, set_as_default=False) as other,
    ):
        set_source_cell(cluster.client, "1", "password = 'x'")
        set_source_cell(other, "1", "hers")
        first = cluster.client.map(held, range(3), key=[f"held-a{number}" for number in range(3)])
        total = cluster.client.submit(sum, first, key="sum-1")
        other_futures = other.map(held, range(9), key=[f"held-b{number}" for number in range(9)])
        await async_wait_for(lambda: "held-b8" in cluster.scheduler.tasks and "sum-1" in cluster.scheduler.tasks)
        set_source_cell(cluster.client, "2", "next cell")
        failed = cluster.client.map(fails, range(2), key=["fails-1", "fails-2"])
        await async_wait_for(lambda: "fails-2" in cluster.scheduler.tasks)
        jobs = await get_jobs(cluster)
        assert set(jobs) == {"password = 'x'", "hers", "next cell"}
        assert "password" not in str(await cluster.plugin.diagnostics.progress.report())
        stages = {stage["name"]: stage for stage in jobs["password = 'x'"]["stages"]}
        assert [sum(job["tasks"].values()) for job in jobs.values()].count(9) == 1
        assert (stages["sum"]["dependencies"], sum(stages["held"]["tasks"].values())) == (["held"], 3)

        other_job = jobs["hers"]
        page = cluster.plugin.diagnostics.details.describe_stage(f"{other_job['id']} held")
        assert {task["key"][:6] for task in page["tasks"]} == {"held-b"}
        release.set()
        assert await total == 3
        await other.gather(other_futures)
        assert (await get_jobs(cluster))["hers"]["tasks"]["done"] == 9

        # A failed cell releases its futures.
        await async_wait_for(lambda: all(future.status == "error" for future in failed))
        for future in (*failed, *other_futures):
            future.release()
        await async_wait_for(lambda: not {"fails-1", "fails-2", "held-b0"} & set(cluster.scheduler.tasks))
        job = (await get_jobs(cluster))["next cell"]
        assert job["tasks"] == {"waiting": 0, "running": 0, "done": 0, "failed": 2, "cancelled": 0}
        page = cluster.plugin.diagnostics.details.describe_stage(f"{job['id']} fails")
        assert {(task["key"], task["state"]) for task in page["tasks"]} == {(f"fails-{n}", "failed") for n in (1, 2)}
        with pytest.raises(ComputeMeshError, match="This stage has ended"):
            cluster.plugin.diagnostics.details.describe_stage("77 fails")


async def test_detached_job_counts():
    latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        async with Client(cluster.scheduler.address, asynchronous=True, set_as_default=False) as client:
            detached = client.submit(held, 1, key="held-kept")
            cancelled = client.map(held, range(5), key=[f"held-{number}" for number in range(5)])
            record = DetachedJobRecord("fit", "ada", "submit", "held", 1, 0.0, 5e9)
            await client.publish_dataset(detached, name=record.dataset)
            await client.cancel(cancelled)
            await async_wait_for(lambda: list(cluster.scheduler.tasks) == ["held-kept"])
            await async_wait_for(lambda: cluster.plugin.diagnostics.running.describe_all()["tasks"])
            del detached
        await async_wait_for(lambda: client.id not in cluster.scheduler.clients)
        (job,) = (await cluster.plugin.diagnostics.progress.report())["jobs"]
        assert job["tasks"] == {"waiting": 0, "running": 1, "done": 0, "failed": 0, "cancelled": 5}
        assert (job["expires"], cluster.plugin.jobs.get_titles()) == (5e9, {job["id"]: "fit: held"})
        (row,) = cluster.plugin.diagnostics.running.describe_all()["tasks"]
        page = await cluster.plugin.diagnostics.details.describe_task("held-kept")
        assert (row["node"], page["running"]["node"]) == ("desk", "desk")
        with pytest.raises(ComputeMeshError, match="runs in a thread"):
            cluster.plugin.diagnostics.running.stop("held-kept", "kill")


async def test_active_stages_are_reported_first():
    latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        set_source_cell(cluster.client, "1", "many")
        done = [cluster.client.submit(int, number, key=(f"step{number}-ab", 0)) for number in range(210)]
        await cluster.client.gather(done)
        inner = dask.delayed(held)(3, dask_key_name="inner-1")
        future = cluster.client.compute(dask.delayed(sum)([inner], dask_key_name="outer-1"))
        await async_wait_for(lambda: cluster.plugin.diagnostics.running.describe_all()["tasks"])
        (job,) = (await cluster.plugin.diagnostics.progress.report())["jobs"]
        names = [stage["name"] for stage in job["stages"]]
        assert (len(names), job["omitted"]) == (200, 12)
        assert names.index("inner") < names.index("outer")
        await future.cancel()


async def test_endless_job_is_trimmed(monkeypatch):
    monkeypatch.setattr(job_progress, "TRIM_THRESHOLD", 10)
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        set_source_cell(cluster.client, "1", "while True:")
        for number in range(40):
            await cluster.client.submit(int, number, key=(f"int{number}-ab", 0))
        (job,) = cluster.plugin.jobs.get_jobs()
        assert len(job.tasks) + len(job.stages) <= 12


async def test_sequential_tasks_share_stage():
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        set_source_cell(cluster.client, "1", "for number in range(5):")
        for number in range(5):
            await cluster.client.submit(int, number, key=f"int-{number}")
            await async_wait_for(lambda: not cluster.scheduler.tasks)
        (job,) = (await cluster.plugin.diagnostics.progress.report())["jobs"]
        assert [(stage["name"], stage["tasks"]["done"]) for stage in job["stages"]] == [("int", 5)]


async def test_cancelled_job_is_unaffected_by_its_repetition():
    release = latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        client, keys = cluster.client, [f"held-{number}" for number in range(3)]
        release.set()
        set_source_cell(client, "1", "earlier")
        earlier = client.submit(held, 9, key="held-earlier")  # Keeps Dask's task group and its timings.
        await earlier
        release.clear()
        async with Client(cluster.scheduler.address, asynchronous=True, set_as_default=False) as closing:
            set_source_cell(closing, "2", "cancelled")
            futures = closing.map(held, range(3), key=keys)
            await async_wait_for(lambda: cluster.workers["desk"].state.executing_count)
        await async_wait_for(lambda: list(cluster.scheduler.tasks) == ["held-earlier"])
        cancelled = (await get_jobs(cluster))["cancelled"]
        assert cancelled["tasks"] == {"waiting": 0, "running": 0, "done": 0, "failed": 0, "cancelled": 3}
        assert [(stage["median"], stage["p95"]) for stage in cancelled["stages"]] == [(0, 0)], "no task has finished"

        set_source_cell(client, "3", "repeated")
        futures = client.map(held, range(3), key=keys)
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == 4)
        for job in cluster.plugin.jobs.get_jobs():
            job.next_count = 0
        assert (await get_jobs(cluster))["cancelled"]["tasks"] == cancelled["tasks"]
        release.set()
        await client.gather(futures)
        assert (await get_jobs(cluster))["cancelled"]["seconds"] == cancelled["seconds"]


async def test_duration_ends_with_last_task():
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        start = time.time()
        future = cluster.client.submit(time.sleep, 0.05)
        await future
        elapsed = time.time() - start
        job = (await get_jobs(cluster))[""]
        assert 0.04 <= job["stages"][0]["median"] <= job["seconds"] + 0.01 <= elapsed + 0.02
        future.release()
        await async_wait_for(lambda: not cluster.scheduler.tasks)
        assert (await get_jobs(cluster))[""]["seconds"] == job["seconds"]


async def test_tasks_skipped_after_error_are_not_done():
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        with dask.annotate(mesh={"gpu": 1}):
            blocked = dask.delayed(abs)(1, dask_key_name="blocked-1")
        total = dask.delayed(max)(blocked, dask.delayed(fails)(1))
        future = cluster.client.compute(total, optimize_graph=False)
        await future.exception()
        tasks = (await get_jobs(cluster))[""]["tasks"]
        assert tasks == {"waiting": 0, "running": 0, "done": 0, "failed": 2, "cancelled": 1}


async def test_progress_of_cell():
    release = latch("latch")
    async with mesh(("desk", 1), nodes=(node("desk"),)) as cluster:
        client = cluster.client
        set_source_cell(client, "1", "")
        finished = client.submit(abs, 1)
        await finished
        set_source_cell(client, "2", "")
        futures = client.map(held, range(3))
        await async_wait_for(lambda: cluster.plugin.diagnostics.running.describe_all()["tasks"])
        running = asdict(ClientProgress(3, 0, 0, {"desk": 1}, "held"))
        for cell in ("2", "3"):  # A later cell can wait for the same futures.
            assert await client.scheduler.mesh_progress(client=client.id, cell=cell) == running
        assert await client.scheduler.mesh_progress(client="other", cell="2") == asdict(ClientProgress())
        release.set()
        await client.gather(futures)
        assert await client.scheduler.mesh_progress(client=client.id, cell="2") == asdict(ClientProgress(3, 3))
        assert await client.scheduler.mesh_progress(client=client.id, cell="3") == asdict(ClientProgress())
