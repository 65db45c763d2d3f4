"""Copies of results: what a notebook shares with many tasks stays on each machine that has it."""

from __future__ import annotations

import dask

from computemesh.protocol.dask_extensions import SHARED_INPUT_ANNOTATION
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import mesh, node


async def test_what_is_shared_stays_where_it_is_and_other_copies_go():
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        with dask.annotate(**{SHARED_INPUT_ANNOTATION: True}):
            shared = m.client.submit(list, range(5), pure=False)
        plain = m.client.submit(list, range(5), pure=False)
        await m.client.replicate([shared, plain])
        await async_wait_for(lambda: m.ran([plain]) != {"a": 1, "b": 1})
        m.scheduler.extensions["amm"].run_once()
        assert m.ran([shared]) == {"a": 1, "b": 1}
