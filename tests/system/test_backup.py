"""Backups and moves of a real mesh."""

from __future__ import annotations

import shutil
import threading
from collections import Counter
from io import BytesIO

import pytest

from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.models.credits import CreditAccount
from computemesh.net.transfer import download_file, upload_file
from computemesh.storage.content import hash_content
from computemesh.testing import run_cli, wait_for
from computemesh.testing.harness import DRIVER
from tests.system.conftest import new_cluster, wait_for_file
from tests.system.jobs import User

DATA = bytes(range(256)) * 10_000
COMMAND = 'until [ $MESH_TASK -lt 20 ] || [ -e "$1/go" ]; do sleep 0.02; done; (cat in; echo $MESH_TASK) > out'


@pytest.fixture
def ftp(tmp_path):
    """The URL of a remote file store. Its files are in ``tmp_path / "ftp"``."""
    from pyftpdlib.authorizers import DummyAuthorizer
    from pyftpdlib.handlers import FTPHandler
    from pyftpdlib.ioloop import IOLoop
    from pyftpdlib.servers import FTPServer

    (root := tmp_path / "ftp").mkdir()

    class Handler(FTPHandler):
        authorizer = DummyAuthorizer()

    Handler.authorizer.add_user("mesh", "secret", str(root), perm="elradfmw")
    server, stop = FTPServer(("127.0.0.1", 0), Handler, IOLoop()), threading.Event()

    def serve():
        while not stop.is_set():
            server.ioloop.loop(0.05, blocking=False)

    (thread := threading.Thread(target=serve)).start()
    yield f"ftp://mesh:secret@127.0.0.1:{server.address[1]}/mesh"
    stop.set()
    thread.join()
    server.close_all()


@pytest.fixture
def mesh(tmp_path):
    with new_cluster(tmp_path) as mesh:
        mesh.environment["DASK_COMPUTEMESH__JOBS__LEASE_TIMEOUT"] = "8 s"
        mesh.start_driver()
        mesh.start_nodes("desk")
        yield mesh


def read_file(path):
    return path.read_bytes()


def run(mesh, *arguments):
    result = run_cli(*map(str, arguments), "--home", str(mesh.home), timeout=120)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize(
    "target", [pytest.param("sqlite", marks=pytest.mark.e2e), pytest.param("postgresql", marks=pytest.mark.ha)]
)
def test_restore_of_a_busy_mesh(mesh, tmp_path, ftp, request, target):
    admin, ada, eve = User(mesh.api.identity), User(mesh.login("ada")), User(mesh.login("eve"))
    admin.configure_credits(True)
    admin.grant_credits("ada", 300)
    job = ada.shell(COMMAND, [{}] * 24, files={"in": DATA}, outputs=("out",), arguments=(str(mesh.shared),))
    wait_for(lambda: ada.get(job).counts.succeeded, "a result")
    run(mesh, "backup", tmp_path / "mesh.zip")
    (mesh.shared / "go").touch()
    ada.wait(job)
    admin.grant_credits("ada", 1000)
    mesh.kill(DRIVER)
    shutil.rmtree(mesh.home)
    mesh.api.close()
    mesh._api = None  # The driver issues a new certificate for the administrator.

    options = ["--state", request.getfixturevalue("postgres").create_database()] if target == "postgresql" else []
    plan = run(mesh, "restore", tmp_path / "mesh.zip", "--storage", ftp, *options, "--revoke", "eve", "--yes")
    assert "unfinished batch tasks" in plan
    mesh.start_driver()

    for task in ada.tasks(job):
        digest = hash_content(DATA + b"%d\n" % task.index)
        assert [file.sha256 for file in task.outputs] == [digest]
        download_file(ada.driver.identity, f"/v1/jobs/{job}/files/{digest}", digest, tmp_path / "out")
    assert ada.get_credits().accounts == (CreditAccount("ada", 60, spent=240),)
    balances = Counter()
    for transfer in User(mesh.api.identity).list_transfers(count=1000):
        balances.update({transfer.source: -transfer.amount, transfer.destination: transfer.amount})
    assert (balances["ada"], balances["ada/reserved"]) == (60, 0)
    with pytest.raises(AuthenticationError, match="revoked"):
        eve.list_jobs()
    assert not (mesh.home / "driver" / "job-files").exists()

    with mesh.dask_client(ada.driver.identity) as client:
        assert client.submit(abs, -1).result() == 1

    (tmp_path / "ftp" / "mesh").rename(tmp_path / "ftp" / "away")
    with pytest.raises(RequestRejectedError, match=r"cannot use its file store ftp://mesh:\*\*\*@") as error:
        upload_file(ada.driver.identity, f"/v1/job-files/{hash_content(b'new')}", BytesIO(b"new"), 3)
    assert error.value.status == 503


@pytest.mark.ha
def test_work_continues_across_moves(mesh, postgres, tmp_path):
    ada = User(mesh.login("ada"))
    with mesh.dask_client(ada.driver.identity) as client:
        future = client.submit(wait_for_file, str(mesh.shared / "go"))
        job = ada.shell("true", files={"in": DATA})
        scheduler = mesh.scheduler_process()
        for options in ([postgres.create_database(), "--storage", tmp_path / "files"], ["sqlite"]):
            mesh.terminate([DRIVER])
            run(mesh, "state", "move", "--to", *options)
            mesh.start_driver()
            mesh.wait_for_workers("desk")
            digest = hash_content(DATA)
            download_file(ada.driver.identity, f"/v1/jobs/{job}/files/{digest}", digest, tmp_path / "in")
        (mesh.shared / "go").touch()
        assert future.result(timeout=60) == str(mesh.shared / "go")
        assert mesh.scheduler_process() == scheduler


@pytest.mark.e2e
def test_schedulers_cannot_see_the_file_store(tmp_path):
    with new_cluster(tmp_path) as mesh:
        (mesh.shared / "data").touch()
        mesh.start_driver("--storage", str(mesh.shared / "files"))
        (mesh.shared / "files").chmod(0o755)  # The sandbox must hide it even from the driver's own user ID.
        (mesh.shared / "files" / "computemesh.id").chmod(0o644)
        with mesh.dask_client(mesh.login("ada")) as client:
            assert client.run_on_scheduler(read_file, mesh.shared / "data") == b""
            with pytest.raises((FileNotFoundError, PermissionError)):
                client.run_on_scheduler(read_file, mesh.shared / "files" / "computemesh.id")
