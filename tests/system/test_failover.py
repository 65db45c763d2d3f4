"""Work survives the death and the move of its scheduler."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager, suppress

import dask
import dask.dataframe as dd
import nbformat
import pandas as pd
import psutil
import pytest
from distributed import (
    Client,
    Event,
    Future,
    Lock,
    MultiLock,
    Queue,
    Scheduler,
    Semaphore,
    Variable,
    WorkerPlugin,
    as_completed,
    fire_and_forget,
    get_worker,
    wait,
    worker_client,
)

from computemesh.exceptions import SchedulerRestartedError
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing import MeshHarness, is_alive, run_cli, wait_for
from tests.system.conftest import wait_for_file
from tests.system.kernels import get_variables, start_kernel, start_mesh

TIMEOUT = 90
e2e = pytest.mark.e2e


class Steps:
    """Counts how often each step has started, and lets a test decide when it ends."""

    def __init__(self, mesh: MeshHarness) -> None:
        self.directory = mesh.shared / uuid.uuid4().hex
        self.directory.mkdir()
        self.directory.chmod(0o777)

    def run(self, name: str, *inputs: int, block: bool = False) -> int:
        (self.directory / f"{name}.{uuid.uuid4().hex}").touch()
        if block:
            wait_for_file(str(self.directory / "release"))
        return 1 + sum(inputs)

    def get_counts(self) -> Counter[str]:
        return Counter(file.stem for file in self.directory.glob("*.*"))

    def wait_for(self, *names: str) -> None:
        wait_for(lambda: self.get_counts().keys() >= set(names), f"{names} to start")

    def release(self) -> None:
        (self.directory / "release").touch()


def kill(*processes: psutil.Process) -> None:
    tree = [member for process in processes for member in (process, *process.children(recursive=True))]
    for member in tree:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    wait_for(lambda: not any(map(is_alive, tree)), "the processes to exit")


@contextmanager
def suspend_worker(mesh: MeshHarness, node: str) -> Iterator[None]:
    worker = mesh.worker_process(node)
    processes = [worker, *worker.children(recursive=True)]
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


def wait_for_restore(client: Client) -> None:
    """Wait until a client has left a killed scheduler. Calls wait for the new one."""
    client.nthreads()


@pytest.fixture
def client(shared_cluster: MeshHarness) -> Iterator[Client]:
    """A plain Dask client of a new cluster."""
    with shared_cluster.dask_client() as client:
        yield client
    for info in shared_cluster.api.clusters():
        shared_cluster.api.stop_cluster(info.id)


def test_futures_survive(shared_cluster, client):
    steps = Steps(shared_cluster)
    finished = client.submit(steps.run, "finished", client.submit(steps.run, "released"))
    scattered, failed = client.scatter(10), client.submit(divmod, 1, 0)
    wait([finished, failed])
    running = client.submit(steps.run, "running", finished, block=True)
    pending = [client.submit(steps.run, f"pending{index}", running, scattered) for index in range(3)]
    fire_and_forget(client.submit(steps.run, "detached", running))
    steps.wait_for("running")

    kill(shared_cluster.scheduler_process())
    submitted_meanwhile = client.submit(steps.run, "late", running)
    assert finished.result(TIMEOUT) == 2
    steps.release()

    assert [result for _, result in as_completed(pending, with_results=True, timeout=TIMEOUT)] == [14] * 3
    assert client.gather([scattered, submitted_meanwhile]) == [10, 4]
    assert isinstance(failed.exception(), ZeroDivisionError)
    steps.wait_for("detached")
    assert set(steps.get_counts().values()) == {1}

    journal = client.scheduler_comm.journal
    del finished, running, pending, submitted_meanwhile, failed
    wait_for(lambda: not len(journal), "the client to forget its graphs")


@e2e
def test_compute_survives_repeated_kills(shared_cluster, client):
    steps = Steps(shared_cluster)

    def step(name: str, *inputs: int) -> int:
        __import__("time").sleep(0.3)
        return steps.run(name, *inputs)

    chains = [0, 0]
    for index in range(30):
        chains = [dask.delayed(step)(f"{chain}-{index}", value) for chain, value in enumerate(chains)]
    with ThreadPoolExecutor() as pool:
        result = pool.submit(dask.compute, *chains)
        for index in range(2, 27, 5):
            steps.wait_for(f"0-{index}")
            kill(shared_cluster.scheduler_process())
        assert result.result(TIMEOUT) == (30, 30)
    assert set(steps.get_counts().values()) == {1}


@e2e
def test_reused_key_is_not_adopted(shared_cluster, client):
    first = client.submit(abs, -1, key="value")
    assert first.result(TIMEOUT) == 1
    scheduler = shared_cluster.scheduler_process()
    for process in scheduler.children(recursive=True) or [scheduler]:
        process.suspend()
    del first
    wait_for(lambda: "value" not in client.futures, "the release")
    second = client.submit(abs, -2, key="value")
    kill(scheduler)
    assert second.result(TIMEOUT) == 2


class CountSetups(WorkerPlugin):
    def setup(self, worker):
        worker.setups = getattr(worker, "setups", 0) + 1


@e2e
def test_configuration_survives(shared_cluster, client, tmp_path):
    (module := tmp_path / "uploaded_module.py").write_text("VALUE = 7")
    client.upload_file(str(module))
    client.register_plugin(CountSetups())
    client.set_metadata(["a", "b"], 1)
    events = []
    client.subscribe_topic("news", lambda event: events.append(event[1]))
    kill(shared_cluster.scheduler_process())
    wait_for_restore(client)
    kill(shared_cluster.worker_process("desk"))

    def report() -> tuple[int, int]:
        get_worker().log_event("news", get_worker().name)
        return __import__("uploaded_module").VALUE, get_worker().setups

    for node in ("desk", "rack"):
        assert client.submit(report, workers=[node], pure=False).result(TIMEOUT) == (7, 1)
    assert client.get_metadata(["a", "b"]) == 1
    assert events == ["desk", "rack"]


class Account:
    balance = 0

    def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance


@e2e
def test_only_actors_keep_their_state(shared_cluster, client):
    actor = client.submit(Account, actor=True).result(TIMEOUT)
    actor.add(5).result(TIMEOUT)
    queue, variable, event, lock = Queue("q"), Variable("v"), Event("e"), Lock("l")
    variable.set(1)
    event.set()
    lock.acquire()
    semaphore, multi_lock = Semaphore(name="s"), MultiLock(["m", "n"])
    semaphore.acquire()
    multi_lock.acquire()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.get)
        kill(shared_cluster.scheduler_process())
        with pytest.raises(SchedulerRestartedError, match="queue 'q'"):
            waiting.result(TIMEOUT)
    acquires = Lock("l").acquire, semaphore.acquire, MultiLock(["m"]).acquire
    for use in (variable.get, event.is_set, *acquires, client.submit(lambda: Lock("l").acquire()).result):
        with pytest.raises(SchedulerRestartedError, match="was restarted"):
            use()
    with Lock("another"):
        assert actor.add(1).result(TIMEOUT) == 6


@e2e
def test_lost_worker_loses_only_scattered_data(shared_cluster, client):
    steps = Steps(shared_cluster)
    scattered = client.scatter(5, workers=["desk"])
    computed = client.submit(steps.run, "computed", workers=["desk"], allow_other_workers=True)
    kept = client.submit(steps.run, "kept", workers=["rack"])
    wait([computed, kept])
    dependent = client.submit(steps.run, "dependent", scattered, block=True, workers=["desk"])
    steps.wait_for("dependent")
    kill(shared_cluster.scheduler_process(), shared_cluster.worker_process("desk"))
    steps.release()
    for future in (dependent, scattered):
        with pytest.raises(SchedulerRestartedError, match="no worker has kept"):
            future.result(TIMEOUT)
    assert client.gather([computed, kept]) == [1, 1]
    assert client.submit(abs, client.scatter(5)).result(TIMEOUT) == 5
    assert steps.get_counts()["kept"] == 1


@e2e
def test_late_worker_is_adopted(shared_cluster, client):
    steps = Steps(shared_cluster)
    finished = client.submit(steps.run, "finished", workers=["desk"])
    running = client.submit(steps.run, "running", finished, block=True, workers=["desk"])
    steps.wait_for("running")
    with suspend_worker(shared_cluster, "desk"):
        kill(shared_cluster.scheduler_process())
        wait_for_restore(client)
        assert not finished.done()
    assert finished.result(TIMEOUT) == 1
    steps.release()
    assert running.result(TIMEOUT) == 2
    assert set(steps.get_counts().values()) == {1}


def miss_release(mesh: MeshHarness, client: Client, futures: list[Future]) -> None:
    """Release futures without notifying their suspended worker, which only the killed scheduler knows."""
    keys = {future.key for future in futures}
    kill(mesh.scheduler_process())
    wait_for_restore(client)
    futures.clear()
    wait_for(lambda: not client.run_on_scheduler(lambda dask_scheduler: keys & set(dask_scheduler.tasks)), "a release")


@e2e
@pytest.mark.parametrize("submitter", ["same client", "other client", "dataset"])
def test_outdated_work_is_not_adopted(shared_cluster, client, submitter):
    steps = Steps(shared_cluster)

    def submit(client: Client, value: int) -> list[Future]:
        source = dask.delayed(abs)(value, dask_key_name="input")
        running = dask.delayed(steps.run)(f"running{value}", source, block=True, dask_key_name="running")
        output = dask.delayed(sum)([source, running], dask_key_name="output")
        return client.compute([running, output], optimize_graph=False, workers=["desk"])

    futures = submit(client, 1)
    steps.wait_for("running1")
    with shared_cluster.dask_client() as other:
        with suspend_worker(shared_cluster, "desk"):
            miss_release(shared_cluster, client, futures)
            futures = submit(client if submitter == "same client" else other, 10)
            if submitter == "dataset":
                other.publish_dataset(job=futures)
                other.close()
            kill(shared_cluster.scheduler_process())
        steps.release()
        if submitter == "dataset":
            futures = client.get_dataset("job")
        assert [future.result(TIMEOUT) for future in futures] == [11, 21]


@e2e
def test_outdated_value_after_second_crash(shared_cluster, client):
    """The second scheduler receives the outdated value, and crashes while it waits for the value's client."""
    futures = list(client.scatter({"value": 1}, workers=["desk"]).values())
    with suspend_worker(shared_cluster, "desk"):
        kill(shared_cluster.scheduler_process())
        wait_for_restore(client)
        futures.clear()
        wait_for(lambda: not client.scheduler_comm.journal.get_values(), "the release")
        value = client.scatter({"value": 2}, workers=["rack"])["value"]
        client.loop.add_callback((asleep := threading.Event()).wait, TIMEOUT)
        kill(shared_cluster.scheduler_process())
    try:
        with shared_cluster.dask_client() as other:
            other.wait_for_workers(2, TIMEOUT)
            kill(shared_cluster.scheduler_process())
            other.wait_for_workers(2, TIMEOUT)
    finally:
        asleep.set()
    copies = [client.submit(abs, value, workers=[node], pure=False) for node in ("desk", "rack")]
    assert client.gather(copies) == [2, 2]


