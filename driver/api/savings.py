"""The endpoint for resource usage and estimated savings."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

from msgspec import Meta

from computemesh.driver.accounting.savings import DAY_SECONDS, Grouping, Prices, summarize, summarize_users
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.security.certificates import Role

MAX_DAYS = 36_500


class SavingsHandler(ApiHandler):
    """``/v1/savings``."""

    usage: UsageStore
    prices: Prices

    @operation()
    async def get(
        self, *, days: Annotated[float, Meta(ge=0, le=MAX_DAYS)] = 30, by: Grouping = "node"
    ) -> dict[str, Any]:
        """Return the usage and savings of the last ``days``, grouped ``by`` node, pool, site, day or user."""
        since = max(0.0, time.time() - DAY_SECONDS * days)
        return await asyncio.to_thread(self._summarize, since, by)

    def _summarize(self, since: float, by: str) -> dict[str, Any]:
        if by != "user":
            return summarize(self.usage.rows(since, by), by, self.prices)
        users = self.usage.user_rows(since)
        if self.peer.role is Role.ADMIN:
            return summarize_users(users, self.usage.rows(since, by), self.prices)
        return summarize_users({self.peer.name: users.get(self.peer.name, 0.0)}, (), self.prices)
