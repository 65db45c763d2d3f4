"""Transfer files to and from the driver, without holding them in memory."""

from __future__ import annotations

import hashlib
import http.client
import json
import ssl
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from computemesh.exceptions import DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.net.address import parse_address
from computemesh.net.api_client import translate_connection_error
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity

CHUNK_SIZE = 2**18
TIMEOUT = 60.0
"""Seconds without any progress after which a transfer fails."""


def upload_file(
    identity: Identity, path: str, file: BinaryIO, size: int, progress: Callable[[int], None] = lambda size: None
) -> None:
    """Send `size` bytes of `file` in a PUT request. `progress` receives the size of each part, and may block.

    Raises
    ------
    DriverError
        If the driver is unreachable or refuses the file, or if the file has become shorter.
    """

    def read_chunks() -> Iterator[bytes]:
        remaining = size
        while remaining:
            if not (chunk := file.read(min(remaining, CHUNK_SIZE))):
                raise DriverError("A file became shorter during its upload. Try again.")
            remaining -= len(chunk)
            yield chunk
            progress(len(chunk))

    with _request(identity, "PUT", path, read_chunks(), size):
        pass


def download_file(
    identity: Identity, path: str, sha256: str, destination: Path, progress: Callable[[int], None] = lambda size: None
) -> None:
    """Write the response to a GET request to `destination`. See `upload_file` for `progress`.

    Raises
    ------
    DriverError
        If the driver is unreachable or refuses the request, or if the digest is wrong.
    """
    digest = hashlib.sha256()
    with _request(identity, "GET", path) as response, destination.open("wb") as file:
        while chunk := response.read(CHUNK_SIZE):
            digest.update(chunk)
            file.write(chunk)
            progress(len(chunk))
        interrupted = bool(response.length)
    if digest.hexdigest() != sha256:
        destination.unlink()
        error = DriverUnreachableError if interrupted else DriverError
        raise error(f"The download of {destination.name} is incomplete or damaged. Try again.")


def stream_lines(identity: Identity, path: str, body: bytes) -> Generator[bytes]:
    """Send a POST request, and yield each line of the response when it arrives. Closing the generator disconnects.

    Raises
    ------
    DriverError
        If the driver is unreachable, refuses the request, or sends nothing for `TIMEOUT` seconds.
    """
    with _request(identity, "POST", path, body, len(body)) as response:
        yield from response


@contextmanager
def _request(
    identity: Identity, method: str, path: str, body: Iterator[bytes] | bytes | None = None, size: int = 0
) -> Iterator[http.client.HTTPResponse]:
    host, port = parse_address(identity.driver)
    context = identity.client_context((Role.DRIVER,))
    connection = http.client.HTTPSConnection(host, port, context=context, timeout=TIMEOUT, blocksize=CHUNK_SIZE)
    try:
        try:
            connection.connect()
            # The driver closes the connection if it refuses an upload. Its response says why.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(method, path, body, {"content-length": str(size)})
            response = connection.getresponse()
        except OSError as error:
            raise translate_connection_error(error, host, port) from None
        if response.status >= 400:
            raise RequestRejectedError(_read_error(response), response.status)
        yield response
    except (http.client.HTTPException, ConnectionError, TimeoutError, ssl.SSLError) as error:
        if isinstance(error, DriverError):
            raise
        raise DriverUnreachableError(f"The transfer from or to {host}:{port} failed: {error!r}") from None
    finally:
        connection.close()


def _read_error(response: http.client.HTTPResponse) -> str:
    try:
        return str(json.loads(response.read())["error"])
    except (ValueError, KeyError, TypeError):
        return f"The driver returned HTTP status {response.status}."
