"""One HTTPS connection to one driver, and the translation of its failures to `DriverError`."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Self

from computemesh.exceptions import (
    AuthenticationError,
    DriverError,
    DriverUnreachableError,
    NoLeaderError,
    RequestRejectedError,
)
from computemesh.models.drivers import DRIVERS_HEADER, LEADER_HEADER, NO_LEADER
from computemesh.net.address import format_address, parse_address

Body = bytes | Iterable[bytes] | None


class Connection:
    """An open connection. All methods raise `DriverError` on failure.

    Parameters
    ----------
    address : str
        The driver's ``host:port``.
    context : ssl.SSLContext
        Verifies the driver.
    timeout : float
        Seconds without progress after which connecting or a request fails.
    """

    def __init__(self, address: str, context: ssl.SSLContext, timeout: float) -> None:
        self.address, self.closed = address, False
        self.waiting_since: float | None = None
        """The monotonic time at which the current read or write started, if one is in progress."""
        self.drivers: tuple[str, ...] | None = None
        """The drivers that the last response listed. Empty if the mesh has only one, and None if that is unknown."""
        self.leader = ""
        """The leader that a follower named in its response."""
        self._http = http.client.HTTPSConnection(*parse_address(address), context=context, timeout=timeout)
        self._http.auto_open = False
        self._response: http.client.HTTPResponse | None = None
        try:
            with self._waiting():
                self._http.connect()
        except BaseException:
            self._http.close()
            raise
        self._socket: ssl.SSLSocket = self._http.sock

    @property
    def chain(self) -> list[bytes]:
        """The certificates that the driver presented, as PEM. Read this before the first request."""
        return read_peer_chain(self._socket)

    def set_timeout(self, timeout: float | None) -> None:
        """Set the seconds without progress after which a request fails. None means no limit."""
        self._socket.settimeout(timeout)

    def send(self, method: str, path: str, body: Body = None, size: int = 0) -> None:
        """Send a request, and wait for the headers of a successful response. A `body` in parts needs its `size`."""
        if isinstance(body, bytes):
            body, size = [body], len(body)
        with self._waiting():
            self._http.putrequest(method, path)
            if body is not None:
                self._http.putheader("content-length", str(size))
                self._http.putheader("content-type", "application/json")
            self._http.endheaders()
        for part in body or ():
            with self._waiting():
                try:
                    self._http.send(part)
                except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                    break  # A driver closes the connection if it refuses an upload. Its response says why.
        with self._waiting():
            response = self._response = self._http.getresponse()
        if (drivers := response.getheader(DRIVERS_HEADER)) is not None:
            self.drivers = tuple(filter(None, map(str.strip, drivers.split(","))))
        elif response.status < 400 and path.startswith("/v1/"):
            self.drivers = ()
        if response.status >= 400:
            raise self._read_error(response)

    def read(self, size: int | None = None) -> bytes:
        """Return the body of the response, or up to `size` bytes of it. The result is empty at its end."""
        assert self._response is not None  # noqa: S101 - `send` sets it
        with self._waiting():
            data = self._response.read(size)
            if not data and self._response.length:
                raise http.client.IncompleteRead(data)
        return data

    def read_json(self) -> Any:
        """Return the decoded body of the response."""
        text = self.read()
        try:
            return json.loads(text) if text else None
        except ValueError:
            raise DriverUnreachableError(
                f"The server at {self.address} is not a driver: its response is not JSON. Check the host and port."
            ) from None

    def read_lines(self) -> Iterator[bytes]:
        """Yield each complete line of the response when it arrives."""
        assert self._response is not None  # noqa: S101 - `send` sets it
        while True:
            with self._waiting():
                line = self._response.readline()
            if not line.endswith(b"\n"):
                return
            yield line

    def abort(self) -> None:
        """Make the current read or write fail. Any thread can call this."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # The subclass would drop the TLS state.

    def close(self) -> None:
        """Close the connection."""
        self.closed = True
        if self._response is not None:
            self._response.close()
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _read_error(self, response: http.client.HTTPResponse) -> DriverError:
        message = f"The driver at {self.address} returned HTTP status {response.status}."
        with suppress(DriverError, KeyError, TypeError):
            message = str(self.read_json()["error"] or message)
        if response.status == 503 and (leader := response.getheader(LEADER_HEADER)) is not None:
            self.leader = "" if leader == NO_LEADER else leader
            return NoLeaderError(message)
        return (
            AuthenticationError(message) if response.status == 401 else RequestRejectedError(message, response.status)
        )

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self.waiting_since = time.monotonic()
        try:
            yield
        except (http.client.RemoteDisconnected, http.client.IncompleteRead, http.client.NotConnected):
            raise DriverUnreachableError(f"The driver at {self.address} closed the connection.") from None
        except http.client.HTTPException as error:
            raise DriverUnreachableError(f"The server at {self.address} is not a driver: {error!r}") from None
        except OSError as error:
            raise translate_connection_error(error, *parse_address(self.address)) from None
        finally:
            self.waiting_since = None


