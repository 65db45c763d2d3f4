"""The WebSocket of an agent: hello, beats in, orders out. One connection a node."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import ClassVar

from tornado import websocket

from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.driver.api.rest import PEOPLE, host_asked, peer_behind
from computemesh.driver.core import Driver
from computemesh.driver.dashboard.feed import Feed
from computemesh.driver.state.event_kinds import resolve_node_kind
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.protocol.agent import (
    WORKER_DIED,
    AgentToDriver,
    CommandAck,
    Heartbeat,
    HeartbeatAck,
    Hello,
    Leave,
    Leaving,
    MigrationStatus,
    PolicyUpdate,
    ProcessList,
    Welcome,
)
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.codec import decode_known, encode
from computemesh.security.certificates import Peer, Role

logger = logging.getLogger("computemesh.driver")

# A WebSocket whose other end's certificate is judged before the upgrade: what agents' and watchers' have in common.


REFUSED = 4403
"""WebSocket close code: the reason is for the person at the machine."""


class PeerSocket(websocket.WebSocketHandler):
    """One peer of an allowed role."""

    allowed: ClassVar[frozenset[Role]]
    others_are_told: ClassVar[str]
    """What follows ``A … certificate`` for a peer of another role."""

    def initialize(self, driver: Driver) -> None:
        """Keep the driver; called by tornado."""
        self._driver = driver
        self._peer: Peer | None = None
        self._unfollow: Callable[[], None] | None = None

    def caller(self) -> Peer | None:
        """Return who asks; None if nobody can tell."""
        return peer_behind(self.request)

    def check_origin(self, origin: str) -> bool:
        """Refuse browsers: a page of another site could otherwise use a certificate that the browser holds."""
        return False

    def prepare(self) -> None:
        """Let only the allowed roles in, before the upgrade."""
        try:
            peer = self._driver.rights.authenticate(self.caller())
        except ComputeMeshError as error:
            self._turn_away(error.status if isinstance(error, RequestRejectedError) else 401, str(error))
            return
        if peer.role not in self.allowed:
            self._turn_away(403, f"A {peer.role} certificate {self.others_are_told}")
            return
        self._peer = peer

    def _turn_away(self, status: int, reason: str) -> None:
        self.set_status(status)
        self.finish({"error": reason})

    def out_when_revoked(self) -> None:
        """Close the connection as soon as the peer's certificate no longer counts."""
        self._unfollow = self._driver.follow(self._on_record)

    def _on_record(self, record: JournalRecord) -> None:
        if record.kind != "certificates-revoked":
            return
        try:
            self._driver.rights.check_not_revoked(self._peer)
        except ComputeMeshError as error:
            self.refuse(str(error))

    def refuse(self, reason: str) -> None:
        """Close the connection and say why."""
        # A close reason holds at most 123 bytes.
        self.close(REFUSED, reason.encode()[:120].decode(errors="ignore"))

    def on_close(self) -> None:
        """Follow the journal no longer; called by tornado."""
        super().on_close()
        if self._unfollow is not None:
            self._unfollow()


