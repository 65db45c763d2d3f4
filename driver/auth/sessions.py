"""Cookie sessions for browsers, which have no client certificate."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping

from computemesh.driver.auth.tokens import hash_secret
from computemesh.driver.state.model import Session
from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import Peer

LOGIN_SECRET_LIFETIME = 600.0
SESSION_LIFETIME = 12 * 3600.0


class SessionStore:
    """Creates and validates sessions of peers (signed-in users). Only hashes of cookies and login secrets are stored.

    Parameters
    ----------
    verify_peer : callable
        Called on each use of a session. Returns the peer, or raises `AuthenticationError`.
    login_hint : str
        Instructions for signing in, included in error messages.
    lifetime : float
        Lifetime in seconds of a session created from a login secret.
    clock : callable
        Returns seconds since the epoch.
    load, save : callable, optional
        Persistent storage of sessions by cookie hash. By default, sessions are stored in memory.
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
        """Return a short-lived, single-use secret that signs a browser in as `peer`."""
        now = self._clock()
        self._secrets = {digest: session for digest, session in self._secrets.items() if session.expires > now}
        secret = secrets.token_urlsafe(32)
        self._secrets[hash_secret(secret)] = Session(peer, now + LOGIN_SECRET_LIFETIME)
        return secret

    def redeem(self, secret: str) -> str:
        """Exchange a login secret for a cookie. Raise `AuthenticationError` if it is invalid or has expired."""
        return self.create_session(self._validate(self._secrets.pop(hash_secret(secret), None)), self.lifetime)

    def create_session(self, peer: Peer, lifetime: float) -> str:
        """Return a cookie that authenticates `peer` for `lifetime` seconds."""
        cookie = secrets.token_urlsafe(32)
        self._save(hash_secret(cookie), Session(peer, self._clock() + lifetime))
        return cookie

    def authenticate(self, cookie: str) -> Peer:
        """Return the user of a session. Raise `AuthenticationError` if the session or user is no longer valid."""
        return self._validate(self._load().get(hash_secret(cookie)))

    def _validate(self, session: Session | None) -> Peer:
        if session is None or session.expires <= self._clock():
            raise AuthenticationError(f"You are not signed in: {self._login_hint}.")
        return self._verify_peer(session.peer)
