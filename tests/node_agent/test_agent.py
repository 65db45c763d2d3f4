"""Real agent processes against a fake driver."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time

import psutil
import pytest

from computemesh.exceptions import TaskDiedError, TaskInterruptedError
from computemesh.models.node import HarvestState
from computemesh.node_agent.platforms.linux.cgroups import (
    CGROUP_ROOT,
    PROC_CGROUP,
    CgroupLimits,
    cgroup_name,
    create_cgroup,
    find_parent_cgroups,
    probe_mechanism,
)
from computemesh.protocol.agent import Heartbeat, Hello, Leave, Leaving
from computemesh.protocol.base import PROTOCOL_VERSION, NodeEvent
from computemesh.security.certificates import Role, validity_period
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.fake_driver import FakeDriver
from tests.node_agent.real_agent import Mesh, tls_cluster


def square(value: int) -> int:
    return value * value


async def test_join_run_and_stop(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--site", "lab/1", "--pool", "gpu")
    await mesh.wait_for_worker(agent)
    hello = mesh.driver.received(Hello)[0]
    assert hello.version == PROTOCOL_VERSION
    info = hello.info
    assert (info.name, info.site, info.pools, info.dedicated) == ("n1", "lab/1", ("gpu",), True)
    assert info.cores == psutil.cpu_count()
    assert 0 < info.ram < psutil.virtual_memory().total
    assert info.core_speed > 0.1
    assert info.packages is not None
    assert info.packages["distributed"] == info.distributed

    assert await mesh.submit(square, 7) == 49
    assert await mesh.submit(square, 8, executor="default") == 64
    heartbeat = await async_wait_for(
        lambda: [heartbeat for heartbeat in mesh.driver.received(Heartbeat) if heartbeat.network.throughput]
    )
    assert heartbeat[-1].harvest is HarvestState.AVAILABLE
    assert 0 < heartbeat[-1].network.round_trip < DEFAULT_TIMEOUT
    assert mesh.driver.probes == ["POST 2000000", "GET"]
    samples = await async_wait_for(
        lambda: [item for heartbeat in mesh.driver.received(Heartbeat) for item in heartbeat.samples]
    )
    assert all(0 <= sample.cpu_mesh <= 100 and sample.ram_free > 0 for sample in samples)

    tree = agent.scan_tree()
    agent.process.send_signal(signal.SIGTERM)
    code, errors = await agent.wait()
    assert code == 0, errors
    assert [leaving.reason for leaving in mesh.driver.received(Leaving)] == ["the agent was stopped"]
    assert not any(process.is_running() for process in tree)
    await async_wait_for(lambda: not mesh.scheduler.workers)


async def test_killed_agent_leaves_no_processes(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    future = mesh.submit(_spin_with_child)
    await async_wait_for(lambda: _count_sleep_processes(agent.scan_tree()) == 2)
    tree = agent.tree
    agent.process.kill()
    await agent.wait()
    for process in tree:
        await async_wait_for(lambda process=process: not process.is_running(), str(process))
    await future.cancel()


def _count_sleep_processes(tree: list[psutil.Process]) -> int:
    count = 0
    for process in tree:
        with contextlib.suppress(psutil.NoSuchProcess):
            count += process.name() == "sleep"
    return count


def _spin_with_child() -> None:
    import subprocess

    subprocess.Popen(["sleep", "600"])
    subprocess.Popen(["sleep", "600"], start_new_session=True)
    while True:
        pass


@pytest.mark.e2e
async def test_killed_worker_restarts(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.wait_for_worker(agent)
    future = mesh.submit(_spin_with_child)
    await async_wait_for(lambda: _count_sleep_processes(agent.scan_tree()) == 2)
    tree = agent.tree
    await future.cancel()
    worker.kill()
    events = await async_wait_for(lambda: mesh.driver.received(NodeEvent))
    assert (events[0].kind, events[0].text) == ("worker-died", "the worker was killed by SIGKILL")
    assert events[0].data["cluster"] == "ada"
    for process in tree:
        await async_wait_for(lambda process=process: not process.is_running(), str(process))
    assert await mesh.submit(square, 3) == 9


async def test_interrupt_task(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    future = mesh.submit(_spin)
    await async_wait_for(lambda: any(ws.processing for ws in mesh.scheduler.workers.values()))
    (address,) = mesh.scheduler.workers
    await async_wait_for(lambda: mesh.scheduler.workers[address].metrics.get("mesh", {}).get("processes") == 1)
    message = {"op": "mesh-signal-task", "key": future.key, "action": "interrupt", "stimulus_id": "test"}
    mesh.scheduler.worker_send(address, message)
    with pytest.raises(TaskInterruptedError, match="Interrupted on n1"):
        await future


def _spin() -> None:
    while True:
        pass


@pytest.mark.e2e
async def test_worker_survives_driver_outage(mesh: Mesh) -> None:
    mesh.driver.heartbeat_interval = 0.1
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.wait_for_worker(agent)
    await mesh.driver.close()
    before = len(mesh.driver.messages)
    assert await mesh.submit(square, 5) == 25
    await asyncio.sleep(2.5)  # samples must pile up meanwhile; there is nothing to wait for
    connections = len(mesh.driver.received(Hello))
    mesh.driver.open()
    hellos = await async_wait_for(lambda: len(received := mesh.driver.received(Hello)) > connections and received)
    assert hellos[0].incarnation == hellos[-1].incarnation
    await async_wait_for(
        lambda: any(isinstance(m, Heartbeat) and len(m.samples) >= 2 for m in list(mesh.driver.messages)[before:])
    )
    assert worker.is_running()


async def test_reconnects_to_unresponsive_driver(mesh: Mesh) -> None:
    mesh.driver.heartbeat_interval = 0.1
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.received(Heartbeat))
    mesh.driver.unresponsive = True
    await async_wait_for(lambda: mesh.driver.connections >= 2)
    assert "has stopped responding" in agent.log()


@pytest.mark.e2e
async def test_worker_follows_new_scheduler(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.wait_for_worker(agent)
    async with tls_cluster(mesh.driver) as second:
        mesh.driver.allocate()
        await async_wait_for(lambda: second.scheduler.workers)
        await async_wait_for(lambda: not worker.is_running())


@pytest.mark.e2e
async def test_worker_restarts_after_scheduler_loss(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    mesh.scheduler.stop()  # As in a crash, the scheduler does not tell its workers to close.
    for stream in mesh.scheduler.stream_comms.values():
        stream.abort()
    async with tls_cluster(mesh.driver) as second:  # These schedulers cannot adopt a worker.
        mesh.driver.allocate()
        await async_wait_for(lambda: second.scheduler.workers)
    await async_wait_for(lambda: "lost the connection to its scheduler" in agent.log())
    assert not mesh.driver.received(NodeEvent)


async def test_worker_rejects_revoked_certificate(mesh: Mesh) -> None:
    from distributed.core import rpc

    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    (address,) = mesh.scheduler.workers
    cluster = mesh.driver.clusters["ada"]
    security = cluster.security(mesh.homes / "other", Role.NODE, "n2")
    async with rpc(address, connection_args=security.get_connection_args("worker")) as peer:
        assert (await peer.identity())["id"]
    cluster.revoked_nodes["n2"] = time.time()
    mesh.driver.allocate()

    async def is_rejected() -> bool:
        try:
            async with rpc(address, connection_args=security.get_connection_args("worker"), timeout=5) as peer:
                await peer.identity()
        except OSError:
            return True
        return False

    await async_wait_for(is_rejected, "the worker to reject the certificate")
    events = await async_wait_for(lambda: mesh.driver.received(NodeEvent))
    assert [event.kind for event in events] == ["certificate-rejected"] * len(events), events
    assert events[0].data == {"cluster": "ada", "peer": "n2"}


async def test_certificate_renewal(mesh: Mesh) -> None:
    identity = mesh.driver.node(mesh.homes / "n1", "n1", age=2000, valid_for=3600)
    before = validity_period(identity.certificate.read_bytes())
    await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.renewals == 1)
    await async_wait_for(lambda: validity_period(identity.certificate.read_bytes()) > before)


async def test_memory_limit_kills_only_task(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--memory", "700MB")
    worker = await mesh.wait_for_worker(agent)
    with pytest.raises(TaskDiedError, match="killed by SIGKILL"):
        await mesh.submit(_allocate_gigabyte)
    events = await async_wait_for(lambda: mesh.driver.received(NodeEvent))
    assert events[0].kind == "memory-exceeded"
    assert "Killed the largest task" in events[0].text
    assert worker.is_running()
    assert await mesh.submit(square, 3) == 9


def _allocate_gigabyte() -> None:
    import time

    buffer = bytearray(1_000_000_000)
    time.sleep(600)
    del buffer


@pytest.mark.e2e
async def test_starting_worker_is_not_an_orphan(mesh: Mesh) -> None:
    site = mesh.directory / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(SLOW_SPAWN)
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", PYTHONPATH=str(site))
    await mesh.wait_for_worker(agent)
    assert not mesh.driver.received(NodeEvent), "the first worker was killed"


SLOW_SPAWN = """
import asyncio, sys
if "join" in sys.orig_argv:
    start = asyncio.create_subprocess_exec
    async def delayed(*command, **kwargs):
        process = await start(*command, **kwargs)
        await asyncio.sleep(2.5)  # longer than the sample interval
        return process
    asyncio.create_subprocess_exec = delayed
