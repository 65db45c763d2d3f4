"""Agents as real processes against a driver of the test's own."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal

import psutil
import pytest

from computemesh.exceptions import TaskDiedError, TaskInterruptedError
from computemesh.models.node import HarvestState
from computemesh.node_agent.platforms.linux.cgroups import OWN, ROOT, Wanted, group_name, make_group, mechanism, places
from computemesh.protocol.agent import Heartbeat, Hello, Leave, Leaving
from computemesh.protocol.base import PROTOCOL_VERSION, NodeEvent
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role, validity_period
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import FakeDriver
from tests.node_agent.real_agent import Mesh, tls_cluster
from tests.node_agent.waiting import BOUND


def square(value: int) -> int:
    return value * value


async def test_joined_node_lends_a_worker_and_leaves_in_order(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--site", "lab/1", "--pool", "gpu")
    await mesh.worker_of(agent)
    hello = mesh.driver.of(Hello)[0]
    assert hello.version == PROTOCOL_VERSION
    facts = hello.info
    assert (facts.name, facts.site, facts.pools, facts.dedicated) == ("n1", "lab/1", ("gpu",), True)
    assert facts.cores == psutil.cpu_count()
    assert 0 < facts.ram < psutil.virtual_memory().total
    assert facts.core_speed > 0.1
    assert facts.packages is not None
    assert facts.packages["distributed"] == facts.distributed

    assert await mesh.submit(square, 7) == 49
    assert await mesh.submit(square, 8, executor="default") == 64
    beat = await async_wait_for(lambda: [beat for beat in mesh.driver.of(Heartbeat) if beat.network.throughput])
    assert beat[-1].harvest is HarvestState.AVAILABLE
    assert 0 < beat[-1].network.round_trip < BOUND
    assert mesh.driver.probes == ["POST 2000000", "GET"]
    samples = await async_wait_for(lambda: [each for beat in mesh.driver.of(Heartbeat) for each in beat.samples])
    assert all(0 <= sample.cpu_mesh <= 100 and sample.ram_free > 0 for sample in samples)

    tree = agent.see()
    agent.process.send_signal(signal.SIGTERM)
    code, errors = await agent.ends()
    assert code == 0, errors
    assert [leaving.reason for leaving in mesh.driver.of(Leaving)] == ["the agent was stopped"]
    assert not any(process.is_running() for process in tree)
    await async_wait_for(lambda: not mesh.scheduler.workers)


async def test_killed_agent_takes_everything_with_it(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.worker_of(agent)
    future = mesh.submit(_spin_with_child)
    await async_wait_for(lambda: _sleeping(agent.see()) == 2)
    tree = agent.tree
    agent.process.kill()
    await agent.ends()
    for process in tree:
        await async_wait_for(lambda one=process: not one.is_running(), str(process))
    await future.cancel()


def _sleeping(tree: list[psutil.Process]) -> int:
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


async def test_killed_worker_is_started_again_and_reported(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.worker_of(agent)
    future = mesh.submit(_spin_with_child)
    await async_wait_for(lambda: _sleeping(agent.see()) == 2)
    tree = agent.tree
    await future.cancel()
    worker.kill()
    reports = await async_wait_for(lambda: mesh.driver.of(NodeEvent))
    assert (reports[0].kind, reports[0].text) == ("worker-died", "the worker was killed by SIGKILL")
    for process in tree:
        await async_wait_for(lambda one=process: not one.is_running(), str(process))
    assert await mesh.submit(square, 3) == 9


async def test_interrupt_reaches_a_node(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.worker_of(agent)
    future = mesh.submit(_spin)
    await async_wait_for(lambda: any(ws.processing for ws in mesh.scheduler.workers.values()))
    (address,) = mesh.scheduler.workers
    await async_wait_for(lambda: mesh.scheduler.workers[address].metrics.get("mesh", {}).get("capsules") == 1)
    order = {"op": "mesh-signal-task", "key": future.key, "how": "interrupt", "stimulus_id": "test"}
    mesh.scheduler.worker_send(address, order)
    with pytest.raises(TaskInterruptedError, match="Interrupted on n1"):
        await future


def _spin() -> None:
    while True:
        pass


async def test_driver_away_leaves_the_worker_running_and_loses_no_sample(mesh: Mesh) -> None:
    mesh.driver.beat_seconds = 0.1
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.worker_of(agent)
    await mesh.driver.close()
    before = len(mesh.driver.heard)
    assert await mesh.submit(square, 5) == 25
    await asyncio.sleep(2.5)  # samples must pile up meanwhile; there is nothing to wait for
    connections = len(mesh.driver.of(Hello))
    mesh.driver.open()
    hellos = await async_wait_for(lambda: len(found := mesh.driver.of(Hello)) > connections and found)
    assert hellos[0].incarnation == hellos[-1].incarnation
    await async_wait_for(
        lambda: any(isinstance(m, Heartbeat) and len(m.samples) >= 2 for m in list(mesh.driver.heard)[before:])
    )
    assert worker.is_running()


async def test_silent_driver_is_left_and_tried_again(mesh: Mesh) -> None:
    mesh.driver.beat_seconds = 0.1
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.of(Heartbeat))
    mesh.driver.silent = True
    await async_wait_for(lambda: mesh.driver.connections >= 2)
    assert "has stopped answering" in agent.log()


async def test_new_scheduler_gets_the_worker(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    worker = await mesh.worker_of(agent)
    async with tls_cluster(mesh.driver) as second:
        mesh.driver.tell(mesh.driver.welcome())
        await async_wait_for(lambda: second.scheduler.workers)
        await async_wait_for(lambda: not worker.is_running())


async def test_lost_scheduler_ends_the_worker_which_comes_back(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.worker_of(agent)
    mesh.driver.scheduler_address = ""
    mesh.driver.tell(mesh.driver.welcome())
    await mesh.scheduler.close()
    await async_wait_for(lambda: "lost the connection to its scheduler" in agent.log())
    async with tls_cluster(mesh.driver) as second:
        mesh.driver.tell(mesh.driver.welcome())
        await async_wait_for(lambda: second.scheduler.workers)
    assert not mesh.driver.of(NodeEvent)


async def test_revoked_certificates_are_turned_away_by_the_worker(mesh: Mesh) -> None:
    from cryptography import x509
    from distributed.core import rpc

    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.worker_of(agent)
    (address,) = mesh.scheduler.workers
    other = mesh.driver.authority.identity(mesh.homes / "other", Role.NODE, "n2", mesh.driver.address)
    security = MeshSecurity(other, PeerVerifier(allowlist=None))
    async with rpc(address, connection_args=security.get_connection_args("worker")) as peer:
        assert (await peer.identity())["id"]
    serial = x509.load_pem_x509_certificate(other.certificate.read_bytes()).serial_number
    mesh.driver.tell(AllowlistUpdate(revoked=(serial,), incremental=True))

    async def turned_away() -> bool:
        try:
            async with rpc(address, connection_args=security.get_connection_args("worker"), timeout=5) as peer:
                await peer.identity()
        except OSError:
            return True
        return False

    await async_wait_for(turned_away, "the worker to reject the certificate")
    reports = await async_wait_for(lambda: mesh.driver.of(NodeEvent))
    assert [report.kind for report in reports] == ["certificate-rejected"] * len(reports), reports


async def test_certificate_is_renewed_at_half_its_life(mesh: Mesh) -> None:
    identity = mesh.driver.node(mesh.homes / "n1", "n1", age=2000, life=3600)
    before = validity_period(identity.certificate.read_bytes())
    await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.renewals == 1)
    await async_wait_for(lambda: validity_period(identity.certificate.read_bytes()) > before)


async def test_too_much_memory_ends_the_capsule_and_not_the_worker(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--memory", "700MB")
    worker = await mesh.worker_of(agent)
    with pytest.raises(TaskDiedError, match="killed by SIGKILL"):
        await mesh.submit(_hoard)
    reports = await async_wait_for(lambda: mesh.driver.of(NodeEvent))
    assert reports[0].kind == "memory-exceeded"
    assert "Killed the largest task" in reports[0].text
    assert worker.is_running()
    assert await mesh.submit(square, 3) == 9


def _hoard() -> None:
    import time

    kept = bytearray(1_000_000_000)
    time.sleep(600)
    del kept


async def test_a_worker_that_is_slow_to_begin_is_no_stranger(mesh: Mesh) -> None:
    site = mesh.folder / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(SLOW_TO_KNOW)
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", PYTHONPATH=str(site))
    await mesh.worker_of(agent)
    assert not mesh.driver.of(NodeEvent), "the first worker lives"


SLOW_TO_KNOW = """
import asyncio, sys
if "join" in sys.orig_argv:
    start = asyncio.create_subprocess_exec
    async def slowly(*command, **how):
        process = await start(*command, **how)
        await asyncio.sleep(2.5)  # longer than between two looks at the machine
        return process
    asyncio.create_subprocess_exec = slowly
