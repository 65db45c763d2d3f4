"""Synchronous client of the driver's REST API, with enrollment, certificate renewal and driver rediscovery.

Each request opens its own connection. A client is therefore safe to use from several threads and after a fork, and
always presents the current certificate. `computemesh.net.leader` selects the driver, and decides about retries.
"""

from __future__ import annotations

import hmac
import json
import logging
import platform
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from computemesh._version import __version__
from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, NoLeaderError
from computemesh.models.clusters import ClusterCredentials, ClusterInfo, ClusterOptions, ClusterRequest
from computemesh.net import discovery
from computemesh.net.address import format_address, is_loopback, parse_address
from computemesh.net.connection import Connection, read_peer_chain, translate_connection_error
from computemesh.net.leader import DriverGroup, Effect, get_drivers
from computemesh.protocol.codec import from_builtins, to_builtins
from computemesh.security.certificates import (
    MeshSSLContext,
    Role,
    create_csr,
    fingerprint,
    generate_key,
    key_pem,
    validity_period,
)
from computemesh.security.credentials import (
    Identity,
    encode_credentials,
    save_certificate,
    save_identity,
    save_identity_metadata,
)
from computemesh.security.trust import select_bundle, update_bundle
from computemesh.utils.concurrency import LockHeldError, file_lock
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

T = TypeVar("T")

REQUEST_TIMEOUT = 10.0
REDISCOVERY_COOLDOWN = 30.0
"""Seconds after a failed search for the driver before this process searches again."""
MAX_PREVIOUS_ADDRESSES = 2
RECONNECT_DELAY = 1.0
MAX_EVENTS = 10_000
"""The most events that a driver sends from its history."""

_new_addresses: dict[tuple[Path, str], str] = {}
"""Rediscovered driver addresses, by identity directory and old address."""
_next_search: dict[Path, float] = {}  # End of the cooldown in monotonic time, by identity directory.


@dataclass(frozen=True, slots=True)
class Versions:
    """The versions that determine whether two processes are compatible. See `computemesh.versions`."""

    computemesh: str
    distributed: str
    python: str
    """Major and minor version, such as ``3.12``."""
    protocol: int = 1
    """Version of the control protocol."""


@dataclass(frozen=True, slots=True)
class DriverStatus:
    """The response of ``GET /v1/status``."""

    mesh: str
    """The fingerprint of the CA that signed the driver's certificate, as passed to ``--ca``."""
    versions: Versions
    scheduler_sandbox: str = "off"
    """``bubblewrap``, ``landlock``, ``seccomp`` or ``off``. Only the first two hide the driver's files."""


def local_versions() -> Versions:
    """Return the versions of this process's environment."""
    from computemesh.protocol.base import PROTOCOL_VERSION

    python = ".".join(platform.python_version_tuple()[:2])
    return Versions(__version__, version("distributed"), python, PROTOCOL_VERSION)


def _request(connection: Connection, method: str, path: str, body: object = None) -> Any:
    """Send one request, close the connection, and return the decoded JSON response."""
    with connection:
        connection.send(
            method, _quote_path(path), body if isinstance(body, bytes | None) else json.dumps(body).encode()
        )
        return connection.read_json()


def _quote_path(path: str) -> str:
    """Percent-encode a path and query, which can contain names typed by the user."""
    return quote(path, safe="/?&=:,%~+")


def fetch_pinned_ca(host: str, port: int, pin: str) -> bytes:
    """Return the driver's CA certificate as PEM, after checking it against the fingerprint `pin`.

    This connection is not authenticated, so it carries no secrets.

    Raises
    ------
    AuthenticationError
        If `pin` is malformed or does not match.
    DriverUnreachableError
        If the connection fails.
    """
    from cryptography import x509

    if not pin.startswith("sha256:") or len(pin) != len("sha256:") + 64:
        raise AuthenticationError(f"Invalid --ca {pin!r}. Copy 'sha256:' and all 64 hex digits from the join command.")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection((host, port), timeout=REQUEST_TIMEOUT) as tcp_socket,
            context.wrap_socket(tcp_socket) as tls_socket,
        ):
            chain = read_peer_chain(tls_socket)
    except OSError as error:
        raise translate_connection_error(error, host, port) from None
    for entry in chain:
        if hmac.compare_digest(fingerprint(x509.load_pem_x509_certificate(entry)), pin.lower()):
            return entry
    raise AuthenticationError(
        f"The CA of the driver at {host}:{port} does not match --ca {pin[:19]}…. "
        "Ask your administrator for a new join command."
    )


