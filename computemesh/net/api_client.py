"""Speaks to the driver over HTTPS: enrolment, renewal, and the questions that commands and notebooks ask.

Synchronous on purpose, on the standard library alone: it serves the command line, where start-up counts, the
notebook, and the agent's rare calls from a thread.
"""

from __future__ import annotations

import hmac
import http.client
import json
import platform
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import quote

from computemesh import __version__
from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.net import discovery as whereabouts
from computemesh.security.certificates import (
    MeshSSLContext,
    Role,
    certificate_pem,
    create_csr,
    fingerprint,
    generate_key,
    key_pem,
)
from computemesh.security.credentials import Identity, save_identity
from computemesh.utils.concurrency import file_lock

DEFAULT_PORT = 8790
REQUEST_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class Versions:
    """What decides whether two partners of a mesh work together: `computemesh.versions`."""

    computemesh: str
    distributed: str
    python: str
    """Major and minor."""
    protocol: int = 1
    """Of the messages; who names none speaks the first."""


@dataclass(frozen=True, slots=True)
class DriverStatus:
    """What the driver says of itself."""

    mesh: str
    """The CA's fingerprint: the mesh's own name."""
    scheduler: str
    """Address of the Dask scheduler; empty while its child is being started."""
    versions: Versions
    scheduler_started: float = 0.0
    """Wall clock of the scheduler child's last start, for display."""
    scheduler_starts: int = 0
    """How often the child was started; a change means that open futures are lost."""
    scheduler_sandbox: str = "off"
    """``bubblewrap``, ``landlock``, ``seccomp`` or ``off``. Only the first two hide the driver's files."""
    scheduler_certificates: tuple[str, ...] = ()
    """Digests of the scheduler's valid certificates."""


def local_versions() -> Versions:
    """Return the versions of this process's environment."""
    from computemesh.protocol.base import PROTOCOL_VERSION

    python = ".".join(platform.python_version_tuple()[:2])
    return Versions(__version__, version("distributed"), python, PROTOCOL_VERSION)


def parse_address(address: str) -> tuple[str, int]:
    """Read ``host``, ``host:port`` or ``[v6]:port``; the default port is the driver's.

    Raises:
        DriverError: the port is none.
    """
    text = address.removeprefix("https://").rstrip("/")
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    else:
        host, port = text, ""
    if not host or (port and not (port.isdigit() and 0 < int(port) < 65536)):
        raise DriverError(f"{address!r} is no address of a driver: give HOST or HOST:PORT, such as 10.0.0.5:8790")
    return host, int(port or DEFAULT_PORT)


def driver_url(driver: str) -> str:
    """Return the URL of the driver at an address as `parse_address` reads it."""
    host, port = parse_address(driver)
    return f"https://{f'[{host}]' if ':' in host else host}:{port}"


# ---------------------------------------------------------------- one exchange


def translate_connection_error(error: OSError, host: str, port: int) -> DriverError:
    """Return what a failed connection to `host`:`port` means, and what to do about it."""
    address = f"{host}:{port}"
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = error.verify_message if getattr(error, "verify_message", "") else str(error)
        if "not yet valid" in reason:
            return AuthenticationError(
                f"The driver's certificate at {address} is not valid yet: this machine's clock says "
                f"{time.strftime('%Y-%m-%d %H:%M:%S')}; set it and try again"
            )
        if "expired" in reason:
            return AuthenticationError(
                f"A certificate in the exchange with {address} has expired ({reason}): check this machine's clock, "
                f"{time.strftime('%Y-%m-%d %H:%M:%S')}, else join or log in again"
            )
        return AuthenticationError(f"What answers at {address} is not the driver of this mesh: {reason}")
    if isinstance(error, ssl.SSLError):
        if "ALERT" in str(error.reason or error).upper():
            return AuthenticationError(
                f"The driver at {address} turned this machine's certificate away ({error.reason}): it is expired, "
                "revoked or of another mesh; join or log in again with a new token"
            )
        return DriverUnreachableError(
            f"What answers at {address} speaks no TLS ({error.reason}): is it the driver's port?"
        )
    if isinstance(error, ConnectionRefusedError):
        return DriverUnreachableError(f"Nobody listens at {address}: is the driver up (`mesh up`) and the port right?")
    if isinstance(error, socket.gaierror):
        return DriverUnreachableError(
            f"The name {host!r} cannot be resolved ({error.strerror}): give an address or fix DNS"
        )
    if isinstance(error, TimeoutError):
        return DriverUnreachableError(
            f"No answer from {address} within {REQUEST_TIMEOUT:g} s: is it up, and does a firewall block it?"
        )
    return DriverUnreachableError(f"The driver at {address} cannot be reached: {error}")


