"""Migration on a real scheduler, with simulated agents and task processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import dask
import pytest
from dask._task_spec import Task
from distributed import metrics
from distributed.exceptions import Reschedule
from distributed.worker import _run_task_simple

from computemesh.exceptions import ComputeMeshError
from computemesh.models.clusters import Demand
from computemesh.models.node import HarvestState
from computemesh.node_agent.executors.process.plugin import MigrationDefaults
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, PROCESS_STARTED_OP
from computemesh.protocol.scheduler import MigrationRequest, MigrationStatusRelay, ResolveMigrationRequest
from computemesh.runtime.output import output_topic
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node


class FakeDriver:
    """Records the scheduler's messages and events, and sends status messages on behalf of agents."""

    def __init__(self, cluster: Mesh) -> None:
        self.cluster, self.messages, self.events = cluster, [], []
        cluster.plugin.lifecycle.migration.send_to_driver = self.receive
        cluster.plugin.event_reported.connect(lambda kind, text, node, data: self.events.append((kind, text, data)))
        self.messages: list[Message]
        self.events: list[tuple[str, str, dict[str, Any]]]

    def receive(self, message: Message) -> None:
        self.messages.append(message)

    def last_request(self) -> MigrationRequest | None:
        return next((item for item in reversed(self.messages) if isinstance(item, MigrationRequest)), None)

    def get_resolutions(self) -> dict[str, bool]:
        return {item.node: item.resume for item in self.messages if isinstance(item, ResolveMigrationRequest)}

    def send_status(self, node: str, phase: str, text: str = "", **data: Any) -> None:
        request = self.last_request()
        assert request is not None
        self.cluster.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=request.transfer_id, node=node, phase=phase, text=text, data=data)
        )


def noop() -> None:
    """Do nothing. The fake executor replaces this task."""


class FakeProcessExecutor:
    """Reports each task as a migratable process, and blocks it on a latch.

    A new task waits for the latch ``home``. A migrated task waits for the latch named after its worker.
    """

    def __init__(self, worker: Any, rejects: bool) -> None:
        self.worker, self.rejects = worker, rejects
        self.pool = ThreadPoolExecutor(4)

    def submit(self, function: Any, run_spec: Any, data: Any, delay: float) -> Any:
        ts = self.worker.state.tasks[run_spec.key]
        adopts = ADOPT_ANNOTATION in (ts.annotations or {})
        fields = {"op": PROCESS_STARTED_OP, "key": ts.key, "run_id": ts.run_id, "name": "m-1"}

        def run() -> str:
            if adopts and self.rejects:
                raise Reschedule
            self.worker.loop.add_callback(self.worker.batched_send, fields)
            held(name=str(self.worker.name) if adopts else "home")
            return str(self.worker.name)

        return self.pool.submit(_run_task_simple, Task(ts.key, run), {}, delay)

    def shutdown(self, wait: bool = True, **_: Any) -> None:
        self.pool.shutdown(wait=False)


async def start_task(
    cluster: Mesh,
    rejects: bool = False,
    executor: type[FakeProcessExecutor] = FakeProcessExecutor,
    names: Iterable[str] = ("a", "b"),
    plain: bool = False,
    **options: Any,
) -> tuple[Any, FakeDriver]:
    """Start a migratable task on node a, then add the other nodes. A `plain` task has no options."""
    driver = FakeDriver(cluster)
    for name in names:
        worker = cluster.workers.get(name) or await cluster.join(name)
        worker.executors["process"] = executor(worker, rejects)
        worker.metrics["mesh"] = lambda _worker: {"executors": ["process", "migratable"]}
        await worker.heartbeat()
        if name == "a":
            await async_wait_for(lambda: "migratable" in cluster.plugin.registry.get_by_name("a").executors)
            with nullcontext() if plain else dask.annotate(mesh=options or {"migrate": True}):
                future = cluster.client.submit(noop, pure=False)
            await async_wait_for(lambda: cluster.plugin.lifecycle.migration.migratable)
    return future, driver


def migration_node(name: str, **fields: Any) -> Any:
    return replace(node(name, **fields), accepts_migrations=True)


def two_node_cluster() -> Any:
    return mesh("a", nodes=(migration_node("a"), migration_node("b")))


