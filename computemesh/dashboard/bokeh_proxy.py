"""HTTP and WebSocket proxy for the Bokeh plots of the Dask dashboard.

The driver proxies a scheduler's plots for the cluster's user and for administrators. The Jupyter server and ``mesh ui``
in turn proxy the driver for a browser. No other route of the scheduler is exposed.

A scheduler runs user code, so its pages are hostile. Each server sends them with a sandbox policy, which gives them an
opaque origin. Browsers send no cookies from such a page. Its URL therefore contains a *ticket*, a short-lived secret
that grants access to the plots of one cluster and to nothing else.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import secrets
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any, Generic, TypeVar
from urllib.parse import quote

from tornado import httpclient, netutil, web, websocket
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from computemesh.exceptions import ComputeMeshError, DriverUnreachableError, RequestRejectedError
from computemesh.net.address import driver_url
from computemesh.net.leader import DriverGroup, get_drivers
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

T = TypeVar("T")

PLOT_LIST_ROUTE = r"plots/"
"""Lists the plots of the cluster in the optional query argument ``cluster``."""
PLOT_PAGE_ROUTE = r"plots/([\w-]+)/(individual-[a-z-]+|static/(?:[\w-]+[./])*\w+)"
"""Plot pages and their static files. The first group is a ticket, or a cluster ID in the driver's ``/v1`` API."""
PLOT_SOCKET_ROUTE = r"plots/([\w-]+)/(individual-[a-z-]+/ws)"
CONTENT_TYPES = {"": "text/html", ".css": "text/css", ".js": "text/javascript"}
MAX_MESSAGE_SIZE = 16 * 2**20
MAX_ERROR_LENGTH = 500
TICKET_LIFETIME = 600.0
"""Seconds in which a plot can be opened. An open plot keeps its WebSocket."""
MAX_TICKETS = 10_000


class PlotTickets(Generic[T]):
    """The tickets that one server has issued. Each stands for a value that identifies a cluster."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._tickets: dict[str, tuple[float, T]] = {}

    def issue(self, value: T) -> str:
        """Return a new ticket."""
        if len(self._tickets) >= MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        ticket = secrets.token_urlsafe(32)
        self._tickets[ticket] = self._clock() + TICKET_LIFETIME, value
        return ticket

    def resolve(self, ticket: str) -> T:
        """Return the value of a ticket. Raise `RequestRejectedError` if it is unknown or has expired."""
        entry = self._tickets.get(ticket)
        if entry is None or entry[0] < self._clock():
            raise RequestRejectedError("This link to a plot has expired. Open the plot from the dashboard again.", 403)
        return entry[1]


class _UnixResolver(netutil.Resolver):
    """Resolves every host name to one Unix socket."""

    def initialize(self, path: str) -> None:
        self._path = path

    async def resolve(
        self, host: str, port: int, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[tuple[int, str]]:
        return [(socket.AF_UNIX, self._path)]


@dataclass(frozen=True, slots=True)
class PlotServer:
    """An upstream server of plots, reached over TLS or through a Unix socket."""

    url: str
    tls: ssl.SSLContext | None = None
    socket: str = ""
    drivers: DriverGroup | None = None
    """If set, `url` is a path on the leader."""

    async def fetch(self, path: str) -> httpclient.HTTPResponse:
        """Send a GET request and return the response.

        Raises
        ------
        DriverError
            If the server is unreachable or the status is not 200.
        """
        url = await self._resolve_url()
        client = SimpleAsyncHTTPClient(force_instance=True, resolver=self._resolver(), max_body_size=MAX_MESSAGE_SIZE)
        try:
            response = await client.fetch(self._request(url, path), raise_error=False)
        except (OSError, httpclient.HTTPError) as error:
            raise self._unreachable(error) from None
        finally:
            client.close()
        if response.code != 200:
            status = response.code if response.code in (403, 404, 503, 504) else 502
            raise RequestRejectedError(_error_message(response), status)
        return response

    async def connect(self, path: str, subprotocols: list[str]) -> websocket.WebSocketClientConnection:
        """Open a WebSocket, or raise `DriverError`."""
        request = self._request((await self._resolve_url()).replace("http", "ws", 1), path)
        try:
            return await websocket.websocket_connect(
                request, subprotocols=subprotocols, resolver=self._resolver(), max_message_size=MAX_MESSAGE_SIZE
            )
        except (OSError, httpclient.HTTPError, websocket.WebSocketError) as error:
            raise self._unreachable(error) from None

    async def _resolve_url(self) -> str:
        return self.url if self.drivers is None else driver_url(await self.drivers.resolve()) + self.url

    def _request(self, url: str, path: str) -> httpclient.HTTPRequest:
        # The first request is slow because the scheduler imports Bokeh on demand.
        return httpclient.HTTPRequest(
            f"{url}/{path}",
            ssl_options=self.tls,
            connect_timeout=10,
            request_timeout=90,
            follow_redirects=False,
            decompress_response=False,
        )

    def _resolver(self) -> netutil.Resolver | None:
        return _UnixResolver(self.socket) if self.socket else None

    def _unreachable(self, error: Exception) -> DriverUnreachableError:
        return DriverUnreachableError(
            f"Cannot reach the Dask dashboard ({error!s:.200}). Check that the driver is running."
        )


def _error_message(response: httpclient.HTTPResponse) -> str:
    with log_and_suppress(ValueError, KeyError, TypeError, RecursionError):
        return str(json.loads(response.body)["error"])[:MAX_ERROR_LENGTH]
    return f"The Dask dashboard returned HTTP status {response.code}."


def driver_plot_server(identity: Identity, cluster: str = "") -> PlotServer:
    """Return the driver's endpoint for the plots of `cluster`, authenticated as `identity`."""
    path = f"/v1/plots/{cluster}".removesuffix("/")
    return PlotServer(path, identity.client_context((Role.DRIVER,)), drivers=get_drivers(identity))


