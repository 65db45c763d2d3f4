"""The command lines of llama.cpp's programs, and the chat API of ``llama-server``."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import aclosing

import msgspec

from computemesh.models.batch import MAX_RESULT_SIZE
from computemesh.models.inference import Answer, ChatMessage, ModelRequest, ToolCall
from computemesh.models.plans import MICRO_BATCH
from computemesh.node_agent.inference.http import EngineClient, EngineError, decode_response
from computemesh.node_agent.inference.process import LOOPBACK

SERVER_PORT, RPC_PORT = 8080, 20000
"""Ports in an engine's own network namespace. The head reaches its n-th other member at ``RPC_PORT + n``."""


class _Function(msgspec.Struct):
    name: str = ""
    arguments: str = ""


class _Call(msgspec.Struct):
    index: int
    id: str = ""
    function: _Function = msgspec.field(default_factory=_Function)


class _Delta(msgspec.Struct):
    content: str | None = None
    reasoning_content: str | None = None
    tool_calls: list[_Call] = []


class _Choice(msgspec.Struct):
    delta: _Delta
    finish_reason: str | None = None


class _Usage(msgspec.Struct):
    prompt_tokens: int
    completion_tokens: int


class _Timings(msgspec.Struct):
    predicted_ms: float = 0.0


class _Error(msgspec.Struct):
    message: str
    code: int = 500


class _Chunk(msgspec.Struct):
    choices: list[_Choice] = []
    usage: _Usage | None = None
    timings: _Timings = msgspec.field(default_factory=_Timings)
    error: _Error | None = None


class _Properties(msgspec.Struct):
    chat_template_caps: dict[str, object] = {}


def build_rpc_arguments(threads: int) -> list[str]:
    """Return the arguments of ``rpc-server``. A plan counts only main memory, so the server uses no GPU."""
    return ["--host", LOOPBACK, "--port", str(RPC_PORT), "--threads", str(threads), "--device", "CPU"]


def build_server_arguments(weights: str, context: int, threads: int, remote_layers: Sequence[int]) -> list[str]:
    """Return the arguments of ``llama-server``, which keeps the layers before those of the other members."""
    options: dict[str, object] = {"--model": weights, "--host": LOOPBACK, "--port": SERVER_PORT, "--threads": threads}
    options |= {"--ctx-size": context, "--parallel": 1, "--ubatch-size": MICRO_BATCH}
    # These features would take memory beyond the plan's.
    options |= {"--fit": "off", "--cache-ram": 0, "--ctx-checkpoints": 0}
    if remote_layers:
        shares = [*remote_layers[:-1], remote_layers[-1] + 1]  # llama.cpp counts the output as one more layer.
        options["--rpc"] = ",".join(f"{LOOPBACK}:{RPC_PORT + index}" for index in range(len(shares)))
        options["--device"] = ",".join(f"RPC{index}" for index in range(len(shares)))
        options |= {"--gpu-layers": sum(shares), "--tensor-split": ",".join(map(str, shares))}
    else:
        options |= {"--device": "none", "--gpu-layers": 0}
    # A mapped file would count in full toward the head's memory. Repacked weights round differently than remote ones.
    flags = ["--no-mmap", "--no-repack", "--no-context-shift", "--no-webui"]
    return [*map(str, itertools.chain.from_iterable(options.items())), *flags]


async def chat(client: EngineClient, request: ModelRequest, system: str, on_text: Callable[[str], None]) -> Answer:
    """Run a request, or raise `EngineError`. `system` applies unless the request has its own system message."""
    if request.texts:
        raise EngineError("a model that `mesh models serve` runs does not compute embeddings", 501)
    if request.tools:  # llama.cpp would ignore them silently.
        capabilities = (await client.call("GET", "/props", None, _Properties)).chat_template_caps
        if capabilities.get("supports_tools") is False:
            raise EngineError("its chat template does not support tools", 400)
    choices, size = list[_Choice](), 0
    body = msgspec.json.encode(_build_chat(request, system))
    async with aclosing(client.stream("POST", "/v1/chat/completions", body)) as lines:
        async for line in lines:
            if not line.startswith(b"data: {"):
                continue
            if (chunk := decode_response(line.removeprefix(b"data: "), _Chunk)).error is not None:
                # The message of a failure after the start can quote the answer.
                raise EngineError("the generation failed", chunk.error.code)
            for choice in chunk.choices:
                choices.append(choice)
                size += len(choice.delta.content or "") + len(choice.delta.reasoning_content or "")
                if size > MAX_RESULT_SIZE:
                    raise EngineError("the answer exceeds the size limit of a result", 400)
                if choice.delta.content:
                    on_text(choice.delta.content)
            if chunk.usage is not None and choices and choices[-1].finish_reason:
                return _build_answer(choices, chunk.usage, chunk.timings)
    raise EngineError("the answer ended prematurely")


def _build_chat(request: ModelRequest, system: str) -> dict[str, object]:
    messages = request.conversation
    if system and messages[0].role != "system":
        messages = (ChatMessage("system", system), *messages)
    schema = {} if request.format == "json" else request.format
    body = {
        "messages": [_encode_message(message) for message in messages],
        "stream": True,
        "stream_options": {"include_usage": True},
        # A shared cache would let the timing reveal the previous user's prompt, and would change the rounding.
        "cache_prompt": False,
        "max_tokens": request.max_tokens,
        "temperature": request.temperature,
        "top_p": request.top_p,
        "seed": request.seed,
        "stop": request.stop or None,
        "frequency_penalty": request.frequency_penalty,
        "presence_penalty": request.presence_penalty,
        "tools": request.tools or None,
        "response_format": None if schema is None else {"type": "json_object", "schema": schema or {"type": "object"}},
    }
    return {key: value for key, value in body.items() if value is not None}


def _encode_message(message: ChatMessage) -> dict[str, object]:
    calls = [
        {
            "id": call.id,
            "type": "function",
            "function": {"name": call.name, "arguments": msgspec.json.encode(call.arguments).decode()},
        }
        for call in message.tool_calls
    ]
    optional = {"tool_calls": calls, "tool_call_id": message.tool_call_id}
    return {"role": message.role, "content": message.content, **{key: item for key, item in optional.items() if item}}


def _build_answer(choices: Sequence[_Choice], usage: _Usage, timings: _Timings) -> Answer:
    parts: dict[int, list[_Call]] = {}
    for call in (call for choice in choices for call in choice.delta.tool_calls):
        parts.setdefault(call.index, []).append(call)
    truncated = choices[-1].finish_reason == "length"  # The arguments of a call are then incomplete.
    calls = () if truncated else tuple(map(_join_call, parts.values()))
    return Answer(
        text="".join(choice.delta.content or "" for choice in choices),
        finish_reason="length" if truncated else "tool_calls" if calls else "stop",
        reasoning="".join(choice.delta.reasoning_content or "" for choice in choices),
        tool_calls=calls,
        prompt_tokens=usage.prompt_tokens,
        completion_tokens=usage.completion_tokens,
        generation_seconds=timings.predicted_ms / 1000,
    )


def _join_call(parts: Sequence[_Call]) -> ToolCall:
    arguments = "".join(part.function.arguments for part in parts) or "{}"
    name = "".join(part.function.name for part in parts)
    return ToolCall(name, decode_response(arguments.encode(), dict[str, object]), parts[0].id)
