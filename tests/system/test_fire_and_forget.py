"""The tasks of ``fire_and_forget`` outlive their client and their scheduler."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import ExitStack, closing

import pytest

from computemesh.driver.state.recovery import JOURNAL_FILE
from computemesh.testing import run_cli, wait_for
from computemesh.testing.harness import DRIVER
from tests.system import test_named_jobs as named_jobs
from tests.system.kernels import get_variables
from tests.system.test_named_jobs import SETUP, kill, kill_scheduler

pytestmark = pytest.mark.e2e
shared, harness, gate, run = named_jobs.shared, named_jobs.harness, named_jobs.gate, named_jobs.run

CONNECT = """
from computemesh.net import fire_and_forget
fire_and_forget.CLOSE_TIMEOUT = 150  # The machine may be busy.
client = distributed.Client(mesh.MeshCluster())
def detach(function, *arguments):
    distributed.fire_and_forget(client.map(function, *arguments, pure=False))
def pause():
    print("paused", flush=True)
    input()
"""
TIMEOUT = 180


@pytest.fixture
def start(harness, gate, tmp_path):
    """Start a script with a Dask client."""
    with ExitStack() as stack:

        def start(code):
            process = subprocess.Popen(
                [sys.executable, "-c", SETUP.format(port=gate.port) + CONNECT + textwrap.dedent(code)],
                env=os.environ | get_variables(harness.get_home("alice")),
                cwd=tmp_path,
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def wait_for_pause(process):
    assert "paused\n" in iter(process.stdout.readline, ""), process.stderr.read()


def finish(process):
    """Let a script run to its end, and return its error output."""
    _, errors = process.communicate("\n", TIMEOUT)
    assert process.returncode == 0, errors
    return errors


def count_batches(harness):
    (cluster,) = harness.api.clusters()
    path = harness.home / JOURNAL_FILE
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        query = "SELECT count(*) FROM cluster_entries WHERE cluster = ? AND name LIKE 'dataset-%'"
        return database.execute(query, [cluster.id]).fetchone()[0]


def wait_for_unfinished(harness, count):
    wait_for(lambda: harness.api.clusters()[0].fire_and_forget_tasks == count, f"{count} unfinished tasks")


def drain(harness, gate, count):
    """Let all tasks end, and check that each has started once."""
    gate.open()
    gate.wait_for(count)
    wait_for(lambda: not count_batches(harness), "the removal of the batches")
    assert sorted(gate.started) == list(range(count))


def test_tasks_survive_two_crashes(harness, gate, start, run):
    assert "fire_and_forget" not in finish(start("detach(lambda index: 1 / (step(index) % 2), range(2))"))
    gate.wait_for(2)
    finish(start("detach(step, range(2, 10)); client.close()"))
    assert run("distributed.Client().list_datasets(), list(mesh.jobs())") == ((), [])
    gate.release(2)  # One task fails.
    wait_for(lambda: count_batches(harness) == 1, "the removal of the first batch")
    wait_for_unfinished(harness, 8)
    command = [sys.executable, "-m", "computemesh", "down", "--home", str(harness.home)]
    down = subprocess.run(command, input="n\n", capture_output=True, text=True, timeout=TIMEOUT, check=False).stdout
    assert ("8 unfinished fire_and_forget tasks" in down, "named job" in down) == (True, False)
    for started in (6, 8):
        gate.release(2)
        gate.wait_for(started)
        kill_scheduler(harness)()
    drain(harness, gate, 10)
    wait_for(lambda: not harness.api.clusters()[0].retained, "the cluster to become idle")


def test_failed_task_leaves_its_batch(harness, gate, start):
    marker = harness.shared / "stop-failing"
    finish(start(f"detach(lambda index: (step(index), os.stat({str(marker)!r})), range(6))"))
    gate.release(2)
    gate.wait_for(4)
    wait_for_unfinished(harness, 4)
    marker.touch()  # A task that fails while there is no scheduler runs again.
    kill_scheduler(harness)()
    drain(harness, gate, 6)


@pytest.mark.parametrize("ending", ["", "client.close()"])
def test_exit_waits_for_new_scheduler(harness, gate, start, ending):
    process = start(
        f"client.wait_for_workers(1); pause(); detach(step, range(4)); print('paused', flush=True); {ending}"
    )
    wait_for_pause(process)
    scheduler = harness.scheduler_process()
    harness.stop(DRIVER, signal.SIGKILL)
    kill(scheduler)
    print(file=process.stdin, flush=True)
    wait_for_pause(process)
    harness.start_driver()
    assert "fire_and_forget" not in finish(process)
    kill_scheduler(harness)()
    drain(harness, gate, 4)


def test_tasks_of_killed_client_survive(harness, gate, start):
    process = start("detach(step, range(4)); pause()")
    gate.wait_for(2)
    wait_for(lambda: count_batches(harness), "the batch")
    process.kill()
    kill_scheduler(harness)()
    drain(harness, gate, 4)


def test_connected_client_repeats_nothing(harness, gate, start):
    process = start("detach(step, range(6)); pause()")
    gate.wait_for(2)
    wait_for(lambda: count_batches(harness), "the batch")
    kill_scheduler(harness)
    drain(harness, gate, 6)
    finish(process)


def test_late_client_repeats_nothing(harness, gate, start):
    process = start("detach(step, range(2)); pause(); client.submit(step, 2).result()")
    gate.wait_for(2)
    wait_for(lambda: count_batches(harness), "the batch")
    process.send_signal(signal.SIGSTOP)
    kill_scheduler(harness)()
    drain(harness, gate, 2)
    process.send_signal(signal.SIGCONT)
    finish(process)
    assert sorted(gate.started) == [0, 1, 2]


@pytest.mark.parametrize("reuse", ['client.submit(step, 1, key="reused")', 'client.scatter({"reused": 1})["reused"]'])
def test_key_of_ended_task_can_be_reused(harness, gate, start, reuse):
    process = start(
        f"""
        first = client.submit(step, 0, key="reused")
        distributed.fire_and_forget(first)
        pause()
        first.result()
        del first
        client.run_on_scheduler(int)  # The client has sent the release when this returns.
        assert {reuse}.result() == 1
        """
    )
    wait_for_pause(process)
    wait_for(lambda: count_batches(harness), "the batch")
    print(file=process.stdin, flush=True)
    gate.open()
    finish(process)


def test_ended_task_does_not_use_redefined_input(harness, gate, start):
    process = start(
        """
        source = client.submit(abs, 0, key="reused")
        distributed.fire_and_forget(first := client.submit(step, source))
        pause()
        first.result()
        del source, first
        client.run_on_scheduler(int)
        source = client.submit(abs, 1, key="reused")
        source.result()
        pause()
        client.list_datasets()  # This waits for the batch.
        assert (source.result(), client.submit(step, 2).result()) == (1, 2)
        """
    )
    wait_for_pause(process)
    wait_for(lambda: count_batches(harness), "the batch")
    scheduler = harness.scheduler_process()
    harness.processes[DRIVER].send_signal(signal.SIGSTOP)  # The end of the task cannot be stored.
    print(file=process.stdin, flush=True)
    gate.open()
    wait_for_pause(process)
    kill(scheduler)
    harness.stop(DRIVER, signal.SIGKILL)
    harness.start_driver()
    finish(process)
    wait_for(lambda: not count_batches(harness), "the removal of the batch")
    assert gate.started == [0, 2]


def test_tasks_of_kernel_and_task_survive(harness, gate, run):
    run(
        """
        def spawn():
            distributed.fire_and_forget(distributed.get_client().map(step, range(4)))
        client = distributed.Client()
        client.submit(spawn).result()
        distributed.fire_and_forget(client.map(step, range(4, 6)))
        """
    )
    gate.wait_for(2)
    named_jobs.kill_everything(harness)
    gate.started.clear()
    drain(harness, gate, 6)


def test_many_calls_share_batches(harness, start):
    code = """
    import time
    distributed.wait(done := client.submit(abs, 0))
    distributed.fire_and_forget(done)
    time.sleep(2.5)
    pause()
    for index in range(2000):
        distributed.fire_and_forget(client.submit(abs, index + 1, workers=["nowhere"]))
    """
    process = start(code)
    wait_for_pause(process)
    assert count_batches(harness) == 0
    finish(process)
    assert 1 <= count_batches(harness) <= 16
    wait_for_unfinished(harness, 2000)


def test_batches_are_merged(harness, gate, start):
    finish(
        start(
            """
            for index in range(20):
                with distributed.Client(client.cluster) as other:
                    distributed.fire_and_forget(other.submit(step, index))
            """
        )
    )
    wait_for(lambda: count_batches(harness) <= 16, "the removal of the merged batches")
    kill_scheduler(harness)()
    drain(harness, gate, 20)


def test_exit_warns_without_driver(harness, gate, start):
    process = start("client.wait_for_workers(1); pause(); detach(step, range(4))")
    wait_for_pause(process)
    harness.stop(DRIVER, signal.SIGKILL)
    errors = finish(process)
    assert errors.count("4 unfinished fire_and_forget tasks that may not be stored") == 1
    assert "The driver is not reachable" in errors
    harness.start_driver()
    wait_for(lambda: count_batches(harness), "the batch")
    kill_scheduler(harness)()
    drain(harness, gate, 4)


def test_lost_input_is_logged(harness, gate, start):
    finish(start("client.wait_for_workers(1); detach(step, [0], [client.scatter(1)])"))
    gate.wait_for(1)
    scheduler = harness.scheduler_process()
    for process in (scheduler, *scheduler.children(recursive=True)):
        process.suspend()  # Otherwise it may see the loss of the workers, and report the lost value itself.
    named_jobs.kill_everything(harness)
    wait_for(lambda: not count_batches(harness), "the removal of the batch")
    (cluster,) = harness.api.clusters()
    logs = run_cli("clusters", "logs", cluster.id, "--home", str(harness.get_home("alice"))).stdout
    assert "Lost 1 fire_and_forget task" in logs


def test_asynchronous_clients_wait(harness, gate, start):
    code = """
    import asyncio
    async def main():
        options = {"address": client.scheduler.address, "security": client.security, "asynchronous": True}
        async with distributed.Client(**options) as first:
            distributed.fire_and_forget(first.submit(step, 0))
        second = await distributed.Client(**options)
        distributed.fire_and_forget(second.submit(step, 1))
        await second.close()
    asyncio.run(main())
    """
    assert "fire_and_forget" not in finish(start(code))
    assert count_batches(harness) == 2
    drain(harness, gate, 2)
