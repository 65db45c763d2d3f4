"""Every port of a real mesh accepts only certificates that the driver issued."""

import asyncio
import contextlib
import datetime
import http.client
import signal
import socket
from unittest import mock

import pytest
from cryptography import x509
from distributed import Client
from distributed.comm import CommClosedError, connect
from distributed.core import send_recv
from distributed.protocol.serialize import ToPickle

from computemesh.driver.auth.ca import open_authority
from computemesh.exceptions import AuthenticationError
from computemesh.net.address import parse_address
from computemesh.net.api_client import DriverClient, enroll
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, load_identity, save_identity
from computemesh.security.dask_tls import ClusterSecurity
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


def test_forged_certificates_refused(shared_cluster, tmp_path):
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


def test_sessions_cannot_be_resumed(shared_cluster):
    with shared_cluster.dask_client() as client:
        dask_context = client.security.get_connection_args("client")["ssl_context"]
        contexts = dict.fromkeys((client.scheduler.address, *client.nthreads()), dask_context)
        for address, context in {
            shared_cluster.address: shared_cluster.api.identity.client_context(()),
            **contexts,
        }.items():
            with context.wrap_socket(
                socket.create_connection(parse_address(address.removeprefix("tls://")))
            ) as channel:
                if address == shared_cluster.address:
                    channel.sendall(b"GET /v1/status HTTP/1.0\r\n\r\n")
                assert channel.recv(1)
                assert not channel.session.has_ticket


def test_revocation_ends_event_stream(shared_cluster):
    context = issue(shared_cluster, "user", "watcher").client_context(())
    with contextlib.closing(http.client.HTTPSConnection(shared_cluster.address, context=context, timeout=60)) as stream:
        stream.request("GET", "/v1/events?follow=1&count=0")
        response = stream.getresponse()
        assert response.status == 200
        shared_cluster.api.post("/v1/revoke", {"name": "watcher"})
        for line in response:
            assert b"certificates-revoked" not in line


@pytest.mark.e2e
def test_work_continues_without_driver(shared_cluster):
    with shared_cluster.dask_client() as connected:
        warm_up = [connected.submit(abs, -1, workers=[node], pure=False) for node in ("desk", "rack")]
        assert connected.gather(warm_up) == [1, 1]
        shared_cluster.stop("driver", signal.SIGKILL)
        try:
            with Client(connected.scheduler.address, security=connected.security) as client:
                first = client.submit(abs, -3, workers=["desk"])
                assert client.submit(pow, first, 2, workers=["rack"]).result(60) == 9
        finally:
            shared_cluster.start_driver()
            shared_cluster.wait_for_nodes("desk", "rack")


@pytest.mark.e2e
async def test_revoked_node_leaves_clusters(shared_cluster, tmp_path):
    shared_cluster.start_nodes("stolen")
    with shared_cluster.dask_client(set_as_default=False) as client:
        files = await asyncio.to_thread(client.run, read_credentials, workers=[shared_cluster.worker_address("stolen")])
        for name, content in next(iter(files.values())).items():
            (tmp_path / name).write_bytes(content)
        arguments = ClusterSecurity(tmp_path).get_connection_args("worker")
        addresses = [client.scheduler.address, shared_cluster.worker_address("desk")]
        comms = [await connect(address, **arguments) for address in addresses]
        shared_cluster.api.post("/v1/revoke", {"name": "stolen"})
        exploit = Exploit(shared_cluster.shared / "unpickled")
        for address, comm in zip(addresses, comms, strict=True):
            with pytest.raises(CommClosedError):
                await comm.read()
            with contextlib.suppress(CommClosedError):
                late = await connect(address, **arguments, handshake_overrides={"extra": ToPickle(exploit)})
                with pytest.raises(CommClosedError):
                    await send_recv(late, op="identity")
        assert not exploit.path.exists()
    shared_cluster.processes.pop("stolen").wait(60)


def read_credentials(dask_worker):
    return {file.name: file.read_bytes() for file in dask_worker.security.directory.iterdir()}
