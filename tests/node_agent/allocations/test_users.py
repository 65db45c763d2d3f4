"""Several users' workers on one real agent."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import dask
import distributed
import psutil
import pytest
from distributed import Client, Lock, Queue

from computemesh.models.clusters import AllocationState
from computemesh.models.environment import EnvironmentSpec
from computemesh.node_agent.platforms.processes import is_stopped
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.base import NodeEvent
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE
from computemesh.sandbox.layers import Layer
from computemesh.testing import async_wait_for
from tests.node_agent.availability.test_owner import use_keyboard
from tests.node_agent.real_agent import Mesh, tls_cluster
from tests.sandboxes import available_sandboxes

OPTIONS = ("--plain-logs", "--dedicated", "--threads", "2")


@pytest.fixture
async def bob(mesh: Mesh) -> AsyncIterator[Client]:
    """The client of a second user, whose cluster has no slots at first."""
    async with tls_cluster(mesh.driver, "bob", slots=0) as cluster:
        yield cluster.client


def grant(mesh: Mesh, **slots: int) -> None:
    for user, count in slots.items():
        mesh.driver.clusters[user].slots = count
    mesh.driver.allocate()


async def wait_for_slots(mesh: Mesh, **slots: int) -> None:
    """Wait until exactly these users have a registered worker, with these usable slots."""
    await async_wait_for(
        lambda: {user: status.slots for user, status in mesh.statuses().items() if status.worker} == slots, str(slots)
    )


def wait_for_file(file: Path) -> str:
    file.with_suffix(".started").touch()
    while not file.exists():
        time.sleep(0.01)
    return file.name


@pytest.mark.e2e
async def test_slots_pass_as_tasks_finish(mesh: Mesh, bob: Client, tmp_path: Path) -> None:
    await mesh.join("n1", *OPTIONS)
    await wait_for_slots(mesh, ada=2, bob=0)
    tasks = [mesh.submit(wait_for_file, tmp_path / name) for name in "ab"]
    await async_wait_for(lambda: len(list(tmp_path.glob("*.started"))) == 2)
    queued = mesh.submit(wait_for_file, tmp_path / "c")
    waiting = bob.submit(lambda: 7)
    grant(mesh, ada=1, bob=1)
    await wait_for_slots(mesh, ada=1, bob=0)
    assert not waiting.done()
    (tmp_path / "a").touch()
    assert await waiting == 7
    await wait_for_slots(mesh, ada=1, bob=1)
    assert not (tmp_path / "c.started").exists()
    for name in "bc":
        (tmp_path / name).touch()
    assert await mesh.client.gather([*tasks, queued]) == ["a", "b", "c"]
    assert [worker.nthreads for worker in mesh.scheduler.workers.values()] == [2]


@pytest.mark.e2e
async def test_preemption_after_grace_period(mesh: Mesh, bob: Client, tmp_path: Path) -> None:
    await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "1")
    await wait_for_slots(mesh, ada=1, bob=0)
    task = mesh.submit(wait_for_file, tmp_path / "a")
    await async_wait_for((tmp_path / "a.started").exists)
    mesh.driver.grace_period = 0.0
    grant(mesh, ada=0, bob=1)
    assert await bob.submit(lambda: 7) == 7
    states = {status.state for heartbeat in mesh.driver.received(Heartbeat) for status in heartbeat.allocations}
    assert AllocationState.PREEMPTING in states
    (tmp_path / "a").touch()
    grant(mesh, ada=1, bob=0)
    assert await task == "a"
    assert mesh.scheduler.tasks[task.key].suspicious == 0
    assert not mesh.driver.received(NodeEvent)


@pytest.mark.e2e
async def test_removed_worker_copies_results(mesh: Mesh) -> None:
    agent = await mesh.join("n1", *OPTIONS)
    await mesh.wait_for_worker(agent)
    data = await mesh.client.scatter("irreplaceable")
    await mesh.join("n2", *OPTIONS)
    await async_wait_for(lambda: len(mesh.scheduler.running) == 2)  # A worker that is starting takes no results.
    del mesh.driver.clusters["ada"]
    mesh.driver.sockets[0].allocate()
    await async_wait_for(lambda: "Removed the allocation" in agent.log())
    assert [worker.name for worker in mesh.scheduler.workers.values()] == ["n2"]
    assert await data == "irreplaceable"
    assert list((agent.home / "work").glob("*/")) == []


def leave_secrets(secret: str) -> tuple[int, list[str]]:
    """Put `secret` in files and in a process's environment. Return the user ID and the private paths."""
    paths = [Path.home() / "secret", Path(os.environ["TMPDIR"], "secret"), Path("/dev/shm", secret)]
    for path in paths:
        path.touch(mode=0o600)
        path.write_text(secret)
    subprocess.Popen(["sleep", "600"], env={"SECRET": secret})
    return os.getuid(), [*map(str, paths), f"{os.environ[CREDENTIALS_VARIABLE]}/own.pem"]


