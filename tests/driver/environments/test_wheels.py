"""Wheel storage and transfer, over TLS."""

from __future__ import annotations

import asyncio
import datetime
import hashlib
from types import SimpleNamespace

import dask
import pytest
from tornado import netutil, web

from computemesh.driver.api import server
from computemesh.driver.api.transfers import UploadHandler
from computemesh.driver.api.wheels import MissingWheelsHandler, WheelDownloadHandler
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state.storage import CHUNK_SIZE, Storage
from computemesh.driver.state.store import StateStore
from computemesh.environments.capture import CapturedEnvironment, upload_wheels
from computemesh.environments.transfer import download_wheel, upload_wheel
from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.net.api_client import DriverClient
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, save_identity
from computemesh.testing.waiting import async_wait_for

SIZE = 300_000
"""Larger than one chunk, and than the body limit of the test server."""


@pytest.fixture
async def mesh(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "MAX_BODY_SIZE", SIZE - 1)
    monkeypatch.setattr(server, "CLIENT_BUDGET", server.CONNECTION_SIZE * 2 + SIZE // 2)
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(tmp_path / "ca", now)
    (listener,) = netutil.bind_sockets(0, "127.0.0.1")
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    roles = {"driver": Role.DRIVER, "ada": Role.USER, "bob": Role.USER, "busy": Role.NODE, "idle": Role.NODE}
    identities = {name: Identity(tmp_path / name, role, name, address) for name, role in roles.items()}
    for name, identity in identities.items():
        key, lifetime = generate_key(), datetime.timedelta(days=1)
        signed = authority.issue(create_csr(key, name), identity.role, name, ["127.0.0.1"], now, lifetime)
        save_identity(identity, authority.pem, signed.certificate, key_pem(key))
    in_use = set()
    state = StateStore(tmp_path / "state.sqlite")
    state.start_term()
    store = WheelStore(Storage(tmp_path), state, lambda user: in_use)
    services = {
        "auth": SimpleNamespace(authenticate=lambda peer: peer, check_change_rate=lambda peer: None),
        "wheels": store,
    }
    routes = [
        (r"/v1/wheels", MissingWheelsHandler, services),
        (r"/v1/wheels/([^/]+)", UploadHandler, services | {"store": store}),
        (
            r"/v1/wheels/([^/]+)/([^/]+)",
            WheelDownloadHandler,
            services | {"may_download": lambda node, _: node != "idle"},
        ),
    ]
    context = identities["driver"].server_context()
    https = server.ApiServer(web.Application(routes), context)
    https.add_sockets([listener])
    yield SimpleNamespace(**identities, auth=services["auth"], store=store, in_use=in_use, directory=tmp_path)
    https.stop()
    await https.close_all_connections()
    state.close()


def create_environment(directory, *names):
    packages, wheels = [], {}
    for name in names:
        file = directory / f"{name}-1.0-py3-none-any.whl"
        file.write_bytes(name[0].encode() * SIZE)
        packages.append(Package(name, "1.0", file.name, hashlib.sha256(file.read_bytes()).hexdigest()))
        wheels[packages[-1].sha256] = file
    return CapturedEnvironment(EnvironmentSpec("3.12", tuple(packages)), wheels)


async def upload(mesh, *names):
    captured, messages = create_environment(mesh.directory, *names), []
    await asyncio.to_thread(upload_wheels, DriverClient(mesh.ada), captured, messages.append)
    return captured.spec, messages


async def test_wheel_reaches_node(mesh, tmp_path):
    await upload(mesh, "alpha")
    spec, messages = await upload(mesh, "alpha", "beta")
    assert [message.split()[1] for message in messages] == ["beta"]
    assert mesh.store.missing("ada", spec) == []
    assert mesh.store.missing("bob", spec) == list(spec.packages)
    await download_wheel(mesh.busy, "ada", spec.packages[0], tmp_path / "node.whl")
    await mesh.store.fetch("ada", spec.packages[0], tmp_path / "driver.whl")
    assert (tmp_path / "node.whl").read_bytes() == (tmp_path / "driver.whl").read_bytes() == b"a" * SIZE


@pytest.mark.parametrize(
    ("caller", "user", "status"), [("idle", "ada", 403), ("bob", "ada", 403), ("busy", "bob", 404)]
)
async def test_download_is_denied(mesh, tmp_path, caller, user, status):
    spec, _ = await upload(mesh, "alpha")
    with pytest.raises(RequestRejectedError) as error:
        await download_wheel(getattr(mesh, caller), user, spec.packages[0], tmp_path / "node.whl")
    assert error.value.status == status


@pytest.mark.parametrize(("caller", "digest"), [("ada", "0" * 64), ("ada", "..%2Fescape"), ("busy", None)])
async def test_upload_is_rejected(mesh, tmp_path, caller, digest):
    (tmp_path / "wheel").write_bytes(b"")
    with pytest.raises(RequestRejectedError):
        await asyncio.to_thread(
            upload_wheel, getattr(mesh, caller), digest or hashlib.sha256().hexdigest(), tmp_path / "wheel"
        )
    assert not [path for path in (tmp_path / "wheels").rglob("*") if path.is_file()]


async def test_damaged_download_is_discarded(mesh, tmp_path):
    spec, _ = await upload(mesh, "alpha")
    next(tmp_path.glob("wheels/*/*")).write_bytes(b"x" * SIZE)
    with pytest.raises(DriverError, match="damaged"):
        await download_wheel(mesh.busy, "ada", spec.packages[0], tmp_path / "node.whl")
    assert not (tmp_path / "node.whl").exists()
    await upload(mesh, "alpha")
    await download_wheel(mesh.busy, "ada", spec.packages[0], tmp_path / "node.whl")


async def test_large_damaged_file_is_not_sent_completely(mesh, tmp_path):
    digest = await mesh.store.put("ada", bytes(3 * CHUNK_SIZE))
    next(tmp_path.glob("wheels/*/*")).write_bytes(b"x" * 3 * CHUNK_SIZE)
    with pytest.raises(DriverUnreachableError):
        await download_wheel(mesh.busy, "ada", Package("a", "1", "a.whl", digest), tmp_path / "node.whl")


async def test_unavailable_store(mesh, tmp_path):
    (tmp_path / "wheels").touch()
    with pytest.raises(RequestRejectedError, match="cannot use its file store") as error:
        await upload(mesh, "alpha")
    assert error.value.status == 503
    (tmp_path / "wheels").unlink()
    assert len((await upload(mesh, "alpha"))[1]) == 1


async def test_interrupted_upload_frees_its_room(mesh, tmp_path):
    host, port = mesh.ada.driver.split(":")
    with dask.config.set({"computemesh.environments.upload-limit": SIZE}):
        _, writer = await asyncio.open_connection(host, port, ssl=mesh.ada.client_context([Role.DRIVER]))
        writer.write(f"PUT /v1/wheels/{'0' * 64} HTTP/1.1\r\nHost: a\r\nContent-Length: {SIZE}\r\n\r\npart".encode())
        await async_wait_for(lambda: mesh.store._uploads, "the upload to start")
        with pytest.raises(RequestRejectedError, match="upload-limit"):
            await upload(mesh, "alpha")
        writer.transport.abort()
        await async_wait_for(lambda: not mesh.store._uploads, "the upload to end")
        await upload(mesh, "alpha")


async def test_revocation_during_upload(mesh, tmp_path):
    def revoked(peer):
        raise AuthenticationError("revoked")

    host, port = mesh.ada.driver.split(":")
    digest = hashlib.sha256(b"ab").hexdigest()
    reader, writer = await asyncio.open_connection(host, port, ssl=mesh.ada.client_context([Role.DRIVER]))
    writer.write(f"PUT /v1/wheels/{digest} HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na".encode())
    await async_wait_for(lambda: mesh.store._uploads, "the upload to start")
    mesh.auth.authenticate = revoked
    writer.write(b"b")
    assert (await reader.readline()).startswith(b"HTTP/1.1 401")
    writer.transport.abort()
    assert not mesh.store.contains("ada", digest)


async def test_limit_removes_oldest_unused_wheel(mesh):
    with dask.config.set({"computemesh.environments.upload-limit": 3 * SIZE}):
        spec, _ = await upload(mesh, "alpha", "beta", "gamma")
        for package in spec.packages:
            assert mesh.store.contains("ada", package.sha256)
        mesh.in_use.add(spec.packages[0].sha256)
        with pytest.raises(RequestRejectedError, match="upload-limit"):
            await upload(mesh, "delta", "epsilon", "zeta")
        await upload(mesh, "delta")
    assert [package.name for package in mesh.store.missing("ada", spec)] == ["beta"]
