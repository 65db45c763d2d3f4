"""Restoring the graphs and the work of a previous scheduler."""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import AsyncIterator
from concurrent.futures import CancelledError
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from dask._task_spec import Task, TaskRef
from distributed import Future
from distributed.shuffle._exceptions import P2PConsistencyError

from computemesh.exceptions import SchedulerRestartedError
from computemesh.protocol.failover import GENERATIONS_FIELD, INVENTORY_KEY, Inventory, RunningAttempt, StoredResult
from computemesh.scheduler_plugin.allocation.demand import TASK_CLIENT_PREFIX
from computemesh.scheduler_plugin.compat import restore
from computemesh.scheduler_plugin.recovery import adoption
from computemesh.scheduler_plugin.recovery.graphs import Graph
from computemesh.scheduler_plugin.server.failover import SchedulerFailover
from computemesh.scheduler_plugin.server.fire_and_forget import FireAndForgetBatches
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import Mesh, mesh, node

BARRIER = "shuffle-barrier-1"


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mesh]:
    monkeypatch.setattr(adoption, "MIN_DATA_WAIT", 0)
    for _ in range(3):  # The tests' run IDs and generations precede this scheduler.
        restore.next_run_id()
    async with mesh("desk", "rack", nodes=[node("desk"), node("rack")]) as cluster:
        yield cluster


def make_graph(generation: int | None, *tasks: Task, **older: int) -> Graph:
    """Return a graph whose output is the last task."""
    message = {"keys": [tasks[-1].key], "span_metadata": {"collections": []}}
    generations = None if generation is None else (generation, older)
    return Graph({**message, GENERATIONS_FIELD: generations}, {task.key: task for task in tasks}, {})


async def restore_client(cluster: Mesh, *graphs: Graph, client: str = "") -> adoption.Progress:
    keys = [key for graph in graphs for key in graph.message["keys"]]
    return await cluster.plugin.recovery.adoption.restore(client or cluster.client.id, graphs, keys, {})


def register_result(cluster: Mesh, name: str, key: str, value: int, received: bool = False) -> None:
    """Let a worker report a result from a previous scheduler."""
    worker = cluster.workers[name]
    worker.update_data({key: value})
    worker.batched_stream.buffer.clear()  # The worker would report the value as new.
    results = [tuple(StoredResult(key, 1, 28, "int", actor=False, received=received))]
    ws = cluster.scheduler.workers[worker.address]
    ws.extra[INVENTORY_KEY] = Inventory(results=results, running=[], plugins=[], clients=[], names=[])
    cluster.plugin.recovery.adoption.on_worker_added(ws)
    del ws.extra[INVENTORY_KEY]  # This worker has no handlers for failover.


@pytest.mark.parametrize(("generation", "expected"), [(0, 10), (1, 20), (None, 20)])
async def test_later_generation_replaces_ended_task(cluster, generation, expected):
    scheduler = cluster.scheduler
    await restore_client(cluster, make_graph(0, Task("x", abs, 10)), client="stored")
    await async_wait_for(lambda: scheduler.tasks["x"].state == "memory")
    cluster.plugin.recovery.adoption.keys_defined.connect(lambda keys: scheduler.client_releases_keys(keys, "stored"))
    future = Future("x", cluster.client)
    progress = await restore_client(cluster, make_graph(generation, Task("x", abs, 20)))
    assert await future == expected
    assert progress.generations.older == {}


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
async def test_two_uses_of_a_key_are_not_mixed(cluster, first, second):
    def make_graphs(generation: int, value: int, *outputs: str) -> list[Graph]:
        source = Task("x", abs, value)
        return [make_graph(generation, source, Task(key, abs, TaskRef("x"))) for key in outputs]

    await restore_client(cluster, *make_graphs(first, 10, "shared"), client="stored")
    shared, own = Future("shared", cluster.client), Future("own", cluster.client)
    await restore_client(cluster, *make_graphs(second, 20, "shared", "own"))
    with pytest.raises(CancelledError, match="another computation with the same key"):
        await shared
    with pytest.raises(SchedulerRestartedError, match="'own' needs 'x'"):
        await own
    await async_wait_for(lambda: cluster.scheduler.tasks["shared"].state == "memory")


