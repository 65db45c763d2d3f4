"""The driver's own page: what a browser may ask of the driver with a session instead of a certificate.

That is the feed, Dask's plots and a fixed list of orders, each by the same handler, rights and journal as with a
certificate.
"""

from __future__ import annotations

import time
from typing import Any

from computemesh.certificates import Peer
from computemesh.errors import ComputeMeshError, NotTrusted
from computemesh.plots import PAGES, SOCKETS
from computemesh.protocol import plain

from .browser_page import browser_peer, page_routes
from .driver import Driver
from .feed import Feed
from .feed_socket import FeedSocket
from .http import Handler
from .lab_routes import PlotPage, PlotPeer
from .peer_socket import PeerSocket
from .public_page import PublicPage
from .screen_routes import SCREENS
from .signed_in import Pass, SignedIn

HOW = "open an address that `mesh ui --link` prints, or use a token from your administrator"


def still_trusted(driver: Driver, peer: Peer) -> Peer:
    """Return `peer` while the certificate with which the session was asked for counts.

    Raises:
        NotTrusted: it has expired, or was revoked.
    """
    issued = driver.books.certificates.get(peer.serial)
    if issued is None or issued.expires <= time.time():
        raise NotTrusted(f"The certificate with which you signed in has expired: {HOW}")
    return driver.rights.trusted(peer)


class Invitation(Handler):
    """For people with a certificate who want to use a browser."""

    def initialize(self, driver: Driver, signed_in: SignedIn, page: PublicPage | None) -> None:  # type: ignore[override]
        """Keep all three; called by tornado."""
        super().initialize(driver)
        self._signed_in, self._page = signed_in, page

    def get(self) -> None:
        """Return the dashboard's URL, without a secret."""
        self.answer({"address": self._url()})

    def post(self) -> None:
        """Return an address that signs a browser in as them, once."""
        secret = self._signed_in.invite(self.peer)
        self.driver.record("browser-invited", f"{self.peer.name} asked for an address that signs a browser in")
        self.answer({"address": f"{self._url()}#{secret}"})

    def _url(self) -> str:
        address = self.driver.settings.rights.address
        if self._page is not None:
            address = self._page.address(address.rpartition(":")[0])
        return f"https://{address}/ui/"


class ByBrowser(Handler):
    """Takes the browser's session for the certificate."""

    def initialize(self, driver: Driver, signed_in: SignedIn) -> None:  # type: ignore[override]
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

    _signed_in: SignedIn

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

    def initialize(self, driver: Driver, feed: Feed, signed_in: SignedIn) -> None:  # type: ignore[override]
        """Keep all three; called by tornado."""
        FeedSocket.initialize(self, driver, feed)
        self._signed_in = signed_in


class BrowserPlot(SignedInSocket, PlotPeer):
    """What changes in one of Dask's plots."""

    def initialize(self, driver: Driver, signed_in: SignedIn) -> None:  # type: ignore[override]
        """Keep both; called by tornado."""
        PeerSocket.initialize(self, driver)
        self._signed_in = signed_in


def browser_routes(driver: Driver, feed: Feed, page: PublicPage | None = None) -> list[Any]:
    """Return them, and the same for people with certificates; `page` is where browsers are sent."""

    def keep(digest: str, made: Pass) -> None:
        text = f"{made.peer.name} signed in with a browser"
        driver.record("browser-signed-in", text, digest=digest, session=plain(made))

    signed_in = SignedIn(lambda peer: still_trusted(driver, peer), HOW, passes=lambda: driver.books.browsers, keep=keep)
    known = {"driver": driver, "signed_in": signed_in}
    return [
        (r"/v1/browser", Invitation, {**known, "page": page}),
        (r"/ui/feed", BrowserFeed, {**known, "feed": feed}),
        *((path, handler, {"driver": driver}) for path, handler in SCREENS),
        *((f"/ui{path}", by_browser(handler), known) for path, handler in SCREENS),
        (rf"/ui/{PAGES}", by_browser(PlotPage), known),
        (rf"/ui/{SOCKETS}", BrowserPlot, known),
        *page_routes(signed_in, driver.rights.sign_in),
    ]
