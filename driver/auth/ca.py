"""The mesh's CA on the driver's disk: made at the first start, then used to sign what enrolment and renewal grant."""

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
    Role.SCHEDULER: datetime.timedelta(days=7),
}
"""Lifetimes of the certificates that the driver issues on its own machine."""


@dataclass(frozen=True)
class SignedCertificate:
    """A certificate that was just signed."""

    certificate: bytes
    """PEM."""
    serial: int
    expires: float
    """Seconds since the epoch."""

    @property
    def digest(self) -> str:
        """The certificate's entry in the allowlist."""
        return certificate_digest(self.certificate)


@dataclass(frozen=True)
class CertificateAuthority:
    """The CA's key and certificate."""

    key: EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def pem(self) -> bytes:
        """The CA's certificate."""
        return certificate_pem(self.certificate)

    @property
    def pin(self) -> str:
        """What a join command names: ``sha256:…`` of the CA's public key."""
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
        """Sign `request` for `role` and `name`.

        Raises:
            AuthenticationError: the request is not usable.
        """
        signed = sign((self.key, self.certificate), request, role, name, addresses, now, lifetime)
        return SignedCertificate(certificate_pem(signed), signed.serial_number, signed.not_valid_after_utc.timestamp())


def open_authority(directory: Path, now: datetime.datetime) -> CertificateAuthority:
    """Return the CA kept in `folder`, making it at the first start.

    Raises:
        AuthenticationError: its files are there but cannot be used.
    """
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
            f"The mesh's CA in {directory} cannot be used ({error}): restore both authority files from a backup; "
            "without them every node would have to join a new mesh"
        ) from None
    if not isinstance(stored_key, EllipticCurvePrivateKey) or stored_key.public_key() != certificate.public_key():
        raise AuthenticationError(
            f"In {directory}, authority.key is not the key of authority.crt: restore both from one backup"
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
    """Return the driver's own identity of `role` in `folder`, signed anew at half of its life.

    If `valid` is given, a certificate whose digest is not in it is replaced too.
    The second value is what was granted, None when the stored certificate still serves.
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
    # The driver shows its CA after its own certificate, so that a joiner can compare it with the pin.
    chain = signed.certificate + (authority.pem if role is Role.DRIVER else b"")
    save_identity(identity, authority.pem, chain, key_pem(key))
    return identity, signed