async def test_same_task_of_two_generations_is_shared(cluster):
    await restore_client(cluster, make_graph(0, Task("x", abs, 10)), client="stored")
    future = Future("y", cluster.client)
    await restore_client(cluster, make_graph(1, Task("x", abs, 10), Task("y", abs, TaskRef("x"))))
    assert await future == 10


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("is_wanted", [True, False])
async def test_data_that_was_scattered_again_is_shared(cluster, first, second, is_wanted):
    register_result(cluster, "desk", "x", 7, received=True)
    register_result(cluster, "desk", "y", 7)
    restorer, graph = cluster.plugin.recovery.adoption, make_graph(1, Task("y", abs, TaskRef("x")), x=first)
    await restorer.restore("first", [graph], ["x", "y"] if is_wanted else ["y"], {})
    future = Future("x", cluster.client)
    await restorer.restore(cluster.client.id, [], ["x"], {"x": second})
    assert await future == 7


@pytest.mark.parametrize("key", ["x", f"int-{'0' * 32}"])
@pytest.mark.parametrize("owner", ["same client", "earlier client", "later client", "new scatter"])
async def test_lost_result_does_not_use_replaced_input(cluster, restorer, owner, key):
    register_result(cluster, "desk", "y", 7)
    if owner != "new scatter":
        register_result(cluster, "rack", key, 7, received=True)
    if owner == "earlier client":
        await restorer.restore("other", [], [key], {key: 1})
    future, values = Future("y", cluster.client), {key: 1} if owner == "same client" else {}
    graph = make_graph(1, Task("y", abs, TaskRef(key)), **{key: 0})
    await restorer.restore(cluster.client.id, [graph], ["y", *values], values)
    if owner == "later client":
        await restorer.restore("other", [], [key], {key: 1})
    scattered = await cluster.client.scatter({key: 7}, workers=["rack"]) if owner == "new scatter" else None
    assert await future == 7
    await cluster.scheduler.remove_worker(cluster.workers["desk"].address, stimulus_id="lost")
    await async_wait_for(lambda: cluster.state(future) in ("memory", "erred"))
    if key == "x":
        await async_wait_for(lambda: future.status == "error")
        with pytest.raises(SchedulerRestartedError, match="'x' has been replaced"):
            await future
    else:
        assert await future == 7
    del scattered


async def test_earlier_generation_does_not_define_lost_input(cluster):
    future = Future("y", cluster.client)
    await restore_client(cluster, make_graph(1, Task("y", abs, TaskRef("x")), x=1))
    await restore_client(cluster, make_graph(0, Task("x", abs, 10)), client="stored")
    assert cluster.state(future) == "erred"


async def test_late_copy_of_adopted_result_is_kept(cluster):
    register_result(cluster, "desk", "x", 7)
    await restore_client(cluster, make_graph(1, Task("x", abs, 10)))
    register_result(cluster, "rack", "x", 7)
    assert {ws.name for ws in cluster.scheduler.tasks["x"].who_has} == {"desk", "rack"}


async def test_late_copy_of_recomputed_result_is_deleted(cluster):
    future = Future("x", cluster.client)
    await restore_client(cluster, make_graph(1, Task("x", abs, 10)))
    assert await future == 10
    (late,) = cluster.workers.keys() - cluster.count_results([future])
    register_result(cluster, late, "x", 7)
    assert late not in cluster.count_results([future])
    await async_wait_for(lambda: "x" not in cluster.workers[late].data)


async def test_restarted_shuffle_keeps_its_generation(cluster):
    tasks = Task("transfer", abs, 1), Task(BARRIER, abs, TaskRef("transfer")), Task("x", abs, TaskRef(BARRIER))
    cluster.scheduler.remove_plugin("shuffle")  # The tasks only have the shape of a shuffle.
    future = Future("x", cluster.client)
    await restore_client(cluster, make_graph(1, *tasks))
    register_result(cluster, "desk", "x", 7)
    assert await future == 1
    assert cluster.plugin.recovery.adoption.generations.get_by_key(["x"]) == {"x": 1}