"""
"""A busy machine, on which an agent learns late which process its worker is."""


WITHOUT_CGROUP = """
from computemesh.node_agent.resources import cpu, manager
manager.make_group = lambda name, wanted: (None, None)
def logged(root, part, *arguments, duty_cycle=cpu.duty_cycle):
    cpu.logger.info("duty cycle %.2f", part)
    return duty_cycle(root, part, *arguments)
cpu.duty_cycle = logged
"""


def _cpu_quota(agent: int, worker: int) -> float:
    """Return the number of cores that the kernel allows the worker's cgroup."""
    for place in places(ROOT, OWN, []):
        group = place.folder / group_name(agent)
        files = [group / name for name in ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")]
        if values := " ".join(file.read_text() for file in files if file.exists()).split():
            assert str(worker) in (group / "cgroup.procs").read_text().split()
            return int(values[0]) / int(values[1])
    pytest.fail("the agent has no cgroup with a CPU quota")


@pytest.mark.parametrize("by", [pytest.param("quota", marks=pytest.mark.netns), "turns"])
async def test_share_of_the_cpu_is_kept(mesh: Mesh, by: str) -> None:
    if by == "quota" and not mechanism(Wanted(True, 0.4, 1 << 30, 100)).name.startswith("a control group"):
        pytest.skip("this user cannot create a cgroup")
    setup = WITHOUT_CGROUP if by == "turns" else ""
    cores = psutil.cpu_count() or 1
    agent = await mesh.join(
        "n1", "--plain-logs", "--dedicated", "--cpu", f"{40 / cores}%", "--threads", "1", setup=setup
    )
    worker = await mesh.worker_of(agent)
    hello = mesh.driver.of(Hello)[0]
    full = hello.info.core_speed / 0.4
    assert hello.info.cores == 1
    assert full > 0.1
    used, passed = await mesh.submit(_burn, 1.2)
    assert used / passed < 0.65, f"{used:.2f} s of CPU in {passed:.2f} s"
    # Other load lowers the measured share, so the lower bound is checked on the installed limit.
    if by == "quota":
        assert _cpu_quota(agent.process.pid, worker.pid) == pytest.approx(0.4)
    else:
        assert "duty cycle 0.40" in agent.log()
    agent.process.send_signal(signal.SIGTERM)
    code, _ = await agent.ends()
    assert code == 0
    assert ("duty cycling" in agent.log()) == (by == "turns")


def _burn(seconds: float) -> tuple[float, float]:
    import time

    began = time.monotonic()
    while time.process_time() < seconds:
        pass
    return time.process_time(), time.monotonic() - began


# ---------------------------------------------------------------- joining


async def test_first_join_enrols_and_the_second_needs_no_token(mesh: Mesh) -> None:
    mesh.driver.tokens.add("id.secret")
    ask = [mesh.driver.address, "--token", "id.secret", "--ca", mesh.driver.authority.pin, "--name", "desk-1"]
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", *ask, enrolled=False)
    await async_wait_for(lambda: mesh.driver.of(Hello))
    agent.process.send_signal(signal.SIGINT)
    assert (await agent.ends())[0] == 0
    again = await mesh.join("n1", "--plain-logs", "--dedicated", enrolled=False)
    await async_wait_for(lambda: len(mesh.driver.of(Hello)) == 2)
    first, second = mesh.driver.of(Hello)
    assert first.info.name == second.info.name == "desk-1"
    assert second.incarnation == first.incarnation + 1
    assert first.info.core_speed == second.info.core_speed
    again.process.send_signal(signal.SIGTERM)
    assert (await again.ends())[0] == 0


async def test_the_same_join_command_a_second_time_goes_on(mesh: Mesh) -> None:
    mesh.driver.tokens.add("id.secret")
    ask = [mesh.driver.address, "--token", "id.secret", "--ca", mesh.driver.authority.pin, "--name", "desk-1"]
    for start in (1, 2):
        agent = await mesh.join("n1", "--plain-logs", "--dedicated", *ask, enrolled=False)
        await async_wait_for(lambda expected=start: len(mesh.driver.of(Hello)) == expected)
        agent.process.send_signal(signal.SIGTERM)
        code, errors = await agent.ends()
        assert code == 0
    assert "this machine is enrolled as desk-1 already" in errors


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
            workers = [each for each in agent.see() if "computemesh.node_agent.worker" in each.cmdline()]
            return any(_priority(each.pid) == (os.SCHED_IDLE, 19) for each in workers)
        return False

    await async_wait_for(worker_is_idle_class, "the worker to lower its priority")
    assert _priority(agent.process.pid) == _priority()


@pytest.mark.netns
async def test_tasks_have_idle_priority(mesh: Mesh) -> None:
    # Priority counts only within a cgroup. In one of normal weight, other load cannot starve the worker.
    group, _ = make_group(group_name(os.getpid()), Wanted(True, None, 1 << 32, 1000, lower_priority=False))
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
        await mesh.worker_of(agent)
        for executor in ("default", "process"):
            assert await mesh.submit(_priority, executor=executor) == (os.SCHED_IDLE, 19), executor
        agent.process.terminate()
        await agent.ends()
    finally:
        group.end()


async def test_capsules_inherit_lower_priority(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="True")
    worker = await mesh.worker_of(agent)
    in_capsule = await mesh.submit(lambda: (os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)))
    assert in_capsule == _priority(worker.pid) == (os.SCHED_OTHER, max(5, _priority()[1]))


