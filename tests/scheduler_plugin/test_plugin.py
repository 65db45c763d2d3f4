"""Attaching the plugin to a scheduler, and detaching it."""

from __future__ import annotations

import asyncio
import contextlib
import math
import subprocess
import sys

import dask
import pytest
from distributed import Client, Scheduler

from computemesh.chaos.invariants import find_leaked_state
from computemesh.models.node import HarvestState
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.scheduler_plugin.compat.signatures import UnsupportedDaskError
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import in_process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import CLUSTER_CONFIG, LATCHES, held, latch, mesh, node


def double(x):
    return x * 2


def snapshot(scheduler):
    """Return the parts of a scheduler that the plugin may modify."""
    extensions = {name: dict(vars(extension)) for name, extension in scheduler.extensions.items()}
    return {
        "scheduler": {name: value for name, value in vars(scheduler).items() if callable(value)},
        "handlers": dict(scheduler.handlers),
        "streams": dict(scheduler.stream_handlers),
        "plugins": set(scheduler.plugins),
        "worker plugins": set(scheduler.worker_plugins),
        "callbacks": set(scheduler.periodic_callbacks),
        "extensions": {
            name: {key: value for key, value in attributes.items() if callable(value)}
            for name, attributes in extensions.items()
        },
        "status": {address: ws.status for address, ws in scheduler.workers.items()},
    }


@contextlib.asynccontextmanager
async def plain_cluster(names=("a", "b")):
    async with in_process_cluster(dict.fromkeys(names, 1), config=CLUSTER_CONFIG) as cluster:
        await async_wait_for(lambda: len(cluster.scheduler.running) == len(names))
        yield cluster.scheduler, cluster.client


@pytest.mark.parametrize("monitor_workers", [False, True])
async def test_unregister_restores_scheduler(monitor_workers):
    async with plain_cluster() as (scheduler, client):
        before = snapshot(scheduler)
        plugin = MeshPlugin([node("a"), node("b", harvest=HarvestState.IN_USE)], monitor_workers=monitor_workers)
        await client.register_plugin(plugin)
        assert snapshot(scheduler) != before
        assert await client.gather(client.map(double, range(20))) == [2 * i for i in range(20)]
        with dask.annotate(mesh={"pool": "nowhere"}):
            waiting = client.submit(double, 3)
        await async_wait_for(lambda: scheduler.unrunnable)
        assert waiting.status == "pending"
        await client.unregister_scheduler_plugin(MeshPlugin.name)
        assert snapshot(scheduler) == before
        assert await client.submit(double, 100) == 200


async def test_inactive_without_nodes():
    async with mesh(("a", 1), ("b", 1)) as cluster:
        futures = cluster.client.map(double, range(50))
        total = cluster.client.submit(sum, futures)
        assert await total == sum(2 * i for i in range(50))
        assert not len(cluster.plugin.placement.history)
        assert not cluster.plugin.registry.has_nodes


@pytest.mark.parametrize("saturation", [0.1, 0.5, 1.0, 1.1, 2.5])
async def test_saturation_matches_dask(saturation):
    latch("latch")
    async with mesh(("wide", 4), ("narrow", 1), distributed__scheduler__worker_saturation=saturation) as cluster:
        waiting = cluster.client.map(held, range(20))
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == 20)
        sent = {ws.nthreads: len(ws.processing) for ws in cluster.scheduler.workers.values()}
        assert sent == {threads: max(math.ceil(saturation * threads), 1) for threads in (4, 1)}
        LATCHES["latch"].set()
        assert await cluster.client.gather(waiting) == list(range(20))


async def test_start_is_idempotent():
    async with plain_cluster() as (scheduler, client):
        plugin = MeshPlugin([node("a"), node("b")], monitor_workers=False)
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        first = snapshot(scheduler)
        await plugin.start(scheduler)
        assert snapshot(scheduler) == first
        assert await client.submit(double, 4) == 8


async def test_second_plugin_replaces_first():
    async with plain_cluster() as (scheduler, client):
        before = snapshot(scheduler)
        await client.register_plugin(MeshPlugin([node("a")], monitor_workers=False))
        await client.register_plugin(MeshPlugin(monitor_workers=False))
        assert set(scheduler.plugins[MeshPlugin.name].registry.nodes) == {"a"}
        await client.unregister_scheduler_plugin(MeshPlugin.name)
        assert snapshot(scheduler) == before