async def test_later_client_defines_lost_input(cluster):
    first, second = Future("first", cluster.client), Future("second", cluster.client)
    await restore_client(cluster, make_graph(1, Task("first", abs, TaskRef("x")), x=0))
    with pytest.raises(SchedulerRestartedError):
        await first
    await restore_client(cluster, make_graph(0, Task("x", abs, -3), Task("second", abs, TaskRef("x"))))
    assert [await second, await first] == [3, 3]


@pytest.mark.parametrize("other_input", ["y", "indirect"])
async def test_task_with_another_lost_input_fails_again(cluster, other_input):
    first, second = Future("first", cluster.client), Future("second", cluster.client)
    tasks = Task("indirect", abs, TaskRef("y")), Task("first", max, TaskRef("x"), TaskRef(other_input))
    await restore_client(cluster, make_graph(1, *tasks, x=0, y=0))
    await restore_client(cluster, make_graph(0, Task("x", abs, -3), Task("second", abs, TaskRef("x"))))
    assert await second == 3
    with pytest.raises(SchedulerRestartedError, match="'y'"):
        await first


@pytest.mark.parametrize("state", ["processing", "memory"])
@pytest.mark.parametrize("wanted", [[], ["y"]])
async def test_adopted_placeholder_gets_definition(cluster, restorer, wanted, state):
    scheduler, future = cluster.scheduler, Future("y", cluster.client)
    ws = scheduler.workers[cluster.workers["desk"].address]
    register_result(cluster, "rack", "x", -3)
    restorer._add_attempt(ws, RunningAttempt("y", 1, seceded=False, duplicate=False, process=""))
    await restorer.restore(cluster.client.id, [], ["y"], {"y": 1})
    if state == "memory":
        register_result(cluster, "desk", "y", 3)
    await restorer.restore("submitter", [make_graph(1, Task("y", abs, TaskRef("x")), x=1)], ["x", *wanted], {"x": 1})
    assert scheduler.tasks["y"].state == state
    scheduler.validate_key("y")
    await scheduler.remove_worker(ws.address, stimulus_id="lost")
    await async_wait_for(lambda: scheduler.tasks["y"].state in ("memory", "erred"))
    assert await future == 3


@pytest.mark.parametrize("lost", ["y", "z"])
async def test_lost_result_fails_if_its_input_is_lost(cluster, restorer, lost):
    for key in {"y", lost}:
        register_result(cluster, "desk", key, 3)
    future = Future(lost, cluster.client)
    graphs = [make_graph(1, Task("y", abs, TaskRef("x")), x=0), make_graph(1, Task("z", abs, TaskRef("y")))]
    await restorer.restore(cluster.client.id, graphs, {"x", "y", lost}, {"x": 0})
    cluster.scheduler.client_releases_keys({"y"} - {lost}, cluster.client.id)
    await cluster.scheduler.remove_worker(cluster.workers["desk"].address, stimulus_id="lost")
    await async_wait_for(lambda: future.status == "error")
    with pytest.raises(SchedulerRestartedError, match="value of 'x'"):
        await future


@pytest.mark.parametrize("failed_first", [True, False])
@pytest.mark.parametrize("use", ["new graph", "restored graph"])
async def test_result_of_lost_input_can_be_used(cluster, restorer, failed_first, use):
    register_result(cluster, "desk", "y", 3)
    if failed_first:
        await restorer.restore("other", [], ["x"], {"x": 0})
    future, graph = Future("y", cluster.client), make_graph(1, Task("y", abs, TaskRef("x")), x=0)
    await restorer.restore(cluster.client.id, [graph], ["x", "y"], {"x": 0})
    if use == "new graph":
        result = cluster.client.submit(abs, future)
    else:
        result = Future("z", cluster.client)
        await restore_client(cluster, make_graph(2, Task("z", abs, TaskRef("y")), y=1))
    assert [await asyncio.wait_for(result, DEFAULT_TIMEOUT), await future] == [3, 3]


