"""Passes a capsule's request for the right to use the mesh on, and keeps the folder of what was granted."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, write_private

SECONDS = 30.0
"""How long a capsule waits for its right."""


class Rights:
    """The rights of one worker's running tasks."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self._homes: dict[str, Path] = {}

    def answer(self, key: str, request: bytes, folder: str) -> bytes:
        """Return the answer to the capsule that runs `key`, in JSON; called in the capsule's own thread.

        What is granted goes into a new folder in `folder`, where that capsule may write; empty: it makes one itself.
        """
        asked = asyncio.run_coroutine_threadsafe(self._ask(key, request), self.worker.loop.asyncio_loop)
        try:
            answer = asked.result(SECONDS)
        except (OSError, TimeoutError) as error:
            asked.cancel()
            answer = {"error": f"the scheduler did not answer ({type(error).__name__}): try again"}
        return json.dumps(answer if answer.get("error") else self._at_home(key, answer, folder)).encode()

    def forget(self, key: str) -> None:
        """The task has ended: remove what it was granted."""
        home = self._homes.pop(key, None)
        if home is not None:
            shutil.rmtree(home, ignore_errors=True)

    async def _ask(self, key: str, request: bytes) -> dict[str, Any]:
        answer = await self.worker.scheduler.mesh_delegate(key=key, request=request.decode())
        # A scheduler without the mesh's plugin answers nothing.
        return dict(answer or {"error": "this scheduler grants no rights to tasks"})

    def _at_home(self, key: str, answer: dict[str, Any], folder: str) -> dict[str, Any]:
        """Add what this node knows: where the driver is, whom to trust, and where the task may keep its key."""
        if folder and key not in self._homes:
            self._homes[key] = Path(tempfile.mkdtemp(prefix="right-", dir=folder))
        own = self.worker.security.identity
        return {
            "home": str(self._homes.get(key, "")),
            "driver": own.driver,
            "user": answer["user"],
            "authority": own.authority.read_text("utf-8"),
            "certificate": answer["certificate"],
        }


# The node's certificate in the hands of a worker, with its key in no file that anybody else could open.  The key
# comes over the agent's pipe into memory that only this process reaches; where TLS wants a path, there is a link to
# the process's own descriptor, which means nothing in any other process.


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
