"""Relays migration and snapshot messages between a scheduler and the agents. The scheduler makes all decisions."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from computemesh.protocol.agent import (
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.base import Message
from computemesh.protocol.codec import encode
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
    SnapshotRequest,
    TransferRequest,
)

MAX_REQUEST_SIZE = 4096  # bytes
MAX_PENDING_MESSAGES = 100
"""Queue limit for each disconnected agent. The oldest messages are dropped."""


class MigrationRelay:
    """Translates scheduler requests into agent commands, and forwards the agents' status messages.

    `get_migration_address` returns an empty string for a node that accepts no migrations of `cluster`.
    `send_to_agent` returns whether the agent is connected. Every command is limited to `cluster`, and to the nodes
    that `is_known` accepts.
    """

    def __init__(
        self,
        cluster: str,
        get_migration_address: Callable[[str], str],
        send_to_agent: Callable[[str, Message], bool],
        send_to_scheduler: Callable[[MigrationStatusRelay], None],
        is_known: Callable[[str], bool],
    ) -> None:
        self._cluster, self._is_known = cluster, is_known
        self._get_migration_address = get_migration_address
        self._send_to_agent, self._send_to_scheduler = send_to_agent, send_to_scheduler
        self._pending: dict[str, list[Message]] = {}
        """Undelivered messages by node. A process stays frozen until its agent receives the decision."""

    def handle_scheduler_message(self, message: TransferRequest) -> None:
        """Forward a request to the agents involved. The scheduler runs user code, so the request is untrusted."""
        node = message.source if isinstance(message, MigrationRequest | SnapshotRequest) else message.node
        if len(encode(message)) > MAX_REQUEST_SIZE:
            return
        if not self._is_known(node):
            if isinstance(message, MigrationRequest | SnapshotRequest):
                self._report_failure(message.transfer_id, node, "has no worker of this cluster")
            return
        match message:
            case MigrationRequest():
                self._start_migration(message)
            case ResolveMigrationRequest():
                self._send_or_queue(
                    message.node,
                    MigrationResolved(cluster=self._cluster, transfer_id=message.transfer_id, resume=message.resume),
                )
            case SnapshotRequest():
                self._start_snapshot(message)
            case PruneSnapshotsRequest():
                self._send_or_queue(
                    message.node, PruneSnapshots(cluster=self._cluster, name=message.name, keep=message.keep)
                )

    def _send_or_queue(self, node: str, message: Message) -> None:
        if not self._send_to_agent(node, message):
            self._pending[node] = [*self._pending.get(node, ())[-MAX_PENDING_MESSAGES:], message]

    def _start_migration(self, request: MigrationRequest) -> None:
        transfer_id, target = request.transfer_id, request.target
        address = self._get_migration_address(target)
        prepare = PrepareMigration(
            cluster=self._cluster, transfer_id=transfer_id, name=request.name, source=request.source
        )
        # Notify the target first, because it rejects unannounced transfers.
        if not address or not self._send_to_agent(target, prepare):
            self._report_failure(transfer_id, target, "is not accepting migrations")
        elif not self._send_to_agent(request.source, self._build_start_message(request, address)):
            self._report_failure(transfer_id, request.source, "is not connected")

    def _build_start_message(self, request: MigrationRequest, address: str) -> StartMigration:
        return StartMigration(
            cluster=self._cluster,
            transfer_id=request.transfer_id,
            name=request.name,
            destination=address,
            post_copy=request.post_copy,  # whether the task may resume before all its memory has arrived
            snapshots=request.snapshots,
        )

    def _start_snapshot(self, request: SnapshotRequest) -> None:
        transfer_id, name, target = request.transfer_id, request.name, request.target
        address = self._get_migration_address(target) if target else ""
        prepare = PrepareMigration(
            cluster=self._cluster, transfer_id=transfer_id, name=name, source=request.source, snapshot_only=True
        )
        if address and not self._send_to_agent(target, prepare):
            address = ""
        if target and not address:
            # The snapshot is still taken, without a replica.
            self._report_failure(transfer_id, target, "is not connected")
        command = TakeSnapshot(cluster=self._cluster, transfer_id=transfer_id, name=name, destination=address)
        if not self._send_to_agent(request.source, command):
            self._report_failure(transfer_id, request.source, "is not connected")

    def _report_failure(self, transfer_id: str, node: str, problem: str) -> None:
        text = f"{node} {problem}"
        self._send_to_scheduler(MigrationStatusRelay(transfer_id=transfer_id, node=node, phase="failed", text=text))

    def handle_agent_status(self, node: str, message: MigrationStatus) -> None:
        """Forward an agent's status to the scheduler."""
        self._send_to_scheduler(
            MigrationStatusRelay(
                transfer_id=message.transfer_id, node=node, phase=message.phase, text=message.text, data=message.data
            )
        )

    def flush_pending(self, node: str) -> None:
        """Send the queued messages to an agent that has reconnected."""
        for message in self._pending.pop(node, ()):
            self._send_to_agent(node, message)

    def reset(self, nodes: Iterable[str]) -> None:
        """Discard all queued messages and snapshots, because a new scheduler has no record of them."""
        self._pending.clear()
        for node in nodes:
            self._send_or_queue(
                node, PruneSnapshots(cluster=self._cluster, name="", keep=())
            )  # an empty name matches all processes
