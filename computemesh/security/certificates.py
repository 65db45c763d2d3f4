"""X.509 certificates and TLS contexts. Each mesh and each cluster has its own CA.

A certificate has the subject alternative name ``mesh://<role>/<name>``. The CA sets the role and name, and ignores the
subject of the signing request. `MeshSSLContext` checks the peer's role during the handshake.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
import os
import re
import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from computemesh.exceptions import AuthenticationError
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import Certificate, CertificateSigningRequest, GeneralName, Name

CLOCK_SKEW_MARGIN = datetime.timedelta(minutes=5)
"""Certificates are backdated by this amount to tolerate clock skew."""


class Role(StrEnum):
    """The role of a certificate's holder."""

    NODE = "node"
    USER = "user"
    ADMIN = "admin"
    DRIVER = "driver"
    SCHEDULER = "scheduler"


@dataclass(frozen=True, slots=True)
class Peer:
    """The identity in a peer's certificate."""

    role: Role
    name: str
    serial: int  # The certificate's serial number.
    digest: str = ""
    """See `certificate_digest`. Empty if the encoded certificate was not available."""


def certificate_digest(pem: bytes) -> str:
    """Return the SHA-256 of the first certificate in `pem`, in hex.

    A holder of the CA key can copy a serial number into another certificate, but not this digest.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    return x509.load_pem_x509_certificate(pem).fingerprint(hashes.SHA256()).hex()


def parse_peer(certificate: Mapping[str, Any] | None, der: bytes | None = None) -> Peer | None:
    """Parse the result of `ssl.SSLSocket.getpeercert`. Return None if it is not a mesh certificate.

    `der` is the same certificate in binary form. Without it, the peer has no digest and is on no allowlist.
    """
    if not certificate:
        return None
    for kind, value in certificate.get("subjectAltName", ()):
        if kind == "URI" and value.startswith("mesh://"):
            role, _, name = value.removeprefix("mesh://").partition("/")
            if role in set(Role) and name:
                digest = hashlib.sha256(der).hexdigest() if der else ""
                return Peer(Role(role), name, int(certificate["serialNumber"], 16), digest)
    return None


def generate_key() -> EllipticCurvePrivateKey:
    """Generate a P-256 private key."""
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: EllipticCurvePrivateKey) -> bytes:
    """Serialize `key` as unencrypted PKCS#8. The caller must store it in a private file."""
    from cryptography.hazmat.primitives import serialization

    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_pem(certificate: Certificate) -> bytes:
    """Return `certificate` in PEM."""
    from cryptography.hazmat.primitives import serialization

    return certificate.public_bytes(serialization.Encoding.PEM)


def create_csr(key: EllipticCurvePrivateKey, name: str) -> bytes:
    """Return a signing request in PEM."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization

    builder = x509.CertificateSigningRequestBuilder().subject_name(_common_name(name))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def fingerprint(certificate: Certificate) -> str:
    """Return the public key's fingerprint, ``sha256:…``, as used by the ``--ca`` option."""
    from cryptography.hazmat.primitives import serialization

    spki = certificate.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return "sha256:" + hashlib.sha256(spki).hexdigest()


def _common_name(name: str) -> Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])  # X.509 allows at most 64 characters.


def create_ca(now: datetime.datetime, title: str = "ComputeMesh CA") -> tuple[EllipticCurvePrivateKey, Certificate]:
    """Create the key and the self-signed certificate of a CA, valid for ten years."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    key = generate_key()
    name = _common_name(title)
    usage = x509.KeyUsage(
        digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
        key_agreement=False, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False,
    )  # fmt: skip
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_MARGIN)
        .not_valid_after(now + datetime.timedelta(days=3650))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return key, certificate


def sign(
    authority: tuple[EllipticCurvePrivateKey, Certificate],
    request: bytes,
    role: Role,
    name: str,
    addresses: Iterable[str],
    now: datetime.datetime,
    lifetime: datetime.timedelta,
) -> Certificate:
    """Issue a certificate with `role` and `name` for the public key in the signing request.

    Raises
    ------
    AuthenticationError
        If the request is malformed or its signature is invalid.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.x509.oid import ExtendedKeyUsageOID

    try:
        csr: CertificateSigningRequest = x509.load_pem_x509_csr(request)
    except ValueError:
        raise AuthenticationError("The signing request is malformed. Run `mesh join` or `mesh login` again.") from None
    if not csr.is_signature_valid:
        raise AuthenticationError("The signing request has an invalid signature.")
    key, ca_certificate = authority
    alt_names: list[GeneralName] = [x509.UniformResourceIdentifier(f"mesh://{role}/{name}")]
    for address in addresses:
        try:
            alt_names.append(x509.IPAddress(ipaddress.ip_address(address)))
        except ValueError:
            alt_names.append(x509.DNSName(address))
    usage = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return (
        x509.CertificateBuilder()
        # Without a DNS name, OpenSSL compares the host name with the common name. No host name has a space.
        .subject_name(_common_name(f"{role} {name}"))
        .issuer_name(ca_certificate.subject)
        .public_key(csr.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_MARGIN)
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usage), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )


def split_certificates(pem: bytes) -> list[bytes]:
    """Return each certificate in `pem`, in the format of `certificate_pem`."""
    blocks = re.findall("-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", pem.decode("latin-1"), re.DOTALL)
    return [ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(block)).encode() for block in blocks]


