"""The driver's storage for schedulers, with the scheduler's client. Function calls replace the socket."""

from __future__ import annotations

import asyncio
import math
import os

import dask
import msgspec
import pytest

from computemesh.driver.clusters.storage import ClusterStorage
from computemesh.driver.state.storage import Storage
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol import cluster_storage as messages
from computemesh.protocol.cluster_storage import BLOCK_SIZE, StorageRequest, StoredEntry
from computemesh.scheduler_plugin.server.storage_client import StorageClient, deserialize, serialize, split_frames


@pytest.fixture
def clusters():
    return {"ada-1", "ada-2", "bob-1"}


@pytest.fixture
def elect(tmp_path, clusters, start_term):
    return lambda: ClusterStorage(Storage(tmp_path), start_term(), clusters)


def connect(storage, cluster="ada-1"):
    def send(request):
        decoded = msgspec.json.decode(msgspec.json.encode(request), type=StorageRequest)
        storage.handle(cluster, cluster.partition("-")[0], decoded, client.handle_response)

    client = StorageClient()
    client.connect(send)
    return client


async def put(client, name, data):
    entry = StoredEntry(await client.upload([data]), b"\0", name)
    await client.write({name: entry}, {})
    return entry


async def count_files(storage, directory):
    await storage.collect()
    await storage.files.collect()
    return sum(path.is_file() for path in (directory / "cluster-files").rglob("*"))


async def test_next_leader_has_entries(elect):
    old = connect(elect())
    entry = await put(old, "night", b"graph")
    new = connect(elect())
    with pytest.raises(RequestRejectedError, match="unavailable"):
        await old.write({}, {"night": "released"})
    assert await new.list_entries() == {"night": entry}
    assert await new.read(entry.blocks) == b"graph"


async def test_clusters_are_separate(elect):
    storage = elect()
    entry = await put(connect(storage), "night", b"graph")
    assert await connect(storage, "ada-2").list_entries() == {}
    other = connect(storage, "bob-1")
    for request in (other.read(entry.blocks), other.write({"stolen": entry}, {})):
        with pytest.raises(RequestRejectedError, match=entry.blocks[0][:12]):
            await request


async def test_ended_jobs_leave_only_reason(elect, clusters, tmp_path):
    storage = elect()
    client = connect(storage)
    for name in ("first", "second"):
        await put(client, name, name.encode())
    await client.write({}, {"first": "expired"})
    assert await count_files(storage, tmp_path) == 1
    clusters.remove("ada-1")
    assert await count_files(storage, tmp_path) == 0
    storage = elect()
    assert not storage.has_entries("ada-1")
    assert "ttl expired" in await storage.explain_end("ada", "first")
    assert "ada-1 was stopped" in await storage.explain_end("ada", "second")
    assert not await storage.explain_end("bob", "first")


async def test_upload_survives_collection(elect, tmp_path):
    storage = elect()
    client = connect(storage)
    await client.write({}, {})
    await client.upload([b"graph"])
    assert await count_files(storage, tmp_path) == 1
    await client.write({}, {})
    assert await count_files(storage, tmp_path) == 0


async def test_limit_spans_clusters(elect):
    storage = elect()
    client = connect(storage)
    with dask.config.set({"computemesh.clusters.storage-limit": BLOCK_SIZE}):
        entry = await put(client, "night", bytes(BLOCK_SIZE))
        with pytest.raises(RequestRejectedError, match=r"clusters\.storage-limit"):
            await put(connect(storage, "ada-2"), "more", b"x")
        await put(connect(storage, "bob-1"), "more", b"x")
    assert len(await client.read(entry.blocks)) == BLOCK_SIZE


async def test_count_is_limited(elect, monkeypatch):
    monkeypatch.setattr("computemesh.driver.clusters.storage.CHANGES_PER_SECOND", math.inf)
    client = connect(elect())
    entries = {f"job-{index}": StoredEntry() for index in range(messages.MAX_ENTRIES)}
    await client.write(entries, {})
    with pytest.raises(RequestRejectedError, match="too many"):
        await client.write({"a": StoredEntry(), "b": StoredEntry()}, {"job-0": ""})
    assert await client.list_entries() == entries


async def test_large_write_delays_only_its_cluster(elect, monkeypatch):
    monkeypatch.setattr("computemesh.driver.clusters.storage.CHANGES_PER_SECOND", 0.01)
    storage = elect()
    client, other = connect(storage), connect(storage, "bob-1")
    await client.write({"a": StoredEntry()}, {})
    delayed = asyncio.create_task(client.write({}, {}))
    for _ in range(5):
        await other.write({}, {})
    assert not delayed.done()
    delayed.cancel()


async def test_flood_is_refused(elect):
    client = connect(elect())
    reads = (client.write({}, {}) for _ in range(messages.MAX_PENDING_REQUESTS + 1))
    *accepted, refused = await asyncio.gather(*reads, return_exceptions=True)
    assert not any(accepted)
    assert "busy" in str(refused)


@pytest.mark.parametrize(
    "operation",
    [
        messages.WriteEntries({"a\n": StoredEntry()}),
        messages.WriteEntries({"a": StoredEntry(job="a\0")}),
        messages.WriteEntries({"a": StoredEntry(value=bytes(2000))}),
        messages.ReadBlock("../secret.key"),
        messages.WriteBlock(bytes(BLOCK_SIZE + 1)),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_invalid_request_is_not_decoded(operation):
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(msgspec.json.encode(StorageRequest(id="", operation=operation)), type=StorageRequest)


def test_large_buffers_share_blocks():
    numpy = pytest.importorskip("numpy")
    large = numpy.frombuffer(os.urandom(BLOCK_SIZE + 8), "u1")
    value = [numpy.arange(3), large, numpy.arange(5)]
    blocks = list(split_frames(serialize(value)))
    assert list(split_frames(serialize(("other", large))))[1:] == blocks[1:]
    assert all(map(numpy.array_equal, deserialize(bytearray().join(blocks)), value))
