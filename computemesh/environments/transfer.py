"""Transfer wheels to and from the driver, without holding them in memory."""

from __future__ import annotations

import hashlib
import http.client
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from computemesh.exceptions import DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.models.environment import Package
from computemesh.net.address import parse_address
from computemesh.net.api_client import translate_connection_error
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity
from computemesh.utils.concurrency import run_in_daemon_thread

CHUNK_SIZE = 2**18
TIMEOUT = 60.0
"""Seconds without any progress after which a transfer fails."""


def upload_wheel(identity: Identity, sha256: str, file: Path) -> None:
    """Store a wheel on the driver for the user `identity`. Raise `DriverError` on failure."""
    with file.open("rb") as body, _request(identity, "PUT", f"/v1/wheels/{sha256}", body, file.stat().st_size):
        pass


async def download_wheel(identity: Identity, user: str, package: Package, destination: Path) -> None:
    """Download a wheel of `user` to the file `destination`, as the node `identity`.

    Raises
    ------
    DriverError
        If the driver is unreachable, the node has no allocation of that user, or the digest is wrong.
    """
    await run_in_daemon_thread(lambda: _download(identity, user, package, destination))


def _download(identity: Identity, user: str, package: Package, destination: Path) -> None:
    digest = hashlib.sha256()
    path = f"/v1/wheels/{quote(user, safe='')}/{package.sha256}"
    with _request(identity, "GET", path) as response, destination.open("wb") as file:
        while chunk := response.read(CHUNK_SIZE):
            digest.update(chunk)
            file.write(chunk)
    if digest.hexdigest() != package.sha256:
        destination.unlink()
        raise DriverError(f"The download of {package.wheel} is incomplete or damaged. Try again.")


@contextmanager
def _request(
    identity: Identity, method: str, path: str, body: BinaryIO | None = None, size: int = 0
) -> Iterator[http.client.HTTPResponse]:
    host, port = parse_address(identity.driver)
    context = identity.client_context((Role.DRIVER,))
    connection = http.client.HTTPSConnection(host, port, context=context, timeout=TIMEOUT, blocksize=CHUNK_SIZE)
    try:
        try:
            connection.request(method, path, body, {"content-length": str(size)})
            response = connection.getresponse()
        except OSError as error:
            raise translate_connection_error(error, host, port) from None
        if response.status >= 400:
            raise RequestRejectedError(_read_error(response), response.status)
        yield response
    except (http.client.HTTPException, ConnectionError, TimeoutError) as error:
        if isinstance(error, DriverError):
            raise
        raise DriverUnreachableError(f"The transfer of a wheel from or to {host}:{port} failed: {error!r}") from None
    finally:
        connection.close()


def _read_error(response: http.client.HTTPResponse) -> str:
    try:
        return str(json.loads(response.read())["error"])
    except (ValueError, KeyError, TypeError):
        return f"The driver returned HTTP status {response.status} for a wheel."
