"""When running tasks are saved, who keeps what of it, and that the next execution goes on from the newest image."""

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
from tests.scheduler_plugin.migration.test_coordinator import Capsules, Carriers, begun, both
from tests.scheduler_plugin.real_mesh import Mesh, held, latch


def test_a_node_that_is_lost_once_a_day_is_taken_for_that():
    daily = sum(0.5 ** (day * 86400 / RELIABILITY_HALF_LIFE) for day in range(1000))
    assert estimate_mtbf(Reliability(failures=daily)) == pytest.approx(86400, rel=0.05)
    assert estimate_mtbf(None) > 30 * 86400


@pytest.mark.parametrize(
    ("asked", "cost", "between", "seconds"),
    [
        (300.0, 9.0, 1.0, 300.0),
        (0.0, 0.5, 4 * 3600, sqrt(2 * 0.5 * 4 * 3600)),
        (0.0, 0.01, 60, MIN_INTERVAL),
        (0.0, 0.5, inf, MAX_INTERVAL),
        (0.0, 10.0, 3600, 10.0 / MAX_OVERHEAD),
    ],
)
def test_images_are_taken_as_often_as_asked_or_as_is_worth_it(
    asked: float, cost: float, between: float, seconds: float
) -> None:
    assert compute_interval(asked, cost, between) == pytest.approx(seconds)


def test_of_fused_tasks_the_more_careful_counts():
    often, seldom, auto, own = (parse_task_options({"checkpoint": each}) for each in ("30 s", 300, "auto", True))
    assert (
        often.snapshot_interval,
        auto.snapshot_interval,
        own.snapshot_interval,
        TaskOptions().snapshot_interval,
    ) == (30.0, 0.0, None, None)
    assert merge_task_options(seldom, often).checkpoint == merge_task_options(often, auto).checkpoint == 30.0
    assert merge_task_options(own, auto).checkpoint == "auto"
    assert merge_task_options(own, TaskOptions()).checkpoint is True
    assert parse_task_options(often.to_spec()) == often


class Asking(Capsules):
    """Ask for an image before they begin, as workers do; what began anew is in a capsule of another name."""

    def submit(self, function: Any, run_spec: Any, data: Any, delay: float) -> Any:
        ts, worker = self.worker.state.tasks[run_spec.key], self.worker
        about = {"op": PROCESS_STARTED_OP, "key": ts.key, "run_id": ts.run_id}
        first = HAS_SNAPSHOT_ANNOTATION not in (ts.annotations or {})

        def runs() -> str:
            answer = {"name": "m-1"} if first else answer_to(worker, ts.key)
            worker.loop.add_callback(worker.batched_send, {**about, "name": answer.get("name", "m-2")})
            held(name="home")
            return f"{worker.name}: {answer.get('name', 'anew')}"

        return self.pool.submit(_run_task_simple, Task(ts.key, runs), {}, delay)


def answer_to(worker: Any, key: Any) -> dict[str, Any]:
    question = worker.scheduler.mesh_restore_snapshot(worker=worker.address, key=key)
    found: dict[str, Any] = asyncio.run_coroutine_threadsafe(question, worker.loop.asyncio_loop).result(DEFAULT_TIMEOUT)
    return found


def last(carriers: Carriers, kind: type[Any]) -> Any:
    return next((each for each in reversed(carriers.told) if isinstance(each, kind)), None)


async def taken(m: Mesh, carriers: Carriers, key: Any) -> str:
    """Have an image taken at once, on a with a copy on b; return its name."""
    images = m.plugin.lifecycle.migration.snapshots
    images.by_key[key].due = 0.0
    images.reconcile()
    wanted = last(carriers, SnapshotRequest)
    assert (wanted.name, wanted.source, wanted.target) == ("m-1", "a", "b")
    for node, what, said in (("a", "saved", {"downtime": 0.2, "cpu_seconds": 0.5}), ("b", "replicated", {})):
        m.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=wanted.transfer_id, node=node, phase=what, data=said)
        )
    return str(wanted.transfer_id)


