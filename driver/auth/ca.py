"""The certificate authority (CA) of the mesh, stored on the driver's disk."""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from computemesh.driver.state.model import CertificateInfo
from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import (
    Role,
    certificate_digest,
    certificate_pem,
    create_ca,
    create_csr,
    fingerprint,
    generate_key,
    is_issued_by,
    key_pem,
    sign,
    split_certificates,
    validity_period,
)
from computemesh.security.credentials import (
    Identity,
    load_identity,
    save_certificate,
    save_identity,
    sync_directory,
    write_private,
)

KEY_FILE, CERTIFICATE_FILE = "authority.key", "authority.crt"
_KEY_PATTERN = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL)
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
    generation: int
    """The number of the CA that has signed it."""

    @property
    def digest(self) -> str:
        """The certificate's entry in the allowlist, which lists the issued and unrevoked certificates."""
        return certificate_digest(self.certificate)


@dataclass(frozen=True)
class KeyRing:
    """The trusted CAs, newest first. There are two between a rotation and the retirement of the old CA."""

    pairs: tuple[tuple[EllipticCurvePrivateKey, x509.Certificate], ...]

    @classmethod
    def parse(cls, pem: bytes) -> KeyRing:
        """Pair each certificate in `pem` with its key, and ignore other keys.

        Raises `ValueError` if `pem` is malformed, and `LookupError` if a key is missing.
        """
        loaded = (serialization.load_pem_private_key(block, None) for block in _KEY_PATTERN.findall(pem))
        keys = [key for key in loaded if isinstance(key, EllipticCurvePrivateKey)]
        pairs = []
        for certificate in x509.load_pem_x509_certificates(pem):
            if (key := next((key for key in keys if key.public_key() == certificate.public_key()), None)) is None:
                raise LookupError(fingerprint(certificate))
            pairs.append((key, certificate))
        return cls(tuple(pairs))

    @property
    def keys(self) -> bytes:
        """The private keys as PEM."""
        return b"".join(key_pem(key) for key, _ in self.pairs)

    @property
    def bundle(self) -> bytes:
        """The certificates as PEM."""
        return b"".join(certificate_pem(certificate) for _, certificate in self.pairs)

    @property
    def generation(self) -> int:
        """The number of the newest CA. The first CA of a mesh has the number 1."""
        return _parse_generation(self.pairs[0][1])

    @property
    def is_rotating(self) -> bool:
        """Whether the previous CA is still trusted."""
        return len(self.pairs) > 1

    @property
    def version(self) -> int:
        """A number that starts at 0, and increases by one with each rotation and each retirement."""
        return 2 * (self.generation - 1) - self.is_rotating

    def rotate(self, now: datetime.datetime) -> KeyRing:
        """Return these CAs and a new one."""
        return KeyRing((create_ca(now, f"ComputeMesh CA {self.generation + 1}"), *self.pairs))

    def retire(self) -> KeyRing:
        """Return only the newest CA."""
        return KeyRing(self.pairs[:1])


class CertificateAuthority:
    """The `KeyRing` of a driver and its files in `directory`. See `open_authority`."""

    def __init__(self, directory: Path, ring: KeyRing) -> None:
        self._directory, self.ring = directory, ring

    @property
    def pem(self) -> bytes:
        """The trust bundle: the PEM-encoded CA certificates, newest first."""
        return self.ring.bundle

    @property
    def pin(self) -> str:
        """The fingerprint (``sha256:...``) of the CA that signs for drivers, as passed to ``mesh join --ca``."""
        return fingerprint(self.get_issuer(Role.DRIVER)[1])

    def get_issuer(self, role: Role) -> tuple[EllipticCurvePrivateKey, x509.Certificate]:
        """Return the CA that signs for `role`. Drivers keep the old CA, which is the only one that all members know."""
        return self.ring.pairs[-1 if role is Role.DRIVER else 0]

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
        signed = sign(self.get_issuer(role), request, role, name, addresses, now, lifetime)
        expires = signed.not_valid_after_utc.timestamp()
        return SignedCertificate(certificate_pem(signed), signed.serial_number, expires, _parse_generation(signed))

    def install(self, ring: KeyRing) -> None:
        """Replace the CAs, and delete all other keys. After each step, every stored certificate has its key."""
        if ring.bundle != self.ring.bundle:  # After a restore, two rotations can have the same version.
            self._write(KEY_FILE, ring.keys + self.ring.keys)
            self._write(CERTIFICATE_FILE, ring.bundle)
            self.ring = ring
        if (self._directory / KEY_FILE).read_bytes() != ring.keys:
            self._write(KEY_FILE, ring.keys)
        for temporary in self._directory.glob(f".{KEY_FILE}.*"):  # from a crash during a write
            temporary.unlink()

    def _write(self, name: str, content: bytes) -> None:
        write_private(self._directory / name, content)
        sync_directory(self._directory)


