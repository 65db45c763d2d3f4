"""Issues, validates and revokes certificates and tokens.

The *allowlist* lists the issued and unrevoked certificates.
"""

from __future__ import annotations

import datetime
import math
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.driver.auth.api_keys import ApiKeyService
from computemesh.driver.auth.ca import CertificateAuthority, SignedCertificate, ensure_identity
from computemesh.driver.auth.enrollment import Admission, EnrollmentRequest, TokenRejectedError, check_enrollment
from computemesh.driver.auth.lockout import Lockout, LockoutPolicy
from computemesh.driver.auth.sessions import SessionStore
from computemesh.driver.auth.tokens import RateLimiter, generate_token
from computemesh.driver.state.caller import Caller, get_caller, set_caller
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import LOCAL_ADMIN, RESERVED_NAMES, CertificateInfo, JournalRecord, Session, Token
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.net.address import get_address_group
from computemesh.net.api_client import local_versions
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role, certificate_digest, create_csr, generate_key
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE, Identity

LOGIN_HINT = "open the link from `mesh ui --link`, or use a token from your administrator"

CHANGES_PER_MINUTE, CHANGE_BURST_MINUTES = 30, 20
CHANGE_SIZE = 10_000
"""Characters in a journal record that count as one change."""


@dataclass(frozen=True)
class LocalIdentity:
    """An identity that the driver maintains on its own machine. Its name equals its role."""

    directory: Path
    role: Role
    driver_address: str
    hosts: Sequence[str]

    def renew(
        self, authority: CertificateAuthority, now: datetime.datetime, valid: frozenset[str] | None
    ) -> SignedCertificate | None:
        """Issue a certificate if `ensure_identity` finds it necessary, and return it."""
        role, address = self.role, self.driver_address
        return ensure_identity(authority, self.directory, role, role.value, address, self.hosts, now, valid)[1]


@dataclass(frozen=True)
class AuthConfig:
    """Settings of `AuthService`."""

    address: str
    """Advertised ``host:port`` of the driver."""
    authority: CertificateAuthority
    certificate_lifetime: datetime.timedelta
    max_clock_skew: float  # seconds
    enrollments_per_minute: int
    local_identities: Sequence[LocalIdentity] = ()
    lockout: LockoutPolicy = field(default_factory=LockoutPolicy)