def _open_connection(host: str, port: int, context: ssl.SSLContext, timeout: float) -> http.client.HTTPSConnection:
    connection = http.client.HTTPSConnection(host, port, context=context, timeout=timeout)
    try:
        connection.connect()
    except OSError as error:
        connection.close()
        raise translate_connection_error(error, host, port) from None
    return connection


def _request(connection: http.client.HTTPSConnection, method: str, path: str, body: Any = None) -> Any:
    """Ask once on a connection that was just made, and close it."""
    host, port = connection.host, connection.port
    try:
        data = None if body is None else json.dumps(body).encode()
        connection.request(method, _quote_path(path), data, {"content-type": "application/json"})
        response = connection.getresponse()
        text = response.read()
    except (OSError, http.client.HTTPException) as error:
        if isinstance(error, http.client.HTTPException):
            raise DriverUnreachableError(f"What answers at {host}:{port} is no driver: {error!r}") from None
        raise translate_connection_error(error, host, port) from None
    finally:
        connection.close()
    return _parse_response(response.status, text, f"{host}:{port}")


def _quote_path(path: str) -> str:
    """Return a path and query as they may travel: people type names with blanks and letters of their own."""
    return quote(path, safe="/?&=:,%~+")


def _parse_response(status: int, text: bytes, address: str) -> Any:
    try:
        payload = json.loads(text) if text else None
    except ValueError:
        raise DriverUnreachableError(f"What answers at {address} is no driver: its answer is not JSON") from None
    if status >= 400:
        detail = payload.get("error") if isinstance(payload, dict) else None
        kind = AuthenticationError if status == 401 else None
        message = detail or f"The driver at {address} answered with status {status}"
        raise kind(message) if kind else RequestRejectedError(message, status)
    return payload


# ---------------------------------------------------------------- enrolment


def fetch_pinned_ca(host: str, port: int, pin: str) -> bytes:
    """Fetch the CA certificate that the driver shows and return it in PEM if it is the one that `pin` names.

    Nothing secret is sent before this check has passed.

    Raises:
        AuthenticationError: the driver shows another CA.
        DriverUnreachableError: nobody answers.
    """
    from cryptography import x509

    if not pin.startswith("sha256:") or len(pin) != len("sha256:") + 64:
        raise AuthenticationError(
            f"--ca {pin!r} is not usable: give sha256: and 64 hex digits, as the join command shows"
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection((host, port), timeout=REQUEST_TIMEOUT) as tcp_socket,
            context.wrap_socket(tcp_socket) as tls_socket,
        ):
            chain = _peer_chain(tls_socket)
    except OSError as error:
        raise translate_connection_error(error, host, port) from None
    for entry in chain:
        certificate = x509.load_der_x509_certificate(entry)
        if hmac.compare_digest(fingerprint(certificate), pin.lower()):
            return certificate_pem(certificate)
    raise AuthenticationError(
        f"The driver at {host}:{port} is not the one in the join command: its CA differs from --ca {pin[:19]}…; "
        "ask your administrator for a fresh join command"
    )


def _peer_chain(tls_socket: ssl.SSLSocket) -> list[bytes]:
    """Return the certificates that the other end sent, in DER."""
    if hasattr(tls_socket, "get_unverified_chain"):
        return [bytes(entry) for entry in tls_socket.get_unverified_chain()]
    # Python 3.11 and 3.12 have the method on the inner object only.
    inner: Any = tls_socket._sslobj  # type: ignore[attr-defined]
    return [ssl.PEM_cert_to_DER_cert(entry.public_bytes()) for entry in inner.get_unverified_chain()]


