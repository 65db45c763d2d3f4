"""Placement and queuing of tasks with resource requirements."""

from __future__ import annotations

import dask
import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from dask._task_spec import Alias

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.node import HarvestState
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import GB, held, latch, mesh, node

GPU_NODE = node("lab", gpus=(24,), pools=("gpu",), cuda=(12, 4))
CPU_NODE = node("desk")


def requires(**options):
    def mark(function):
        function.__mesh__ = options
        return function

    return mark


@requires(gpu=0.1, vram=GB)
def on_gpu(x, *_):
    return x + 1


@requires(pool="gpu")
def in_pool(x):
    return x + 1


def double(x):
    return x * 2


async def by_submit(client):
    return [client.submit(on_gpu, i, pure=False) for i in range(5)]


async def by_map(client):
    return client.map(on_gpu, range(40))


async def by_delayed(client):
    return [client.compute(dask.delayed(on_gpu)(dask.delayed(double)(i))) for i in range(8)]


async def by_array(client):
    return [client.compute(da.ones(400, chunks=20).map_blocks(on_gpu).persist())]


async def by_dataframe(client):
    frame = dd.from_pandas(pd.DataFrame({"a": range(200)}), npartitions=20)
    return [client.compute(frame.map_partitions(on_gpu, meta=frame._meta))]


async def by_bag(client):
    return [client.compute(db.from_sequence(range(40), npartitions=20).map(on_gpu))]


async def by_annotation(client):
    with dask.annotate(mesh={"gpu": 0.1}):
        return client.map(double, range(20))


async def by_annotation_at_compute(client):
    array = da.ones(400, chunks=20) + 1
    with dask.annotate(mesh={"pool": "gpu"}):
        return [client.compute(array.sum())]


SUBMIT_METHODS = [by_submit, by_map, by_delayed, by_dataframe, by_bag, by_annotation, by_annotation_at_compute]


@pytest.mark.parametrize("submit", SUBMIT_METHODS)
async def test_requirements_select_node(submit, saturation):
    async with mesh(
        "desk", "lab", nodes=(CPU_NODE, GPU_NODE), distributed__scheduler__worker_saturation=saturation
    ) as cluster:
        futures = await submit(cluster.client)
        await cluster.client.gather(futures)
        tasks = cluster.scheduler.tasks
        # Fusion leaves aliases behind. They have no requirements and may be stolen.
        placed = [
            key
            for key in cluster.plugin.placement.history
            if key not in tasks or not isinstance(tasks[key].run_spec, Alias)
        ]
        constrained = [
            key for key in placed if key in cluster.plugin.placement.constraints.by_key or "on_gpu" in str(key)
        ]
        assert constrained
        assert {key: cluster.plugin.placement.history.get(key)[0] for key in constrained} == dict.fromkeys(
            constrained, "lab"
        )


async def test_requirements_survive_array_fusion():
    async with mesh("desk", "lab", nodes=(CPU_NODE, GPU_NODE)) as cluster:
        future = cluster.client.compute(da.ones(400, chunks=20).map_blocks(on_gpu) + 1)
        assert (await future == np.full(400, 3.0)).all()
        blocks = [key for key in cluster.plugin.placement.history if isinstance(key, tuple)]
        assert blocks
        assert {cluster.plugin.placement.history.get(key)[0] for key in blocks} == {"lab"}


async def test_annotation_overrides_function():
    async with mesh("desk", "lab", nodes=(node("desk", pools=("night",)), GPU_NODE)) as cluster:
        with dask.annotate(mesh={"pool": "night"}):
            future = cluster.client.submit(in_pool, 1)
        assert await future == 2
        assert cluster.count_results([future]) == {"desk": 1}


async def test_invalid_options_fail_only_their_task():
    async with mesh("desk", nodes=(CPU_NODE,)) as cluster:
        with dask.annotate(mesh={"ram": "many"}):
            bad = cluster.client.submit(double, 1)
            later = cluster.client.submit(double, cluster.client.submit(double, 5))
        with dask.annotate(mesh={"speed": 9}):
            unknown = cluster.client.submit(double, 2)
        dependent = cluster.client.submit(double, bad, pure=False)
        good = cluster.client.submit(double, 3)
        with pytest.raises(InvalidRequirementError, match="ram='many'"):
            await bad
        with pytest.raises(InvalidRequirementError, match="ram='many'"):
            await later
        with pytest.raises(InvalidRequirementError, match="speed"):
            await unknown
        with pytest.raises(InvalidRequirementError):
            await dependent
        assert await good == 6
        assert "ram='many'" in cluster.why(bad)["message"]