"""
"""Delays the moment at which the agent learns the worker's PID, as a busy machine does."""


WITHOUT_CGROUP = """
from computemesh.node_agent.resources import cpu, manager
manager.create_cgroup = lambda name, limits: (None, None)
def logged(root, fraction, *arguments, duty_cycle=cpu.duty_cycle):
    cpu.logger.info("duty cycle %.2f", fraction)
    return duty_cycle(root, fraction, *arguments)
cpu.duty_cycle = logged
"""


def _cpu_quota(agent: int, worker: int) -> float:
    """Return the number of cores that the kernel allows the worker's cgroup."""
    for parent in find_parent_cgroups(CGROUP_ROOT, PROC_CGROUP, []):
        group = parent.directory / cgroup_name(agent)
        files = [group / name for name in ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")]
        if values := " ".join(file.read_text() for file in files if file.exists()).split():
            assert any(str(worker) in file.read_text().split() for file in group.glob("*/cgroup.procs"))
            return int(values[0]) / int(values[1])
    pytest.fail("the agent has no cgroup with a CPU quota")


@pytest.mark.parametrize("method", [pytest.param("quota", marks=pytest.mark.netns), "duty-cycle"])
@pytest.mark.e2e
async def test_cpu_limit(mesh: Mesh, method: str) -> None:
    if method == "quota" and not probe_mechanism(CgroupLimits(True, 0.4, 1 << 30, 100)).name.startswith("cgroup"):
        pytest.skip("this user cannot create a cgroup")
    setup = WITHOUT_CGROUP if method == "duty-cycle" else ""
    cores = psutil.cpu_count() or 1
    agent = await mesh.join(
        "n1", "--plain-logs", "--dedicated", "--cpu", f"{40 / cores}%", "--threads", "1", setup=setup
    )
    worker = await mesh.wait_for_worker(agent)
    hello = mesh.driver.received(Hello)[0]
    full_speed = hello.info.core_speed / 0.4
    assert hello.info.cores == 1
    assert full_speed > 0.1
    used, elapsed = await mesh.submit(_burn, 1.2)
    assert used / elapsed < 0.65, f"{used:.2f} s of CPU in {elapsed:.2f} s"
    # Other load lowers the measured share, so the lower bound is checked on the installed limit.
    if method == "quota":
        assert _cpu_quota(agent.process.pid, worker.pid) == pytest.approx(0.4)
    else:
        assert "duty cycle 0.40" in agent.log()
    agent.process.send_signal(signal.SIGTERM)
    code, _ = await agent.wait()
    assert code == 0
    assert ("duty cycling" in agent.log()) == (method == "duty-cycle")


def _burn(seconds: float) -> tuple[float, float]:
    import time

    start, imports = time.monotonic(), time.process_time()
    while time.process_time() - imports < seconds:
        pass
    return time.process_time() - imports, time.monotonic() - start


async def test_rejoin_needs_no_token(mesh: Mesh) -> None:
    mesh.driver.tokens.add("id.secret")
    options = [mesh.driver.address, "--token", "id.secret", "--ca", mesh.driver.authority.pin, "--name", "desk-1"]
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", *options, enrolled=False)
    await async_wait_for(lambda: mesh.driver.received(Hello))
    agent.process.send_signal(signal.SIGINT)
    assert (await agent.wait())[0] == 0
    restarted = await mesh.join("n1", "--plain-logs", "--dedicated", enrolled=False)
    await async_wait_for(lambda: len(mesh.driver.received(Hello)) == 2)
    first, second = mesh.driver.received(Hello)
    assert first.info.name == second.info.name == "desk-1"
    assert second.incarnation == first.incarnation + 1
    assert first.info.core_speed == second.info.core_speed
    restarted.process.send_signal(signal.SIGTERM)
    assert (await restarted.wait())[0] == 0


@pytest.mark.e2e
async def test_rejoin_with_used_token(mesh: Mesh) -> None:
    mesh.driver.tokens.add("id.secret")
    options = [mesh.driver.address, "--token", "id.secret", "--ca", mesh.driver.authority.pin, "--name", "desk-1"]
    for start in (1, 2):
        agent = await mesh.join("n1", "--plain-logs", "--dedicated", *options, enrolled=False)
        await async_wait_for(lambda expected=start: len(mesh.driver.received(Hello)) == expected)
        agent.process.send_signal(signal.SIGTERM)
        code, errors = await agent.wait()
        assert code == 0
    assert "this machine is already enrolled as desk-1" in errors


def _priority(process: int = 0) -> tuple[int, int]:
    return os.sched_getscheduler(process), os.getpriority(os.PRIO_PROCESS, process)


async def test_worker_lowers_priority(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    # The worker is observed from outside and without an idle cgroup: on a busy machine it may never finish starting.
    agent = await mesh.join(
        "n1",
        "--plain-logs",
        DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="True",
        DASK_COMPUTEMESH__AGENT__CGROUPS="False",
    )

    def worker_is_idle_class() -> bool:
        with contextlib.suppress(psutil.Error, ProcessLookupError):
            workers = [item for item in agent.scan_tree() if "computemesh.node_agent.worker" in item.cmdline()]
            return any(_priority(item.pid) == (os.SCHED_IDLE, 19) for item in workers)
        return False

    await async_wait_for(worker_is_idle_class, "the worker to lower its priority")
    assert _priority(agent.process.pid) == _priority()


@pytest.mark.netns
async def test_tasks_have_idle_priority(mesh: Mesh) -> None:
    # Priority counts only within a cgroup. In one of normal weight, other load cannot starve the worker.
    group, _ = create_cgroup(cgroup_name(os.getpid()), CgroupLimits(True, None, 1 << 32, 1000, lower_priority=False))
    if group is None:
        pytest.skip("this user cannot create a cgroup")
    try:
        mesh.policy("n1", idle_after="0 s")
        agent = await mesh.join(
            "n1",
            "--plain-logs",
            DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="True",
            DASK_COMPUTEMESH__AGENT__CGROUPS="False",
        )
        group.add(agent.process.pid)
        await mesh.wait_for_worker(agent)
        for executor in ("default", "process"):
            assert await mesh.submit(_priority, executor=executor) == (os.SCHED_IDLE, 19), executor
        agent.process.terminate()
        await agent.wait()
    finally:
        group.kill()


async def test_tasks_inherit_lower_priority(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="True")
    worker = await mesh.wait_for_worker(agent)
    in_task = await mesh.submit(lambda: (os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)))
    assert in_task == _priority(worker.pid) == (os.SCHED_OTHER, max(5, _priority()[1]))


@pytest.mark.e2e
async def test_lower_priority_disabled(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs", DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="False")
    worker = await mesh.wait_for_worker(agent)
    in_task = await mesh.submit(lambda: (os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)))
    assert in_task == _priority(worker.pid) == _priority()
    assert (await mesh.submit(lambda: os.environ["OMP_NUM_THREADS"])) == str(psutil.cpu_count())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "This machine has not joined a mesh"),
        (["--token", "a.b"], "--token needs --ca"),
        (["{driver}", "--token", "a.b"], "--token needs --ca"),
        (["{driver}", "--token", "a.b", "--ca", "{pin}"], "The token is unknown, used or expired"),
        (["{driver}", "--token", "a.b", "--ca", "sha256:" + 64 * "0"], "does not match --ca"),
        (["{driver}", "--token", "a.b", "--ca", "md5:1"], "Invalid --ca 'md5:1'"),
        (["127.0.0.1:1", "--token", "a.b", "--ca", "{pin}"], "Connection refused by 127.0.0.1:1"),
        (["--cpu", "300%"], "Invalid --cpu '300%'"),
        (["--cpu", "half"], "Invalid --cpu 'half'"),
        (["--memory", "9999TB"], "Invalid --memory '9999TB'. This machine has"),
        (["--memory", "lots"], "Invalid --memory 'lots'"),
        (["--pool", "A B"], "Invalid value pool='A B'"),
        (["--name", "No Name"], "Invalid --name 'No Name'"),
    ],
)
@pytest.mark.e2e
async def test_invalid_join_options(mesh: Mesh, options: list[str], message: str) -> None:
    filled = [option.format(driver=mesh.driver.address, pin=mesh.driver.authority.pin) for option in options]
    agent = await mesh.join("n1", "--plain-logs", *filled, enrolled=False)
    code, errors = await agent.wait()
    assert code == 1
    assert message in errors
    assert errors.startswith("Error: ")
    assert "Traceback" not in errors


