"""Rotation and retirement of the CA, with the real API handlers and clients."""

import asyncio
import datetime
import shutil
import ssl
import threading
from contextlib import closing, suppress

import pytest
from click.testing import CliRunner
from tornado import web
from tornado.netutil import bind_sockets

from computemesh.driver.api import certificates as handlers
from computemesh.driver.api.base import MEMBER_ROLES, ApiHandler
from computemesh.driver.api.server import ApiServer
from computemesh.driver.auth import ca
from computemesh.driver.auth.rotation import RotationService
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.auth.service import AuthConfig, AuthService, LocalIdentity
from computemesh.driver.cli.ca import ca as ca_command
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import JOURNAL_FILE, open_journal
from computemesh.exceptions import AuthenticationError, DriverError, RequestRejectedError
from computemesh.net.api_client import DriverClient, enroll, export_credentials, renew
from computemesh.security import credentials
from computemesh.security.certificates import Role, create_csr, generate_key, is_issued_by, key_pem, split_certificates
from computemesh.security.credentials import find_identity, load_identity
from computemesh.security.trust import select_bundle

NOW = datetime.datetime.now(datetime.UTC)


class NameHandler(ApiHandler):
    allowed_roles = MEMBER_ROLES

    def get(self):
        self.write_json(self.peer.name)


class Mesh:
    """The driver's authentication services and their routes, served by a thread."""

    def __init__(self, home):
        self.home, self.port = home, 0
        self.start()

    def start(self):
        sockets = bind_sockets(self.port, "127.0.0.1")
        self.port = sockets[0].getsockname()[1]
        self.address, directory = f"127.0.0.1:{self.port}", self.home / "driver"
        journal = open_journal(self.home)
        self.events, self.authority = EventLog(journal), ca.open_authority(directory, NOW)
        local = [LocalIdentity(self.home / role, role, self.address, ()) for role in (Role.DRIVER, Role.ADMIN)]
        settings = AuthConfig(self.address, self.authority, datetime.timedelta(days=1), 60, 100, local)
        self.auth = AuthService(settings, self.events)
        self.rotation = RotationService(self.auth, self.events, journal.store, open_secret(directory))
        self.rotation.reconcile()
        routes = {
            "/name": NameHandler,
            "/v1/enroll": handlers.EnrollHandler,
            "/v1/renew": handlers.RenewHandler,
            "/v1/ca": handlers.AuthorityHandler,
            "/v1/ca/rotate": handlers.RotateHandler,
            "/v1/ca/retire": handlers.RetireHandler,
        }
        services = {"auth": self.auth, "rotation": self.rotation}
        application = web.Application([(path, handler, services) for path, handler in routes.items()])
        self._loop, self._stop = asyncio.new_event_loop(), asyncio.Event()

        async def serve():
            server = ApiServer(application, load_identity(directory).server_context(optional=True))
            server.add_sockets(sockets)
            await self._stop.wait()
            server.stop()
            await server.close_all_connections()

        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(serve(),))
        self._thread.start()

    def close(self):
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()
        self._loop.close()
        self.events.close()

    def token(self, name, role=Role.USER):
        return self.auth.create_token(role, 600, 1, name, (), ())["token"]

    def login(self, name, role=Role.USER, machine=""):
        return enroll(self.address, self.authority.pin, self.token(name, role), self.home / (machine or name))

    def cli(self, *arguments, answer=None):
        return CliRunner().invoke(ca_command, [*arguments, "--home", str(self.home)], answer, catch_exceptions=False)

    def pending(self):
        return {member.name: member.certificates for member in self.rotation.get_status().pending}


@pytest.fixture
def mesh(tmp_path):
    with closing(Mesh(tmp_path / "home")) as mesh:
        yield mesh


def get_name(identity):
    return DriverClient(identity).get("/name")


