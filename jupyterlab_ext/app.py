"""The Jupyter server's side of the panel, under Jupyter's own base URL: WebSockets and GETs to watch, a POST to act."""

from __future__ import annotations

from jupyter_server.extension.application import ExtensionApp

from computemesh.dashboard.bokeh_proxy import PLOT_PAGE_ROUTE, PLOT_SOCKET_ROUTE
from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.dashboard.feed_client import FeedClient
from computemesh.jupyterlab_ext.handlers import ActHandler, ForReaders, GlanceHandler, PlotHandler, PlotSocketHandler
from computemesh.security.credentials import find_identity, home_directory


class FeedHandler(ForReaders, DashboardSocket):
    """One panel in one browser."""


class MeshExtension(ExtensionApp):
    """Loaded by the Jupyter server; does nothing until a panel opens."""

    name = "computemesh"

    def initialize_settings(self) -> None:
        """Make the shared connection, closed; called by the Jupyter server."""
        self._upstream = FeedClient(lambda: find_identity(home_directory(None)))

    def initialize_handlers(self) -> None:
        """Add the routes; called by the Jupyter server."""
        self.handlers.append((r"/computemesh/feed", FeedHandler, {"upstream": self._upstream}))
        self.handlers.append((r"/computemesh/actions", ActHandler))
        self.handlers.append((r"/computemesh/summary", GlanceHandler))
        self.handlers.append((rf"/computemesh/{PLOT_PAGE_ROUTE}", PlotHandler))
        self.handlers.append((rf"/computemesh/{PLOT_SOCKET_ROUTE}", PlotSocketHandler))

    async def stop_extension(self) -> None:
        """Close the connection; called by the Jupyter server when it stops."""
        self._upstream.close()
