"""Transfer files to and from the driver, without holding them in memory."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import BinaryIO

from computemesh.exceptions import DriverError
from computemesh.net.connection import Connection
from computemesh.net.leader import Effect, get_drivers
from computemesh.security.credentials import Identity

CHUNK_SIZE = 2**18
TIMEOUT = 60.0
"""Seconds without any progress after which a transfer fails."""


def upload_file(
    identity: Identity, path: str, file: BinaryIO, size: int, progress: Callable[[int], None] = lambda size: None
) -> None:
    """Send `size` bytes of `file` in a PUT request. `progress` receives the size of each part, and may block.

    If the transfer starts again at a new leader, `progress` receives the negative sum of the earlier parts.

    Raises
    ------
    DriverError
        If the driver is unreachable or refuses the file, or if the file has become shorter.
    """
    start, counter = file.tell(), _Counter(progress)

    def read_chunks() -> Iterator[bytes]:
        while remaining := size - counter.total:
            if not (chunk := file.read(min(remaining, CHUNK_SIZE))):
                raise DriverError("A file became shorter during its upload. Try again.")
            yield chunk
            counter.add(len(chunk))

    def upload(connection: Connection) -> None:
        counter.reset()
        file.seek(start)
        with connection:
            connection.send("PUT", path, read_chunks(), size)

    # Files are stored by their digest, so an upload can always be repeated.
    get_drivers(identity).call(upload, Effect.NONE, TIMEOUT)


def download_file(
    identity: Identity, path: str, sha256: str, destination: Path, progress: Callable[[int], None] = lambda size: None
) -> None:
    """Write the response to a GET request to `destination`. See `upload_file` for `progress`.

    Raises
    ------
    DriverError
        If the driver is unreachable or refuses the request, or if the digest is wrong.
    """
    counter = _Counter(progress)

    def download(connection: Connection) -> str:
        counter.reset()
        digest = hashlib.sha256()
        connection.send("GET", path)
        try:
            with connection, destination.open("wb") as file:
                while chunk := connection.read(CHUNK_SIZE):
                    digest.update(chunk)
                    file.write(chunk)
                    counter.add(len(chunk))
        except DriverError:
            destination.unlink()
            raise
        return digest.hexdigest()

    if get_drivers(identity).call(download, Effect.NONE, TIMEOUT) != sha256:
        destination.unlink()
        raise DriverError(f"The download of {destination.name} is incomplete or damaged. Try again.")


def stream_lines(identity: Identity, path: str, body: bytes) -> Generator[bytes]:
    """Send a POST request, and yield each line of the response when it arrives. Closing the generator disconnects.

    Raises
    ------
    DriverError
        If the driver is unreachable, refuses the request, or sends nothing for `TIMEOUT` seconds.
    """

    def start(connection: Connection) -> Connection:
        connection.send("POST", path, body)
        return connection

    with get_drivers(identity).call(start, Effect.WRITE, TIMEOUT) as connection:
        yield from connection.read_lines()


class _Counter:
    """Counts the bytes of a transfer, and reports each change."""

    def __init__(self, progress: Callable[[int], None]) -> None:
        self._progress, self.total = progress, 0

    def add(self, size: int) -> None:
        self.total += size
        self._progress(size)

    def reset(self) -> None:
        if self.total:
            self.add(-self.total)