def enroll(address: str, pin: str, token: str, directory: Path, name: str = "", roles: Iterable[Role] = ()) -> Identity:
    """Exchange an enrollment token for a certificate, and store the identity in `directory`.

    The token determines the role and, for a user, the name. `name` is the name that a node requests. If `roles` is
    given, a token for any other role is rejected without being consumed.

    Raises
    ------
    DriverError
        If the driver is unreachable, does not match the CA fingerprint `pin`, or rejects the token.
    """
    host, port = parse_address(address)
    ca_pem = fetch_pinned_ca(host, port, pin)
    key = generate_key()
    context = MeshSSLContext.for_enrollment(ca_pem)
    body = {
        "token": token,
        "name": name,
        "roles": list(roles),
        "request": create_csr(key, name or "computemesh").decode(),
        "time": time.time(),
        "versions": asdict(local_versions()),
    }
    drivers = DriverGroup(format_address(host, port), lambda: context)

    def exchange(connection: Connection) -> tuple[bytes, Any]:
        return b"".join(select_bundle([ca_pem], connection.chain)), _request(connection, "POST", "/v1/enroll", body)

    bundle, response = drivers.call(exchange, Effect.WRITE, REQUEST_TIMEOUT)
    identity = drivers.apply(Identity(directory, Role(response["role"]), response["name"], format_address(host, port)))
    save_identity(identity, bundle, response["certificate"].encode(), key_pem(key))
    return identity


def renew(identity: Identity, wait: bool = True) -> Identity:
    """Replace a still valid certificate and its key on disk. Raises `DriverError` on failure.

    If several processes share the identity, a file lock ensures that only one of them renews it. Without
    `wait`, a renewal in progress raises `LockHeldError`.
    """
    old_certificate = identity.certificate.read_bytes()
    with file_lock(identity.directory / "renewal.lock", wait):
        if identity.certificate.read_bytes() != old_certificate:
            return identity
        key = generate_key()
        # The certificate in an exported secret stays in use.
        body = {"request": create_csr(key, identity.name).decode(), "replace": not identity.is_exported}
        client = DriverClient(identity)
        response = client.post("/v1/renew", body, idempotent=True)
        identity = client.identity
        save_certificate(identity, response["certificate"].encode(), key_pem(key))
    return identity


def _follow_rotation(identity: Identity, connection: Connection) -> None:
    """Store the trust bundle that a verified driver presented, and replace a certificate from the previous CA."""
    if identity.role is Role.DRIVER:  # A driver writes its own files.
        return
    # The old files work until the old CA is retired. The lock is also held if this connection belongs to a renewal.
    with log_and_suppress(OSError, DriverError, LockHeldError):
        update_bundle(identity, connection.chain)
        if identity.has_previous_issuer():
            renew(identity, wait=False)


def export_credentials(identity: Identity) -> tuple[str, datetime]:
    """Return a value for ``$COMPUTEMESH_CREDENTIALS`` and its expiry time. Raises `DriverError` on failure.

    The value has a new key and certificate. The key of `identity` stays on this machine and remains valid.
    """
    key, client = generate_key(), DriverClient(identity)
    body = {"request": create_csr(key, identity.name).decode()}
    certificate = client.post("/v1/renew", body, idempotent=True)["certificate"].encode()
    return encode_credentials(client.identity, certificate, key_pem(key)), validity_period(certificate)[1]


