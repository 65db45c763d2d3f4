"""The notes by which workers tell the next scheduler about releases that the driver has not stored."""

from __future__ import annotations

from collections.abc import AsyncIterator
from unittest.mock import MagicMock

import pytest

from computemesh.protocol.dask_extensions import NOTE_FORGOTTEN_OP
from computemesh.protocol.failover import INVENTORY_KEY
from computemesh.scheduler_plugin.server.datasets import DurableDatasets
from computemesh.scheduler_plugin.server.stored_state import Dataset, DatasetStatus
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, mesh, node


class Cluster:
    """A scheduler whose driver stores nothing. Only the worker ``desk`` supports failover."""

    def __init__(self, cluster: Mesh) -> None:
        self.client, self.scheduler, self.notes = cluster.client, cluster.scheduler, []
        worker, plugin = cluster.workers["desk"], cluster.plugin
        worker.stream_handlers[NOTE_FORGOTTEN_OP] = lambda keys, run_id: self.notes.extend(keys)
        self.scheduler.workers[worker.address].extra[INVENTORY_KEY] = None
        self.datasets = DurableDatasets(plugin.adapter, MagicMock(), MagicMock(), MagicMock(), plugin.recovery.adoption)
        self.datasets._deleted["entry"] = "released"

    async def release(self, *keys: str) -> None:
        """Compute keys for a client of the scheduler, and release them."""
        futures = [self.client.submit(abs, 1, key=key, workers=["desk"]) for key in keys]
        await self.client.gather(futures)
        self.scheduler.client_releases_keys(keys, self.client.id)

    async def get_notes(self) -> list[str]:
        await self.release("last")
        await async_wait_for(lambda: "last" in self.notes)
        assert await self.client.submit(abs, 1, workers=["rack"]) == 1  # A note would have closed this worker.
        return self.notes[:-1]


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with mesh("desk", "rack", nodes=[node("desk"), node("rack")]) as cluster:
        yield Cluster(cluster)


async def test_keys_of_unresumed_datasets_are_not_noted(cluster):
    await cluster.release("unloaded")
    cluster.datasets._add(Dataset("live", DatasetStatus(1), "live", ["wanted"], None, {"wanted": 0}))
    await cluster.release("wanted", "other")
    assert await cluster.get_notes() == ["other"]


async def test_deleted_result_with_dependent_is_noted(cluster):
    cluster.datasets.restored.set()
    source = cluster.client.submit(abs, 1, key="source", workers=["desk"])
    await (dependent := cluster.client.submit(abs, source, workers=["desk"]))
    cluster.scheduler.client_releases_keys(["source"], cluster.client.id)
    assert (await cluster.get_notes(), dependent.status) == (["source"], "finished")
