"""Reuse of clusters, and allocations on nodes whose agents are simulated. No scheduler runs."""

import asyncio
import datetime
import json
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from computemesh._version import __version__
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.clusters.cluster import Cluster, limit_demand
from computemesh.driver.clusters.service import choose_driver
from computemesh.driver.state.caller import Caller, set_caller
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.model import DriverRecord
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.environments.compatibility import MAX_PACKAGES
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import AllocationState, AllocationStatus, ClusterRequest, Demand
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.models.node import HarvestState, NodeInfo, TaskAllowlist
from computemesh.protocol.agent import Heartbeat, Hello
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.scheduler import DemandReport
from computemesh.testing import async_wait_for

MESH = Package("computemesh", __version__, f"computemesh-{__version__}-py3-none-any.whl", "0" * 64)
PROJECT = Package("project", "1.0", "project-1.0-py3-none-any.whl", "1" * 64, fingerprint="ab")


def request(*packages, cluster=""):
    return ClusterRequest(EnvironmentSpec("3.11", (MESH, *packages)), cluster=cluster)


run_cluster = Cluster.run


@pytest.fixture
async def driver(tmp_path, monkeypatch):
    async def run(cluster):
        cluster.accepts_workers = True
        await asyncio.Event().wait()

    monkeypatch.setattr(Cluster, "run", run)
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))
    monkeypatch.setattr(driver.wheels, "missing", lambda *_: [])
    yield driver
    await driver.stop()


def join(driver, name, ram=10**9, **heartbeat):
    driver.events.record("node-enrolled", "", name)
    hello = Hello(
        version=driver.versions.protocol, incarnation=1, info=NodeInfo(name, computemesh=__version__, ram=ram)
    )
    driver.agents.connect(name, hello, Mock(address="10.0.0.1", requested_host="driver"))
    report(driver, name, **heartbeat)


def report(driver, node, *allocations, **fields):
    driver.agents.handle_message(node, Heartbeat(sequence=1, allocations=allocations, **fields))


def running(cluster, **fields):
    status = AllocationStatus(cluster.id, AllocationState.RUNNING, "tls://w:1", 1, 0, cluster.record.environment.digest)
    return replace(status, **fields)


async def start(driver, *packages):
    cluster = driver.clusters.start("alice", request(*packages))
    cluster.demand = DemandReport(demand=(Demand(10),), clients=1)
    cluster.probe_worker = lambda address: asyncio.sleep(0, "")
    await asyncio.sleep(0)
    await driver.allocations.run_round()
    return cluster


async def test_cluster_is_shared_by_one_user(driver):
    first = driver.clusters.start("alice", request(PROJECT))
    assert driver.clusters.start("alice", request()) is first
    assert driver.clusters.start("bob", request(PROJECT)) is not first


async def test_edited_project_gets_new_cluster(driver):
    first, edited = driver.clusters.start("alice", request(PROJECT)), replace(PROJECT, sha256="2" * 64)
    assert driver.clusters.start("alice", request(edited, cluster=first.id)) is first
    assert driver.clusters.start("alice", request(edited)) is not first


async def test_removing_failed_package_gets_new_cluster(driver):
    join(driver, "desk")
    cluster = await start(driver, PROJECT)
    report(driver, "desk", AllocationStatus(cluster.id, AllocationState.FAILED, error="no wheel"))
    await driver.allocations.run_round()
    assert cluster.notice.error == "No node can run your environment. On desk: no wheel"
    assert driver.clusters.start("alice", request()) is not cluster


async def test_new_client_retries_failed_nodes(driver):
    join(driver, "desk")
    cluster = await start(driver)
    report(driver, "desk", AllocationStatus(cluster.id, AllocationState.FAILED, error="index down"))
    await driver.allocations.run_round()
    assert await start(driver) is cluster
    assert (list(cluster.allocations), cluster.notice.error) == (["desk"], "")


async def test_tasks_wait_for_node_that_worked(driver):
    join(driver, "desk")
    join(driver, "old")
    cluster = await start(driver)
    report(driver, "desk", running(cluster))
    report(driver, "old", AllocationStatus(cluster.id, AllocationState.FAILED, error="no wheel"))
    report(driver, "desk", harvest=HarvestState.IN_USE)
    for _ in range(2):
        await driver.allocations.run_round()
    assert (cluster.allocations, cluster.notice.error) == ({}, "")


