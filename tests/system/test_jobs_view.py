"""Batch jobs, named SDK jobs and credits in the driver's job list and in the dashboard."""

from __future__ import annotations

import re
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from distributed import Client, Future, wait

from computemesh.exceptions import RequestRejectedError
from computemesh.kernel.client import job_store
from computemesh.models.batch import CancelSummary, TaskCounts
from computemesh.models.jobs import DetachedJobRecord
from computemesh.security.certificates import Role
from computemesh.testing import MeshHarness
from computemesh.testing.browser import JupyterLab, chromium
from tests.system.conftest import new_cluster, wait_for_file
from tests.system.jobs import WAIT_FOR_FILE, User
from tests.system.lab import accessibility_violations, click_and_confirm, row, show_panel

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.start_driver()
        cluster.start_node("desk", "--threads", "2")
        cluster.wait_for_nodes("desk")
        yield cluster


@pytest.fixture(scope="module")
def ada(mesh: MeshHarness) -> User:
    return User(mesh.login("ada"))


@pytest.fixture(scope="module")
def bob(mesh: MeshHarness) -> User:
    return User(mesh.login("bob"))


def keep(client: Client, name: str, *futures: Future) -> None:
    record = DetachedJobRecord(name, "mallory", "map", "abs", len(futures), time.time(), time.time() + 3600)
    job_store.publish(client, record, [future.key for future in futures])


def start_blocked(mesh: MeshHarness, user: User, count: int, name: str) -> str:
    directory = Path(tempfile.mkdtemp(dir=mesh.shared))
    directory.chmod(0o777)
    return user.shell(WAIT_FOR_FILE, [{}] * count, arguments=(str(directory),), name=name)


def test_sdk_jobs_are_listed(mesh: MeshHarness, ada: User, bob: User) -> None:
    batch = ada.shell("echo 1", name="twin")
    ada.wait(batch)
    with mesh.dask_client(ada.driver.identity) as client, chromium(1400) as page:
        done = client.submit(abs, -1)
        wait(done)
        blocked = client.submit(wait_for_file, str(mesh.shared / "never"))
        keep(client, "nightly", done, blocked)
        keep(client, "twin", done)
        listed = [(job["id"], job["kind"], job["user"]) for job in ada.driver.get("/v1/jobs")]
        assert listed[:3] == [("twin", "sdk", "ada"), ("nightly", "sdk", "ada"), (batch, "shell", "ada")]
        assert bob.driver.get("/v1/jobs") == []
        with pytest.raises(RequestRejectedError, match="You have no job"):
            bob.cancel("nightly")
        with pytest.raises(RequestRejectedError, match=f"2 jobs named 'twin'.*{batch}"):
            ada.cancel("twin")
        with pytest.raises(RequestRejectedError, match=re.escape("mesh.job('nightly')")):
            ada.log("nightly")

        page.goto(ada.driver.sign_in_url())
        for name in ("nightly: abs", "twin: abs", batch):
            page.get_by_role("rowheader", name=name).wait_for()

        ada.wait_for_counts("nightly", running=1)
        assert ada.cancel("nightly") == CancelSummary(pending=0, running=1, finished=1)
        assert ada.wait("nightly").counts == TaskCounts(succeeded=1, cancelled=1)
        assert done.result() == 1
        cluster = client.security.cluster
    ada.driver.post("/v1/stop-cluster", {"cluster": cluster})


