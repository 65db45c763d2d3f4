"""Overrides of Dask's Active Memory Manager."""

from __future__ import annotations

import dask

from computemesh.protocol.dask_extensions import SHARED_INPUT_ANNOTATION
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import mesh, node


async def test_shared_inputs_are_not_dropped():
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        with dask.annotate(**{SHARED_INPUT_ANNOTATION: True}):
            shared = cluster.client.submit(list, range(5), pure=False)
        plain = cluster.client.submit(list, range(5), pure=False)
        await cluster.client.replicate([shared, plain])
        await async_wait_for(lambda: cluster.count_results([plain]) != {"a": 1, "b": 1})
        cluster.scheduler.extensions["amm"].run_once()
        assert cluster.count_results([shared]) == {"a": 1, "b": 1}
