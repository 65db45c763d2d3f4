"""A plan does not reveal its user's quota or balance."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from computemesh.driver.dashboard.models import select_plans
from computemesh.driver.inference import planner
from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs.placement import describe_outage
from computemesh.models.catalog import ModelDetails
from computemesh.models.credits import CreditSettings
from computemesh.models.plans import Member, Plan, PlanRequest, PlanState
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import load_identity
from tests.driver.test_openai_api import MODEL, api  # noqa: F401


@pytest.mark.parametrize("secret", ["your quota is 1", "your balance is 0"])
async def test_account_error_is_private(api, monkeypatch, secret):  # noqa: F811
    users = {name: DriverClient(await api.login(name)) for name in ("ada", "bob")}
    users["admin"], service = DriverClient(load_identity(api.home / "admin")), api.driver.plans
    members = tuple(Member(node, 0, 1, 1, 1) for node in ("desk", "rack"))
    monkeypatch.setattr(api.driver.models.catalog, "get_details", lambda *_: ModelDetails())
    monkeypatch.setattr(planner, "explain_unsupported", lambda *_: "")
    monkeypatch.setattr(planner, "select_members", lambda *_: members)
    monkeypatch.setattr(service, "survey", AsyncMock(get_address=str, **{"measure.return_value": ([], {})}))
    if "quota" in secret:
        await asyncio.to_thread(users["admin"].post, "/v1/quotas/ada", {"max_slots": 1})
    else:
        await api.driver.jobs.dispatcher.update(lambda it: ledger.set_settings(it.connection, CreditSettings(True)))
    old = Plan("plan-1", MODEL, "ada", 0.0, PlanState.WAITING, PlanRequest(MODEL), "digest")
    api.driver.models.catalog.plans = {MODEL: old}
    await service._check(old)

    seen = {name: str(await asyncio.to_thread(client.get, "/v1/plans")) for name, client in users.items()}
    assert [name for name, text in seen.items() if secret in text] == ["ada", "admin"]
    [plan] = await service.list_plans()
    api.driver.models.catalog.plans = {MODEL: replace(plan, state=PlanState.WAITING)}
    for path in ("/v1/plans", "/v1/plans/serve"):
        assert secret not in str(await asyncio.to_thread(users["bob"].post, path, {"model": MODEL}))
    assert secret not in f"{describe_outage(plan)} {select_plans([plan], MODEL)}"
