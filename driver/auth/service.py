"""Who gets a certificate, who keeps it, and who is turned away: the driver's part that enrols, renews and revokes."""

from __future__ import annotations

import datetime
import secrets
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from computemesh import config
from computemesh.driver.auth.ca import CertificateAuthority, SignedCertificate
from computemesh.driver.auth.tokens import RateLimiter, Token, check_token, new_token, split_token
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.net.api_client import Versions, local_versions
from computemesh.protocol.codec import from_builtins, to_builtins
from computemesh.protocol.scheduler import DelegateRequest, DelegateResponse
from computemesh.security.certificates import Peer, Role, create_csr, generate_key
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE
from computemesh.versions import check_versions

# Decides whether a machine or person may enrol, and under which name. Pure, but for the books it reads.


@dataclass(frozen=True, slots=True)
class EnrollmentRequest:
    """What somebody who enrols says."""

    token: str
    request: str
    """Signing request, PEM."""
    time: float
    """The applicant's wall clock."""
    versions: Versions
    name: str = ""
    roles: tuple[Role, ...] = ()
    """The roles that the applicant can use; empty: any."""


@dataclass(frozen=True, slots=True)
class Admission:
    """What was decided: a certificate of this role and name is to be signed."""

    token: Token
    role: Role
    name: str


def read_application(data: Any) -> EnrollmentRequest:
    """Read what came over the wire.

    Raises:
        Refused: it is not an application.
    """
    try:
        return from_builtins(data, EnrollmentRequest)
    except Exception as error:
        raise RequestRejectedError(f"The enrolment could not be read: {error}", 400) from None


def check_enrollment(
    application: EnrollmentRequest, books: ClusterState, ours: Versions, now: float, address: str, skew: float
) -> Admission:
    """Return the admission of `application`, which came from `address`.

    The token is judged first, so that a stranger learns nothing else.

    Raises:
        Refused: with the reason, and the HTTP status that goes with it.
    """
    identifier, secret = split_token(application.token)
    token = books.tokens.get(identifier)
    fault = check_token(token, secret, now, address)
    if fault or token is None:
        raise RequestRejectedError(fault, 403)
    if application.roles and token.role not in application.roles:
        command = "mesh join" if token.role is Role.NODE else "mesh login"
        raise RequestRejectedError(f"This token is for a {token.role}: use it with `{command}`", 409)
    if differs := check_versions(application.versions, ours).text:
        raise RequestRejectedError(differs, 426)
    off = application.time - now
    if abs(off) > skew:
        where = "ahead of" if off > 0 else "behind"
        raise RequestRejectedError(
            f"This machine's clock is {abs(off):.0f} s {where} the driver's; certificates need clocks that agree "
            f"within {skew:.0f} s: set the clock and try again",
            409,
        )
    name = token.name or application.name.strip().lower()
    if not NAME_PATTERN.fullmatch(name):
        raise RequestRejectedError(
            f"{name!r} is no usable name: {NAME_RULE} (--name NAME)",
            400,
        )
    holder = books.get_role(name, now)
    # A person may log in on several machines; a node's name is one machine's, and nobody else's.
    if holder is not None and Role.NODE in (holder, token.role):
        whose = "A node" if holder is Role.NODE else f"A {holder}"
        raise RequestRejectedError(
            f"{whose} named {name!r} is already in the mesh: choose another name (--name for a node), or an "
            f"administrator frees it with `mesh revoke {name}`",
            409,
        )
    return Admission(token, token.role, name)


LOCAL_ADMIN = "admin"
RESERVED_NAMES = frozenset({"driver", "scheduler", LOCAL_ADMIN})
"""Names of the identities that the driver makes for itself."""


@dataclass(frozen=True)
class AuthConfig:
    """What certificates are made of."""

    name: str
    """The driver's own."""
    address: str
    """``host:port`` of the driver."""
    authority: CertificateAuthority
    certificate_lifetime: datetime.timedelta
    clock_skew: float
    """Seconds."""
    enrol_per_minute: int


