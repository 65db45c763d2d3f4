"""What is shown around a notebook beside the feed: the mesh at a glance, and Dask's own plots."""

from __future__ import annotations

import secrets

from computemesh.certificates import Peer, Role
from computemesh.errors import Refused
from computemesh.node import Harvest, Health
from computemesh.plots import PAGES, SOCKETS, PlotServer, PlotSocket

from .driver import Driver
from .feed_socket import PING_SECONDS
from .http import PEOPLE, Handler
from .peer_socket import PeerSocket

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
    await driver.child.ask("plots", timeout=DRAWING_SECONDS)
    return PlotServer("http://scheduler", socket=str(driver.settings.child.plots))


def check_plot(path: str, peer: Peer | None) -> None:
    """Raise `Refused` where `path` is of a plot that `peer` may not see."""
    if path.startswith(f"individual-{ERRORS}") and (peer is None or peer.role is not Role.ADMIN):
        raise Refused("What tasks have raised is shown to administrators alone, and on a task's page to its owner", 403)


class Glance(Handler):
    """The mesh in two numbers."""

    async def get(self) -> None:
        """Return how many nodes are lent now, and how many tasks of who asks run."""
        lent = [
            node
            for node in self.driver.nodes()
            if node.health is Health.ALIVE and node.harvest is Harvest.LENDING and node.worker
        ]
        self.answer({"lent": len(lent), **await self.driver.child.ask("running-for", user=self.peer.name)})


class PlotPage(Handler):
    """Dask's plots."""

    async def get(self, path: str) -> None:
        """Return a plot's page or one of its files; without a path, the plots' names."""
        if not path:
            names = (await self.driver.child.ask("plots", timeout=DRAWING_SECONDS))["plots"]
            self.answer({"plots": [name for name in names if name != ERRORS or self.peer.role is Role.ADMIN]})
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
            except Refused as error:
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
    return [(r"/v1/glance", Glance, known), (rf"/v1/{PAGES}", PlotPage, known), (rf"/v1/{SOCKETS}", PlotPeer, known)]
