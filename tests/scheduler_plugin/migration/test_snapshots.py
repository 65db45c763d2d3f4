"""Scheduling, retention and restore of process snapshots."""

from __future__ import annotations

import asyncio
from math import inf, sqrt
from typing import Any

import pytest
from dask._task_spec import Task
from distributed.worker import _run_task_simple

from computemesh.models.node import RELIABILITY_HALF_LIFE, Reliability
from computemesh.models.task_options import TaskOptions, merge_task_options, parse_task_options
from computemesh.protocol.dask_extensions import HAS_SNAPSHOT_ANNOTATION, PROCESS_STARTED_OP
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    SnapshotRequest,
)
from computemesh.scheduler_plugin.migration.snapshots import (
    MAX_INTERVAL,
    MAX_OVERHEAD,
    MIN_INTERVAL,
    compute_interval,
    estimate_mtbf,
)
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.migration.test_coordinator import (
    FakeDriver,
    FakeProcessExecutor,
    start_task,
    two_node_cluster,
)
from tests.scheduler_plugin.real_mesh import Mesh, held, latch


def test_estimate_mtbf():
    daily = sum(0.5 ** (day * 86400 / RELIABILITY_HALF_LIFE) for day in range(1000))
    assert estimate_mtbf(Reliability(failures=daily)) == pytest.approx(86400, rel=0.05)
    assert estimate_mtbf(None) > 30 * 86400


@pytest.mark.parametrize(
    ("requested", "cost", "mtbf", "seconds"),
    [
        (300.0, 9.0, 1.0, 300.0),
        (0.0, 0.5, 4 * 3600, sqrt(2 * 0.5 * 4 * 3600)),
        (0.0, 0.01, 60, MIN_INTERVAL),
        (0.0, 0.5, inf, MAX_INTERVAL),
        (0.0, 10.0, 3600, 10.0 / MAX_OVERHEAD),
    ],
)
def test_compute_interval(requested: float, cost: float, mtbf: float, seconds: float) -> None:
    assert compute_interval(requested, cost, mtbf) == pytest.approx(seconds)


def test_fused_tasks_use_shorter_interval():
    often, seldom, auto, manual = (parse_task_options({"checkpoint": item}) for item in ("30 s", 300, "auto", True))
    assert (
        often.snapshot_interval,
        auto.snapshot_interval,
        manual.snapshot_interval,
        TaskOptions().snapshot_interval,
    ) == (30.0, 0.0, None, None)
    assert merge_task_options(seldom, often).checkpoint == merge_task_options(often, auto).checkpoint == 30.0
    assert merge_task_options(manual, auto).checkpoint == "auto"
    assert merge_task_options(manual, TaskOptions()).checkpoint is True
    assert parse_task_options(often.to_spec()) == often


class RestoringExecutor(FakeProcessExecutor):
    """Requests a snapshot before starting a task, like a real worker. A restarted task gets a new process name."""

    def submit(self, function: Any, run_spec: Any, data: Any, delay: float) -> Any:
        ts, worker = self.worker.state.tasks[run_spec.key], self.worker
        message = {"op": PROCESS_STARTED_OP, "key": ts.key, "run_id": ts.run_id}
        first = HAS_SNAPSHOT_ANNOTATION not in (ts.annotations or {})

        def run() -> str:
            response = {"name": "m-1"} if first else request_restore(worker, ts.key)
            worker.loop.add_callback(worker.batched_send, {**message, "name": response.get("name", "m-2")})
            held(name="home")
            return f"{worker.name}: {response.get('name', 'restarted')}"

        return self.pool.submit(_run_task_simple, Task(ts.key, run), {}, delay)


def request_restore(worker: Any, key: Any) -> dict[str, Any]:
    request = worker.scheduler.mesh_restore_snapshot(worker=worker.address, key=key)
    response: dict[str, Any] = asyncio.run_coroutine_threadsafe(request, worker.loop.asyncio_loop).result(
        DEFAULT_TIMEOUT
    )
    return response


def last_message(driver: FakeDriver, kind: type[Any]) -> Any:
    return next((item for item in reversed(driver.messages) if isinstance(item, kind)), None)


async def take_snapshot(cluster: Mesh, driver: FakeDriver, key: Any) -> str:
    """Take a snapshot on node a with a replica on b, and return its name."""
    coordinator = cluster.plugin.lifecycle.migration.snapshots
    coordinator.by_key[key].due = 0.0
    coordinator.reconcile()
    request = last_message(driver, SnapshotRequest)
    assert (request.name, request.source, request.target) == ("m-1", "a", "b")
    for node, phase, status in (("a", "saved", {"downtime": 0.2, "cpu_seconds": 0.5}), ("b", "replicated", {})):
        cluster.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=request.transfer_id, node=node, phase=phase, data=status)
        )
    return str(request.transfer_id)


