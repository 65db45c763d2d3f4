"""Endpoints that proxy the plots of the Dask dashboard."""

from __future__ import annotations

import secrets

from computemesh.dashboard.bokeh_proxy import PlotServer, PlotSocket
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.websockets import UserSocket
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Peer, Role

STARTUP_TIMEOUT = 60.0
"""Seconds for the scheduler to start its Bokeh server on first use."""
ADMIN_PLOT = "exceptions"
"""This plot shows the error messages of all users."""
# Users control task names, and Dask renders some of them as HTML. Bokeh's templates need 'unsafe-eval'.
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'; connect-src 'self'; "
    "font-src 'self' data:; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; "
    "script-src 'nonce-{nonce}' 'unsafe-eval'"
)


class DaskPlotHandler(ApiHandler):
    """Serves plot pages and their static files."""

    scheduler: SchedulerService

    async def get(self, path: str) -> None:
        """Return a page or file, or list the plots if `path` is empty."""
        if not path:
            names = (await self.scheduler.request("plots", timeout=STARTUP_TIMEOUT))["plots"]
            self.write_json({"plots": [name for name in names if name != ADMIN_PLOT or self.peer.role is Role.ADMIN]})
            return
        _check_access(path, self.peer)
        response = await (await _ensure_plot_server(self.scheduler)).fetch(path)
        self.set_header("content-type", response.headers.get("content-type", "application/octet-stream"))
        # Users can run code in the scheduler, so its files must not be cached or run as pages of this origin.
        self.set_header("cache-control", "no-store")
        if path.startswith("static/"):
            self.set_header("content-security-policy", "sandbox")
            self.finish(response.body)
            return
        nonce = secrets.token_urlsafe(16)
        self.set_header("content-security-policy", CONTENT_SECURITY_POLICY.format(nonce=nonce))
        # The page contains only Bokeh's markup. Task names arrive later over the WebSocket.
        self.finish(response.body.replace(b"<script", f'<script nonce="{nonce}"'.encode()))


class DaskPlotSocket(PlotSocket, UserSocket):
    """Streams the updates of a plot."""

    scheduler: SchedulerService

    def prepare(self) -> None:
        """Check that the caller may see the plot."""
        super().prepare()
        _check_access(self.path_args[0], self.peer)

    async def plots(self) -> PlotServer:
        """Return the scheduler's Bokeh server."""
        return await _ensure_plot_server(self.scheduler)


async def _ensure_plot_server(scheduler: SchedulerService) -> PlotServer:
    await scheduler.request("plots", timeout=STARTUP_TIMEOUT)
    return PlotServer("http://scheduler", socket=str(scheduler.settings.plots))


def _check_access(path: str, peer: Peer) -> None:
    if path.startswith(f"individual-{ADMIN_PLOT}") and peer.role is not Role.ADMIN:
        raise RequestRejectedError("Only administrators can see this plot. Open your task to see its error.", 403)
