"""Whatever is wrong gets one clear message, and nothing is lost."""

from __future__ import annotations

import json
import os
import pickle
import signal
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.net.address import parse_address
from computemesh.net.api_client import DriverClient, enroll
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


class WritesAFile:
    """Unpickling it would prove that a pickle was read."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def __reduce__(self):
        return (Path.write_text, (self.file, "read"))


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    with new_cluster(tmp_path_factory.mktemp("bad")) as cluster:
        cluster.start_driver()
        yield cluster


def token_from_cli(up: MeshHarness, *options: str) -> dict[str, str]:
    return json.loads(run_cli("token", "create", "--json", "--role", "user", "--home", str(up.home), *options).stdout)


def plain_error(done) -> str:
    """Return the message of a command that failed as it should: status 1, one message, no traceback."""
    assert done.returncode == 1, (done.stdout, done.stderr)
    assert "Traceback" not in done.stderr
    assert done.stderr.startswith("Error: ")
    return done.stderr


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda made: {**made, "token": "abcdef.nonsense"}, "not known"),
        (lambda made: {**made, "token": made["token"][:-3]}, "not known"),
        (lambda made: {**made, "ca": "sha256:" + "0" * 64}, "does not match --ca"),
        (lambda made: {**made, "ca": "sha256:short"}, "Invalid --ca"),
    ],
)
def test_wrong_tokens_and_cas_are_refused(up: MeshHarness, tmp_path, spoil, says):
    made = spoil(up.token("user", name="eve"))
    done = run_cli("login", up.address, "--token", made["token"], "--ca", made["ca"], "--home", str(tmp_path))
    assert says in plain_error(done)
    assert not (tmp_path / "user").exists()


def test_a_token_is_used_once_and_revoked_ones_and_expired_ones_are_worthless(up: MeshHarness, tmp_path):
    made = up.token("user", name="alice")
    enroll(up.address, made["ca"], made["token"], tmp_path / "first")
    with pytest.raises(RequestRejectedError, match="already used"):
        enroll(up.address, made["ca"], made["token"], tmp_path / "second")
    revoked = up.token("user", name="bob")
    assert run_cli("token", "revoke", revoked["identifier"], "--home", str(up.home)).returncode == 0
    with pytest.raises(RequestRejectedError, match="not known"):
        enroll(up.address, made["ca"], revoked["token"], tmp_path / "third")
    brief = token_from_cli(up, "--name", "carol", "--expires", "1 ms")
    with pytest.raises(RequestRejectedError, match="expired"):
        enroll(up.address, made["ca"], brief["token"], tmp_path / "fourth")
    elsewhere = token_from_cli(up, "--name", "dave", "--from", "10.9.0.0/16")
    with pytest.raises(RequestRejectedError, match="may not be used from 127.0.0.1"):
        enroll(up.address, made["ca"], elsewhere["token"], tmp_path / "fifth")


def test_a_guesser_is_slowed_down(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__DRIVER__ENROLLMENTS_PER_MINUTE="3")
        pin = cluster.api.status().mesh
        statuses = []
        for _ in range(5):
            with pytest.raises(RequestRejectedError) as refused:
                enroll(cluster.address, pin, "abcdef.guess", tmp_path / "x")
            statuses.append(refused.value.status)
        assert statuses == [403, 403, 403, 429, 429]
        fetched = [
            "curl",
            "-sk",
            "-w",
            "%{http_code} ",
            "-o",
            "/dev/null",
            f"https://{cluster.address}/install/none.whl",
        ]
        codes = subprocess.run([*fetched, *fetched[-3:] * 7], capture_output=True, text=True, check=True).stdout.split()
        assert codes == ["404"] * 6 + ["429"] * 2


def test_another_version_or_clock_is_named(up: MeshHarness, tmp_path, monkeypatch):
    import computemesh.net.api_client as client_module

    made = up.token("user", name="old")
    ours = client_module.local_versions()
    monkeypatch.setattr(client_module, "local_versions", lambda: type(ours)("0.9.9", ours.distributed, ours.python))
    with pytest.raises(RequestRejectedError, match=rf"0\.9\.9 is incompatible with the driver's {ours.computemesh}"):
        enroll(up.address, made["ca"], made["token"], tmp_path / "a")
    monkeypatch.setattr(client_module, "local_versions", lambda: type(ours)(ours.computemesh, ours.distributed, "3.8"))
    with pytest.raises(RequestRejectedError, match=rf"Python 3\.8 does not match the driver's {ours.python}"):
        enroll(up.address, made["ca"], made["token"], tmp_path / "a")
    monkeypatch.undo()
    real = client_module.time.time
    monkeypatch.setattr(client_module.time, "time", lambda: real() - 7200)
    with pytest.raises(RequestRejectedError, match=r"7200 s behind"):
        enroll(up.address, made["ca"], made["token"], tmp_path / "a")
    monkeypatch.undo()
    # None of the refusals has used the token up.
    assert enroll(up.address, made["ca"], made["token"], tmp_path / "a").name == "old"


@pytest.mark.parametrize(
    ("command", "says"),
    [
        (("node", "Anna"), "'Anna'"),
        (("cordon", "my laptop"), "'my laptop'"),
        (("drain", "Büro"), "'Büro'"),
        (("token", "revoke", "ABC"), "ABC"),
    ],
)
def test_a_name_that_nobody_has_is_named(up: MeshHarness, command, says):
    error = plain_error(run_cli(*command, "--home", str(up.home)))
    assert says in error
    assert "not a driver" not in error


def test_events_of_a_node_whose_name_nobody_has_are_none(up: MeshHarness):
    assert run_cli("events", "--node", "Büro", "--home", str(up.home)).stdout == ""


def test_following_events_ends_with_a_word_when_the_driver_does(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver()
        following = subprocess.Popen(
            [sys.executable, "-m", "computemesh", "events", "-f", "--home", str(cluster.home)],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert following.stdout is not None
        assert following.stdout.readline()
        cluster.stop("driver", signal.SIGKILL)
        _, error = following.communicate(timeout=60)
        assert following.returncode == 1
        assert error.startswith("Error: The driver at ")
        assert "Traceback" not in error


def test_ports_that_cannot_be_are_refused(up: MeshHarness, tmp_path):
    for port in ("0", "99999"):
        done = run_cli("up", "--port", port, "--home", str(tmp_path))
        assert (done.returncode, "Traceback" in done.stderr) == (2, False)
        assert port in done.stderr
    port = up.reserve_port()
    done = run_cli("up", "--port", str(port), "--scheduler-port", str(port), "--home", str(tmp_path))
    assert "cannot both listen" in plain_error(done)


def test_a_busy_port_and_a_second_driver_are_named(up: MeshHarness, tmp_path):
    ports = ("--port", str(up.port), "--scheduler-port", str(up.reserve_port()))
    done = run_cli("up", "--home", str(tmp_path), "--host", "127.0.0.1", *ports)
    assert f"Port {up.port} for the driver is in use" in plain_error(done)
    fresh, more = up.reserve_port(), up.reserve_port()
    done = run_cli(
        "up", "--home", str(up.home), "--host", "127.0.0.1", "--port", str(fresh), "--scheduler-port", str(more)
    )
    assert "Another driver (process" in plain_error(done)


def test_a_driver_that_is_not_there_is_named_with_its_address(up: MeshHarness, tmp_path):
    port = up.reserve_port()
    made = up.token()
    done = run_cli("join", f"127.0.0.1:{port}", "--token", made["token"], "--ca", made["ca"], "--home", str(tmp_path))
    assert f"127.0.0.1:{port}" in plain_error(done)
    done = run_cli("nodes", "--home", str(tmp_path / "nowhere"))
    assert "mesh login" in plain_error(done)
    with pytest.raises(DriverError, match="Invalid driver address"):
        parse_address("host:port")


def test_what_is_no_driver_is_named(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        import threading

        def hang_up():
            connection, _ = server.accept()
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            connection.close()

        thread = threading.Thread(target=hang_up)
        thread.start()
        with pytest.raises((DriverUnreachableError, AuthenticationError), match=address):
            enroll(address, "sha256:" + "0" * 64, "a.b", tmp_path / "x")
        thread.join()


def capsule_ports(cluster: MeshHarness, name: str) -> list[int]:
    """Return where a node's agent takes running tasks of others: one port, where the machine can move any."""
    connections = psutil.Process(cluster.processes[name].pid).net_connections("inet")
    found = [each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN]
    wait_for(lambda: len(found) == cluster.node(name)["accepts_migrations"], "what the driver knows of it")
    return found


