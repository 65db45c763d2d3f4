"""The certificate authority (CA) of the mesh, stored on the driver's disk."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import (
    Role,
    certificate_digest,
    certificate_pem,
    create_ca,
    create_csr,
    fingerprint,
    generate_key,
    key_pem,
    sign,
)
from computemesh.security.credentials import Identity, load_identity, save_identity, write_private

LIFETIMES = {
    Role.DRIVER: datetime.timedelta(days=365),
    Role.ADMIN: datetime.timedelta(days=90),
}
"""Lifetimes of the certificates that the driver issues on its own machine."""


@dataclass(frozen=True)
class SignedCertificate:
    """A newly issued certificate."""

    certificate: bytes
    """PEM-encoded."""
    serial: int
    expires: float
    """Seconds since the epoch."""

    @property
    def digest(self) -> str:
        """The certificate's entry in the allowlist, which lists the issued and unrevoked certificates."""
        return certificate_digest(self.certificate)


@dataclass(frozen=True)
class CertificateAuthority:
    """The CA's key and certificate."""

    key: EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def pem(self) -> bytes:
        """The PEM-encoded CA certificate."""
        return certificate_pem(self.certificate)

    @property
    def pin(self) -> str:
        """The fingerprint of the CA's public key (``sha256:...``), as passed to ``mesh join --ca``."""
        return fingerprint(self.certificate)

    def issue(
        self,
        request: bytes,
        role: Role,
        name: str,
        addresses: Iterable[str],
        now: datetime.datetime,
        lifetime: datetime.timedelta,
    ) -> SignedCertificate:
        """Sign a certificate signing request. Raise `AuthenticationError` if it is invalid."""
        signed = sign((self.key, self.certificate), request, role, name, addresses, now, lifetime)
        return SignedCertificate(certificate_pem(signed), signed.serial_number, signed.not_valid_after_utc.timestamp())


def open_authority(directory: Path, now: datetime.datetime) -> CertificateAuthority:
    """Load the CA from `directory`, or create it. Raise `AuthenticationError` if existing files are invalid."""
    key_file, certificate_file = directory / "authority.key", directory / "authority.crt"
    if not key_file.exists() and not certificate_file.exists():
        key, certificate = create_ca(now)
        write_private(key_file, key_pem(key))
        write_private(certificate_file, certificate_pem(certificate))
        return CertificateAuthority(key, certificate)
    try:
        stored_key = serialization.load_pem_private_key(key_file.read_bytes(), None)
        certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
    except (OSError, ValueError) as error:
        raise AuthenticationError(
            f"Cannot load the CA in {directory} ({error}). Restore authority.key and authority.crt from a backup. "
            "Without them, every node has to join a new mesh."
        ) from None
    if not isinstance(stored_key, EllipticCurvePrivateKey) or stored_key.public_key() != certificate.public_key():
        raise AuthenticationError(
            f"authority.key does not match authority.crt in {directory}. Restore both from the same backup."
        )
    return CertificateAuthority(stored_key, certificate)


def ensure_identity(
    authority: CertificateAuthority,
    directory: Path,
    role: Role,
    name: str,
    driver: str,
    hosts: Iterable[str],
    now: datetime.datetime,
    valid: frozenset[str] | None = None,
) -> tuple[Identity, SignedCertificate | None]:
    """Load the identity in `directory`, and issue a certificate for it if needed.

    A certificate is replaced after half of its lifetime, when the `driver` address changes, or when it is missing from
    `valid`, the digests on the allowlist. The second return value is the new certificate, if any.
    """
    if (directory / "identity.json").exists():
        identity = load_identity(directory)
        listed = valid is None or certificate_digest(identity.certificate.read_bytes()) in valid
        current = identity.driver == driver and identity.role is role and listed
        if current and not identity.renewal_due(now.timestamp()):
            return identity, None
    key = generate_key()
    signed = authority.issue(create_csr(key, name), role, name, hosts, now, LIFETIMES[role])
    identity = Identity(directory, role, name, driver)
    # The driver presents the CA certificate too, so that a joining node can compare it with the pin.
    chain = signed.certificate + (authority.pem if role is Role.DRIVER else b"")
    save_identity(identity, authority.pem, chain, key_pem(key))
    return identity, signed
