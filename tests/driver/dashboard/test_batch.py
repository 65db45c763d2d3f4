"""The privacy of the credit history in the dashboard feed."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from computemesh.driver.dashboard.batch import describe_credits
from computemesh.models.credits import CreditSettings, CreditSummary, Transfer, TransferKind


@pytest.mark.parametrize(("user", "visible"), [("ada", True), (None, True), ("owner", False)])
async def test_payout_hides_payer(user, visible):
    payout = Transfer(1, 0.0, TransferKind.PAYOUT, "ada/reserved", "owner", 8, "job-0123456789", 3)
    summary = CreditSummary(CreditSettings(), ())
    jobs = SimpleNamespace(get_credits=AsyncMock(return_value=summary), read=AsyncMock(return_value=[payout]))
    (row,) = (await describe_credits(jobs, user))["transfers"]
    assert (row["source"], row["job"]) == ((payout.source, payout.job) if visible else ("", ""))