@pytest.mark.parametrize("port", ["port", "scheduler_port", "worker", pytest.param("agent", marks=pytest.mark.criu)])
def test_garbage_and_strangers_reach_nothing_that_unpickles(up: MeshHarness, tmp_path, port):
    """On every port: bytes without TLS, TLS without a certificate, and a pickle that would write a file."""
    evidence = tmp_path / "evidence"
    attack = pickle.dumps(WritesAFile(evidence))
    if port == "worker":
        up.start_nodes("target")
        where = ("127.0.0.1", int(up.node("target")["worker"].rpartition(":")[2]))
    elif port == "agent":
        up.start_nodes("carries")
        if not (ports := capsule_ports(up, "carries")):
            pytest.skip("this machine cannot move running tasks")
        where = ("127.0.0.1", ports[0])
    else:
        where = ("127.0.0.1", getattr(up, port))
    for content in (b"\x00" * 64, b"GET / HTTP/1.0\r\n\r\n", attack, len(attack).to_bytes(8, "little") + attack):
        with socket.create_connection(where) as plain:
            plain.settimeout(10)
            try:
                plain.sendall(content)
                plain.shutdown(socket.SHUT_WR)
                while plain.recv(4096):
                    pass
            except OSError:
                pass
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(where) as plain:
        plain.settimeout(10)
        try:
            with stranger.wrap_socket(plain) as secured:
                secured.sendall(attack)
                while secured.recv(4096):
                    pass
        except OSError:
            pass
    assert not evidence.exists()
    assert up.api.status().scheduler


