"""The endpoint of the dashboard feed."""

from __future__ import annotations

from typing import Any

from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.websockets import UserSocket
from computemesh.driver.dashboard.feed import Feed, ScopedFeed
from computemesh.driver.dashboard.queries import get_scope
from computemesh.exceptions import ComputeMeshError


class FeedSocket(DashboardSocket, UserSocket):
    """``/v1/feed``: sends a snapshot of the mesh, then its changes."""

    feed: Feed
    _subscriber = None

    def initialize(self, **services: Any) -> None:  # type: ignore[override]
        """Store the services."""
        ApiHandler.initialize(self, **services)

    def prepare(self) -> None:
        """Authenticate the caller, and limit the topics to the clusters that the caller may inspect."""
        super().prepare()
        DashboardSocket.initialize(self, ScopedFeed(self.feed, get_scope(self.peer)))

    def on_invalid_message(self, error: ComputeMeshError) -> None:
        """Close the connection."""
        self.reject(str(error))
