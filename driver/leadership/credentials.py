"""Authenticates the two ends of a call between drivers.

A certificate is not enough. Drivers issue their own, so no allowlist would stop a thief of the CA's key. Each end
therefore also sends a *proof*: the digest of its certificate, encrypted with the drivers' secret. A copied proof is
useless without that certificate's key.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from dataclasses import dataclass
from pathlib import Path

from computemesh.driver.auth.secret import SECRET_FILE, open_secret
from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import Role, certificate_digest
from computemesh.security.credentials import load_identity

_PURPOSE = "calls between drivers"


@dataclass(frozen=True)
class PeerCredentials:
    """The identity and the secret in a driver's `directory`. They are read for each call, since they can be renewed."""

    directory: Path

    def create_context(self, server: bool) -> ssl.SSLContext:
        """Return a TLS context that accepts only drivers."""
        identity = load_identity(self.directory)
        return identity.server_context([Role.DRIVER]) if server else identity.client_context([Role.DRIVER])

    async def authenticate(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Exchange proofs on a new TLS connection. Raise `AuthenticationError` if the peer's is invalid."""
        secret, own = open_secret(self.directory), load_identity(self.directory).certificate.read_bytes()
        expected = hashlib.sha256(writer.get_extra_info("ssl_object").getpeercert(binary_form=True)).hexdigest()
        writer.write(secret.encrypt(certificate_digest(own).encode(), _PURPOSE).encode() + b"\n")
        proof = await reader.readuntil()
        try:
            valid = secret.decrypt(proof.decode().strip(), _PURPOSE) == expected.encode()
        except ValueError:
            valid = False
        if not valid:
            raise AuthenticationError(f"it has another {SECRET_FILE}. Add drivers only with `mesh drivers add`.")
