"""The WebSocket of an agent: hello, beats in, orders out. One connection a node."""

from __future__ import annotations

import logging

from computemesh.certificates import Peer, Role
from computemesh.errors import ComputeMeshError, Refused
from computemesh.process_messages import Obeyed, ProcessesSeen
from computemesh.protocol import (
    WORKER_DIED,
    AgentMessage,
    Beat,
    BeatReply,
    Hello,
    Leave,
    Leaving,
    Message,
    MoveSaid,
    Report,
    Rules,
    Welcome,
    encode,
    heard,
)

from .books import Record
from .driver import Driver
from .http import host_asked
from .peer_socket import PeerSocket
from .reported_events import may_record

logger = logging.getLogger("computemesh.driver")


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
            self._hear(heard(message, AgentMessage))
        except ComputeMeshError as error:
            logger.warning("%s was turned away: %s", self._peer.name if self._peer else "?", error)
            self.refuse(str(error))

    def _hear(self, message: Message | None) -> None:
        peer = self._driver.rights.not_revoked(self._peer)
        if isinstance(message, Hello):
            self._welcome(peer, message)
            return
        if self._incarnation < 0:
            raise Refused("An agent says hello first")
        match message:
            case Beat():
                self._driver.agent_beat(peer.name, message)
                kept = self._driver.ledger.kept(peer.name)
                self.tell(BeatReply(sequence=message.sequence, gates=self._driver.gates(peer.name), kept=kept))
            case Report() if not may_record(message):
                logger.warning("Dropped an event that %s may not report: %.80r", peer.name, message.kind)
            case Report():
                self._driver.record(message.kind, f"{peer.name}: {message.text}", peer.name, **message.data)
                if message.kind == WORKER_DIED:
                    self._driver.child.tell_end(peer.name, message.data)
            case ProcessesSeen() | Obeyed():
                self._driver.processes.hear(peer.name, message)
            case MoveSaid():
                self._driver.moves.said(peer.name, message)
            case Leaving():
                self._leaving = message.reason
                if message.lasting:
                    self._driver.taken_back(peer.name)
                self.close(1000, "goodbye")

    def _welcome(self, peer: Peer, hello: Hello) -> None:
        self._fits = self._driver.agent_hello(peer, hello, self)
        self._incarnation = hello.incarnation
        self._unfollow = self._driver.follow(self._on_record)
        self.tell(self._where_we_are())
        self._driver.moves.came(peer.name)

    def _where_we_are(self) -> Welcome:
        return Welcome(
            scheduler=self._driver.status(host_asked(self.request)).scheduler if self._fits else "",
            beat_seconds=self._driver.settings.patience.beat,
            allowlist=self._driver.books.allowlist(),
            rules=self._driver.rules_for_agents(),
        )

    def _on_record(self, record: Record) -> None:
        if (update := self._driver.books.allowlist_update(record)) is not None:
            self.tell(update)
        elif record.kind == "policy-rules":
            self.tell(Rules(rules=self._driver.rules_for_agents()))
        elif record.kind == "scheduler-started":
            self.tell(self._where_we_are())

    @property
    def address(self) -> str:
        """From which the agent comes."""
        return self.request.remote_ip or ""

    def send_away(self, reason: str) -> None:
        """Have the agent leave the mesh for good."""
        self.tell(Leave(reason=reason))
        self.refuse(reason)

    def hang_up(self) -> None:
        """Close the connection; the agent may come again, or has already."""
        self.close(1001, "the agent has connected anew")

    def tell(self, message: Message) -> None:
        """Send a message, if the connection still stands."""
        if self.ws_connection is not None and not self.ws_connection.is_closing():
            self.write_message(encode(message))

    def on_close(self) -> None:
        """Take note that the agent has gone; called by tornado."""
        super().on_close()
        if self._peer is not None and self._incarnation >= 0:
            self._driver.agent_gone(self._peer.name, self._incarnation, self, self._leaving)