def attack(paths: list[str], pids: list[int], secret: str) -> tuple[int, list[str]]:
    """Return the user ID and the attacks that succeeded."""
    found = []
    for path in [*map(Path, paths), *Path("/proc").glob("[0-9]*/environ")]:
        with contextlib.suppress(OSError):
            content = path.read_bytes()
            if secret.encode() in content or b"PRIVATE KEY" in content:
                found.append(str(path))
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, 0)
            found.append(f"signal to {pid}")
    return os.getuid(), found


@pytest.mark.parametrize("layer", [Layer.BUBBLEWRAP, Layer.LANDLOCK])
async def test_users_are_isolated(mesh: Mesh, bob: Client, layer: Layer) -> None:
    if layer not in available_sandboxes():
        pytest.skip(f"{layer} does not work on this machine")
    grant(mesh, ada=1, bob=1)
    agent = await mesh.join("n1", *OPTIONS, DASK_COMPUTEMESH__AGENT__SANDBOX=layer)
    secret = f"secret-{os.getpid()}"
    uid, paths = await mesh.submit(leave_secrets, secret, executor="default")
    try:
        pids = [process.pid for process in agent.scan_tree() if process.name() == "sleep"]
        assert pids
        separate_ids = f"Sandboxing tasks with {layer} as user" in agent.log()
        if layer is Layer.LANDLOCK and not separate_ids:
            paths.remove(f"/dev/shm/{secret}")  # a documented limitation
        other_uid, found = await bob.submit(attack, [*paths, str(agent.home / "node" / "own.key")], pids, secret)
        assert found == []
        assert (uid != other_uid) == separate_ids
        assert set(paths) < set((await mesh.submit(attack, paths, [], secret, executor="default"))[1])
    finally:
        await asyncio.to_thread(Path("/dev/shm", secret).unlink, missing_ok=True)


def start_spinning() -> None:
    for _ in range(2):
        subprocess.Popen(["sh", "-c", "while :; do :; done"])


SMALL_BUDGET = """
from computemesh.node_agent.resources import shares
shares.MIN_CORES = 0.01
"""


@pytest.mark.e2e
async def test_worker_without_slots_is_throttled(mesh: Mesh, bob: Client) -> None:
    agent = await mesh.join("n1", *OPTIONS, setup=SMALL_BUDGET)
    await wait_for_slots(mesh, ada=2, bob=0)
    await bob.run(start_spinning)
    spinning = [process.pid for process in agent.scan_tree() if process.name() == "sh"]
    assert spinning
    await async_wait_for(lambda: all(map(is_stopped, spinning)), "the duty cycle")
    samples = [sample for heartbeat in mesh.driver.received(Heartbeat) for sample in heartbeat.samples]
    assert any(dict(sample.user_cpu).get("bob") for sample in samples)
    assert await mesh.submit(lambda: 7) == 7


