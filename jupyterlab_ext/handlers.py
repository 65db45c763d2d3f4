"""What a person orders in the panel: a fixed list of verbs, each one request to the driver with this user's identity.

The driver decides who may, and writes it into its journal. Jupyter's login, authorisation and XSRF check come first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from jupyter_core.utils import ensure_async
from jupyter_server.auth.decorator import authorized, ws_authenticated
from jupyter_server.base.handlers import APIHandler, JupyterHandler
from jupyter_server.base.websocket import WebSocketMixin
from tornado import web

from computemesh.dashboard.bokeh_proxy import PlotServer, PlotSocket, driver_plot_server, proxy_request
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.protocol.dashboard import DETAIL_KINDS, NODE_ACTIONS, OWNER_ACTIONS, TASK_ACTIONS, allowed_actions
from computemesh.security.credentials import find_identity, home_directory
from computemesh.utils.concurrency import run_in_daemon_thread

RESOURCE = "computemesh"
"""What an authorizer of Jupyter is asked about."""
PATIENCE_SECONDS = 900.0
"""A move reads and writes all of a task's memory."""
DRAIN_SECONDS = 600.0
"""After which a node that is being emptied stays as it is then."""


def order(asked: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the driver's path and the body for what a panel asks.

    That is ``do`` with a ``node`` or a ``key`` and what more it needs, or ``about`` with a ``name``.

    Raises:
        Refused: it is none of the verbs, or names nothing.
    """
    verb, node, key, about, name = (asked.get(word, "") for word in ("action", "node", "key", "details", "name"))
    if not all(isinstance(each, str) for each in (verb, node, key, about, name)):
        raise RequestRejectedError("Give do with node or key, or about with name, as texts", 400)
    if about in DETAIL_KINDS and name:
        return f"/v1/details/{about}", {"name": name}
    if verb in TASK_ACTIONS and key:
        return f"/v1/{verb}", {"key": key, "node": node} if verb == "migrate" else {"key": key}
    if verb in (*NODE_ACTIONS, *OWNER_ACTIONS) and node:
        more: dict[str, dict[str, Any]] = {
            "drain": {"timeout": DRAIN_SECONDS},
            "label": {word: asked.get(word) for word in ("site", "pools")},
        }
        return f"/v1/nodes/{quote(node, safe='')}/{verb}", more.get(verb, {})
    raise RequestRejectedError(f"{verb!r} is nothing that the panel can do, or it names no node or task", 400)


def say_why_not(handler: JupyterHandler, error: ComputeMeshError) -> None:
    """Answer with what the driver said, or why it said nothing, as ``error`` in words."""
    handler.set_status(error.status if isinstance(error, RequestRejectedError) else 502)
    handler.finish({"error": str(error)})


class ActHandler(APIHandler):
    """One order of one person."""

    auth_resource = RESOURCE
    # A page that is left open asks every other second: that is no activity by which a server is kept.
    _track_activity = False

    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Say who this is to the mesh, and so what may be ordered."""
        try:
            who = find_identity(home_directory(None))
        except ComputeMeshError as error:
            self.finish({"name": "", "actions": [], "error": str(error)})
            return
        self.finish({"name": who.name, "actions": allowed_actions(who.role)})

    @web.authenticated
    @authorized
    async def post(self) -> None:
        """Have the driver do it; the answer is the driver's, or ``error`` in words."""
        try:
            asked = self.get_json_body() or {}
            path, body = order(asked)
            self._track_activity = "action" in asked
            client = DriverClient(find_identity(home_directory(None)), timeout=PATIENCE_SECONDS)
            self.finish(await run_in_daemon_thread(lambda: client.post(path, body)))
        except ComputeMeshError as error:
            say_why_not(self, error)


# Who may look at the mesh through this Jupyter server, and what a look costs: one question to the driver.


class ForReaders(WebSocketMixin, JupyterHandler):
    """The beginning of a WebSocket for those who are logged in to Jupyter and may read."""

    auth_resource = RESOURCE
    # A panel that is left open is no activity: Jupyter's culling of idle servers must still find one.
    _track_activity = False

    @ws_authenticated
    async def get(self, *args: Any, **kwargs: Any) -> None:
        """Open the WebSocket. Jupyter's own check of who may read is not made for that.

        Raises:
            HTTPError: they may not.
        """
        if not await ensure_async(self.authorizer.is_authorized(self, self.current_user, "read", RESOURCE)):
            raise web.HTTPError(403)
        await ensure_async(super().get(*args, **kwargs))


class GlanceHandler(APIHandler):
    """The mesh in two numbers, for the status bar."""

    auth_resource = RESOURCE
    _track_activity = False

    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Return how many nodes are lent, and how many of this user's tasks run; ``error`` when nobody can say."""
        try:
            client = DriverClient(find_identity(home_directory(None)), rediscover=False)
            self.finish(await run_in_daemon_thread(lambda: client.get("/v1/summary")))
        except ComputeMeshError as error:
            self.finish({"error": str(error)})


# Dask's own plots under Jupyter's base URL, as this user: by GET and WebSocket, and from the driver alone.


def _plots() -> PlotServer:
    return driver_plot_server(find_identity(home_directory(None)))


class PlotHandler(JupyterHandler):
    """A plot's page, a file of it, or the plots' names."""

    auth_resource = RESOURCE
    _track_activity = False

    @web.authenticated
    @authorized
    async def get(self, path: str) -> None:
        """Answer what the driver answers, or ``error`` in words."""
        try:
            await proxy_request(self, _plots(), path)
        except ComputeMeshError as error:
            say_why_not(self, error)


class PlotSocketHandler(ForReaders, PlotSocket):
    """What changes in one plot."""

    async def plots(self) -> PlotServer:
        """Return the driver's."""
        return _plots()
