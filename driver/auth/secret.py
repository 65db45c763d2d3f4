"""The secret that all drivers of a mesh share. It keeps keys out of the state store."""

from __future__ import annotations

import base64
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from computemesh.exceptions import AuthenticationError
from computemesh.security.credentials import write_private

SECRET_FILE = "secret.key"  # noqa: S105 - a file name
SECRET_SIZE = 32
"""Bytes."""


@dataclass(frozen=True)
class MeshSecret:
    """A random key, from which HKDF (RFC 5869) derives one encryption key for each purpose.

    Examples
    --------
    >>> secret = MeshSecret(bytes(32))
    >>> secret.decrypt(secret.encrypt(b"data", "example"), "example")
    b'data'
    """

    key: bytes = field(repr=False)

    @property
    def identifier(self) -> str:
        """A public name of the mesh, which does not change when its CA is rotated."""
        return HKDF(SHA256(), 16, None, b"identifier").derive(self.key).hex()

    def encrypt(self, data: bytes, purpose: str) -> str:
        """Encrypt and authenticate `data`, and return ASCII text."""
        return self._get_cipher(purpose).encrypt(data).decode()

    def decrypt(self, text: str, purpose: str) -> bytes:
        """Reverse `encrypt`. Raise `ValueError` if the text is damaged, or has another secret or purpose."""
        try:
            return self._get_cipher(purpose).decrypt(text)
        except InvalidToken:
            raise ValueError(f"The data for {purpose} was not encrypted with this driver's {SECRET_FILE}.") from None

    def _get_cipher(self, purpose: str) -> Fernet:
        return Fernet(base64.urlsafe_b64encode(HKDF(SHA256(), SECRET_SIZE, None, purpose.encode()).derive(self.key)))


def open_secret(directory: Path) -> MeshSecret:
    """Load the secret from `directory`, or create it. Raise `AuthenticationError` if the file is invalid."""
    file = directory / SECRET_FILE
    if not file.exists():
        write_private(file, secrets.token_bytes(SECRET_SIZE))
    if len(key := file.read_bytes()) != SECRET_SIZE:
        raise AuthenticationError(f"{file} has {len(key)} bytes instead of {SECRET_SIZE}. Restore it from a backup.")
    return MeshSecret(key)