async def test_invalid_options_fail_waiting_task():
    async with mesh("desk", nodes=(CPU_NODE,)) as cluster:
        release = latch("release")
        first = cluster.client.submit(held, 1, name="release")
        with dask.annotate(mesh={"gpu": -1}):
            second = cluster.client.submit(double, first)
        with pytest.raises(InvalidRequirementError, match="gpu=-1"):
            await second
        release.set()
        assert await first == 1


async def test_fractional_gpu_reservations(saturation):
    async with mesh(("lab", 8), nodes=(GPU_NODE,), distributed__scheduler__worker_saturation=saturation) as cluster:
        release = latch("release")
        lab = cluster.scheduler.workers[cluster.workers["lab"].address]
        with dask.annotate(mesh={"gpu": 0.5}):
            halves = cluster.client.map(held, range(5), name="release")
        await async_wait_for(lambda: len(lab.processing) == 2)
        assert [cluster.state(future) for future in halves].count("no-worker") == 3
        assert "taken" in cluster.why(halves[-1])["excluded"][0]["reasons"][0]
        release.set()
        assert await cluster.client.gather(halves) == list(range(5))
        assert not cluster.plugin.placement.constraints.has_reservations()


async def test_vram_is_counted_per_gpu():
    async with mesh(("lab", 8), nodes=(node("lab", gpus=(16, 16)),)) as cluster:
        release = latch("release")
        lab = cluster.scheduler.workers[cluster.workers["lab"].address]
        with dask.annotate(mesh={"vram": "10GB"}):
            futures = cluster.client.map(held, range(3), name="release")
        await async_wait_for(lambda: len(lab.processing) == 2)
        with dask.annotate(mesh={"vram": "20GB"}):
            too_large = cluster.client.submit(held, 9, name="release")
        await async_wait_for(lambda: cluster.state(too_large) == "no-worker")
        assert "20 GB" in cluster.why(too_large)["message"]
        release.set()
        assert await cluster.client.gather(futures) == [0, 1, 2]


async def test_waiting_tasks_start_by_priority():
    async with mesh(("lab", 4), nodes=(GPU_NODE,)) as cluster:
        release = latch("release")
        with dask.annotate(mesh={"gpu": 1}):
            first = cluster.client.submit(held, 0, name="release")
            await async_wait_for(lambda: cluster.state(first) == "processing")
            low = cluster.client.submit(double, 1, priority=-10)
            high = cluster.client.submit(double, 2, priority=10)
        await async_wait_for(lambda: cluster.state(low) == cluster.state(high) == "no-worker")
        release.set()
        await cluster.client.gather([low, high])
        started = [step.key for step in cluster.scheduler.transition_log if step.finish == "processing"]
        assert started.index(high.key) < started.index(low.key)


async def test_multicore_task_occupies_slots():
    async with mesh(("desk", 4), nodes=(CPU_NODE,)) as cluster:
        release = latch("release")
        desk = cluster.scheduler.workers[cluster.workers["desk"].address]
        with dask.annotate(mesh={"cpu": 3}):
            large = cluster.client.submit(held, 0, name="release")
        await async_wait_for(lambda: cluster.state(large) == "processing")
        small = cluster.client.map(held, range(20), name="release")
        await async_wait_for(lambda: len(cluster.scheduler.queued) > 0)
        # Dask's saturation of 1.1 gives 4 threads 5 slots, of which the large task takes 3.
        assert len(desk.processing) == 3
        release.set()
        await cluster.client.gather([large, *small])


async def test_memory_reservations():
    async with mesh(("desk", 8), nodes=(CPU_NODE,)) as cluster:
        release = latch("release")
        desk = cluster.scheduler.workers[cluster.workers["desk"].address]
        with dask.annotate(mesh={"ram": "6GB"}):
            futures = cluster.client.map(held, range(5), name="release")
        await async_wait_for(lambda: len(desk.processing) == 2)
        release.set()
        assert await cluster.client.gather(futures) == list(range(5))


