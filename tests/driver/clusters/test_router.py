"""Routing of TLS connections to schedulers by server name."""

import asyncio
import contextlib
import socket
import ssl
import sys
from unittest.mock import Mock

import pytest
from tornado.netutil import bind_unix_socket

from computemesh.driver.clusters import router_process
from computemesh.driver.clusters.router import get_connections_socket, parse_server_name, serve


def client_hello(name):
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.check_hostname = False
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


def test_parse_server_name():
    assert parse_server_name(client_hello("alice-1")) == "alice-1"
    assert parse_server_name(client_hello("alice-1")[:-1]) is None
    assert parse_server_name(client_hello(None)) == ""
    assert parse_server_name(b"GET / HTTP/1.1\r\n\r\n") == ""


@pytest.fixture
async def address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # keeps the socket paths short
    with socket.create_server(("127.0.0.1", 0)) as listener:
        router = asyncio.create_task(serve(listener, tmp_path.relative_to(tmp_path)))
        yield listener.getsockname()
        router.cancel()
        await asyncio.wait({router})


async def test_scheduler_gets_unread_socket(address, tmp_path):
    hello, loop = client_hello("alice-1"), asyncio.get_running_loop()
    with (
        bind_unix_socket(get_connections_socket(tmp_path, "alice-1").name) as scheduler,
        socket.create_connection(address),  # a silent client does not block others
        socket.create_connection(address) as client,
    ):
        client.sendall(hello[:50])
        loop.call_later(0.05, client.sendall, hello[50:])
        router, _ = await loop.sock_accept(scheduler)
        with router:
            router.setblocking(True)
            _, [fd], _, _ = socket.recv_fds(router, 1, 1)
        with socket.socket(fileno=fd) as connection:
            assert connection.getpeername() == client.getsockname()
            assert connection.recv(65536) == hello


@pytest.mark.parametrize("name", ["bob-1", "sub/alice-1", None])
async def test_unknown_name_is_closed(address, tmp_path, name):
    (tmp_path / "sub").mkdir()
    with bind_unix_socket("sub/alice-1.connections"), socket.create_connection(address) as client:
        client.sendall(client_hello(name))
        client.setblocking(False)
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux limits the descriptors in transit.")
async def test_unread_connections_are_limited(address, tmp_path, monkeypatch):
    monkeypatch.setattr("computemesh.driver.clusters.router.MAX_UNREAD", 1)
    loop = asyncio.get_running_loop()
    with (
        bind_unix_socket(get_connections_socket(tmp_path, "alice-1").name) as scheduler,
        socket.create_connection(address) as first,
        socket.create_connection(address) as second,
    ):
        first.sendall(client_hello("alice-1"))
        with (await loop.sock_accept(scheduler))[0]:
            second.sendall(client_hello("alice-1"))
            second.setblocking(False)
            with contextlib.suppress(ConnectionResetError):
                assert await asyncio.wait_for(loop.sock_recv(second, 1), 30) == b""


async def test_failed_start_is_retried(tmp_path, monkeypatch):
    monkeypatch.setattr(router_process, "RESTART_DELAY", 0)
    # Only the cancellation in the second start may end the loop.
    monkeypatch.setattr("subprocess.Popen", Mock(side_effect=[OSError, asyncio.CancelledError]))
    with pytest.raises(asyncio.CancelledError):
        await router_process.run_router([], tmp_path, tmp_path / "router")
