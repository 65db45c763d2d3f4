"""The node's certificate in the hands of a worker, with its key in no file that anybody else could open.

The key comes over the agent's pipe into memory that only this process reaches; where TLS wants a path, there is a link
to the process's own descriptor, which means nothing in any other process.
"""

from __future__ import annotations

import io
import os
from dataclasses import dataclass
from pathlib import Path

from computemesh.certificates import Role
from computemesh.identity import Identity, write_private

from .descriptors import close_on_fork


@dataclass(frozen=True, slots=True)
class Credentials:
    """A node's identity as its agent hands it over; certificates and key in PEM."""

    name: str
    driver: str
    authority: str
    certificate: str
    key: str


def credentials_of(identity: Identity) -> Credentials:
    """Read a stored identity."""
    return Credentials(
        name=identity.name,
        driver=identity.driver,
        authority=identity.authority.read_text("ascii"),
        certificate=identity.certificate.read_text("ascii"),
        key=identity.key.read_text("ascii"),
    )


class HeldIdentity:
    """One identity, kept in `folder` but for its key; Linux."""

    def __init__(self, folder: Path, given: Credentials) -> None:
        self.identity = Identity(folder, Role.NODE, given.name, given.driver)
        self._memory = os.memfd_create("key", os.MFD_CLOEXEC)
        self._key_file = close_on_fork(io.FileIO(self._memory, closefd=False))
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.identity.key.unlink(missing_ok=True)
        self.identity.key.symlink_to(f"/proc/self/fd/{self._memory}")
        write_private(self.identity.authority, given.authority.encode())
        self.renew(given.certificate, given.key)

    def renew(self, certificate: str, key: str) -> None:
        """Take a new certificate in; contexts notice it at their next handshake."""
        os.pwrite(self._memory, key.encode(), 0)
        os.ftruncate(self._memory, len(key.encode()))
        write_private(self.identity.certificate, certificate.encode())
