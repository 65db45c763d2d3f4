"""The agent's control of its engine and its models, with a stand-in for Ollama."""

import asyncio
from unittest.mock import MagicMock

import pytest

from computemesh.node_agent.inference import engines
from computemesh.node_agent.inference.process import EngineStartError


async def test_engine_that_never_listens_is_killed(monkeypatch):
    process = MagicMock(wait_until_listening=lambda port: asyncio.Event().wait())
    monkeypatch.setattr(engines, "START_TIMEOUT", 0.01)
    monkeypatch.setattr(engines.ManagedEngine, "_start", lambda self: process)
    with pytest.raises(EngineStartError, match="did not respond"):
        async with engines.ManagedEngine(MagicMock(), MagicMock(), lambda: 1).use():
            pass
    process.kill.assert_called_once()