class AuthService:
    """Certificates and tokens of one mesh.

    `record` writes into the journal; `renew_own` signs the driver's own certificates anew where due or denied; `wall`
    gives seconds since the epoch, `clock` monotonic seconds.
    """

    def __init__(
        self,
        settings: AuthConfig,
        books: ClusterState,
        record: Callable[..., JournalRecord],
        renew_own: Callable[[datetime.datetime, frozenset[str]], list[tuple[SignedCertificate, Role, str]]],
        wall: Callable[[], float] = time.time,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._settings, self._books, self._record = settings, books, record
        self._renew_own = renew_own
        self._wall, self._clock = wall, clock
        self._limit = RateLimiter(settings.enrol_per_minute)
        self._versions = local_versions()

    def enrol(self, data: Any, address: str) -> dict[str, str]:
        """Trade a token for a certificate.

        Raises:
            Refused: with the reason.
        """
        admission, granted = self._admit(lambda: read_application(data), address)
        return {"role": admission.role, "name": admission.name, "certificate": granted.certificate.decode()}

    def sign_in(self, token: str, address: str) -> tuple[Peer, float]:
        """Trade a person's token for a browser's session; return whose it is, and for how many seconds.

        It stands on a certificate like any other, whose key is thrown away: it expires and is revoked likewise.

        Raises:
            Refused: with the reason.
        """
        request = create_csr(generate_key(), "browser").decode()
        asked = EnrollmentRequest(token, request, self._wall(), self._versions, roles=(Role.USER, Role.ADMIN))
        admission, granted = self._admit(lambda: asked, address)
        return Peer(admission.role, admission.name, granted.serial, granted.digest), granted.expires - self._wall()

    def _admit(self, read: Callable[[], EnrollmentRequest], address: str) -> tuple[Admission, SignedCertificate]:
        if not self._limit.acquire(address, self._clock()):
            raise RequestRejectedError("Too many enrolments from this address: wait a minute", 429)
        application = read()
        try:
            admission = check_enrollment(
                application, self._books, self._versions, self._wall(), address, self._settings.clock_skew
            )
        except RequestRejectedError as refusal:
            self._record("enrollment-rejected", f"Enrolment from {address} refused: {refusal}", address=address)
            raise
        role, name = admission.role, admission.name
        granted = self._sign(application.request, role, name, address)
        # The use is on disk before the certificate leaves: a crash in between costs a token, never grants two.
        self._record(
            "token-used",
            f"Token {admission.token.identifier} was used by {name}",
            identifier=admission.token.identifier,
        )
        self._issued(granted, role, name, f"Certificate for {role} {name}, from {address}")
        if role is Role.NODE:
            pools = list(admission.token.pools)
            self._record("node-enrolled", f"{name} joined from {address}", name, address=address, pools=pools)
        else:
            self._record("user-enrolled", f"{role} {name} logged in from {address}", role=role, name=name)
        return admission, granted

    def renew(self, peer: Peer, data: Any, address: str) -> dict[str, str]:
        """Sign a new certificate for a peer whose present one still counts."""
        request = data.get("request") if isinstance(data, dict) else None
        if not isinstance(request, str):
            raise RequestRejectedError("A renewal needs a signing request", 400)
        issued = self._books.certificates.get(peer.serial)
        if issued is not None and issued.delegated:
            raise RequestRejectedError(
                "This certificate was lent to a task for an hour: the task asks for another", 403
            )
        granted = self._sign(request, peer.role, peer.name, address)
        self._issued(granted, peer.role, peer.name, f"Certificate for {peer.role} {peer.name}, from {address}")
        return {"certificate": granted.certificate.decode()}

    def delegate(self, asked: DelegateRequest) -> DelegateResponse:
        """Sign a certificate of a user for a task of theirs; the scheduler vouches for whose task it is."""
        if self._books.get_role(asked.user, self._wall()) not in (Role.USER, Role.ADMIN):
            return DelegateResponse(error=f"{asked.user} is not in this mesh any more")
        if self._books.get_role(asked.node, self._wall()) is not Role.NODE:
            return DelegateResponse(error=f"The node {asked.node} is not in this mesh any more")
        lifetime = datetime.timedelta(seconds=config.get_seconds("driver.delegation-lifetime"))
        try:
            granted = self._sign(asked.request, Role.USER, asked.user, "", lifetime)
        except RequestRejectedError as refusal:
            return DelegateResponse(error=str(refusal))
        text = f"Certificate of {asked.user} for the task {asked.key} on {asked.node}"
        self._issued(granted, Role.USER, asked.user, text, delegated_to=asked.node)
        return DelegateResponse(certificate=granted.certificate.decode(), serial=str(granted.serial))

    def _sign(
        self, request: str, role: Role, name: str, address: str, lifetime: datetime.timedelta | None = None
    ) -> SignedCertificate:
        now = datetime.datetime.fromtimestamp(self._wall(), datetime.UTC)
        addresses = [address] if address else []
        try:
            return self._settings.authority.issue(
                request.encode(), role, name, addresses, now, lifetime or self._settings.certificate_lifetime
            )
        except AuthenticationError as error:
            raise RequestRejectedError(str(error), 400) from None

    def _issued(self, granted: SignedCertificate, role: Role, name: str, text: str, delegated_to: str = "") -> None:
        self._record(
            "certificate-issued",
            text,
            name if role is Role.NODE else "",
            serial=str(granted.serial), role=role, name=name, expires=granted.expires, delegated=bool(delegated_to),
            delegated_to=delegated_to, digest=granted.digest,
        )  # fmt: skip

    def took_over(self, granted: Iterable[tuple[SignedCertificate, Role, str]]) -> None:
        """Note certificates that the driver signed for itself and its administrator."""
        for one, role, name in granted:
            self._issued(one, role, name, f"Certificate for {role} {name}, from this machine")

    def renew_own(self) -> None:
        """Sign the driver's own certificates anew where that is due, or where they are not on the allowlist."""
        now = datetime.datetime.fromtimestamp(self._wall(), datetime.UTC)
        self.took_over(self._renew_own(now, frozenset(self._books.allowlist().valid)))

    def create_token(
        self, role: Role, lifetime: float, uses: int, name: str, networks: Iterable[str], pools: Iterable[str]
    ) -> dict[str, Any]:
        """Make a token; the secret is in the answer and nowhere else."""
        if name and not NAME_PATTERN.fullmatch(name):
            raise RequestRejectedError(f"{name!r} is no usable name: {NAME_RULE}", 400)
        if name in RESERVED_NAMES:
            raise RequestRejectedError(f"The name {name!r} is the driver's own: choose another", 409)
        if role is not Role.NODE and not name:
            name = f"{role}-{secrets.token_hex(3)}"
        token, secret = new_token(role, self._wall() + lifetime, uses, name, networks, pools)
        self._record("token-created", f"Token {token.identifier} for a {role} was made", token=to_builtins(token))
        address = self._settings.address
        return {"token": secret, "identifier": token.identifier, "expires": token.expires, "address": address}

    def revoke_token(self, identifier: str) -> None:
        """Make a token worthless.

        Raises:
            Refused: it is not known.
        """
        if identifier not in self._books.tokens:
            raise RequestRejectedError(f"No token {identifier!r} is known: `mesh token list` shows them", 404)
        self._record("token-revoked", f"Token {identifier} was revoked", identifier=identifier)

    def revoke(self, name: str, by: str) -> tuple[int, ...]:
        """Revoke all certificates and unused tokens of `name`, and return the certificates' serial numbers.

        Raises:
            Refused: there is no valid certificate, unused token or node of that name.
        """
        serials = self._books.get_serials(name)
        tokens = self._books.get_unused_tokens(name)
        if name == self._settings.name or not (serials or tokens or name in self._books.nodes):
            raise RequestRejectedError(f"Nobody named {name!r} holds a certificate that counts: see `mesh nodes`", 404)
        for identifier in tokens:
            self.revoke_token(identifier)
        self._record("certificates-revoked", f"{name} was revoked by {by}", serials=[str(serial) for serial in serials])
        self.renew_own()
        return serials

    def authenticate(self, peer: Peer | None) -> Peer:
        """Return `peer` if its certificate counts.

        Raises:
            AuthenticationError: it has none, the driver did not issue it, or it was revoked or has expired.
        """
        peer = self.check_not_revoked(peer)
        issued = self._books.certificates.get(peer.serial)
        if issued is None or not issued.digest or issued.digest != peer.digest:
            raise _unlisted(peer)
        # TLS checks expiry only once, and a connection can carry many requests.
        if issued.expires < self._wall():
            raise AuthenticationError(
                f"The certificate of {peer.name} has expired: ask your administrator for a new token"
            )
        return peer

    def check_not_revoked(self, peer: Peer | None) -> Peer:
        """Return `peer` if it may keep a connection that passed `trusted` earlier.

        A connection can outlive its certificate. It stays open while the same name has a renewed certificate.

        Raises
        ------
        AuthenticationError
            The certificate was revoked, or the name has no valid certificate.
        """
        if peer is None:
            raise AuthenticationError("This needs a certificate of the mesh: join or log in first")
        if peer.serial in self._books.revoked_serials:
            raise AuthenticationError(
                f"The certificate of {peer.name} was revoked: ask your administrator for a new token"
            )
        if peer.serial not in self._books.certificates and self._books.get_role(peer.name, self._wall()) is None:
            raise _unlisted(peer)
        return peer


def _unlisted(peer: Peer) -> AuthenticationError:
    return AuthenticationError(
        f"The certificate of {peer.name} is not on the driver's list: ask your administrator for a new token"
    )
