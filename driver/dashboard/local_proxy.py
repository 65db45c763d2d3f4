"""`mesh ui`: the page on this machine's loopback alone, for whoever started it and with their identity.

Certificate and key stay in this process, which passes on the driver's feed, Dask's plots and a fixed list of orders.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from tornado import httpserver, netutil, web

from computemesh.dashboard.bokeh_proxy import (
    PLOT_PAGE_ROUTE,
    PLOT_SOCKET_ROUTE,
    PlotServer,
    PlotSocket,
    driver_plot_server,
    proxy_request,
)
from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.dashboard.feed_client import FeedClient
from computemesh.driver.api.base import JsonHandler, get_session_peer
from computemesh.driver.auth.sessions import SessionStore
from computemesh.driver.dashboard.page import page_routes
from computemesh.exceptions import ConfigurationError, RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.protocol.dashboard import DETAIL_KINDS, NODE_ACTIONS, OWNER_ACTIONS, TASK_ACTIONS
from computemesh.security.certificates import Peer
from computemesh.security.credentials import Identity, find_identity
from computemesh.utils.concurrency import run_in_daemon_thread

HOST = "127.0.0.1"
PORT = 8792
"""The usual one: the installed app looks for its page where it was."""
PATIENCE_SECONDS = 900.0
"""A drain waits for tasks, and a move reads and writes all of a task's memory."""
LASTS = 30 * 86400.0
"""Of a session, in seconds: it ends with this process."""
HOW = "open the address that `mesh ui` printed, or start it again"


class RelayedFeed(DashboardSocket, JsonHandler):
    """Tells a browser of the mesh."""

    def initialize(self, upstream: FeedClient, signed_in: SessionStore) -> None:  # type: ignore[override]
        """Keep both; called by tornado."""
        super().initialize(upstream)
        self._signed_in = signed_in

    def prepare(self) -> None:
        """Let only the person who started this pass."""
        get_session_peer(self.request, self._signed_in)


class RelayedOrder(JsonHandler):
    """Passes one order or question on to the driver, which decides whether they may."""

    def initialize(self, home: Path, signed_in: SessionStore) -> None:
        """Keep both; called by tornado."""
        self._home, self._signed_in = home, signed_in

    async def post(self) -> None:
        """Answer what the driver answers."""
        get_session_peer(self.request, self._signed_in)
        client = DriverClient(find_identity(self._home), timeout=PATIENCE_SECONDS)
        path, body = self.request.path.removeprefix("/ui"), self.json_body()
        self.write_json(await run_in_daemon_thread(lambda: client.post(path, body)))


class RelayedPlotPage(JsonHandler):
    """Passes on Dask's plots, as the driver gives them."""

    def initialize(self, home: Path, signed_in: SessionStore) -> None:
        """Keep both; called by tornado."""
        self._home, self._signed_in = home, signed_in

    async def get(self, path: str) -> None:
        """Answer what the driver answers."""
        get_session_peer(self.request, self._signed_in)
        await proxy_request(self, driver_plot_server(find_identity(self._home)), path)


class RelayedPlot(PlotSocket, JsonHandler):
    """Passes on what changes in a plot."""

    def initialize(self, home: Path, signed_in: SessionStore) -> None:
        """Keep both; called by tornado."""
        self._home, self._signed_in = home, signed_in

    def prepare(self) -> None:
        """Let only the person who started this pass."""
        get_session_peer(self.request, self._signed_in)

    async def plots(self) -> PlotServer:
        """Return the driver's."""
        return driver_plot_server(find_identity(self._home))


class Elsewhere(JsonHandler):
    """All other paths, and all other names of this machine: one that a stranger's domain has been given, say."""

    def prepare(self) -> None:
        """Say so."""
        raise RequestRejectedError(f"Nothing is served here: {HOW}", 403)


def application(home: Path, upstream: FeedClient, signed_in: SessionStore) -> web.Application:
    """Return what answers browsers."""
    served = web.Application(default_handler_class=Elsewhere, log_function=lambda _: None)
    order = (
        rf"/ui/v1/(?:nodes/[^/]+/(?:{'|'.join((*NODE_ACTIONS, *OWNER_ACTIONS))})|{'|'.join(TASK_ACTIONS)}"
        rf"|details/(?:{'|'.join(DETAIL_KINDS)}))"
    )
    served.add_handlers(
        r"(?:127\.0\.0\.1|localhost)",
        [
            (r"/ui/feed", RelayedFeed, {"upstream": upstream, "signed_in": signed_in}),
            (order, RelayedOrder, {"home": home, "signed_in": signed_in}),
            (rf"/ui/{PLOT_PAGE_ROUTE}", RelayedPlotPage, {"home": home, "signed_in": signed_in}),
            (rf"/ui/{PLOT_SOCKET_ROUTE}", RelayedPlot, {"home": home, "signed_in": signed_in}),
            *page_routes(signed_in),
        ],
    )
    return served


async def serve_page(home: Path, port: int | None, ready: Callable[[Identity, str], None]) -> None:
    """Serve the page until cancelled; `ready` is told as whom, and the address that signs a browser in once.

    Raises:
        NotConnectedError: nobody has logged in here.
        ConfigurationError: `port` is in use; without one, the usual or else a free one is taken.
    """
    identity = find_identity(home)
    try:
        sockets = netutil.bind_sockets(port or PORT, HOST)
    except OSError as error:
        if port is not None:
            raise ConfigurationError(
                f"Port {port} cannot be used ({error.strerror}): give another with --port"
            ) from None
        sockets = netutil.bind_sockets(0, HOST)
    signed_in = SessionStore(lambda peer: peer, HOW, LASTS)
    upstream = FeedClient(lambda: find_identity(home))
    server = httpserver.HTTPServer(application(home, upstream, signed_in))
    server.add_sockets(sockets)
    secret = signed_in.create_login_secret(Peer(identity.role, identity.name, 0))
    ready(identity, f"http://{HOST}:{sockets[0].getsockname()[1]}/ui/#{secret}")
    try:
        await asyncio.Event().wait()
    finally:
        server.stop()
        upstream.close()
