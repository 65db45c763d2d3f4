"""The calls to Ollama's HTTP API, which is documented at https://docs.ollama.com/api."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Annotated

import msgspec

from computemesh.models.batch import MAX_RESULT_SIZE
from computemesh.models.catalog import ModelDetails, ModelSource
from computemesh.models.inference import Answer, ChatMessage, ModelRequest, ToolCall
from computemesh.node_agent.inference.http import EngineClient, EngineError, decode_response

MIN_VERSION = (0, 13)
"""Some older versions ignore the field ``truncate``, and silently shorten a long prompt."""
_WEIGHTS = re.compile(r"^FROM .*[/\\](sha256-[0-9a-f]{64})\s*$", re.MULTILINE)
_LAYER = re.compile(r"blk\.(\d+)\.")


class ListedModel(msgspec.Struct):
    """An entry of ``/api/tags`` or ``/api/ps``."""

    name: str
    digest: str
    size: int = 0
    remote_host: str = ""
    """Not empty for a model that runs at a cloud service."""


class InstalledModel(msgspec.Struct, frozen=True):
    """The properties of a model, and the name of its GGUF file in the ``blobs`` directory of Ollama's store."""

    details: ModelDetails
    weights: str = ""


class _Version(msgspec.Struct):
    version: str


class _Listing(msgspec.Struct):
    models: list[ListedModel] | None = None


class _Tensor(msgspec.Struct):
    name: str
    type: str
    shape: Annotated[list[int], msgspec.Meta(max_length=8)]  # The product of a long list would block the agent.


class _Description(msgspec.Struct):
    modelfile: str = ""
    capabilities: list[str] | None = None
    details: dict[str, object] = {}
    model_info: dict[str, object] | None = None
    tensors: list[_Tensor] | None = None


class _Function(msgspec.Struct):
    name: str
    arguments: dict[str, object] | None = None


class _Call(msgspec.Struct):
    function: _Function
    id: str = ""


class _Message(msgspec.Struct):
    content: str = ""
    thinking: str = ""
    tool_calls: list[_Call] | None = None


class _Response(msgspec.Struct):
    error: str = ""
    status: str | int = ""
    message: _Message = msgspec.field(default_factory=_Message)
    embeddings: tuple[tuple[float, ...], ...] = ()
    done: bool = False
    done_reason: str = ""
    prompt_eval_count: int = 0
    eval_count: int = 0
    eval_duration: int = 0  # nanoseconds


