"""Dask's own plots on their way to a browser: pages and their files by GET, what changes in them by WebSocket.

The scheduler draws them, the driver passes them on to people of the mesh, and a Jupyter server or `mesh ui` to one
person's browser. Nothing else goes that way.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from dataclasses import dataclass
from typing import Any

from tornado import httpclient, netutil, web, websocket
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from computemesh.exceptions import ComputeMeshError, DriverUnreachableError, RequestRejectedError
from computemesh.net.api_client import driver_url
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity

PLOT_PAGE_ROUTE = r"plots/((?:individual-[a-z-]+|static/(?:[\w-]+[./])*\w+)?)"
"""Paths of plots and their files; the empty one tells the plots' names."""
PLOT_SOCKET_ROUTE = r"plots/(individual-[a-z-]+/ws)"
FORWARDED_HEADERS = ("content-type", "cache-control", "content-security-policy")
"""Those of the driver's that a browser gets."""
MAX_MESSAGE_SIZE = 64 * 2**20


class _UnixResolver(netutil.Resolver):
    """Finds one Unix socket behind every name."""

    def initialize(self, path: str) -> None:
        """Keep its path; called by tornado."""
        self._path = path

    async def resolve(self, host: str, port: int, family: socket.AddressFamily = socket.AF_UNSPEC) -> Any:
        """Return it."""
        return [(socket.AF_UNIX, self._path)]


@dataclass(frozen=True, slots=True)
class PlotServer:
    """Whoever is asked for plots: at `url`, by `tls` or through a Unix socket."""

    url: str
    tls: ssl.SSLContext | None = None
    socket: str = ""

    async def fetch(self, path: str) -> httpclient.HTTPResponse:
        """Return the answer to a GET.

        Raises:
            DriverUnreachableError: nobody answers.
            Refused: the answer is no, in its own words.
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
        """Open a WebSocket.

        Raises:
            DriverUnreachableError: it does not open.
        """
        request = self._request(self.url.replace("http", "ws", 1), path)
        try:
            return await websocket.websocket_connect(
                request, subprotocols=subprotocols, resolver=self._resolver(), max_message_size=MAX_MESSAGE_SIZE
            )
        except (OSError, httpclient.HTTPError, websocket.WebSocketError) as error:
            raise self._unreachable(error) from None

    def _request(self, url: str, path: str) -> httpclient.HTTPRequest:
        # The first look has the scheduler load what draws.
        return httpclient.HTTPRequest(f"{url}/{path}", ssl_options=self.tls, connect_timeout=10, request_timeout=90)

    def _resolver(self) -> netutil.Resolver | None:
        return _UnixResolver(self.socket) if self.socket else None

    def _unreachable(self, error: Exception) -> DriverUnreachableError:
        return DriverUnreachableError(f"Dask's plots cannot be reached ({error}): is the driver up?")


def _error_message(response: httpclient.HTTPResponse) -> str:
    import json

    with contextlib.suppress(ValueError, KeyError, TypeError):
        return str(json.loads(response.body)["error"])
    return f"Dask's plots answer with status {response.code}"


def driver_plot_server(identity: Identity) -> PlotServer:
    """Return where the driver passes plots on, to be asked as `identity`."""
    return PlotServer(f"{driver_url(identity.driver)}/v1/plots", identity.client_context((Role.DRIVER,)))


async def proxy_request(handler: web.RequestHandler, server: PlotServer, path: str) -> None:
    """Answer a request with what `server` answers.

    Raises:
        DriverError: there is no good answer.
    """
    response = await server.fetch(path)
    for name in FORWARDED_HEADERS:
        if name in response.headers:
            handler.set_header(name, response.headers[name])
    handler.write(response.body)


class PlotSocket(websocket.WebSocketHandler):
    """A page in a browser at one end, its plot at the other. Who may open it is for the subclass to say."""

    _subprotocols: list[str]
    _upstream: websocket.WebSocketClientConnection | None = None
    _forward_task: asyncio.Task[None] | None = None

    async def plots(self) -> PlotServer:
        """Return who is asked for the plot."""
        raise NotImplementedError

    def select_subprotocol(self, subprotocols: list[str]) -> str | None:
        """Take the first and keep all: Bokeh's pages send a token as the second; called by tornado."""
        self._subprotocols = subprotocols
        return subprotocols[0] if subprotocols else None

    async def open(self, *args: str, **kwargs: str) -> None:
        """Open the other end; called by tornado, which hears the browser only afterwards."""
        super().open(*args, **kwargs)
        try:
            self._upstream = await (await self.plots()).connect(args[0], getattr(self, "_subprotocols", []))
        except ComputeMeshError as error:
            self.close(1011, str(error).encode()[:120].decode(errors="ignore"))
            return
        self._forward_task = asyncio.create_task(self._forward(self._upstream))

    async def _forward(self, upstream: websocket.WebSocketClientConnection) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            while (message := await upstream.read_message()) is not None:
                await self.write_message(message, binary=isinstance(message, bytes))
        self.close()

    def on_message(self, message: str | bytes) -> None:
        """Pass on what the page says; called by tornado."""
        if self._upstream is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                self._upstream.write_message(message, binary=isinstance(message, bytes))

    def on_close(self) -> None:
        """Close the other end; called by tornado."""
        super().on_close()
        if self._upstream is not None:
            self._upstream.close()