class DriverClient:
    """Client of the driver's REST API. All methods raise `DriverError` on failure.

    Parameters
    ----------
    identity : Identity
        The client's credentials and the driver's address.
    timeout : float, default 10
        Socket timeout in seconds. It also limits the wait for a leader, which is at most 15 s.
    rediscover : bool, default True
        Whether to call `rediscover_driver` if no known driver accepts a connection.
    """

    def __init__(self, identity: Identity, timeout: float = REQUEST_TIMEOUT, rediscover: bool = True) -> None:
        self._identity = _with_latest_address(identity) if rediscover else identity
        self._timeout, self._rediscover = timeout, rediscover

    @property
    def identity(self) -> Identity:
        """The client's identity, with the addresses that this process has learned."""
        return get_drivers(self._identity).apply(self._identity)

    def _call(self, exchange: Callable[[Connection], T], effect: Effect, timeout: float | None = None) -> T:
        connected = False

        def run(connection: Connection) -> T:
            nonlocal connected
            connected = True
            _follow_rotation(self._identity, connection)
            connection.set_timeout(self._timeout if timeout is None else timeout)
            return exchange(connection)

        try:
            return get_drivers(self._identity).call(run, effect, self._timeout)
        except (DriverUnreachableError, AuthenticationError) as error:
            search = self._rediscover and not connected and not isinstance(error, NoLeaderError)
            if not search or (identity := rediscover_driver(self.identity)) is None:
                raise
        self._identity = identity
        return get_drivers(identity).call(run, effect, self._timeout)

    def get(self, path: str) -> Any:
        """Send a GET request and return the decoded response."""
        return self._call(partial(_request, method="GET", path=path), Effect.NONE)

    def post(
        self,
        path: str,
        body: Mapping[str, Any] | bytes | None = None,
        timeout: float | None = None,
        *,
        idempotent: bool = False,
    ) -> Any:
        """Send `body`, which may already be encoded, as JSON in a POST request and return the decoded response.

        If the leader fails before it responds, only an `idempotent` request is repeated at the next leader. Any other
        raises `OutcomeUnknownError`.
        """
        effect = Effect.IDEMPOTENT_WRITE if idempotent else Effect.WRITE
        return self._call(partial(_request, method="POST", path=path, body=body or {}), effect, timeout)

    def delete(self, path: str) -> Any:
        """Send a DELETE request and return the decoded response."""
        return self._call(partial(_request, method="DELETE", path=path), Effect.WRITE)

    def status(self) -> DriverStatus:
        """Return the driver's status, including its versions."""
        return from_builtins(self.get("/v1/status"), DriverStatus)

    def nodes(self) -> tuple[dict[str, Any], ...]:
        """Return all nodes, in the format of ``mesh nodes --json``."""
        return tuple(self.get("/v1/nodes"))

    def start_cluster(self, request: ClusterRequest) -> ClusterInfo:
        """Start a cluster, or return the caller's matching one. Its scheduler may still be starting.

        The error has the status 428 if the driver lacks wheels of the environment. Upload them and call this again.
        """
        return from_builtins(self.post("/v1/clusters", to_builtins(request), idempotent=True), ClusterInfo)

    def clusters(self) -> list[ClusterInfo]:
        """Return the caller's clusters, or all clusters for an administrator."""
        return from_builtins(self.get("/v1/clusters"), list[ClusterInfo])

    def cluster(self, cluster: str, wait: float = 0.0) -> ClusterInfo:
        """Return a cluster. Wait up to `wait` seconds while its scheduler starts or installs packages."""
        return from_builtins(self.get(f"/v1/clusters/{cluster}?wait={round(wait * 1000)}"), ClusterInfo)

    def cluster_credentials(self, cluster: str) -> ClusterCredentials:
        """Return a new client certificate for one of the caller's own clusters."""
        return from_builtins(self.post(f"/v1/clusters/{cluster}/credentials", idempotent=True), ClusterCredentials)

    def configure_cluster(self, cluster: str, options: ClusterOptions) -> ClusterInfo:
        """Replace the options of a cluster."""
        path = f"/v1/clusters/{cluster}/options"
        return from_builtins(self.post(path, to_builtins(options), idempotent=True), ClusterInfo)

    def cluster_logs(self, cluster: str, count: int = 200) -> list[str]:
        """Return the last `count` lines that the scheduler and its environment build have logged."""
        return from_builtins(self.get(f"/v1/clusters/{cluster}/logs?count={count}"), list[str])

    def stop_cluster(self, cluster: str) -> None:
        """Stop a cluster. Its tasks and results are lost."""
        self.delete(f"/v1/clusters/{cluster}")

    def explain_placement(self, key: str, cluster: str = "") -> dict[str, Any]:
        """Return the scheduler's explanation of where task `key` runs, or why it is unschedulable.

        Without the ID of a `cluster`, the driver searches all clusters that the caller can access.
        """
        result: dict[str, Any] = self.post("/v1/why", {"key": key, "cluster": cluster}, idempotent=True)
        return result

    def sign_in_url(self) -> str:
        """Return a new dashboard URL that signs one browser in, once and within ten minutes."""
        return str(self.post("/v1/browser", idempotent=True)["address"])

    def stream(self, path: str) -> Iterator[dict[str, Any]]:
        """Yield the objects of a JSON Lines response. The end of the stream raises `DriverUnreachableError`."""

        def start(connection: Connection) -> Connection:
            connection.send("GET", _quote_path(path))
            return connection

        with self._call(start, Effect.NONE) as connection:
            connection.set_timeout(None)
            yield from (json.loads(line) for line in connection.read_lines() if line.strip())
        raise DriverUnreachableError(f"The driver at {connection.address} stopped or closed the connection.")

    def follow_events(
        self, count: int, node: str, on_outage: Callable[[DriverError], None]
    ) -> Iterator[dict[str, Any]]:
        """Yield the newest `count` events and then all later ones, also across a restart or a change of the leader."""
        self.status()  # A driver that is unreachable from the start is reported at once.
        last, reported = 0, None
        while True:
            try:
                for event in self.stream(f"/v1/events?follow=1&node={node}&count={count}&after={last}"):
                    last, count = event["sequence"], MAX_EVENTS
                    yield event
            except DriverUnreachableError as error:
                if reported != last:
                    reported = last
                    on_outage(error)
                time.sleep(RECONNECT_DELAY)


