"""Reconnection and certificate renewal."""

from __future__ import annotations

import contextlib
import datetime
import socket
import subprocess
import sys
import threading
import time

import pytest

import computemesh as mesh
from computemesh.exceptions import DriverUnreachableError, TaskInterruptedError
from computemesh.kernel.client.connection import connect
from computemesh.kernel.client.futures import scheduler_lost_error
from computemesh.kernel.client.renewal import CertificateRenewer
from computemesh.kernel.client.submit import executions
from computemesh.security.certificates import Role, certificate_pem, create_ca, create_csr, generate_key, key_pem, sign
from computemesh.security.credentials import Identity, save_identity
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@contextlib.contextmanager
def run_dask_cli(*arguments: str):
    child = subprocess.Popen([sys.executable, "-m", "distributed.cli." + arguments[0], *arguments[1:]],
                             stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # fmt: skip
    try:
        yield child
    finally:
        child.kill()
        child.wait()


def run_scheduler(port: int):
    return run_dask_cli(
        "dask_scheduler",
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--no-dashboard",
        "--dashboard-address",
        "127.0.0.1:0",
    )


def run_worker(port: int):
    return run_dask_cli("dask_worker", f"tcp://127.0.0.1:{port}", "--nthreads", "1", "--no-nanny", "--no-dashboard")


@pytest.fixture
def port():
    """A port that stays reserved across a restart. A server with SO_REUSEADDR can still listen on it."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield reservation.getsockname()[1]


def test_reconnect_after_scheduler_restart(port):
    address = f"tcp://127.0.0.1:{port}"
    with run_scheduler(port) as first, run_worker(port):
        connection = wait_for(lambda: connect(address), "the scheduler to listen")
        future = mesh.submit(pow, 2, 3)
        assert future.result() == 8
        futures = mesh.map(time.sleep, [60, 60])
        first.kill()
        first.wait()
        with pytest.raises(TaskInterruptedError, match="scheduler was restarted at .*Submit the tasks again"):
            futures[0].result(timeout=DEFAULT_TIMEOUT)
        with pytest.raises(TaskInterruptedError, match="scheduler was restarted at .*Submit the tasks again"):
            mesh.gather(futures)
        with run_scheduler(port), run_worker(port):
            assert mesh.submit(pow, 2, 5).result(timeout=60) == 32
            assert connection.client.status == "running"
        connection.close()


def test_other_error_is_not_scheduler_loss():
    assert scheduler_lost_error(ValueError("scheduler-connection-lost"), None) is None


@pytest.fixture
def identity(tmp_path) -> Identity:
    identity = Identity(tmp_path / "user", Role.USER, "ada", "127.0.0.1:1")
    issue_certificate(identity, create_ca(datetime.datetime.now(datetime.UTC)))
    return identity


def issue_certificate(identity: Identity, authority) -> None:
    key = generate_key()
    now = datetime.datetime.now(datetime.UTC)
    leaf = sign(authority, create_csr(key, "ada"), Role.USER, "ada", [], now, datetime.timedelta(days=1))
    save_identity(identity, certificate_pem(authority[1]), certificate_pem(leaf), key_pem(key))


def test_renewal_at_half_lifetime(identity):
    renewed = []
    authority = create_ca(datetime.datetime.now(datetime.UTC))

    def renew(target: Identity) -> None:
        renewed.append(target)
        issue_certificate(target, authority)

    now = time.time()
    CertificateRenewer(identity, renew, clock=lambda: now + 11 * 3600).check()
    assert renewed == []
    CertificateRenewer(identity, renew, clock=lambda: now + 13 * 3600).check()
    assert renewed == [identity]
    CertificateRenewer(identity, renew, clock=lambda: now).check()
    assert renewed == [identity], "a fresh certificate is not renewed"


def test_renewal_in_background(identity):
    renewed = threading.Event()
    renewer = CertificateRenewer(
        identity, lambda _identity: renewed.set(), interval=0.01, clock=lambda: time.time() + 13 * 3600
    )
    renewer.start()
    assert renewed.wait(DEFAULT_TIMEOUT)
    renewer.stop()


def test_failed_renewal_keeps_certificate(identity):
    def renew(_identity: Identity) -> None:
        raise DriverUnreachableError("away")

    before = identity.certificate.read_bytes()
    CertificateRenewer(identity, renew, clock=lambda: time.time() + 13 * 3600).check()
    assert identity.certificate.read_bytes() == before


def test_unreachable_driver(identity, monkeypatch):
    monkeypatch.setenv("COMPUTEMESH_HOME", str(identity.directory.parent))
    with pytest.raises(DriverUnreachableError, match="127.0.0.1:1"):
        mesh.connect()


def test_reconnect_restores_dask_config(cluster):
    import dask

    assert dask.config.get("scheduler", None) is None
    connect(cluster.scheduler_address)
    with connect(cluster.scheduler_address) as connection:
        assert dask.config.get("scheduler") == "dask.distributed"
        assert mesh.submit(pow, 2, 3).result() == 8
        assert mesh.submit(pow, 2, 3).client is connection.client
    assert dask.config.get("scheduler", None) is None


def test_why_waits_for_new_task(mesh, monkeypatch):
    """An RPC can reach the scheduler before the batched submission does."""
    responses = [{"state": "unknown"}, {"state": "unknown"}, {"state": "no-worker", "message": "it waits"}]
    monkeypatch.setattr(type(mesh), "call_plugin", lambda self, operation, **arguments: responses.pop(0))

    class PendingFuture:
        key, status = "a-task", "pending"

    assert mesh.why(PendingFuture).message == "it waits"
    row = {
        "node": "desk",
        "start_time": 0.0,
        "seconds": 1.0,
        "cpu": None,
        "peak_memory": None,
        "outcome": "succeeded",
        "reason": "",
        "time_lost": 0.0,
    }
    row |= {"recovery_node": "", "recovery_delay": 0.0, "recovery": "", "checkpoint": None}
    responses[:] = [{"state": "unknown"}, {"key": "a-task", "message": "it ran", "time_lost": 0.0, "attempts": [row]}]
    assert [attempt.node for attempt in executions(PendingFuture)] == ["desk"]
    responses[:] = [{"state": "unknown"}]
    assert "No placement information" in mesh.why("no-such-key").message