@contextmanager
def outage(mesh: MeshHarness, client: Client) -> Iterator[None]:
    """Replace the scheduler. It handles none of the messages that the client sends in this block."""
    wait_for(lambda: client.scheduler_comm.journal.is_confirmed, "the graphs to arrive")
    scheduler = mesh.scheduler_process()
    for process in scheduler.children(recursive=True) or [scheduler]:
        process.suspend()
    try:
        yield
    finally:
        kill(scheduler)
    wait_for_restore(client)


def release(client: Client, *futures: Future) -> None:
    for future in futures:
        future.release()
    wait_for(lambda: not any(future.key in client.futures for future in futures), "the release")


@e2e
def test_scatter_replaces_held_value(shared_cluster, client):
    old = client.scatter({"value": 1}, workers=["desk"])["value"]
    with outage(shared_cluster, client):
        release(client, old)
    client.wait_for_workers(2, TIMEOUT)
    assert client.scatter({"value": 2}, workers=["desk"])["value"].result(TIMEOUT) == 2


@e2e
@pytest.mark.parametrize("options", [{"broadcast": True}, {"workers": ["rack"]}, {"workers": ["rack"], "direct": True}])
def test_adopted_value_can_be_scattered_repeatedly(shared_cluster, client, options):
    future = client.scatter({"value": 1}, workers=["desk"])["value"]
    with outage(shared_cluster, client):
        pass
    # As in Dask, a deletion of the old value can hit the new one. No timer may start one during the scatter.
    client.amm.stop()
    client.run_on_scheduler(keep_holding)
    assert client.submit(abs, future, workers=["rack"], pure=False).result(TIMEOUT) == 1
    for value in (2, 3):
        release(client, future)
        wait_for(lambda: not client.run_on_scheduler(is_wanted, client.id), "the scheduler to handle the release")
        if not client.run_on_scheduler(lambda dask_scheduler: "value" in dask_scheduler.tasks):
            wait_for(lambda: not any(client.run(lambda dask_worker: len(dask_worker.data)).values()), "the deletion")
        future = client.scatter({"value": value}, **options)["value"]
        copies = [client.submit(abs, future, workers=[node], pure=False) for node in ("desk", "rack")]
        assert client.gather([future, *copies]) == [value] * 3
        del copies


