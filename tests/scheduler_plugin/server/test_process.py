"""The scheduler process: TLS, driver requests and driver restarts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import time

import dask
import pytest
from distributed import Client, Worker
from distributed.comm import CommClosedError, connect
from tornado.netutil import add_accept_handler, bind_unix_socket

from computemesh.driver.clusters.storage import ClusterStorage
from computemesh.driver.state.storage import Storage
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.channel import AsyncChannel, PeerError
from computemesh.protocol.cluster_storage import StorageRequest
from computemesh.protocol.scheduler import (
    ConfigureScheduler,
    DemandReport,
    NodesDelta,
    NodesSnapshot,
    NodeState,
    SchedulerEvent,
    SchedulerLog,
    SchedulerRequest,
    SchedulerStarted,
    SchedulerToDriver,
    WorkerUpdate,
)
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import node


class FakeRouter:
    """Passes each accepted connection to the scheduler, and issues the cluster's credentials."""

    def __init__(self, directory):
        self.directory, self.authority = directory, ClusterAuthority.create("c-test")
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.address = f"tls://127.0.0.1:{self.listener.getsockname()[1]}"
        self.stop = add_accept_handler(self.listener, self.route)

    def route(self, connection, _):
        with connection, socket.socket(socket.AF_UNIX) as carrier, contextlib.suppress(ConnectionError):
            carrier.connect(str(self.directory / "connections"))
            socket.send_fds(carrier, [b"x"], [connection.fileno()])

    def configuration(self, **fields):
        credentials = self.authority.issue(Role.SCHEDULER, "scheduler", self.address)
        return ConfigureScheduler(user="ann", credentials=credentials, **fields)

    def security(self, role, name):
        (self.directory / name).mkdir(exist_ok=True)
        save_cluster_credentials(self.directory / name, self.authority.issue(role, name, self.address))
        return ClusterSecurity(self.directory / name)

    def worker(self, name="desk"):
        security = self.security(Role.NODE, name)
        return Worker(self.address, name=name, nthreads=1, security=security, protocol="tls", host="127.0.0.1")

    def client(self):
        return Client(self.address, security=self.security(Role.USER, "ann"), asynchronous=True, set_as_default=False)


class FakeDriver:
    """The driver's end of the scheduler connection."""

    def __init__(self, storage):
        self.storage = storage
        self.messages = []
        self.received = asyncio.Event()
        self.writer = None
        self.read_task = None

    async def connect(self, path):
        reader, self.writer = await asyncio.open_unix_connection(path)
        self.channel = AsyncChannel(reader, self.writer, SchedulerToDriver, "scheduler")
        self.read_task = asyncio.create_task(self.channel.serve(self.record))

    def crash(self):
        """Abort the connection."""
        self.writer.transport.abort()

    def record(self, message):
        if isinstance(message, StorageRequest):
            self.storage.handle("c-test", "ann", message, self.send)
        self.messages.append(message)
        self.received.set()

    def send(self, *messages):
        for message in messages:
            self.channel.notify(message)

    async def wait_for(self, kind, condition=lambda message: True):
        async with asyncio.timeout(30):
            while True:
                for message in self.messages:
                    if isinstance(message, kind) and condition(message):
                        return message
                self.received.clear()
                await self.received.wait()

    async def request(self, method, argument=""):
        return await self.channel.request(SchedulerRequest(method=method, argument=argument), dict, DEFAULT_TIMEOUT)


async def start_scheduler(tmp_path, stderr):
    with bind_unix_socket(str(tmp_path / "link")) as link, bind_unix_socket(str(tmp_path / "connections")) as routed:
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "computemesh.scheduler_plugin.server", "--link-fd", str(link.fileno()),
            "--connections-fd", str(routed.fileno()), pass_fds=[link.fileno(), routed.fileno()], stderr=stderr,
            env={**os.environ, "TMPDIR": str(tmp_path), "DASK_COMPUTEMESH__DRIVER__SCHEDULER_ORPHAN_TIMEOUT": "500 ms"},
        )  # fmt: skip


@contextlib.asynccontextmanager
async def running_scheduler(tmp_path):
    store = StateStore(tmp_path / "state.sqlite")
    store.start_term()
    driver, router = FakeDriver(ClusterStorage(Storage(tmp_path), store, {"c-test"})), FakeRouter(tmp_path)
    process = await start_scheduler(tmp_path, asyncio.subprocess.DEVNULL)
    await driver.connect(tmp_path / "link")
    try:
        driver.send(router.configuration(), NodesSnapshot(nodes=(node("desk", pools=("day",)),)))
        await driver.wait_for(SchedulerStarted)
        yield router, driver, process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        driver.crash()
        await driver.read_task
        router.stop()
        router.listener.close()
        store.close()


