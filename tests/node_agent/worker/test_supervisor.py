"""The worker supervisor with a real worker process."""

import os
import signal
from random import Random
from unittest.mock import AsyncMock

import dask.config
import pytest

from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.resources.allocation import Allocation, CpuShare
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.node_agent.worker.config import WorkerExit
from computemesh.node_agent.worker.supervisor import WorkerSupervisor
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity


@pytest.fixture
async def supervisor(tmp_path):
    with dask.config.set({"computemesh.agent.sandbox": "off"}):
        sandbox = select_sandbox(tmp_path, 1 << 30)
    events, cgroup = [], f"computemesh-test-{os.getpid()}"
    allocation = Allocation(CpuShare(1, 1.0, threads=1), 1 << 30)
    resources = ResourceManager("n1", cgroup, sandbox, allocation, True, ProcessAccounting(), events.append)
    identity = Identity(tmp_path, Role.NODE, "n1", "localhost")
    log = OutputLog(tmp_path / "worker.log")
    yield WorkerSupervisor(identity, resources, log, events.append, Random())
    log.close()


async def test_suspend_during_start_kills_worker(supervisor):
    async def owner_returns():
        supervisor.suspend()
        return ""

    supervisor.enable()
    assert await supervisor._run_worker("tls://127.0.0.1:1", owner_returns) == -signal.SIGKILL


async def test_no_route_is_a_failed_start(supervisor):
    # A link-local address without an interface has no route.
    assert await supervisor._run_worker("tls://[fe80::1]:1", AsyncMock()) == WorkerExit.START_FAILED
