"""Invalid or hostile input gives one clear error and has no side effects."""

from __future__ import annotations

import json
import pickle
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import psutil
import pytest

from computemesh._version import __version__
from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.net.address import parse_address
from computemesh.net.api_client import DriverClient, enroll
from computemesh.security.certificates import Role
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


class Exploit:
    """Writes a file when it is unpickled."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def __reduce__(self):
        return (Path.write_text, (self.file, "read"))


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    with new_cluster(tmp_path_factory.mktemp("bad")) as cluster:
        cluster.start_driver()
        yield cluster


def token_from_cli(driver: MeshHarness, *options: str) -> dict[str, str]:
    return json.loads(
        run_cli("token", "create", "--json", "--role", "user", "--home", str(driver.home), *options).stdout
    )


def assert_cli_error(result) -> str:
    """Assert that a command failed with status 1 and without a traceback. Return its error message."""
    assert result.returncode == 1, (result.stdout, result.stderr)
    assert "Traceback" not in result.stderr
    assert result.stderr.startswith("Error: ")
    return result.stderr


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda token: {**token, "token": "abcdef.nonsense"}, "not known"),
        (lambda token: {**token, "token": token["token"][:-3]}, "not known"),
        (lambda token: {**token, "ca": "sha256:" + "0" * 64}, "does not match --ca"),
        (lambda token: {**token, "ca": "sha256:short"}, "Invalid --ca"),
    ],
)
def test_invalid_token_or_ca(driver: MeshHarness, tmp_path, corrupt, message):
    token = corrupt(driver.token("user", name="eve"))
    result = run_cli("login", driver.address, "--token", token["token"], "--ca", token["ca"], "--home", str(tmp_path))
    assert message in assert_cli_error(result)
    assert not (tmp_path / "user").exists()


def test_unusable_tokens_rejected(driver: MeshHarness, tmp_path):
    token = driver.token("user", name="alice")
    enroll(driver.address, token["ca"], token["token"], tmp_path / "first")
    with pytest.raises(RequestRejectedError, match="already used"):
        enroll(driver.address, token["ca"], token["token"], tmp_path / "second")
    revoked = driver.token("user", name="bob")
    assert run_cli("token", "revoke", revoked["identifier"], "--home", str(driver.home)).returncode == 0
    with pytest.raises(RequestRejectedError, match="not known"):
        enroll(driver.address, token["ca"], revoked["token"], tmp_path / "third")
    expired = token_from_cli(driver, "--name", "carol", "--expires", "1 ms")
    with pytest.raises(RequestRejectedError, match="expired"):
        enroll(driver.address, token["ca"], expired["token"], tmp_path / "fourth")
    restricted = token_from_cli(driver, "--name", "dave", "--from", "10.9.0.0/16")
    with pytest.raises(RequestRejectedError, match="may not be used from 127.0.0.1"):
        enroll(driver.address, token["ca"], restricted["token"], tmp_path / "fifth")


def test_enrollment_and_download_rate_limits(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__DRIVER__ENROLLMENTS_PER_MINUTE="3")
        pin = cluster.api.status().mesh
        statuses = []
        for _ in range(5):
            with pytest.raises(RequestRejectedError) as excinfo:
                enroll(cluster.address, pin, "abcdef.guess", tmp_path / "x")
            statuses.append(excinfo.value.status)
        assert statuses == [403, 403, 403, 429, 429]
        curl = [
            "curl",
            "-sk",
            "-w",
            "%{http_code} ",
            "-o",
            "/dev/null",
            f"https://{cluster.address}/install/none.whl",
        ]
        codes = subprocess.run([*curl, *curl[-3:] * 7], capture_output=True, text=True, check=True).stdout.split()
        assert codes == ["404"] * 6 + ["429"] * 2


def test_version_mismatch_and_clock_skew(driver: MeshHarness, tmp_path, monkeypatch):
    from computemesh.net import api_client

    token = driver.token("user", name="old")
    versions = api_client.local_versions()
    monkeypatch.setattr(
        api_client, "local_versions", lambda: type(versions)("0.9.9", versions.distributed, versions.python)
    )
    with pytest.raises(
        RequestRejectedError, match=rf"0\.9\.9 is incompatible with the driver's {versions.computemesh}"
    ):
        enroll(driver.address, token["ca"], token["token"], tmp_path / "a")
    monkeypatch.undo()
    real_time = api_client.time.time
    monkeypatch.setattr(api_client.time, "time", lambda: real_time() - 7200)
    with pytest.raises(RequestRejectedError, match=r"7200 s behind"):
        enroll(driver.address, token["ca"], token["token"], tmp_path / "a")
    monkeypatch.undo()
    # The rejected attempts did not consume the token.
    assert enroll(driver.address, token["ca"], token["token"], tmp_path / "a").name == "old"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (("node", "Anna"), "'Anna'"),
        (("cordon", "my laptop"), "'my laptop'"),
        (("drain", "Büro"), "'Büro'"),
        (("token", "revoke", "ABC"), "ABC"),
    ],
)
def test_unknown_name_in_error(driver: MeshHarness, command, message):
    error = assert_cli_error(run_cli(*command, "--home", str(driver.home)))
    assert message in error
    assert "not a driver" not in error


def test_events_of_unknown_node(driver: MeshHarness):
    assert run_cli("events", "--node", "Büro", "--home", str(driver.home)).stdout == ""


def test_follow_events_across_restart(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver()
        process = subprocess.Popen(
            [sys.executable, "-m", "computemesh", "events", "-f", "--json", "--home", str(cluster.home)],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert process.stdout is not None
        lines = [process.stdout.readline()]
        cluster.stop("driver", signal.SIGKILL)
        cluster.start_driver()
        cluster.api.post("/v1/credits/settings", {"enabled": True})
        while "credits-" not in lines[-1]:
            lines.append(process.stdout.readline())
            assert lines[-1]
        process.send_signal(signal.SIGINT)
        _, error = process.communicate(timeout=60)
        assert error.startswith("Waiting for the driver. The driver at ")
        expected = [event["sequence"] for event in cluster.api.get("/v1/events")]
        assert [json.loads(line)["sequence"] for line in lines] == expected[: len(lines)]


def test_invalid_ports(driver: MeshHarness, tmp_path):
    for port in ("0", "99999"):
        result = run_cli("up", "--port", port, "--home", str(tmp_path))
        assert (result.returncode, "Traceback" in result.stderr) == (2, False)
        assert port in result.stderr
    port = driver.reserve_port()
    result = run_cli("up", "--port", str(port), "--scheduler-port", str(port), "--home", str(tmp_path))
    assert "cannot both listen" in assert_cli_error(result)


def test_port_in_use_and_second_driver(driver: MeshHarness, tmp_path):
    ports = ("--port", str(driver.port), "--scheduler-port", str(driver.reserve_port()))
    result = run_cli("up", "--home", str(tmp_path), "--host", "127.0.0.1", *ports)
    assert f"Port {driver.port} for the driver is in use" in assert_cli_error(result)
    api_port, scheduler_port = driver.reserve_port(), driver.reserve_port()
    result = run_cli(
        "up",
        "--home",
        str(driver.home),
        "--host",
        "127.0.0.1",
        "--port",
        str(api_port),
        "--scheduler-port",
        str(scheduler_port),
    )
    assert "A driver (process" in assert_cli_error(result)


def test_unreachable_driver(driver: MeshHarness, tmp_path):
    port = driver.reserve_port()
    token = driver.token()
    result = run_cli(
        "join", f"127.0.0.1:{port}", "--token", token["token"], "--ca", token["ca"], "--home", str(tmp_path)
    )
    assert f"127.0.0.1:{port}" in assert_cli_error(result)
    result = run_cli("nodes", "--home", str(tmp_path / "nowhere"))
    assert "mesh login" in assert_cli_error(result)
    with pytest.raises(DriverError, match="Invalid driver address"):
        parse_address("host:port")


def test_server_is_not_a_driver(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        import threading

        def reply_without_tls():
            connection, _ = server.accept()
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            connection.close()

        thread = threading.Thread(target=reply_without_tls)
        thread.start()
        with pytest.raises((DriverUnreachableError, AuthenticationError), match=address):
            enroll(address, "sha256:" + "0" * 64, "a.b", tmp_path / "x")
        thread.join()


def get_migration_ports(cluster: MeshHarness, name: str) -> list[int]:
    """Return an agent's listening ports: one if it supports migration, otherwise none."""
    connections = psutil.Process(cluster.processes[name].pid).net_connections("inet")
    ports = [connection.laddr.port for connection in connections if connection.status == psutil.CONN_LISTEN]
    wait_for(lambda: len(ports) == cluster.node(name)["accepts_migrations"], "the driver to report migration support")
    return ports