@e2e
def test_lost_result_does_not_use_replaced_input(shared_cluster, client):
    old = client.scatter({"value": 1}, workers=["desk"])["value"]
    future = client.submit(abs, old, workers=["desk"], allow_other_workers=True)
    wait(future)
    release(client, old)
    wait_for(lambda: not client.run_on_scheduler(lambda dask_scheduler: "value" in dask_scheduler.tasks), "the release")
    with shared_cluster.dask_client(set_as_default=False) as other:
        new = other.scatter({"value": 2}, workers=["rack"])["value"]
        assert other.submit(abs, new, workers=["rack"], pure=False).result(TIMEOUT) == 2
        kill(shared_cluster.scheduler_process(), shared_cluster.worker_process("desk"))
        with pytest.raises(SchedulerRestartedError, match="'value' has been replaced"):
            future.result(TIMEOUT)
        assert new.result(TIMEOUT) == 2


def keep_holding(dask_scheduler: Scheduler) -> None:
    dask_scheduler.plugins[MeshPlugin.name].recovery.adoption.awaits_clients = lambda: True


def is_wanted(client: str, dask_scheduler: Scheduler) -> bool:
    return bool(dask_scheduler.clients[client].wants_what)


@e2e
def test_graph_replaces_released_value(shared_cluster, client):
    old = client.scatter({"value": 1})["value"]
    client.submit(abs, old).result(TIMEOUT)
    with outage(shared_cluster, client):
        release(client, old)
        output = client.get({"value": (abs, -2), "output": (abs, "value")}, "output", sync=False)
    assert output.result(TIMEOUT) == 2


