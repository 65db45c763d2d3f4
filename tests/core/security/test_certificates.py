"""Certificate issuance, role checks in the TLS handshake, and certificate reloading."""

import asyncio
import datetime
import socket
import ssl
import threading
import time

import pytest

from computemesh.exceptions import AuthenticationError, NotConnectedError
from computemesh.security.certificates import (
    Role,
    certificate_pem,
    create_ca,
    create_csr,
    generate_key,
    key_pem,
    parse_peer,
    sign,
)
from computemesh.security.credentials import Identity, find_identity, load_identity, save_identity

NOW = datetime.datetime.now(datetime.UTC)
WEEK = datetime.timedelta(days=7)


@pytest.fixture(scope="module")
def authority():
    return create_ca(NOW)


def issue(authority, directory, role, name, now=NOW, lifetime=WEEK):
    key = generate_key()
    certificate = sign(authority, create_csr(key, "requested-name"), role, name, ["127.0.0.1"], now, lifetime)
    identity = Identity(directory / name, role, name, "127.0.0.1:8790")
    save_identity(identity, certificate_pem(authority[1]), certificate_pem(certificate), key_pem(key))
    return identity


def handshake(server_context, client_context):
    """Return the server's view of the client after one handshake over a real socket."""
    listener = socket.create_server(("127.0.0.1", 0))
    results = []

    def serve():
        tcp_socket, _ = listener.accept()
        try:
            with server_context.wrap_socket(tcp_socket, server_side=True) as tls_socket:
                results.append(parse_peer(tls_socket.getpeercert()))
                tls_socket.sendall(b"x")
        except (ssl.SSLError, ConnectionError) as error:
            results.append(error)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with (
            socket.create_connection(listener.getsockname()) as tcp_socket,
            client_context.wrap_socket(tcp_socket) as tls_socket,
        ):
            tls_socket.recv(1)
    finally:
        thread.join(10)
        listener.close()
    return results[0]


def test_ca_sets_role_and_name(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    node = issue(authority, tmp_path, Role.NODE, "laptop-7")
    peer = handshake(driver.server_context(), node.client_context((Role.DRIVER,)))
    assert (peer.role, peer.name) == (Role.NODE, "laptop-7")


def test_node_cannot_impersonate_driver(authority, tmp_path):
    impostor = issue(authority, tmp_path, Role.NODE, "impostor")
    user = issue(authority, tmp_path, Role.USER, "alice")
    with pytest.raises(ssl.SSLCertVerificationError, match="a node named impostor"):
        handshake(impostor.server_context(), user.client_context((Role.DRIVER,)))


async def test_role_checked_with_asyncio(authority, tmp_path):
    context = issue(authority, tmp_path, Role.DRIVER, "driver").client_context((Role.NODE,))

    async def connect(identity):
        server = await asyncio.start_server(
            lambda _, writer: writer.close(), "127.0.0.1", ssl=identity.server_context()
        )
        async with server:
            address = server.sockets[0].getsockname()
            _, writer = await asyncio.open_connection(*address, ssl=context, server_hostname="")
            writer.close()

    await connect(issue(authority, tmp_path, Role.NODE, "n"))
    with pytest.raises(ssl.SSLCertVerificationError, match="a user named alice"):
        await connect(issue(authority, tmp_path, Role.USER, "alice"))


def test_other_ca_rejected(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    outsider = issue(create_ca(NOW), tmp_path, Role.USER, "outsider")
    with pytest.raises(ssl.SSLError):
        handshake(driver.server_context(), outsider.client_context((Role.DRIVER,)))


def test_missing_certificate_rejected(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    bare = ssl.create_default_context(cafile=driver.authority)
    bare.check_hostname = False
    with pytest.raises((ssl.SSLError, ConnectionError)):
        handshake(driver.server_context(), bare)


def test_expired_certificate_rejected(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    old = issue(authority, tmp_path, Role.USER, "old", NOW - 2 * WEEK, WEEK)
    with pytest.raises(ssl.SSLError):
        handshake(driver.server_context(), old.client_context((Role.DRIVER,)))


def test_renewed_certificate_reloaded(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    node = issue(authority, tmp_path, Role.NODE, "n")
    context = node.client_context((Role.DRIVER,))
    before = handshake(driver.server_context(), context)
    time.sleep(0.01)  # The modification time must change.
    issue(authority, tmp_path, Role.NODE, "n")
    assert handshake(driver.server_context(), context).serial != before.serial


def test_partial_file_keeps_old_certificate(authority, tmp_path):
    driver = issue(authority, tmp_path, Role.DRIVER, "driver")
    node = issue(authority, tmp_path, Role.NODE, "n")
    context = node.client_context((Role.DRIVER,))
    before = handshake(driver.server_context(), context)
    node.key.write_bytes(b"half a key")
    assert handshake(driver.server_context(), context).serial == before.serial


def test_invalid_csr_rejected(authority):
    with pytest.raises(AuthenticationError, match="signing request"):
        sign(authority, b"nonsense", Role.NODE, "n", [], NOW, WEEK)


def test_file_modes_and_renewal_time(authority, tmp_path):
    identity = issue(authority, tmp_path, Role.USER, "alice")
    for file in identity.directory.iterdir():
        assert file.stat().st_mode & 0o777 == 0o600, file
    half = NOW.timestamp() + WEEK.total_seconds() / 2
    assert not identity.renewal_due(half - 3600)
    assert identity.renewal_due(half + 3600)
    assert load_identity(identity.directory) == identity


def test_missing_identity_suggests_login(tmp_path):
    with pytest.raises(NotConnectedError, match="mesh login"):
        find_identity(tmp_path)
