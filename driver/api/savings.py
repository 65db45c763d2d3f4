"""The endpoint for resource usage and estimated savings."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from computemesh.driver.accounting.savings import DAY_SECONDS, GROUPINGS, Prices, summarize, summarize_users
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.api.base import ApiHandler
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Role


class SavingsHandler(ApiHandler):
    """``/v1/savings``."""

    usage: UsageStore
    prices: Prices

    async def get(self) -> None:
        """Return the usage and savings of the last ``days``, grouped ``by`` node, pool, site, day or user."""
        days, by = self.get_query_argument("days", "30"), self.get_query_argument("by", "node")
        try:
            since = time.time() - DAY_SECONDS * float(days)
        except ValueError:
            since = -1.0  # rejected below
        if not 0 <= since <= time.time():
            raise RequestRejectedError(f"Invalid days={days}. Use a positive number of days.")
        if by not in GROUPINGS:
            raise RequestRejectedError(f"Invalid by={by}. Use one of {', '.join(GROUPINGS)}.")
        self.write_json(await asyncio.to_thread(self._summarize, since, by))

    def _summarize(self, since: float, by: str) -> dict[str, Any]:
        if by != "user":
            return summarize(self.usage.rows(since, by), by, self.prices)
        users = self.usage.user_rows(since)
        if self.peer.role is Role.ADMIN:
            return summarize_users(users, self.usage.rows(since, by), self.prices)
        return summarize_users({self.peer.name: users.get(self.peer.name, 0.0)}, (), self.prices)
