"""The worker supervisor, with real processes and with the messages of a hostile worker."""

import asyncio
import os
import sys
from dataclasses import replace
from random import Random

import dask.config
import pytest

from computemesh.environments.builder import PreparedEnvironment
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.node_agent.resources.capacity import Capacity, CpuShare
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.node_agent.worker import supervisor as supervisor_module
from computemesh.node_agent.worker.config import WorkerExit
from computemesh.node_agent.worker.supervisor import MAX_WORKER_EVENTS, WorkerHooks, WorkerSupervisor
from computemesh.protocol.base import NodeEvent
from computemesh.protocol.worker import WorkerBusy, WorkerReady
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import OWN_PYTHON

CREDENTIALS = ClusterAuthority.create("c1").issue(Role.NODE, "n1", "tls://127.0.0.1:1")
ENVIRONMENT = PreparedEnvironment(python=sys.executable, readable=(), built=False, spec=OWN_PYTHON)


@pytest.fixture
def events():
    return []


@pytest.fixture
async def supervisor(tmp_path, events, monkeypatch):
    monkeypatch.setattr(supervisor_module, "MIN_RESTART_DELAY", 0.01)
    with dask.config.set({"computemesh.agent.sandbox": "off"}):
        sandbox = select_sandbox(tmp_path, 1 << 30)
    capacity, cgroup = Capacity(CpuShare(1, 1.0, threads=4), 1 << 30), f"computemesh-test-{os.getpid()}"
    resources = ResourceManager("n1", cgroup, sandbox, capacity, True, ProcessAccounting(), events.append)
    resources.resume()
    log = OutputLog(tmp_path / "worker.log")
    hooks = WorkerHooks(events.append, lambda: None, lambda: None, log)
    yield WorkerSupervisor(CREDENTIALS, resources.add_tree("ada", sandbox), hooks, Random())
    log.close()


async def test_suspend_during_start(supervisor):
    async def owner_returns():
        supervisor.tree.resources.suspend()
        return ""

    supervisor.tree.external.prepare = owner_returns
    supervisor.environment = ENVIRONMENT
    run = asyncio.create_task(supervisor.run())
    await async_wait_for(lambda: supervisor.tree.pid and get_process_state(supervisor.tree.pid) == "T")
    supervisor.kill()
    await run


async def test_no_route_is_a_lost_scheduler(supervisor):
    # A link-local address without an interface has no route.
    supervisor.set_credentials(replace(CREDENTIALS, scheduler="tls://[fe80::1]:1"), {})
    assert await supervisor._run_worker(ENVIRONMENT) == WorkerExit.SCHEDULER_LOST


async def test_broken_environment_is_reported(supervisor, tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho 'ImportError: no distributed' >&2\nexit 1\n")
    python.chmod(0o755)
    supervisor.environment = replace(ENVIRONMENT, python=str(python))
    run = asyncio.create_task(supervisor.run())
    error = await async_wait_for(lambda: supervisor.start_error)
    supervisor.kill()
    await run
    assert error == "The worker exited with code 1: ImportError: no distributed"


async def test_worker_cannot_forge_events(supervisor, events):
    supervisor._handle_message(NodeEvent(kind="upgrade-ready", text="", data={}))
    for _ in range(2 * MAX_WORKER_EVENTS):
        supervisor._handle_message(NodeEvent(kind="connection-rejected", text="", data={"cluster": "c2", "peer": "p"}))
    expected = NodeEvent(kind="connection-rejected", text="", data={"cluster": "c1", "peer": "p"})
    assert events == [expected] * MAX_WORKER_EVENTS


async def test_worker_cannot_claim_slots(supervisor):
    supervisor._handle_message(WorkerReady(address="tls://127.0.0.1:2"))
    supervisor.set_slots(3)
    supervisor.set_slots(1)
    occupied = []
    for claimed in (4, 2, 3, -1):
        supervisor._handle_message(WorkerBusy(tasks=1, occupied_slots=claimed))
        occupied.append(supervisor.occupied_slots)
    assert occupied == [3, 2, 2, 1]
