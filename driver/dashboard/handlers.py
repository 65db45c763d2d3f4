"""The driver's own page: what a browser may ask of the driver with a session instead of a certificate.

That is the feed, Dask's plots and a fixed list of orders, each by the same handler, rights and journal as with a
certificate.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tornado import httpserver, web

from computemesh.dashboard.bokeh_proxy import PLOT_PAGE_ROUTE, PLOT_SOCKET_ROUTE, PlotServer, PlotSocket
from computemesh.driver.api.dashboard import SCREENS
from computemesh.driver.api.rest import PEOPLE, Handler
from computemesh.driver.api.websockets import PING_SECONDS, FeedSocket, PeerSocket
from computemesh.driver.auth.sessions import Session, SessionStore
from computemesh.driver.core import Driver
from computemesh.driver.dashboard.feed import Feed
from computemesh.driver.dashboard.page import browser_peer, page_routes
from computemesh.exceptions import AuthenticationError, ComputeMeshError, ConfigurationError, RequestRejectedError
from computemesh.models.node import HarvestState, Health
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import MeshSSLContext, Peer, Role, dns_names

# What is shown around a notebook beside the feed: the mesh at a glance, and Dask's own plots.


DRAWING_SECONDS = 60.0
"""For the scheduler to load what draws, once."""
ERRORS = "exceptions"
"""The plot that tells what everybody's tasks have raised, word for word."""


def policy(nonce: str) -> str:
    """Return what a browser lets a plot's page do: run the scripts that it came with, and speak with its own server.

    The names in a plot are anybody's who runs tasks, and Dask writes some of them into its tables as HTML.
    """
    return (
        "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'; connect-src 'self'; "
        "font-src 'self' data:; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; "
        # Bokeh makes functions of its own templates.
        f"script-src 'nonce-{nonce}' 'unsafe-eval'"
    )


async def drawn(driver: Driver) -> PlotServer:
    """Return where the scheduler draws its plots; it begins to when it is first asked.

    Raises:
        Refused: it is being restarted, or cannot draw.
    """
    await driver.child.request("plots", timeout=DRAWING_SECONDS)
    return PlotServer("http://scheduler", socket=str(driver.settings.child.plots))


def check_plot(path: str, peer: Peer | None) -> None:
    """Raise `Refused` where `path` is of a plot that `peer` may not see."""
    if path.startswith(f"individual-{ERRORS}") and (peer is None or peer.role is not Role.ADMIN):
        raise RequestRejectedError(
            "What tasks have raised is shown to administrators alone, and on a task's page to its owner", 403
        )


class Glance(Handler):
    """The mesh in two numbers."""

    async def get(self) -> None:
        """Return how many nodes are lent now, and how many tasks of who asks run."""
        lent = [
            node
            for node in self.driver.nodes()
            if node.health is Health.ALIVE and node.harvest is HarvestState.AVAILABLE and node.worker
        ]
        self.write_json({"available": len(lent), **await self.driver.child.request("running-for", user=self.peer.name)})


class PlotPage(Handler):
    """Dask's plots."""

    async def get(self, path: str) -> None:
        """Return a plot's page or one of its files; without a path, the plots' names."""
        if not path:
            names = (await self.driver.child.request("plots", timeout=DRAWING_SECONDS))["plots"]
            self.write_json({"plots": [name for name in names if name != ERRORS or self.peer.role is Role.ADMIN]})
            return
        check_plot(path, self.peer)
        found = await (await drawn(self.driver)).fetch(path)
        self.set_header("content-type", found.headers.get("content-type", "application/octet-stream"))
        if path.startswith("static/"):
            # Users can run code in the scheduler, so its files must not outlive it or run as pages of this origin.
            self.set_header("cache-control", "no-store")
            self.set_header("content-security-policy", "sandbox")
            self.finish(found.body)
            return
        nonce = secrets.token_urlsafe(16)
        self.set_header("cache-control", "no-store")
        self.set_header("content-security-policy", policy(nonce))
        # The page itself holds nothing but Bokeh's own words: all names come later, by its WebSocket.
        self.finish(found.body.replace(b"<script", f'<script nonce="{nonce}"'.encode()))


