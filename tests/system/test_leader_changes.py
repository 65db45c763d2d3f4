"""Clients, agents and dashboards follow the leader of three real drivers."""

from __future__ import annotations

import asyncio
import json
import signal
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from computemesh.dashboard.feed_client import FeedClient
from computemesh.kernel.batch.handle import BatchJob
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec, TaskState
from computemesh.net.api_client import DriverClient, enroll
from computemesh.net.job_client import JobClient
from computemesh.testing import MeshHarness, async_wait_for, wait_for
from computemesh.testing.services import PostgresServer

pytestmark = pytest.mark.ha


@pytest.fixture
def mesh(tmp_path):
    with PostgresServer() as database, MeshHarness() as harness:
        harness.start_driver("--state", database.url, "--storage", str(tmp_path / "storage"))
        harness.add_drivers("second", "third")
        yield harness


def login_at_follower(mesh):
    token = mesh.token("user", "ada")
    return enroll(mesh.get_address("second"), token["ca"], token["token"], mesh.get_home("ada") / "user")


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "stop"])
def test_work_follows_leader(mesh, fault):
    token, follower = mesh.token(), mesh.get_address("third")
    options = "--token", token["token"], "--ca", token["ca"], "--name", "desk", "--home", str(mesh.get_home("desk"))
    mesh.start_cli("desk", "join", follower, *options, *mesh.node_options, "--plain-logs")
    mesh.wait_for_nodes("desk")
    ada, admin = JobClient(DriverClient(login_at_follower(mesh), timeout=60)), JobClient(mesh.api)
    command = f"echo >> {mesh.shared}/starts; until [ -e {mesh.shared}/release ]; do sleep 0.1; done"
    job = BatchJob(ada, ada.submit(JobRequest(JobSpec(ExecutorKind.SHELL, command), [TaskSpec(msgspec.Raw(b"{}"))])))
    wait_for((mesh.shared / "starts").exists)

    with ThreadPoolExecutor() as pool:
        waits = pool.submit(job.wait, 120), pool.submit(ada.get, job.id, 50)
        mesh.processes["driver"].send_signal(fault)
        assert admin.grant_credits("ada", 5).balance == 5
        (mesh.shared / "release").touch()
        assert [wait.result().state for wait in waits] == [TaskState.SUCCEEDED] * 2
    assert (mesh.shared / "starts").read_text() == "\n"
    assert not mesh.events("node-dead")
    mesh.processes["driver"].kill()


async def test_feed_follows_leader(mesh):
    identity, leaders = await asyncio.to_thread(login_at_follower, mesh), []

    async def receive(text):
        if (message := json.loads(text)).get("topic") == "drivers":
            leaders.extend(row["address"] for row in message["data"]["drivers"] if row["role"] == "leader")

    feed = FeedClient(lambda: identity)
    feed.set_topics(subscriber := feed.subscribe(receive), ["drivers"])
    try:
        await async_wait_for(lambda: mesh.address in leaders)
        mesh.processes["driver"].send_signal(signal.SIGSTOP)
        await async_wait_for(lambda: leaders[-1] != mesh.address)
    finally:
        feed.unsubscribe(subscriber)
        mesh.processes["driver"].kill()


def test_follower_serves_installer(mesh):
    context = ssl.create_default_context(cafile=mesh.home / "admin" / "ca.crt")
    with urllib.request.urlopen(f"https://{mesh.get_address('second')}/install.sh", context=context) as response:
        script = response.read().decode()
    assert mesh.get_address("second") in script
    assert mesh.api.status().mesh in script
