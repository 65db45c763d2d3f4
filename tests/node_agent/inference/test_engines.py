"""The agent's control of its engine and its models, with a stand-in for Ollama."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from computemesh.models.catalog import ModelDetails
from computemesh.models.inference import ModelRequest, ModelSettings
from computemesh.node_agent.inference import engines
from computemesh.node_agent.inference.ollama import InstalledModel, ListedModel
from computemesh.node_agent.inference.process import EngineStartError


async def test_engine_that_never_listens_is_killed(monkeypatch):
    process = MagicMock(wait_until_listening=lambda port: asyncio.Event().wait())
    monkeypatch.setattr(engines, "START_TIMEOUT", 0.01)
    monkeypatch.setattr(engines.ManagedEngine, "_start", lambda self: process)
    with pytest.raises(EngineStartError, match="did not respond"):
        async with engines.ManagedEngine(MagicMock(), MagicMock(), lambda: 1).use():
            pass
    process.kill.assert_called_once()


@pytest.mark.parametrize("expired", [False, True])
async def test_only_models_of_the_mesh_are_unloaded(monkeypatch, expired):
    model, in_memory, ollama = ListedModel("smol:latest", "digest"), [], AsyncMock()
    ollama.list_models.side_effect = lambda loaded: in_memory if loaded else [model]
    ollama.describe.return_value = InstalledModel(ModelDetails())
    monkeypatch.setattr(engines, "connect_to_server", lambda url: ollama)
    engine = engines.ExternalEngine("server")
    await engine.refresh()
    await engine.answer("ada", "smol", ModelSettings("digest"), ModelRequest(prompt="Hi"), print)
    if expired:
        await engine.refresh()
    in_memory.append(model)
    await engine.refresh()
    await engine.close()
    assert ollama.unload.called is not expired
