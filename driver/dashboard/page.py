"""The page that shows the mesh in a browser: its files, signing in, and whom a request from it comes from.

The driver serves it, and `mesh ui` on the user's own machine. Its files are built by ``jupyterlab_ext/ui/build.py`` and
hold nothing secret.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from tornado import web

from computemesh.driver.api.base import JsonHandler, cookie_name, get_session_peer, require_same_origin
from computemesh.driver.auth.sessions import SessionStore
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.protocol.dashboard import allowed_actions
from computemesh.security.certificates import Peer

ByToken = Callable[[str, str], tuple[Peer, float]]
"""Trades a token, from an address, for whom it stands for and for how many seconds."""
HASHED = re.compile(r"\.[0-9a-f]{16}\.")
TYPES = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
    ".webmanifest": "application/manifest+json",
}
HEADERS = {
    "content-security-policy": "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    + "; ".join(f"{kind}-src 'self'" for kind in ("connect", "frame", "img", "manifest", "script", "style", "worker")),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
}


@cache
def page_files() -> dict[str, bytes]:
    """Return the page's files by name."""
    return {file.name: file.read_bytes() for file in (Path(__file__).parents[1] / "page").iterdir()}


class PageFile(JsonHandler):
    """One of the page's files."""

    def get(self, name: str) -> None:
        """Return it."""
        name = name or "index.html"
        found = page_files().get(name)
        if found is None:
            raise RequestRejectedError(f"The page has no {name}", 404)
        for header, value in HEADERS.items():
            self.set_header(header, value)
        self.set_header("content-type", TYPES[Path(name).suffix])
        # A name with a hash in it always means the same bytes.
        self.set_header("cache-control", "max-age=31536000, immutable" if HASHED.search(name) else "no-cache")
        self.finish(found)


class SessionHandler(JsonHandler):
    """A browser's session."""

    def initialize(self, signed_in: SessionStore, by_token: ByToken | None) -> None:
        """Keep both; called by tornado."""
        self._signed_in, self._by_token = signed_in, by_token

    def get(self) -> None:
        """Say who this is, and what the page may offer."""
        try:
            peer = get_session_peer(self.request, self._signed_in)
        except AuthenticationError as error:
            self.write_json({"error": str(error), "accepts_tokens": self._by_token is not None}, 401)
            return
        self.write_json({"name": peer.name, "actions": allowed_actions(peer.role)})

    def post(self) -> None:
        """Trade the secret of an address, or a token, for a cookie."""
        require_same_origin(self.request)
        asked = self.json_body()
        secret, token = (str(asked.get(word, "")) for word in ("secret", "token"))
        if token and self._by_token is not None:
            peer, seconds = self._by_token(token, self.request.remote_ip or "")
            cookie = self._signed_in.create_session(peer, seconds)
        else:
            cookie, seconds = self._signed_in.redeem(secret), self._signed_in.lifetime
        self.set_cookie(
            cookie_name(self.request),
            cookie,
            path="/ui/",
            max_age=int(seconds),
            httponly=True,
            samesite="Strict",
            secure=self.request.protocol == "https",
        )
        self.write_json({})


def page_routes(signed_in: SessionStore, by_token: ByToken | None = None) -> list[Any]:
    """Return the routes of the page itself; those of its feed and orders come before them."""
    return [
        (r"/ui", web.RedirectHandler, {"url": "/ui/", "permanent": False}),
        (r"/ui/session", SessionHandler, {"signed_in": signed_in, "by_token": by_token}),
        (r"/ui/([\w.-]*)", PageFile),
    ]