async def test_failed_update_blocks_only_that_node(driver):
    join(driver, "desk")
    join(driver, "old")
    cluster = await start(driver)
    report(driver, "desk", running(cluster))
    report(driver, "old", running(cluster, environment="previous", error="no wheel"))
    await driver.allocations.run_round()
    assert {node: allocation.slots for node, allocation in cluster.allocations.items()} == {"desk": 1, "old": 0}


async def test_offline_node_is_not_starting(driver):
    join(driver, "desk")
    cluster = await start(driver)
    driver.nodes.mark_disconnected("desk", 1)
    assert cluster.describe().allocations["desk"].state is AllocationState.SUSPENDED


async def test_policy_that_allows_threads_is_usable(driver):
    join(driver, "desk", task_allowlist=TaskAllowlist(executors=("thread",)))
    join(driver, "strict", task_allowlist=TaskAllowlist(executors=("process",)))
    assert (await start(driver)).allocations.keys() == {"desk"}


async def test_huge_numbers_do_not_stop_allocation(driver):
    join(driver, "desk")
    join(driver, "liar", ram=10**400)
    cluster = await start(driver)
    cluster.demand = limit_demand(DemandReport(demand=(Demand(10**3000, 10**3000), Demand(1)), clients=10**3000), ())
    report(driver, "desk", running(cluster, slots=10**400, running=10**400))
    await driver.allocations.run_round()
    assert json.loads(json.dumps(to_builtins(cluster.describe())))["slots"] == 1


async def test_restricted_node_does_not_delay_failure(driver):
    join(driver, "desk")
    join(driver, "strict", task_allowlist=TaskAllowlist(executors=("process",)))
    cluster = await start(driver)
    report(driver, "desk", AllocationStatus(cluster.id, AllocationState.FAILED, error="no wheel"))
    await driver.allocations.run_round()
    assert cluster.notice.error == "No node can run your environment. On desk: no wheel"

    for demand in (), (Demand(1, nodes=("strict",)),):
        cluster.demand = DemandReport(demand=demand, clients=1)
        await driver.allocations.run_round()
        assert not cluster.notice.error
    assert cluster.allocations.keys() == {"strict"}


async def test_too_many_added_packages_are_reported(driver):
    cluster = await start(driver, *(Package(f"p{number}", "1") for number in range(MAX_PACKAGES - 1)))
    cluster.supervisor.started = True
    updates = asyncio.create_task(cluster._install_packages(driver.drivers.own))
    assert driver.clusters.start("alice", request(PROJECT)) is cluster
    await cluster.wait_until_settled(5)
    assert f"the limit is {MAX_PACKAGES}" in cluster.describe().error
    assert updates.cancel()


async def test_no_certificates_without_lease(driver):
    join(driver, "desk")
    cluster = await start(driver)
    allocation = cluster.allocations["desk"]
    cluster.reconfigure()
    for expired in True, False:
        driver.drivers.set_lease_expired(expired)
        await driver.allocations.run_round()
        assert (allocation.configured_at < 0) == expired


@pytest.mark.parametrize(("starts", "errors", "failed"), [(0, 1, True), (1, 20, False), (1, 21, True)])
async def test_only_known_scheduler_is_retried(driver, monkeypatch, starts, errors, failed):
    cluster = await start(driver)
    cluster.scheduler_starts = starts
    monkeypatch.setattr("computemesh.driver.clusters.cluster.START_RETRY_INTERVAL", 0)
    outcomes = [EnvironmentBuildError("the index is down")] * errors + [None]
    monkeypatch.setattr(driver.drivers.own, "prepare", AsyncMock(side_effect=outcomes))
    monkeypatch.setattr(cluster.supervisor, "run", AsyncMock())
    await run_cluster(cluster)
    assert cluster.failed == failed


async def test_revocation_outlasts_outage(driver, monkeypatch):
    await start(driver)
    with monkeypatch.context() as patch:
        patch.setattr(Journal, "append", Mock(side_effect=StoreUnavailableError("down")))
        with pytest.raises(StoreUnavailableError):
            driver.clusters.revoke("alice")
    driver.clusters.check()
    assert not driver.clusters.list()


async def test_failed_stop_changes_nothing(driver, monkeypatch):
    cluster = await start(driver)
    with monkeypatch.context() as patch:
        patch.setattr(Journal, "append", Mock(side_effect=OSError("disk full")))
        with pytest.raises(OSError, match="disk full"):
            driver.clusters.stop(cluster, "it was idle")
    assert driver.clusters.list() == [cluster]