@pytest.mark.parametrize("use", ["new graph", "restored graph"])
async def test_detached_input_is_forgotten(cluster, restorer, use):
    register_result(cluster, "desk", "y", 3)
    graph = make_graph(1, Task("step", abs, TaskRef("x")), Task("y", abs, TaskRef("step")), x=0)
    future = Future("y", cluster.client)
    await restorer.restore(cluster.client.id, [graph], ["x", "y"], {"x": 0})
    if use == "new graph":
        result = cluster.client.submit(abs, future, key="z")
    else:
        result = Future("z", cluster.client)
        await restore_client(cluster, make_graph(2, Task("z", abs, TaskRef("y")), y=1))
    assert await result == 3
    cluster.scheduler.client_releases_keys(["x", "y", "z"], cluster.client.id)
    restorer._discard(["y"])
    assert not cluster.scheduler.tasks


async def test_lost_result_does_not_use_task_that_replaced_its_input(cluster):
    future = Future("y", cluster.client)
    await restore_client(cluster, make_graph(1, Task("y", abs, TaskRef("x")), x=0), make_graph(2, Task("x", abs, 9)))
    with pytest.raises(SchedulerRestartedError, match="'x' has been replaced"):
        await future


@pytest.mark.parametrize("source", ["spare", "own graph"])
@pytest.mark.parametrize("argument", [10, 99])
async def test_late_client_does_not_use_reused_key(cluster, restorer, source, argument):
    graphs = [make_graph(1, Task("x", abs, 10), Task("y", abs, TaskRef("x")))]
    restorer.awaits_clients = lambda: True
    await restorer.restore("submitter", graphs, [], {})
    reused, future = cluster.client.submit(abs, argument, key="x"), Future("y", cluster.client)
    assert await reused == argument
    await restorer.restore(cluster.client.id, [] if source == "spare" else graphs, ["y"], {"y": 1})
    if argument == 10:
        assert await future == 10
    else:
        with pytest.raises(SchedulerRestartedError, match="another computation with the same key"):
            await future


async def test_replaced_placeholder_gets_generation_of_its_graph(cluster):
    await cluster.plugin.recovery.adoption.restore("other", [], ["x"], {"x": None})
    await restore_client(cluster, make_graph(1, Task("x", abs, -3)))
    assert cluster.plugin.recovery.adoption.generations.get_by_key(["x"]) == {"x": 1}


@pytest.mark.parametrize("order", ["submitter first", "receiver first", "late submitter"])
async def test_released_output_is_restored_for_another_client(cluster, restorer, monkeypatch, order):
    future = Future("z", cluster.client)
    monkeypatch.setattr(adoption, "MIN_DATA_WAIT", 0 if order == "late submitter" else math.inf)
    graphs = [make_graph(0, Task("x", abs, -3)), make_graph(1, Task("y", abs, TaskRef("x")), x=0)]
    receive = restore_client(cluster, make_graph(2, Task("z", abs, TaskRef("y")), y=1))
    submit = restorer.restore("submitter", [*graphs, make_graph(1, Task("unused", abs, 1))], [], {})
    if order == "receiver first":
        await asyncio.gather(receive, submit)
    else:
        for step in (submit, receive) if order == "submitter first" else (receive, submit):
            await step
    await async_wait_for(lambda: future.status == "finished")
    assert await future == 3
    assert {key for key, ts in cluster.scheduler.tasks.items() if ts.who_wants} == {"z"}
    assert ("unused" in cluster.scheduler.tasks, restorer.is_spare("unused")) == (False, True)


@pytest.mark.parametrize("holder", ["submitter", "first receiver"])
async def test_late_receiver_gets_output_after_its_release(cluster, restorer, holder):
    restorer.awaits_clients = lambda: True
    await restorer.restore("submitter", [make_graph(1, Task("y", abs, -3))], ["y"] * (holder == "submitter"), {})
    if holder != "submitter":
        await restorer.restore(holder, [], ["y"], {"y": 1})
    cluster.scheduler.client_releases_keys(["y"], holder)
    future = Future("y", cluster.client)
    await restorer.restore(cluster.client.id, [], ["y"], {"y": 1})
    assert await future == 3


