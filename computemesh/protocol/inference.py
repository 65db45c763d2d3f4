"""Messages about language models, between an agent and the driver. Requests are batch tasks."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from computemesh.models.catalog import CatalogEntry, ModelSupport, Size
from computemesh.protocol.base import Message

PROBE_TIMEOUT = 3.0
"""Seconds in which an agent measures its round trips."""


class ModelReport(Message, frozen=True, kw_only=True, tag="model-report"):
    """The node's engine and models. Sent after `Welcome` and after each change."""

    support: ModelSupport


class SetModels(Message, frozen=True, kw_only=True, tag="set-models"):
    """Set the models that the agent installs. It removes the others. Sent only after a `ModelReport`."""

    models: tuple[CatalogEntry, ...]


class ProbePeers(Message, frozen=True, kw_only=True, tag="probe-peers"):
    """Ask for the measurements for a plan of `model`. Sent only to an agent that has reported a peer port."""

    id: str
    model: str
    peers: dict[str, str]
    """The ``host:port`` of each node. An empty host means the driver's machine."""


class ProbeReport(Message, frozen=True, kw_only=True, tag="probe-report"):
    """The response to `ProbePeers`."""

    id: str
    available: bool
    free_memory: Size
    """Bytes, including those of idle processes and of the model's previous member."""
    round_trips: dict[str, Annotated[float, Meta(ge=0, le=PROBE_TIMEOUT)]]
    """Seconds to each peer that has responded."""
