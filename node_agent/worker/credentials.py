"""The worker's copy of the node's credentials, and the credentials that are delegated to its tasks."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, write_private

if TYPE_CHECKING:
    from dask.typing import Key
    from distributed import Worker

DELEGATION_TIMEOUT = 30.0


class CredentialBroker:
    """Requests certificates with which task processes connect to the mesh as their user."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self._homes: dict[Key, Path] = {}  # The directory with each task's credentials.

    def request(self, key: Key, signing_request: bytes, directory: str) -> bytes:
        """Forward a task's signing request to the scheduler and return the response as JSON. This call blocks.

        The task stores its credentials in a new subdirectory of `directory`, if one is given.
        """
        loop = self.worker.loop.asyncio_loop  # type: ignore[attr-defined]
        future = asyncio.run_coroutine_threadsafe(self._delegate(key, signing_request), loop)
        try:
            response = future.result(DELEGATION_TIMEOUT)
        except (OSError, TimeoutError) as error:
            future.cancel()
            response = {"error": f"the scheduler did not respond ({type(error).__name__}): try again"}
        return json.dumps(response if response.get("error") else self._add_node_info(key, response, directory)).encode()

    def remove(self, key: Key) -> None:
        """Delete the credentials of a finished task."""
        if (home := self._homes.pop(key, None)) is not None:
            shutil.rmtree(home, ignore_errors=True)

    async def _delegate(self, key: Key, signing_request: bytes) -> dict[str, str]:
        response = await self.worker.scheduler.mesh_delegate(key=key, request=signing_request.decode())
        # A scheduler without the mesh plugin returns None.
        return dict(response or {"error": "this scheduler does not issue credentials to tasks"})

    def _add_node_info(self, key: Key, response: dict[str, str], directory: str) -> dict[str, str]:
        if directory and key not in self._homes:
            self._homes[key] = Path(tempfile.mkdtemp(prefix="credentials-", dir=directory))
        identity: Identity = self.worker.security.identity  # type: ignore[attr-defined]
        return {
            "home": str(self._homes.get(key, "")),
            "driver": identity.driver,
            "user": response["user"],
            "authority": identity.authority.read_text("utf-8"),
            "certificate": response["certificate"],
        }


@dataclass(frozen=True, slots=True)
class Credentials:
    """A node's identity as the agent sends it to a sandboxed worker. The certificates and the key are PEM text."""

    name: str
    driver: str  # The driver's ``host:port``.
    authority: str  # The CA certificate.
    certificate: str
    key: str


def read_credentials(identity: Identity) -> Credentials:
    """Load the files of `identity`."""
    return Credentials(
        name=identity.name,
        driver=identity.driver,
        authority=identity.authority.read_text("ascii"),
        certificate=identity.certificate.read_text("ascii"),
        key=identity.key.read_text("ascii"),
    )


class InMemoryIdentity:
    """A node identity whose private key is never written to disk (Linux only).

    The key is in a memfd. The ssl module needs a path, so the key file is a symlink into ``/proc/self/fd``. Other
    processes cannot reach the key through it.
    """

    def __init__(self, directory: Path, credentials: Credentials) -> None:
        self.identity = Identity(directory, Role.NODE, credentials.name, credentials.driver)
        self._key_fd = os.memfd_create("key", os.MFD_CLOEXEC)
        self._key_file = close_on_fork(io.FileIO(self._key_fd, closefd=False))
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.identity.key.unlink(missing_ok=True)
        self.identity.key.symlink_to(f"/proc/self/fd/{self._key_fd}")
        write_private(self.identity.authority, credentials.authority.encode())
        self.renew(credentials.certificate, credentials.key)

    def renew(self, certificate: str, key: str) -> None:
        """Replace the certificate and the key. TLS contexts load them at the next handshake."""
        os.pwrite(self._key_fd, key.encode(), 0)
        os.ftruncate(self._key_fd, len(key.encode()))
        write_private(self.identity.certificate, certificate.encode())
