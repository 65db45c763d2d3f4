"""The parts of llama-server's chat stream that the small test model does not produce."""

import asyncio
import json

import pytest

from computemesh.models.inference import ModelRequest, ToolCall
from computemesh.node_agent.inference import llama
from computemesh.node_agent.inference.http import EngineError

USAGE = {"usage": {"prompt_tokens": 3, "completion_tokens": 2}}


class Server:
    def __init__(self, *chunks):
        self.chunks = chunks

    async def stream(self, method, path, body):
        self.body = json.loads(body)
        for chunk in self.chunks:
            yield f"data: {json.dumps(chunk)}\n".encode()


def make_chunk(finish_reason=None, **delta):
    return {"choices": [{"delta": delta, "finish_reason": finish_reason}]}


def chat(server):
    return asyncio.run(llama.chat(server, ModelRequest(prompt="Hello"), "Be brief.", lambda text: None))


def test_joins_tool_call():
    first = {"index": 0, "id": "a", "function": {"name": "add", "arguments": '{"x"'}}
    second = {"index": 0, "function": {"arguments": ": 1}"}}
    server = Server(make_chunk(tool_calls=[first]), make_chunk(tool_calls=[second]), make_chunk("tool_calls"), USAGE)
    answer = chat(server)
    assert (answer.finish_reason, answer.tool_calls) == ("tool_calls", (ToolCall("add", {"x": 1}, "a"),))
    assert server.body["messages"][0] == {"role": "system", "content": "Be brief."}


@pytest.mark.parametrize("end", [USAGE, {"error": {"message": "Cannot parse: secret"}}])
def test_incomplete_answer_fails(end):
    with pytest.raises(EngineError) as error:
        chat(Server(make_chunk(content="secret"), end))
    assert "secret" not in str(error.value)