@pytest.mark.parametrize("port", ["port", "scheduler_port", "worker", pytest.param("agent", marks=pytest.mark.criu)])
def test_unauthenticated_data_not_unpickled(driver: MeshHarness, tmp_path, port):
    """On every port: bytes without TLS, TLS without a certificate, and a pickle that would write a file."""
    marker = tmp_path / "evidence"
    attack = pickle.dumps(Exploit(marker))
    if port == "worker":
        driver.start_nodes("target")
        driver.dask_client().close()
        address = ("127.0.0.1", int(driver.worker_address("target").rpartition(":")[2]))
    elif port == "agent":
        driver.start_nodes("receiver")
        wait_for(lambda: driver.node("receiver")["accepts_migrations"], "the migration self-test to pass")
        address = ("127.0.0.1", get_migration_ports(driver, "receiver")[0])
    else:
        address = ("127.0.0.1", getattr(driver, port))
    for content in (b"\x00" * 64, b"GET / HTTP/1.0\r\n\r\n", attack, len(attack).to_bytes(8, "little") + attack):
        with socket.create_connection(address) as plain:
            plain.settimeout(10)
            try:
                plain.sendall(content)
                plain.shutdown(socket.SHUT_WR)
                while plain.recv(4096):
                    pass
            except OSError:
                pass
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(address) as plain:
        plain.settimeout(10)
        try:
            with anonymous.wrap_socket(plain) as secured:
                secured.sendall(attack)
                while secured.recv(4096):
                    pass
        except OSError:
            pass
    assert not marker.exists()
    assert driver.api.status()


