"""The driver's scheduler process: TLS, the guard and the plugin in it, alive while it has a driver or may get one."""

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


def identities(folder):
    """Return a new mesh's identities: scheduler, node and user."""
    authority = create_ca(NOW)
    made = {}
    for role, name in ((Role.SCHEDULER, "scheduler"), (Role.NODE, "desk"), (Role.USER, "ann")):
        key = generate_key()
        certificate = sign(
            authority, create_csr(key, name), role, name, ["127.0.0.1"], NOW, datetime.timedelta(hours=1)
        )
        made[role] = Identity(folder / role, role, name, "127.0.0.1:1")
        save_identity(made[role], certificate_pem(authority[1]), certificate_pem(certificate), key_pem(key))
    return made


class Driver:
    """The other end of the link."""

    def __init__(self):
        self.heard = []
        self.news = asyncio.Event()
        self.connected = asyncio.Event()
        self.writer = None
        self.reading = None

    async def connect(self, path):
        self.reading = asyncio.create_task(self.converse(*await asyncio.open_unix_connection(path)))

    def die(self):
        """Leave without a word, and let no other come."""
        self.writer.transport.abort()

    async def converse(self, reader, writer):
        self.writer = writer
        self.connected.set()
        self.channel = AsyncChannel(reader, writer, SchedulerToDriver, "scheduler")
        await self.channel.serve(self.record)

    def record(self, message):
        self.heard.append(message)
        self.news.set()

    def say(self, *messages):
        for message in messages:
            self.channel.notify(message)

    async def hear(self, kind, condition=lambda message: True):
        async with asyncio.timeout(30):
            while True:
                for message in self.heard:
                    if isinstance(message, kind) and condition(message):
                        return message
                self.news.clear()
                await self.news.wait()

    async def ask(self, what, argument=""):
        return await self.channel.request(SchedulerRequest(method=what, argument=argument), dict, DEFAULT_TIMEOUT)


async def start_child(tmp_path, who, stderr):
    with bind_unix_socket(str(tmp_path / "link")) as link:
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "computemesh.scheduler_plugin.server", "--link-fd", str(link.fileno()),
            "--listen", "tls://127.0.0.1:0", "--identity", str(who[Role.SCHEDULER].directory),
            pass_fds=[link.fileno()], stderr=stderr, env={**os.environ, "DASK_COMPUTEMESH__DRIVER__SCHEDULER_ORPHAN_TIMEOUT": "500 ms"},
        )  # fmt: skip


@contextlib.asynccontextmanager
async def running_child(tmp_path):
    who = identities(tmp_path)
    driver = Driver()
    process = await start_child(tmp_path, who, asyncio.subprocess.DEVNULL)
    await driver.connect(tmp_path / "link")
    try:
        address = (await driver.hear(SchedulerStarted)).address
        valid = {certificate_digest(each.certificate.read_bytes()): each.name for each in who.values()}
        driver.say(AllowlistUpdate(valid=valid))
        yield who, driver, process, address
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        driver.die()
        await driver.reading


async def test_the_child_serves_answers_and_ends_with_its_link(tmp_path):
    async with running_child(tmp_path) as (who, driver, process, address):
        assert address.startswith("tls://127.0.0.1:")
        driver.say(NodesSnapshot(nodes=(node("desk", pools=("day",)),)))
        node_security, user_security = (
            MeshSecurity(who[Role.NODE], PeerVerifier(allowlist=None)),
            MeshSecurity(who[Role.USER]),
        )
        async with (
            Worker(address, name="desk", nthreads=1, security=node_security, protocol="tls", host="127.0.0.1"),
            Client(address, security=user_security, asynchronous=True) as client,
        ):
            assert (await driver.hear(WorkerUpdate)).node == "desk"
            future = client.submit(sum, [1, 2])
            assert await future == 3
            why = await driver.ask("why", future.key)
            assert why["chosen"]["node"] == "desk"
            assert (await driver.ask("tasks"))["states"] == {"memory": 1}
            told = (await driver.ask("metrics"))["text"]
            assert 'dask_scheduler_tasks{state="memory"} 1.0' in told.splitlines(), "as on Dask's own page"
            driver.say(NodesDelta(states={"desk": NodeState(cordoned=True)}))
            [desk] = (await driver.ask("nodes"))["nodes"]
            assert desk["unschedulable_reasons"] == ["is cordoned"]
            driver.say(NodesDelta(states={"desk": NodeState()}))
            with pytest.raises(PeerError, match="knows no question"):
                await driver.ask("weather")
            assert (await driver.ask("drain", "desk"))["left"] == 1
        assert (await driver.hear(WorkerUpdate, lambda seen: seen.removed)).node == "desk"
        driver.die()
        async with asyncio.timeout(20):
            assert await process.wait() == 0, "no other driver has come"


async def test_nobody_without_a_certificate_gets_in(tmp_path):
    async with running_child(tmp_path) as (_, driver, process, address):
        host, _, port = address.removeprefix("tls://").rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"\x00" * 64)
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
        writer.close()
        with pytest.raises(OSError):
            await Client(address.replace("tls", "tcp"), asynchronous=True, timeout="2s")
        assert (await driver.ask("tasks"))["states"] == {}
        assert process.returncode is None


async def test_the_next_driver_goes_on_with_the_scheduler_of_one_that_died(tmp_path):
    async with (
        running_child(tmp_path) as (who, driver, _, address),
        Worker(
            address,
            name="desk",
            nthreads=1,
            security=MeshSecurity(who[Role.NODE], PeerVerifier(allowlist=None)),
            protocol="tls",
            host="127.0.0.1",
        ) as desk,
    ):
        await driver.hear(WorkerUpdate)
        first = driver.heard.pop(0)
        driver.heard.clear()
        driver.die()
        await driver.connect(tmp_path / "link")
        again = await driver.hear(SchedulerStarted)
        assert (again.address, again.started_at, again.orphaned) == (address, first.started_at, True)
        assert (await driver.hear(WorkerUpdate)).node == "desk", "whom it has is said again"
        assert (await driver.ask("tasks"))["states"] == {}
        assert "waits 0.5 s for the next one" in (await driver.hear(SchedulerLog)).text
        await desk.close()
        assert await driver.hear(SchedulerLog, lambda line: "distributed.scheduler: Remove worker" in line.text)


async def test_without_a_driver_at_the_socket_it_says_so_and_ends(tmp_path):
    who = identities(tmp_path)
    process = await start_child(tmp_path, who, asyncio.subprocess.PIPE)
    async with asyncio.timeout(30):
        _, said = await process.communicate()
    assert process.returncode == 1
    assert b"cannot serve at tls://127.0.0.1:0" in said
    assert b"Traceback" not in said