class Ollama:
    """An Ollama server. All methods raise `EngineError` on failure."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client

    async def check_version(self) -> None:
        """Raise `EngineError` if the server is too old."""
        version = (await self._client.call("GET", "/api/version", None, _Version)).version
        if tuple(map(int, re.findall(r"[0-9]{1,9}", version)[:2])) < MIN_VERSION:
            raise EngineError("Ollama {:.50} is too old. Install version {}.{} or newer".format(version, *MIN_VERSION))

    async def list_models(self, loaded: bool = False) -> list[ListedModel]:
        """Return the local models, or only those in memory. Prompts must not reach a cloud service."""
        listing = await self._client.call("GET", "/api/ps" if loaded else "/api/tags", None, _Listing)
        return [model for model in listing.models or () if not model.remote_host]

    async def describe(self, model: ListedModel) -> InstalledModel:
        """Return the properties of a model."""
        description = await self._client.call("POST", "/api/show", {"model": model.name}, _Description)
        weights = _WEIGHTS.search(description.modelfile)
        try:  # The driver closes the connection of an agent that reports a value out of range.
            details = msgspec.convert(msgspec.to_builtins(_get_details(description, model.size)), ModelDetails)
        except (msgspec.ValidationError, ArithmeticError, ValueError) as error:
            raise EngineError(f"the model's metadata is invalid ({error!s:.200})") from None
        return InstalledModel(details, weights[1] if weights else "")

    async def create(self, name: str, source: ModelSource, directory: Path) -> None:
        """Create a model. `directory` has the files of `source`, named by their digests."""
        for digest in {file.sha256 for file in (*source.files, *source.adapters)}:
            await self._upload(digest, directory / digest)
        body = {**source.settings, "model": name, "stream": False}
        for key, files in (("files", source.files), ("adapters", source.adapters)):
            body[key] = {file.path: f"sha256:{file.sha256}" for file in files} or None
        if error := (await self._client.without_timeout().call("POST", "/api/create", body, _Response)).error:
            raise EngineError(f"{error:.500}", 500)

    async def _upload(self, digest: str, path: Path) -> None:
        url = f"/api/blobs/sha256:{digest}"
        with suppress(EngineError):  # Ollama closes the connection during the upload of a file that it has.
            await self._client.call("HEAD", url, None, object)
            return
        with path.open("rb") as file:
            async with aclosing(self._client.without_timeout().stream("POST", url, file)) as lines:
                await anext(lines, None)

    async def delete(self, name: str) -> None:
        """Delete a model and its files."""
        await self._client.call("DELETE", "/api/delete", {"model": name}, object)

    async def unload(self, name: str) -> None:
        """Remove a model from memory as soon as it has no request."""
        await self._client.call("POST", "/api/generate", {"model": name, "keep_alive": 0}, object)

    async def answer(
        self,
        name: str,
        request: ModelRequest,
        options: Mapping[str, int],
        keep_alive: float,
        on_text: Callable[[str], None],
    ) -> Answer:
        """Run a request. `options` are the settings for loading the model, and `keep_alive` is in seconds."""
        # By default, Ollama silently drops the part of a prompt or an answer that exceeds the context length.
        body = {"model": name, "keep_alive": math.ceil(keep_alive), "truncate": False}
        if request.texts:
            return await self._embed({**body, "input": request.texts, "options": options}, len(request.texts))
        return await self._chat({**body, "shift": False, **_build_chat(request, options)}, on_text)

    async def _embed(self, body: Mapping[str, object], count: int) -> Answer:
        response = await self._client.call("POST", "/api/embed", body, _Response)
        if len(response.embeddings) != count or not all(response.embeddings):
            raise EngineError(f"the response does not have {count} embeddings")
        return Answer(embeddings=response.embeddings, prompt_tokens=response.prompt_eval_count, completion_tokens=0)

    async def _chat(self, body: Mapping[str, object], on_text: Callable[[str], None]) -> Answer:
        messages, size = list[_Message](), 0
        async with aclosing(self._client.stream("POST", "/api/chat", msgspec.json.encode(body))) as lines:
            async for line in lines:
                if (response := decode_response(line, _Response)).error:
                    raise EngineError(f"{response.error:.500}", response.status if response.status == 400 else 500)
                messages.append(response.message)
                if (size := size + len(response.message.content) + len(response.message.thinking)) > MAX_RESULT_SIZE:
                    raise EngineError("the answer exceeds the size limit of a result", 400)
                if response.message.content:
                    on_text(response.message.content)
                if response.done:
                    return _build_answer(messages, response)
        raise EngineError("the answer ended prematurely")


def _build_chat(request: ModelRequest, options: Mapping[str, int]) -> dict[str, object]:
    sampling = {
        "num_predict": request.max_tokens,
        "temperature": request.temperature,
        "top_p": request.top_p,
        "seed": request.seed,
        "stop": request.stop or None,
        "frequency_penalty": request.frequency_penalty,
        "presence_penalty": request.presence_penalty,
    }
    body: dict[str, object] = {
        "messages": [_encode_message(message) for message in request.conversation],
        "options": {**options, **{key: value for key, value in sampling.items() if value is not None}},
        "tools": request.tools,
    }
    return body if request.format is None else {**body, "format": request.format}


def _encode_message(message: ChatMessage) -> dict[str, object]:
    calls = [
        {"id": call.id, "function": {"name": call.name, "arguments": call.arguments}} for call in message.tool_calls
    ]
    return {"role": message.role, "content": message.content, "tool_calls": calls, "tool_call_id": message.tool_call_id}


def _build_answer(messages: list[_Message], last: _Response) -> Answer:
    if last.done_reason not in ("stop", "length"):
        raise EngineError(f"the answer ended prematurely ({last.done_reason:.50})")
    calls = [call for message in messages for call in message.tool_calls or ()]
    return Answer(
        text="".join(message.content for message in messages),
        finish_reason="length" if last.done_reason == "length" else "tool_calls" if calls else "stop",
        reasoning="".join(message.thinking for message in messages),
        tool_calls=tuple(ToolCall(call.function.name, call.function.arguments or {}, call.id) for call in calls),
        prompt_tokens=last.prompt_eval_count,
        completion_tokens=last.eval_count,
        generation_seconds=last.eval_duration / 1e9,
    )


def _get_details(description: _Description, size: int) -> ModelDetails:
    """Interpret the GGUF metadata, whose keys are specified in ggml's ``docs/gguf.md``."""
    info = description.model_info or {}
    architecture = str(info.get("general.architecture", ""))

    def get(key: str) -> int:
        value = info.get(key if "general" in key else f"{architecture}.{key}")
        # Some architectures have a value for each layer.
        return max(
            (item for item in (value if isinstance(value, list) else [value]) if isinstance(item, int)), default=0
        )

    heads, width = get("attention.head_count"), get("embedding_length")
    head_width = width // heads if heads else 0
    lengths = (get("attention.key_length") or head_width) + (get("attention.value_length") or head_width)
    tensors = description.tensors or []
    sizes = _estimate_sizes(tensors, size)
    layers: Counter[str] = Counter()
    for name, tensor_size in sizes.items():
        if match := _LAYER.match(name):
            layers[match[1]] += tensor_size
    input_size = sizes.get("token_embd.weight", 0)
    return ModelDetails(
        architecture=architecture,
        quantization=str(description.details.get("quantization_level", "")),
        parameters=get("general.parameter_count"),
        capabilities=tuple(description.capabilities or ()),
        max_context=get("context_length"),
        size=size,
        layers=get("block_count"),
        layer_size=max(layers.values(), default=0),
        input_size=input_size,
        output_size=sizes.get("output.weight", input_size),
        cache_size=2 * (get("attention.head_count_kv") or heads) * lengths,  # 16-bit keys and values
        width=width,
        vocabulary=next((max(item.shape, default=0) for item in tensors if item.name == "token_embd.weight"), 0),
    )


def _estimate_sizes(tensors: list[_Tensor], total: int) -> dict[str, int]:
    """Divide `total` bytes among tensors. A type's name has its bits per value. Scales add about half a bit."""
    bits = {}
    for tensor in tensors:
        number = re.search(r"\d+", tensor.type)
        per_value = int(number[0]) if number else 16
        bits[tensor.name] = math.prod(tensor.shape) * (per_value + (0.5 if per_value < 16 else 0))
    scale = total / (sum(bits.values()) or 1)
    return {name: math.ceil(value * scale) for name, value in bits.items()}