async def test_lower_priority_disabled(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs", DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY="False")
    worker = await mesh.worker_of(agent)
    in_capsule = await mesh.submit(lambda: (os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)))
    assert in_capsule == _priority(worker.pid) == _priority()
    assert (await mesh.submit(lambda: os.environ["OMP_NUM_THREADS"])) == str(psutil.cpu_count())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ([], "This machine is in no mesh yet"),
        (["--token", "a.b"], "--token needs --ca"),
        (["{driver}", "--token", "a.b"], "--token needs --ca"),
        (["{driver}", "--token", "a.b", "--ca", "{pin}"], "The token is unknown, used or expired"),
        (["{driver}", "--token", "a.b", "--ca", "sha256:" + 64 * "0"], "does not match --ca"),
        (["{driver}", "--token", "a.b", "--ca", "md5:1"], "--ca 'md5:1' is not usable"),
        (["127.0.0.1:1", "--token", "a.b", "--ca", "{pin}"], "Connection refused by 127.0.0.1:1"),
        (["--cpu", "300%"], "Invalid --cpu '300%'"),
        (["--cpu", "half"], "Invalid --cpu 'half'"),
        (["--memory", "9999TB"], "Invalid --memory '9999TB'. This machine has"),
        (["--memory", "lots"], "Invalid --memory 'lots'"),
        (["--pool", "A B"], "Invalid value pool='A B'"),
        (["--name", "No Name"], "--name 'No Name' is not usable"),
    ],
)
async def test_what_cannot_work_is_one_clear_message(mesh: Mesh, options: list[str], words: str) -> None:
    filled = [option.format(driver=mesh.driver.address, pin=mesh.driver.authority.pin) for option in options]
    agent = await mesh.join("n1", "--plain-logs", *filled, enrolled=False)
    code, errors = await agent.ends()
    assert code == 1
    assert words in errors
    assert errors.startswith("Error: ")
    assert "Traceback" not in errors


