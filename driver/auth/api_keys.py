"""Creates, validates and revokes API keys.

The keys are part of the journal, so a request needs no database access, and an old backup cannot undo a revocation.
"""

from __future__ import annotations

import asyncio
import hmac
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from computemesh.driver.auth.lockout import Lockout, LockoutPolicy
from computemesh.driver.auth.tokens import hash_secret
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ApiKey, JournalRecord
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.models.api_keys import KEY_PREFIX, ApiKeyInfo, ApiKeyRequest, parse_identifier
from computemesh.models.requirements import parse_requirement
from computemesh.net.address import get_address_group
from computemesh.protocol.codec import to_builtins

MAX_KEYS_PER_USER = 20
_HINT = "Run `mesh api-keys create` to get one."


class LockedOutError(RequestRejectedError):
    """An address has sent too many invalid keys."""


class ApiKeyService:
    """Manages the API keys of all users. A key is valid only while its user has a valid certificate."""

    def __init__(self, events: EventLog, lockout: LockoutPolicy, clock: Callable[[], float] = time.time) -> None:
        self._events, self._state, self._clock = events, events.state, clock
        # Tokens have their own lockout, so that a program with an outdated key does not block enrollments.
        self._policy, self._lockout = lockout, Lockout(lockout)
        self._unsaved_uses: dict[str, float] = {}
        self._last_addresses: dict[str, str] = {}
        self._requests: dict[asyncio.Timeout, ApiKeyInfo] = {}
        events.subscribe(self._handle_record)

    def create(self, user: str, request: ApiKeyRequest, address: str) -> tuple[ApiKeyInfo, str]:
        """Create a key for a user at `address`. Return it with the only copy of its secret."""
        if not request.name.isprintable():
            raise RequestRejectedError(f"Invalid name {request.name!r}. Use only printable characters.")
        if request.pool:
            parse_requirement({"pool": request.pool})  # validates the name
        if len(self.list_keys(user)) >= MAX_KEYS_PER_USER:
            raise RequestRejectedError(
                f"You have {MAX_KEYS_PER_USER} API keys, which is the limit. Run `mesh api-keys revoke ID` first.", 409
            )
        identifier, now = secrets.token_hex(6), self._clock()
        secret = f"{KEY_PREFIX}{identifier}-{secrets.token_hex(32)}"
        expires_at = None if request.lifetime is None else now + request.lifetime
        info = ApiKeyInfo(identifier, user, request.name, request.pool, now, expires_at)
        data = to_builtins(ApiKey(info, hash_secret(secret), get_address_group(address)))
        self._events.record("api-key-created", f"{user} created API key {identifier}", user=user, **data)
        return info, secret

    def list_keys(self, user: str | None) -> list[ApiKeyInfo]:
        """Return the valid keys of a user, or of all users, oldest first."""
        keys = (key.info for key in self._state.api_keys.values() if user in (None, key.info.user))
        return [
            replace(key, last_used_at=self._unsaved_uses.get(key.id, key.last_used_at))
            for key in keys
            if self._is_valid(key)
        ]

    def revoke(self, identifier: str, user: str | None) -> None:
        """Revoke a key of a user, or of any user, and end its requests."""
        key = self._state.api_keys.get(identifier)
        if key is None or user not in (None, key.info.user):
            raise RequestRejectedError(f"Unknown API key {identifier!r:.20}. Run `mesh api-keys list`.", 404)
        text = f"API key {identifier} of {key.info.user} was revoked"
        self._events.record("api-key-revoked", text, user=key.info.user, identifier=identifier)

    def authenticate(self, secret: str, address: str) -> ApiKeyInfo:
        """Return the key with this secret.

        Raises
        ------
        AuthenticationError
            If the key is missing, unknown or no longer valid.
        LockedOutError
            If `address` is locked out. This spares the keys that were created or last used there, so that one user of
            a shared machine cannot lock out the others.
        """
        if not secret:
            raise AuthenticationError(f"The header `Authorization: Bearer KEY` must have an API key. {_HINT}")
        identifier, group = parse_identifier(secret), get_address_group(address)
        key = self._state.api_keys.get(identifier)
        if key is not None and not (hmac.compare_digest(hash_secret(secret), key.digest) and self._is_valid(key.info)):
            key = None
        if key is None or group not in (key.address, self._last_addresses.get(identifier)):
            self._check_lockout(group)
        if key is None:
            self._count_failure(group)
            raise AuthenticationError(f"The API key is unknown, has expired or was revoked. {_HINT}")
        self._unsaved_uses[identifier], self._last_addresses[identifier] = self._clock(), group
        return key.info

    @asynccontextmanager
    async def require_valid(self, key: ApiKeyInfo) -> AsyncIterator[None]:
        """Cancel the block and raise `AuthenticationError` if `key` becomes invalid."""
        scope = asyncio.timeout(None if self._is_valid(key) else 0)
        try:
            async with scope:
                self._requests[scope] = key
                yield
        except TimeoutError:
            if not scope.expired():
                raise
            raise AuthenticationError(f"The API key has expired or was revoked during the request. {_HINT}") from None
        finally:
            self._requests.pop(scope, None)

    def end_invalid_requests(self) -> None:
        """Cancel the blocks of `require_valid` whose keys are no longer valid. Call this periodically for expiry."""
        invalid = {key for key in set(self._requests.values()) if not self._is_valid(key)}
        for scope, key in self._requests.items():
            if key in invalid and not scope.expired():
                scope.reschedule(0)

    def save_uses(self) -> None:
        """Store the times at which keys were last used, in one record."""
        keys = self._state.api_keys
        if times := {identifier: used for identifier, used in self._unsaved_uses.items() if identifier in keys}:
            self._events.record("api-keys-used", f"API keys were used: {', '.join(times):.200}", times=times)
        self._unsaved_uses = {}
        self._last_addresses = {key: address for key, address in self._last_addresses.items() if key in keys}

    def _is_valid(self, key: ApiKeyInfo) -> bool:
        now = self._clock()
        current = key.id in self._state.api_keys and now < (key.expires_at or math.inf)
        return current and self._state.get_role(key.user, now) is not None

    def _handle_record(self, record: JournalRecord) -> None:
        if record.kind == "api-key-revoked":
            self.end_invalid_requests()

    def _check_lockout(self, group: str) -> None:
        if seconds := math.ceil(self._lockout.get_remaining(group, time.monotonic())):
            raise LockedOutError(
                f"{group} has sent too many invalid API keys. Try again in {seconds // 60} min {seconds % 60} s, or "
                "run `mesh api-keys create` on this machine.",
                429,
            )

    def _count_failure(self, group: str) -> None:
        if self._lockout.add_failure(group, time.monotonic()):
            duration, attempts = self._policy.duration, self._policy.attempts
            text = f"{group} is locked out of API key use for {duration:g} s after {attempts} failures"
            self._events.record("address-locked-out", text, address=group, duration=duration)
