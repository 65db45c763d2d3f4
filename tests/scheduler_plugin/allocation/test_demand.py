"""The demand that a scheduler reports, and its reaction to the driver's notices."""

from __future__ import annotations

import time

import dask
import pytest
from distributed import Client, Queue, secede

from computemesh.exceptions import ClusterStartError
from computemesh.models.clusters import Demand
from computemesh.models.jobs import DetachedJobRecord
from computemesh.models.node import TaskAllowlist
from computemesh.protocol.scheduler import AllocationNotice, DemandReport
from computemesh.scheduler_plugin.allocation import reporter
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import GB, held, latch, mesh, node


def secede_and_wait() -> None:
    secede()
    held()


async def test_demand_without_workers():
    nodes = (
        node("plain", slots=0),
        node("gpu", gpus=(8,), slots=0),
        node("private", gpus=(8,), slots=0, task_allowlist=TaskAllowlist(users=("grace",))),
        node("broken", gpus=(8,), slots=0, rejection_reason="cannot build the environment"),
    )
    async with mesh(nodes=nodes) as cluster:
        futures = cluster.client.map(abs, range(7))
        futures.append(cluster.client.submit(sum, futures))  # not runnable yet
        with dask.annotate(mesh={"gpu": 0.5, "cpu": 2, "ram": GB}):
            futures += cluster.client.map(abs, range(10, 13))
        with dask.annotate(mesh={"cpu": 64}):
            futures.append(cluster.client.submit(abs, 20))
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == len(futures))
        assert cluster.report() == DemandReport(
            demand=(Demand(7), Demand(3, 2, GB, 0.5, ("gpu",))), clients=1, retained=True
        )
        queries = cluster.plugin.diagnostics.queries
        assert [row["description"] for row in queries.tasks()["unschedulable"]] == ["64 cores"]
        assert "1 node can run it once allocated" in cluster.why(futures[8])["message"]
        assert {row["status"] for row in queries.nodes()} == {"unallocated"}
        await cluster.client.cancel(futures)
        await async_wait_for(lambda: cluster.report() == DemandReport(clients=1))
        assert not cluster.plugin.allocation.demand.groups


async def test_seceded_task_keeps_worker_but_not_slot():
    latch("latch")
    async with mesh("a", nodes=(node("a", slots=2),)) as cluster:
        _futures = cluster.client.submit(secede_and_wait), cluster.client.submit(held)
        expected = DemandReport(demand=(Demand(1),), busy={"a": 1}, data_nodes=("a",), clients=1, retained=True)
        await async_wait_for(lambda: cluster.report() == expected)


async def test_replicas_request_other_nodes():
    latch("latch")
    async with mesh("a", nodes=(node("a", slots=2), node("b", slots=0), node("c", slots=0))) as cluster:
        with dask.annotate(mesh={"replicas": 3}):
            _future = cluster.client.submit(held)
        primary = Demand(1, nodes=("a", "b", "c"))
        await async_wait_for(lambda: cluster.report().demand == (primary, Demand(2, nodes=("b", "c"))))
        await cluster.join("b")
        cluster.grant(b=2)
        expected = (primary, Demand(1, nodes=("b",)), Demand(1, nodes=("c",)))
        await async_wait_for(lambda: cluster.report().demand == expected)


async def test_straggler_requests_another_node():
    latch("latch")
    config = {"computemesh__speculation__all_tasks": True, "computemesh__speculation__min_runtime": "10ms"}
    async with mesh("a", nodes=(node("a", slots=1), node("b", slots=0)), **config) as cluster:
        for _ in range(3):
            cluster.plugin.recovery.speculation.record_runtime("held", 0.001)
        _future = cluster.client.submit(held)
        await async_wait_for(lambda: cluster.report().demand == (Demand(1), Demand(1, nodes=("b",))))


async def test_draining_last_worker_requests_recipient():
    async with mesh("a", nodes=(node("a", slots=2), node("b", slots=0))) as cluster:
        _data = await cluster.client.scatter(1)
        assert cluster.report() == DemandReport(data_nodes=("a",), clients=1)
        cluster.plugin.update_nodes([node("a", slots=0, cordoned=True, draining=True)])
        assert cluster.report().demand == (Demand(1, nodes=("b",)),)


async def test_clients_and_retained_state():
    async with mesh("a", nodes=(node("a", slots=2),)) as cluster:
        data, queue = await cluster.client.scatter(1), await Queue()
        await queue.put(data)
        async with Client(cluster.scheduler.address, asynchronous=True, name="worker", set_as_default=False):
            assert (cluster.report().clients, cluster.report().retained) == (1, False)
        for expires_at, retained in ((time.time() - 1, False), (time.time() + 3600, True)):
            record = DetachedJobRecord("fit", "ada", "submit", "held", 1, 0.0, expires_at)
            await cluster.client.publish_dataset(data, name=record.dataset)
            assert cluster.report().retained is retained
        await cluster.client.unpublish_dataset(record.dataset)
        await cluster.client.publish_dataset(data, name="table")
        assert (cluster.report().clients, cluster.report().retained) == (1, True)


async def test_only_new_shortage_skips_interval(monkeypatch):
    monkeypatch.setattr(reporter, "REPORT_INTERVAL", 3600.0)
    async with mesh(nodes=(node("a", slots=0),)) as cluster:
        reports = []
        cluster.plugin.allocation.reporter.connect(reports.append)
        futures = [cluster.client.submit(abs, 1)]
        await async_wait_for(lambda: len(reports) == 2)
        futures.append(cluster.client.submit(abs, 2))
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == 2)
        assert [report.demand for report in reports] == [(), (Demand(1),)]
        cluster.grant(a=1)
        await async_wait_for(lambda: reports[-1].demand == (Demand(2),))


async def test_notice_explains_then_fails_tasks():
    async with mesh(nodes=(node("a", slots=0),)) as cluster:
        set_notice = cluster.plugin.allocation.reporter.set_notice
        queued = cluster.client.submit(abs, 1)
        futures = [queued, cluster.client.submit(abs, queued), cluster.client.submit(abs, 2, workers=["a"])]
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == 3)
        set_notice(AllocationNotice(waiting_reason="ada uses all slots."))
        assert all(cluster.why(future)["message"].endswith(". ada uses all slots.") for future in futures)
        set_notice(AllocationNotice(error="No node can build numpy"))
        for future in (*futures, cluster.client.submit(abs, 3)):
            with pytest.raises(ClusterStartError, match="No node can build numpy"):
                await future
        set_notice(AllocationNotice())
        cluster.grant(a=1)
        later = cluster.client.submit(abs, -4)
        await cluster.join("a")
        assert await later == 4
