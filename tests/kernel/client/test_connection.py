"""A connection outlives its scheduler, renews its certificate, and tells what was lost."""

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
def process(*arguments: str):
    child = subprocess.Popen([sys.executable, "-m", "distributed.cli." + arguments[0], *arguments[1:]],
                             stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # fmt: skip
    try:
        yield child
    finally:
        child.kill()
        child.wait()


def scheduler(port: int):
    return process(
        "dask_scheduler",
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--no-dashboard",
        "--dashboard-address",
        "127.0.0.1:0",
    )


def worker(port: int):
    return process("dask_worker", f"tcp://127.0.0.1:{port}", "--nthreads", "1", "--no-nanny", "--no-dashboard")


@pytest.fixture
def port():
    """A port that stays reserved across a restart. A server with SO_REUSEADDR can still listen on it."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield reservation.getsockname()[1]


def test_a_restarted_scheduler_fails_open_futures_with_one_clear_error_and_new_work_runs(port):
    address = f"tcp://127.0.0.1:{port}"
    with scheduler(port) as first, worker(port):
        found = wait_for(lambda: connect(address), "the scheduler to listen")
        started = mesh.submit(pow, 2, 3)
        assert started.result() == 8
        futures = mesh.map(time.sleep, [60, 60])
        first.kill()
        first.wait()
        with pytest.raises(TaskInterruptedError, match="scheduler was restarted at .*Submit the tasks again"):
            futures[0].result(timeout=DEFAULT_TIMEOUT)
        with pytest.raises(TaskInterruptedError, match="scheduler was restarted at .*Submit the tasks again"):
            mesh.gather(futures)
        with scheduler(port), worker(port):
            assert mesh.submit(pow, 2, 5).result(timeout=60) == 32
            assert found.client.status == "running"
        found.close()


def test_only_a_lost_scheduler_counts_as_one():
    assert scheduler_lost_error(ValueError("scheduler-connection-lost"), None) is None


@pytest.fixture
def identity(tmp_path) -> Identity:
    made = Identity(tmp_path / "user", Role.USER, "ada", "127.0.0.1:1")
    issue(made, create_ca(datetime.datetime.now(datetime.UTC)))
    return made


def issue(identity: Identity, authority) -> None:
    key = generate_key()
    now = datetime.datetime.now(datetime.UTC)
    leaf = sign(authority, create_csr(key, "ada"), Role.USER, "ada", [], now, datetime.timedelta(days=1))
    save_identity(identity, certificate_pem(authority[1]), certificate_pem(leaf), key_pem(key))


def test_a_certificate_is_renewed_when_half_its_life_is_over_and_not_again(identity):
    asked = []
    authority = create_ca(datetime.datetime.now(datetime.UTC))

    def renew(which: Identity) -> None:
        asked.append(which)
        issue(which, authority)

    now = time.time()
    CertificateRenewer(identity, renew, clock=lambda: now + 11 * 3600).check()
    assert asked == []
    CertificateRenewer(identity, renew, clock=lambda: now + 13 * 3600).check()
    assert asked == [identity]
    CertificateRenewer(identity, renew, clock=lambda: now).check()
    assert asked == [identity], "another notebook finds it fresh"


def test_a_renewal_happens_unattended(identity):
    renewed = threading.Event()
    renewal = CertificateRenewer(
        identity, lambda _identity: renewed.set(), interval=0.01, clock=lambda: time.time() + 13 * 3600
    )
    renewal.start()
    assert renewed.wait(DEFAULT_TIMEOUT)
    renewal.stop()


def test_a_driver_that_is_away_leaves_the_old_certificate_in_use(identity):
    def renew(_identity: Identity) -> None:
        raise DriverUnreachableError("away")

    before = identity.certificate.read_bytes()
    CertificateRenewer(identity, renew, clock=lambda: time.time() + 13 * 3600).check()
    assert identity.certificate.read_bytes() == before


def test_a_driver_that_does_not_answer_is_named(identity, monkeypatch):
    monkeypatch.setenv("COMPUTEMESH_HOME", str(identity.directory.parent))
    with pytest.raises(DriverUnreachableError, match="127.0.0.1:1"):
        mesh.connect()


def test_connecting_anew_leaves_dasks_configuration_as_it_was(cluster):
    import dask

    assert dask.config.get("scheduler", None) is None
    connect(cluster.scheduler_address)
    with connect(cluster.scheduler_address) as found:
        assert dask.config.get("scheduler") == "dask.distributed"
        assert mesh.submit(pow, 2, 3).result() == 8
        assert mesh.submit(pow, 2, 3).client is found.client
    assert dask.config.get("scheduler", None) is None


def test_why_waits_for_a_task_that_was_submitted_just_now(mesh, monkeypatch):
    """Submissions go in batches, questions at once: the scheduler may be asked before it knows the task."""
    answers = [{"state": "unknown"}, {"state": "unknown"}, {"state": "no-worker", "message": "it waits"}]
    monkeypatch.setattr(type(mesh), "call_plugin", lambda self, question, **arguments: answers.pop(0))

    class Submitted:
        key, status = "a-task", "pending"

    assert mesh.why(Submitted).message == "it waits"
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
    answers[:] = [{"state": "unknown"}, {"key": "a-task", "message": "it ran", "time_lost": 0.0, "attempts": [row]}]
    assert [each.node for each in executions(Submitted)] == ["desk"]
    answers[:] = [{"state": "unknown"}]
    assert "No placement information" in mesh.why("no-such-key").message