async def list_plots(identity: Identity, cluster: str, tickets: PlotTickets[str]) -> dict[str, Any]:
    """Return the driver's list of a cluster's plots, with a new ticket. Raises `DriverError` on failure."""
    response = await driver_plot_server(identity).fetch(f"?cluster={quote(cluster, safe='')}")
    listing: dict[str, Any] = json.loads(response.body)
    return {**listing, "ticket": tickets.issue(listing["cluster"])}


def build_content_security_policy(host: str, directory: str) -> str:
    """Return the policy for the files below the URL path `directory`. They can load only each other."""
    if re.fullmatch(r"[\w.:-]+/[\w.~%@+/-]*", host + directory):
        files = f"http://{host}{directory} https://{host}{directory}"
        sockets = f"ws://{host}{directory} wss://{host}{directory}"
    else:
        files = sockets = "'self'"  # A policy cannot name an IPv6 address.
    # Bokeh needs inline scripts and styles, and its templates need 'unsafe-eval'.
    return (
        "sandbox allow-scripts; default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'; "
        f"connect-src {sockets}; font-src data:; img-src {files} data: blob:; style-src {files} 'unsafe-inline'; "
        f"script-src {files} 'unsafe-inline' 'unsafe-eval'"
    )


async def proxy_request(handler: web.RequestHandler, server: PlotServer, path: str) -> None:
    """Fetch `path` from `server` and write it to `handler`, without any of its headers. Raises `DriverError`."""
    response = await server.fetch(path)
    suffix = PurePosixPath(path).suffix
    policy = build_content_security_policy(handler.request.host, handler.request.path.removesuffix(path))
    handler.set_header("content-security-policy", policy)
    handler.set_header("content-type", f"{CONTENT_TYPES.get(suffix, 'application/octet-stream')}; charset=utf-8")
    handler.set_header("x-content-type-options", "nosniff")
    handler.set_header("cache-control", "no-store")
    handler.set_header("referrer-policy", "no-referrer")
    handler.write(response.body)


class PlotSocket(websocket.WebSocketHandler):
    """Proxies the WebSocket of one plot at `PLOT_SOCKET_ROUTE`. Subclasses must authorize the request."""

    _subprotocols: list[str]
    _upstream: websocket.WebSocketClientConnection | None = None
    _forward_task: asyncio.Task[None] | None = None

    async def plots(self) -> PlotServer:
        """Return the upstream server."""
        raise NotImplementedError

    def check_origin(self, origin: str) -> bool:
        """Accept every origin. A sandboxed page has none, and is authorized by its ticket instead of a cookie."""
        return True

    def select_subprotocol(self, subprotocols: list[str]) -> str | None:
        """Select the first subprotocol, but forward all of them: Bokeh sends its session token as the second."""
        self._subprotocols = subprotocols
        return subprotocols[0] if subprotocols else None

    async def open(self, *args: str, **kwargs: str) -> None:
        """Connect to the upstream server. Tornado delivers no messages until this returns."""
        super().open(*args, **kwargs)
        try:
            self._upstream = await (await self.plots()).connect(args[1], getattr(self, "_subprotocols", []))
        except ComputeMeshError as error:
            # 1011 means "internal error". A close reason is limited to 123 bytes of UTF-8.
            self.close(1011, str(error).encode()[:120].decode(errors="ignore"))
            return
        if self.ws_connection is None:  # The browser has left in the meantime.
            self._upstream.close()
        self._forward_task = asyncio.create_task(self._forward(self._upstream))

    async def _forward(self, upstream: websocket.WebSocketClientConnection) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            while (message := await upstream.read_message()) is not None:
                await self.write_message(message, binary=isinstance(message, bytes))
        self.close()

    async def on_message(self, message: str | bytes) -> None:
        """Forward a message from the browser. Tornado reads the next one only after this returns."""
        if self._upstream is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                await self._upstream.write_message(message, binary=isinstance(message, bytes))

    def on_close(self) -> None:
        """Close the upstream connection."""
        super().on_close()
        if self._upstream is not None:
            self._upstream.close()