@pytest.fixture
def restorer(cluster: Mesh) -> adoption.Adoption:
    cluster.plugin.recovery.adoption.expect([], is_restart=True)
    return cluster.plugin.recovery.adoption


@pytest.mark.parametrize(("reason", "state"), [("inactive", "released"), ("abandoned", "erred")])
async def test_spare_does_not_start_ended_task(cluster, restorer, reason, state):
    await restorer.restore("submitter", [make_graph(0, Task("x", abs, 1))], [], {})
    await restorer.restore("receiver", [], ["x"], {"x": 0}, **{reason: ["x"]})
    assert cluster.scheduler.tasks["x"].state == state


async def test_spare_does_not_create_lost_actor(cluster, restorer):
    actor = make_graph(0, Task("actor", dict))
    graphs = [
        replace(actor, message={**actor.message, "actors": True}),
        make_graph(1, Task("y", bool, TaskRef("actor")), actor=0),
    ]
    await restorer.restore("submitter", graphs, ["actor"], {}, finished=["actor"])
    await restorer.restore("receiver", [], ["y"], {"y": 1})
    assert [cluster.scheduler.tasks[key].state for key in ("actor", "y")] == ["erred", "erred"]


async def test_late_spare_keeps_running_input(cluster, restorer):
    ws = cluster.scheduler.workers[cluster.workers["desk"].address]
    restorer._add_attempt(ws, RunningAttempt("x", 1, seceded=False, duplicate=False, process=""))
    await restorer.restore("receiver", [], ["y"], {"y": 1})
    graphs = [make_graph(0, Task("x", abs, 1)), make_graph(1, Task("y", abs, TaskRef("x")), x=0)]
    await restorer.restore("submitter", graphs, [], {})
    assert cluster.scheduler.tasks["x"].run_id == 1


async def test_released_output_of_another_generation_is_not_restored(cluster, restorer):
    await restorer.restore("submitter", [make_graph(0, Task("x", abs, -3))], [], {})
    await restorer.restore("receiver", [], ["x"], {"x": 1})
    assert cluster.scheduler.tasks["x"].state == "erred"


@pytest.mark.parametrize("target", ["desk", "rack"])
async def test_scatter_replaces_released_task(cluster, target):
    register_result(cluster, "desk", "y", 1)
    await restore_client(cluster, make_graph(1, Task("x", abs, 1), Task("y", abs, TaskRef("x"))), client="stored")
    cluster.scheduler.client_desires_keys(["y"], adoption.HOLDER)
    cluster.scheduler.client_releases_keys(["y"], "stored")
    futures = await cluster.client.scatter({"x": 2}, workers=[target])
    assert ({key: ts.run_spec for key, ts in cluster.scheduler.tasks.items()}, await futures["x"]) == ({"x": None}, 2)


async def test_late_deletion_of_scattered_value_cancels_dependents(cluster, monkeypatch):
    worker = cluster.workers["desk"]
    futures = await cluster.client.scatter({"x": 1}, workers=["desk"])
    monkeypatch.setitem(worker.stream_handlers, "compute-task", lambda **_: None)
    dependent = cluster.client.submit(abs, futures["x"], workers=["desk"])
    await async_wait_for(lambda: cluster.scheduler.workers[worker.address].processing)
    cluster.scheduler.stream_handlers["release-worker-data"](key="x", worker=worker.address, stimulus_id="late")
    assert not cluster.scheduler.tasks
    with pytest.raises(CancelledError):
        await dependent


async def test_reused_key_has_its_own_generation(cluster, restorer):
    scheduler, generations = cluster.scheduler, restorer.generations
    future = cluster.client.submit(abs, 1, key="x")
    await future
    old, first = scheduler.tasks["x"], generations.get_by_key(["x"])["x"]
    future.release()
    await async_wait_for(lambda: "x" not in scheduler.tasks)
    future = cluster.client.submit(abs, 2, key="x")
    await future
    second = generations.get_by_key(["x"])["x"]
    del old  # A forgotten task can outlive its key.
    gc.collect()
    assert first < second == generations.get_by_key(["x"])["x"]


