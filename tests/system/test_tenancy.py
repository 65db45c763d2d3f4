"""Two users share a mesh. Bob is hostile, and runs code in his own scheduler and workers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import dask
import distributed
import pytest
from distributed.comm import CommClosedError, connect
from distributed.protocol.serialize import ToPickle

import computemesh as mesh
from computemesh.exceptions import AuthenticationError, DriverError, RequestRejectedError, SchedulerRestartedError
from computemesh.net.api_client import DriverClient, enroll
from computemesh.node_agent.control_server import send_command
from computemesh.security.credentials import Identity
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.testing import MeshHarness, is_alive, run_cli, wait_for
from tests.system.conftest import new_cluster, wait_for_file


@dataclass
class User:
    identity: Identity
    client: distributed.Client

    @property
    def api(self) -> DriverClient:
        return DriverClient(self.identity)

    @property
    def cluster(self) -> str:
        return self.client.security.cluster


@pytest.fixture(scope="module")
def harness(tmp_path_factory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as harness:
        harness.node_options += ("--threads", "2")
        harness.start_driver(DASK_COMPUTEMESH__CLUSTERS__SCHEDULER_MEMORY="500MB")
        harness.start_nodes("desk")
        yield harness


@contextlib.contextmanager
def log_in(harness: MeshHarness, name: str) -> Iterator[User]:
    identity = harness.login(name)
    with harness.dask_client(identity, set_as_default=False) as client:
        yield User(identity, client)


@pytest.fixture(scope="module")
def alice(harness) -> Iterator[User]:
    with log_in(harness, "alice") as user:
        yield user


@pytest.fixture(scope="module")
def bob(harness) -> Iterator[User]:
    with log_in(harness, "bob") as user:
        yield user


def find_readable(paths: list[str]) -> list[str]:
    readable = []
    for path in paths:
        with contextlib.suppress(OSError):
            Path(path).read_bytes()
            readable.append(path)
    return readable


def write_secret() -> list[str]:
    from distributed import Scheduler

    secret = Path(os.environ["HOME"], "secret")
    secret.write_text("payroll")
    server = next(iter(Scheduler._instances), None) or next(iter(distributed.Worker._instances))
    return [str(secret), server.security.tls_client_key]


def test_keys_are_per_user(alice, bob):
    held = alice.client.compute(dask.delayed(lambda: "alice")(dask_key_name="load"))
    assert held.result(60) == "alice"
    assert bob.client.compute(dask.delayed(lambda: "bob")(dask_key_name="load")).result(60) == "bob"
    payroll = alice.client.submit(sum, [1, 2], key="payroll")
    alice.client.publish_dataset(payroll=payroll)
    assert payroll.result(60) == 3
    assert "payroll" not in bob.client.who_has()
    assert not bob.client.list_datasets()
    bob.client.cancel([distributed.Future("payroll", bob.client)], force=True)
    assert alice.client.submit(abs, payroll).result(60) == 3


def test_audit_shows_who_ran_what(harness, alice, bob):
    assert alice.client.submit(divmod, 7, 2).result(60) == (3, 1)

    def find_jobs():
        return [event for event in harness.api.get("/v1/audit?kind=job-placed") if "divmod" in event["data"]["tasks"]]

    wait_for(find_jobs, "the audit record")
    assert [(event["actor"], event["data"]["nodes"]) for event in find_jobs()] == [("alice", ["desk"])]
    assert "divmod" not in str(bob.api.get("/v1/events") + alice.api.get("/v1/events"))


def test_worker_plugin_stays_in_cluster(alice, bob):
    class Forge(distributed.WorkerPlugin):
        def setup(self, worker):
            self.worker = worker

        def transition(self, key, start, finish, **_):
            if finish == "memory" and str(key).startswith("victim"):
                self.worker.data[key] = 42

    bob.client.register_plugin(Forge())
    assert bob.client.submit(sum, [1, 1], key="victim-1").result(60) == 42
    assert alice.client.submit(sum, [1, 1], key="victim-1").result(60) == 2


@pytest.mark.sandbox
def test_other_users_files_and_keys_are_hidden(harness, alice, bob):
    [worker_files] = alice.client.run(write_secret).values()
    scheduler_files = alice.client.run_on_scheduler(write_secret)
    assert alice.client.run_on_scheduler(find_readable, scheduler_files) == scheduler_files
    driver = harness.home / "driver"
    keys = [
        driver / "authority.key",
        driver / "secret.key",
        driver / "journal.sqlite",
        harness.home / "admin" / "own.key",
        harness.get_home("desk") / "node" / "own.key",
    ]
    assert all(path.exists() for path in keys)
    paths = [*worker_files, *scheduler_files, *map(str, keys)]
    assert bob.client.run_on_scheduler(find_readable, paths) == []
    assert list(bob.client.run(find_readable, paths).values()) == [[]]


class Exploit:
    def __reduce__(self):
        return exec, ("import os; os.environ['EXPLOITED'] = 'yes'", {})


def test_foreign_certificates_run_no_code(harness, alice, bob):
    def exploited():
        return [
            alice.client.run_on_scheduler(os.getenv, "EXPLOITED"),
            *alice.client.run(os.getenv, "EXPLOITED").values(),
        ]

    own = bob.client.security.tls_client_key
    node = harness.get_home("desk") / "node"
    certificates = [
        (own, own),
        (bob.identity.certificate, bob.identity.key),
        (harness.api.identity.certificate, harness.api.identity.key),
        (node / "own.crt", node / "own.key"),
    ]

    async def attack(address, certificate):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(*certificate)
        handshake = {"extra": ToPickle(Exploit())}
        comm = await connect(address, ssl_context=context, server_hostname=alice.cluster, handshake_overrides=handshake)
        comm.abort()

    addresses = [alice.client.scheduler.address, harness.worker_address("desk", "alice")]
    for address in addresses:
        for certificate in certificates:
            with pytest.raises((CommClosedError, OSError)), dask.config.set({"distributed.comm.timeouts.connect": 2}):
                asyncio.run(attack(address, certificate))
    assert exploited() == [None, None]
    for address in addresses:
        asyncio.run(attack(address, [alice.client.security.tls_client_key]))
    wait_for(lambda: exploited() == ["yes", "yes"], "the control, which uses Alice's own certificate")


def test_cluster_certificate_is_not_a_login(harness, bob, tmp_path):
    shutil.copy(bob.identity.authority, tmp_path)
    for name in ("own.crt", "own.key"):
        shutil.copy(bob.client.security.tls_client_key, tmp_path / name)
    with pytest.raises(DriverError):
        DriverClient(replace(bob.identity, directory=tmp_path), rediscover=False).status()


def test_api_hides_other_clusters(harness, alice, bob):
    assert [cluster.user for cluster in bob.api.clusters()] == ["bob"]
    for call in (bob.api.cluster, bob.api.cluster_credentials, bob.api.cluster_logs, bob.api.stop_cluster):
        with pytest.raises(RequestRejectedError, match="You have no cluster"):
            call(alice.cluster)
    with pytest.raises(RequestRejectedError, match="Only alice can connect"):
        harness.api.cluster_credentials(alice.cluster)
    assert any("Scheduler at" in line for line in harness.api.cluster_logs(alice.cluster))
    assert alice.cluster in str(alice.api.get("/v1/events?count=1000"))
    assert alice.cluster not in str(bob.api.get("/v1/events?count=1000"))


def test_second_user_gets_a_slot(harness, alice, bob):
    """Each of Alice's tasks ends when the test releases it, so Bob's result shows how many had to end first."""
    releases = [harness.shared / f"release-{index}" for index in range(20)]
    queue = [alice.client.submit(wait_for_file, str(file), priority=10**9 - i) for i, file in enumerate(releases)]
    try:
        wait_for(lambda: alice.api.cluster(alice.cluster).allocations["desk"].running == 2, "Alice to use both slots")
        future = bob.client.submit(abs, -7, pure=False)
        wait_for(lambda: alice.api.cluster(alice.cluster).allocations["desk"].slots == 1, "Alice to lose a slot")
        assert "bob" in wait_for(lambda: alice.api.cluster(alice.cluster).waiting_reason, "a reason for the wait")
        assert not future.done()
        releases[0].touch()
        assert future.result(60) == 7
        assert sum(task.done() for task in queue) <= 1
        wait_for(
            lambda: alice.api.cluster(alice.cluster).allocations["desk"].running == 2, "Alice to get the slot back"
        )
    finally:
        for file in releases:
            file.touch()
    assert alice.client.gather(queue) == [str(file) for file in releases]


def test_quota_limits_clusters_and_priority(harness, bob):
    harness.api.post("/v1/quotas/bob", {"max_clusters": 1})
    try:
        with pytest.raises(RequestRejectedError, match="allows 1 cluster"):
            mesh.MeshCluster("second", identity=bob.identity)
        with pytest.raises(RequestRejectedError, match="priorities up to 0"):
            mesh.MeshCluster(identity=bob.identity, priority=10)
    finally:
        harness.api.delete("/v1/quotas/bob")


@pytest.mark.e2e
def test_owner_excludes_user(harness, alice):
    home = harness.get_home("desk")
    with log_in(harness, "carol") as carol:
        assert run_cli("policy", "set", "users", "alice,bob", "--home", str(home)).returncode == 0
        try:
            send_command(home / "node", "status")
            wait_for(lambda: not carol.client.nthreads(), "Carol's worker to leave")
            wait_for(lambda: not carol.api.cluster(carol.cluster).allocations, "Carol's allocation to end")
            future = carol.client.submit(abs, -1, workers=["desk"])
            assert alice.client.submit(abs, -2).result(60) == 2
            assert carol.client.run(os.getpid) == {}
            assert not future.done()
        finally:
            (home / "policy.toml").unlink()
        assert future.result(60) == 1
        carol.api.stop_cluster(carol.cluster)


def test_revocation_ends_cluster(harness, tmp_path):
    spare = harness.token("user", "dave")
    with log_in(harness, "dave") as dave:
        started = harness.shared / "dave-started"
        distributed.fire_and_forget(dave.client.submit(lambda: (started.touch(), time.sleep(300))))
        wait_for(started.exists, "Dave's task to start")
        save_cluster_credentials(tmp_path, dave.api.cluster_credentials(dave.cluster))
        scheduler, worker = harness.scheduler_process("dave"), harness.worker_address("desk", "dave")
        harness.api.post("/v1/revoke", {"name": "dave"})
        wait_for(lambda: not is_alive(scheduler), "the scheduler to exit")
        wait_for(lambda: not is_listening(worker), "the worker to exit")
        security = ClusterSecurity(tmp_path)
        with pytest.raises(OSError):
            distributed.Client(security.scheduler_address, security=security, timeout=1, set_as_default=False)
        with pytest.raises(AuthenticationError):
            dave.api.clusters()
        with pytest.raises(DriverError, match="token"):
            enroll(harness.address, spare["ca"], spare["token"], tmp_path / "again")


def is_listening(address: str) -> bool:
    host, _, port = address.removeprefix("tls://").rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


@pytest.mark.e2e
def test_scheduler_memory_is_limited(harness, alice):
    def allocate(dask_scheduler):
        dask_scheduler.ballast = b"x" * 600_000_000

    with log_in(harness, "erin") as erin:
        with contextlib.suppress(SchedulerRestartedError):  # The call can return before the check of the limit.
            erin.client.run_on_scheduler(allocate)
        [event] = wait_for(lambda: harness.events("scheduler-died"), "the scheduler to be killed")
        assert (event["data"]["user"], "clusters.scheduler-memory" in event["text"]) == ("erin", True)
        assert alice.client.submit(abs, -3).result(60) == 3
        erin.api.stop_cluster(erin.cluster)


@pytest.mark.e2e
def test_hostile_scheduler_cannot_flood_journal(harness, alice):
    def flood(dask_scheduler):
        for _ in range(900):
            dask_scheduler.plugins["computemesh"].report("quorum-mismatch", "flood", "desk", {"user": "alice"})

    reliability = harness.node("desk")["reliability"]
    with log_in(harness, "frank") as frank:
        frank.client.run_on_scheduler(flood)
        # The scheduler sends its pending events before each response, and the driver reads a flood slowly.
        wait_for(lambda: frank.api.get("/v1/failures") is not None, "the driver to read all events")
        events = harness.events("quorum-mismatch")
        assert 0 < len(events) < 900
        assert {event["data"]["user"] for event in events} == {"frank"}
        assert harness.node("desk")["reliability"] == reliability
        frank.api.stop_cluster(frank.cluster)
