"""Generation and validation of enrollment tokens, and rate limiting of their use."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Iterable

from computemesh.driver.state.model import Token
from computemesh.net.address import is_in_networks, parse_networks
from computemesh.security.certificates import Role


def generate_token(
    role: Role, expires: float, uses: int, name: str, networks: Iterable[str], pools: Iterable[str]
) -> tuple[Token, str]:
    """Return the token to store, and the ``ID.SECRET`` string to give to its user."""
    identifier, secret = secrets.token_hex(3), secrets.token_urlsafe(24)
    token = Token(identifier, hash_secret(secret), role, expires, uses, name, tuple(networks), tuple(pools))
    return token, f"{identifier}.{secret}"


def hash_secret(secret: str) -> str:
    """Hash a secret for storage. Secrets have at least 192 random bits, so a slow hash is unnecessary."""
    return hashlib.sha256(secret.encode()).hexdigest()


def split_token(token: str) -> tuple[str, str]:
    """Split ``ID.SECRET`` into its parts."""
    identifier, _, secret = token.strip().partition(".")
    return identifier, secret


def check_token(token: Token | None, secret: str, now: float, address: str) -> str:
    """Return an error message if the token cannot be redeemed, otherwise an empty string.

    A wrong secret gives the same message as an unknown token, so that guessing reveals nothing.
    """
    if token is None or not hmac.compare_digest(hash_secret(secret), token.digest):
        return "This token is not known. Check that you copied all of it, or ask for a new one."
    if token.uses < 1:
        return f"Token {token.identifier} was already used. Ask for a new one."
    if token.expires <= now:
        return f"Token {token.identifier} has expired. Ask for a new one."
    if token.networks and not is_in_networks(address, parse_networks(token.networks)):
        return f"Token {token.identifier} may not be used from {address}. Use it from {', '.join(token.networks)}."
    return ""


class RateLimiter:
    """A token bucket per caller that allows `per_minute` requests per minute.

    The requests of `burst_minutes` minutes can be made at once.
    """

    def __init__(self, per_minute: int, burst_minutes: int = 1) -> None:
        self._rate, self._capacity = per_minute / 60, float(per_minute * burst_minutes)
        self._buckets: dict[str, tuple[float, float]] = {}

    def acquire(self, caller: str, now: float) -> bool:
        """Count a request at `now` (monotonic seconds) and return whether it is allowed."""
        allowed = self.get_remaining(caller, now) >= 1
        if allowed:
            self.charge(caller, now, 1)
        return allowed

    def get_remaining(self, caller: str, now: float) -> float:
        """Return the number of requests that `caller` may make now."""
        remaining, updated = self._buckets.get(caller, (self._capacity, now))
        return min(self._capacity, remaining + (now - updated) * self._rate)

    def charge(self, caller: str, now: float, cost: float) -> None:
        """Count `cost` requests, even if they exceed the limit."""
        self._buckets[caller] = (self.get_remaining(caller, now) - cost, now)
        if len(self._buckets) > 10_000:
            # Bound the memory use. A full bucket is equivalent to having none.
            self._buckets = {
                key: bucket for key, bucket in self._buckets.items() if self.get_remaining(key, now) < self._capacity
            }
