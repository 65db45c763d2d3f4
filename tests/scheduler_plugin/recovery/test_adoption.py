"""Restoring graphs of different generations on one scheduler."""

from __future__ import annotations

import pytest
from dask._task_spec import Task
from distributed import Future

from computemesh.protocol.failover import GENERATIONS_FIELD
from computemesh.scheduler_plugin.recovery.graphs import Graph
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import mesh, node


def make_graph(value: int, generation: int | None) -> Graph:
    message = {"keys": ["x"], "span_metadata": {"collections": []}, GENERATIONS_FIELD: generation and (generation, {})}
    return Graph(message, {"x": Task("x", abs, value)}, {})


@pytest.mark.parametrize(("generation", "expected"), [(1, 10), (2, 20), (None, 20)])
async def test_later_generation_replaces_stored_task(generation, expected):
    async with mesh("desk", nodes=[node("desk")]) as cluster:
        adoption, scheduler = cluster.plugin.recovery.adoption, cluster.scheduler
        await adoption.restore("stored", [make_graph(10, 1)], ["x"], {})
        await async_wait_for(lambda: scheduler.tasks["x"].state == "memory")
        for hook in (adoption.keys_superseded, adoption.keys_defined):
            hook.connect(lambda keys: scheduler.client_releases_keys(keys, "stored"))
        future = Future("x", cluster.client)
        progress = await adoption.restore(cluster.client.id, [make_graph(20, generation)], ["x"], {})
        assert await future == expected
        assert progress.generations.older == {}
