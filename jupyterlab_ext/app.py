"""The Jupyter server extension that connects the dashboard to the driver."""

from __future__ import annotations

from jupyter_server.extension.application import ExtensionApp

from computemesh.dashboard.bokeh_proxy import PLOT_LIST_ROUTE, PLOT_PAGE_ROUTE, PLOT_SOCKET_ROUTE, PlotTickets
from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.dashboard.feed_client import FeedClient
from computemesh.jupyterlab_ext.handlers import (
    ActionsProxyHandler,
    AuthorizedWebSocket,
    JupyterPlotHandler,
    JupyterPlotSocket,
    PlotListHandler,
    SummaryProxyHandler,
)
from computemesh.security.credentials import find_identity


class JupyterFeedSocket(AuthorizedWebSocket, DashboardSocket):
    """Streams the dashboard feed to one browser panel."""


class MeshExtension(ExtensionApp):
    """Serves ``/computemesh/``. It connects to the driver's feed only while a panel is open."""

    name = "computemesh"

    def initialize_settings(self) -> None:
        """Create the feed client that all panels share."""
        self._feed_client = FeedClient(find_identity)

    def initialize_handlers(self) -> None:
        """Register the routes."""
        self.handlers.append((r"/computemesh/feed", JupyterFeedSocket, {"upstream": self._feed_client}))
        self.handlers.append((r"/computemesh/actions", ActionsProxyHandler))
        self.handlers.append((r"/computemesh/summary", SummaryProxyHandler))
        plots = {"tickets": PlotTickets[str]()}
        self.handlers.append((rf"/computemesh/{PLOT_LIST_ROUTE}", PlotListHandler, plots))
        self.handlers.append((rf"/computemesh/{PLOT_PAGE_ROUTE}", JupyterPlotHandler, plots))
        self.handlers.append((rf"/computemesh/{PLOT_SOCKET_ROUTE}", JupyterPlotSocket, plots))

    async def stop_extension(self) -> None:
        """Close the connection to the driver."""
        self._feed_client.close()
