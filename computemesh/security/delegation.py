"""How a task that itself uses the mesh gets the right to: a certificate of the user it runs for, for an hour.

A task's own machine has a node's certificate, which may not submit work. So the task makes a key, and its request goes
the way that its output goes: capsule, worker, scheduler, driver. The scheduler lets it pass only while that node runs
that task, and says for whom; the driver signs. The key never leaves the task's process and its folder, and the
certificate cannot be renewed by itself: the task asks again, while it still runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from computemesh.exceptions import NotConnectedError
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, save_identity

IDENTITY_DIRECTORY = "user"
"""The identity's place in the task's home, where `mesh login` puts a person's."""


@dataclass(frozen=True, slots=True)
class DelegatedCredentials:
    """What came back for a request."""

    home: str
    """Path of a folder that is removed when the task has ended."""
    driver: str
    """``host:port`` as this node knows it."""
    user: str
    authority: str
    certificate: str
    """PEM, both."""


Signer = Callable[[bytes], DelegatedCredentials]
"""Called with a signing request in PEM.

Raises:
    Refused: with the reason.
"""

_signer: Signer | None = None
_identity: Identity | None = None
_identity_pid = 0


def install(signer: Signer | None) -> None:
    """Make `asker` the one of this process; a capsule does so once, at its start."""
    global _signer, _identity  # one process runs one task; that is what a capsule is
    _signer, _identity = signer, None


def in_task() -> bool:
    """Return whether this process runs a task that can ask for the right to use the mesh."""
    return _signer is not None


def delegated_identity() -> Identity:
    """Return the identity of the user that this task runs for; asked for once, then the same.

    Raises:
        NotConnectedError: this is no task's process.
        Refused: the scheduler or the driver says no.
    """
    global _identity, _identity_pid
    if _identity is None or _identity_pid != os.getpid():
        _identity, _identity_pid = request_delegated_identity(None), os.getpid()
    return _identity


def request_delegated_identity(previous: Identity | None) -> Identity:
    """Ask for a new certificate, of a new key, and put it in the place of the one before.

    Raises:
        NotConnectedError: this is no task's process.
        Refused: the scheduler or the driver says no.
    """
    if _signer is None:
        raise NotConnectedError("Only a task that runs in a capsule can ask for the right to use the mesh")
    key = generate_key()
    response = _signer(create_csr(key, previous.name if previous else "task"))
    identity = Identity(
        Path(response.home, IDENTITY_DIRECTORY), Role.USER, response.user, response.driver, delegated=True
    )
    save_identity(identity, response.authority.encode(), response.certificate.encode(), key_pem(key))
    return identity
