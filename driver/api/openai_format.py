"""Pure conversions between the wire format of OpenAI's API and the mesh's requests and answers.

Error messages name the invalid parameter, but never quote a prompt.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta, Struct

from computemesh.driver.api.validation import MAX_JSON_DEPTH, NonEmpty, decode_body
from computemesh.driver.auth.api_keys import LockedOutError
from computemesh.exceptions import AuthenticationError, ComputeMeshError, RequestRejectedError
from computemesh.models.inference import (
    CONTEXT_EXCEEDED,
    MAX_INPUTS,
    Answer,
    ChatMessage,
    ModelRequest,
    Penalty,
    ToolCall,
)

T = TypeVar("T", bound=Struct)
JsonObject = dict[str, object]
TokenLimit = Annotated[int, Meta(ge=1, le=10**9)]
StopText = Annotated[str, Meta(min_length=1, max_length=200)]

MAX_EMBEDDING_INPUTS = 2048
DONE, KEEPALIVE = b"data: [DONE]\n\n", b": keepalive\n\n"

# fmt: off
_IGNORED = frozenset({
    "metadata", "prediction", "prompt_cache_key", "prompt_cache_options", "prompt_cache_retention",
    "safety_identifier", "service_tier", "store", "user",
})
"""Parameters that do not affect the answer."""
# fmt: on
_NEUTRAL_VALUES: JsonObject = {"n": 1, "logprobs": False, "top_logprobs": 0, "logit_bias": {}, "modalities": ["text"]}
"""Unsupported parameters, with the value that has no effect. Many clients always send it."""
_CODES = {
    401: "invalid_api_key",
    402: "insufficient_quota",
    403: "model_not_found",
    404: "model_not_found",
    429: "rate_limit_exceeded",
}


class ParameterError(RequestRejectedError):
    """A part of a request is invalid or unsupported."""

    def __init__(self, message: str, param: str | None, code: str = "unsupported_value", status: int = 400) -> None:
        super().__init__(message, status)
        self.param, self.code = param, code


class ContentPart(Struct):
    """A part of a message. Only the type ``text`` is supported."""

    type: str
    text: str | None = None


class FunctionCall(Struct):
    """`arguments` is a JSON object as text."""

    name: str
    arguments: str


class MessageToolCall(Struct):
    """A call in an earlier answer."""

    id: str
    function: FunctionCall


class Message(Struct):
    """One message. Unknown fields are ignored, because clients send earlier answers back with all their fields."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str | list[ContentPart] | None = None
    tool_calls: list[MessageToolCall] | None = None
    tool_call_id: str | None = None
    audio: None = None
    function_call: None = None


class FunctionDefinition(Struct, omit_defaults=True):
    """A function that the model can call. `parameters` is a JSON Schema."""

    name: NonEmpty
    description: str | None = None
    parameters: JsonObject | None = None


class Tool(Struct):
    """An entry of ``tools``."""

    type: Literal["function"]
    function: FunctionDefinition


class NamedSchema(Struct):
    """The JSON Schema that the answer must match."""

    schema: JsonObject | None = None