def with_driver_address(identity: Identity, address: str) -> Identity:
    """Return a copy of `identity` with a different driver address, which is tried first."""
    host, port = parse_address(address)
    return replace(identity, driver=format_address(host, port), leader="")


def rediscover_driver(identity: Identity) -> Identity | None:
    """Search for a driver whose address has changed. This blocks for up to a few seconds.

    A candidate must present a driver certificate from this mesh's CA. Until then it receives nothing, not even the
    client's certificate.

    Returns
    -------
    Identity or None
        The identity with the new address, which is also saved to disk. None if no driver was found, or if the
        driver is on this machine or its address is overridden.
    """
    now = time.monotonic()
    if identity.address_overridden or is_loopback(identity.driver) or now < _next_search.get(identity.directory, now):
        return None
    address = _find_driver(identity)
    if address is None:
        _next_search[identity.directory] = time.monotonic() + REDISCOVERY_COOLDOWN
        return None
    logger.warning("The driver has moved from %s to %s", identity.driver, address)
    _new_addresses[identity.directory, identity.driver] = address
    _new_addresses.pop((identity.directory, address), None)
    identity = _with_latest_address(identity)
    with log_and_suppress(OSError):
        save_identity_metadata(identity)
    return identity


def _find_driver(identity: Identity) -> str | None:
    tried = {identity.driver}
    for address in discovery.rediscovery_candidates(identity):
        if address in tried:
            continue
        tried.add(address)
        try:
            with Connection(address, identity.client_context((Role.DRIVER,)), discovery.PROBE_TIMEOUT) as connection:
                connection.send("GET", "/v1/status")
        except NoLeaderError:
            return address
        except DriverError as error:
            logger.info("Skipping driver candidate %s: %s", address, error)
        else:
            return address
    return None


def _with_latest_address(identity: Identity) -> Identity:
    """Apply an address change that this process discovered after `identity` was loaded."""
    address = _new_addresses.get((identity.directory, identity.driver))
    if address is None or identity.address_overridden:
        return identity
    previous = [old for old in (identity.driver, *identity.previous_addresses) if old != address]
    return replace(identity, driver=address, leader="", previous_addresses=tuple(previous[:MAX_PREVIOUS_ADDRESSES]))
