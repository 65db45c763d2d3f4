"""Words about moving tasks reach whom they are for, also an agent that was away."""

from __future__ import annotations

from computemesh.driver.scheduler.migration_relay import MigrationRelay
from computemesh.protocol.agent import MigrationResolved, MigrationStatus, PrepareMigration, StartMigration
from computemesh.protocol.base import Message
from computemesh.protocol.scheduler import MigrationRequest, MigrationStatusRelay, ResolveMigrationRequest

WANTED = MigrationRequest(transfer_id="t", name="m-1", source="a", target="b")


class Wires:
    """Agents that are connected, and the scheduler."""

    def __init__(self, *connected: str) -> None:
        self.connected = set(connected)
        self.told: list[tuple[str, Message]] = []
        self.answered: list[MigrationStatusRelay] = []
        self.moves = MigrationRelay(lambda name: f"{name}:1", self.tell, self.answered.append)

    def tell(self, node: str, message: Message) -> bool:
        if node in self.connected:
            self.told.append((node, message))
        return node in self.connected


def test_who_takes_a_capsule_hears_of_it_before_it_leaves() -> None:
    wires = Wires("a", "b")
    wires.moves.handle_scheduler_message(WANTED)
    assert wires.told == [
        ("b", PrepareMigration(transfer_id="t", name="m-1", source="a")),
        ("a", StartMigration(transfer_id="t", name="m-1", destination="b:1")),
    ]
    wires.moves.handle_agent_status("b", MigrationStatus(transfer_id="t", phase="arrived", data={"downtime": 0.5}))
    assert wires.answered == [MigrationStatusRelay(transfer_id="t", node="b", phase="arrived", data={"downtime": 0.5})]


def test_a_move_from_or_to_a_node_that_is_away_fails_at_once() -> None:
    for there, missing in (("a", "b"), ("b", "a")):
        wires = Wires(there)
        wires.moves.handle_scheduler_message(WANTED)
        (answer,) = wires.answered
        assert (answer.phase, answer.node) == ("failed", missing)
        assert missing in answer.text


def test_an_agent_that_was_away_hears_what_becomes_of_its_copy() -> None:
    wires = Wires("b")
    wires.moves.handle_scheduler_message(ResolveMigrationRequest(transfer_id="t", node="a", resume=True))
    assert wires.told == []
    wires.connected.add("a")
    wires.moves.flush_pending("a")
    wires.moves.flush_pending("a")
    assert wires.told == [("a", MigrationResolved(transfer_id="t", resume=True))]
