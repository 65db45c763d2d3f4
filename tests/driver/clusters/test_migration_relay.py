"""Delivery of migration messages between the scheduler and agents."""

from __future__ import annotations

from computemesh.driver.clusters.migration_relay import MigrationRelay
from computemesh.protocol.agent import MigrationResolved, MigrationStatus, PrepareMigration, StartMigration
from computemesh.protocol.base import Message
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
)

REQUEST = MigrationRequest(transfer_id="t", name="m-1", source="a", target="b")


class FakePeers:
    """Records the messages that a relay sends."""

    def __init__(self, *connected: str) -> None:
        self.connected = set(connected)
        self.to_agents: list[tuple[str, Message]] = []
        self.to_scheduler: list[MigrationStatusRelay] = []
        self.relay = MigrationRelay(
            "c", lambda name: f"{name}:1", self.send, self.to_scheduler.append, {"a", "b"}.__contains__
        )

    def send(self, node: str, message: Message) -> bool:
        if node in self.connected:
            self.to_agents.append((node, message))
        return node in self.connected


def test_target_is_notified_first() -> None:
    peers = FakePeers("a", "b")
    peers.relay.handle_scheduler_message(REQUEST)
    assert peers.to_agents == [
        ("b", PrepareMigration(cluster="c", transfer_id="t", name="m-1", source="a")),
        ("a", StartMigration(cluster="c", transfer_id="t", name="m-1", destination="b:1")),
    ]
    peers.relay.handle_agent_status(
        "b", MigrationStatus(cluster="c", transfer_id="t", phase="arrived", data={"downtime": 0.5})
    )
    assert peers.to_scheduler == [
        MigrationStatusRelay(transfer_id="t", node="b", phase="arrived", data={"downtime": 0.5})
    ]


def test_disconnected_node_fails_migration() -> None:
    for connected, missing in (("a", "b"), ("b", "a")):
        peers = FakePeers(connected)
        peers.relay.handle_scheduler_message(REQUEST)
        (status,) = peers.to_scheduler
        assert (status.phase, status.node) == ("failed", missing)
        assert missing in status.text


def test_untrusted_requests_reach_no_agent() -> None:
    peers = FakePeers("a", "b", "other")
    peers.relay.handle_scheduler_message(PruneSnapshotsRequest(node="a", name="x" * 11_000_000, keep=()))
    peers.relay.handle_scheduler_message(PruneSnapshotsRequest(node="other", name="m-1", keep=()))
    peers.relay.handle_scheduler_message(MigrationRequest(transfer_id="t", name="m-1", source="other", target="b"))
    assert peers.to_agents == []


def test_resolution_is_sent_on_reconnect() -> None:
    peers = FakePeers("b")
    peers.relay.handle_scheduler_message(ResolveMigrationRequest(transfer_id="t", node="a", resume=True))
    assert peers.to_agents == []
    peers.connected.add("a")
    peers.relay.flush_pending("a")
    peers.relay.flush_pending("a")
    assert peers.to_agents == [("a", MigrationResolved(cluster="c", transfer_id="t", resume=True))]