class AuthService:
    """Manages the credentials of a mesh. Invalid requests raise `RequestRejectedError`."""

    def __init__(self, settings: AuthConfig, events: EventLog, clock: Callable[[], float] = time.time) -> None:
        self.settings = settings
        self._state, self._record = events.state, events.record
        self._transaction = events.transaction
        self._clock = clock
        self._rate_limiter = RateLimiter(settings.enrollments_per_minute)
        self._lockout = Lockout(settings.lockout)
        self._change_limiter = RateLimiter(CHANGES_PER_MINUTE, CHANGE_BURST_MINUTES)
        events.subscribe(self._count_change)
        self._versions = local_versions()
        self.api_keys = ApiKeyService(events, settings.lockout, clock)
        self.sessions = SessionStore(
            self._verify_session_peer, LOGIN_HINT, load=lambda: self._state.sessions, save=self._save_session
        )

    def authenticate(self, peer: Peer | None) -> Peer:
        """Return `peer`. Raise `AuthenticationError` if its certificate is missing, unknown, revoked or expired."""
        peer = self.check_not_revoked(peer)
        issued = self._state.certificates.get(peer.serial)
        if issued is None or not issued.digest or issued.digest != peer.digest:
            raise _certificate_error(peer, "is not on the driver's allowlist")
        # TLS checks expiry only once, and a connection can carry many requests.
        if issued.expires < self._clock():
            raise _certificate_error(peer, "has expired")
        return peer

    def check_change_rate(self, peer: Peer) -> None:
        """Reject a request that could change something if `peer` has written too much to the journal."""
        if peer.role is not Role.ADMIN and self._change_limiter.get_remaining(peer.name, time.monotonic()) < 1:
            raise RequestRejectedError(
                f"{peer.name} has made more than {CHANGES_PER_MINUTE} changes per minute. Try again in a minute.", 429
            )

    def _count_change(self, record: JournalRecord) -> None:
        # Only the records of a request have both fields. Stopping one cluster can end hundreds of allocations.
        if record.actor and record.source and record.kind != "allocation-ended":
            cost = max(1.0, len(repr(record.data)) / CHANGE_SIZE)
            self._change_limiter.charge(record.actor, time.monotonic(), cost)

    def check_not_revoked(self, peer: Peer | None) -> Peer:
        """Return `peer` if it may keep an authenticated connection open. Raise `AuthenticationError` otherwise.

        A connection can outlive its certificate, as long as the same name has a renewed one.
        """
        if peer is None:
            raise AuthenticationError("A client certificate is required. Run `mesh join` or `mesh login` first.")
        if peer.serial in self._state.revoked_serials:
            raise _certificate_error(peer, "was revoked")
        if peer.serial not in self._state.certificates and self._state.get_role(peer.name, self._clock()) is None:
            raise _certificate_error(peer, "is not on the driver's allowlist")
        return peer

    def enroll(self, request: EnrollmentRequest, address: str) -> dict[str, str]:
        """Exchange a token for a certificate."""
        self._check_token_use(address)
        admission, signed = self._admit(request, address)
        return {"role": admission.role, "name": admission.name, "certificate": signed.certificate.decode()}

    def sign_in(self, token: str, address: str) -> tuple[Peer, float]:
        """Redeem a token for a browser. Return the user and the session lifetime in seconds.

        The session is backed by a certificate whose key is discarded, so it expires and is revoked like any other.
        """
        self._check_token_use(address)
        csr = create_csr(generate_key(), "browser").decode()
        request = EnrollmentRequest(token, csr, self._clock(), self._versions, roles=(Role.USER, Role.ADMIN))
        admission, signed = self._admit(request, address, tracked=False)
        return Peer(admission.role, admission.name, signed.serial, signed.digest), signed.expires - self._clock()

    def redeem_login_secret(self, secret: str, address: str) -> str:
        """Exchange the secret of a login link for a session cookie."""
        self._check_lockout(address)
        try:
            return self.sessions.redeem(secret)
        except AuthenticationError:
            self._count_failure(address)
            raise

    def renew(self, peer: Peer, csr: str, address: str, replace: bool = False) -> dict[str, str]:
        """Issue a new certificate with the role and name of an authenticated peer.

        With `replace`, the peer discards its current certificate. That certificate remains valid.
        """
        signed = self._sign(csr, peer.role, peer.name)
        self._record_certificate(signed, peer.role, peer.name, f"at {address}", peer.digest if replace else "")
        return {"certificate": signed.certificate.decode()}

    def renew_local_identities(self, now: datetime.datetime | None = None) -> list[Role]:
        """Replace the local certificates that are due for renewal or not on the allowlist. Return their roles."""
        now = now or datetime.datetime.fromtimestamp(self._clock(), datetime.UTC)
        valid = frozenset(self._state.allowlist().valid)
        renewed = []
        for local in self.settings.local_identities:
            role, name = local.role, local.role.value
            file = Identity(local.directory, role, name, local.driver_address).certificate
            previous = certificate_digest(file.read_bytes()) if file.exists() else ""
            if (signed := local.renew(self.settings.authority, now, valid)) is not None:
                self._record_certificate(signed, role, name, "on the driver's machine", previous, tracked=False)
                renewed.append(role)
        return renewed

    def accept_local_admin(self, serial: int, issued: CertificateInfo, driver: str) -> bool:
        """Add the certificate of the administrator on a follower to the allowlist. Return False if it was revoked."""
        if serial not in self._state.certificates and serial not in self._state.revoked_serials:
            self._record(
                "certificate-issued",
                f"Issued a certificate to the admin on the machine of driver {driver}",
                serial=str(serial), role=Role.ADMIN, name=LOCAL_ADMIN, expires=issued.expires, digest=issued.digest,
                generation=issued.generation, tracked=False,
            )  # fmt: skip
        return serial not in self._state.revoked_serials

    def revoke(self, name: str, actor: str) -> tuple[int, ...]:
        """Revoke all certificates, API keys and unused tokens of `name`. Return the certificates' serial numbers.

        The local administrator gets a new certificate immediately, so only copies of the old one lose access.
        """
        if name == actor and name != LOCAL_ADMIN:
            raise RequestRejectedError(
                f"Revoking yourself ({name}) would lock you out. Ask another administrator.", 409
            )
        serials, tokens = self._state.get_serials(name), self._state.get_unused_tokens(name)
        if name == Role.DRIVER or not (serials or tokens or name in self._state.nodes):
            raise RequestRejectedError(f"No node or user named {name!r} has valid credentials. See `mesh nodes`.", 404)
        with self._transaction():
            for identifier in tokens:
                self.revoke_token(identifier)
            for key in self.api_keys.list_keys(name):
                self.api_keys.revoke(key.id, name)
            self._record("certificates-revoked", f"{name} was revoked by {actor}", serials=list(map(str, serials)))
        self.renew_local_identities()
        return serials

    def get_user_names(self) -> set[str]:
        """Return the users and administrators that have a certificate, even a revoked one. This is thread-safe."""
        certificates = self._state.certificates.copy()
        return {issued.name for issued in certificates.values() if issued.role in (Role.USER, Role.ADMIN)}

    def list_tokens(self) -> list[Token]:
        """Return the stored tokens."""
        return list(self._state.tokens.values())

    def create_token(
        self, role: Role, lifetime: float, uses: int, name: str, networks: Iterable[str], pools: Iterable[str]
    ) -> dict[str, Any]:
        """Create a token that is valid for `lifetime` seconds. The result contains the only copy of its secret."""
        if name and not NAME_PATTERN.fullmatch(name):
            raise RequestRejectedError(f"Invalid name {name!r}: {NAME_RULE}.")
        if name in RESERVED_NAMES:
            raise RequestRejectedError(f"The name {name!r} is reserved for the driver. Choose another.", 409)
        if role is not Role.NODE and not name:
            name = f"{role}-{secrets.token_hex(3)}"
        token, secret = generate_token(role, self._clock() + lifetime, uses, name, networks, pools)
        text = f"{get_caller().name or 'The driver'} created {role} token {token.identifier}"
        self._record("token-created", f"{text} for {name}" if name else text, token=to_builtins(token))
        address = self.settings.address
        return {"token": secret, "identifier": token.identifier, "expires": token.expires, "address": address}

    def revoke_token(self, identifier: str) -> None:
        """Revoke a token. Certificates that were obtained with it stay valid."""
        if identifier not in self._state.tokens:
            raise RequestRejectedError(f"Unknown token {identifier!r}. Run `mesh token list` to list tokens.", 404)
        self._record("token-revoked", f"Token {identifier} was revoked", identifier=identifier)

    def _check_token_use(self, address: str) -> None:
        self._check_lockout(address)
        if not self._rate_limiter.acquire(get_address_group(address), time.monotonic()):
            raise RequestRejectedError("Too many enrollments from this address. Try again in a minute.", 429)

    def _check_lockout(self, address: str) -> None:
        if seconds := math.ceil(self._lockout.get_remaining(get_address_group(address), time.monotonic())):
            raise RequestRejectedError(
                f"Tokens and login links from {address} are blocked after too many failed attempts. "
                f"Try again in {seconds // 60} min {seconds % 60} s. Existing certificates still work.",
                429,
            )

    def _count_failure(self, address: str) -> None:
        group, policy = get_address_group(address), self.settings.lockout
        if self._lockout.add_failure(group, time.monotonic()):
            text = f"{group} is locked out of token use for {policy.duration:g} s after {policy.attempts} failures"
            self._record("address-locked-out", text, address=group, duration=policy.duration)

    def _admit(
        self, request: EnrollmentRequest, address: str, tracked: bool = True
    ) -> tuple[Admission, SignedCertificate]:
        max_skew = self.settings.max_clock_skew
        try:
            admission = check_enrollment(request, self._state, self._versions, self._clock(), address, max_skew)
        except RequestRejectedError as error:
            self._record("enrollment-rejected", f"Enrollment from {address} was rejected: {error}", address=address)
            if isinstance(error, TokenRejectedError):
                self._count_failure(address)
            raise
        token, role, name = admission.token, admission.role, admission.name
        signed = self._sign(request.request, role, name)
        set_caller(Caller(name, address))  # The token has authenticated the request.
        with self._transaction():
            self._record("token-used", f"Token {token.identifier} was used by {name}", identifier=token.identifier)
            self._record_certificate(signed, role, name, f"at {address}", tracked=tracked)
            if role is Role.NODE:
                text = f"{name} joined from {address}"
                self._record("node-enrolled", text, name, address=address, pools=token.pools)
            else:
                self._record("user-enrolled", f"{role} {name} logged in from {address}", role=role, name=name)
        return admission, signed

    def _sign(self, csr: str, role: Role, name: str) -> SignedCertificate:
        # The certificate names no host. Otherwise its holder could pose as the driver to a client that ignores roles.
        now = datetime.datetime.fromtimestamp(self._clock(), datetime.UTC)
        lifetime = self.settings.certificate_lifetime
        try:
            return self.settings.authority.issue(csr.encode(), role, name, (), now, lifetime)
        except AuthenticationError as error:
            raise RequestRejectedError(str(error)) from None

    def _record_certificate(
        self, signed: SignedCertificate, role: Role, name: str, context: str, replaces: str = "", tracked: bool = True
    ) -> None:
        """Record a new certificate. `replaces` is the previous one's digest. See `CertificateInfo` for `tracked`."""
        subject = f"the {role}" if name == role else f"{role} {name}"
        self._record(
            "certificate-issued",
            f"Issued a certificate to {subject} {context}",
            name if role is Role.NODE else "",
            serial=str(signed.serial), role=role, name=name, expires=signed.expires, digest=signed.digest,
            generation=signed.generation, replaces=replaces, tracked=tracked,
        )  # fmt: skip

    def _verify_session_peer(self, peer: Peer) -> Peer:
        issued = self._state.certificates.get(peer.serial)
        if issued is None or issued.expires <= self._clock():
            raise AuthenticationError(f"The certificate that you signed in with has expired: {LOGIN_HINT}.")
        return self.authenticate(peer)

    def _save_session(self, digest: str, session: Session) -> None:
        text = f"{session.peer.name} signed in with a browser"
        self._record("session-created", text, actor=session.peer.name, digest=digest, session=to_builtins(session))


def _certificate_error(peer: Peer, problem: str) -> AuthenticationError:
    return AuthenticationError(f"The certificate of {peer.name} {problem}. Ask your administrator for a new token.")