def test_inspect_and_retry(mesh: MeshHarness, ada: User, bob: User) -> None:
    command = f'echo "{MARKUP}"; [ $MESH_TASK != 27 ] && echo $MESH_TASK'
    job = ada.shell(command, [{"x": x} for x in range(30)], name="sweep", retries=0)
    ada.wait(job)
    with chromium(1400) as page:
        page.goto(ada.driver.sign_in_url())
        page.get_by_role("button", name="sweep").click()
        page.get_by_role("button", name="Task 24").wait_for()
        assert page.get_by_role("list", name=f"Tasks of {job}").get_by_role("listitem").count() == 25
        page.get_by_role("button", name="Next").click()
        page.get_by_role("button", name="Task 29").click()
        assert page.get_by_role("region", name="Result of task 29").text_content() == "29"
        page.get_by_label("Filter tasks by status").select_option("failed")
        page.get_by_role("button", name="Task 29").wait_for(state="detached")
        page.get_by_role("button", name="Task 27").click()
        assert MARKUP in page.get_by_role("region", name="Log of task 27").text_content()
        assert accessibility_violations(page) == []
        click_and_confirm(page, "^Retry$", "Retry 1 task?")
        ada.wait_for_log(job, MARKUP, 31)
        ada.wait(job)

        page.goto("about:blank")
        page.goto(mesh.api.sign_in_url())
        page.get_by_role("button", name="sweep").click()
        page.get_by_text("Only ada can see the tasks").wait_for()
        assert page.get_by_role("button", name="Retry").count() == 0
    for client, message in ((mesh.api, "belongs to ada"), (bob.driver, "You have no job")):
        for path, body in (("details/job-task", {"name": job, "index": 0}), ("retry-job", {"job": job})):
            with pytest.raises(RequestRejectedError, match=message):
                client.post(f"/v1/{path}", body)


def test_follow_and_cancel_in_jupyterlab(mesh: MeshHarness, ada: User, bob: User, tmp_path: Path) -> None:
    with JupyterLab(mesh.get_home("ada"), tmp_path) as lab, chromium() as page:
        job = start_blocked(mesh, ada, 1002, "blocked")
        ada.wait_for_counts(job, running=2)
        assert ada.driver.get("/v1/summary")["running"] == 2
        assert bob.driver.get("/v1/summary")["running"] == 0
        context = ada.driver.identity.client_context((Role.DRIVER,))
        with urllib.request.urlopen(f"https://{mesh.address}/metrics", context=context) as response:
            assert b'computemesh_batch_tasks{state="pending"} 1000.0' in response.read()

        page.goto(bob.driver.sign_in_url())
        page.get_by_text("No active or recent jobs.").wait_for()
        page.get_by_role("button", name="desk").click()
        page.get_by_role("row", name=re.compile(r"batch task.* MB")).first.wait_for()
        assert page.get_by_text("PID").count() == 0, "the process names of another user are private"
        assert job not in page.content()

        lab.open(page)
        panel = show_panel(page)
        panel.get_by_text("1,000 tasks waiting for a node").wait_for()
        row(panel, "desk", "busy").get_by_role("button", name="desk").click()
        panel.get_by_role("button", name="Task 0").click()
        panel.get_by_label("Filter tasks by status").select_option("running")
        panel.get_by_role("button", name="Task 24").wait_for(state="detached")
        click_and_confirm(panel, "^Cancel$", "Cancel this job?")
        assert ada.wait(job).counts == TaskCounts(cancelled=1002)


def test_credits(mesh: MeshHarness, ada: User, bob: User) -> None:
    with chromium(340) as page:
        page.goto(ada.driver.sign_in_url())
        page.get_by_role("tab", name="Credits").click()
        page.get_by_text("mesh credits enable").wait_for()
        mesh.api.post("/v1/credits/settings", {"enabled": True})
        try:
            mesh.api.post("/v1/credits/grants", {"user": "bob", "amount": 777})
            mesh.api.post("/v1/credits/grants", {"user": "ada", "amount": 500, "note": "welcome"})
            ada.wait(ada.shell("echo 1", [{}] * 2))
            page.get_by_text("Paid to the mesh").nth(1).wait_for()
            view = page.get_by_role("region", name="Accounts and history")
            view.get_by_role("definition").filter(has_text="20").wait_for()
            assert view.get_by_role("definition").all_text_contents() == ["480", "0", "20", "0"]
            assert "777" not in re.sub(r"job-\w+", "", view.text_content())
            assert accessibility_violations(page) == []

            page.goto("about:blank")
            page.goto(mesh.api.sign_in_url())
            page.get_by_role("tab", name="Credits").click()
            page.get_by_role("row", name="bob 777").wait_for()
            assert accessibility_violations(page) == []
        finally:
            mesh.api.post("/v1/credits/settings", {"enabled": False})
