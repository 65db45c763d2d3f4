"""The agent's control of its engine and its models, with a stand-in for Ollama."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock

import pytest

from computemesh.models.catalog import CatalogEntry, ModelDetails, ModelSource
from computemesh.models.inference import ModelRequest, ModelSettings
from computemesh.node_agent.inference import engines
from computemesh.node_agent.inference.http import EngineError
from computemesh.node_agent.inference.ollama import InstalledModel, ListedModel
from computemesh.node_agent.inference.process import EngineStartError
from computemesh.node_agent.inference.store import ModelStore, get_ollama_name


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


async def test_unfinished_installation_is_removed(tmp_path):
    store, ollama = ModelStore(MagicMock(**{"resources.enabled.wait": AsyncMock()}), tmp_path), AsyncMock()
    ollama.list_models.return_value = [ListedModel(get_ollama_name("digest"), "")]
    ollama.describe.side_effect = EngineError("the model's metadata is invalid")
    for wanted in ([CatalogEntry("smol", ModelSource(()), "digest")], [], []):
        store.configure(wanted)
        await store.reconcile(lambda: nullcontext(ollama))
    ollama.delete.assert_called_once_with(get_ollama_name("digest"))
