"""Peer verification on real TLS connections, on the listening and on the connecting side."""

import asyncio
import contextlib
import os
import pickle

import pytest
from cryptography import x509
from distributed.comm import CommClosedError, connect, listen
from distributed.core import send_recv
from distributed.protocol.serialize import ToPickle, to_serialize

from computemesh.exceptions import ConfigurationError
from computemesh.security import peer_verification
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import Role
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import Authority


class Exploit:
    """Creates a directory when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.makedirs, (str(self.path), 0o777, True)


class Pair:
    """A verifying end and a node that uses Dask's own transport."""

    def __init__(self, directory, incoming):
        authority = Authority()
        self.identity = authority.identity(directory / "own", Role.SCHEDULER, "scheduler", "")
        self.node = authority.identity(directory / "node", Role.NODE, "desk", "")
        self.serial = x509.load_pem_x509_certificate(self.node.certificate.read_bytes()).serial_number
        self.listed = AllowlistUpdate(valid=authority.issued)
        self.refusals = []
        self.verifier = PeerVerifier(Allowlist(), lambda *refusal: self.refusals.append(refusal))
        self.verifier.update(self.listed)
        self.exploit = Exploit(directory / "unpickled")
        self.incoming = incoming
        self.own = self.other = None

    async def open(self, **handshake):
        """Connect both ends. `own` stays None if the node is refused."""
        security = MeshSecurity(self.identity, self.verifier)

        async def accept(comm):
            setattr(self, "own" if self.incoming else "other", comm)

        arguments = (
            security.get_listen_args("scheduler") if self.incoming else {"ssl_context": self.node.server_context()}
        )
        async with listen("tls://127.0.0.1", accept, **arguments) as listener:
            address = listener.contact_address
            with contextlib.suppress(CommClosedError):
                if self.incoming:
                    self.other = await connect(
                        address, ssl_context=self.node.client_context(()), handshake_overrides=handshake
                    )
                else:
                    on_connection = listener.on_connection
                    listener.on_connection = lambda comm: on_connection(comm, handshake)
                    self.own = await connect(address, **security.get_connection_args("scheduler"))
            await async_wait_for(lambda: self.refusals or (self.own and self.other))


@pytest.fixture(params=[True, False], ids=["incoming", "outgoing"])
async def pair(request, tmp_path):
    pair = Pair(tmp_path, request.param)
    yield pair
    for comm in filter(None, (pair.own, pair.other)):
        comm.abort()


@pytest.mark.parametrize("wrap", [ToPickle, to_serialize])
async def test_handshake_not_unpickled(pair, wrap):
    await pair.open(extra=wrap(pair.exploit))
    assert not pair.exploit.path.exists()


@pytest.mark.parametrize("wrap", [ToPickle, to_serialize])
@pytest.mark.parametrize("trusted", [True, False])
async def test_unpickling_depends_on_role(pair, wrap, trusted):
    pair.verifier.unpickle_from = {Role.NODE if trusted else Role.USER}
    await pair.open()
    await pair.other.write({"data": wrap(pair.exploit)})
    with contextlib.suppress(ConnectionAbortedError):
        await pair.own.read()
    assert pair.exploit.path.exists() == trusted


async def test_error_reply_not_unpickled(pair):
    pair.verifier.unpickle_from = {Role.USER}
    await pair.open()
    await pair.other.write(
        {"status": "uncaught-error", "exception": pickle.dumps(pair.exploit), "exception_text": "broken"}
    )
    with pytest.raises(Exception, match="broken"):
        await send_recv(pair.own, op="ping")
    assert not pair.exploit.path.exists()


async def test_revoked_refused_before_read(pair):
    pair.verifier.update(AllowlistUpdate(revoked=(pair.serial,)))
    await pair.open(extra=ToPickle(pair.exploit))
    assert pair.own is None
    assert pair.refusals == [("certificate-rejected", "desk", "its certificate was revoked")]


async def test_unlisted_refused(pair, monkeypatch):
    monkeypatch.setattr(peer_verification, "UPDATE_TIMEOUT", 0)
    pair.verifier.update(AllowlistUpdate(valid={"another digest": "desk"}))
    await pair.open()
    assert pair.own is None


async def test_new_certificate_waits_for_update(pair):
    pair.verifier.update(AllowlistUpdate())
    opening = asyncio.create_task(pair.open())
    await async_wait_for(lambda: pair.other)
    assert pair.own is None
    pair.verifier.update(pair.listed)
    await opening
    assert not pair.own.closed()


async def test_revocation_closes_connection(pair):
    await pair.open()
    pair.verifier.update(AllowlistUpdate(valid={"replacement": "desk"}, revoked=(pair.serial,)))
    assert pair.own.closed()


async def test_connection_outlives_certificate_until_revoked(pair):
    await pair.open()
    pair.verifier.update(AllowlistUpdate(valid={"renewed": "desk"}))
    assert not pair.own.closed()
    pair.verifier.update(AllowlistUpdate())
    assert pair.own.closed()


@pytest.mark.parametrize("scheme", ["tcp", "ws", "wss"])
async def test_other_transports_refused(tmp_path, scheme):
    pair = Pair(tmp_path, incoming=False)
    arguments = MeshSecurity(pair.identity, pair.verifier).get_connection_args("scheduler")
    with pytest.raises((RuntimeError, CommClosedError), match=r"encryption required|tls:// addresses only"):
        await connect(f"{scheme}://127.0.0.1:1", timeout=1, **arguments)


async def test_no_node_accepted_without_verifier(tmp_path):
    pair = Pair(tmp_path, incoming=False)
    security = MeshSecurity(pair.identity)
    for arguments in (security.get_listen_args, security.get_connection_args):
        with pytest.raises(ConfigurationError, match="revoked nodes"):
            arguments("worker")
    async with listen("tls://127.0.0.1", lambda comm: comm.close(), ssl_context=pair.node.server_context()) as listener:
        with pytest.raises(CommClosedError):
            await connect(listener.contact_address, **security.get_connection_args("client"))
