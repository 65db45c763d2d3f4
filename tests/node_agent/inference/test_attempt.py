"""The node's own checks of a model task, and its client for engines."""

import asyncio
import socket
from unittest.mock import AsyncMock, MagicMock

import dask
import pytest

from computemesh.exceptions import ConfigurationError
from computemesh.models.batch import ExecutorKind, JobSpec
from computemesh.models.inference import ModelRequest, ModelSettings
from computemesh.node_agent.inference.attempt import ModelAttempt, translate_error
from computemesh.node_agent.inference.engines import connect_to_server
from computemesh.node_agent.inference.http import EngineClient, EngineError
from computemesh.node_agent.inference.manager import ModelManager
from computemesh.node_agent.inference.ollama import ListedModel, Ollama
from computemesh.policy.model import Policy, parse_fields
from computemesh.protocol.batch import Outcome, StartTask


def run_attempt(directory, allowed, answer, owner_timeout=None, **options):
    models = ModelManager(MagicMock(), directory, MagicMock(), lambda: 1)
    models.apply_policy(Policy(**parse_fields({"models": allowed})))
    models.answer = answer
    spec = JobSpec(ExecutorKind.MODEL, "smol", model=ModelSettings("digest"), **options)
    task = StartTask(lease="l", job="j", user="ada", index=0, attempt=1, slots=1, payload='{"prompt": "Hi"}', spec=spec)
    return ModelAttempt(task, spec, models, MagicMock(timeout=owner_timeout)).run()


def respond(response, status=200):
    """Return a client whose server sends `response` and then closes the connection."""
    client, server = socket.socketpair()
    server.sendall(b"HTTP/1.1 %d OK\r\n\r\n" % status + response)
    server.shutdown(socket.SHUT_WR)
    return Ollama(EngineClient(lambda: client)), server


@pytest.mark.parametrize("allowed", ["none", ["smol:large"]])
async def test_owner_allowlist_denies_task(tmp_path, allowed):
    report = await run_attempt(tmp_path, allowed, answer := AsyncMock())
    assert report.outcome is Outcome.DENIED
    answer.assert_not_called()


@pytest.mark.parametrize(("status", "outcome"), [(400, Outcome.INVALID), (500, Outcome.FAILED), (0, Outcome.FAILED)])
async def test_only_engine_faults_are_retried(tmp_path, status, outcome):
    report = await run_attempt(tmp_path, ["Smol:latest"], AsyncMock(side_effect=EngineError("no", status)))
    assert report.outcome is outcome


@pytest.mark.parametrize(
    ("max_context", "message"),
    [(512, "512 tokens. Shorten it, or use"), (8192, "4,096 tokens. Shorten it, or ask"), (0, "4,096 tokens")],
)
def test_context_error_names_lower_limit(max_context, message):
    assert message in str(translate_error(EngineError("exceeds the context", 400), "smol", 4096, max_context))


@pytest.mark.parametrize(
    ("limits", "outcome"), [({"timeout": 0.01}, Outcome.FAILED), ({"owner_timeout": 0.01}, Outcome.OWNER_TIMEOUT)]
)
async def test_timeout_cancels_request(tmp_path, monkeypatch, limits, outcome):
    monkeypatch.setattr("computemesh.node_agent.inference.attempt.CHECK_INTERVAL", 0.01)
    answer = asyncio.get_running_loop().create_future()
    assert (await run_attempt(tmp_path, "all", lambda *_: answer, **limits)).outcome is outcome
    assert answer.cancelled()


@pytest.mark.parametrize("end", [b"", b'{"error": "crashed"}\n', b'{"done": true, "done_reason": ""}\n', b'{"mess'])
async def test_incomplete_answer_is_an_error(end):
    ollama, server = respond(b'{"message": {"content": "Par"}}\n' + end)
    with server, pytest.raises(EngineError):
        await ollama.answer("smol", ModelRequest(prompt="Hi"), {}, 1, lambda text: None)


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (500, b'{"a": ' + b"[" * 90_000),
        (200, b'{"tensors": [{"name": "a", "shape": [], "type": "%s"}]}' % (b"1" * 5000)),
    ],
    ids=["nested error", "long number"],
)
async def test_hostile_response_is_an_engine_error(status, body):
    ollama, server = respond(body, status)
    with server, pytest.raises(EngineError):
        await ollama.describe(ListedModel("smol", "digest"))


async def test_silent_engine_times_out():
    client, server = socket.socketpair()
    with dask.config.set({"computemesh.agent.models.response-timeout": "10 ms"}):
        ollama = Ollama(EngineClient(lambda: client))
    with server, pytest.raises(EngineError, match="sent nothing"):
        await ollama.answer("smol", ModelRequest(prompt="Hi"), {}, 1, print)


async def test_old_ollama_is_refused():
    ollama, server = respond(b'{"version": "0.9.6"}')
    with server, pytest.raises(EngineError, match=r"0\.9\.6 is too old"):
        await ollama.check_version()


async def test_cloud_models_are_hidden():
    models = b'[{"name": "a", "digest": "1"}, {"name": "b", "digest": "2", "remote_host": "https://example.com"}]'
    ollama, server = respond(b'{"models": %s}' % models)
    with server:
        assert [model.name for model in await ollama.list_models()] == ["a"]


@pytest.mark.parametrize("url", ["https://host", "http://", "http://host:port", "http://host/v1", "http://me@host"])
def test_invalid_server_url(url):
    with pytest.raises(ConfigurationError, match="Use a URL such as"):
        connect_to_server(url)
