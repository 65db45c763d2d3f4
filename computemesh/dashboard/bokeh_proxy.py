"""HTTP and WebSocket proxy for the Bokeh plots of the Dask dashboard.

The driver proxies the scheduler's plots for authenticated users. The Jupyter server and ``mesh ui`` in turn proxy the
driver for a browser. No other route of the scheduler is exposed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from dataclasses import dataclass

from tornado import httpclient, netutil, web, websocket
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from computemesh.exceptions import ComputeMeshError, DriverUnreachableError, RequestRejectedError
from computemesh.net.address import driver_url
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

PLOT_PAGE_ROUTE = r"plots/((?:individual-[a-z-]+|static/(?:[\w-]+[./])*\w+)?)"
"""Plot pages and their static files. The empty path lists the available plots."""
PLOT_SOCKET_ROUTE = r"plots/(individual-[a-z-]+/ws)"
FORWARDED_HEADERS = ("content-type", "cache-control", "content-security-policy")
MAX_MESSAGE_SIZE = 64 * 2**20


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

    async def fetch(self, path: str) -> httpclient.HTTPResponse:
        """Send a GET request and return the response.

        Raises
        ------
        DriverError
            If the server is unreachable or the status is not 200.
        """
        client = SimpleAsyncHTTPClient(force_instance=True, resolver=self._resolver())
        try:
            response = await client.fetch(self._request(self.url, path), raise_error=False)
        except (OSError, httpclient.HTTPError) as error:
            raise self._unreachable(error) from None
        finally:
            client.close()
        if response.code != 200:
            raise RequestRejectedError(_error_message(response), response.code)
        return response

    async def connect(self, path: str, subprotocols: list[str]) -> websocket.WebSocketClientConnection:
        """Open a WebSocket, or raise `DriverUnreachableError`."""
        request = self._request(self.url.replace("http", "ws", 1), path)
        try:
            return await websocket.websocket_connect(
                request, subprotocols=subprotocols, resolver=self._resolver(), max_message_size=MAX_MESSAGE_SIZE
            )
        except (OSError, httpclient.HTTPError, websocket.WebSocketError) as error:
            raise self._unreachable(error) from None

    def _request(self, url: str, path: str) -> httpclient.HTTPRequest:
        # The first request is slow because the scheduler imports Bokeh on demand.
        return httpclient.HTTPRequest(f"{url}/{path}", ssl_options=self.tls, connect_timeout=10, request_timeout=90)

    def _resolver(self) -> netutil.Resolver | None:
        return _UnixResolver(self.socket) if self.socket else None

    def _unreachable(self, error: Exception) -> DriverUnreachableError:
        return DriverUnreachableError(f"Cannot reach the Dask dashboard ({error}). Check that the driver is running.")


def _error_message(response: httpclient.HTTPResponse) -> str:
    with log_and_suppress(ValueError, KeyError, TypeError):
        return str(json.loads(response.body)["error"])
    return f"The Dask dashboard returned HTTP status {response.code}."


def driver_plot_server(identity: Identity) -> PlotServer:
    """Return the driver's plot endpoint, authenticated as `identity`."""
    return PlotServer(f"{driver_url(identity.driver)}/v1/plots", identity.client_context((Role.DRIVER,)))


async def proxy_request(handler: web.RequestHandler, server: PlotServer, path: str) -> None:
    """Fetch `path` from `server` and write the response to `handler`. Raises `DriverError` on failure."""
    response = await server.fetch(path)
    for name in FORWARDED_HEADERS:
        if name in response.headers:
            handler.set_header(name, response.headers[name])
    handler.write(response.body)


class PlotSocket(websocket.WebSocketHandler):
    """Proxies the WebSocket of one plot. Subclasses must authorize the request."""

    _subprotocols: list[str]
    _upstream: websocket.WebSocketClientConnection | None = None
    _forward_task: asyncio.Task[None] | None = None

    async def plots(self) -> PlotServer:
        """Return the upstream server."""
        raise NotImplementedError

    def select_subprotocol(self, subprotocols: list[str]) -> str | None:
        """Select the first subprotocol, but forward all of them: Bokeh sends its session token as the second."""
        self._subprotocols = subprotocols
        return subprotocols[0] if subprotocols else None

    async def open(self, *args: str, **kwargs: str) -> None:
        """Connect to the upstream server. Tornado delivers no messages until this returns."""
        super().open(*args, **kwargs)
        try:
            self._upstream = await (await self.plots()).connect(args[0], getattr(self, "_subprotocols", []))
        except ComputeMeshError as error:
            # 1011 means "internal error". A close reason is limited to 123 bytes of UTF-8.
            self.close(1011, str(error).encode()[:120].decode(errors="ignore"))
            return
        self._forward_task = asyncio.create_task(self._forward(self._upstream))

    async def _forward(self, upstream: websocket.WebSocketClientConnection) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            while (message := await upstream.read_message()) is not None:
                await self.write_message(message, binary=isinstance(message, bytes))
        self.close()

    def on_message(self, message: str | bytes) -> None:
        """Forward a message from the browser."""
        if self._upstream is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                self._upstream.write_message(message, binary=isinstance(message, bytes))

    def on_close(self) -> None:
        """Close the upstream connection."""
        super().on_close()
        if self._upstream is not None:
            self._upstream.close()