def hold_memory(size: int, file: Path) -> int:
    buffer = b"x" * size
    wait_for_file(file)
    return len(buffer)


@pytest.mark.e2e
async def test_memory_victim_is_above_its_share(mesh: Mesh, bob: Client, tmp_path: Path) -> None:
    grant(mesh, ada=7, bob=1)
    await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "8", "--memory", "1200MB")
    larger = mesh.submit(hold_memory, 600_000_000, tmp_path / "a")
    await async_wait_for((tmp_path / "a.started").exists)
    with dask.annotate(executor="process"):
        smaller = bob.submit(hold_memory, 500_000_000, tmp_path / "b")
    with pytest.raises(Exception, match="killed by SIGKILL"):
        await smaller
    (tmp_path / "a").touch()
    assert await larger == 600_000_000


@pytest.mark.e2e
async def test_owner_suspends_all_and_excludes_user(mesh: Mesh, bob: Client, display: str) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="1 h")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", DISPLAY=display)
    await wait_for_slots(mesh, ada=2, bob=0)
    await use_keyboard(display, until=lambda: all(is_stopped(process.pid) for process in agent.scan_tree()))
    mesh.policy("n1", idle_after="1 s", resume_after="1 s", evict_after="1 h", users="ada")
    await async_wait_for(lambda: "Removed the allocation of bob" in agent.log())
    await async_wait_for(lambda: "the policy excludes the user bob" in agent.log())
    assert await mesh.submit(lambda: 7) == 7
    await wait_for_slots(mesh, ada=2)
    assert len(psutil.Process(agent.process.pid).children()) <= 2  # ada's worker and her migration helper


@pytest.mark.e2e
async def test_failed_build_affects_only_its_user(mesh: Mesh, bob: Client) -> None:
    mesh.driver.clusters["bob"].environment = EnvironmentSpec("2.1")
    await mesh.join("n1", *OPTIONS)
    await async_wait_for(lambda: (status := mesh.statuses().get("bob")) and status.state is AllocationState.FAILED)
    assert "2.1" in mesh.statuses()["bob"].error
    assert await mesh.submit(lambda: 7) == 7


def use_dask(queue: Queue) -> tuple[int, int, str]:
    with Lock("lock"):
        queue.put("from the task")
    with distributed.worker_client() as client:
        submitted = client.submit(abs, -3, pure=False).result()
        return submitted, dask.delayed(abs)(-4).compute(), client.id


@pytest.mark.e2e
async def test_tasks_use_dask(mesh: Mesh, tmp_path: Path) -> None:
    # With one slot, the subtasks can run only if their parent secedes.
    await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "1")
    queue = await Queue("queue", client=mesh.client)
    for executor in ("process", "default"):
        submitted, computed, client = await mesh.submit(use_dask, queue, executor=executor)
        assert (submitted, computed, await queue.get()) == (3, 4, "from the task")
        assert client.startswith("Client-worker-")
    (tmp_path / "uploaded.py").write_text("value = 5")
    await mesh.client.upload_file(str(tmp_path / "uploaded.py"), load=False)
    assert await mesh.submit(lambda: __import__("uploaded").value) == 5
    prefix, path = await mesh.submit(lambda: (os.environ["PIP_PREFIX"], sys.path))
    assert any(entry.startswith(prefix) for entry in path)


@pytest.mark.e2e
async def test_closed_worker_restarts_silently(mesh: Mesh) -> None:
    agent = await mesh.join("n1", *OPTIONS)
    await mesh.wait_for_worker(agent)
    (address,) = mesh.scheduler.workers
    await mesh.scheduler.remove_worker(address, stimulus_id="test")
    await async_wait_for(lambda: mesh.scheduler.workers)
    assert "Restarting it in" not in agent.log()
    assert not mesh.driver.received(NodeEvent)
