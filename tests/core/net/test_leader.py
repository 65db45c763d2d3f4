"""Clients and agents follow the leader. The drivers here are small HTTPS servers with real certificates."""

import asyncio
import datetime
import hashlib
import io
import json
import random

import pytest
from tornado import httpserver, netutil, web, websocket

from computemesh.driver.auth.ca import ensure_identity, open_authority
from computemesh.exceptions import DriverUnreachableError, NoLeaderError, OutcomeUnknownError
from computemesh.models.drivers import DRIVERS_HEADER, LEADER_HEADER, NO_LEADER
from computemesh.models.node import NodeInfo
from computemesh.net import leader
from computemesh.net.api_client import DriverClient, enroll
from computemesh.net.job_client import JobClient
from computemesh.net.transfer import download_file, upload_file
from computemesh.node_agent.connection import client as agent_client
from computemesh.node_agent.connection import reconnect
from computemesh.protocol.agent import DriversUpdate, Heartbeat, HeartbeatAck, Hello, Welcome
from computemesh.protocol.codec import encode
from computemesh.security.certificates import Role
from computemesh.security.credentials import encode_credentials, find_identity, load_identity
from computemesh.testing.waiting import async_wait_for

CONTENT = b"x" * 600_000


class Handler(web.RequestHandler):
    def initialize(self, driver):
        self.driver, self.mesh = driver, driver.mesh

    async def prepare(self):
        if self.driver.stopped:
            await asyncio.Future()
        if self.mesh.leader is not self.driver:
            self.set_status(503)
            self.set_header(LEADER_HEADER, self.mesh.leader.address if self.mesh.leader else NO_LEADER)
            self.finish({"error": "The database is down."})
            self.mesh.on_refusal()
        self.set_header(DRIVERS_HEADER, ",".join(self.mesh.addresses))


class ApiHandler(Handler):
    async def get(self, path):
        if path != "status":
            self.mesh.requests.append((self.driver.address, self.request.body))
            if failure := self.mesh.failures.pop(path, None):
                if path == "file" and self.request.method == "GET":
                    self.set_header("content-length", len(CONTENT))
                    self.write(CONTENT[:400_000])
                    await self.flush()
                self.driver.stopped, self.mesh.leader = True, self.mesh.drivers[1]
                if failure == "kill":
                    self.request.connection.stream.close()
                await asyncio.Future()
        replies = {"file": CONTENT, "enroll": {"role": "user", "name": "ada", "certificate": ""}}
        self.finish(replies.get(path, {"name": self.driver.address}))

    post = put = get


class AgentHandler(Handler, websocket.WebSocketHandler):
    def open(self):
        self.mesh.agents.append(self)
        self.write_message(encode(Welcome(heartbeat_interval=0.05)))
        self.write_message(encode(DriversUpdate(addresses=self.mesh.addresses)))

    def on_message(self, text):
        if "sequence" in (message := json.loads(text)) and not self.driver.stopped:
            self.write_message(encode(HeartbeatAck(sequence=message["sequence"])))


class FakeDriver:
    def __init__(self, mesh, identity):
        self.mesh, self.stopped = mesh, False
        (listener,) = netutil.bind_sockets(0, "127.0.0.1")
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        routes = [("/v1/agent", AgentHandler, {"driver": self}), ("/v1/(.*)", ApiHandler, {"driver": self})]
        self.server = httpserver.HTTPServer(web.Application(routes), ssl_options=identity.server_context(optional=True))
        self.server.add_socket(listener)


class FakeMesh:
    def __init__(self, directory):
        self.directory, self.authority = directory, open_authority(directory, datetime.datetime.now(datetime.UTC))
        identity = self.create_identity(Role.DRIVER, "")
        self.drivers = [FakeDriver(self, identity) for _ in range(3)]
        self.addresses = tuple(sorted(driver.address for driver in self.drivers))
        self.leader = self.drivers[0]
        self.requests, self.failures, self.agents, self.on_refusal = [], {}, [], lambda: None

    def create_identity(self, role, address):
        now = datetime.datetime.now(datetime.UTC)
        return ensure_identity(self.authority, self.directory / role, role, str(role), address, (), now)[0]

    async def connect(self, timeout=10.0):
        """Return a client that has learned the drivers."""
        client = DriverClient(self.create_identity(Role.ADMIN, self.drivers[0].address), timeout)
        await asyncio.to_thread(client.get, "/v1/status")
        return client


@pytest.fixture
async def mesh(tmp_path, monkeypatch):
    for name, seconds in {"STALL_TIME": 0.1, "CLIENT_INTERVAL": 0.02, "NODE_INTERVAL": 0.02}.items():
        monkeypatch.setattr(leader, name, seconds)
    mesh = FakeMesh(tmp_path)
    yield mesh
    for driver in mesh.drivers:
        driver.server.stop()
        await driver.server.close_all_connections()
    for agent in mesh.agents:
        agent.close()


async def test_follower_address(mesh):
    identity = mesh.create_identity(Role.ADMIN, mesh.drivers[2].address)
    assert await asyncio.to_thread(DriverClient(identity).post, "/v1/write") == {"name": mesh.leader.address}
    saved = load_identity(identity.directory)
    assert (saved.drivers, saved.leader) == (mesh.addresses, mesh.leader.address)


