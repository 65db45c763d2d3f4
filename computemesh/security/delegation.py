"""Short-lived user certificates for tasks that submit further tasks.

A node certificate cannot submit work. The task therefore generates a key and sends a signing request through the worker
and the scheduler to the driver. The scheduler checks that the task is running on that node and adds the name of its
user. The key stays with the task. The certificate is not renewable, so a long task requests a new one.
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
"""Subdirectory of the task's home. ``mesh login`` uses the same name."""


@dataclass(frozen=True, slots=True)
class DelegatedCredentials:
    """The response to a signing request. `authority` and `certificate` are PEM."""

    home: str
    """A directory that is removed when the task ends."""
    driver: str
    """The driver's ``host:port``, as seen from this node."""
    user: str
    authority: str
    certificate: str


Signer = Callable[[bytes], DelegatedCredentials]
"""Sends a PEM signing request to the driver. Raises `RequestRejectedError` if it is denied."""

_signer: Signer | None = None
_identity: Identity | None = None
_identity_pid = 0


def install(signer: Signer | None) -> None:
    """Set the signer of this task process."""
    global _signer, _identity  # A task process runs one task at a time.
    _signer, _identity = signer, None


def in_task() -> bool:
    """Return whether this is a task process that can request delegated credentials."""
    return _signer is not None


def delegated_identity() -> Identity:
    """Return the identity of the task's user. It is requested on first use in each process."""
    global _identity, _identity_pid
    if _identity is None or _identity_pid != os.getpid():
        _identity, _identity_pid = request_delegated_identity(None), os.getpid()
    return _identity


def request_delegated_identity(previous: Identity | None) -> Identity:
    """Request a certificate for a new key, and overwrite the previous credentials.

    Raises
    ------
    NotConnectedError
        If this is not a task process.
    RequestRejectedError
        If the scheduler or the driver denies the request.
    """
    if _signer is None:
        raise NotConnectedError('Only a task with executor="process" can request credentials for the mesh.')
    key = generate_key()
    response = _signer(create_csr(key, previous.name if previous else "task"))
    identity = Identity(
        Path(response.home, IDENTITY_DIRECTORY), Role.USER, response.user, response.driver, delegated=True
    )
    save_identity(identity, response.authority.encode(), response.certificate.encode(), key_pem(key))
    return identity
