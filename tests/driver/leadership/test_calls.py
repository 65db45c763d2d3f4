"""Calls between drivers, through the real router and TLS."""

import asyncio
import datetime
import socket
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from computemesh.driver.auth.ca import ensure_identity, open_authority
from computemesh.driver.clusters import router
from computemesh.driver.clusters.host import HostUnreachableError, SchedulerExit
from computemesh.driver.clusters.process import SchedulerSockets
from computemesh.driver.leadership.client import PeerClient, RemoteHost
from computemesh.driver.leadership.server import PeerCallbacks, PeerServer
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.models.environment import EnvironmentSpec
from computemesh.security.certificates import Role


@pytest.fixture
async def follower(tmp_path):
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(tmp_path, now)
    identities = {
        role: ensure_identity(authority, tmp_path / role, role, role, "a:1", (), now)[0]
        for role in (Role.DRIVER, Role.ADMIN)
    }
    with tempfile.TemporaryDirectory() as name, socket.create_server(("127.0.0.1", 0)) as listener:
        sockets, terms = Path(name), []
        host = AsyncMock(sockets=sockets, get_sockets=lambda cluster: SchedulerSockets(sockets, cluster))
        callbacks = PeerCallbacks(lambda: identities[Role.DRIVER].server_context([Role.DRIVER]), Mock(), Mock(), Mock())

        def connect(term, role=Role.DRIVER):
            peers = PeerClient(lambda: identities[role].client_context([Role.DRIVER]), terms.append)
            return RemoteHost(peers, f"127.0.0.1:{listener.getsockname()[1]}", term, sockets / str(term))

        routing = asyncio.create_task(router.serve(listener, sockets))
        async with PeerServer(host, callbacks).listen():
            yield SimpleNamespace(host=host, connect=connect, terms=terms)
        routing.cancel()
        await asyncio.wait({routing})


async def test_only_drivers_can_call(follower):
    with pytest.raises(HostUnreachableError):
        await follower.connect(1, Role.ADMIN).remove("alice-1", graceful=False)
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