async def test_enroll_at_follower(mesh, tmp_path):
    await asyncio.to_thread(enroll, mesh.drivers[1].address, mesh.authority.pin, "token", tmp_path / "new")
    assert load_identity(tmp_path / "new").drivers == mesh.addresses
    assert len(mesh.requests) == 1


async def test_exported_credentials(mesh, monkeypatch):
    identity = (await mesh.connect()).identity
    secret = encode_credentials(identity, identity.certificate.read_bytes(), identity.key.read_bytes())
    monkeypatch.setenv("COMPUTEMESH_CREDENTIALS", secret)
    mesh.leader.server.stop()
    mesh.leader = mesh.drivers[2]
    assert await asyncio.to_thread(DriverClient(find_identity()).post, "/v1/write") == {"name": mesh.leader.address}


async def test_waits_for_election(mesh):
    client, refusals = await mesh.connect(), iter([None] * 6)
    mesh.leader, mesh.on_refusal = None, lambda: setattr(mesh, "leader", next(refusals, mesh.drivers[2]))
    assert await asyncio.to_thread(client.post, "/v1/write") == {"name": mesh.drivers[2].address}


async def test_no_leader_explained(mesh):
    client = await mesh.connect()
    mesh.leader = None
    with pytest.raises(NoLeaderError, match="The database is down"):
        await asyncio.to_thread(DriverClient(client.identity, timeout=0.5).post, "/v1/write")


async def test_all_drivers_down(mesh):
    client = await mesh.connect()
    for driver in mesh.drivers:
        driver.server.stop()
    with pytest.raises(DriverUnreachableError, match=r"Connection refused.*cannot be reached either") as error:
        await asyncio.to_thread(client.post, "/v1/write")
    assert error.type is DriverUnreachableError


async def test_impostor_is_skipped(mesh, tmp_path):
    client, other = await mesh.connect(), FakeMesh(tmp_path / "other")
    mesh.leader = other.leader  # The followers name a driver of another mesh.
    with pytest.raises(NoLeaderError):
        await asyncio.to_thread(DriverClient(client.identity, timeout=0.5).post, "/v1/write")
    assert other.requests == []
    assert load_identity(client.identity.directory).leader == ""
    for driver in other.drivers:
        driver.server.stop()


@pytest.mark.parametrize("failure", ["kill", "stop"])
async def test_read_is_repeated(mesh, failure):
    client = await mesh.connect(timeout=600)
    mesh.failures["poll"] = failure
    assert await asyncio.to_thread(client.get, "/v1/poll") == {"name": mesh.drivers[1].address}


@pytest.mark.parametrize("failure", ["kill", "stop"])
async def test_write_is_not_repeated(mesh, failure):
    client = await mesh.connect(timeout=600)
    mesh.failures["write"] = failure
    with pytest.raises(OutcomeUnknownError, match="outcome of the request is unknown"):
        await asyncio.to_thread(client.post, "/v1/write")
    assert len(mesh.requests) == 1


async def test_grant_is_repeated_with_its_key(mesh):
    client = JobClient(await mesh.connect())
    mesh.failures["credits/grants"] = "kill"
    await asyncio.to_thread(client.grant_credits, "ada", 5)
    (_, first), (_, second) = mesh.requests
    assert first == second
    assert json.loads(first)["idempotency_key"]


async def test_download_restarts(mesh, tmp_path):
    identity, parts = (await mesh.connect()).identity, []
    mesh.failures["file"] = "stop"
    digest = hashlib.sha256(CONTENT).hexdigest()
    await asyncio.to_thread(download_file, identity, "/v1/file", digest, tmp_path / "file", parts.append)
    assert (tmp_path / "file").read_bytes() == CONTENT
    assert sum(parts) == len(CONTENT)


async def test_upload_restarts(mesh):
    identity = (await mesh.connect()).identity
    mesh.failures["file"] = "kill"
    await asyncio.to_thread(upload_file, identity, "/v1/file", io.BytesIO(CONTENT), len(CONTENT))
    assert mesh.requests[-1] == (mesh.drivers[1].address, CONTENT)


@pytest.mark.parametrize("failure", ["kill", "stop", "lease"])
async def test_agent_follows(mesh, failure, monkeypatch):
    monkeypatch.setattr(reconnect, "FAILOVER_SPREAD", 0.02)
    monkeypatch.setattr(agent_client, "STALL_TIME", 0.1)
    monkeypatch.setattr(agent_client, "MAX_MISSED_ACKS", 10**6)
    identity = mesh.create_identity(Role.ADMIN, mesh.drivers[2].address)
    connection = agent_client.DriverWebSocket(
        identity,
        Hello(version=1, incarnation=1, info=NodeInfo("desk")),
        lambda number: Heartbeat(sequence=number),
        lambda _: reconnector.mark_connected(),
        lambda _: None,
    )
    reconnector = reconnect.Reconnector(identity, connection, lambda: None, random.Random(0))
    task = asyncio.create_task(reconnector.run())
    try:
        await async_wait_for(lambda: reconnector.connected)
        old, mesh.leader = mesh.agents[0], mesh.drivers[1]
        if failure == "lease":
            old.write_message(encode(DriversUpdate(addresses=mesh.addresses, lease_expired=True)))
        elif failure == "kill":
            old.close()
        old.driver.stopped = failure != "lease"
        await async_wait_for(lambda: mesh.agents[-1].driver is mesh.leader)
    finally:
        task.cancel()