def read_peer_chain(tls_socket: ssl.SSLSocket) -> list[bytes]:
    """Return the peer's unverified certificate chain as PEM."""
    if hasattr(tls_socket, "get_unverified_chain"):
        return [ssl.DER_cert_to_PEM_cert(entry).encode() for entry in tls_socket.get_unverified_chain()]
    # Python 3.11 and 3.12 have the method on the inner object only.
    inner: Any = tls_socket._sslobj  # type: ignore[attr-defined]
    return [entry.public_bytes().encode() for entry in inner.get_unverified_chain()]


def translate_connection_error(error: OSError, host: str, port: int) -> DriverError:
    """Convert a socket or TLS error to a `DriverError` that tells the user what to check."""
    address = format_address(host, port)
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = error.verify_message if getattr(error, "verify_message", "") else str(error)
        if "not yet valid" in reason:
            return AuthenticationError(
                f"The driver's certificate at {address} is not valid yet. Check this machine's clock, which reads "
                f"{time.strftime('%Y-%m-%d %H:%M:%S')}."
            )
        if "expired" in reason:
            return AuthenticationError(
                f"A certificate for the connection to {address} has expired ({reason}). If this machine's clock "
                f"({time.strftime('%Y-%m-%d %H:%M:%S')}) is correct, join or log in again."
            )
        return AuthenticationError(
            f"The server at {address} is not the driver of this mesh: {reason}. Check the address and port. If the "
            "mesh has replaced its CA since this machine last connected, join or log in again with a new token."
        )
    if isinstance(error, ssl.SSLEOFError | ConnectionResetError):
        return DriverUnreachableError(
            f"The driver at {address} cannot be reached: it closed the connection. It may be restarting. If this "
            "persists, check the port, and computemesh.driver.allowed-networks on the driver."
        )
    if isinstance(error, ssl.SSLError):
        if "ALERT" in str(error.reason or error).upper():  # A TLS alert means that the peer aborted the handshake.
            return AuthenticationError(
                f"The driver at {address} rejected this machine's certificate ({error.reason}). It is expired, "
                "revoked, or from a retired CA or another mesh. Join or log in again with a new token."
            )
        return DriverUnreachableError(f"The TLS connection to {address} failed ({error.reason}). Check the port.")
    if isinstance(error, ConnectionRefusedError):
        return DriverUnreachableError(
            f"Connection refused by {address}. Check the port, and that `mesh up` is running."
        )
    if isinstance(error, socket.gaierror):
        return DriverUnreachableError(f"Cannot resolve {host!r} ({error.strerror}). Check DNS or use an IP address.")
    if isinstance(error, TimeoutError):
        return DriverUnreachableError(f"The request to {address} timed out. Check the driver and any firewall.")
    return DriverUnreachableError(f"The driver at {address} cannot be reached: {error}")
