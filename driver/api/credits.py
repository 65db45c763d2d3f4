"""Endpoints for credits."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta, Struct

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.jobs import PageSize
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty, NonNegative
from computemesh.driver.jobs.credits import list_transfers
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.credits import CreditAccount, CreditSettings, CreditSummary, Transfer
from computemesh.security.certificates import Role


class GrantRequest(Struct):
    """Credits for a user. A negative amount withdraws credits."""

    user: NonEmpty
    amount: int
    note: Annotated[str, Meta(max_length=200)] = ""
    idempotency_key: Annotated[str, Meta(max_length=200)] = ""
    """A repeated request with the same key changes nothing."""


class CreditSettingsRequest(Struct):
    """New settings. Null keeps a price."""

    enabled: bool
    price: NonNegative | None = None
    payout: NonNegative | None = None


class CreditsHandler(ApiHandler):
    """``/v1/credits``."""

    jobs: JobService

    @operation()
    async def get(self) -> CreditSummary:
        """Return the prices and the caller's account, or all accounts for an administrator."""
        return await self.jobs.get_credits(None if self.peer.role is Role.ADMIN else self.peer.name)


class CreditHistoryHandler(ApiHandler):
    """``/v1/credits/history``."""

    jobs: JobService

    @operation()
    async def get(self, *, user: str = "", count: PageSize = 100, before: NonNegative = 0) -> list[Transfer]:
        """List the caller's transfers, newest first. An administrator gets those of ``user`` or of all users."""
        if self.peer.role is not Role.ADMIN and (user := user or self.peer.name) != self.peer.name:
            raise RequestRejectedError("Only an administrator can see the transfers of another user.", 403)
        async with self.caller_lock:
            return await self.jobs.read(partial(list_transfers, name=user or None, count=count, before=before))


class CreditGrantsHandler(ApiHandler):
    """``/v1/credits/grants``."""

    allowed_roles = ADMIN_ROLES
    jobs: JobService

    @operation()
    async def post(self, *, body: GrantRequest) -> CreditAccount:
        """Change a user's balance."""
        return await self.jobs.grant_credits(body.user, body.amount, body.note, body.idempotency_key)


class CreditSettingsHandler(ApiHandler):
    """``/v1/credits/settings``."""

    allowed_roles = ADMIN_ROLES
    jobs: JobService

    @operation()
    async def post(self, *, body: CreditSettingsRequest) -> CreditSettings:
        """Enable or disable credits, and set the prices of new tasks."""
        return await self.jobs.configure_credits(body.enabled, body.price, body.payout)
