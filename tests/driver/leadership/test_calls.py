"""Calls between drivers, through the real router and TLS."""

import asyncio
import datetime
import socket
import ssl
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from computemesh.driver.auth.ca import ensure_identity, open_authority
from computemesh.driver.auth.secret import SECRET_FILE, open_secret
from computemesh.driver.clusters import router
from computemesh.driver.clusters.host import HostUnreachableError, SchedulerExit
from computemesh.driver.clusters.process import SchedulerSockets
from computemesh.driver.leadership.client import PeerClient, RemoteHost
from computemesh.driver.leadership.credentials import PeerCredentials
from computemesh.driver.leadership.server import PeerServer
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.exceptions import AuthenticationError
from computemesh.models.environment import EnvironmentSpec
from computemesh.security.certificates import Role


@pytest.fixture
async def follower(tmp_path):
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(tmp_path, now)
    secret = open_secret(tmp_path).key
    for name, role in ("driver", Role.DRIVER), ("admin", Role.ADMIN), ("thief", Role.DRIVER):
        ensure_identity(authority, tmp_path / name, role, role, "a:1", (), now)
        (tmp_path / name / SECRET_FILE).write_bytes(bytes(32) if name == "thief" else secret)
    with tempfile.TemporaryDirectory() as name, socket.create_server(("127.0.0.1", 0)) as listener:
        sockets, terms = Path(name), []
        host = AsyncMock(sockets=sockets, get_sockets=lambda cluster: SchedulerSockets(sockets, cluster))
        server = PeerServer(host, PeerCredentials(tmp_path / "driver"), Mock())

        def connect(term, name="driver"):
            peers = PeerClient(PeerCredentials(tmp_path / name), terms.append)
            return RemoteHost(peers, f"127.0.0.1:{listener.getsockname()[1]}", term, sockets / str(term))

        routing = asyncio.create_task(router.serve(listener, sockets))
        async with server.listen():
            yield SimpleNamespace(host=host, connect=connect, terms=terms, address=listener.getsockname())
        routing.cancel()
        await asyncio.wait({routing})


@pytest.mark.parametrize("caller", ["admin", "thief"])
async def test_only_drivers_can_call(follower, caller, monkeypatch):
    authenticate = PeerCredentials.authenticate

    async def skip_own_check(credentials, reader, writer):
        with suppress(*[AuthenticationError] * (credentials.directory.name == caller)):
            await authenticate(credentials, reader, writer)

    monkeypatch.setattr(PeerCredentials, "authenticate", skip_own_check)
    with pytest.raises(HostUnreachableError):
        await follower.connect(1, caller).remove("alice-1", graceful=False)
    follower.host.remove.assert_not_called()


async def test_build_error_and_progress(follower):
    async def prepare(cluster, user, environment, on_progress):
        on_progress("resolving")
        raise EnvironmentBuildError("no such package")

    follower.host.prepare, lines = prepare, []
    with pytest.raises(EnvironmentBuildError, match="no such package"):
        await follower.connect(1).prepare("alice-1", "alice", EnvironmentSpec("3.11", ()), lines.append)
    assert lines == ["resolving"]


async def test_new_term_replaces_link(follower):
    exited, links = asyncio.Event(), asyncio.Queue()

    async def run(cluster, on_running, on_log):
        on_running()
        await exited.wait()
        return SchedulerExit("signal 9")

    async def attach(term):
        host, running = follower.connect(term), asyncio.Event()
        call = asyncio.create_task(host.run("alice-1", running.set, print))
        await running.wait()
        _, writer = await asyncio.open_unix_connection(host.get_sockets("alice-1").link)
        writer.write(b"%d\n" % term)
        link = await links.get()
        assert await link[0].readline() == b"%d\n" % term
        return call, link, writer

    follower.host.run = run
    path = follower.host.get_sockets("alice-1").link
    async with await asyncio.start_unix_server(lambda *link: links.put_nowait(link), path):
        (old, old_link, old_writer), (new, new_link, new_writer) = await attach(1), await attach(2)
        assert await old_link[0].read() == b""
        with pytest.raises(HostUnreachableError):
            await old
        with pytest.raises(HostUnreachableError, match="Term 1 has ended"):
            await follower.connect(1).remove("alice-1", graceful=True)
        exited.set()
        assert await new == SchedulerExit("signal 9")
        for writer in old_link[1], new_link[1], old_writer, new_writer:
            writer.close()
    follower.host.remove.assert_not_called()
    assert follower.terms == [2]


async def test_idle_handshakes_are_limited(follower, monkeypatch):
    monkeypatch.setattr("computemesh.driver.leadership.server.MAX_HANDSHAKES", 2)
    monkeypatch.setattr("computemesh.driver.leadership.server.SILENCE_TIMEOUT", None)
    streams = []
    for _ in range(3):
        context, hello = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
        with suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="driver").do_handshake()
        reader, writer = await asyncio.open_connection(*follower.address)
        writer.write(hello.read())
        assert await reader.read(1)
        streams.append((reader, writer))
    await asyncio.wait_for(streams[0][0].read(), 30)  # The server closes the oldest connection.
    await follower.connect(1).remove("alice-1", graceful=False)
    follower.host.remove.assert_called_once()
    for _, writer in streams:
        writer.close()


async def test_failed_link_makes_host_unreachable(follower, monkeypatch):
    async def run(cluster, on_running, on_log):
        on_running()
        await asyncio.Event().wait()

    follower.host.run, host, running = run, follower.connect(1), asyncio.Event()
    call = asyncio.create_task(host.run("alice-1", running.set, print))
    await running.wait()
    monkeypatch.setattr("computemesh.driver.leadership.client.EXIT_REPORT_TIME", 0)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(side_effect=TimeoutError))
    _, writer = await asyncio.open_unix_connection(host.get_sockets("alice-1").link)
    with pytest.raises(HostUnreachableError, match="link"):
        await asyncio.wait_for(call, 30)
    writer.close()