async def test_migrates_when_owner_returns():
    start = time.monotonic()
    latch("home")
    release = latch("b")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        cluster.plugin.set_nodes((migration_node("b"), migration_node("a", harvest=HarvestState.SUSPENDED)))
        await async_wait_for(driver.last_request)
        request = driver.last_request()
        assert (request.name, request.source, request.target) == ("m-1", "a", "b")
        assert cluster.plugin.recovery.duplicates.by_key == {}, "a migrating task is not duplicated"
        driver.send_status("b", "arrived", downtime=0.25)
        await async_wait_for(lambda: driver.get_resolutions())
        assert driver.get_resolutions() == {"a": False}
        ((kind, text, data),) = [event for event in driver.events if event[0].startswith("migration-")]
        assert kind == "migration-completed"
        assert "a was reclaimed by its owner" in text
        assert (data["from"], data["to"]) == ("a", "b")
        assert 0.25 <= data["seconds"] < time.monotonic() - start + 1
        rows = cluster.plugin.diagnostics.records.describe(future.key)["attempts"]
        assert [(row["node"], row["outcome"], row["reason"]) for row in rows[:1]] == [("a", "migrated", "b")]
        assert rows[1]["node"] == "b"
        assert cluster.why(future)["chosen"]["node"] == "b"
        assert rows[1]["outcome"] in ("assigned", "running")
        release.set()
        assert await future == "b"
        assert cluster.plugin.lifecycle.migration.migratable == cluster.plugin.lifecycle.migration.in_progress == {}
        assert all(info.duplicate_slots == 0 for info in cluster.plugin.registry.workers.values())
        assert not cluster.plugin.placement.constraints.has_reservations()


async def test_node_policy_makes_task_migratable():
    release_source = latch("home")
    release = latch("b")
    async with two_node_cluster() as cluster:
        override = MigrationDefaults()
        override.install(cluster.workers["a"])
        override.enabled = True
        future, driver = await start_task(cluster, plain=True)
        await async_wait_for(
            lambda: (row := cluster.plugin.diagnostics.running.describe(future.key)) and row["isolated"]
        )
        cluster.plugin.set_nodes((migration_node("b"), migration_node("a", harvest=HarvestState.SUSPENDED)))
        await async_wait_for(driver.last_request)
        driver.send_status("b", "arrived", downtime=0.25)
        await async_wait_for(lambda: driver.get_resolutions())
        release_source.set()
        release.set()
        assert await future == "b"
        assert cluster.plugin.lifecycle.migration.migratable == cluster.plugin.lifecycle.migration.in_progress == {}
        await async_wait_for(
            lambda: all(info.duplicate_slots == 0 for info in cluster.plugin.registry.workers.values())
        )


@pytest.mark.parametrize(("seconds", "migrates"), [(0.1, True), (60.0, False), (-1.0, False)])
async def test_busy_target_needs_short_tasks(seconds: float, migrates: bool):
    busy, release_source, release = latch("latch"), latch("home"), latch("b")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        others = cluster.client.map(held, range(3), workers=["b"], pure=False)
        await async_wait_for(lambda: len(cluster.scheduler.workers[cluster.workers["b"].address].processing) == 3)
        cluster.scheduler.tasks[others[0].key].prefix.duration_average = seconds
        cluster.plugin.set_nodes((migration_node("b"), migration_node("a", harvest=HarvestState.SUSPENDED)))
        cluster.plugin.lifecycle.migration.reconcile()
        assert bool(driver.last_request()) is migrates
        if migrates:
            driver.send_status("b", "arrived", downtime=0.25)
            busy.set()
            await async_wait_for(lambda: driver.get_resolutions())
        for item in (busy, release_source, release):
            item.set()
        assert await future == ("b" if migrates else "a")
        await cluster.client.gather(others)


def test_runtime_excludes_source_node():
    task, placements = SimpleNamespace(run_id=7), SimpleNamespace(generation_size=10)
    registry: Any = SimpleNamespace(workers={"tcp://b": SimpleNamespace(name="b")})
    history = AttemptHistory(SimpleNamespace(tasks={"x": task}), registry, cast(Any, placements), str)
    history.record_start(7)
    arrived = metrics.time()
    span = {"action": "compute", "start": arrived - 60, "stop": arrived + 5}
    history.record_success("x", {"worker": "tcp://b", "startstops": [span]})
    ((_, record),) = history.for_task("x")
    assert record.start_time == pytest.approx(arrived, abs=1)
    assert record.seconds == pytest.approx(5, abs=1)


async def test_rollback_when_target_cannot_resume():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster, rejects=True)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key))
        await async_wait_for(driver.last_request)
        driver.send_status("b", "arrived")
        with pytest.raises(ComputeMeshError, match="continues on a: b could not resume the task"):
            await migration
        assert driver.get_resolutions() == {"b": False, "a": True}
        assert cluster.scheduler.tasks[future.key].processing_on.name == "a"
        release.set()
        assert await future == "a"