class PlotPeer(PlotSocket, PeerSocket):
    """What changes in a plot, for people with a certificate."""

    allowed = PEOPLE
    others_are_told = "may not see Dask's plots: it needs one of role admin/user"

    @property
    def ping_interval(self) -> float:
        """Seconds between pings, by which a browser that vanished is noticed."""
        return PING_SECONDS

    def prepare(self) -> None:
        """Let people see what they may, before the upgrade."""
        super().prepare()
        if self._peer is not None:
            try:
                check_plot(self.path_args[0], self._peer)
            except RequestRejectedError as error:
                self._turn_away(error.status, str(error))

    async def open(self, *args: str, **kwargs: str) -> None:
        """Begin; called by tornado."""
        self.out_when_revoked()
        await super().open(*args, **kwargs)

    async def plots(self) -> PlotServer:
        """Return where the scheduler draws."""
        return await drawn(self._driver)


def lab_routes(driver: Driver) -> list[tuple[str, type, dict[str, Driver]]]:
    """Return them."""
    known = {"driver": driver}
    return [
        (r"/v1/summary", Glance, known),
        (rf"/v1/{PLOT_PAGE_ROUTE}", PlotPage, known),
        (rf"/v1/{PLOT_SOCKET_ROUTE}", PlotPeer, known),
    ]


# The page that shows the mesh under a certificate that browsers know, on a port of its own.  The mesh's own
# certificates come from its own CA, which no browser knows: it warns, and installs no app.


PORT = 8443


@dataclass(frozen=True, slots=True)
class DashboardEndpoint:
    """Files in PEM, and where to listen. A certificate that is renewed there is used without a restart."""

    certificate: Path
    key: Path
    port: int = PORT

    def context(self) -> MeshSSLContext:
        """Return what to listen with.

        Raises:
            ConfigurationError: the files cannot be used.
        """
        try:
            return MeshSSLContext.for_browsers(self.certificate, self.key)
        except OSError as error:
            raise ConfigurationError(
                f"The page's certificate {self.certificate} with the key {self.key} cannot be used ({error}): give "
                "others with --ui-cert and --ui-key, or `--ui-cert none`"
            ) from None

    def address(self, host: str) -> str:
        """Return ``name:port`` with the first name in the certificate; `host` where it has none but patterns."""
        names = [name for name in dns_names(self.certificate.read_bytes()) if "*" not in name]
        return f"{(names or [host])[0]}:{self.port}"


def page_asked(
    certificate: str | None, key: Path | None, port: int | None, usual: DashboardEndpoint | None
) -> DashboardEndpoint | None:
    """Return what the options of `mesh up` make of what it was the last time; ``none`` as certificate ends it.

    Raises:
        ConfigurationError: a certificate comes without its key, or either without the other.
    """
    if certificate == "none":
        return None
    if (certificate is None) != (key is None):
        raise ConfigurationError("A certificate for the page needs its key: give both --ui-cert and --ui-key")
    if certificate is not None and key is not None:
        page = DashboardEndpoint(Path(certificate).absolute(), key.absolute(), port or PORT)
    elif usual is None:
        if port is not None:
            raise ConfigurationError(
                "--ui-port is where the page has a certificate of its own: give --ui-cert, --ui-key"
            )
        return None
    else:
        page = DashboardEndpoint(usual.certificate, usual.key, port or usual.port)
    page.context()
    return page


def create_dashboard_server(page: DashboardEndpoint, routes: Iterable[Any]) -> httpserver.HTTPServer:
    """Return a server of the page alone, out of the driver's `routes` for browsers."""
    own = [route for route in routes if route[0].startswith("/ui")]
    home = (r"/.*", web.RedirectHandler, {"url": "/ui/", "permanent": False})
    application = web.Application([*own, home], log_function=lambda _: None)
    return httpserver.HTTPServer(application, ssl_options=page.context())


HOW = "open an address that `mesh ui --link` prints, or use a token from your administrator"


def still_trusted(driver: Driver, peer: Peer) -> Peer:
    """Return `peer` while the certificate with which the session was asked for counts.

    Raises:
        AuthenticationError: it has expired, or was revoked.
    """
    issued = driver.books.certificates.get(peer.serial)
    if issued is None or issued.expires <= time.time():
        raise AuthenticationError(f"The certificate with which you signed in has expired: {HOW}")
    return driver.rights.authenticate(peer)


