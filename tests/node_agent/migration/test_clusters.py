"""A hostile user shares both nodes with another user, and reuses that user's process names and transfer IDs."""

from __future__ import annotations

import os
import random
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import dask
import msgspec
import pytest
import pytest_asyncio

from computemesh.node_agent.executors.process.migratable import ProcessUnavailableError
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.helper.settings import ServiceSettings, load_settings, settings_path
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.migration.registry import NO_WORKER, NodeHooks
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import (
    MigrationResolved,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.worker import SignalProcess, StartProcess
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from computemesh.testing import async_wait_for
from tests.node_agent.fake_driver import Authority
from tests.node_agent.migration.harness import (
    TRANSFER_IDS,
    Node,
    adopt,
    assert_intact,
    count_steps,
    get_store,
    in_thread,
    restore_snapshot,
    start_migration,
    take_snapshot,
    two_nodes,
    wait_for_status,
)

NAME = "m-00000001"
Pair = tuple[Node, Node]


@pytest.fixture
async def manager(tmp_path):
    """A listening manager without CRIU. The clusters ``ada`` and ``eve`` each have one snapshot of `NAME`."""
    authority = Authority()
    own, peer = (authority.identity(tmp_path / name, Role.NODE, name, "") for name in ("desk", "rack"))
    manager = MigrationManager(own, NodeHooks(Mock(), lambda: float("inf")), random.Random(0))
    await manager.start(Mock)
    manager.update_allowlist(AllowlistUpdate(valid=authority.issued))
    for cluster in ("ada", "eve"):
        manager.add_cluster(cluster)
        (own.directory / "snapshots" / cluster / NAME / ("0" * 16) / ("1" * 16)).mkdir(parents=True)
    manager.peer_context = peer.client_context(())
    yield manager
    await manager.close()


def list_snapshot_owners(tmp_path: Path) -> list[str]:
    return sorted(path.parent.name for path in tmp_path.glob(f"desk/snapshots/*/{NAME}"))


@pytest.mark.parametrize("name", ["", NAME, f"../ada/{NAME}"])
async def test_prune_stays_in_cluster(manager, tmp_path, name):
    manager.handle_message(PruneSnapshots(cluster="eve", name=name, keep=()))
    await async_wait_for(lambda: manager.clusters["eve"].registry.idle, "the end of the pruning")
    assert list_snapshot_owners(tmp_path) == (["ada", "eve"] if "/" in name else ["ada"])


async def test_stopped_cluster_loses_snapshots(manager, tmp_path):
    manager.add_cluster("unused")
    manager.remove_clusters(["eve"])
    await async_wait_for(lambda: list_snapshot_owners(tmp_path) == ["ada"], "the deletion")
    manager.resend_statuses()
    ((status,),) = (call.args for call in manager._node.send_to_driver.call_args_list)
    assert (status.cluster, status.phase, status.data) == ("ada", "inventory", {"name": NAME})
    assert list(manager.clusters) == ["ada"]


async def test_unknown_cluster_gets_failure(manager):
    manager.handle_message(TakeSnapshot(cluster="bob", transfer_id="1", name=NAME, destination=""))
    (status,) = manager._node.send_to_driver.call_args.args
    assert (status.cluster, status.transfer_id, status.phase) == ("bob", "1", "failed")


async def test_worker_cannot_name_a_path(manager, tmp_path):
    victim = tmp_path / "victim"
    victim.mkdir()
    migrations = manager.clusters["eve"]
    allocation = migrations.registry.allocation = Mock(container=Mock(tasks_directory=str(tmp_path / "desk")))
    for request in (SignalProcess(name="../victim", signal=9), StartProcess(name=str(victim))):
        migrations.handle_request(request)
    await async_wait_for(lambda: not migrations.registry._tasks, "the end of the requests")
    assert victim.exists()
    assert [call.args[0].text for call in allocation.send_to_worker.call_args_list] == ["invalid process name"] * 2


@pytest.mark.parametrize(
    ("cluster", "reason"), [("ada", "has not announced"), ("eve", NO_WORKER), ("../ada", NO_WORKER)]
)
async def test_offer_needs_announcement_and_worker(manager, monkeypatch, cluster, reason):
    monkeypatch.setattr("computemesh.node_agent.migration.cluster.ANNOUNCEMENT_TIMEOUT", 0.01)
    manager.clusters["ada"].registry.allocation = Mock()
    announcement = PrepareMigration(cluster="eve", transfer_id="1", name=NAME, source="rack", snapshot_only=True)
    manager.handle_message(announcement)
    with closing(await in_thread(RecordStream.connect, f"127.0.0.1:{manager.port}", manager.peer_context)) as stream:
        stream.send_message(cluster=cluster, name=NAME, transfer_id="1")
        with pytest.raises(MigrationError, match=reason):
            await in_thread(stream.receive_message)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Pair, Pair]]:
    """The victim's and the attacker's allocations on a source and a target."""
    async with two_nodes(tmp_path_factory.mktemp("nodes")) as (source, target):
        yield (source, target), (source.add_allocation("c-0002", "eve"), target.add_allocation("c-0002", "eve"))