class AgentSocket(PeerSocket):
    """Speaks with one agent."""

    allowed = frozenset({Role.NODE})
    others_are_told = "is not a node's: join with `mesh join`"

    def initialize(self, driver: Driver) -> None:
        """Keep the driver; called by tornado."""
        super().initialize(driver)
        self._incarnation = -1
        self._leaving: str | None = None
        self._fits = False
        """Its worker can serve this scheduler."""

    def on_message(self, message: str | bytes) -> None:
        """Take one message of the agent; called by tornado."""
        try:
            self._hear(decode_known(message, AgentToDriver))
        except ComputeMeshError as error:
            logger.warning("%s was turned away: %s", self._peer.name if self._peer else "?", error)
            self.refuse(str(error))

    def _hear(self, message: Message | None) -> None:
        peer = self._driver.rights.check_not_revoked(self._peer)
        if isinstance(message, Hello):
            self._welcome(peer, message)
            return
        if self._incarnation < 0:
            raise RequestRejectedError("An agent says hello first")
        match message:
            case Heartbeat():
                self._driver.agent_beat(peer.name, message)
                kept = self._driver.ledger.persisted_sequence(peer.name)
                self.send(
                    HeartbeatAck(
                        sequence=message.sequence,
                        unschedulable_reasons=self._driver.gates(peer.name),
                        persisted_sequence=kept,
                    )
                )
            case NodeEvent() if not (kind := resolve_node_kind(message.kind, message.data) or ""):
                logger.warning("Dropped an event that %s may not report: %.80r", peer.name, message.kind)
            case NodeEvent():
                self._driver.record(kind, f"{peer.name}: {message.text}", peer.name, **message.data)
                if message.kind == WORKER_DIED:
                    self._driver.child.send_worker_exit(peer.name, message.data)
            case ProcessList() | CommandAck():
                self._driver.processes.handle_message(peer.name, message)
            case MigrationStatus():
                self._driver.moves.handle_agent_status(peer.name, message)
            case Leaving():
                self._leaving = message.reason
                if message.permanent:
                    self._driver.taken_back(peer.name)
                self.close(1000, "goodbye")

    def _welcome(self, peer: Peer, hello: Hello) -> None:
        self._fits = self._driver.agent_hello(peer, hello, self)
        self._incarnation = hello.incarnation
        self._unfollow = self._driver.follow(self._on_record)
        self.send(self._where_we_are())
        self._driver.moves.flush_pending(peer.name)

    def _where_we_are(self) -> Welcome:
        return Welcome(
            scheduler=self._driver.status(host_asked(self.request)).scheduler if self._fits else "",
            heartbeat_interval=self._driver.settings.patience.interval,
            allowlist=self._driver.books.allowlist(),
            rules=self._driver.rules_for_agents(),
        )

    def _on_record(self, record: JournalRecord) -> None:
        if (update := self._driver.books.allowlist_update(record)) is not None:
            self.send(update)
        elif record.kind == "admin-policy-updated":
            self.send(PolicyUpdate(rules=self._driver.rules_for_agents()))
        elif record.kind == "scheduler-started":
            self.send(self._where_we_are())

    @property
    def address(self) -> str:
        """From which the agent comes."""
        return self.request.remote_ip or ""

    def expel(self, reason: str) -> None:
        """Have the agent leave the mesh for good."""
        self.send(Leave(reason=reason))
        self.refuse(reason)

    def disconnect(self) -> None:
        """Close the connection; the agent may come again, or has already."""
        self.close(1001, "the agent has connected anew")

    def send(self, message: Message) -> None:
        """Send a message, if the connection still stands."""
        if self.ws_connection is not None and not self.ws_connection.is_closing():
            self.write_message(encode(message))

    def on_close(self) -> None:
        """Take note that the agent has gone; called by tornado."""
        super().on_close()
        if self._peer is not None and self._incarnation >= 0:
            self._driver.agent_gone(self._peer.name, self._incarnation, self, self._leaving)


# The WebSocket of a watcher, such as a Jupyter server: the mesh as a snapshot, then what changes.  All that is heard
# is what it looks at.


PING_SECONDS = 10.0


class FeedSocket(DashboardSocket, PeerSocket):
    """Speaks to one watcher with a user's or an administrator's certificate."""

    allowed = PEOPLE
    others_are_told = "may not watch the mesh: it needs one of role admin/user"

    def initialize(self, driver: Driver, feed: Feed) -> None:  # type: ignore[override]
        """Keep driver and feed; called by tornado."""
        PeerSocket.initialize(self, driver)
        DashboardSocket.initialize(self, feed)

    @property
    def ping_interval(self) -> float:
        """Seconds between pings, by which a watcher that vanished is noticed."""
        return PING_SECONDS

    def open(self, *args: str, **kwargs: str) -> None:
        """Begin to tell; called by tornado."""
        super().open(*args, **kwargs)
        self.out_when_revoked()

    def on_invalid_message(self, error: ComputeMeshError) -> None:
        """Part with a watcher that says something that it should not."""
        self.refuse(str(error))