class Invitation(Handler):
    """For people with a certificate who want to use a browser."""

    def initialize(self, driver: Driver, signed_in: SessionStore, page: DashboardEndpoint | None) -> None:  # type: ignore[override]
        """Keep all three; called by tornado."""
        super().initialize(driver)
        self._signed_in, self._page = signed_in, page

    def get(self) -> None:
        """Return the dashboard's URL, without a secret."""
        self.write_json({"address": self._url()})

    def post(self) -> None:
        """Return an address that signs a browser in as them, once."""
        secret = self._signed_in.create_login_secret(self.peer)
        self.driver.record("login-link-created", f"{self.peer.name} asked for an address that signs a browser in")
        self.write_json({"address": f"{self._url()}#{secret}"})

    def _url(self) -> str:
        address = self.driver.settings.rights.address
        if self._page is not None:
            address = self._page.address(address.rpartition(":")[0])
        return f"https://{address}/ui/"


class ByBrowser(Handler):
    """Takes the browser's session for the certificate."""

    def initialize(self, driver: Driver, signed_in: SessionStore) -> None:  # type: ignore[override]
        """Keep both; called by tornado."""
        super().initialize(driver)
        self._signed_in = signed_in

    def caller(self) -> Peer:
        """Return who is signed in."""
        return browser_peer(self.request, self._signed_in)


def by_browser(handler: type[Handler]) -> type[Handler]:
    """Return what does as `handler`, for whoever is signed in with a browser."""
    return type(f"Browser{handler.__name__}", (ByBrowser, handler), {})


class SignedInSocket(PeerSocket):
    """Takes the browser's session for the certificate, for as long as it lasts."""

    _signed_in: SessionStore

    def caller(self) -> Peer:
        """Return who is signed in."""
        return browser_peer(self.request, self._signed_in)

    def check_origin(self, origin: str) -> bool:
        """Pass: `caller` has refused the pages of others; called by tornado."""
        return True

    def on_pong(self, _data: bytes) -> None:
        """End with the session; called by tornado whenever the browser has answered a ping."""
        try:
            self.caller()
        except ComputeMeshError as error:
            self.refuse(str(error))


class BrowserFeed(SignedInSocket, FeedSocket):
    """Tells a browser of the mesh."""

    def initialize(self, driver: Driver, feed: Feed, signed_in: SessionStore) -> None:  # type: ignore[override]
        """Keep all three; called by tornado."""
        FeedSocket.initialize(self, driver, feed)
        self._signed_in = signed_in


class BrowserPlot(SignedInSocket, PlotPeer):
    """What changes in one of Dask's plots."""

    def initialize(self, driver: Driver, signed_in: SessionStore) -> None:  # type: ignore[override]
        """Keep both; called by tornado."""
        PeerSocket.initialize(self, driver)
        self._signed_in = signed_in


def browser_routes(driver: Driver, feed: Feed, page: DashboardEndpoint | None = None) -> list[Any]:
    """Return them, and the same for people with certificates; `page` is where browsers are sent."""

    def keep(digest: str, made: Session) -> None:
        text = f"{made.peer.name} signed in with a browser"
        driver.record("session-created", text, digest=digest, session=to_builtins(made))

    signed_in = SessionStore(
        lambda peer: still_trusted(driver, peer), HOW, load=lambda: driver.books.sessions, save=keep
    )
    known = {"driver": driver, "signed_in": signed_in}
    return [
        (r"/v1/browser", Invitation, {**known, "page": page}),
        (r"/ui/feed", BrowserFeed, {**known, "feed": feed}),
        *((path, handler, {"driver": driver}) for path, handler in SCREENS),
        *((f"/ui{path}", by_browser(handler), known) for path, handler in SCREENS),
        (rf"/ui/{PLOT_PAGE_ROUTE}", by_browser(PlotPage), known),
        (rf"/ui/{PLOT_SOCKET_ROUTE}", BrowserPlot, known),
        *page_routes(signed_in, driver.rights.sign_in),
    ]