def get_uid(node: Node, name: str) -> int:
    return Path(f"/proc/{node.get_pid(name)}").stat().st_uid


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_other_cluster_cannot_control_process(nodes: tuple[Pair, Pair]) -> None:
    (source, target), (evil_source, evil_target) = nodes
    task = await source.start_task(count_steps)
    name, transfer_id = task.name, next(TRANSFER_IDS)
    evil_source.migrations.handle_request(SignalProcess(name=name, signal=signal.SIGKILL))
    evil_source.command(TakeSnapshot, transfer_id=transfer_id, name=name, destination="")
    assert "has exited" in (await wait_for_status(evil_source, transfer_id, "saved", "failed")).text
    start_migration(evil_source, evil_target, name)
    assert "has exited" in (await evil_source.expect_phase("failed")).text

    # The attacker's announcement has the same transfer ID and name, and is still pending.
    with dask.config.set({"computemesh.agent.post-copy": False}):
        start_migration(source, target, name)
        await target.expect_phase("arrived")
    for node in (evil_source, evil_target):
        node.command(MigrationResolved, transfer_id=name, resume=False)
    with pytest.raises(ProcessUnavailableError, match="not on this node"):
        await in_thread(evil_target.launcher.adopt, name)
    assert [get_process_state(node.get_pid(name)) for node in (source, target)] == ["T", "T"]
    assert_intact(await target.result(await adopt(source, target, name)))
    assert not evil_target.driver_messages


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_equal_names_migrate_independently(nodes: tuple[Pair, Pair]) -> None:
    with patch("computemesh.node_agent.executors.process.migratable.secrets", token_hex=lambda _size: NAME[2:]):
        for source, _ in nodes:
            await source.start_task(count_steps)
    uids = [get_uid(source, NAME) for source, _ in nodes]
    assert len({os.getuid(), *uids}) == 3
    for source, target in nodes:
        start_migration(source, target, NAME)
    for _, target in nodes:
        assert (await target.expect_phase("arrived")).cluster == target.cluster
    assert [get_uid(target, NAME) for _, target in nodes] == uids
    for source, target in nodes:
        assert_intact(await target.result(await adopt(source, target, NAME)))


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_snapshot_restores_only_in_its_cluster(nodes: tuple[Pair, Pair]) -> None:
    (source, target), (_, evil_target) = nodes
    task = await source.start_task(count_steps)
    name = task.name
    snapshot_id, _ = await take_snapshot(source, target, name)
    assert_intact(await source.result(task))
    assert "no longer on this node" in (await restore_snapshot(evil_target, name, (snapshot_id,))).text

    # Even a copy in another cluster of the same user is useless, because the signature covers the cluster.
    sibling, store = target.add_allocation("c-0003", target.user), get_store(target, name)
    shutil.copytree(store.directory, sibling.snapshots / name / store.directory.name)
    assert "was modified or signed" in (await restore_snapshot(sibling, name, (snapshot_id,))).text

    # A node supplies its snapshots after the worker has exited.
    await source.migrations.kill_all()
    transfer_id = next(TRANSFER_IDS)
    target.command(PrepareMigration, transfer_id=transfer_id, name=name, source=source.name)
    source.command(
        StartMigration, transfer_id=transfer_id, name=name, destination=target.address, snapshots=(snapshot_id,)
    )
    await wait_for_status(target, transfer_id, "arrived")
    assert_intact(await target.result(await in_thread(target.launcher.adopt, name)))
    source.start_worker()


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_node_without_key_is_not_trusted(nodes: tuple[Pair, Pair], tmp_path: Path) -> None:
    """The node is enrolled and announced, and its owner runs a migration service, but with another key."""
    (_, target), _ = nodes
    trusted = settings_path().read_bytes()
    stranger = await Node(tmp_path, target.authority, "stranger").open()
    try:
        # A helper reads the key when its session opens.
        settings_path().write_bytes(msgspec.json.encode(ServiceSettings("ee" * 32, load_settings().task_uids)))
        try:
            task = await stranger.start_task(count_steps)
        finally:
            settings_path().write_bytes(trusted)
        with dask.config.set({"computemesh.agent.post-copy": False}):
            start_migration(stranger, target, task.name)
            assert "invalid transfer signature" in (await stranger.expect_phase("failed")).text
        await target.wait_for_cleanup(task.name)
        assert not target.driver_messages
    finally:
        await stranger.manager.close()