async def test_retry_depends_on_fault():
    releases = [latch(name) for name in ("home", "b", "c")]
    async with mesh("a", nodes=(migration_node("a"), migration_node("b"), migration_node("c"))) as cluster:
        notices: list[str] = []
        cluster.client.subscribe_topic(output_topic(cluster.client.id), lambda event: notices.append(event[1]["text"]))
        future, driver = await start_task(cluster, names=("a", "b", "c"))
        cluster.plugin.set_nodes((migration_node("a", draining=True), migration_node("b"), migration_node("c")))
        await async_wait_for(driver.last_request)
        first = driver.last_request()
        driver.send_status("a", "failed", "numpy versions differ", fault="target")
        await async_wait_for(lambda: driver.last_request() is not first)
        assert {first.target, driver.last_request().target} == {"b", "c"}
        for _ in range(2):
            driver.send_status("a", "failed", "it has a socket", fault="task")
            cluster.plugin.lifecycle.migration.reconcile()
            assert cluster.plugin.lifecycle.migration.in_progress == {}, "no other target is tried"
            process = cluster.plugin.lifecycle.migration.migratable[future.key]
            process.retry_at, process.avoid_until = 0.0, {}
            cluster.plugin.lifecycle.migration.reconcile()
        await async_wait_for(lambda: notices)
        for release in releases:
            release.set()
        await future
        assert notices == [f"{future.key} cannot migrate: it has a socket"]


async def test_rollback_when_target_is_lost():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(driver.last_request)
        await cluster.scheduler.remove_worker(cluster.workers["b"].address, stimulus_id="test")
        with pytest.raises(ComputeMeshError, match="b has left"):
            await migration
        assert driver.get_resolutions()["a"] is True
        release.set()
        assert await future == "a"


@pytest.mark.parametrize("scenario", ["post-copy completes", "task finishes first", "target is lost"])
async def test_source_is_kept_during_post_copy(scenario: str):
    release_source, release_target = latch("home"), latch("b")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(driver.last_request)
        assert driver.last_request().post_copy
        active = cluster.plugin.lifecycle.migration.in_progress[future.key]
        for _ in range(2):  # a status can be resent
            driver.send_status("b", "arrived", post_copy=True)
        await async_wait_for(lambda: active.resumed_at)
        assert driver.get_resolutions() == {}
        assert cluster.scheduler.tasks[future.key].processing_on.name == "b"
        if scenario == "target is lost":
            await cluster.scheduler.remove_worker(cluster.workers["b"].address, stimulus_id="test")
            with pytest.raises(ComputeMeshError, match="b has left"):
                await migration
            assert driver.get_resolutions()["a"] is True
            release_source.set()
            assert await future == "a"
        else:
            if scenario == "post-copy completes":
                driver.send_status("b", "arrived", post_copy=False)
                await migration
            release_target.set()
            assert await future == "b"
            assert (await migration)["migrated"] is True
            assert driver.get_resolutions()["a"] is False
            assert [data["post_copy"] for kind, _, data in driver.events if kind == "migration-completed"] == [True]
        release_target.set()


async def test_late_arrival_is_discarded():
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(driver.last_request)
        release.set()
        assert await future == "a", "the task finished during the transfer"
        assert (await migration)["migrated"] is False
        driver.messages = [message for message in driver.messages if isinstance(message, MigrationRequest)]
        driver.send_status("b", "arrived")
        driver.send_status("a", "sent")
        assert driver.get_resolutions() == {"b": False, "a": False}


async def test_arrival_timeout(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("computemesh.scheduler_plugin.migration.coordinator.ARRIVAL_TIMEOUT", 0.0)
    release = latch("home")
    async with two_node_cluster() as cluster:
        future, driver = await start_task(cluster)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(driver.last_request)
        driver.send_status("a", "sent")
        with pytest.raises(ComputeMeshError, match="the transfer timed out"):
            await migration
        assert driver.get_resolutions() == {"b": False, "a": True}
        release.set()
        assert await future == "a"


async def test_invalid_migration_requests():
    release = latch("home")
    async with mesh("a", nodes=(migration_node("a"), node("b"))) as cluster:
        future, driver = await start_task(cluster)
        coordinator = cluster.plugin.lifecycle.migration
        for key, target, reason in [
            ("none", "", "none is not running"),
            (future.key, "a", "is already running on a"),
            (future.key, "b", "b does not accept migrations"),
            (future.key, "", "No other node can take"),
            (future.key, "c", "c has no worker"),
        ]:
            with pytest.raises(ComputeMeshError, match=reason):
                await coordinator.migrate(key, target)
        assert driver.last_request() is None
        release.set()
        await future


async def test_requested_migration_waits_for_slot():
    release = latch("home")
    async with mesh("a", nodes=(migration_node("a", slots=2), migration_node("b", slots=0))) as cluster:
        future, driver = await start_task(cluster)
        migration = asyncio.create_task(cluster.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(lambda: Demand(1, nodes=("b",)) in cluster.report().demand)
        assert driver.last_request() is None
        cluster.grant(b=1)
        assert (await async_wait_for(driver.last_request)).target == "b"
        assert cluster.report().busy == {"a": 1, "b": 1}
        release.set()
        await future
        await migration
