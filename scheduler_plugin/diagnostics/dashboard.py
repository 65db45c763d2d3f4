"""Dask's dashboard plots and Prometheus metrics. The scheduler has no HTTP port, so the driver exposes them."""

from __future__ import annotations

import asyncio
import socket
from importlib import import_module
from types import ModuleType
from typing import Any

from distributed.scheduler import Scheduler
from tornado.httpserver import HTTPServer

from computemesh.exceptions import ComputeMeshError

PLOT_PREFIX = "/individual-"
"""URL prefix of the pages that show a single plot."""


class DaskDashboardServer:
    """Serves Dask's plots on a Unix socket that only the driver can access.

    The server starts on first use, because importing bokeh takes one or two seconds.
    """

    def __init__(self, scheduler: Scheduler, listener: socket.socket) -> None:
        self._scheduler, self._socket = scheduler, listener
        listener.setblocking(False)
        self._start_lock = asyncio.Lock()
        self._names: list[str] = []

    async def list_plots(self) -> dict[str, list[str]]:
        """Start the server if necessary and return the plot names.

        Raises
        ------
        ComputeMeshError
            If bokeh is not installed.
        """
        async with self._start_lock:
            if not self._names:
                try:
                    # Import in a thread to keep the event loop responsive.
                    dashboard = await asyncio.to_thread(import_module, "distributed.dashboard.scheduler")
                except ImportError as error:
                    raise ComputeMeshError(
                        f"The Dask dashboard requires bokeh in the cluster's environment ({error}). "
                        "Run `%pip install bokeh` in the notebook."
                    ) from None
                self._serve(dashboard)
        return {"plots": self._names}

    def _serve(self, dashboard: ModuleType) -> None:
        from distributed.http.routing import RoutingApplication

        application = RoutingApplication([])
        server: Any = HTTPServer(application)
        # Dask reads the port for its origin check, but a Unix socket has none.
        server.port = 0
        self._scheduler.http_server = server
        dashboard.connect(application, server, self._scheduler)
        server.add_socket(self._socket)
        self._names = [
            path.removeprefix(PLOT_PREFIX) for path in dashboard.applications if path.startswith(PLOT_PREFIX)
        ]


def render_dask_metrics(scheduler: Scheduler) -> str:
    """Return Dask's scheduler metrics in the Prometheus text format."""
    from distributed.http.scheduler.prometheus.core import COLLECTORS
    from prometheus_client import CollectorRegistry, generate_latest

    registry = CollectorRegistry(auto_describe=False)
    for collector in COLLECTORS:
        registry.register(collector(scheduler))  # type: ignore[arg-type, no-untyped-call]
    return generate_latest(registry).decode()