@e2e
def test_held_dependent_keeps_no_definition(shared_cluster, client):
    source = client.submit(abs, -1, key="value")
    middle = client.submit(abs, source)
    wait(output := client.submit(abs, middle), TIMEOUT)
    with outage(shared_cluster, client):
        release(client, middle)
    release(client, source, output)
    assert client.submit(abs, -2, key="value").result(TIMEOUT) == 2


@e2e
def test_persisted_value_is_adopted(shared_cluster, client):
    scattered = client.scatter(5)
    persisted = client.persist(dask.delayed(scattered))
    with outage(shared_cluster, client):
        pass
    assert persisted.compute() == 5


@e2e
def test_regained_future_keeps_its_graph(shared_cluster, client):
    steps, queue, journal = Steps(shared_cluster), Queue(), client.scheduler_comm.journal
    queue.put(future := client.submit(steps.run, "pending", client.submit(steps.run, "running", block=True)))
    release(client, future)
    future = queue.get()
    wait_for(lambda: journal.count_wanted() == 1 and None not in journal.get_values().values(), "the generation")
    with outage(shared_cluster, client):
        pass
    steps.release()
    assert future.result(TIMEOUT) == 2


@e2e
def test_received_input_gets_no_old_definition(shared_cluster, client):
    graph, queue = {"value": (abs, -1), "kept": (abs, 0)}, Queue()
    old, kept = client.get(graph, ["value", "kept"], sync=False)
    wait([old, kept], TIMEOUT)
    release(client, old)
    wait_for(lambda: not client.scheduler_comm.journal.has_released_keys, "the scheduler to forget the key")
    with shared_cluster.dask_client() as other:
        Queue(queue.name, other).put(other.submit(abs, -2, key="value"))
        client.scheduler_comm._tasks[0].cancel()  # The crash precedes the client's next search for new futures.
        received = queue.get()
    with outage(shared_cluster, client):
        output = client.submit(abs, received)
        release(client, received)
    with pytest.raises(SchedulerRestartedError, match="no worker has kept the value of 'value'"):
        output.result(TIMEOUT)