async def test_failed_scatter_keeps_replicas(cluster):
    futures = await cluster.client.scatter({"x": 1}, workers=["desk"])
    cluster.plugin.recovery.adoption.before_scatter({"y": ["tcp://gone:1"], "x": [cluster.workers["desk"].address]})
    assert cluster.count_results(futures.values()) == {"desk": 1}


async def test_broadcast_waits_for_deletion_of_held_value(cluster, monkeypatch):
    monkeypatch.setattr(adoption, "MAX_DATA_WAIT", math.inf)
    register_result(cluster, "rack", "x", 1)
    rack, delayed = cluster.workers["rack"], []
    free_keys = rack.stream_handlers["free-keys"]
    monkeypatch.setitem(rack.stream_handlers, "free-keys", lambda **message: delayed.append(message))
    futures = await cluster.client.scatter({"x": 2}, workers=["desk"])
    replication = asyncio.create_task(cluster.scheduler.replicate(keys=["x"]))
    await async_wait_for(lambda: delayed)
    free_keys(**delayed[0])
    await asyncio.wait_for(replication, DEFAULT_TIMEOUT)
    assert (rack.data.get("x"), cluster.count_results(futures.values())) == (2, {"desk": 1, "rack": 1})


async def test_lost_state_is_rejected_without_traceback(cluster, caplog):
    failover = SchedulerFailover(cluster.plugin.adapter, cluster.plugin.recovery.adoption)
    failover._add_lost_names([("queue", "lost")])
    with pytest.raises(SchedulerRestartedError, match="queue 'lost'"):
        await cluster.client.scheduler.queue_qsize(name="lost")
    with pytest.raises(P2PConsistencyError):
        await cluster.client.scheduler.shuffle_restrict_task(id="lost", run_id=1, key="x", worker="desk")
    assert not [record for record in caplog.records if record.exc_info]


async def test_held_result_is_not_computed_again(cluster, restorer):
    scheduler, restorer.awaits_clients = cluster.scheduler, lambda: True
    await restore_client(cluster, make_graph(0, Task("x", abs, 1)), client="batch")
    await async_wait_for(lambda: scheduler.tasks["x"].state == "memory")
    restorer.hold(["x"])
    scheduler.client_releases_keys(["x"], "batch")
    (ws,) = scheduler.tasks["x"].who_has
    await scheduler.remove_worker(ws.address, stimulus_id="lost")
    assert "x" not in scheduler.tasks


async def test_held_fire_and_forget_key_can_be_reused(cluster, restorer):
    restorer.awaits_clients = lambda: True
    await restore_client(cluster, make_graph(0, Task("x", abs, 10)), client="batch")
    await async_wait_for(lambda: cluster.scheduler.tasks["x"].state == "memory")
    batch = SimpleNamespace(client="batch", wanted=["x"], lacks_variables=False)
    datasets = SimpleNamespace(batches=[batch], save_releases=AsyncMock())
    await FireAndForgetBatches(cluster.plugin.adapter, datasets, restorer, print)._remove_ended()
    assert await cluster.client.submit(abs, 20, key="x") == 20


async def test_graph_of_task_waits_for_other_clients(cluster):
    plugin, scheduler = cluster.plugin, cluster.scheduler
    failover = SchedulerFailover(plugin.adapter, plugin.recovery.adoption)
    plugin.recovery.adoption.expect([], is_restart=True)
    known: list[set[object]] = []

    async def submit(client: str) -> None:
        known.append(set(scheduler.tasks))

    async with asyncio.TaskGroup() as group:
        group.create_task(restore_client(cluster, make_graph(1, Task("x", abs, 10))))
        group.create_task(failover._submit_graph({"client": f"{TASK_CLIENT_PREFIX}1"}, submit))
    assert known == [{"x"}]
