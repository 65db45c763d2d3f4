"""The endpoint for resource usage and estimated savings."""

from __future__ import annotations

import asyncio
import time

from computemesh.driver.accounting.savings import DAY_SECONDS, GROUPINGS, Prices, summarize
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.api.base import ApiHandler
from computemesh.exceptions import RequestRejectedError


class SavingsHandler(ApiHandler):
    """``/v1/savings``."""

    usage: UsageStore
    prices: Prices

    async def get(self) -> None:
        """Return the hours, utilization and savings of the last ``days``, grouped ``by`` node, pool, site or day."""
        days, by = self.get_query_argument("days", "30"), self.get_query_argument("by", "node")
        try:
            since = time.time() - DAY_SECONDS * float(days)
        except ValueError:
            since = -1.0  # rejected below
        if not 0 <= since <= time.time():
            raise RequestRejectedError(f"Invalid days={days}. Use a positive number of days.")
        if by not in GROUPINGS:
            raise RequestRejectedError(f"Invalid by={by}. Use one of {', '.join(GROUPINGS)}.")
        self.write_json(await asyncio.to_thread(lambda: summarize(self.usage.rows(since, by), by, self.prices)))