@e2e
def test_dropped_cancelled_future_keeps_later_definition(shared_cluster, client):
    steps = Steps(shared_cluster)
    source = dask.delayed(steps.run)("source", block=True)
    cancelled = client.compute(source)
    cancelled.cancel()
    wait_for(lambda: not client.scheduler_comm.journal.has_released_keys, "the scheduler to forget the key")
    output = client.compute(source + 1, optimize_graph=False)
    with outage(shared_cluster, client):
        cancelled = client.submit(abs, -5)
        wait_for(lambda: source.key not in client.refcount, "the release")
    steps.release()
    assert client.gather([output, cancelled]) == [2, 5]


@e2e
def test_future_survives_release_by_its_submitter(shared_cluster, client):
    steps, queue = Steps(shared_cluster), Queue()
    with shared_cluster.dask_client(set_as_default=False) as submitter:
        future = submitter.submit(steps.run, "pending", submitter.submit(steps.run, "running", block=True))
        Queue(queue.name, submitter).put(future)
        received = queue.get()
        release(submitter, future)
        steps.wait_for("running")
        wait_for(lambda: client.scheduler_comm.journal.get_values().get(received.key), "the generation")
        for _ in range(2):
            with outage(shared_cluster, submitter):
                pass
            wait_for_restore(client)
        steps.release()
        assert received.result(TIMEOUT) == 2
    assert steps.get_counts() == {"running": 1, "pending": 1}


@e2e
def test_copies_and_shared_work_are_adopted(shared_cluster, client):
    steps = Steps(shared_cluster)
    copied = client.submit(steps.run, "copied", workers=["desk"], allow_other_workers=True)
    scattered = client.scatter(5, workers=["desk"])
    with shared_cluster.dask_client() as other:
        Queue("handover", other).put(other.submit(steps.run, "foreign", workers=["rack"]))
        foreign = Queue("handover", client).get()
        wait(foreign, TIMEOUT)
    shared, names = dask.delayed(steps.run)("shared"), {"first", "second"}
    first, second = (dask.delayed(steps.run)(name, shared, copied, scattered, block=True) for name in names)
    first, second = (client.compute(task, optimize_graph=False, workers=["rack"]) for task in (first, second))
    wait_for(lambda: steps.get_counts().keys() & names, "the inputs to reach rack")
    del first
    wait_for(lambda: client.scheduler_comm.journal.get_values().get(foreign.key), "the generation of the future")
    kill(shared_cluster.scheduler_process(), shared_cluster.worker_process("desk"))
    steps.release()
    assert client.gather([copied, scattered, second, foreign]) == [1, 5, 8, 1]
    assert [steps.get_counts()[name] for name in ("copied", "shared", "foreign")] == [1, 1, 1]


