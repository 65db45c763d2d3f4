"""Who is signed in with a browser, which has no certificate: a secret that works once becomes the browser's cookie."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import Peer

SECRET_SECONDS = 600.0
SESSION_SECONDS = 12 * 3600.0


@dataclass(frozen=True, slots=True)
class Pass:
    """Whom a secret or a cookie stands for, and until when: seconds since the epoch."""

    peer: Peer
    until: float


class SignedIn:
    """People by their browsers' cookies, of which hashes are kept alone.

    `trusted` returns a peer that still counts, or raises why not; it is asked each time. `how` says how to sign in,
    `lasts` for how many seconds a cookie counts. `passes` are those by their cookies' hashes, and `keep` adds one:
    without them they live in memory, and end with this process.
    """

    def __init__(
        self,
        trusted: Callable[[Peer], Peer],
        how: str,
        lasts: float = SESSION_SECONDS,
        clock: Callable[[], float] = time.time,
        passes: Callable[[], Mapping[str, Pass]] | None = None,
        keep: Callable[[str, Pass], None] | None = None,
    ) -> None:
        self._trusted, self._how, self._clock = trusted, how, clock
        self.lasts = lasts
        self._secrets: dict[str, Pass] = {}
        own: dict[str, Pass] = {}
        self._passes, self._keep = passes or (lambda: own), keep or own.__setitem__

    def invite(self, peer: Peer) -> str:
        """Return a secret that signs a browser in as `peer`, once and within `SECRET_SECONDS`."""
        now = self._clock()
        self._secrets = {digest: each for digest, each in self._secrets.items() if each.until > now}
        secret = secrets.token_urlsafe(32)
        self._secrets[_hash(secret)] = Pass(peer, now + SECRET_SECONDS)
        return secret

    def enter(self, secret: str) -> str:
        """Trade a secret for a cookie's value, which counts for `lasts` seconds.

        Raises:
            AuthenticationError: it does not count, or no longer.
        """
        return self.admit(self._counts(self._secrets.pop(_hash(secret), None)), self.lasts)

    def admit(self, peer: Peer, seconds: float) -> str:
        """Return a cookie's value that stands for `peer`, for so long."""
        cookie = secrets.token_urlsafe(32)
        self._keep(_hash(cookie), Pass(peer, self._clock() + seconds))
        return cookie

    def who(self, cookie: str) -> Peer:
        """Return who is signed in with a cookie.

        Raises:
            AuthenticationError: nobody, or somebody who no longer counts.
        """
        return self._counts(self._passes().get(_hash(cookie)))

    def _counts(self, found: Pass | None) -> Peer:
        if found is None or found.until <= self._clock():
            raise AuthenticationError(f"You are not signed in here: {self._how}")
        return self._trusted(found.peer)


def _hash(value: str) -> str:
    return hashlib.sha256(value.encode()).hexdigest()
