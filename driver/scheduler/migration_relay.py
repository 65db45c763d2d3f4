"""Carries the scheduler's and the agents' words about tasks that move from node to node, and about images of them.

It decides nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from computemesh.protocol.agent import (
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.base import Message
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
    SnapshotRequest,
    TransferRequest,
)

UNTOLD = 100
"""Words that wait for one node's agent to connect again; of more, the oldest are dropped with it."""


class MigrationRelay:
    """The go-between.

    `carrier_of` says at which address a node takes capsules, empty for none; `tell` speaks to a node's agent and
    returns whether it is connected; `answer` speaks to the scheduler.
    """

    def __init__(
        self,
        carrier_of: Callable[[str], str],
        tell: Callable[[str, Message], bool],
        answer: Callable[[MigrationStatusRelay], None],
    ) -> None:
        self._carrier_of, self._tell, self._answer = carrier_of, tell, answer
        self._untold: dict[str, list[Message]] = {}
        """By node: a copy stands still until its agent hears this."""

    def handle_scheduler_message(self, message: TransferRequest) -> None:
        """Take what the scheduler says."""
        match message:
            case MigrationRequest():
                self._begin(message)
            case ResolveMigrationRequest():
                self._pass_on(message.node, MigrationResolved(transfer_id=message.transfer_id, resume=message.resume))
            case SnapshotRequest():
                self._begin_image(message)
            case PruneSnapshotsRequest():
                self._pass_on(message.node, PruneSnapshots(name=message.name, keep=message.keep))

    def _pass_on(self, node: str, order: Message) -> None:
        """Tell a node's agent something, now or when it is there again."""
        if not self._tell(node, order):
            self._untold[node] = [*self._untold.get(node, ())[-UNTOLD:], order]

    def _begin(self, wanted: MigrationRequest) -> None:
        transfer_id, target = wanted.transfer_id, wanted.target
        to = self._carrier_of(target)
        # Who is to take it hears of it first: it takes nothing that was not announced.
        if not to or not self._tell(
            target, PrepareMigration(transfer_id=transfer_id, name=wanted.name, source=wanted.source)
        ):
            self._answer(
                MigrationStatusRelay(
                    transfer_id=transfer_id, node=target, phase="failed", text=f"{target} cannot take it just now"
                )
            )
        elif not self._tell(wanted.source, self._departure(wanted, to)):
            self._say_away(transfer_id, wanted.source)

    def _departure(self, wanted: MigrationRequest, to: str) -> StartMigration:
        return StartMigration(
            transfer_id=wanted.transfer_id,
            name=wanted.name,
            destination=to,
            post_copy=wanted.post_copy,
            snapshots=wanted.snapshots,
        )

    def _begin_image(self, wanted: SnapshotRequest) -> None:
        transfer_id, name, target = wanted.transfer_id, wanted.name, wanted.target
        to = self._carrier_of(target) if target else ""
        if to and not self._tell(
            target, PrepareMigration(transfer_id=transfer_id, name=name, source=wanted.source, snapshot_only=True)
        ):
            to = ""
        if target and not to:
            # It is taken all the same.
            self._say_away(transfer_id, target)
        if not self._tell(wanted.source, TakeSnapshot(transfer_id=transfer_id, name=name, destination=to)):
            self._say_away(transfer_id, wanted.source)

    def _say_away(self, transfer_id: str, node: str) -> None:
        self._answer(
            MigrationStatusRelay(transfer_id=transfer_id, node=node, phase="failed", text=f"{node} is not connected")
        )

    def handle_agent_status(self, node: str, message: MigrationStatus) -> None:
        """Take what a node's agent says."""
        about: dict[str, Any] = message.data
        self._answer(
            MigrationStatusRelay(
                transfer_id=message.transfer_id, node=node, phase=message.phase, text=message.text, data=about
            )
        )

    def flush_pending(self, node: str) -> None:
        """A node's agent is there again: tell it what it has missed."""
        for settled in self._untold.pop(node, ()):
            self._tell(node, settled)

    def reset(self, nodes: Iterable[str]) -> None:
        """Another scheduler begins: it knows of no moves and images, and no worker of before is left."""
        self._untold.clear()
        for node in nodes:
            self._pass_on(node, PruneSnapshots(name="", keep=()))
