"""WebSocket endpoints for agents and dashboard clients.

An agent's *incarnation* is a number that increases each time the agent starts.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import ClassVar

from tornado import websocket

from computemesh.driver.agents import AgentService
from computemesh.driver.api.base import ApiHandler, get_session_peer
from computemesh.driver.leadership.membership import DriverService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.net.websocket import write_nowait
from computemesh.protocol.agent import AgentToDriver, Hello, HelloHeader, Leave, Leaving
from computemesh.protocol.base import PROTOCOL_VERSION, Message
from computemesh.protocol.codec import decode_known, encode, estimate_values
from computemesh.security.certificates import Role
from computemesh.versions import format_protocol_mismatch

logger = logging.getLogger(__name__)

CLOSE_REJECTED = 4403
"""Close code whose reason the client shows to its user."""
PING_INTERVAL = 10.0
MAX_AGENT_VALUES = 500_000


class AuthenticatedSocket(websocket.WebSocketHandler, ApiHandler):
    """A WebSocket whose caller is authenticated before the upgrade."""

    path_names: ClassVar[tuple[str, ...]] = ()
    """Names of the route's groups in the OpenAPI document."""
    events: EventLog
    _unsubscribe: Callable[[], None] | None = None

    def check_origin(self, origin: str) -> bool:
        """Accept browsers only with a session, for which `prepare` has checked the origin."""
        return self.use_session

    def reject(self, reason: str) -> None:
        """Close the connection with an error message."""
        # A close reason holds at most 123 bytes.
        self.close(CLOSE_REJECTED, reason.encode()[:120].decode(errors="ignore"))

    def on_close(self) -> None:
        """Unsubscribe from the event log."""
        super().on_close()
        if self._unsubscribe is not None:
            self._unsubscribe()


class UserSocket(AuthenticatedSocket):
    """A user's WebSocket, which closes when the user is revoked or the session expires."""

    @property
    def ping_interval(self) -> float:
        """Seconds between the pings that detect a lost client."""
        return PING_INTERVAL

    def open(self, *args: str, **kwargs: str) -> Awaitable[None] | None:
        """Watch for revocations."""
        self._unsubscribe = self.events.subscribe(self._on_record)
        return None

    def on_pong(self, _data: bytes) -> None:
        """Check that the session is still valid."""
        if self.use_session:
            try:
                get_session_peer(self.request, self.auth.sessions)
            except ComputeMeshError as error:
                self.reject(str(error))

    def _on_record(self, record: JournalRecord) -> None:
        if record.kind == "certificates-revoked":
            try:
                self.auth.check_not_revoked(self.peer)
            except ComputeMeshError as error:
                self.reject(str(error))


class AgentSocket(AuthenticatedSocket):
    """``/v1/agent``: the connection to one agent. Implements `AgentConnection`."""

    allowed_roles = frozenset({Role.NODE})
    agents: AgentService
    drivers: DriverService
    _incarnation: int | None = None  # from the agent's `Hello`
    _leave_reason: str | None = None

    @property
    def address(self) -> str:
        """The agent's IP address."""
        return self.remote_ip

    def open(self, *args: str, **kwargs: str) -> None:
        """Disable Nagle's algorithm, which would hold back the second of two messages for 40 ms."""
        self.set_nodelay(True)

    def send(self, message: Message) -> None:
        """Send a message if the connection is open."""
        if self.ws_connection is not None and not self.ws_connection.is_closing():
            write_nowait(self, encode(message))

    def remove_from_mesh(self, reason: str) -> None:
        """Make the agent leave the mesh permanently."""
        self.send(Leave(reason=reason))
        self.reject(reason)

    def disconnect(self) -> None:
        """Close this connection after the agent has opened a new one."""
        self.close(1001, "replaced by a newer connection")  # 1001: going away

    def on_message(self, message: str | bytes) -> None:
        """Handle a message. An invalid message closes the connection."""
        try:
            if estimate_values(message.encode() if isinstance(message, str) else message) > MAX_AGENT_VALUES:
                raise RequestRejectedError(f"A message has more than {MAX_AGENT_VALUES:,} values.")
            if self._incarnation is None:
                self._check_protocol(message)
            self._dispatch(decode_known(message, AgentToDriver))
        except StoreUnavailableError as error:
            logger.debug("Closing the connection to the agent of %s: %s", self.peer.name, error)
            self.close(1013, "the database is unavailable")  # 1013: try again later
        except ComputeMeshError as error:
            logger.warning("Rejected the agent of %s: %s", self.peer.name, error)
            self.reject(str(error))

    def on_close(self) -> None:
        """Mark the agent as disconnected."""
        super().on_close()
        if self._incarnation is not None:
            self.agents.disconnect(self.peer.name, self._incarnation, self, self._leave_reason)

    def _check_protocol(self, message: str | bytes) -> None:
        # The rest of the hello may not be decodable if the version differs.
        header = decode_known(message, HelloHeader)
        if header is not None and header.version != PROTOCOL_VERSION:
            raise RequestRejectedError(format_protocol_mismatch(header.version, PROTOCOL_VERSION), 426)

    def _dispatch(self, message: Message | None) -> None:
        name = self.auth.check_not_revoked(self.peer).name
        if isinstance(message, Hello):
            self.agents.connect(name, message, self)
            self._incarnation = message.incarnation
            self.send(self.agents.build_welcome(message.allowlist_version))
            if self.events.state.authority_version:
                self.send(self.agents.build_trust_update(spread=0.0))
            if (drivers := self.drivers.build_update()) is not None:
                self.send(drivers)
            self.agents.flush_pending(name)
        elif self._incarnation is None:
            raise RequestRejectedError("An agent must send hello first.")
        elif message is not None:
            if (reply := self.agents.handle_message(name, message)) is not None:
                self.send(reply)
            if isinstance(message, Leaving):
                self._leave_reason = message.reason
                self.close(1000, "goodbye")  # 1000: normal closure