async def lost_with_an_image(m: Mesh) -> tuple[Any, Carriers, tuple[str, ...], MigrationRequest]:
    """Lose the machine of a task that was saved twice; return what its next worker asks for."""
    future, carriers = await begun(m, kind=Asking, checkpoint="1 hour")
    names = tuple([await taken(m, carriers, future.key) for _ in range(3)][:0:-1])
    kept = {each.node: each.keep for each in carriers.told if isinstance(each, PruneSnapshotsRequest)}
    assert kept == {"a": names, "b": names}, "the newest, and one in case that is damaged"
    await m.scheduler.remove_worker(m.workers["a"].address, stimulus_id="test")
    await async_wait_for(lambda: last(carriers, MigrationRequest))
    wanted = last(carriers, MigrationRequest)
    assert (wanted.source, wanted.target, wanted.snapshots) == ("b", "b", names)
    return future, carriers, names, wanted


async def test_a_lost_task_goes_on_from_an_image_and_the_record_says_so():
    gate = latch("home")
    async with both() as m:
        future, carriers, names, wanted = await lost_with_an_image(m)
        said = MigrationStatusRelay(
            transfer_id=wanted.transfer_id, node="b", phase="arrived", data={"snapshot_id": names[1]}
        )
        m.plugin.lifecycle.migration.handle_status(said)
        m.plugin.lifecycle.migration.handle_status(said)
        await async_wait_for(lambda: [text for kind, text, _ in carriers.events if kind == "checkpoint-restored"])
        (text,) = (text for kind, text, _ in carriers.events if kind == "checkpoint-restored")
        assert "resumed from a process snapshot on b" in text
        rows = m.plugin.diagnostics.records.describe(future.key)["attempts"]
        assert rows[0]["recovery"] == "resumed from a process snapshot"
        assert rows[1]["checkpoint"] is not None
        assert carriers.settled(wanted.transfer_id) == {}, "heard twice, it ends nothing"
        gate.set()
        assert await future == "b: m-1"
        await async_wait_for(lambda: not m.plugin.lifecycle.migration.snapshots.by_key)
        assert {each.node: each.keep for each in carriers.told if isinstance(each, PruneSnapshotsRequest)} == {
            "a": (),
            "b": (),
        }
        m.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id="", node="c", phase="inventory", data={"name": "m-1"})
        )
        assert last(carriers, PruneSnapshotsRequest) == PruneSnapshotsRequest(node="c", name="m-1", keep=()), (
            "it was away"
        )


async def test_where_no_image_can_be_used_it_begins_anew_and_says_why():
    gate = latch("home")
    async with both() as m:
        future, carriers, _, wanted = await lost_with_an_image(m)
        m.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(
                transfer_id=wanted.transfer_id, node="b", phase="failed", text="an image of it is damaged"
            )
        )
        await async_wait_for(lambda: last(carriers, MigrationRequest).source == "a")
        other = last(carriers, MigrationRequest).transfer_id
        m.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=other, node="a", phase="failed", text="a is not connected")
        )
        gate.set()
        assert await future == "b: anew"
        assert [
            text for kind, text, _ in carriers.events if kind == "snapshot-restore-failed" and "not connected" in text
        ]


async def test_what_cannot_be_saved_is_said_once_and_what_raised_does_not_go_on_from_it():
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m, kind=Asking, checkpoint="auto")
        images = m.plugin.lifecycle.migration.snapshots
        for _ in range(2):
            images.by_key[future.key].due = 0.0
            images.reconcile()
            transfer_id = last(carriers, SnapshotRequest).transfer_id
            m.plugin.lifecycle.migration.handle_status(
                MigrationStatusRelay(transfer_id=transfer_id, node="a", phase="failed", text="it uses a GPU")
            )
        assert len([text for kind, text, _ in carriers.events if kind == "snapshot-failed" and "GPU" in text]) == 1
        await taken(m, carriers, future.key)
        m.plugin.recovery.failures.task_retried(future.key)
        assert images.restorable == set()
        assert HAS_SNAPSHOT_ANNOTATION not in m.scheduler.tasks[future.key].annotations
        gate.set()
        await future


async def test_what_works_beside_a_task_for_its_image_is_a_part_of_the_cost():
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m, kind=Asking, checkpoint="auto")
        await taken(m, carriers, future.key)
        book = m.plugin.lifecycle.migration.snapshots.by_key[future.key]
        assert book.due - book.pending_since == pytest.approx(compute_interval(0.0, 0.2 + 0.5, estimate_mtbf(None)))
        gate.set()
        await future
