"""The scheduler process: TLS, driver requests and driver restarts."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import sys

import pytest
from distributed import Client, Worker
from tornado.netutil import bind_unix_socket

from computemesh.protocol.channel import AsyncChannel, PeerError
from computemesh.protocol.scheduler import (
    NodesDelta,
    NodesSnapshot,
    NodeState,
    SchedulerLog,
    SchedulerRequest,
    SchedulerStarted,
    SchedulerToDriver,
    WorkerUpdate,
)
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import (
    Role,
    certificate_digest,
    certificate_pem,
    create_ca,
    create_csr,
    generate_key,
    key_pem,
    sign,
)
from computemesh.security.credentials import Identity, save_identity
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import node

NOW = datetime.datetime.now(datetime.UTC)


def create_identities(directory):
    """Create a CA and return scheduler, node and user identities by role."""
    authority = create_ca(NOW)
    identities = {}
    for role, name in ((Role.SCHEDULER, "scheduler"), (Role.NODE, "desk"), (Role.USER, "ann")):
        key = generate_key()
        certificate = sign(
            authority, create_csr(key, name), role, name, ["127.0.0.1"], NOW, datetime.timedelta(hours=1)
        )
        identities[role] = Identity(directory / role, role, name, "127.0.0.1:1")
        save_identity(identities[role], certificate_pem(authority[1]), certificate_pem(certificate), key_pem(key))
    return identities


class FakeDriver:
    """The driver's end of the scheduler connection."""

    def __init__(self):
        self.messages = []
        self.received = asyncio.Event()
        self.connected = asyncio.Event()
        self.writer = None
        self.read_task = None

    async def connect(self, path):
        self.read_task = asyncio.create_task(self.serve(*await asyncio.open_unix_connection(path)))

    def crash(self):
        """Abort the connection."""
        self.writer.transport.abort()

    async def serve(self, reader, writer):
        self.writer = writer
        self.connected.set()
        self.channel = AsyncChannel(reader, writer, SchedulerToDriver, "scheduler")
        await self.channel.serve(self.record)

    def record(self, message):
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


async def start_scheduler(tmp_path, identities, stderr):
    with bind_unix_socket(str(tmp_path / "link")) as link:
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "computemesh.scheduler_plugin.server", "--link-fd", str(link.fileno()),
            "--listen", "tls://127.0.0.1:0", "--identity", str(identities[Role.SCHEDULER].directory),
            pass_fds=[link.fileno()], stderr=stderr,
            env={**os.environ, "DASK_COMPUTEMESH__DRIVER__SCHEDULER_ORPHAN_TIMEOUT": "500 ms"},
        )  # fmt: skip


@contextlib.asynccontextmanager
async def running_scheduler(tmp_path):
    identities = create_identities(tmp_path)
    driver = FakeDriver()
    process = await start_scheduler(tmp_path, identities, asyncio.subprocess.DEVNULL)
    await driver.connect(tmp_path / "link")
    try:
        address = (await driver.wait_for(SchedulerStarted)).address
        valid = {
            certificate_digest(identity.certificate.read_bytes()): identity.name for identity in identities.values()
        }
        driver.send(AllowlistUpdate(valid=valid))
        yield identities, driver, process, address
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        driver.crash()
        await driver.read_task


async def test_serves_requests_until_orphaned(tmp_path):
    async with running_scheduler(tmp_path) as (identities, driver, process, address):
        assert address.startswith("tls://127.0.0.1:")
        driver.send(NodesSnapshot(nodes=(node("desk", pools=("day",)),)))
        node_security, user_security = (
            MeshSecurity(identities[Role.NODE], PeerVerifier(allowlist=None)),
            MeshSecurity(identities[Role.USER]),
        )
        async with (
            Worker(address, name="desk", nthreads=1, security=node_security, protocol="tls", host="127.0.0.1"),
            Client(address, security=user_security, asynchronous=True) as client,
        ):
            assert (await driver.wait_for(WorkerUpdate)).node == "desk"
            future = client.submit(sum, [1, 2])
            assert await future == 3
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
            assert await process.wait() == 0, "the scheduler exits if no driver reconnects"


async def test_certificate_is_required(tmp_path):
    async with running_scheduler(tmp_path) as (_, driver, process, address):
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
    async with (
        running_scheduler(tmp_path) as (identities, driver, _, address),
        Worker(
            address,
            name="desk",
            nthreads=1,
            security=MeshSecurity(identities[Role.NODE], PeerVerifier(allowlist=None)),
            protocol="tls",
            host="127.0.0.1",
        ) as desk,
    ):
        await driver.wait_for(WorkerUpdate)
        first = driver.messages.pop(0)
        driver.messages.clear()
        driver.crash()
        await driver.connect(tmp_path / "link")
        second = await driver.wait_for(SchedulerStarted)
        assert (second.address, second.started_at, second.orphaned) == (address, first.started_at, True)
        assert (await driver.wait_for(WorkerUpdate)).node == "desk", "workers are reported again"
        assert (await driver.request("tasks"))["states"] == {}
        assert "Waiting 0.5 s for a new driver" in (await driver.wait_for(SchedulerLog)).text
        await desk.close()
        assert await driver.wait_for(SchedulerLog, lambda line: "distributed.scheduler: Remove worker" in line.text)


async def test_exits_if_no_driver_connects(tmp_path):
    identities = create_identities(tmp_path)
    process = await start_scheduler(tmp_path, identities, asyncio.subprocess.PIPE)
    async with asyncio.timeout(30):
        _, stderr = await process.communicate()
    assert process.returncode == 1
    assert b"Cannot start the scheduler at tls://127.0.0.1:0" in stderr
    assert b"Traceback" not in stderr
