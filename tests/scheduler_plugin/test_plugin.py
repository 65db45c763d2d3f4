"""The plugin goes onto any scheduler, changes nothing without nodes, and comes off without trace."""

from __future__ import annotations

import asyncio
import contextlib
import math
import subprocess
import sys

import dask
import pytest
from distributed import Client, Scheduler

from computemesh.models.node import HarvestState
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.scheduler_plugin.compat.signatures import UnsupportedDaskError
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import in_process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import CHECKED, LATCHES, held, latch, mesh, node


def plain(x):
    return x * 2


def traces(scheduler):
    """Everything on a scheduler that the plugin may have touched."""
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
    async with in_process_cluster(dict.fromkeys(names, 1), config=CHECKED) as cluster:
        await async_wait_for(lambda: len(cluster.scheduler.running) == len(names))
        yield cluster.scheduler, cluster.client


@pytest.mark.parametrize("sampling", [False, True])
async def test_it_comes_off_without_trace(sampling):
    async with plain_cluster() as (scheduler, client):
        before = traces(scheduler)
        plugin = MeshPlugin([node("a"), node("b", harvest=HarvestState.IN_USE)], monitor_workers=sampling)
        await client.register_plugin(plugin)
        assert traces(scheduler) != before
        assert await client.gather(client.map(plain, range(20))) == [2 * i for i in range(20)]
        with dask.annotate(mesh={"pool": "nowhere"}):
            waiting = client.submit(plain, 3)
        await async_wait_for(lambda: scheduler.unrunnable)
        assert waiting.status == "pending"
        await client.unregister_scheduler_plugin(MeshPlugin.name)
        assert traces(scheduler) == before
        assert await client.submit(plain, 100) == 200


async def test_without_nodes_every_decision_is_dasks_own():
    async with mesh(("a", 1), ("b", 1)) as m:
        futures = m.client.map(plain, range(50))
        total = m.client.submit(sum, futures)
        assert await total == sum(2 * i for i in range(50))
        assert not len(m.plugin.placement.history)
        assert not m.plugin.registry.has_nodes


@pytest.mark.parametrize("saturation", [0.1, 0.5, 1.0, 1.1, 2.5])
async def test_without_nodes_workers_are_sent_as_many_tasks_as_dask_sends_them(saturation):
    latch("latch")
    async with mesh(("wide", 4), ("narrow", 1), distributed__scheduler__worker_saturation=saturation) as m:
        waiting = m.client.map(held, range(20))
        await async_wait_for(lambda: len(m.scheduler.tasks) == 20)
        sent = {ws.nthreads: len(ws.processing) for ws in m.scheduler.workers.values()}
        assert sent == {threads: max(math.ceil(saturation * threads), 1) for threads in (4, 1)}
        LATCHES["latch"].set()
        assert await m.client.gather(waiting) == list(range(20))


async def test_starting_twice_is_starting_once():
    async with plain_cluster() as (scheduler, client):
        plugin = MeshPlugin([node("a"), node("b")], monitor_workers=False)
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        first = traces(scheduler)
        await plugin.start(scheduler)
        assert traces(scheduler) == first
        assert await client.submit(plain, 4) == 8


async def test_a_second_plugin_takes_over_from_the_first():
    async with plain_cluster() as (scheduler, client):
        before = traces(scheduler)
        await client.register_plugin(MeshPlugin([node("a")], monitor_workers=False))
        await client.register_plugin(MeshPlugin(monitor_workers=False))
        assert set(scheduler.plugins[MeshPlugin.name].registry.nodes) == {"a"}
        await client.unregister_scheduler_plugin(MeshPlugin.name)
        assert traces(scheduler) == before


@pytest.mark.parametrize("name", ["valid_workers", "decide_worker_rootish_queuing_enabled"])
async def test_another_dask_is_refused_by_the_methods_name(name, monkeypatch):
    monkeypatch.setattr(Scheduler, name, lambda self, task, strategy: None)
    async with plain_cluster(names=()) as (scheduler, _):
        before = traces(scheduler)
        with pytest.raises(UnsupportedDaskError, match=f"Scheduler.{name} takes \\(self, task, strategy\\)"):
            await MeshPlugin(monitor_workers=False).start(scheduler)
        assert traces(scheduler) == before


async def test_it_attaches_to_a_running_computation():
    async with plain_cluster() as (scheduler, client):
        go = latch("go")
        futures = client.map(held, range(20), name="go")
        await async_wait_for(lambda: scheduler.queued)
        await client.register_plugin(MeshPlugin([node("a"), node("b")], monitor_workers=False))
        plugin = scheduler.plugins[MeshPlugin.name]
        assert plugin.placement.policy.queued_work() > 0
        go.set()
        assert await client.gather(futures) == list(range(20))
        assert plugin.placement.policy.queued_work() == 0


async def test_a_foreign_clusters_workers_are_sampled():
    async with plain_cluster() as (scheduler, client):
        await client.register_plugin(MeshPlugin(monitor_workers=True))
        plugin = scheduler.plugins[MeshPlugin.name]
        await async_wait_for(lambda: len(plugin.registry.nodes) == 2)
        about = plugin.registry.nodes["a"]
        assert about.info.cores == 1
        assert about.info.ram > 0
        assert about.sample is not None
        assert about.sample.ram_free > 0
        answer = await client.scheduler.mesh_nodes()
        assert {entry["node"]: entry["known"] for entry in answer} == {"a": True, "b": True}
        with dask.annotate(mesh={"cpu": 1}):
            future = client.submit(plain, 4)
        assert await future == 8
        why = await client.scheduler.mesh_why(key=future.key)
        assert why["chosen"]["node"] in {"a", "b"}


def test_preloaded_into_a_scheduler_with_workers_that_know_nothing_of_us(tmp_path):
    """A real `dask scheduler --preload` process, and a worker process in which our package cannot be imported."""
    script = tmp_path / "blind.py"
    script.write_text(
        "import sys\n"
        "class Blind:\n"
        "    def find_spec(self, name, path=None, target=None):\n"
        "        if name.split('.')[0] == 'computemesh':\n"
        "            raise ImportError('no computemesh here')\n"
        "sys.meta_path.insert(0, Blind())\n"
    )
    info = tmp_path / "scheduler.json"
    common = [sys.executable, "-m", "distributed.cli.dask_scheduler"]
    scheduler = subprocess.Popen(
        [*common, "--host", "127.0.0.1", "--port", "0", "--no-dashboard", "--scheduler-file", str(info),
         "--dashboard-address", "127.0.0.1:0", "--preload", "computemesh.scheduler_plugin"],
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    worker = subprocess.Popen(
        [sys.executable, "-m", "distributed.cli.dask_worker", "--scheduler-file", str(info), "--no-nanny",
         "--no-dashboard", "--name", "foreign", "--nthreads", "1", "--preload", str(script)],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        asyncio.run(_use_preloaded(info))
    finally:
        scheduler.terminate()
        scheduler.wait(DEFAULT_TIMEOUT)
        worker.kill()
        worker.wait(DEFAULT_TIMEOUT)
    assert "Traceback" not in (scheduler.stderr.read() if scheduler.stderr else "")


async def _use_preloaded(info):
    await async_wait_for(info.exists, "the scheduler file")
    async with Client(scheduler_file=str(info), asynchronous=True) as client:

        async def known_nodes():
            return [each for each in await client.scheduler.mesh_nodes() if each["known"]]

        answer = await async_wait_for(known_nodes, "the worker's first sample")
        assert answer[0]["node"] == "foreign"
        assert await client.submit(sum, [1, 2]) == 3