async def test_serves_requests_until_orphaned(tmp_path):
    async with running_scheduler(tmp_path) as (router, driver, process):
        async with router.worker(), router.client() as client:
            assert (await client.scheduler.identity())["address"] == router.address
            assert (await driver.wait_for(WorkerUpdate)).node == "desk"
            future = client.submit(sum, [1, 2])
            assert await future == 3
            assert (await driver.wait_for(DemandReport, lambda report: report.data_nodes)).clients == 1
            assert await client.run_on_scheduler(os.getpid) == process.pid
            explanation = await driver.request("why", future.key)
            assert explanation["chosen"]["node"] == "desk"
            assert (await driver.request("tasks"))["states"] == {"memory": 1}
            metrics = (await driver.request("metrics"))["text"]
            assert 'dask_scheduler_tasks{state="memory"} 1.0' in metrics.splitlines()
            driver.send(NodesDelta(states={"desk": NodeState(cordoned=True)}))
            [desk] = (await driver.request("nodes"))["nodes"]
            assert desk["unschedulable_reasons"] == ["is cordoned"]
            driver.send(NodesDelta(states={"desk": NodeState()}))
            with pytest.raises(PeerError, match="Unknown scheduler request"):
                await driver.request("weather")
            assert (await driver.request("drain", "desk"))["unreplicated"] == 1
        assert (await driver.wait_for(WorkerUpdate, lambda update: update.removed)).node == "desk"
        driver.crash()
        async with asyncio.timeout(20):
            assert await process.wait() == 1, "the scheduler exits without a driver, but not as if a client asked"


async def test_certificate_is_required(tmp_path):
    async with running_scheduler(tmp_path) as (router, driver, process):
        address = router.address
        host, _, port = address.removeprefix("tls://").rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"\x00" * 64)
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
        writer.close()
        with pytest.raises(OSError):
            await Client(address.replace("tls", "tcp"), asynchronous=True, timeout="2s")
        assert (await driver.request("tasks"))["states"] == {}
        assert process.returncode is None


async def test_new_driver_adopts_scheduler(tmp_path):
    async with running_scheduler(tmp_path) as (router, driver, _), router.worker() as desk:
        await driver.wait_for(WorkerUpdate)
        first = driver.messages.pop(0)
        driver.messages.clear()
        driver.crash()
        await driver.connect(tmp_path / "link")
        second = await driver.wait_for(SchedulerStarted)
        assert (second.started_at, second.orphaned) == (first.started_at, True)
        assert (await driver.wait_for(WorkerUpdate)).node == "desk", "workers are reported again"
        assert await driver.wait_for(DemandReport, lambda report: not report.retained) == DemandReport()
        assert (await driver.request("tasks"))["states"] == {}
        assert "Waiting 0.5 s for a new driver" in (await driver.wait_for(SchedulerLog)).text
        await desk.close()
        assert await driver.wait_for(SchedulerLog, lambda line: "distributed.scheduler: Remove worker" in line.text)


async def test_next_scheduler_resumes_datasets(tmp_path):
    async with running_scheduler(tmp_path) as (router, _, _), router.client() as client:
        first = client.submit(abs, -1)
        await client.publish_dataset(kept=client.submit(pow, first, 2, key="power", priority=3), released=first)
        await client.unpublish_dataset("released")
        with dask.config.set({"computemesh.clusters.storage-limit": "500 kB"}):
            large = client.submit(len, os.urandom(600_000))
            with pytest.raises(RequestRejectedError, match="storage-limit"):
                await client.publish_dataset(kept=large, other=first, override=True)
        assert list(await client.list_datasets()) == ["kept"]
    async with running_scheduler(tmp_path) as (router, _, _), router.worker(), router.client() as client:
        assert list(await client.list_datasets()) == ["kept"]
        future = await client.get_dataset("kept")
        assert (future.key, await future) == ("power", 1)
        assert await client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.tasks["power"].priority[0]) == -3


async def test_revocation_then_shutdown(tmp_path):
    async with running_scheduler(tmp_path) as (router, driver, process), router.client() as client:
        comm = await connect(router.address, **router.security(Role.NODE, "desk").get_connection_args("worker"))
        driver.send(router.configuration(revoked_nodes={"desk": time.time() + 1}))
        assert (await driver.wait_for(SchedulerEvent)).kind == "certificate-rejected"
        with pytest.raises(CommClosedError):
            await comm.read()
        await client.shutdown()
        async with asyncio.timeout(20):
            assert await process.wait() == 0


async def test_exits_if_no_driver_connects(tmp_path):
    process = await start_scheduler(tmp_path, asyncio.subprocess.PIPE)
    async with asyncio.timeout(30):
        _, stderr = await process.communicate()
    assert process.returncode == 1
    assert b"Cannot start the scheduler: no driver connected" in stderr
    assert b"Traceback" not in stderr