async def lose_worker(cluster: Mesh) -> tuple[Any, FakeDriver, tuple[str, ...], MigrationRequest]:
    """Take three snapshots of a task, remove its worker, and wait for the restore request."""
    future, driver = await start_task(cluster, executor=RestoringExecutor, checkpoint="1 hour")
    names = tuple([await take_snapshot(cluster, driver, future.key) for _ in range(3)][:0:-1])
    retained = {item.node: item.keep for item in driver.messages if isinstance(item, PruneSnapshotsRequest)}
    assert retained == {"a": names, "b": names}, "the newest snapshot and one fallback"
    await cluster.scheduler.remove_worker(cluster.workers["a"].address, stimulus_id="test")
    await async_wait_for(lambda: last_message(driver, MigrationRequest))
    request = last_message(driver, MigrationRequest)
    assert (request.source, request.target, request.snapshots) == ("b", "b", names)
    return future, driver, names, request


async def test_lost_task_resumes_from_snapshot():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver, names, request = await lose_worker(cluster)
        status = MigrationStatusRelay(
            transfer_id=request.transfer_id, node="b", phase="arrived", data={"snapshot_id": names[1]}
        )
        cluster.plugin.lifecycle.migration.handle_status(status)
        cluster.plugin.lifecycle.migration.handle_status(status)
        await async_wait_for(lambda: [text for kind, text, _ in driver.events if kind == "checkpoint-restored"])
        (text,) = (text for kind, text, _ in driver.events if kind == "checkpoint-restored")
        assert "resumed from a process snapshot on b" in text
        rows = cluster.plugin.diagnostics.records.describe(future.key)["attempts"]
        assert rows[0]["recovery"] == "resumed from a process snapshot"
        assert rows[1]["checkpoint"] is not None
        assert driver.get_resolutions() == {}, "a repeated status is ignored"
        release.set()
        assert await future == "b: m-1"
        await async_wait_for(lambda: not cluster.plugin.lifecycle.migration.snapshots.by_key)
        assert {item.node: item.keep for item in driver.messages if isinstance(item, PruneSnapshotsRequest)} == {
            "a": (),
            "b": (),
        }
        cluster.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id="", node="c", phase="inventory", data={"name": "m-1"})
        )
        assert last_message(driver, PruneSnapshotsRequest) == PruneSnapshotsRequest(node="c", name="m-1", keep=()), (
            "stale snapshots are pruned on reconnect"
        )


async def test_restart_when_restore_fails():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver, _, request = await lose_worker(cluster)
        cluster.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(
                transfer_id=request.transfer_id, node="b", phase="failed", text="the snapshot is damaged"
            )
        )
        await async_wait_for(lambda: last_message(driver, MigrationRequest).source == "a")
        other = last_message(driver, MigrationRequest).transfer_id
        cluster.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=other, node="a", phase="failed", text="a is not connected")
        )
        release.set()
        assert await future == "b: restarted"
        assert [
            text for kind, text, _ in driver.events if kind == "snapshot-restore-failed" and "not connected" in text
        ]


async def test_failure_reported_once_retry_discards():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster, executor=RestoringExecutor, checkpoint="auto")
        coordinator = cluster.plugin.lifecycle.migration.snapshots
        for _ in range(2):
            coordinator.by_key[future.key].due = 0.0
            coordinator.reconcile()
            transfer_id = last_message(driver, SnapshotRequest).transfer_id
            cluster.plugin.lifecycle.migration.handle_status(
                MigrationStatusRelay(transfer_id=transfer_id, node="a", phase="failed", text="it uses a GPU")
            )
        assert len([text for kind, text, _ in driver.events if kind == "snapshot-failed" and "GPU" in text]) == 1
        await take_snapshot(cluster, driver, future.key)
        cluster.plugin.recovery.failures.task_retried(future.key)
        assert coordinator.restorable == set()
        assert HAS_SNAPSHOT_ANNOTATION not in cluster.scheduler.tasks[future.key].annotations
        release.set()
        await future


async def test_cost_includes_background_cpu():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster, executor=RestoringExecutor, checkpoint="auto")
        await take_snapshot(cluster, driver, future.key)
        task = cluster.plugin.lifecycle.migration.snapshots.by_key[future.key]
        assert task.due - task.pending_since == pytest.approx(compute_interval(0.0, 0.2 + 0.5, estimate_mtbf(None)))
        release.set()
        await future