async def test_no_cluster_starts_during_shutdown(driver):
    await start(driver)
    shutdown = asyncio.create_task(driver.clusters.stop_all("test"))
    await asyncio.sleep(0)
    with pytest.raises(RequestRejectedError, match="is stopping"):
        driver.clusters.start("alice", request())
    await shutdown
    assert not driver.events.state.clusters


async def test_checks_continue_after_error(driver, monkeypatch):
    monkeypatch.setattr("computemesh.driver.core.CHECK_INTERVAL", 0.01)
    check = Mock(side_effect=OSError, __qualname__="check")
    monkeypatch.setattr(driver.clusters, "check", check)
    await driver.start()
    await async_wait_for(lambda: check.call_count > 1)


async def test_removed_node_is_forgotten(driver):
    join(driver, "desk")
    runtimes = driver.nodes.registry._runtimes
    driver.agents.remove_from_mesh("desk")
    await driver.allocations.run_round()
    assert "desk" not in runtimes


async def test_stopping_scheduler_has_memory_limit(driver, monkeypatch):
    host, exited = driver.drivers.own, asyncio.Event()
    state = Mock(pid=7, work="/", layer=host.sandboxes.template.layer)
    process = AsyncMock(state=state, stderr=None, wait=exited.wait, kill=Mock(side_effect=exited.set))
    monkeypatch.setattr("computemesh.driver.clusters.host.SchedulerProcess.find", lambda _file: process)
    monkeypatch.setattr("computemesh.driver.clusters.host.find_violations", lambda *_: {7: "too much memory"})
    (host.directory / "alice-1").mkdir()
    host.adopt()
    removal = asyncio.create_task(host.remove("alice-1", graceful=True))
    await async_wait_for(lambda: process.stop.await_count)
    await host.enforce_limits()
    await removal
    process.kill.assert_called_once()


def test_schedulers_are_spread():
    drivers = [DriverRecord(name, "", "", isolating=name != "c") for name in "abc"]

    def choose(user, *hosts, allow_unsandboxed=False):
        return choose_driver(user, drivers, [Mock(user="alice", driver=host) for host in hosts], allow_unsandboxed)

    assert choose("bob", "a", "b") == "c"
    assert choose("alice", *"aabbc") == choose("bob", *"aabbc", allow_unsandboxed=True) == "c"
    assert choose("bob", *"aabbc") == "a"  # Driver c cannot isolate Bob from Alice.


def test_report_names_only_known_nodes():
    names = ("desk", "invented", "desk")
    report = DemandReport(demand=(Demand(1, nodes=names), Demand(2)), busy=dict.fromkeys(names, 1), data_nodes=names)
    assert limit_demand(report, {"desk"}) == DemandReport(
        demand=(Demand(1, nodes=("desk",)), Demand(2)), busy={"desk": 1}, data_nodes=("desk",)
    )


async def test_event_names_only_own_nodes(driver):
    join(driver, "desk")
    join(driver, "private", task_allowlist=TaskAllowlist(users=("bob",)))
    cluster = await start(driver)
    for node in ("desk", "private"):
        cluster.record_untrusted_event("certificate-rejected", "", node, {})
    assert [record.node for record in driver.events.newest(2)] == ["desk", ""]


async def test_occupied_slot_counts_toward_quota(driver):
    async def get_slots(cluster, **statuses):
        for node, status in statuses.items():
            report(driver, node, status)
        for _ in range(2):
            await driver.allocations.run_round()
        return {node: allocation.slots for node, allocation in cluster.allocations.items()}

    driver.events.state.quotas["alice"] = {"max_slots": 1}
    join(driver, "desk")
    cluster = await start(driver)
    join(driver, "rack")
    cluster.demand = DemandReport(demand=(Demand(1, nodes=("rack",)),), data_nodes=("desk",), clients=1)
    assert await get_slots(cluster, desk=running(cluster, occupied=1)) == {"desk": 0, "rack": 0}
    assert cluster.notice.waiting_reason == "Your running tasks occupy your quota of 1 slot."
    assert driver.allocations._sent["desk"].at_quota == (cluster.id,)
    assert await get_slots(cluster, desk=running(cluster, slots=0)) == {"desk": 0, "rack": 1}


async def test_stopping_cluster_is_one_change(driver):
    for node in ("desk", "rack"):
        join(driver, node)
    cluster = await start(driver)
    driver.auth._change_limiter = Mock()
    set_caller(Caller("alice", "10.0.0.2"))
    driver.clusters.stop(cluster, "test")
    driver.auth._change_limiter.charge.assert_called_once()