def open_authority(directory: Path, now: datetime.datetime) -> CertificateAuthority:
    """Load the CA from `directory`, or create it. Raise `AuthenticationError` if existing files are invalid."""
    key_file, certificate_file = directory / KEY_FILE, directory / CERTIFICATE_FILE
    if not key_file.exists() and not certificate_file.exists():
        ring = KeyRing((create_ca(now),))
        write_private(key_file, ring.keys)
        write_private(certificate_file, ring.bundle)
    try:
        return CertificateAuthority(directory, KeyRing.parse(key_file.read_bytes() + certificate_file.read_bytes()))
    except (OSError, ValueError) as error:
        raise AuthenticationError(
            f"Cannot load the CA in {directory} ({error}). Restore authority.key and authority.crt from a backup. "
            "Without them, every node has to join a new mesh."
        ) from None
    except LookupError:
        raise AuthenticationError(
            f"authority.key does not match authority.crt in {directory}. Restore both from the same backup."
        ) from None


def describe_certificate(identity: Identity) -> tuple[int, CertificateInfo]:
    """Return the serial number of an identity's certificate, and its entry for the allowlist."""
    pem = identity.certificate.read_bytes()
    certificate = x509.load_pem_x509_certificate(pem)
    expires = certificate.not_valid_after_utc.timestamp()
    digest, generation = certificate_digest(pem), _parse_generation(certificate)
    return certificate.serial_number, CertificateInfo(identity.role, identity.name, expires, digest, generation)


def _parse_generation(certificate: x509.Certificate) -> int:
    """Return the number of the CA that has signed `certificate`, which is the end of the CA's name."""
    match = re.search(r"\d+$", certificate.issuer.rfc4514_string())
    return int(match[0]) if match else 1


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

    A certificate is replaced after half of its lifetime, when the `driver` address or the issuing CA changes, or when
    it is missing from `valid`, the digests on the allowlist. The second return value is the new certificate, if any.
    """
    # Members learn the trust bundle from the driver's chain. A joining node also compares the chain with its pin.
    chain = authority.pem if role is Role.DRIVER else b""
    if (directory / "identity.json").exists():
        identity = load_identity(directory)
        stored = identity.certificate.read_bytes()
        listed = valid is None or certificate_digest(stored) in valid
        issued = is_issued_by(stored, certificate_pem(authority.get_issuer(role)[1]))
        # After a crash during a renewal, the key's file has another certificate.
        paired = split_certificates(identity.key.read_bytes())[:1] in ([], split_certificates(stored)[:1])
        current = identity.driver == driver and identity.role is role and listed and issued and paired
        start, end = validity_period(stored)
        if current and now <= start + (end - start) / 2:
            if identity.authority.read_bytes() != authority.pem:
                write_private(identity.authority, authority.pem)
            # The key stays the same, because install commands pin it.
            if stored != (certificate := split_certificates(stored)[0] + chain):
                save_certificate(identity, certificate, _KEY_PATTERN.findall(identity.key.read_bytes())[0] + b"\n")
            return identity, None
    key = generate_key()
    signed = authority.issue(create_csr(key, name), role, name, hosts, now, LIFETIMES[role])
    identity = Identity(directory, role, name, driver)
    save_identity(identity, authority.pem, signed.certificate + chain, key_pem(key))
    return identity, signed
