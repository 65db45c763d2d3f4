"""A compromised engine cannot use up the agent's memory or CPU time."""

import io
from unittest.mock import MagicMock

import msgspec
import pytest

from computemesh.node_agent.inference import http
from computemesh.node_agent.inference.ollama import ListedModel, Ollama


def respond(body):
    connection = MagicMock()
    connection.makefile.return_value = io.BytesIO(b"HTTP/1.1 200 OK\r\n\r\n" + body)
    return http.EngineClient(lambda: connection)


@pytest.mark.parametrize("body", [b"\n" * 200 + b"0", b"[" + b"[]," * 600 + b"0]"], ids=["lines", "values"])
async def test_many_small_values(monkeypatch, body):
    monkeypatch.setattr(http, "MAX_RESPONSE_VALUES", 1000)
    with pytest.raises(http.EngineError, match="too large"):
        await respond(body).call("GET", "/", None, object)


async def test_tensor_with_many_dimensions():
    body = msgspec.json.encode({"tensors": [{"name": "a", "type": "F16", "shape": [1] * 100}]})
    with pytest.raises(http.EngineError, match="shape"):
        await Ollama(respond(body)).describe(ListedModel("smol", "digest"))