@e2e
def test_cancelled_dependent_is_redefined(shared_cluster, client):
    steps = Steps(shared_cluster)
    source = client.submit(steps.run, "source", block=True, workers=["rack"])
    cancelled = client.submit(abs, source, key="value")
    source.cancel()
    wait_for(cancelled.cancelled, "the cancellation")
    value = client.get({"value": (abs, -7)}, "value", sync=False, workers=["desk"])
    wait_for(lambda: value.status == "finished", "the second task")
    kill(shared_cluster.scheduler_process(), shared_cluster.worker_process("desk"))
    steps.release()
    wait_for_restore(client)
    assert value.result(TIMEOUT) == 7


def submit_from_task(steps: Steps) -> int:
    steps.run("outer")
    with worker_client() as client:
        return client.submit(steps.run, "inner", 1, block=True).result()


@e2e
@pytest.mark.parametrize("executor", ["default", "process"])
def test_client_in_task_recovers(shared_cluster, client, executor):
    steps = Steps(shared_cluster)
    with dask.annotate(executor=executor):
        future = client.submit(submit_from_task, steps)
    steps.wait_for("inner")
    kill(shared_cluster.scheduler_process())
    wait_for_restore(client)
    steps.release()
    assert future.result(TIMEOUT) == 2
    assert steps.get_counts() == {"outer": 1, "inner": 1}


@e2e
@pytest.mark.parametrize("stage", ["transfer", "unpack"])
def test_shuffle_is_recomputed(shared_cluster, client, stage):
    steps = Steps(shared_cluster)

    def pause(partition, partition_info=None):
        steps.run(str(partition_info["number"]), block=partition_info["number"] == 3)
        return partition

    frame = dd.from_pandas(pd.DataFrame({"x": range(1000)}), npartitions=8)
    stages = [
        lambda frame: frame.map_partitions(pause, meta=frame._meta),
        lambda frame: frame.shuffle("x", shuffle_method="p2p", force=True),
    ]
    first, second = stages if stage == "transfer" else reversed(stages)
    future = client.compute(second(first(frame)))
    steps.wait_for("3", "4")
    kill(shared_cluster.scheduler_process())
    wait_for_restore(client)
    steps.release()
    assert sorted(future.result(TIMEOUT).x) == list(range(1000))


class CrashOnLoad:
    def __reduce__(self):
        return crash_unless, (os.getpid(),)


def crash_unless(pid: int) -> None:
    if os.getpid() != pid:
        os._exit(9)


@e2e
def test_crashing_graph_fails(shared_cluster, client):
    steps = Steps(shared_cluster)
    innocent = client.submit(steps.run, "innocent", block=True)
    steps.wait_for("innocent")
    journal = client.scheduler_comm.journal
    wait_for(lambda: journal.is_confirmed, "the scheduler to confirm the first graph")
    deaths = len(shared_cluster.events("scheduler-died"))
    with pytest.raises(SchedulerRestartedError, match="max-scheduler-restarts is 3"):
        client.submit(repr, CrashOnLoad(), pure=False).result(TIMEOUT)
    assert len(shared_cluster.events("scheduler-died")) - deaths == 4
    steps.release()
    assert client.submit(steps.run, "next", innocent).result(TIMEOUT) == 2
    assert steps.get_counts()["innocent"] == 1


