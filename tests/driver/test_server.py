"""The limits that keep one client from stopping the driver's HTTPS server."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
from types import SimpleNamespace

import pytest
from tornado import netutil, web, websocket

from computemesh.driver.api import base, server
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.server import CONNECTION_SIZE, ApiServer
from computemesh.driver.auth.ca import open_authority
from computemesh.net.address import get_address_group
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, save_identity
from computemesh.testing.waiting import async_wait_for

MB = 2**20
SETTINGS = {"CLIENT_BUDGET": 4 * MB, "ANONYMOUS_BUDGET": 4 * MB, "IDLE_TIMEOUT": 3600, "BODY_TIMEOUT": 3600}
"""The timeouts are longer than that of a test, so that they cannot close a connection instead of a budget."""
GET = b"GET /0 HTTP/1.1\r\nHost: driver\r\n\r\n"
UPGRADE = (
    b"GET /socket HTTP/1.1\r\nHost: driver\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: a2V5\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def post(size, path="/0"):
    """Return the headers of a request with a body of `size` bytes."""
    return f"POST {path} HTTP/1.1\r\nHost: driver\r\nContent-Length: {size}\r\n\r\n".encode()


class Zeros(ApiHandler):
    async def get(self, size):
        self.handled.append(self.peer.name)
        if size == "blocked":
            await self.unblocked.wait()
        elif size == "locked":
            async with self.caller_lock:
                self.locked.append(self.peer.name)
                await self.unblocked.wait()
        else:
            self.finish(bytes(int(size)))

    post = get

    @operation()
    def put(self, _size: str, *, body: dict) -> None:
        pass


class Connection:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def status(self, request=b""):
        """Send `request`, and return the status of the next response."""
        self.writer.write(request)
        return int((await self.reader.readuntil(b"\r\n\r\n")).split()[1])

    async def read_until_closed(self):
        """Return the number of bytes that arrive until the server closes the connection."""
        size = 0
        with contextlib.suppress(OSError):
            while data := await self.reader.read(MB):
                size += len(data)
        return size


@pytest.fixture
async def api(tmp_path, monkeypatch, request):
    """A server with `SETTINGS`. A parameter overrides them."""
    for name, value in (SETTINGS | getattr(request, "param", {})).items():
        monkeypatch.setattr(server, name, value)
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(tmp_path / "ca", now)
    roles = {"driver": Role.DRIVER, "ada": Role.USER, "eve": Role.USER}
    identities = {name: Identity(tmp_path / name, role, name, "") for name, role in roles.items()}
    for name, identity in identities.items():
        key, lifetime = generate_key(), datetime.timedelta(days=1)
        signed = authority.issue(create_csr(key, name), identity.role, name, ["127.0.0.1"], now, lifetime)
        save_identity(identity, authority.pem, signed.certificate, key_pem(key))
    contexts = {name: identity.client_context((Role.DRIVER,)) for name, identity in identities.items()}
    services = {
        "auth": SimpleNamespace(authenticate=lambda peer: peer, check_change_rate=lambda peer: None),
        "handled": [],
        "locked": [],
        "unblocked": asyncio.Event(),
    }
    application = web.Application([("/socket", websocket.WebSocketHandler), (r"/(\w+)", Zeros, services)])
    https = ApiServer(application, identities["driver"].server_context(optional=True))
    (listener,) = netutil.bind_sockets(0, "127.0.0.1")
    https.add_sockets([listener])
    connections = []

    async def connect(name=None):
        """Connect as a user, or without starting TLS."""
        connections.append(Connection(*await asyncio.open_connection(*listener.getsockname(), ssl=contexts.get(name))))
        return connections[-1]

    yield SimpleNamespace(connect=connect, **services)
    services["unblocked"].set()
    for connection in connections:
        connection.writer.transport.abort()
    https.stop()
    await https.close_all_connections()


async def test_oldest_connection_is_closed(api, caplog):
    ada, connections = await api.connect("ada"), []
    assert await ada.status(GET) == 200
    for _ in range(4 * MB // CONNECTION_SIZE + 1):
        connections.append(await api.connect("eve"))
        assert await connections[-1].status(GET) == 200
    assert await connections[0].read_until_closed() == 0
    assert await connections[-1].status(GET) == await ada.status(GET) == 200
    assert "Closing connections of eve" in caplog.text


async def test_silent_connections_do_not_block_users(api):
    established = await api.connect("ada")
    assert await established.status(GET) == 200
    silent = [await api.connect() for _ in range(2 * 4 * MB // CONNECTION_SIZE)]
    assert await silent[0].read_until_closed() == 0
    assert await established.status(GET) == await (await api.connect("ada")).status(GET) == 200


async def test_incomplete_bodies_are_limited(api):
    ada, small, large = await api.connect("ada"), await api.connect("eve"), await api.connect("eve")
    ada.writer.write(post(3 * MB + 1) + bytes(3 * MB))
    small.writer.write(post(MB + 1) + bytes(MB))
    large.writer.write(post(4 * MB) + bytes(3 * MB))
    assert await large.read_until_closed() == 0
    assert await small.status(b"0") == await ada.status(b"0") == 200


async def test_finished_requests_are_released(api):
    connection = await api.connect("ada")
    for _ in range(3):
        assert await connection.status(post(3 * MB, f"/{MB // 2}") + bytes(3 * MB)) == 200
        await connection.reader.readexactly(MB // 2)


async def test_unread_response_is_limited(api):
    connection = await api.connect("eve")
    connection.writer.write(post(0, f"/{64 * MB}"))
    assert await connection.read_until_closed() < 64 * MB


async def test_incomplete_websocket_message_is_limited(api):
    connection = await api.connect("eve")
    assert await connection.status(UPGRADE) == 101
    connection.writer.write(b"\x82\xff" + (6 * MB).to_bytes(8) + bytes(5 * MB))  # RFC 6455, section 5.2
    assert await connection.read_until_closed() == 0


async def test_clients_take_turns(api):
    connections = [await api.connect(name) for name in ["eve"] * 20 + ["ada"]]
    for connection in connections:
        assert await connection.status(GET) == 200
    api.handled.clear()
    for connection in connections:
        connection.writer.write(GET)
    assert [await connection.status() for connection in connections] == [200] * 21
    assert api.handled.index("ada") <= 2


async def test_pipelining_closes_connection(api):
    connection = await api.connect("eve")
    connection.writer.write(GET * 100)
    await connection.read_until_closed()
    assert await (await api.connect("ada")).status(GET) == 200
    assert api.handled.count("eve") <= 3


@pytest.mark.parametrize("api", [{"IDLE_TIMEOUT": 0.01}], indirect=True)
async def test_silent_connection_times_out(api):
    assert await (await api.connect()).read_until_closed() == 0


@pytest.mark.parametrize("api", [{"BODY_TIMEOUT": 0.01}], indirect=True)
async def test_slow_body_times_out(api):
    connection = await api.connect("eve")
    connection.writer.write(post(1))
    assert await connection.read_until_closed() == 0


@pytest.mark.parametrize(
    "headers",
    [b"/0?" + b"a&" * 200 + b" HTTP/1.1\r\n", b"/0 HTTP/1.1\r\n" + b"a: b\r\n" * 200],
    ids=["query", "headers"],
)
async def test_header_fields_are_limited(api, headers):
    connection = await api.connect("eve")
    connection.writer.write(b"GET " + headers + b"Host: driver\r\n\r\n")
    assert await connection.read_until_closed() == 0


async def test_lock_is_per_caller(api):
    for name in ("eve", "eve", "ada"):
        (await api.connect(name)).writer.write(post(0, "/locked"))
    await async_wait_for(lambda: len(api.handled) == 3)
    assert sorted(api.locked) == ["ada", "eve"]
    api.unblocked.set()
    await async_wait_for(lambda: len(api.locked) == 3)


async def test_closed_connections_leave_queue():
    budget = server._Budget(MB)
    streams = [object() for _ in range(4)]
    for stream in streams:
        budget.charge("eve", stream, 1)
    client = budget.clients["eve"]
    assert [client.acquire_turn(stream) for stream in streams] == [True, False, False, False]
    for stream in streams[1:3]:
        budget.release("eve", stream)
    await asyncio.sleep(0)
    assert client.acquire_turn(streams[3])


async def test_abandoned_requests_are_limited(api, monkeypatch):
    monkeypatch.setattr(base, "MAX_PENDING_SIZE", MB + base.REQUEST_SIZE)
    abandoned = await api.connect("eve")
    abandoned.writer.write(post(MB, "/blocked") + bytes(MB))
    await async_wait_for(lambda: api.handled)
    abandoned.writer.transport.abort()
    assert await (await api.connect("eve")).status(GET) == 429
    assert await (await api.connect("ada")).status(GET) == 200
    api.unblocked.set()
    assert await (await api.connect("eve")).status(GET) == 200


@pytest.mark.parametrize(
    ("body", "status"),
    [(b"{}", 200), (b"[" * 100_000, 400), (b"[" + b"0," * 200_000 + b"0]", 413)],
    ids=["empty", "deep", "wide"],
)
async def test_json_size_is_limited(api, body, status):
    assert await (await api.connect("eve")).status(post(len(body)).replace(b"POST", b"PUT") + body) == status


@pytest.mark.parametrize(
    ("first", "second", "same"),
    [
        ("127.0.0.1", "127.9.9.9", True),
        ("127.0.0.1", "::1", True),
        ("fe80::1%eth0", "fe80::2%eth0", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("10.0.0.1", "10.0.0.2", False),
    ],
)
def test_address_groups(first, second, same):
    assert (get_address_group(first) == get_address_group(second)) is same
