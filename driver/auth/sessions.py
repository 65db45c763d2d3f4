"""Who is signed in with a browser, which has no certificate: a secret that works once becomes the browser's cookie."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import Peer

LOGIN_SECRET_LIFETIME = 600.0
SESSION_LIFETIME = 12 * 3600.0


@dataclass(frozen=True, slots=True)
class Session:
    """Whom a secret or a cookie stands for, and until when: seconds since the epoch."""

    peer: Peer
    expires: float


class SessionStore:
    """People by their browsers' cookies, of which hashes are kept alone.

    `trusted` returns a peer that still counts, or raises why not; it is asked each time. `how` says how to sign in,
    `lasts` for how many seconds a cookie counts. `passes` are those by their cookies' hashes, and `keep` adds one:
    without them they live in memory, and end with this process.
    """

    def __init__(
        self,
        verify_peer: Callable[[Peer], Peer],
        login_hint: str,
        lifetime: float = SESSION_LIFETIME,
        clock: Callable[[], float] = time.time,
        load: Callable[[], Mapping[str, Session]] | None = None,
        save: Callable[[str, Session], None] | None = None,
    ) -> None:
        self._verify_peer, self._login_hint, self._clock = verify_peer, login_hint, clock
        self.lifetime = lifetime
        self._secrets: dict[str, Session] = {}
        sessions: dict[str, Session] = {}
        self._load, self._save = load or (lambda: sessions), save or sessions.__setitem__

    def create_login_secret(self, peer: Peer) -> str:
        """Return a secret that signs a browser in as `peer`, once and within `SECRET_SECONDS`."""
        now = self._clock()
        self._secrets = {digest: session for digest, session in self._secrets.items() if session.expires > now}
        secret = secrets.token_urlsafe(32)
        self._secrets[_hash(secret)] = Session(peer, now + LOGIN_SECRET_LIFETIME)
        return secret

    def redeem(self, secret: str) -> str:
        """Trade a secret for a cookie's value, which counts for `lasts` seconds.

        Raises:
            AuthenticationError: it does not count, or no longer.
        """
        return self.create_session(self._validate(self._secrets.pop(_hash(secret), None)), self.lifetime)

    def create_session(self, peer: Peer, lifetime: float) -> str:
        """Return a cookie's value that stands for `peer`, for so long."""
        cookie = secrets.token_urlsafe(32)
        self._save(_hash(cookie), Session(peer, self._clock() + lifetime))
        return cookie

    def authenticate(self, cookie: str) -> Peer:
        """Return who is signed in with a cookie.

        Raises:
            AuthenticationError: nobody, or somebody who no longer counts.
        """
        return self._validate(self._load().get(_hash(cookie)))

    def _validate(self, session: Session | None) -> Peer:
        if session is None or session.expires <= self._clock():
            raise AuthenticationError(f"You are not signed in here: {self._login_hint}")
        return self._verify_peer(session.peer)


def _hash(value: str) -> str:
    return hashlib.sha256(value.encode()).hexdigest()
