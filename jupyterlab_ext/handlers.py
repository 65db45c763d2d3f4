"""Jupyter server handlers that forward dashboard requests to the driver with the user's certificate.

Jupyter's authentication, authorization and XSRF checks apply first. The driver then authorizes and journals each
action. Polling does not count as activity, so an open dashboard does not prevent the culling of an idle server.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from jupyter_core.utils import ensure_async
from jupyter_server.auth.decorator import allow_unauthenticated, authorized, ws_authenticated
from jupyter_server.base.handlers import APIHandler, JupyterHandler
from jupyter_server.base.websocket import WebSocketMixin
from tornado import web

from computemesh.dashboard.bokeh_proxy import (
    PlotServer,
    PlotSocket,
    PlotTickets,
    driver_plot_server,
    list_plots,
    proxy_request,
)
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.protocol.dashboard import (
    DETAIL_KINDS,
    JOB_ACTIONS,
    LIBRARY_ACTIONS,
    NODE_ACTIONS,
    OWNER_ACTIONS,
    STOP_CLUSTER,
    TASK_ACTIONS,
    allowed_actions,
)
from computemesh.security.credentials import find_identity
from computemesh.utils.concurrency import run_in_daemon_thread

RESOURCE = "computemesh"
"""The resource name passed to Jupyter's authorizer."""
ACTION_TIMEOUT = 900.0
"""Seconds to wait for an action. A migration transfers all of a task's memory."""
DRAIN_TIMEOUT = 600.0
"""Seconds after which a drain is abandoned. The node stays cordoned."""


def to_driver_request(request: Mapping[str, Any]) -> tuple[str, dict[str, object]]:
    """Translate a dashboard request into a path and body for the driver's REST API.

    The request has either ``action`` with a ``node``, task ``key``, ``cluster`` or ``job``, or ``details`` with a
    ``name``. Anything else is rejected with status 400, so the browser cannot reach other driver routes.
    """
    action, node, key, cluster, details, name = values = [
        request.get(field, "") for field in ("action", "node", "key", "cluster", "details", "name")
    ]
    if not all(isinstance(value, str) for value in values):
        raise RequestRejectedError("The fields action, node, key, cluster, details and name must be strings.", 400)
    if details in DETAIL_KINDS and name:
        selection = {field: request[field] for field in ("index", "state") if field in request}
        return f"/v1/details/{details}", {"name": name, "cluster": cluster, **selection}
    if action in JOB_ACTIONS:
        return f"/v1/{action}", {"job": request.get("job")}
    if action in TASK_ACTIONS and key:
        return f"/v1/{action}", {"key": key, "cluster": cluster, **({"node": node} if action == "migrate" else {})}
    if action == STOP_CLUSTER and cluster:
        return f"/v1/{action}", {"cluster": cluster}
    if action in LIBRARY_ACTIONS:
        return f"/v1/{action}", {field: request.get(field, []) for field in ("packages", "pools", "nodes")}
    if action in (*NODE_ACTIONS, *OWNER_ACTIONS) and node:
        bodies: dict[str, dict[str, object]] = {
            "drain": {"timeout": DRAIN_TIMEOUT},
            "label": {field: request.get(field) for field in ("site", "pools")},
        }
        return f"/v1/nodes/{quote(node, safe='')}/{action}", bodies.get(action, {})
    raise RequestRejectedError(f"Action {action!r} is not supported, or its node, task key or cluster is missing.", 400)


def send_error(handler: web.RequestHandler, error: ComputeMeshError) -> None:
    """Respond with the driver's error and status, or with 502 if the driver did not respond."""
    handler.set_status(error.status if isinstance(error, RequestRejectedError) else 502)
    handler.finish({"error": str(error)})


class ActionsProxyHandler(APIHandler):
    """Forwards actions and detail queries."""

    auth_resource = RESOURCE
    _track_activity = False

    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Return the user's name in the mesh and their permitted actions."""
        try:
            identity = find_identity()
        except ComputeMeshError as error:
            self.finish({"name": "", "actions": [], "error": str(error)})
            return
        self.finish({"name": identity.name, "actions": allowed_actions(identity.role)})

    @web.authenticated
    @authorized
    async def post(self) -> None:
        """Forward the request and return the driver's response."""
        try:
            request = self.get_json_body() or {}
            path, body = to_driver_request(request)
            self._track_activity = "action" in request  # A click counts as activity, but polling for details does not.
            client = DriverClient(find_identity(), timeout=ACTION_TIMEOUT)
            self.finish(await run_in_daemon_thread(lambda: client.post(path, body)))
        except ComputeMeshError as error:
            send_error(self, error)


class AuthorizedWebSocket(WebSocketMixin, JupyterHandler):
    """Base class for WebSockets that require a Jupyter login with read permission."""

    auth_resource = RESOURCE
    _track_activity = False

    @ws_authenticated
    async def get(self, *args: str, **kwargs: str) -> None:
        """Check read permission and open the WebSocket. Jupyter's `authorized` decorator does not support this."""
        if not await ensure_async(self.authorizer.is_authorized(self, self.current_user, "read", RESOURCE)):
            raise web.HTTPError(403)
        await ensure_async(super().get(*args, **kwargs))


class SummaryProxyHandler(APIHandler):
    """Provides the counts for the status bar."""

    auth_resource = RESOURCE
    _track_activity = False

    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Return the numbers of available nodes and of the user's running tasks, or an error message."""
        try:
            client = DriverClient(find_identity(), rediscover=False)
            self.finish(await run_in_daemon_thread(lambda: client.get("/v1/summary")))
        except ComputeMeshError as error:
            self.finish({"error": str(error)})


class PlotListHandler(APIHandler):
    """Lists the Dask plots of a cluster."""

    auth_resource = RESOURCE
    _track_activity = False

    def initialize(self, tickets: PlotTickets[str]) -> None:
        """Store the route's arguments."""
        self._tickets = tickets

    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Return the plot names and a ticket."""
        try:
            cluster = self.get_query_argument("cluster", "")
            self.finish(await list_plots(find_identity(), cluster, self._tickets))
        except ComputeMeshError as error:
            send_error(self, error)


class TicketHandler(web.RequestHandler):
    """Base class for the requests of a sandboxed plot, which has a ticket instead of Jupyter's login cookie.

    This is not a `JupyterHandler`, which adds Jupyter's own content security policy and checks the origin.
    """

    def initialize(self, tickets: PlotTickets[str]) -> None:
        """Store the route's arguments."""
        self._tickets = tickets

    def prepare(self) -> None:
        """Require a valid ticket."""
        try:
            cluster = self._tickets.resolve(self.path_args[0])
            self.server = driver_plot_server(find_identity(), cluster)
        except ComputeMeshError as error:
            send_error(self, error)


class JupyterPlotHandler(TicketHandler):
    """Proxies Dask plots and their static files."""

    @allow_unauthenticated
    async def get(self, _ticket: str, path: str) -> None:
        """Return the driver's response for `path`."""
        try:
            await proxy_request(self, self.server, path)
        except ComputeMeshError as error:
            send_error(self, error)


class JupyterPlotSocket(PlotSocket, TicketHandler):
    """Proxies the Bokeh WebSocket of one plot."""

    @allow_unauthenticated
    async def get(self, *args: str, **kwargs: str) -> None:
        """Open the WebSocket."""
        await super().get(*args, **kwargs)

    async def plots(self) -> PlotServer:
        """Return the driver's plot endpoint."""
        return self.server