def handshake(client, server):
    """Complete a TLS handshake in memory, or raise `ssl.SSLError`."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
    for side in sides * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert all(side.getpeercert() for side in sides)


def forge(stolen, directory, role):
    """Return an identity from the `stolen` CA."""
    key, identity = generate_key(), credentials.Identity(directory, role, "thief", "")
    signed = stolen.issue(create_csr(key, "thief"), role, "thief", (), NOW, datetime.timedelta(days=1))
    credentials.save_identity(identity, stolen.pem, signed.certificate, key_pem(key))
    return identity


def test_members_switch_without_token(mesh):
    ada, old_pin = mesh.login("ada"), mesh.authority.pin
    old_key = (mesh.home / "driver" / "authority.key").read_bytes()
    mesh.cli("rotate")
    assert "user ada (1 certificate" in mesh.cli("status").output
    assert get_name(ada) == "ada"
    bob = mesh.login("bob")
    assert mesh.pending() == {}
    assert mesh.cli("retire", answer="y").exit_code == 0

    assert [get_name(identity) for identity in (ada, bob)] == ["ada", "bob"]
    assert mesh.authority.pin != old_pin
    assert ada.authority.read_bytes() == bob.authority.read_bytes() == mesh.authority.pem
    assert len(split_certificates(mesh.authority.pem)) == 1
    assert not any(old_key in file.read_bytes() for file in mesh.home.rglob("*") if file.is_file())
    records = [record for record in mesh.events.newest(100) if record.kind.startswith("ca-")]
    assert [(record.kind, record.actor) for record in records] == [("ca-rotated", "admin"), ("ca-retired", "admin")]
    assert not any(b"PRIVATE KEY" in file.read_bytes() for file in mesh.home.glob(f"{JOURNAL_FILE}*"))


def test_retirement_lists_each_machine(mesh):
    desktop, laptop = mesh.login("ada"), mesh.login("ada", machine="laptop")
    mesh.login("nuc", Role.NODE)
    mesh.cli("rotate")
    get_name(desktop)
    declined = mesh.cli("retire", answer="n")
    assert "node nuc (1 certificate" in declined.output
    assert "user ada (1 certificate" in declined.output
    with pytest.raises(RequestRejectedError, match="would lock out nuc"):
        mesh.rotation.retire(["ada"])
    assert mesh.authority.ring.is_rotating

    mesh.cli("retire", "--yes")
    assert get_name(desktop) == "ada"
    with pytest.raises(AuthenticationError, match="replaced its CA"):
        get_name(laptop)
    assert get_name(mesh.login("nuc", Role.NODE)) == "nuc"


def test_old_key_is_useless_after_retirement(mesh, tmp_path):
    stolen = ca.open_authority(shutil.copytree(mesh.home / "driver", tmp_path / "stolen"), NOW)
    fake_driver, fake_node = forge(stolen, tmp_path / "a", Role.DRIVER), forge(stolen, tmp_path / "b", Role.NODE)
    node = mesh.login("nuc", Role.NODE)
    # These contexts belong to processes that run during the whole rotation.
    client, server = node.client_context([Role.DRIVER]), node.server_context([Role.NODE])
    mesh.rotation.rotate()
    get_name(node)
    for fake in (fake_driver, fake_node):
        fake.authority.write_bytes(mesh.authority.pem)
    handshake(client, fake_driver.server_context())
    handshake(fake_node.client_context([]), server)

    mesh.rotation.retire([])
    get_name(node)
    handshake(node.client_context([Role.NODE]), server)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(client, fake_driver.server_context())
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(fake_node.client_context([]), server)
    with pytest.raises(DriverError, match=r"rejected this machine's certificate|closed the connection"):
        get_name(credentials.Identity(fake_node.directory, Role.NODE, "thief", mesh.address))


def test_old_key_cannot_change_bundle(mesh, tmp_path):
    old_chain = split_certificates(load_identity(mesh.home / "driver").certificate.read_bytes())
    mesh.rotation.rotate()
    current = split_certificates(mesh.authority.pem)
    foreign = ca.open_authority(tmp_path / "foreign", NOW).pem
    assert select_bundle(current, old_chain) == current
    assert select_bundle(current, [old_chain[0], foreign, *current]) == current


def test_member_skips_a_retirement(mesh):
    ada = mesh.login("ada")
    mesh.rotation.rotate()
    get_name(ada)
    mesh.rotation.retire([])
    mesh.rotation.rotate()
    get_name(ada)
    mesh.rotation.retire([])
    assert get_name(ada) == "ada"
    assert ada.authority.read_bytes() == mesh.authority.pem


def test_exported_secret_stays_pending(mesh, monkeypatch):
    ada = mesh.login("ada")
    monkeypatch.setenv(credentials.CREDENTIALS_VARIABLE, export_credentials(ada)[0])
    running = find_identity()
    mesh.rotation.rotate()
    monkeypatch.setenv(credentials.CREDENTIALS_VARIABLE, export_credentials(ada)[0])
    get_name(running)
    assert mesh.pending() == {"ada": 1}
    mesh.rotation.retire(["ada"])
    assert get_name(running) == get_name(find_identity()) == "ada"


def test_tokens_and_sessions_outlast_rotation(mesh):
    old_pin, during, after = mesh.authority.pin, mesh.token("ada"), mesh.token("bob")
    cookie = mesh.auth.sessions.create_session(*mesh.auth.sign_in(mesh.token("eve"), "127.0.0.1"))
    mesh.rotation.rotate()
    ada = enroll(mesh.address, old_pin, during, mesh.home / "ada")
    assert mesh.rotation.get_status().tokens == (after.partition(".")[0],)
    mesh.rotation.retire([])
    with pytest.raises(AuthenticationError, match="does not match --ca"):
        enroll(mesh.address, old_pin, after, mesh.home / "bob")
    assert get_name(enroll(mesh.address, mesh.authority.pin, after, mesh.home / "bob")) == "bob"
    assert get_name(ada) == "ada"
    assert mesh.auth.sessions.authenticate(cookie).name == "eve"


def test_invalid_requests(mesh):
    for path in ("/v1/ca/rotate", "/v1/ca/retire"):
        with pytest.raises(RequestRejectedError, match="requires the admin role"):
            DriverClient(mesh.login("ada")).post(path)
    with pytest.raises(RequestRejectedError, match="no old CA"):
        mesh.cli("retire")
    mesh.cli("rotate")
    with pytest.raises(RequestRejectedError, match="not finished"):
        mesh.cli("rotate")


class Crash(BaseException):
    pass


def crash_at_write(monkeypatch, count):
    """Make the write of a file fail after `count` other writes."""
    writes, write = iter(range(count)), credentials.write_private

    def write_or_crash(path, content):
        if next(writes, None) is None:
            raise Crash
        write(path, content)

    for module in (ca, credentials):
        monkeypatch.setattr(module, "write_private", write_or_crash)


@pytest.mark.parametrize(
    "count", [1, 5, *(pytest.param(n, marks=pytest.mark.e2e) for n in (0, 2, 3, 4, *range(6, 11)))]
)
def test_crash_of_driver(mesh, monkeypatch, count):
    ada = mesh.login("ada")
    for version in (1, 2):
        with monkeypatch.context() as patch, suppress(Crash):
            crash_at_write(patch, count)
            if version == 1:
                mesh.rotation.rotate()
            else:
                mesh.rotation.retire([])
        mesh.close()
        mesh.start()
        assert mesh.authority.ring.version == mesh.events.state.authority_version == version
        assert (mesh.home / "driver" / "authority.key").read_bytes() == mesh.authority.ring.keys
        assert [get_name(ada), get_name(load_identity(mesh.home / "admin"))] == ["ada", "admin"]
        assert ada.authority.read_bytes() == mesh.authority.pem


@pytest.mark.parametrize("count", range(2))
def test_crash_of_member(mesh, monkeypatch, count):
    ada = mesh.login("ada")
    mesh.rotation.rotate()
    ada.authority.write_bytes(mesh.authority.pem)
    with monkeypatch.context() as patch:
        crash_at_write(patch, count)
        with pytest.raises(Crash):
            renew(ada)
    assert get_name(ada) == "ada"
    assert is_issued_by(ada.certificate.read_bytes(), mesh.authority.pem)
