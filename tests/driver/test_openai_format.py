"""Conversions between OpenAI's wire format and the mesh's types."""

import base64
import json
import struct

import msgspec
import pytest

from computemesh.driver.api import openai_format as wire
from computemesh.driver.auth.api_keys import LockedOutError
from computemesh.exceptions import AuthenticationError, InvalidJobError, RequestRejectedError
from computemesh.models.inference import CONTEXT_EXCEEDED, Answer, ChatMessage, ModelRequest, ToolCall, parse_request

PROMPT = "private words"
TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
CALLS = (ToolCall("add", {"a": 1}, "call_x"), ToolCall("add", {}))


def parse(**body):
    return wire.parse_chat(json.dumps({"model": "m", "messages": [say(PROMPT)], **body}).encode())


def say(content, role="user", **fields):
    return {"role": role, "content": content, **fields}


def call(arguments):
    function = {"name": "add", "arguments": arguments}
    return say(None, "assistant", refusal=None, tool_calls=[{"id": "c", "type": "function", "function": function}])


def test_messages():
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    _, request = parse(
        messages=[say("s", "developer"), say(parts), call('{"a": 1}'), say("1", "tool", tool_call_id="c")]
    )
    assert parse_request(msgspec.json.encode(request)).messages == (
        ChatMessage("system", "s"),
        ChatMessage("user", "a\nb"),
        ChatMessage("assistant", "", (ToolCall("add", {"a": 1}, "c"),)),
        ChatMessage("tool", "1", tool_call_id="c"),
    )


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"user": "u", "metadata": {}, "store": True, "n": 1, "logprobs": False, "stop": None, "audio": None}, {}),
        ({"max_tokens": 3, "temperature": 0, "top_p": 1}, {"max_tokens": 3, "temperature": 0, "top_p": 1}),
        ({"max_tokens": 3, "max_completion_tokens": 5}, {"max_tokens": 5}),
        ({"frequency_penalty": 1, "presence_penalty": -1}, {"frequency_penalty": 1, "presence_penalty": -1}),
        ({"stop": "end"}, {"stop": ("end",)}),
        ({"stop": ["a", "b"]}, {"stop": ("a", "b")}),
        ({"seed": -1}, {"seed": 2**31 - 1}),
        ({"response_format": {"type": "text"}}, {}),
        ({"response_format": {"type": "json_object"}}, {"format": "json"}),
        ({"response_format": {"type": "json_schema", "json_schema": {"schema": {"a": 1}}}}, {"format": {"a": 1}}),
        ({"tools": [TOOL]}, {"tools": (TOOL,)}),
        ({"tools": [TOOL], "tool_choice": "none"}, {}),
    ],
)
def test_options(body, expected):
    assert parse(**body)[1] == ModelRequest(messages=(ChatMessage("user", PROMPT),), **expected)


@pytest.mark.parametrize(
    ("body", "param"),
    [
        ({"n": 2}, "n"),
        ({"logprobs": True}, "logprobs"),
        ({"top_k": 5}, "top_k"),
        ({"temperature": 3}, "temperature"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tool_choice": TOOL}, "tool_choice"),
        ({"response_format": {"type": "json_schema"}}, "response_format.json_schema"),
        ({"messages": []}, "messages"),
        ({"messages": PROMPT}, "messages"),
        ({"messages": [PROMPT]}, "messages[0]"),
        ({"messages": [say(None)]}, "messages[0].content"),
        ({"messages": [say({"text": PROMPT})]}, "messages[0].content"),
        ({"messages": [say([{"type": "image_url", "image_url": {"url": PROMPT}}])]}, "messages[0].content"),
        ({"messages": [call(PROMPT)]}, "messages[0].tool_calls[0].function.arguments"),
        ({"messages": [say(PROMPT + "\ud800")]}, None),
    ],
)
def test_rejected_chat(body, param):
    with pytest.raises(wire.ParameterError) as caught:
        parse(**body)
    assert (caught.value.status, caught.value.param) == (400, param)
    assert PROMPT not in str(caught.value)


@pytest.mark.parametrize(
    "body", [{"input": [1]}, {"input": [[1]]}, {"input": ""}, {"input": []}, {"input": ["a"] * 2049}, {"dimensions": 8}]
)
def test_rejected_embedding(body):
    with pytest.raises(wire.ParameterError) as caught:
        wire.parse_embedding(json.dumps({"model": "m", "input": "a", **body}).encode())
    assert [caught.value.param] == list(body)


@pytest.mark.parametrize("encoding", ["float", "base64"])
def test_embeddings_keep_order(encoding):
    body = {"model": "m", "input": list(map(str, range(33))), "encoding_format": encoding}
    embedding, requests = wire.parse_embedding(json.dumps(body).encode())
    assert [len(request.texts) for request in requests] == [16, 16, 1]
    vectors = [tuple((float(text), 0.5) for text in request.texts) for request in requests]
    answers = [Answer(embeddings=group, prompt_tokens=2, completion_tokens=0) for group in vectors]
    response = json.loads(b"".join(wire.encode_embeddings(embedding, answers)))
    assert response["usage"] == {"prompt_tokens": 6, "total_tokens": 6}
    decode = tuple if encoding == "float" else lambda text: struct.unpack("<2f", base64.b64decode(text))
    assert [(item["index"], decode(item["embedding"])) for item in response["data"]] == [
        (i, (i, 0.5)) for i in range(33)
    ]


@pytest.mark.parametrize(("parallel", "identifiers"), [(True, ["call_x", "call_id_1"]), (False, ["call_x"])])
def test_tool_calls(parallel, identifiers):
    answer = Answer(text="", finish_reason="tool_calls", tool_calls=CALLS, prompt_tokens=1, completion_tokens=2)
    completion = wire.Completion(parse(parallel_tool_calls=parallel)[0], "id", 0)
    message = completion.build(answer)["choices"][0]["message"]
    assert message["content"] is None
    assert [item["id"] for item in message["tool_calls"]] == identifiers
    assert message["tool_calls"][0]["function"] == {"name": "add", "arguments": '{"a":1}'}
    *events, done = [line.removeprefix(b"data: ") for line in completion.encode_end(answer).split(b"\n\n") if line]
    calls, end = (json.loads(event)["choices"][0] for event in events)
    assert calls["delta"]["tool_calls"] == [{"index": i, **item} for i, item in enumerate(message["tool_calls"])]
    assert (calls["finish_reason"], end["finish_reason"], done) == (None, "tool_calls", b"[DONE]")


@pytest.mark.parametrize(
    ("error", "status", "code", "retry"),
    [
        (AuthenticationError(""), 401, "invalid_api_key", False),
        (InvalidJobError(""), 400, None, False),
        (RequestRejectedError(f"{CONTEXT_EXCEEDED} of m"), 400, "context_length_exceeded", False),
        (RequestRejectedError("", 402), 429, "insufficient_quota", False),
        (RequestRejectedError("", 409), 409, None, False),
        (RequestRejectedError("", 429), 429, "rate_limit_exceeded", True),
        (LockedOutError("", 429), 429, "rate_limit_exceeded", False),
        (RequestRejectedError("", 503), 503, None, True),
    ],
)
def test_errors(error, status, code, retry):
    failure = wire.describe_error(error)
    assert (failure.status, failure.body.error.code, failure.retry) == (status, code, retry)