@pytest.mark.parametrize("name", ["valid_workers", "decide_worker_rootish_queuing_enabled"])
async def test_changed_signature_is_rejected(name, monkeypatch):
    monkeypatch.setattr(Scheduler, name, lambda self, task, strategy: None)
    async with plain_cluster(names=()) as (scheduler, _):
        before = snapshot(scheduler)
        with pytest.raises(UnsupportedDaskError, match=f"Scheduler.{name} takes \\(self, task, strategy\\)"):
            await MeshPlugin(monitor_workers=False).start(scheduler)
        assert snapshot(scheduler) == before


async def test_old_dask_is_rejected(monkeypatch):
    async with plain_cluster(names=()) as (scheduler, _):
        monkeypatch.setattr("distributed.__version__", "2026.3.0")
        with pytest.raises(UnsupportedDaskError, match="distributed 2026.3.0: it is older.*pip install"):
            await MeshPlugin().start(scheduler)


async def test_chaos_leak_check_finds_all_indexes():
    async with mesh() as cluster:
        assert find_leaked_state(cluster.scheduler) == []


async def test_attach_during_computation():
    async with plain_cluster() as (scheduler, client):
        release = latch("release")
        futures = client.map(held, range(20), name="release")
        await async_wait_for(lambda: scheduler.queued)
        await client.register_plugin(MeshPlugin([node("a"), node("b")], monitor_workers=False))
        plugin = scheduler.plugins[MeshPlugin.name]
        assert plugin.placement.policy.estimate_queued_work() > 0
        release.set()
        assert await client.gather(futures) == list(range(20))
        assert plugin.placement.policy.estimate_queued_work() == 0


async def test_external_workers_are_monitored():
    async with plain_cluster() as (scheduler, client):
        await client.register_plugin(MeshPlugin(monitor_workers=True))
        plugin = scheduler.plugins[MeshPlugin.name]
        await async_wait_for(lambda: len(plugin.registry.nodes) == 2)
        sampled_node = plugin.registry.nodes["a"]
        assert sampled_node.info.cores == 1
        assert sampled_node.info.ram > 0
        assert sampled_node.sample is not None
        assert sampled_node.sample.ram_free > 0
        nodes = await client.scheduler.mesh_nodes()
        assert {entry["node"]: entry["known"] for entry in nodes} == {"a": True, "b": True}
        with dask.annotate(mesh={"cpu": 1}):
            future = client.submit(double, 4)
        assert await future == 8
        explanation = await client.scheduler.mesh_why(key=future.key)
        assert explanation["chosen"]["node"] in {"a", "b"}


def test_preload_with_plain_dask_worker(tmp_path):
    """The worker process cannot import computemesh."""
    script = tmp_path / "block_import.py"
    script.write_text(
        "import sys\n"
        "class ImportBlocker:\n"
        "    def find_spec(self, name, path=None, target=None):\n"
        "        if name.split('.')[0] == 'computemesh':\n"
        "            raise ImportError('no computemesh here')\n"
        "sys.meta_path.insert(0, ImportBlocker())\n"
    )
    scheduler_file = tmp_path / "scheduler.json"
    command = [sys.executable, "-m", "distributed.cli.dask_scheduler"]
    scheduler = subprocess.Popen(
        [*command, "--host", "127.0.0.1", "--port", "0", "--no-dashboard", "--scheduler-file", str(scheduler_file),
         "--dashboard-address", "127.0.0.1:0", "--preload", "computemesh.scheduler_plugin"],
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    worker = subprocess.Popen(
        [sys.executable, "-m", "distributed.cli.dask_worker", "--scheduler-file", str(scheduler_file), "--no-nanny",
         "--no-dashboard", "--name", "external", "--nthreads", "1", "--preload", str(script)],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        asyncio.run(_use_preloaded(scheduler_file))
    finally:
        scheduler.terminate()
        scheduler.wait(DEFAULT_TIMEOUT)
        worker.kill()
        worker.wait(DEFAULT_TIMEOUT)
    assert "Traceback" not in (scheduler.stderr.read() if scheduler.stderr else "")


async def _use_preloaded(scheduler_file):
    await async_wait_for(scheduler_file.exists, "the scheduler file")
    async with Client(scheduler_file=str(scheduler_file), asynchronous=True) as client:

        async def known_nodes():
            return [entry for entry in await client.scheduler.mesh_nodes() if entry["known"]]

        nodes = await async_wait_for(known_nodes, "the worker's first sample")
        assert nodes[0]["node"] == "external"
        assert await client.submit(sum, [1, 2]) == 3
