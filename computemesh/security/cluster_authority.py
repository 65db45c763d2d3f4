"""The certificate authority (CA) of one cluster. Its certificates are valid only on that cluster's Dask ports."""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from computemesh.models.clusters import ClusterCredentials
from computemesh.security.certificates import Role, certificate_pem, create_ca, create_csr, generate_key, key_pem, sign


@dataclass(frozen=True)
class ClusterAuthority:
    """A cluster's CA. Only the driver has its key."""

    cluster: str
    key: EllipticCurvePrivateKey
    certificate: x509.Certificate

    @classmethod
    def create(cls, cluster: str) -> ClusterAuthority:
        """Generate a new CA."""
        return cls(cluster, *create_ca(datetime.datetime.now(datetime.UTC), f"Cluster {cluster}"))

    @classmethod
    def from_pem(cls, cluster: str, pem: bytes) -> ClusterAuthority:
        """Load the result of `to_pem`. Raise `ValueError` if it is damaged."""
        key = cast(EllipticCurvePrivateKey, load_pem_private_key(pem, None))
        return cls(cluster, key, x509.load_pem_x509_certificate(pem))

    def to_pem(self) -> bytes:
        """Serialize the key and the certificate."""
        return key_pem(self.key) + certificate_pem(self.certificate)

    def issue(self, role: Role, name: str, scheduler: str, lifetime: float = 86400.0) -> ClusterCredentials:
        """Issue a key and a certificate for `lifetime` seconds. `scheduler` is the address that the holder uses."""
        key, now = generate_key(), datetime.datetime.now(datetime.UTC)
        duration = datetime.timedelta(seconds=lifetime)
        certificate = sign((self.key, self.certificate), create_csr(key, name), role, name, (), now, duration)
        return ClusterCredentials(
            self.cluster,
            scheduler,
            certificate_pem(self.certificate).decode(),
            certificate_pem(certificate).decode(),
            key_pem(key).decode(),
        )