def enroll(address: str, pin: str, token: str, directory: Path, name: str = "", roles: Iterable[Role] = ()) -> Identity:
    """Trade a one-time token for a certificate and store the identity in `folder`.

    The token decides the role; `name` is a node's wish, a user's name comes with the token. With `roles`, a token for
    another role is refused before it is used up.

    Raises:
        DriverError: unreachable, not the pinned mesh, or refused with the driver's reason.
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
    response = _request(_open_connection(host, port, context, REQUEST_TIMEOUT), "POST", "/v1/enroll", body)
    identity = Identity(directory, Role(response["role"]), response["name"], f"{host}:{port}")
    save_identity(identity, ca_pem, response["certificate"].encode(), key_pem(key))
    return identity


def renew(identity: Identity) -> Identity:
    """Trade the certificate, while it still counts, for a new one of a new key, in place.

    Several processes may share one identity: one at a time renews it, and the others find it renewed.

    Raises:
        DriverError: unreachable or refused.
    """
    old_certificate = identity.certificate.read_bytes()
    with file_lock(identity.directory / "renewal.lock", wait=True):
        if identity.certificate.read_bytes() != old_certificate:
            return identity
        key = generate_key()
        body = {"request": create_csr(key, identity.name).decode()}
        client = DriverClient(identity)
        response = client.post("/v1/renew", body)
        identity = client.identity
        save_identity(identity, identity.authority.read_bytes(), response["certificate"].encode(), key_pem(key))
    return identity


# ---------------------------------------------------------------- questions


class DriverClient:
    """Asks the driver as one identity. Every method raises `DriverError` when there is no good answer.

    A driver that cannot be reached where it was is looked for once (`search`), and `identity` then says where it is.
    """

    def __init__(self, identity: Identity, timeout: float = REQUEST_TIMEOUT, rediscover: bool = True) -> None:
        self.identity = whereabouts.newest(identity) if rediscover else identity
        self._timeout, self._rediscover = timeout, rediscover

    def _connect(self, timeout: float | None) -> http.client.HTTPSConnection:
        try:
            return self._connect_directly(timeout)
        except (DriverUnreachableError, AuthenticationError):
            result = whereabouts.rediscover_driver(self.identity) if self._rediscover else None
            if result is None:
                raise
            self.identity = result
            return self._connect_directly(timeout)

    def _connect_directly(self, timeout: float | None) -> http.client.HTTPSConnection:
        # The context is made afresh each time, so that a renewed certificate is used; it costs less than a millisecond.
        context = self.identity.client_context((Role.DRIVER,))
        return _open_connection(
            *parse_address(self.identity.driver), context, self._timeout if timeout is None else timeout
        )

    def get(self, path: str) -> Any:
        """Return the JSON answer to a GET."""
        return _request(self._connect(None), "GET", path)

    def post(self, path: str, body: Mapping[str, Any] | None = None, timeout: float | None = None) -> Any:
        """Return the JSON answer to a POST of a JSON body."""
        return _request(self._connect(timeout), "POST", path, body or {})

    def delete(self, path: str) -> Any:
        """Return the JSON answer to a DELETE."""
        return _request(self._connect(None), "DELETE", path)

    def status(self) -> DriverStatus:
        """Return where the scheduler is and which versions the mesh runs."""
        from computemesh.protocol.codec import from_builtins

        return from_builtins(self.get("/v1/status"), DriverStatus)

    def nodes(self) -> tuple[dict[str, Any], ...]:
        """Return all nodes as plain data: the fields of `Node` plus ``score`` and ``gates`` (words)."""
        return tuple(self.get("/v1/nodes"))

    def explain_placement(self, key: str) -> dict[str, Any]:
        """Return the scheduler's explanation of where the task `key` runs, or why nowhere."""
        result: dict[str, Any] = self.post("/v1/why", {"key": key})
        return result

    def sign_in_url(self) -> str:
        """Return a new dashboard URL that signs one browser in, once and within ten minutes."""
        return str(self.post("/v1/browser")["address"])

    def stream(self, path: str) -> Iterator[dict[str, Any]]:
        """Yield JSON documents, one a line, for as long as the driver sends them."""
        connection = self._connect(None)
        if connection.sock is not None:
            connection.sock.settimeout(None)
        host, port = connection.host, connection.port
        try:
            connection.request("GET", _quote_path(path))
            response = connection.getresponse()
            if response.status >= 400:
                _parse_response(response.status, response.read(), f"{host}:{port}")
            while line := response.readline():
                if line.strip():
                    yield json.loads(line)
            raise DriverUnreachableError(f"The driver at {host}:{port} has stopped, or ended this connection")
        except OSError as error:
            raise translate_connection_error(error, host, port) from None
        finally:
            connection.close()


def with_driver_address(identity: Identity, address: str) -> Identity:
    """Return `identity` pointing at another address of the same driver."""
    host, port = parse_address(address)
    return replace(identity, driver=f"{host}:{port}")