async def test_exits_when_driver_rejects(mesh: Mesh) -> None:
    mesh.driver.rejection = "computemesh 9.9 there, 0.1.0 here: install the same"
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    code, errors = await agent.wait()
    assert code == 1
    assert "computemesh 9.9 there, 0.1.0 here" in errors
    assert "Traceback" not in errors


@pytest.mark.e2e
async def test_exits_on_leave_command(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    tree = agent.scan_tree()
    mesh.driver.send(Leave(reason="it was revoked by an administrator"))
    code, errors = await agent.wait()
    assert code == 1
    assert "it was revoked by an administrator" in errors
    assert not any(process.is_running() for process in tree)


async def test_rejects_driver_of_other_mesh(mesh: Mesh) -> None:
    foreign = FakeDriver(mesh.homes / "foreign")
    foreign.port = mesh.driver.port
    foreign.node(mesh.homes / "n1", "n1")
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", enrolled=False)
    code, errors = await agent.wait()
    assert code == 1
    assert f"The server at {mesh.driver.address} is not the driver of this mesh" in errors


@pytest.mark.e2e
async def test_one_agent_per_home(mesh: Mesh) -> None:
    first = await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.received(Hello))
    second = await mesh.join("n1", "--plain-logs", "--dedicated")
    code, errors = await second.wait()
    assert code == 1
    assert f"Another agent (process {first.process.pid}) is using the home {first.home}" in errors


async def test_status_without_terminal(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--dedicated")
    await mesh.wait_for_worker(agent)
    assert agent.process.stdout is not None
    async with asyncio.timeout(DEFAULT_TIMEOUT):
        while f"n1 · available · driver {mesh.driver.address}" not in (await agent.process.stdout.readline()).decode():
            pass