def is_issued_by(pem: bytes, authority: bytes) -> bool:
    """Return whether the first certificate in `authority` has signed the first certificate in `pem`."""
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature

    try:
        x509.load_pem_x509_certificate(pem).verify_directly_issued_by(x509.load_pem_x509_certificate(authority))
    except (ValueError, InvalidSignature):
        return False
    return True


def validity_period(pem: bytes) -> tuple[datetime.datetime, datetime.datetime]:
    """Return the start and end of a certificate's validity."""
    from cryptography import x509

    certificate = x509.load_pem_x509_certificate(pem)
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


def dns_names(pem: bytes) -> list[str]:
    """Return the DNS names of the first certificate in `pem`."""
    from cryptography import x509

    extensions = x509.load_pem_x509_certificate(pem).extensions
    try:
        return extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        return []


def _check_role(connection: ssl.SSLSocket | ssl.SSLObject) -> None:
    context = connection.context
    expected = context.expected_roles if isinstance(context, MeshSSLContext) else frozenset()
    peer = parse_peer(connection.getpeercert())
    if expected and (peer is None or peer.role not in expected):
        actual = f"a {peer.role} named {peer.name}" if peer else "a peer without a role"
        message = f"expected the role {'/'.join(sorted(expected))}, got {actual}"
        raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, message)


class _RoleCheckedSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _check_role(self)


class _RoleCheckedObject(ssl.SSLObject):  # asyncio uses this class instead of a socket.
    def do_handshake(self) -> None:
        super().do_handshake()
        _check_role(self)


class MeshSSLContext(ssl.SSLContext):
    """A TLS context that checks the peer's role, and reloads its own certificate and the trusted CAs.

    The files are checked before each handshake, so long-running processes need no restart. Open connections are not
    affected.
    """

    sslsocket_class = _RoleCheckedSocket
    sslobject_class = _RoleCheckedObject
    expected_roles: frozenset[Role] = frozenset()
    server_name: str = ""
    """If set, every connection sends this name in the TLS server name indication (SNI) instead of the host name."""
    _files: tuple[Path, ...] = ()
    _versions: tuple[tuple[int, int], ...] = ()
    _reload: Callable[[], MeshSSLContext] | None = None
    _replacement: MeshSSLContext | None = None
    _protocols: tuple[str, ...] = ()

    @classmethod
    def from_files(
        cls,
        protocol: ssl._SSLMethod,
        authority: Path,
        certificate: Path,
        key: Path,
        expected: Iterable[Role] = (),
        verify: ssl.VerifyMode = ssl.CERT_REQUIRED,
    ) -> MeshSSLContext:
        """Create a context that trusts only the CAs in `authority`, and verifies peers by role instead of host name.

        If the file `key` also contains a certificate, that one is used instead of `certificate`.
        """
        context = cls(protocol)
        context.expected_roles = roles = frozenset(expected)
        reload = partial(cls.from_files, protocol, authority, certificate, key, roles, verify)
        context._watch(reload, authority, certificate, key)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = verify
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            # A resumed session skips the certificate check, so it would admit an expired certificate.
            context.num_tickets = 0
        context.load_verify_locations(cafile=authority)
        chain = key if b"BEGIN CERTIFICATE" in key.read_bytes() else certificate
        try:
            context.load_cert_chain(chain, key)
        except ssl.SSLError:  # OpenSSL opens the file twice, and a renewal can replace it in between.
            context.load_cert_chain(chain, key)
        return context

    @classmethod
    def for_enrollment(cls, authority: bytes) -> MeshSSLContext:
        """Return a client context without a certificate that accepts only the driver of the CA `authority` (PEM)."""
        context = cls(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.load_verify_locations(cadata=authority.decode())
        context.expected_roles = frozenset({Role.DRIVER})
        return context

    @classmethod
    def for_browsers(cls, certificate: Path, key: Path) -> MeshSSLContext:
        """Create a server context that does not request a client certificate."""
        context = cls(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context._watch(partial(cls.for_browsers, certificate, key), certificate, key)
        context.load_cert_chain(certificate, key)
        return context

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        """Set the application protocols, which also apply after a reload."""
        self._protocols = tuple(alpn_protocols)
        super().set_alpn_protocols(self._protocols)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Reload the files if they changed, then wrap the socket."""
        if self.server_name:
            kwargs["server_hostname"] = self.server_name
        return ssl.SSLContext.wrap_socket(self._get_current(), *args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Reload the files if they changed, then wrap the buffers."""
        if self.server_name:
            kwargs["server_hostname"] = self.server_name
        return ssl.SSLContext.wrap_bio(self._get_current(), *args, **kwargs)

    def _watch(self, reload: Callable[[], MeshSSLContext], *files: Path) -> None:
        self._reload, self._files = reload, files
        self._versions = self._read_versions()

    def _read_versions(self) -> tuple[tuple[int, int], ...]:
        return tuple((status.st_ino, status.st_mtime_ns) for status in map(os.stat, self._files))

    def _get_current(self) -> MeshSSLContext:
        """Return a context with the current files. It is a new one, because OpenSSL cannot remove a trusted CA."""
        # Loading can fail during a renewal. The old certificate is still valid then, and the next handshake retries.
        with log_and_suppress(OSError):
            if self._reload is not None and self._read_versions() != (self._replacement or self)._versions:
                replacement = self._reload()
                if self.sni_callback is not None:
                    replacement.sni_callback = self.sni_callback
                if self._protocols:
                    replacement.set_alpn_protocols(self._protocols)
                self._replacement = replacement
        return self._replacement or self
