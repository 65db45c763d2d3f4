"""The server behind ``mesh ui``, which serves the dashboard on the loopback interface.

It proxies the driver's feed, Dask's plots and a fixed set of actions with the user's certificate. The browser gets only
a session cookie.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tornado import httpserver, netutil, web

from computemesh.dashboard.bokeh_proxy import (
    CONTENT_TYPES,
    PLOT_LIST_ROUTE,
    PLOT_PAGE_ROUTE,
    PLOT_SOCKET_ROUTE,
    PlotServer,
    PlotSocket,
    PlotTickets,
    driver_plot_server,
    list_plots,
    proxy_request,
)
from computemesh.dashboard.broadcast import DashboardSocket
from computemesh.dashboard.feed_client import FeedClient
from computemesh.driver.api.base import JsonHandler, get_session_peer
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.auth.sessions import SessionStore
from computemesh.driver.dashboard.page import page_routes
from computemesh.exceptions import ConfigurationError, RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.protocol.dashboard import (
    DETAIL_KINDS,
    JOB_ACTIONS,
    LIBRARY_ACTIONS,
    NODE_ACTIONS,
    OWNER_ACTIONS,
    STOP_CLUSTER,
    TASK_ACTIONS,
)
from computemesh.security.certificates import Peer
from computemesh.security.credentials import Identity, find_identity
from computemesh.utils.concurrency import run_in_daemon_thread

HOST = "127.0.0.1"
DEFAULT_PORT = 8792
"""The port should be stable, because an installed web app is tied to its origin."""
REQUEST_TIMEOUT = 900.0
"""Draining a node or migrating a task can take many minutes."""
SESSION_LIFETIME = 30 * 86400.0
"""In seconds. Sessions also end when this process exits."""
LOGIN_HINT = "open the address that `mesh ui` printed, or start it again"


class FeedProxy(DashboardSocket, JsonHandler):
    """WebSocket that forwards the driver's feed, the stream of live dashboard updates."""

    def initialize(self, upstream: FeedClient, sessions: SessionStore) -> None:  # type: ignore[override]
        """Store the route's arguments."""
        super().initialize(upstream)
        self._sessions = sessions

    def prepare(self) -> None:
        """Require a valid session."""
        get_session_peer(self.request, self._sessions)


class ProxyHandler(JsonHandler):
    """Base class for handlers that contact the driver with the credentials in `home`."""

    def initialize(self, home: Path | None, sessions: SessionStore) -> None:
        """Store the route's arguments."""
        self._home, self._sessions = home, sessions

    def prepare(self) -> None:
        """Require a valid session."""
        get_session_peer(self.request, self._sessions)


class ActionProxy(ProxyHandler):
    """Forwards an action or a request for details. The driver checks the user's permissions."""

    @operation()
    async def post(self, *, body: dict[str, Any]) -> object:
        """Return the driver's response."""
        client = DriverClient(find_identity(self._home), timeout=REQUEST_TIMEOUT)
        path = self.request.path.removeprefix("/ui")
        return await run_in_daemon_thread(lambda: client.post(path, body))


class PlotListProxy(ProxyHandler):
    """Lists the plots of a cluster."""

    def initialize(self, home: Path | None, sessions: SessionStore, tickets: PlotTickets[str]) -> None:  # type: ignore[override]
        """Store the route's arguments."""
        super().initialize(home, sessions)
        self._tickets = tickets

    @operation()
    async def get(self, *, cluster: str = "") -> dict[str, Any]:
        """Return the plot names and a ticket."""
        return await list_plots(find_identity(self._home), cluster, self._tickets)


class TicketHandler(JsonHandler):
    """Base class for the requests of a sandboxed plot, which has a ticket instead of a session."""

    def initialize(self, home: Path | None, tickets: PlotTickets[str]) -> None:
        """Store the route's arguments."""
        self._home, self._tickets = home, tickets

    def prepare(self) -> None:
        """Require a valid ticket."""
        cluster = self._tickets.resolve(self.path_args[0])
        self.server = driver_plot_server(find_identity(self._home), cluster)


class PlotPageProxy(TicketHandler):
    """Forwards requests for pages of the Dask dashboard."""

    @operation(produces=(*CONTENT_TYPES.values(), BINARY))
    async def get(self, _ticket: str, path: str) -> None:
        """Return the driver's response."""
        await proxy_request(self, self.server, path)


class PlotSocketProxy(PlotSocket, TicketHandler):
    """WebSocket that forwards updates of a Dask plot."""

    async def plots(self) -> PlotServer:
        """Return the driver's plot server."""
        return self.server


class ForbiddenHandler(JsonHandler):
    """Handles unknown paths and host names. Rejecting other host names prevents DNS rebinding."""

    def prepare(self) -> None:
        """Reject the request."""
        raise RequestRejectedError(f"Unknown path or host name. To sign in, {LOGIN_HINT}.", 403)


def create_application(home: Path | None, upstream: FeedClient, sessions: SessionStore) -> web.Application:
    """Create the Tornado application."""
    app = web.Application(default_handler_class=ForbiddenHandler, log_function=lambda _: None)
    plots = {"home": home, "tickets": PlotTickets[str]()}
    action_route = (
        rf"/ui/v1/(?:nodes/[^/]+/(?:{'|'.join((*NODE_ACTIONS, *OWNER_ACTIONS))})|{'|'.join(TASK_ACTIONS)}"
        rf"|{STOP_CLUSTER}|{'|'.join(LIBRARY_ACTIONS + JOB_ACTIONS)}|details/(?:{'|'.join(DETAIL_KINDS)}))"
    )
    app.add_handlers(
        r"(?:127\.0\.0\.1|localhost)",
        [
            (r"/ui/feed", FeedProxy, {"upstream": upstream, "sessions": sessions}),
            (action_route, ActionProxy, {"home": home, "sessions": sessions}),
            (rf"/ui/{PLOT_LIST_ROUTE}", PlotListProxy, {**plots, "sessions": sessions}),
            (rf"/ui/{PLOT_PAGE_ROUTE}", PlotPageProxy, plots),
            (rf"/ui/{PLOT_SOCKET_ROUTE}", PlotSocketProxy, plots),
            *page_routes(sessions),
        ],
    )
    return app


async def serve_page(home: Path | None, port: int | None, on_ready: Callable[[Identity, str], None]) -> None:
    """Serve the dashboard until cancelled. `on_ready` receives the user's identity and a single-use login URL.

    If `port` is None, use the default port or else a free one.

    Raises
    ------
    NotConnectedError
        If `home` contains no credentials.
    ConfigurationError
        If the given port cannot be used.
    """
    identity = find_identity(home)
    try:
        sockets = netutil.bind_sockets(port or DEFAULT_PORT, HOST)
    except OSError as error:
        if port is not None:
            raise ConfigurationError(
                f"Port {port} cannot be used ({error.strerror}). Choose another with --port."
            ) from None
        sockets = netutil.bind_sockets(0, HOST)
    sessions = SessionStore(lambda peer: peer, LOGIN_HINT, SESSION_LIFETIME)
    upstream = FeedClient(lambda: find_identity(home))
    server = httpserver.HTTPServer(create_application(home, upstream, sessions))
    server.add_sockets(sockets)
    secret = sessions.create_login_secret(Peer(identity.role, identity.name, serial=0))  # the serial is not checked
    on_ready(identity, f"http://{HOST}:{sockets[0].getsockname()[1]}/ui/#{secret}")
    try:
        await asyncio.Event().wait()
    finally:
        server.stop()
        upstream.close()
