"""Messages about language models, between an agent and the driver. Requests are batch tasks."""

from __future__ import annotations

from computemesh.models.catalog import CatalogEntry, ModelSupport
from computemesh.protocol.base import Message


class ModelReport(Message, frozen=True, kw_only=True, tag="model-report"):
    """The node's engine and models. Sent after `Welcome` and after each change."""

    support: ModelSupport


class SetModels(Message, frozen=True, kw_only=True, tag="set-models"):
    """Set the models that the agent installs. It removes the others. Sent only after a `ModelReport`."""

    models: tuple[CatalogEntry, ...]
