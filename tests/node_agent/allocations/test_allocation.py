"""An allocation keeps its environment up to date."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from computemesh.environments.builder import EnvironmentBuildError, PreparedEnvironment
from computemesh.models.environment import EnvironmentSpec
from computemesh.node_agent.allocations import allocation as module
from computemesh.node_agent.allocations.allocation import Allocation
from computemesh.testing import async_wait_for


async def test_failed_installation_is_retried(monkeypatch):
    monkeypatch.setattr(module, "RETRY_DELAY", 0.01)
    spec, errors = EnvironmentSpec("3.11", ()), []
    prepared = PreparedEnvironment("python", (), True, spec)
    builder = Mock(prepare=AsyncMock(side_effect=[EnvironmentBuildError("index down"), prepared]))
    supervisor = Mock(environment=None, start_error="", run=asyncio.Event().wait)
    allocation = Allocation(
        Mock(environment=spec), supervisor, builder, (0, 0), lambda: errors.append(allocation.describe().error)
    )
    run = asyncio.create_task(allocation.run())
    await async_wait_for(lambda: allocation.describe().environment == spec.digest)
    run.cancel()
    assert errors == ["index down", ""]
