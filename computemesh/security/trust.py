"""Updates a member's trust bundle, which lists the CA certificates of its mesh, newest first.

The bundle has two certificates between a rotation of the CA and the retirement of the old one. The driver presents the
bundle after its own certificate, and its signature of the TLS handshake covers that whole chain.
"""

from __future__ import annotations

from collections.abc import Sequence

from computemesh.security.certificates import is_issued_by, split_certificates
from computemesh.security.credentials import Identity, write_private


def select_bundle(current: Sequence[bytes], chain: Sequence[bytes]) -> list[bytes]:
    """Return the CAs to trust after a handshake with a driver that presented `chain`. All certificates are PEM.

    Only a driver with a certificate from the newest known CA can change the bundle. Neither an outdated driver nor a
    thief of the previous key can therefore undo a rotation this way. An agent also accepts a `TrustUpdate` from any
    driver that it trusts, as it accepts upgrades.
    """
    certificate, *offered = chain
    if offered != list(current) and current[0] in offered and is_issued_by(certificate, current[0]):
        return offered
    return list(current)


def update_bundle(identity: Identity, chain: Sequence[bytes]) -> None:
    """Apply `select_bundle` to the files of `identity`. `chain` must come from a verified connection to a driver."""
    current = split_certificates(identity.authority.read_bytes())
    if (selected := select_bundle(current, chain)) != current:
        write_private(identity.authority, b"".join(selected))
