"""A scriptable driver that agents reach over real TLS and WebSocket connections."""

from __future__ import annotations

import datetime
import json
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application, RequestHandler
from tornado.websocket import WebSocketHandler

from computemesh.models.environment import EnvironmentSpec
from computemesh.models.node import HarvestState, NodeInfo
from computemesh.protocol.agent import (
    AgentToDriver,
    ConfigureAllocation,
    Heartbeat,
    HeartbeatAck,
    Hello,
    Leaving,
    SetAllocations,
    Welcome,
)
from computemesh.protocol.base import Message
from computemesh.protocol.codec import decode, encode
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import (
    Role,
    certificate_digest,
    certificate_pem,
    create_ca,
    create_csr,
    fingerprint,
    generate_key,
    key_pem,
    parse_peer,
    sign,
)
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.credentials import Identity, load_identity, save_identity
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials

OWN_PYTHON = EnvironmentSpec(f"{sys.version_info.major}.{sys.version_info.minor}")
"""An environment that needs no build."""


class Authority:
    """A certificate authority for tests."""

    def __init__(self) -> None:
        self.authority = create_ca(datetime.datetime.now(datetime.UTC))
        self.issued: dict[str, str] = {}
        self.subscribers: list[Callable[[AllowlistUpdate], None]] = []

    @property
    def pin(self) -> str:
        return fingerprint(self.authority[1])

    def certify(self, request: bytes, role: Role, name: str, age: float = 0.0, valid_for: float = 3600.0) -> bytes:
        """Sign a certificate that was issued `age` seconds ago and is valid for `valid_for` seconds."""
        issued_at = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=age)
        lifetime = datetime.timedelta(seconds=valid_for)
        pem = certificate_pem(sign(self.authority, request, role, name, ["127.0.0.1"], issued_at, lifetime))
        self.issued[certificate_digest(pem)] = name
        for notify in self.subscribers:
            notify(AllowlistUpdate(valid=self.issued, incremental=True))
        return pem

    def identity(self, directory: Path, role: Role, name: str, driver: str, **validity: float) -> Identity:
        key = generate_key()
        certificate = self.certify(create_csr(key, name), role, name, **validity)
        save_identity(
            Identity(directory, role, name, driver), certificate_pem(self.authority[1]), certificate, key_pem(key)
        )
        return load_identity(directory)


@dataclass
class FakeCluster:
    """A cluster that gets an allocation on every available node."""

    user: str
    authority: ClusterAuthority
    scheduler_address: str = ""
    slots: int | None = None
    """The slots on each node, or None for all."""
    environment: EnvironmentSpec = OWN_PYTHON
    revoked_nodes: dict[str, float] = field(default_factory=dict)

    def security(self, directory: Path, role: Role, name: str) -> ClusterSecurity:
        """Issue a certificate and store it in `directory`."""
        save_cluster_credentials(directory, self.authority.issue(role, name, self.scheduler_address))
        return ClusterSecurity(directory)

    def configure(self, node: str) -> ConfigureAllocation:
        credentials = self.authority.issue(Role.NODE, node, self.scheduler_address)
        return ConfigureAllocation(
            user=self.user, credentials=credentials, environment=self.environment, revoked_nodes=self.revoked_nodes
        )