class ResponseFormat(Struct):
    """The format of the answer's text."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: NamedSchema | None = None


class StreamOptions(Struct, frozen=True):
    """`include_usage` adds a last chunk with the token counts."""

    include_usage: bool | None = None


class ChatRequest(Struct):
    """The body of ``POST /v1/chat/completions``."""

    model: str
    messages: Annotated[list[Message], Meta(min_length=1)]
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()
    max_tokens: TokenLimit | None = None
    max_completion_tokens: TokenLimit | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    seed: int | None = None
    stop: StopText | Annotated[tuple[StopText, ...], Meta(max_length=16)] = ()
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    response_format: ResponseFormat | None = None
    tools: tuple[Tool, ...] = ()
    tool_choice: str | JsonObject = "auto"
    parallel_tool_calls: bool = True


class EmbeddingRequest(Struct):
    """The body of ``POST /v1/embeddings``."""

    model: str
    input: NonEmpty | Annotated[list[NonEmpty], Meta(min_length=1, max_length=MAX_EMBEDDING_INPUTS)]
    encoding_format: Literal["float", "base64"] = "float"


@dataclass(frozen=True, slots=True)
class ErrorDetails:
    """The reason why a request failed. `param` names the parameter that caused it."""

    message: str
    type: str
    param: str | None
    code: str | None


@dataclass(frozen=True, slots=True)
class ErrorBody:
    """The body of an error response, or the last event of a stream that has failed."""

    error: ErrorDetails


@dataclass(frozen=True, slots=True)
class Failure:
    """An error response. `retry` tells the client whether the same request can succeed soon."""

    status: int
    body: ErrorBody
    retry: bool


def parse_chat(data: bytes) -> tuple[ChatRequest, ModelRequest]:
    """Decode and convert the body of a chat request. Raise `RequestRejectedError` if it is invalid or unsupported."""
    chat = _convert(_decode_object(data, "The request body"), ChatRequest)
    if chat.tool_choice not in ("auto", "none"):
        raise ParameterError("The mesh cannot force a tool call. Set tool_choice to auto or none.", "tool_choice")
    return chat, ModelRequest(
        messages=tuple(_convert_message(item, f"messages[{index}]") for index, item in enumerate(chat.messages)),
        max_tokens=chat.max_completion_tokens or chat.max_tokens,
        temperature=chat.temperature,
        top_p=chat.top_p,
        seed=None if chat.seed is None else chat.seed % 2**31,  # OpenAI's seeds have 64 bits.
        stop=(chat.stop,) if isinstance(chat.stop, str) else chat.stop,
        frequency_penalty=chat.frequency_penalty,
        presence_penalty=chat.presence_penalty,
        format=_convert_format(chat.response_format),
        tools=tuple(map(msgspec.to_builtins, chat.tools)) if chat.tool_choice == "auto" else (),
    )


def parse_embedding(data: bytes) -> tuple[EmbeddingRequest, list[ModelRequest]]:
    """Decode the body of an embedding request, and divide its texts into requests of at most `MAX_INPUTS`."""
    body = _decode_object(data, "The request body")
    if isinstance(inputs := body.get("input"), list) and any(isinstance(item, int | list) for item in inputs):
        raise ParameterError("The input has token IDs, which differ between models. Send the texts instead.", "input")
    request = _convert(body, EmbeddingRequest)
    texts = (request.input,) if isinstance(request.input, str) else tuple(request.input)
    return request, [
        ModelRequest(input=texts[start : start + MAX_INPUTS]) for start in range(0, len(texts), MAX_INPUTS)
    ]


def _decode_object(data: bytes, subject: str, param: str | None = None) -> JsonObject:
    try:
        body: JsonObject = decode_body(data, JsonObject)
    except RequestRejectedError as error:
        if error.status != 400:
            raise
        raise ParameterError(  # The original message quotes the value.
            f"{subject} is invalid. Use a JSON object with at most {MAX_JSON_DEPTH} levels, without NUL characters, "
            "lone surrogates, non-finite numbers and integers beyond 64 bits.",
            param,
            "invalid_json",
        ) from None
    return body


def _convert(body: Mapping[str, object], model: type[T]) -> T:
    values = {name: value for name, value in body.items() if value is not None and name not in _IGNORED}
    for name, value in values.items():
        if name not in model.__struct_fields__ and value != _NEUTRAL_VALUES.get(name):
            text = f"The mesh does not support the parameter {name:.100}. Remove it."
            raise ParameterError(text, name[:100], "unsupported_parameter")
    try:
        return msgspec.convert(values, model)
    except msgspec.ValidationError as error:
        reason, _, location = str(error).partition(" - at `$.")
        param = location.removesuffix("`") if re.fullmatch(r"[\w.\[\]]+`", location) else None
        raise ParameterError(f"Invalid {param or 'request'}. {reason:.100}.", param, "invalid_value") from None


def _convert_message(message: Message, param: str) -> ChatMessage:
    content, calls = message.content, message.tool_calls or ()
    if content is None and message.role != "assistant":
        raise ParameterError(f"{param} has no content. Add a text.", f"{param}.content", "invalid_value")
    if isinstance(content, list):
        if any(part.type != "text" or part.text is None for part in content):
            text = f"{param} has a part that is not text. The mesh does not support images, audio and files. Remove it."
            raise ParameterError(text, f"{param}.content")
        content = "\n".join(part.text or "" for part in content)
    return ChatMessage(
        "system" if message.role == "developer" else message.role,
        content or "",
        tuple(
            _convert_call(call, f"{param}.tool_calls[{index}].function.arguments") for index, call in enumerate(calls)
        ),
        message.tool_call_id or "",
    )


def _convert_call(call: MessageToolCall, param: str) -> ToolCall:
    return ToolCall(call.function.name, _decode_object(call.function.arguments.encode(), param, param), call.id)


def _convert_format(requested: ResponseFormat | None) -> Literal["json"] | JsonObject | None:
    if requested is None or requested.type == "text":
        return None
    if requested.type == "json_object":
        return "json"
    if requested.json_schema is None:
        text = "response_format has the type json_schema, but no field json_schema. Add it."
        raise ParameterError(text, "response_format.json_schema", "invalid_value")
    return requested.json_schema.schema or "json"


class Completion:
    """Encodes the response to one chat request. `identifier` is unique, and `created` is a Unix time in seconds."""

    def __init__(self, request: ChatRequest, identifier: str, created: int) -> None:
        self._request, self._identifier = request, identifier
        self._header = {"id": f"chatcmpl-{identifier}", "created": created, "model": request.model}

    def build(self, answer: Answer) -> JsonObject:
        """Return the response to a request without streaming."""
        extras = self._describe_extras(answer)
        content = None if answer.tool_calls and not answer.text else answer.text or ""
        message = {"role": "assistant", "content": content, "refusal": None, **extras}
        choice = {"index": 0, "message": message, "logprobs": None, "finish_reason": answer.finish_reason or "stop"}
        return {**self._header, "object": "chat.completion", "choices": [choice], "usage": _count_tokens(answer)}

    def encode_start(self) -> bytes:
        """Return the first event of a stream."""
        return self._encode_delta({"role": "assistant", "content": ""})

    def encode_text(self, text: str) -> bytes:
        """Return the event for a part of the text."""
        return self._encode_delta({"content": text})

    def encode_end(self, answer: Answer) -> bytes:
        """Return the events that follow the text of a successful answer."""
        extras = self._describe_extras(answer, indexed=True)
        events = [self._encode_delta(extras)] if extras else []
        events.append(self._encode_delta({}, answer.finish_reason or "stop"))
        if self._request.stream_options.include_usage:
            events.append(self._encode_chunk([], _count_tokens(answer)))
        return b"".join([*events, DONE])

    def _describe_extras(self, answer: Answer, indexed: bool = False) -> JsonObject:
        calls = [
            {
                **({"index": index} if indexed else {}),
                "id": call.id or f"call_{self._identifier}_{index}",
                "type": "function",
                "function": {"name": call.name, "arguments": msgspec.json.encode(call.arguments).decode()},
            }
            for index, call in enumerate(answer.tool_calls[: None if self._request.parallel_tool_calls else 1])
        ]
        return {name: value for name, value in (("reasoning", answer.reasoning), ("tool_calls", calls)) if value}

    def _encode_delta(self, delta: JsonObject, finish_reason: str | None = None) -> bytes:
        return self._encode_chunk([{"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish_reason}])

    def _encode_chunk(self, choices: list[JsonObject], usage: JsonObject | None = None) -> bytes:
        chunk = {**self._header, "object": "chat.completion.chunk", "choices": choices}
        return encode_event({**chunk, "usage": usage} if self._request.stream_options.include_usage else chunk)


def _count_tokens(answer: Answer) -> JsonObject:
    prompt, completion = answer.prompt_tokens, answer.completion_tokens
    return {"prompt_tokens": prompt, "completion_tokens": completion, "total_tokens": prompt + completion}


def encode_event(data: object) -> bytes:
    """Return a server-sent event with `data` as JSON."""
    return b"data: " + msgspec.json.encode(data) + b"\n\n"


def encode_embeddings(request: EmbeddingRequest, answers: Sequence[Answer]) -> Iterator[bytes]:
    """Yield the JSON response in one piece for each answer. All of it could exceed a client's memory budget."""
    tokens = sum(answer.prompt_tokens for answer in answers)
    header = {"object": "list", "model": request.model, "usage": {"prompt_tokens": tokens, "total_tokens": tokens}}
    separator, start = msgspec.json.encode(header)[:-1] + b',"data":[', 0
    for number, answer in enumerate(answers, 1):
        items = [
            {"object": "embedding", "index": index, "embedding": _encode_vector(vector, request.encoding_format)}
            for index, vector in enumerate(answer.embeddings, start)
        ]
        yield separator + msgspec.json.encode(items)[1:-1] + (b"]}" if number == len(answers) else b"")
        separator, start = b",", start + len(items)


def _encode_vector(vector: Sequence[float], encoding: str) -> Sequence[float] | str:
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode() if encoding == "base64" else vector


def describe_model(name: str) -> JsonObject:
    """Return a model object. The catalog does not know when a model was created."""
    return {"id": name, "object": "model", "created": 0, "owned_by": "computemesh"}


def describe_error(error: ComputeMeshError) -> Failure:
    """Return the response that makes an OpenAI client raise the matching exception."""
    default = 401 if isinstance(error, AuthenticationError) else 400
    status = error.status if isinstance(error, RequestRejectedError) else default
    code, param = _CODES.get(status), None
    if isinstance(error, ParameterError):
        code, param = error.code, error.param
    elif status == 400 and CONTEXT_EXCEEDED in str(error):
        code = "context_length_exceeded"
    kinds = {402: "insufficient_quota", 429: "rate_limit_error"}
    kind = "server_error" if status >= 500 else kinds.get(status, "invalid_request_error")
    retry = (status == 429 or status >= 500) and not isinstance(error, LockedOutError)
    # OpenAI reports a lack of credits with the status 429.
    return Failure(429 if status == 402 else status, ErrorBody(ErrorDetails(str(error), kind, param, code)), retry)