async def test_refusal_of_the_driver_ends_the_agent_with_its_words(mesh: Mesh) -> None:
    mesh.driver.refuse = "computemesh 9.9 there, 0.1.0 here: install the same"
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    code, errors = await agent.ends()
    assert code == 1
    assert "computemesh 9.9 there, 0.1.0 here" in errors
    assert "Traceback" not in errors


async def test_order_to_leave_ends_agent_and_worker(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.worker_of(agent)
    tree = agent.see()
    mesh.driver.tell(Leave(reason="it was revoked by an administrator"))
    code, errors = await agent.ends()
    assert code == 1
    assert "it was revoked by an administrator" in errors
    assert not any(process.is_running() for process in tree)


async def test_certificate_of_another_mesh_is_turned_away(mesh: Mesh) -> None:
    foreign = FakeDriver(mesh.homes / "foreign")
    foreign.port = mesh.driver.port
    foreign.node(mesh.homes / "n1", "n1")
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", enrolled=False)
    code, errors = await agent.ends()
    assert code == 1
    assert f"The server at {mesh.driver.address} is not the driver of this mesh" in errors


async def test_second_agent_of_one_home_is_refused(mesh: Mesh) -> None:
    first = await mesh.join("n1", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: mesh.driver.of(Hello))
    second = await mesh.join("n1", "--plain-logs", "--dedicated")
    code, errors = await second.ends()
    assert code == 1
    assert f"Another agent (process {first.process.pid}) runs with the home {first.home}" in errors


async def test_foreground_shows_its_state_without_a_terminal(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--dedicated")
    await mesh.worker_of(agent)
    assert agent.process.stdout is not None
    async with asyncio.timeout(BOUND):
        while f"n1 · available · driver {mesh.driver.address}" not in (await agent.process.stdout.readline()).decode():
            pass