@e2e
@pytest.mark.parametrize("old_scheduler", ["killed", "hung", "adopted"])
def test_scheduler_moves(cluster, old_scheduler):
    cluster.start_nodes("desk")
    steps = Steps(cluster)
    with cluster.dask_client() as client:
        finished = client.submit(steps.run, "finished")
        running = client.submit(steps.run, "running", finished, block=True)
        steps.wait_for("running")
        scheduler = cluster.scheduler_process()
        if old_scheduler == "killed":
            kill(psutil.Process(cluster.processes["driver"].pid))
        elif old_scheduler == "hung":
            for process in (scheduler, *scheduler.children(recursive=True)):
                process.suspend()
            next(cluster.home.glob("driver/clusters/*/scheduler.json")).unlink()
        cluster.stop("driver", signal.SIGKILL)
        cluster.scheduler_port = cluster.reserve_port()
        cluster.start_driver()
        if old_scheduler == "hung":
            client.cluster.session.fetch_credentials(client.cluster.id)  # Only a mesh with several drivers polls.
        wait_for(lambda: cluster.worker_address("desk"), "the agent to reconnect")
        assert finished.result(TIMEOUT) == 1
        steps.release()
        assert client.submit(steps.run, "next", running).result(TIMEOUT) == 3
    assert set(steps.get_counts().values()) == {1}


@e2e
def test_mesh_down_fails_futures(cluster):
    with cluster.dask_client() as client:
        future = client.submit(abs, -1)  # The mesh has no node.
        wait_for(lambda: client.scheduler_comm.journal.is_confirmed, "the graph to arrive")
        assert run_cli("down", "--yes", "--home", str(cluster.home)).returncode == 0
        with pytest.raises(CancelledError, match="was stopped"):
            future.result(TIMEOUT)


CELL = """%%mesh
import os, time
for line in range(40):
    print("line", line, flush=True)
    if line == 10:
        open("started", "a").write(os.environ["MESH_TEST_GREETING"])
    time.sleep(0.1)
answer = open("input.txt").read()
"""


@e2e
def test_cell_and_papermill_survive(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "input.txt").write_text("42")
    started, expected = project / "started", [f"line {line}" for line in range(40)]
    variables = {"MESH_TEST_GREETING": "hello", "DASK_COMPUTEMESH__NOTEBOOK__ENV_VARS": "['MESH_TEST_GREETING']"}
    with start_mesh(tmp_path, "desk", bare=True) as mesh, ThreadPoolExecutor() as pool:
        home = mesh.get_home("alice")

        def interrupt() -> None:
            wait_for(lambda: started.exists() and started.read_text(), "the cell to start", timeout=240)
            kill(mesh.scheduler_process())

        with start_kernel(project, home, **variables) as kernel:
            killed = pool.submit(interrupt)
            text = kernel.run(CELL).text
            killed.result()
            assert [line for line in text.splitlines() if line.startswith("line")] == expected
            assert (kernel.value("answer"), started.read_text()) == ("42", "hello")

        started.unlink()
        cells = [nbformat.v4.new_code_cell(CELL.removeprefix("%%mesh")), nbformat.v4.new_code_cell("print(answer)")]
        metadata = {"kernelspec": {"name": "python3", "language": "python", "display_name": "Python"}}
        nbformat.write(nbformat.v4.new_notebook(cells=cells, metadata=metadata), project / "in.ipynb")
        killed = pool.submit(interrupt)
        command = [sys.executable, "-m", "papermill", "--engine", "mesh", "in.ipynb", "out.ipynb"]
        environment = {**os.environ, **get_variables(home), **variables}
        subprocess.run(command, cwd=project, env=environment, check=True, timeout=240)
        killed.result()
    outputs = [output.text for cell in nbformat.read(project / "out.ipynb", 4).cells for output in cell.outputs]
    assert "".join(outputs).splitlines() == [*expected, "42"]
    assert started.read_text() == "hello"
