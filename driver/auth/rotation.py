"""Replaces the mesh's CA in two steps: a rotation adds a new CA, and a retirement removes the old one.

Each step is committed by one write of the encrypted `KeyRing` to the state store. The files of every driver and the
journal follow that row, so an interrupted step completes at the next start.
"""

from __future__ import annotations

import asyncio
import datetime
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from pathlib import Path

import sqlalchemy as sa

from computemesh.driver.auth.ca import CertificateAuthority, KeyRing, open_authority
from computemesh.driver.auth.secret import MeshSecret, open_secret
from computemesh.driver.auth.service import AuthService
from computemesh.driver.state import schema
from computemesh.driver.state.caller import get_caller
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.store import StateStore, insert_missing, upsert
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.models.authority import AuthorityInfo, AuthorityStatus, PendingMember
from computemesh.security.certificates import CLOCK_SKEW_MARGIN, Role, fingerprint

PURPOSE = "mesh-ca"


def load_newer_ring(store: StateStore, secret: MeshSecret, version: int) -> KeyRing | None:
    """Return the stored CAs if they are newer than `version`. Raise `AuthenticationError` if `secret` is wrong."""
    table = schema.authority
    with store.read() as connection:
        encrypted = connection.execute(sa.select(table.c.ring).where(table.c.version > version)).scalar()
    if encrypted is None:
        return None
    try:
        return KeyRing.parse(secret.decrypt(encrypted, PURPOSE))
    except ValueError as error:
        raise AuthenticationError(
            f"Cannot read the new CA from the state store. {error} Copy that file from another driver or a backup."
        ) from None


class AuthorityFollower:
    """Copies new CAs from the shared state store to a driver that is not the leader.

    `directory` is the driver's directory. `issue_identities` updates this machine's certificates from its files.
    """

    def __init__(self, directory: Path, store: StateStore, issue_identities: Callable[[], None]) -> None:
        self._directory, self._store, self._issue_identities = directory, store, issue_identities
        self._version = 0
        """The version that was completely applied. The first update also finishes one that a crash interrupted."""

    async def update(self) -> None:
        """Install the stored CAs, if they have changed."""
        ring = await asyncio.to_thread(load_newer_ring, self._store, open_secret(self._directory), self._version)
        if ring is None:
            return
        # The files are read only now, because this driver may have become the leader during the query.
        authority = open_authority(self._directory, datetime.datetime.now(datetime.UTC))
        if ring.version >= authority.ring.version:
            authority.install(ring)
            self._issue_identities()
        self._version = ring.version


def find_pending(state: ClusterState, generation: int, now: float) -> tuple[PendingMember, ...]:
    """Return the members that use a valid certificate from a CA before `generation`. Drivers replace their own."""
    expiries: dict[tuple[Role, str], list[float]] = defaultdict(list)
    for serial, issued in state.certificates.items():
        valid = issued.expires > now and serial not in state.revoked_serials
        if valid and issued.tracked and issued.generation < generation and issued.role is not Role.DRIVER:
            expiries[issued.role, issued.name].append(issued.expires)
    return tuple(PendingMember(role, name, len(times), max(times)) for (role, name), times in sorted(expiries.items()))


class RotationService:
    """Rotates and retires the CA on the leader. Invalid requests raise `RequestRejectedError`."""

    def __init__(self, auth: AuthService, events: EventLog, store: StateStore, secret: MeshSecret) -> None:
        self._auth, self._events, self._store, self._secret = auth, events, store, secret
        self._authority: CertificateAuthority = auth.settings.authority

    def get_status(self) -> AuthorityStatus:
        """Return the CAs, and what depends on the old one."""
        ring, state, now = self._authority.ring, self._events.state, time.time()
        current, *previous = (
            AuthorityInfo(
                fingerprint(certificate),
                (certificate.not_valid_before_utc + CLOCK_SKEW_MARGIN).timestamp(),
                certificate.not_valid_after_utc.timestamp(),
            )
            for _, certificate in ring.pairs
        )
        if not previous:
            return AuthorityStatus(current)
        tokens = tuple(key for key, token in state.tokens.items() if token.uses > 0 and token.expires > now)
        return AuthorityStatus(current, previous[0], find_pending(state, ring.generation, now), tokens)

    def rotate(self) -> None:
        """Create a new CA, which signs the members' certificates from now on."""
        self.reconcile()
        if self._authority.ring.is_rotating:
            raise RequestRejectedError("The previous rotation is not finished. Run `mesh ca retire` first.", 409)
        self._commit(self._authority.ring.rotate(datetime.datetime.now(datetime.UTC)))

    def retire(self, lock_out: Collection[str]) -> None:
        """Delete the old CA. `lock_out` must contain the names of all members that still depend on it."""
        self.reconcile()
        if not self._authority.ring.is_rotating:
            raise RequestRejectedError("The mesh has no old CA to retire. Run `mesh ca rotate` first.", 409)
        if names := [member.name for member in self.get_status().pending if member.name not in lock_out]:
            raise RequestRejectedError(
                f"Retiring the old CA would lock out {', '.join(names)}. Run `mesh ca retire` to confirm this.", 409
            )
        self._commit(self._authority.ring.retire())

    def reconcile(self) -> None:
        """Update the CA's files, the journal and this machine's certificates from the state store."""
        authority = self._authority
        authority.install(load_newer_ring(self._store, self._secret, authority.ring.version) or authority.ring)
        if authority.ring.version > self._events.state.authority_version:
            self._save(authority.ring)  # The state store may have been replaced by an older one.
            self._record(authority.ring)
        self._auth.renew_local_identities()

    def _commit(self, ring: KeyRing) -> None:
        self._save(ring)
        self.reconcile()

    def _save(self, ring: KeyRing) -> None:
        encrypted = self._secret.encrypt(ring.keys + ring.bundle, PURPOSE)
        with self._store.write() as connection:
            upsert(connection, schema.authority, [{"id": 1, "version": ring.version, "ring": encrypted}])
            insert_missing(connection, schema.authorities, [{"pin": fingerprint(ring.pairs[0][1])}])

    def _record(self, ring: KeyRing) -> None:
        actor, pin = get_caller().name or "The driver", fingerprint(ring.pairs[0][1])
        data = {"version": ring.version, "generation": ring.generation, "pin": pin}
        if ring.is_rotating:
            self._events.record("ca-rotated", f"{actor} created the new CA {pin}", "", **data)
        else:
            names = [member.name for member in find_pending(self._events.state, ring.generation, time.time())]
            text = f"{actor} retired the old CA" + (f", which locked out {', '.join(names)}" if names else "")
            self._events.record("ca-retired", text, "", locked_out=names, **data)
