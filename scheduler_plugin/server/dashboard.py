"""Dask's own plots, drawn by the scheduler for those who look: on a Unix socket that the driver alone can reach.

Nothing of them is loaded before: drawing needs bokeh, whose import takes a second or two.
"""

from __future__ import annotations

import asyncio
import socket
from importlib import import_module
from typing import Any

from distributed.scheduler import Scheduler
from tornado.httpserver import HTTPServer

from computemesh.exceptions import ComputeMeshError

PREFIX = "/individual-"
"""Of the pages that show one plot each."""


class DaskDashboardServer:
    """The plots of one scheduler, served on `listener` from the first question on."""

    def __init__(self, scheduler: Scheduler, listener: socket.socket) -> None:
        self._scheduler, self._socket = scheduler, listener
        listener.setblocking(False)
        self._opening = asyncio.Lock()
        self._names: list[str] = []

    async def names(self) -> dict[str, Any]:
        """Return what the plots are called; from then on they are served.

        Raises:
            ComputeMeshError: bokeh is not installed here.
        """
        async with self._opening:
            if not self._names:
                try:
                    # In a thread: the scheduler goes on meanwhile.
                    dashboard = await asyncio.to_thread(import_module, "distributed.dashboard.scheduler")
                except ImportError as error:
                    raise ComputeMeshError(
                        f"Dask's plots need bokeh where the driver runs ({error}): "
                        "run `pip install bokeh` there, and restart `mesh up`"
                    ) from None
                self._serve(dashboard)
        return {"plots": self._names}

    def _serve(self, dashboard: Any) -> None:
        from distributed.http.routing import RoutingApplication

        application = RoutingApplication([])
        server: Any = HTTPServer(application)
        # Dask asks its server for a port, to compare browsers' origins with; none comes here by a port.
        server.port = 0
        self._scheduler.http_server = server
        dashboard.connect(application, server, self._scheduler)
        server.add_socket(self._socket)
        self._names = [path.removeprefix(PREFIX) for path in dashboard.applications if path.startswith(PREFIX)]


# What Dask tells Prometheus of its scheduler. The mesh's opens no HTTP port, so the driver's page shows it too.


def render_dask_metrics(scheduler: Scheduler) -> str:
    """Return Dask's own metrics of `scheduler` in Prometheus' text format."""
    from distributed.http.scheduler.prometheus.core import COLLECTORS
    from prometheus_client import CollectorRegistry, generate_latest

    registry = CollectorRegistry(auto_describe=False)
    for collector in COLLECTORS:
        registry.register(collector(scheduler))  # type: ignore[arg-type, no-untyped-call]
    return generate_latest(registry).decode()