def test_node_cannot_act_as_client(driver: MeshHarness, tmp_path):
    token = driver.token("node")
    node = enroll(driver.address, token["ca"], token["token"], tmp_path / "node", "spy")
    for path in ("/v1/nodes", "/v1/clusters"):
        with pytest.raises(RequestRejectedError, match="your role is node"):
            DriverClient(node).get(path)
    for path in ("/v1/tokens", "/v1/clusters", "/v1/clusters/admin-1/credentials"):
        with pytest.raises(RequestRejectedError, match="your role is node"):
            DriverClient(node).post(path, {"role": "admin", "lifetime": 60})


def test_revoked_user_disconnected(driver: MeshHarness):
    mallory = driver.login("mallory")
    with driver.dask_client(mallory, wait=False) as client:
        assert client.scheduler_info()["address"]
        assert run_cli("revoke", "mallory", "--home", str(driver.home)).returncode == 0
        wait_for(lambda: client.status != "running", "the connection to close")
    with pytest.raises(AuthenticationError):
        driver.dask_client(mallory)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "../x"}, "Invalid cluster name"),
        ({"options": {"minimum": 3, "maximum": 2}}, "Invalid cluster size"),
        ({"options": {"minimum": 10**18}}, "Invalid cluster size"),
        ({"options": {"pools": [""]}}, "Invalid pools"),
        ({"environment": {"python": "3.11"}}, "no computemesh"),
        ({"environment": {"python": "3.11", "packages": [{"name": "--index-url", "version": "1"}]}}, "--index-url"),
        ({"environment": 1}, "Invalid environment=1"),
    ],
)
def test_invalid_cluster_request(driver: MeshHarness, change, message):
    wheel = {"wheel": f"computemesh-{__version__}-py3-none-any.whl", "sha256": "0" * 64}
    environment = {"python": "3.11", "packages": [{"name": "computemesh", "version": __version__, **wheel}]}
    before = driver.api.clusters()
    with pytest.raises(RequestRejectedError, match=message):
        driver.api.post("/v1/clusters", {"environment": environment, **change})
    assert len(driver.api.clusters()) == len(before)


