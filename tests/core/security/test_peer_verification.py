"""Peer verification on real TLS connections, on the listening and on the connecting side."""

import contextlib
import os
import ssl
import time

import pytest
from distributed.comm import CommClosedError, connect, listen
from distributed.protocol.serialize import ToPickle
from tornado.iostream import IOStream

from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.testing import async_wait_for


class Exploit:
    """Creates a directory when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.makedirs, (str(self.path), 0o777, True)


def create_security(authority, directory, role, name, scheduler="tls://127.0.0.1:1", report=None):
    save_cluster_credentials(directory, authority.issue(role, name, scheduler))
    return ClusterSecurity(directory, report)


class Pair:
    """A scheduler and a node of one cluster."""

    def __init__(self, directory, incoming):
        authority, self.refusals = ClusterAuthority.create("alice-1"), []
        self.security = create_security(
            authority, directory / "own", Role.SCHEDULER, "alice-1", report=lambda *args: self.refusals.append(args)
        )
        self.node = create_security(authority, directory / "node", Role.NODE, "desk")
        self.exploit = Exploit(directory / "unpickled")
        self.incoming = incoming
        self.own = self.other = None

    async def open(self, **handshake):
        """Connect both ends. `own` stays None if the node is refused."""

        async def accept(comm):
            setattr(self, "own" if self.incoming else "other", comm)

        server, client = (self.security, self.node) if self.incoming else (self.node, self.security)
        async with listen("tls://127.0.0.1", accept, **server.get_listen_args("worker")) as listener:
            address, arguments = listener.contact_address, client.get_connection_args("worker")
            with contextlib.suppress(CommClosedError):
                if self.incoming:
                    self.other = await connect(address, **arguments, handshake_overrides=handshake)
                else:
                    on_connection = listener.on_connection
                    listener.on_connection = lambda comm: on_connection(comm, handshake)
                    self.own = await connect(address, **arguments)
            await async_wait_for(lambda: self.refusals or (self.own and self.other))


@pytest.fixture(params=[True, False], ids=["incoming", "outgoing"])
async def pair(request, tmp_path):
    pair = Pair(tmp_path, request.param)
    yield pair
    for comm in filter(None, (pair.own, pair.other)):
        comm.abort()


async def test_member_may_send_pickles(pair):
    await pair.open(extra=ToPickle(pair.exploit))
    assert pair.exploit.path.exists()


async def test_revoked_refused_before_read(pair):
    pair.security.verifier.revoke({"desk": time.time()})
    await pair.open(extra=ToPickle(pair.exploit))
    assert pair.own is None
    assert not pair.exploit.path.exists()
    assert pair.refusals == [("certificate-rejected", "desk", "it was revoked")]


async def test_rejoined_node_accepted(pair):
    pair.security.verifier.revoke({"desk": time.time() - 60, "rack": time.time()})
    await pair.open()
    assert not pair.own.closed()


async def test_revocation_closes_connection(pair):
    await pair.open()
    pair.security.verifier.revoke({"desk": time.time()})
    assert pair.own.closed()


@pytest.mark.parametrize("scheme", ["tcp", "ws", "wss"])
async def test_other_transports_refused(tmp_path, scheme):
    arguments = Pair(tmp_path, incoming=False).security.get_connection_args("scheduler")
    with pytest.raises((RuntimeError, CommClosedError), match=r"encryption required|tls:// addresses only"):
        await connect(f"{scheme}://127.0.0.1:1", timeout=1, **arguments)


async def test_node_cannot_impersonate_scheduler(tmp_path):
    authority = ClusterAuthority.create("alice-1")
    node = create_security(authority, tmp_path / "node", Role.NODE, "desk")
    async with listen("tls://127.0.0.1", lambda comm: comm.close(), **node.get_listen_args("worker")) as listener:
        client = create_security(authority, tmp_path / "user", Role.USER, "alice", listener.contact_address)
        with pytest.raises(CommClosedError, match="cannot act as the scheduler"):
            await connect(listener.contact_address, **client.get_connection_args("client"))


async def test_other_cluster_is_not_trusted(tmp_path):
    alice = create_security(ClusterAuthority.create("alice-1"), tmp_path / "alice", Role.USER, "alice")
    bob = create_security(ClusterAuthority.create("bob-1"), tmp_path / "bob", Role.SCHEDULER, "bob-1")
    async with listen("tls://127.0.0.1", lambda comm: comm.close(), **bob.get_listen_args("scheduler")) as listener:
        with pytest.raises((CommClosedError, ssl.SSLError)):
            await connect(listener.contact_address, **alice.get_connection_args("client"))


async def test_close_before_handshake_is_retried(tmp_path, monkeypatch):
    pair, start_tls = Pair(tmp_path, incoming=True), IOStream.start_tls

    def close_first(stream, *args, **kwargs):
        monkeypatch.undo()
        stream.close()
        return start_tls(stream, *args, **kwargs)

    monkeypatch.setattr(IOStream, "start_tls", close_first)
    await pair.open()
    assert IOStream.start_tls is start_tls
    assert not pair.other.closed()
    for comm in (pair.own, pair.other):
        comm.abort()
