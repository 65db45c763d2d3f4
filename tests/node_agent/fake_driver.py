"""A driver as agents see it: real TLS and WebSocket, a real Dask scheduler, and a script in the test's hand."""

from __future__ import annotations

import datetime
import json
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application, RequestHandler
from tornado.websocket import WebSocketHandler

from computemesh.protocol.agent import AgentToDriver, Heartbeat, HeartbeatAck, Hello, Leaving, Welcome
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
from computemesh.security.credentials import Identity, load_identity, save_identity
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier


class Authority:
    """A mesh's CA that hands out identities."""

    def __init__(self) -> None:
        self.authority = create_ca(datetime.datetime.now(datetime.UTC))
        self.issued: dict[str, str] = {}
        self.subscribers: list[Callable[[AllowlistUpdate], None]] = []

    @property
    def pin(self) -> str:
        return fingerprint(self.authority[1])

    def certify(self, request: bytes, role: Role, name: str, age: float = 0.0, life: float = 3600.0) -> bytes:
        """Sign a certificate that began `age` seconds ago and lives for `life`."""
        began = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=age)
        lifetime = datetime.timedelta(seconds=life)
        pem = certificate_pem(sign(self.authority, request, role, name, ["127.0.0.1"], began, lifetime))
        self.issued[certificate_digest(pem)] = name
        for notify in self.subscribers:
            notify(AllowlistUpdate(valid=self.issued, incremental=True))
        return pem

    def identity(self, folder: Path, role: Role, name: str, driver: str, **times: float) -> Identity:
        key = generate_key()
        certificate = self.certify(create_csr(key, name), role, name, **times)
        save_identity(
            Identity(folder, role, name, driver), certificate_pem(self.authority[1]), certificate, key_pem(key)
        )
        return load_identity(folder)


@dataclass
class FakeDriver:
    """Says what the test tells it to, and keeps what agents said."""

    folder: Path
    authority: Authority = field(default_factory=Authority)
    scheduler_address: str = ""
    beat_seconds: float = 1.0
    """An agent reconnects after five unanswered heartbeats. A stall of the test process must not cause that."""
    refuse: str = ""
    """Close connections with this reason instead of a welcome."""
    silent: bool = False
    """Answer no beat."""
    tokens: set[str] = field(default_factory=set)
    heard: deque[Message] = field(default_factory=lambda: deque(maxlen=10_000))
    sockets: list[AgentHandler] = field(default_factory=list)
    connections: int = 0
    probes: list[str] = field(default_factory=list)
    renewals: int = 0
    port: int = 0
    server: HTTPServer | None = None

    def open(self) -> None:
        """Listen, on the same port each time."""
        identity = self.authority.identity(self.folder, Role.DRIVER, "driver", "127.0.0.1:0")
        context = identity.server_context(optional=True)
        # A driver shows its CA too, so that a joining machine can check the pin.
        with (self.folder / "chain.crt").open("wb") as chain:
            chain.write(identity.certificate.read_bytes() + identity.authority.read_bytes())
        context.load_cert_chain(self.folder / "chain.crt", identity.key)
        routes = [
            ("/v1/agent", AgentHandler, {"driver": self}),
            ("/v1/throughput", Throughput, {"driver": self}),
            ("/v1/renew", Renewal, {"driver": self}),
            ("/v1/enroll", Enrolment, {"driver": self}),
        ]
        self.server = HTTPServer(Application(routes), ssl_options=context)
        sockets = bind_sockets(self.port, "127.0.0.1")
        self.port = sockets[0].getsockname()[1]
        self.server.add_sockets(sockets)
        self.authority.subscribers.append(self.tell)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def close(self) -> None:
        """Stop listening and cut every connection, as a killed driver does."""
        assert self.server is not None
        self.server.stop()
        for handler in list(self.sockets):
            if handler.ws_connection is not None:
                handler.ws_connection._abort()
        await self.server.close_all_connections()

    def node(self, home: Path, name: str, **times: float) -> Identity:
        """Enrol a node without its asking."""
        return self.authority.identity(home / "node", Role.NODE, name, self.address, **times)

    def of(self, kind: type[Any]) -> list[Any]:
        """Return what was heard of one kind."""
        return [message for message in list(self.heard) if isinstance(message, kind)]

    def tell(self, message: Message) -> None:
        """Say something to every connected agent."""
        for handler in self.sockets:
            if handler.ws_connection is not None and not handler.ws_connection.is_closing():
                handler.write_message(encode(message))

    def welcome(self) -> Welcome:
        return Welcome(
            scheduler=self.scheduler_address,
            heartbeat_interval=self.beat_seconds,
            allowlist=AllowlistUpdate(valid=self.authority.issued),
        )


class AgentHandler(WebSocketHandler):
    def initialize(self, driver: FakeDriver) -> None:
        self.driver = driver

    def prepare(self) -> None:
        peer = parse_peer(self.request.get_ssl_certificate())
        if peer is None or peer.role is not Role.NODE:
            self.set_status(401)
            self.finish({"error": "who are you?"})

    def open(self, *_: str) -> None:
        self.driver.connections += 1
        self.driver.sockets.append(self)

    def on_message(self, data: str | bytes) -> None:
        message = decode(data, AgentToDriver)
        self.driver.heard.append(message)
        match message:
            case Hello():
                if self.driver.refuse:
                    self.close(4403, self.driver.refuse)
                else:
                    self.write_message(encode(self.driver.welcome()))
            case Heartbeat():
                if not self.driver.silent:
                    self.write_message(encode(HeartbeatAck(sequence=message.sequence)))
            case Leaving():
                self.close(1000)

    def on_close(self) -> None:
        if self in self.driver.sockets:
            self.driver.sockets.remove(self)


class Route(RequestHandler):
    def initialize(self, driver: FakeDriver) -> None:
        self.driver = driver


class Throughput(Route):
    def post(self) -> None:
        self.driver.probes.append(f"POST {len(self.request.body)}")
        self.set_status(204)

    def get(self) -> None:
        self.driver.probes.append("GET")
        self.finish(bytes(int(self.get_query_argument("bytes"))))


class Renewal(Route):
    def post(self) -> None:
        peer = parse_peer(self.request.get_ssl_certificate())
        assert peer is not None
        self.driver.renewals += 1
        request = json.loads(self.request.body)["request"].encode()
        self.finish({"certificate": self.driver.authority.certify(request, peer.role, peer.name).decode()})


class Enrolment(Route):
    def post(self) -> None:
        asked = json.loads(self.request.body)
        if asked["token"] not in self.driver.tokens:
            self.set_status(403)
            self.finish({"error": "The token is unknown, used or expired: ask for another"})
            return
        self.driver.tokens.remove(asked["token"])
        certificate = self.driver.authority.certify(asked["request"].encode(), Role.NODE, asked["name"])
        self.finish({"role": "node", "name": asked["name"], "certificate": certificate.decode()})


def scheduler_security(driver: FakeDriver) -> MeshSecurity:
    """Return the TLS credentials of the driver's scheduler."""
    identity = driver.authority.identity(driver.folder / "scheduler", Role.SCHEDULER, "scheduler", driver.address)
    return MeshSecurity(identity, PeerVerifier(allowlist=None))
