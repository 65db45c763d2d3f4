"""Transfer wheels to and from the driver."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

from computemesh.models.environment import Package
from computemesh.net.transfer import download_file, upload_file
from computemesh.security.credentials import Identity
from computemesh.utils.concurrency import run_in_daemon_thread


def upload_wheel(identity: Identity, sha256: str, file: Path) -> None:
    """Store a wheel on the driver for the user `identity`. Raise `DriverError` on failure."""
    with file.open("rb") as body:
        upload_file(identity, f"/v1/wheels/{sha256}", body, file.stat().st_size)


async def download_wheel(identity: Identity, user: str, package: Package, destination: Path) -> None:
    """Download a wheel of `user` to the file `destination`, as the node `identity`.

    Raises
    ------
    DriverError
        If the driver is unreachable, the node has no allocation of that user, or the digest is wrong.
    """
    path = f"/v1/wheels/{quote(user, safe='')}/{package.sha256}"
    await run_in_daemon_thread(lambda: download_file(identity, path, package.sha256, destination))
