"""The catalog of language models, and the models that each node has."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from computemesh.models.batch import JobFile
from computemesh.models.inference import DEFAULT_CONTEXT

MAX_MODELS = 200
MAX_MESSAGE_LENGTH = 500
MAX_PARALLEL = 256
ENGINE_OVERHEAD = 100 * 10**6
"""Bytes that Ollama needs in addition to a model's weights and its attention cache."""
UNREPORTED_PROBLEM = "has not reported its models"

Size = Annotated[int, Meta(ge=0, lt=2**50)]
Label = Annotated[str, Meta(max_length=200)]
ShortText = Annotated[str, Meta(max_length=MAX_MESSAGE_LENGTH)]
Context = Annotated[int, Meta(ge=64, le=10**7)]


@dataclass(frozen=True, slots=True)
class Target:
    """One node, one pool, or the whole mesh if both are empty."""

    pool: Label = ""
    node: Label = ""

    def __str__(self) -> str:
        return f"node {self.node}" if self.node else f"pool {self.pool}" if self.pool else "all nodes"


@dataclass(frozen=True, slots=True)
class Rule:
    """Includes or excludes the nodes of a target. The last rule that matches a node applies."""

    target: Target
    include: bool


class ModelSource(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The files and settings from which Ollama creates a model."""

    files: tuple[JobFile, ...]
    """GGUF files, or the files of a Safetensors directory."""
    adapters: tuple[JobFile, ...] = ()
    settings: dict[str, object] = {}
    """Further fields of Ollama's ``/api/create`` request, such as ``template`` and ``parameters``."""

    @property
    def size(self) -> int:
        """The bytes of all files."""
        return sum(file.size for file in (*self.files, *self.adapters))


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """A model that an administrator has added or allowed. Without a `source`, only owners' servers can have it."""

    name: str
    source: ModelSource | None = None
    digest: str = ""
    """The digest of the registry's manifest, or of an imported `source`."""
    origin: str = ""
    """The registry reference. Empty for an imported model."""
    context: int = DEFAULT_CONTEXT
    installed: tuple[Rule, ...] = ()
    allowed: tuple[Rule, ...] = ()
    revision: int = 0
    """Increases with each request to install the model, so that nodes retry a failed installation."""


@dataclass(frozen=True, slots=True)
class ModelDetails:
    """The properties of a model, as Ollama reports them. Sizes are in bytes, and 0 means unknown."""

    architecture: Label = ""
    quantization: Label = ""
    parameters: Size = 0
    capabilities: Annotated[tuple[Label, ...], Meta(max_length=20)] = ()
    max_context: Size = 0
    size: Size = 0
    layers: Annotated[int, Meta(ge=0, le=10_000)] = 0
    layer_size: Size = 0
    """The weights of the largest layer."""
    input_size: Size = 0
    output_size: Size = 0
    """The weights before the first layer and after the last one. A model can use one matrix for both."""
    cache_size: Size = 0
    """The attention cache of one layer for one token."""
    width: Size = 0
    vocabulary: Size = 0
    """The embedding length and the number of tokens."""

    def limit_context(self, context: int) -> int:
        """Return `context`, or the context length that the model was trained for if that is lower."""
        return min(context, self.max_context or context)

    def estimate_memory(self, context: int, parallel: int = 1) -> int:
        """Return the bytes that the loaded model needs for `parallel` requests of `context` tokens.

        Examples
        --------
        >>> ModelDetails(size=10**9, layers=10, cache_size=1000).estimate_memory(4096) // 10**6
        1140
        """
        return self.size + self.layers * self.cache_size * self.limit_context(context) * parallel


class ModelState(StrEnum):
    """A node's progress toward having a model."""

    READY = "ready"
    INSTALLING = "installing"
    WAITING = "waiting"  # The node is offline, is not being shared, or installs another model first.
    FAILED = "failed"
    UNAVAILABLE = "unavailable"  # The node cannot install the model, for example because it has no Ollama.


@dataclass(frozen=True, slots=True)
class NodeModel:
    """A model on one node."""

    name: Label
    digest: Label
    state: ModelState = ModelState.READY
    received: Size = 0
    """The bytes that were downloaded so far."""
    message: ShortText = ""
    revision: Size = 0
    """The `CatalogEntry.revision` to which `state` refers."""
    loaded: bool = False
    details: ModelDetails | None = None


class EngineKind(StrEnum):
    """Who runs a node's Ollama."""

    NONE = "none"
    MANAGED = "managed"  # The agent runs it in a sandbox, and installs the catalog's models.
    EXTERNAL = "external"  # The owner runs it, and chooses its models.


@dataclass(frozen=True, slots=True)
class ModelSupport:
    """A node's engine and its models."""

    engine: EngineKind = EngineKind.NONE
    problem: ShortText = ""
    """Why the node cannot answer requests, as a phrase that follows its name."""
    parallel: Annotated[int, Meta(ge=1, le=MAX_PARALLEL)] = 1
    """The number of requests that the node runs at once."""
    allowed: frozenset[Label] | None = None
    """The owner's allowlist. None allows all models. It is a set because a node chooses its size."""
    models: Annotated[tuple[NodeModel, ...], Meta(max_length=MAX_MODELS)] = ()
    peer_port: Annotated[int, Meta(ge=0, lt=2**16)] = 0
    """The port for the other members of a plan. 0 if the node cannot run llama.cpp."""
    serving: Annotated[tuple[Label, ...], Meta(max_length=MAX_MODELS)] = ()
    """The IDs of the plans for which the node takes requests as the head."""

    def find(self, name: str) -> NodeModel | None:
        """Return the model with this name, in any state."""
        return next((model for model in self.models if model.name == name), None)


@dataclass(frozen=True, slots=True)
class ModelPlacement:
    """The state of a model on one node, as the driver reports it."""

    node: str
    state: ModelState
    digest: str = ""
    received: int = 0
    loaded: bool = False
    message: str = ""
    """Why the node takes no requests for the model now, as a phrase that follows its name. Empty if it does."""


@dataclass(frozen=True, slots=True)
class Download:
    """The driver's progress in pulling a model from a registry. Sizes are in bytes."""

    received: int
    size: int
    error: str = ""


@dataclass(frozen=True, slots=True)
class ModelSummary:
    """One entry of ``GET /v1/catalog``."""

    name: str
    digest: str
    origin: str
    size: int
    context: int
    installed: tuple[Rule, ...]
    allowed: tuple[Rule, ...]
    details: ModelDetails | None
    nodes: tuple[ModelPlacement, ...]
    """The nodes that have the model or should install it."""
    download: Download | None = None
    """None unless a pull is in progress or has failed."""


class ChangeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The body of ``POST /v1/catalog/remove``, and the base of the other changes."""

    name: str
    target: Target = Target()


class AllowRequest(ChangeRequest, frozen=True, kw_only=True):
    """The body of ``POST /v1/catalog/allow``."""

    allow: bool | None = True
    """None leaves the allowlist unchanged."""
    context: Context | None = None
    """The new context length in tokens, which applies to all nodes."""


class PullRequest(ChangeRequest, frozen=True, kw_only=True):
    """The body of ``POST /v1/catalog/pull``. The registry is contacted only for a new name, or with `replace`."""

    context: Context | None = None
    replace: bool = False
    insecure: bool = False
    """Whether the registry uses HTTP instead of HTTPS."""


class ImportRequest(ChangeRequest, frozen=True, kw_only=True):
    """The body of ``POST /v1/catalog/import``. `replace` allows other files under an existing name."""

    source: ModelSource
    context: Context | None = None
    replace: bool = False


@dataclass(frozen=True, slots=True)
class ImportResponse:
    """The digests to upload before the request is repeated. The model was added if there are none."""

    missing: tuple[str, ...] = ()