def test_a_nodes_certificate_cannot_be_used_as_a_client(up: MeshHarness, tmp_path):
    """Neither at the driver, nor at the scheduler; and a pickle that it sends is not read."""
    from distributed import Client

    from computemesh.security.dask_tls import MeshSecurity

    made = up.token("node")
    node = enroll(up.address, made["ca"], made["token"], tmp_path / "node", "spy")
    with pytest.raises(RequestRejectedError, match="your role is node"):
        DriverClient(node).nodes()
    with pytest.raises(RequestRejectedError, match="your role is node"):
        DriverClient(node).post("/v1/tokens", {"role": "admin", "lifetime": 60})
    scheduler = up.api.status().scheduler
    with pytest.raises((OSError, TimeoutError)):
        Client(scheduler, security=MeshSecurity(node), timeout=5)
    wait_for(
        lambda: any("register-client" in event["text"] for event in up.events("operation-rejected")),
        "the refusal in the journal",
    )


async def test_a_pickle_from_a_node_is_not_read(up: MeshHarness, tmp_path):
    from distributed.comm import connect
    from distributed.protocol import to_serialize
    from distributed.protocol.serialize import ToPickle

    from computemesh.security.dask_tls import MeshSecurity
    from computemesh.security.peer_verification import PeerVerifier

    evidence = tmp_path / "evidence"
    made = up.token("node")
    node = enroll(up.address, made["ca"], made["token"], tmp_path / "node", "liar")
    security = MeshSecurity(node, PeerVerifier(allowlist=None))
    for wrapped in (ToPickle(WritesAFile(evidence)), to_serialize(WritesAFile(evidence))):
        comm = await connect(up.api.status().scheduler, **security.get_connection_args("worker"))
        try:
            await comm.write({"op": "heartbeat_worker", "address": wrapped, "reply": True})
            await comm.read()
        except OSError:
            pass
        finally:
            comm.abort()
    assert not evidence.exists()


def test_a_revoked_user_is_out_at_once(up: MeshHarness, tmp_path):
    from distributed import Client

    from computemesh.security.dask_tls import MeshSecurity

    made = up.token("user", name="mallory")
    mallory = enroll(up.address, made["ca"], made["token"], tmp_path / "user")
    scheduler = up.api.status().scheduler
    with Client(scheduler, security=MeshSecurity(mallory), timeout=20) as client:
        assert client.scheduler_info()["address"]
        assert run_cli("revoke", "mallory", "--home", str(up.home)).returncode == 0
        wait_for(lambda: client.status != "running", "the cut of the open connection")
    with pytest.raises((AuthenticationError, DriverError)):
        DriverClient(mallory).nodes()
    with pytest.raises((OSError, TimeoutError)):
        Client(scheduler, security=MeshSecurity(mallory), timeout=3)


def test_a_user_may_not_run_code_in_the_scheduler(up: MeshHarness, tmp_path):
    from distributed import Client

    from computemesh.security.dask_tls import MeshSecurity

    made = up.token("user", name="curious")
    curious = enroll(up.address, made["ca"], made["token"], tmp_path / "user")
    assert curious.role is Role.USER
    scheduler = up.api.status().scheduler
    with Client(scheduler, security=MeshSecurity(curious), timeout=20) as client, pytest.raises(OSError):
        client.run_on_scheduler(os.getpid)
    with Client(scheduler, security=MeshSecurity(load_identity(up.home / "admin")), timeout=20) as client:
        assert client.run_on_scheduler(os.getpid) > 0