@pytest.mark.netns  # Only root can list the sockets of a sandboxed process.
def test_only_tls_ports_listen(driver: MeshHarness, tmp_path):
    """The driver, the router, the scheduler, the worker and an agent that supports migration each have one port."""
    driver.start_nodes("listener")
    with driver.dask_client() as client:
        scheduler_port = client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.listener.get_host_port()[1])
        server_name = client.security.cluster
    ports = {}
    for name in ("driver", "listener"):
        process = psutil.Process(driver.processes[name].pid)
        for member in (process, *process.children(recursive=True)):
            for connection in member.net_connections("inet"):
                if connection.status == psutil.CONN_LISTEN:
                    ports[connection.laddr.port] = name
    worker_port = int(driver.worker_address("listener").rpartition(":")[2])
    expected = {
        driver.port: "driver",
        driver.scheduler_port: "driver",
        scheduler_port: "driver",
        worker_port: "listener",
    }
    assert ports == expected | dict.fromkeys(get_migration_ports(driver, "listener"), "listener")
    for port in ports:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname=server_name) as secured,
        ):
            assert secured.version() == "TLSv1.3"


def test_driver_files_are_private(driver: MeshHarness):
    for file in (driver.home / "driver").rglob("*"):
        # Sandboxes with other user IDs must read the environments. The enclosing directory is private.
        if file.name != "lock" and "environments" not in file.parts:
            assert file.stat().st_mode & 0o077 == 0, file


def test_concurrent_renewal(driver: MeshHarness, tmp_path):
    from concurrent.futures import ThreadPoolExecutor

    from computemesh.net.api_client import renew

    token = driver.token("user", name="dana")
    dana = enroll(driver.address, token["ca"], token["token"], tmp_path / "user")
    first = dana.certificate.read_bytes()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: renew(dana), range(8)))
    assert dana.certificate.read_bytes() != first
    assert DriverClient(dana).nodes() is not None
    issued = [event for event in driver.events("certificate-issued") if "user dana" in event["text"]]
    assert 2 <= len(issued) < 9


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"computemesh": "0.9.9"}, "computemesh 0.9.9 is incompatible"),
        ({"name": "somebody-else"}, "is not valid for node somebody-else"),
    ],
)
async def test_incompatible_agent_rejected(driver: MeshHarness, tmp_path, changes, message):
    connection = await connect_agent(driver, tmp_path, **changes)
    assert await connection.read_message() is None
    assert message in connection.close_reason


async def test_old_protocol_rejected(driver: MeshHarness, tmp_path):
    hello = {"op": "hello", "version": 2, "incarnation": 1, "facts": {"name": "old"}}
    connection = await connect_agent(driver, tmp_path, json.dumps(hello))
    assert await connection.read_message() is None
    assert connection.close_reason.startswith("Protocol version 2 does not match")
    assert connection.close_reason.endswith("`mesh token create` prints.")


def test_old_enrollment_rejected(driver: MeshHarness):
    connection = HTTPSConnection(*parse_address(driver.address), context=ssl._create_unverified_context())
    with closing(connection):
        connection.request("POST", "/v1/enrol", "{}")
        response = connection.getresponse()
        assert response.status == 426
        assert "too old for the driver" in json.load(response)["error"]


async def test_other_python_and_dask_accepted(driver: MeshHarness, tmp_path):
    connection = await connect_agent(driver, tmp_path, python="3.13", distributed="2025.1.0")
    assert json.loads(await connection.read_message())["op"] == "welcome"
    connection.close()


async def connect_agent(driver: MeshHarness, tmp_path, message: str = "", **changes):
    """Connect as an agent and send `message`, or else a `Hello` with `changes` applied to the node info."""
    from tornado.httpclient import HTTPRequest
    from tornado.websocket import websocket_connect

    from computemesh.models.node import NodeInfo
    from computemesh.net.api_client import local_versions
    from computemesh.protocol.agent import Hello
    from computemesh.protocol.base import PROTOCOL_VERSION
    from computemesh.protocol.codec import encode

    token = driver.token("node")
    name = "old-" + token["identifier"]
    node = enroll(driver.address, token["ca"], token["token"], tmp_path / "node", name)
    versions = local_versions()
    info = {
        "name": name,
        "computemesh": versions.computemesh,
        "distributed": versions.distributed,
        "python": versions.python,
        **changes,
    }
    request = HTTPRequest(f"wss://{driver.address}/v1/agent", ssl_options=node.client_context((Role.DRIVER,)))
    connection = await websocket_connect(request)
    await connection.write_message(
        message or encode(Hello(version=PROTOCOL_VERSION, incarnation=1, info=NodeInfo(**info)))
    )
    return connection
