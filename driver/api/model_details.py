"""The dashboard's endpoint for the nodes of a language model."""

from __future__ import annotations

from msgspec import Struct

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.dashboard.models import ModelNodeRow, ModelOverview


class ModelNodesRequest(Struct):
    """A model's name."""

    name: NonEmpty


class ModelNodesHandler(ApiHandler):
    """``/v1/details/model``."""

    overview: ModelOverview

    @operation()
    async def post(self, *, body: ModelNodesRequest) -> dict[str, list[ModelNodeRow]]:
        """Return the state and speed of a model on each node that has it or should install it."""
        return {"nodes": await self.overview.list_nodes(body.name)}
