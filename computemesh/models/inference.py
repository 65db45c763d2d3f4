"""Requests to language models, and their answers. Each request is one task of a batch job."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from computemesh.exceptions import InvalidJobError

DEFAULT_CONTEXT = 4096
"""Tokens of the prompt and the answer together."""
MAX_INPUTS = 16
"""Texts in one embedding request. Sixteen vectors of 4,096 dimensions fit into the result of a task."""
REQUEST_KIND = "request"
"""The `JobInfo.kind` of a job for which a client is waiting."""
CONTEXT_EXCEEDED = "The prompt exceeds the context length"
"""The start of the error for a prompt that is too long."""
_NAME = re.compile(r"[a-z0-9][a-z0-9._:/-]{0,199}")

TokenCount = Annotated[int, Meta(ge=0, le=10**9)]
Penalty = Annotated[float, Meta(ge=-2, le=2)]


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """The model of a job. The driver sets these at submission, so that all tasks use the same weights."""

    digest: str
    context: int = DEFAULT_CONTEXT
    managed: bool = True
    """Whether the driver stores the model. Otherwise only the owners' servers have it."""
    interactive: bool = False
    """Whether a client is waiting. The job runs before the user's other jobs, and is deleted when it ends."""
    stream: bool = False
    """Whether nodes send the text while it is generated."""


class ToolCall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A model's request to call a function."""

    name: str
    arguments: dict[str, object]
    id: str = ""


class ChatMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One message of a conversation."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str
    tool_calls: tuple[ToolCall, ...] = ()
    tool_call_id: str = ""
    """The call whose result a ``tool`` message holds."""


class ModelRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """The payload of a model task. It has one of `prompt`, `messages` and `input`. None selects the model's default."""

    prompt: str = ""
    messages: tuple[ChatMessage, ...] = ()
    input: str | tuple[str, ...] = ()
    """The texts to embed."""
    system: str = ""
    max_tokens: Annotated[int, Meta(ge=1, le=10**9)] | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    seed: Annotated[int, Meta(ge=0, lt=2**31)] | None = None
    stop: Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=200)], ...], Meta(max_length=16)] = ()
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    format: Literal["json"] | dict[str, object] | None = None
    """``json``, or a JSON Schema that the answer must match."""
    tools: tuple[dict[str, object], ...] = ()
    """Function definitions in the format of the OpenAI API."""
    id: object = None
    """Identifies the payload to its user. Nodes ignore it."""
    cost: float | None = None
    """See `computemesh.models.batch.TaskSpec`."""

    @property
    def texts(self) -> tuple[str, ...]:
        """The texts to embed. Empty unless this is an embedding request."""
        return (self.input,) if isinstance(self.input, str) else self.input

    @property
    def conversation(self) -> tuple[ChatMessage, ...]:
        """The messages that the model answers, including `system` and `prompt`."""
        system = (ChatMessage("system", self.system),) if self.system else ()
        return *system, *(self.messages or (ChatMessage("user", self.prompt),))


class Answer(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The result of a model task."""

    text: str | None = None
    """None for an embedding request."""
    finish_reason: Literal["stop", "length", "tool_calls"] | None = None
    """``length`` means that `max_tokens` or the context length has ended the answer."""
    reasoning: str = ""
    tool_calls: tuple[ToolCall, ...] = ()
    embeddings: tuple[tuple[float, ...], ...] = ()
    prompt_tokens: TokenCount
    completion_tokens: TokenCount
    generation_seconds: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """The time for `completion_tokens`, without loading the model and reading the prompt."""


@dataclass(frozen=True, slots=True)
class ModelUsage:
    """The totals of the finished requests to a model. `user` or `node` is empty in a total over all of them."""

    model: str
    user: str = ""
    node: str = ""
    succeeded: int = 0
    failed: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0
    generation_seconds: float = 0.0


class GenerateRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/generate``. `pool` restricts the nodes that receive the prompt."""

    model: str
    request: ModelRequest
    pool: str = ""


class GenerateEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of the response to ``POST /v1/generate``. The last line has `answer` or `error`."""

    text: str = ""
    answer: Answer | None = None
    error: str = ""


def normalize_name(name: str) -> str:
    """Return the canonical form of a model's name. As in Ollama, case and the tag ``latest`` are insignificant.

    Raises
    ------
    InvalidJobError
        If the name is invalid.

    Examples
    --------
    >>> normalize_name("Llama3.2:latest"), normalize_name("llama3.2:1b")
    ('llama3.2', 'llama3.2:1b')
    """
    if not name.isascii() or not _NAME.fullmatch(normalized := name.lower().removesuffix(":latest")):
        raise InvalidJobError(f"Invalid model name {name!r:.100}. Use a name such as llama3.2 or qwen3:8b.")
    return normalized


def parse_request(payload: bytes | str, subject: str = "The request") -> ModelRequest:
    """Decode and validate a payload. `subject` names it in the `InvalidJobError`, which never quotes a prompt.

    Examples
    --------
    >>> parse_request('{"prompt": "Hello", "max_tokens": 8}').max_tokens
    8
    """
    try:
        request = msgspec.json.decode(payload, type=ModelRequest)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidJobError(f'{subject} is invalid: {error!s:.200}. Use the form {{"prompt": "Hello"}}.') from None
    if sum(map(bool, (request.prompt, request.messages, request.texts))) != 1:
        raise InvalidJobError(f"{subject} needs exactly one of prompt, messages and input, and it must not be empty.")
    if not request.texts:
        return request
    if len(request.texts) > MAX_INPUTS or not all(request.texts):
        raise InvalidJobError(f"{subject} has an invalid input. Use 1 to {MAX_INPUTS} texts, none of them empty.")
    if request != ModelRequest(input=request.input, id=request.id, cost=request.cost):
        raise InvalidJobError(f"{subject} has an input to embed and options for generating text. Remove the options.")
    return request
