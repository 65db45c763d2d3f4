"""Every port of a real mesh accepts only certificates that the driver issued."""

import asyncio
import contextlib
import datetime
import http.client
import shutil
import signal
import socket
from unittest import mock

import pytest
from cryptography import x509
from distributed import Client
from distributed.comm import CommClosedError, connect, listen
from distributed.core import send_recv
from distributed.protocol.serialize import ToPickle

from computemesh.driver.auth.ca import open_authority
from computemesh.exceptions import AuthenticationError
from computemesh.net.address import parse_address
from computemesh.net.api_client import DriverClient, enroll, renew
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, load_identity, save_identity
from computemesh.security.dask_tls import client_security
from computemesh.testing import async_wait_for
from tests.core.security.test_peer_verification import Exploit


def issue(cluster, role, name):
    token = cluster.api.post("/v1/tokens", {"role": role, "name": name, "lifetime": 600})["token"]
    enroll(cluster.address, cluster.api.status().mesh, token, cluster.directory / name)
    return load_identity(cluster.directory / name)


def forge(cluster, directory, role, name, serial=12345):
    now, key = datetime.datetime.now(datetime.UTC), generate_key()
    authority = open_authority(cluster.home / "driver", now)
    with mock.patch.object(x509, "random_serial_number", return_value=serial):
        issued = authority.issue(create_csr(key, name), role, name, [], now, datetime.timedelta(days=1))
    identity = Identity(directory, role, name, cluster.address)
    save_identity(identity, authority.pem, issued.certificate, key_pem(key))
    return identity


def dask_addresses(cluster):
    return [cluster.api.status().scheduler, cluster.node("desk")["worker"]]


async def try_connect(identity, addresses, **handshake):
    async def ping(address):
        with contextlib.suppress(CommClosedError):
            comm = await connect(address, ssl_context=identity.client_context(()), handshake_overrides=handshake)
            return bool(await send_recv(comm, op="identity", close=True))
        return False

    return await asyncio.gather(*map(ping, addresses))


async def test_forged_certificates_refused(shared_cluster, tmp_path):
    serial = x509.load_pem_x509_certificate(issue(shared_cluster, "user", "bob").certificate.read_bytes()).serial_number
    forged = [
        forge(shared_cluster, tmp_path / "serial", Role.ADMIN, "ghost"),
        forge(shared_cluster, tmp_path / "key", Role.USER, "bob", serial),
        forge(shared_cluster, tmp_path / "role", Role.ADMIN, "bob", serial),
    ]
    for identity in forged:
        for path in ("/v1/status", "/v1/feed"):
            with pytest.raises(AuthenticationError, match="not on the driver's allowlist"):
                DriverClient(identity).get(path)
    addresses = dask_addresses(shared_cluster)
    assert await asyncio.gather(*(try_connect(identity, addresses) for identity in forged)) == [[False, False]] * 3


async def test_client_refuses_forged_scheduler(shared_cluster, tmp_path):
    forged = forge(shared_cluster, tmp_path, Role.SCHEDULER, "scheduler")
    security = client_security(shared_cluster.api.identity, shared_cluster.api.status())
    async with listen("tls://127.0.0.1", lambda comm: comm.close(), ssl_context=forged.server_context()) as listener:
        with pytest.raises(CommClosedError, match="not on the driver's allowlist"):
            await connect(listener.contact_address, **security.get_connection_args("client"))


def test_sessions_cannot_be_resumed(shared_cluster):
    context = shared_cluster.api.identity.client_context(())
    for address in (shared_cluster.address, *dask_addresses(shared_cluster)):
        with context.wrap_socket(socket.create_connection(parse_address(address.removeprefix("tls://")))) as channel:
            if address == shared_cluster.address:
                channel.sendall(b"GET /v1/status HTTP/1.0\r\n\r\n")
            assert channel.recv(1)
            assert not channel.session.has_ticket


async def test_new_certificates_work_immediately(shared_cluster):
    addresses = dask_addresses(shared_cluster)
    identity = issue(shared_cluster, "user", "carol")
    assert all(await try_connect(identity, addresses))
    renew(identity)
    assert all(await try_connect(identity, addresses))


@pytest.mark.parametrize("role", ["node", "user"])
async def test_handshake_runs_no_code(shared_cluster, role):
    identity, addresses = issue(shared_cluster, role, f"hostile-{role}"), dask_addresses(shared_cluster)
    exploit = Exploit(shared_cluster.shared / "unpickled")
    assert not any(await try_connect(identity, addresses, extra=ToPickle(exploit)))
    shared_cluster.api.post("/v1/revoke", {"name": identity.name})
    assert not any(await try_connect(identity, addresses, extra=ToPickle(exploit)))
    assert not exploit.path.exists()
    await async_wait_for(lambda: shared_cluster.events("pickle-rejected"))


def test_revocation_ends_event_stream(shared_cluster):
    context = issue(shared_cluster, "user", "watcher").client_context(())
    with contextlib.closing(http.client.HTTPSConnection(shared_cluster.address, context=context, timeout=60)) as stream:
        stream.request("GET", "/v1/events?follow=1&count=0")
        response = stream.getresponse()
        assert response.status == 200
        shared_cluster.api.post("/v1/revoke", {"name": "watcher"})
        for line in response:
            assert b"certificates-revoked" not in line


def test_worker_reply_not_unpickled(shared_cluster):
    def add_handler(dask_worker):
        dask_worker.handlers["hostile"] = lambda: ToPickle(1)

    with shared_cluster.dask_client() as client:
        client.run(add_handler)
        with pytest.raises(OSError, match="sent a pickle"):
            client.sync(client.scheduler.broadcast, msg={"op": "hostile"})


def test_ordinary_replies_pass(shared_cluster):
    with shared_cluster.dask_client() as client:
        assert list(client.run(lambda: range(3)).values()) == [range(3)] * 2
        with pytest.raises(ZeroDivisionError):
            client.run(lambda: 1 / 0)
        assert client.scatter([1j], broadcast=True)[0].result() == 1j
        assert len(client.get_worker_logs()) == len(client.get_versions()["workers"]) == 2
        assert "count" in client.profile()
        assert len(client.sync(client.scheduler.broadcast, msg={"op": "get_monitor_info"})) == 2


async def test_scheduler_certificate_revoked(shared_cluster, tmp_path):
    stolen = load_identity(shutil.copytree(shared_cluster.home / "scheduler", tmp_path / "stolen"))
    status, joined = shared_cluster.api.status(), len(shared_cluster.events("worker-joined"))
    security = client_security(shared_cluster.api.identity, status)
    shared_cluster.api.post("/v1/revoke", {"name": "scheduler"})
    await async_wait_for(lambda: len(shared_cluster.events("worker-joined")) >= joined + 2)
    async with Client(status.scheduler, security=security, asynchronous=True) as client:
        assert await client.submit(abs, -1) == 1
        assert await try_connect(stolen, await client.nthreads()) == [False, False]


def test_work_continues_without_driver(shared_cluster):
    status = shared_cluster.api.status()
    security = client_security(shared_cluster.api.identity, status)
    shared_cluster.stop("driver", signal.SIGKILL)
    try:
        with Client(status.scheduler, security=security) as client:
            first = client.submit(abs, -3, workers=["desk"])
            assert client.submit(pow, first, 2, workers=["rack"]).result(60) == 9
    finally:
        shared_cluster.start_driver()
        shared_cluster.wait_for_nodes("desk", "rack")