@dataclass
class FakeDriver:
    """Records the agents' messages and sends the test's messages to them."""

    directory: Path
    authority: Authority = field(default_factory=Authority)
    clusters: dict[str, FakeCluster] = field(default_factory=dict)
    grace_period: float = 3600.0
    heartbeat_interval: float = 1.0
    """An agent reconnects after five unanswered heartbeats. A stall of the test process must not cause that."""
    rejection: str = ""
    """If set, connections are closed with this reason."""
    unresponsive: bool = False
    """Whether to ignore heartbeats."""
    tokens: set[str] = field(default_factory=set)
    messages: deque[Message] = field(default_factory=lambda: deque(maxlen=10_000))
    sockets: list[AgentHandler] = field(default_factory=list)
    connections: int = 0
    probes: list[str] = field(default_factory=list)
    renewals: int = 0
    port: int = 0
    server: HTTPServer | None = None

    def open(self) -> None:
        """Start listening. A restart reuses the port."""
        identity = self.authority.identity(self.directory, Role.DRIVER, "driver", "127.0.0.1:0")
        context = identity.server_context(optional=True)
        # The chain includes the CA, so that a joining node can check its fingerprint.
        with (self.directory / "chain.crt").open("wb") as chain:
            chain.write(identity.certificate.read_bytes() + identity.authority.read_bytes())
        context.load_cert_chain(self.directory / "chain.crt", identity.key)
        routes = [
            ("/v1/agent", AgentHandler, {"driver": self}),
            ("/v1/throughput", ThroughputHandler, {"driver": self}),
            ("/v1/renew", RenewalHandler, {"driver": self}),
            ("/v1/enroll", EnrollmentHandler, {"driver": self}),
        ]
        self.server = HTTPServer(Application(routes), ssl_options=context)
        sockets = bind_sockets(self.port, "127.0.0.1")
        self.port = sockets[0].getsockname()[1]
        self.server.add_sockets(sockets)
        self.authority.subscribers.append(self.send)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def close(self) -> None:
        """Stop listening and abort all connections, like a killed driver."""
        assert self.server is not None
        self.server.stop()
        for handler in list(self.sockets):
            if handler.ws_connection is not None:
                handler.ws_connection._abort()
        await self.server.close_all_connections()

    def node(self, home: Path, name: str, **validity: float) -> Identity:
        """Write a node identity to `home`, without an enrollment request."""
        return self.authority.identity(home / "node", Role.NODE, name, self.address, **validity)

    def received(self, message_type: type[Any]) -> list[Any]:
        """Return the received messages of one type."""
        return [message for message in list(self.messages) if isinstance(message, message_type)]

    def send(self, message: Message) -> None:
        """Send a message to every connected agent."""
        for handler in self.sockets:
            if handler.ws_connection is not None and not handler.ws_connection.is_closing():
                handler.write_message(encode(message))

    def allocate(self, stopped: tuple[str, ...] = ()) -> None:
        """Send the current `clusters` to every connected agent."""
        for handler in self.sockets:
            if handler.info is not None:
                handler.allocate(stopped)

    def welcome(self) -> Welcome:
        return Welcome(
            heartbeat_interval=self.heartbeat_interval,
            allowlist=AllowlistUpdate(valid=self.authority.issued),
        )


class AgentHandler(WebSocketHandler):
    def initialize(self, driver: FakeDriver) -> None:
        self.driver = driver
        self.info: NodeInfo | None = None
        self.available = False

    def allocate(self, stopped: tuple[str, ...] = ()) -> None:
        assert self.info is not None
        clusters, cores = self.driver.clusters, int(self.info.cores)
        for cluster in clusters.values():
            self.write_message(encode(cluster.configure(self.info.name)))
        slots = {name: cores if cluster.slots is None else cluster.slots for name, cluster in clusters.items()}
        self.write_message(encode(SetAllocations(slots=slots, grace_period=self.driver.grace_period, stopped=stopped)))

    def prepare(self) -> None:
        peer = parse_peer(self.request.get_ssl_certificate())
        if peer is None or peer.role is not Role.NODE:
            self.set_status(401)
            self.finish({"error": "A node certificate is required."})

    def open(self, *_: str) -> None:
        self.driver.connections += 1
        self.driver.sockets.append(self)

    def on_message(self, data: str | bytes) -> None:
        message = decode(data, AgentToDriver)
        self.driver.messages.append(message)
        match message:
            case Hello():
                if self.driver.rejection:
                    self.close(4403, self.driver.rejection)
                else:
                    self.info = message.info
                    self.write_message(encode(self.driver.welcome()))
            case Heartbeat():
                if not self.driver.unresponsive:
                    self.write_message(encode(HeartbeatAck(sequence=message.sequence)))
                was_available, self.available = self.available, message.harvest is HarvestState.AVAILABLE
                if self.available and not was_available:
                    self.allocate()
            case Leaving():
                self.close(1000)

    def on_close(self) -> None:
        if self in self.driver.sockets:
            self.driver.sockets.remove(self)


class BaseHandler(RequestHandler):
    def initialize(self, driver: FakeDriver) -> None:
        self.driver = driver


class ThroughputHandler(BaseHandler):
    def post(self) -> None:
        self.driver.probes.append(f"POST {len(self.request.body)}")
        self.set_status(204)

    def get(self) -> None:
        self.driver.probes.append("GET")
        self.finish(bytes(int(self.get_query_argument("bytes"))))


class RenewalHandler(BaseHandler):
    def post(self) -> None:
        peer = parse_peer(self.request.get_ssl_certificate())
        assert peer is not None
        self.driver.renewals += 1
        request = json.loads(self.request.body)["request"].encode()
        self.finish({"certificate": self.driver.authority.certify(request, peer.role, peer.name).decode()})


class EnrollmentHandler(BaseHandler):
    def post(self) -> None:
        body = json.loads(self.request.body)
        if body["token"] not in self.driver.tokens:
            self.set_status(403)
            self.finish({"error": "The token is unknown, used or expired: ask for another"})
            return
        self.driver.tokens.remove(body["token"])
        certificate = self.driver.authority.certify(body["request"].encode(), Role.NODE, body["name"])
        self.finish({"role": "node", "name": body["name"], "certificate": certificate.decode()})