async def test_waiting_tasks_survive_later_graph(saturation):
    """In chained maps, each graph refers to the waiting tasks of the previous one."""
    with dask.config.set({"distributed.scheduler.worker-saturation": saturation}):
        async with mesh(("desk", 8), nodes=(CPU_NODE,)) as cluster:
            release = latch("release")
            with dask.annotate(mesh={"ram": "6GB"}):
                first = cluster.client.map(held, range(5), name="release")
                await async_wait_for(lambda: sum(cluster.state(future) == "no-worker" for future in first) == 3)
                second = cluster.client.map(double, first)
                third = cluster.client.map(double, second)
                await async_wait_for(lambda: all(future.key in cluster.scheduler.tasks for future in third))
            release.set()
            assert await cluster.client.gather(third) == [4 * n for n in range(5)]


async def test_unschedulable_until_node_joins():
    async with mesh("lab", nodes=(node("lab", gpus=(16,)),)) as cluster:
        events = []
        cluster.plugin.event_reported.connect(lambda kind, text, node, data: events.append((kind, text)))
        with dask.annotate(mesh={"gpu": 2, "vram": "24GB"}):
            futures = cluster.client.map(double, range(3))
        await async_wait_for(lambda: cluster.state(futures[0]) == "no-worker")
        message = "needs 2 GPUs with 24 GB; the best node has 1 with 16 GB"
        assert message in cluster.why(futures[0])["message"]
        assert [kind for kind, text in events if message in text] == ["tasks-unschedulable"]
        assert cluster.plugin.diagnostics.queries.tasks()["unschedulable"][0]["tasks"] == 3
        assert any(message in event[1]["text"] for event in cluster.scheduler.get_events("mesh"))
        cluster.plugin.set_nodes([node("lab", gpus=(16,)), node("big", gpus=(24, 24))])
        await cluster.join("big")
        assert await cluster.client.gather(futures) == [0, 2, 4]
        assert cluster.count_results(futures) == {"big": 3}
        assert not cluster.plugin.diagnostics.queries.tasks()["unschedulable"]


async def test_unschedulable_until_node_changes():
    async with mesh("desk", nodes=(CPU_NODE,)) as cluster:
        with dask.annotate(mesh={"pool": "night"}):
            future = cluster.client.submit(double, 4)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        cluster.plugin.set_nodes([node("desk", pools=("night",))])
        assert await future == 8


async def test_unknown_node_meets_no_requirement():
    async with mesh("desk") as cluster:
        with dask.annotate(mesh={"ram": "1GB"}):
            future = cluster.client.submit(double, 4)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert "no node has reported its resources" in cluster.why(future)["message"]
        assert await cluster.client.submit(double, 5) == 10


async def test_task_waits_for_node_in_use():
    async with mesh("lab", nodes=(node("lab", gpus=(24,), harvest=HarvestState.IN_USE),)) as cluster:
        with dask.annotate(mesh={"gpu": 1}):
            future = cluster.client.submit(double, 4)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert "unschedulable" not in cluster.why(future)["message"]
        assert cluster.why(future)["excluded"][0]["reasons"] == ["is in use by its owner"]
        cluster.plugin.set_nodes([GPU_NODE])
        assert await future == 8


async def test_loose_restrictions_keep_requirements():
    async with mesh("desk", "lab", nodes=(CPU_NODE, GPU_NODE)) as cluster:
        with dask.annotate(mesh={"gpu": 1}):
            future = cluster.client.submit(double, 1, workers=["desk"], allow_other_workers=True)
        assert await future == 2
        assert cluster.count_results([future]) == {"lab": 1}


async def test_worker_removal_frees_reservations():
    async with mesh("lab", nodes=(GPU_NODE, node("other", gpus=(24,)))) as cluster:
        release = latch("release")
        with dask.annotate(mesh={"gpu": 1}):
            future = cluster.client.submit(held, 7, name="release")
        await async_wait_for(lambda: cluster.state(future) == "processing")
        await cluster.scheduler.remove_worker(cluster.workers["lab"].address, stimulus_id="test", expected=True)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert not cluster.plugin.placement.constraints.has_reservations()
        await cluster.join("other")
        release.set()
        assert await future == 7


async def test_forgotten_tasks_leave_no_state():
    async with mesh("lab", nodes=(GPU_NODE,)) as cluster:
        with dask.annotate(mesh={"gpu": 0.5}):
            futures = cluster.client.map(double, range(30))
        await cluster.client.gather(futures)
        del futures
        await async_wait_for(lambda: not cluster.scheduler.tasks)
        assert not cluster.plugin.placement.constraints.by_key
        assert not list(cluster.plugin.placement.constraints.get_classes())
        assert not cluster.plugin.placement.constraints.waiting
        assert cluster.plugin.placement.policy.estimate_queued_work() == 0