@pytest.mark.netns  # Only root can list the sockets of a sandboxed process.
def test_nothing_listens_but_the_ports_that_speak_tls(up: MeshHarness, tmp_path):
    """Driver and scheduler one port each, a node's worker one, and its agent where it can move tasks; no plain HTTP."""
    up.start_nodes("quiet")
    found = {}
    for name in ("driver", "quiet"):
        process = psutil.Process(up.processes[name].pid)
        for one in (process, *process.children(recursive=True)):
            for connection in one.net_connections("inet"):
                if connection.status == psutil.CONN_LISTEN:
                    found[connection.laddr.port] = name
    worker_port = int(up.node("quiet")["worker"].rpartition(":")[2])
    expected = {up.port: "driver", up.scheduler_port: "driver", worker_port: "quiet"}
    assert found == expected | dict.fromkeys(capsule_ports(up, "quiet"), "quiet")
    for port in found:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with socket.create_connection(("127.0.0.1", port)) as plain, context.wrap_socket(plain) as secured:
            assert secured.version() == "TLSv1.3"


def test_no_file_of_the_driver_is_readable_by_others(up: MeshHarness):
    for file in (up.home / "driver").rglob("*"):
        if file.name != "lock":
            assert file.stat().st_mode & 0o077 == 0, file


def test_notebooks_that_renew_one_identity_at_the_same_moment_do_not_spoil_it(up: MeshHarness, tmp_path):
    from concurrent.futures import ThreadPoolExecutor

    from computemesh.net.api_client import renew

    made = up.token("user", name="dana")
    dana = enroll(up.address, made["ca"], made["token"], tmp_path / "user")
    first = dana.certificate.read_bytes()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: renew(dana), range(8)))
    assert dana.certificate.read_bytes() != first
    assert DriverClient(dana).nodes() is not None
    issued = [event for event in up.events("certificate-issued") if "user dana" in event["text"]]
    assert 2 <= len(issued) < 9


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"computemesh": "0.9.9"}, "computemesh 0.9.9 is incompatible"),
        ({"python": "3.8"}, "Python 3.8 does not match"),
        ({"name": "somebody-else"}, "is not valid for node somebody-else"),
    ],
)
async def test_an_agent_of_another_version_or_name_is_turned_away_with_the_reason(
    up: MeshHarness, tmp_path, changes, says
):
    connection = await greeted(up, tmp_path, **changes)
    assert await connection.read_message() is None
    assert says in connection.close_reason


async def test_an_agent_with_another_dask_is_heard_but_gets_no_scheduler_until_it_is_upgraded(
    up: MeshHarness, tmp_path
):
    from computemesh.protocol.agent import DriverToAgent
    from computemesh.protocol.codec import decode_known

    connection = await greeted(up, tmp_path, distributed="2025.1.0")
    assert decode_known(await connection.read_message(), DriverToAgent).scheduler == ""
    name = next(node["info"]["name"] for node in up.api.nodes() if node["info"]["distributed"] == "2025.1.0")
    assert f"`mesh upgrade --node {name}`" in up.node(name)["unschedulable_reasons"][0]
    connection.close()


async def greeted(up: MeshHarness, tmp_path, **changes):
    """Join as an agent whose facts have these `changes`, and say hello."""
    from tornado.httpclient import HTTPRequest
    from tornado.websocket import websocket_connect

    from computemesh.models.node import NodeInfo
    from computemesh.net.api_client import local_versions
    from computemesh.protocol.agent import Hello
    from computemesh.protocol.base import PROTOCOL_VERSION
    from computemesh.protocol.codec import encode

    made = up.token("node")
    name = "old-" + made["identifier"]
    node = enroll(up.address, made["ca"], made["token"], tmp_path / "node", name)
    ours = local_versions()
    facts = {
        "name": name,
        "computemesh": ours.computemesh,
        "distributed": ours.distributed,
        "python": ours.python,
        **changes,
    }
    request = HTTPRequest(f"wss://{up.address}/v1/agent", ssl_options=node.client_context((Role.DRIVER,)))
    connection = await websocket_connect(request)
    await connection.write_message(encode(Hello(version=PROTOCOL_VERSION, incarnation=1, info=NodeInfo(**facts))))
    return connection
