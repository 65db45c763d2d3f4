"""Endpoints that proxy the Dask plots of a cluster. `computemesh.dashboard.bokeh_proxy` describes the sandbox."""

from __future__ import annotations

from typing import Any, ClassVar

from computemesh.dashboard.bokeh_proxy import CONTENT_TYPES, PlotServer, PlotSocket, PlotTickets, proxy_request
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.tasks import SchedulerProxyHandler
from computemesh.driver.api.websockets import UserSocket
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard.queries import Query
from computemesh.driver.dashboard.responses import Plots
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Peer

STARTUP_TIMEOUT = 60.0
"""Seconds for a scheduler to start its Bokeh server on first use."""
MAX_OPEN_PLOTS = 32
"""Limit for each user. A plot can buffer a few messages of up to 10 MB in the driver."""
PLOTS_QUERY = Query("plots", Plots)

DriverPlotTickets = PlotTickets[tuple[Peer, str]]
"""Each ticket stands for a user and a cluster ID."""


class PlotListHandler(SchedulerProxyHandler):
    """``plots/``."""

    tickets: DriverPlotTickets

    @operation()
    async def get(self, *, cluster: str = "") -> dict[str, Any]:
        """List the plots of ``cluster``, by default the caller's newest one. A browser also gets a ticket."""
        clusters = self.get_clusters(cluster)
        if not cluster:
            clusters = [item for item in clusters if item.user == self.peer.name]
        if not clusters:
            raise RequestRejectedError("You have no running cluster. Run `mesh.connect()` to start one.", 404)
        newest = max(clusters, key=lambda item: item.describe().created_at)
        names = (await PLOTS_QUERY.send(newest, STARTUP_TIMEOUT)).plots
        ticket = {"ticket": self.tickets.issue((self.peer, newest.id))} if self.use_session else {}
        return {"cluster": newest.id, "user": newest.user, "plots": names, **ticket}


class PlotHandler(ApiHandler):
    """Base class for the requests of a plot. A browser identifies the cluster by a ticket, and a proxy by its ID."""

    clusters: ClusterService
    tickets: DriverPlotTickets

    def prepare(self) -> None:
        """Authenticate the caller, and check that it may see the cluster."""
        if self.use_session:
            peer, name = self.tickets.resolve(self.path_args[0])
            self.peer = self.auth.check_not_revoked(peer)
            self.use_session = False  # A sandboxed page has no cookie that the WebSocket could check again.
            self.reserve_memory()
        else:
            super().prepare()
            name = self.path_args[0]
        self.cluster = self.clusters.get(name, self.peer)

    async def plots(self) -> PlotServer:
        """Return the scheduler's Bokeh server, which starts on first use."""
        await PLOTS_QUERY.send(self.cluster, STARTUP_TIMEOUT)
        return PlotServer("http://scheduler", socket=str(self.cluster.plots_socket))


class DaskPlotHandler(PlotHandler):
    """Serves plot pages and their static files."""

    @operation(produces=(*CONTENT_TYPES.values(), BINARY))
    async def get(self, _cluster: str, path: str) -> None:
        """Return a plot page or a static file. Below ``/ui``, a ticket replaces the cluster ID and the cookie."""
        server = await self.plots()
        async with self.caller_lock:
            await proxy_request(self, server, path)


class DaskPlotSocket(PlotSocket, UserSocket, PlotHandler):
    """Streams the updates of a plot."""

    plots = PlotHandler.plots
    path_names = ("cluster", "plot")
    _instances: ClassVar[set[DaskPlotSocket]] = set()

    async def open(self, *args: str, **kwargs: str) -> None:
        """Connect to the scheduler, unless the user has too many open plots."""
        if sum(other.peer.name == self.peer.name for other in self._instances) >= MAX_OPEN_PLOTS:
            self.reject(f"You have {MAX_OPEN_PLOTS} open plots. Close some dashboard tabs.")
            return
        self._instances.add(self)
        await super().open(*args, **kwargs)

    def on_close(self) -> None:
        """Stop counting this plot."""
        self._instances.discard(self)
        super().on_close()
