"""Static files and login of the dashboard, served by both the driver and ``mesh ui``.

The files are built by ``jupyterlab_ext/ui/build.py``. They contain no secrets and need no authentication.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from tornado import web

from computemesh.driver.api.base import JsonHandler, cookie_name, get_session_peer, require_same_origin
from computemesh.driver.api.operations import operation
from computemesh.driver.auth.sessions import SessionStore
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.protocol.dashboard import allowed_actions

if TYPE_CHECKING:
    from computemesh.driver.auth.service import AuthService

CONTENT_HASH = re.compile(r"\.[0-9a-f]{16}\.")
CONTENT_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
    ".webmanifest": "application/manifest+json",
}
SECURITY_HEADERS = {
    "content-security-policy": "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    + "; ".join(f"{kind}-src 'self'" for kind in ("connect", "frame", "img", "manifest", "script", "style", "worker")),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
}


class SignInRequest(Struct):
    """The secret of a login link, or a token. Only the driver accepts tokens."""

    secret: str = ""
    token: str = ""


class SessionInfo(Struct):
    """The signed-in user, and the actions that the dashboard offers to that user."""

    name: str
    actions: list[str]


@cache
def load_assets() -> dict[str, bytes]:
    """Return the contents of the static files by name."""
    return {file.name: file.read_bytes() for file in (Path(__file__).parents[1] / "page").iterdir()}


class AssetHandler(JsonHandler):
    """Serves static files."""

    @operation(produces=tuple(CONTENT_TYPES.values()))
    def get(self, name: str) -> None:
        """Return a file with security and caching headers."""
        name = name or "index.html"
        content = load_assets().get(name)
        if content is None:
            raise RequestRejectedError(f"File not found: {name}", 404)
        for header, value in SECURITY_HEADERS.items():
            self.set_header(header, value)
        self.set_header("content-type", CONTENT_TYPES[Path(name).suffix])
        # A file with a content hash in its name never changes.
        self.set_header("cache-control", "max-age=31536000, immutable" if CONTENT_HASH.search(name) else "no-cache")
        self.finish(content)


class SessionHandler(JsonHandler):
    """``/ui/session``."""

    def initialize(self, sessions: SessionStore, auth: AuthService | None) -> None:
        """Store the route's arguments."""
        self._sessions, self._auth = sessions, auth

    @operation(response=SessionInfo)
    def get(self) -> None:
        """Return the user's name and permitted actions."""
        try:
            peer = get_session_peer(self.request, self._sessions)
        except AuthenticationError as error:
            self.write_json({"error": str(error), "accepts_tokens": self._auth is not None}, 401)
            return
        self.write_json(SessionInfo(peer.name, allowed_actions(peer.role)))

    @operation()
    def post(self, *, body: SignInRequest) -> dict[str, str]:
        """Exchange a login secret or a token for a session cookie."""
        require_same_origin(self.request)
        address, seconds = self.request.remote_ip or "", self._sessions.lifetime
        if self._auth is None:
            cookie = self._sessions.redeem(body.secret)
        elif body.token:
            peer, seconds = self._auth.sign_in(body.token, address)
            cookie = self._sessions.create_session(peer, seconds)
        else:
            cookie = self._auth.redeem_login_secret(body.secret, address)
        self.set_cookie(
            cookie_name(self.request),
            cookie,
            path="/ui/",
            max_age=int(seconds),
            httponly=True,
            samesite="Strict",
            secure=self.request.protocol == "https",
        )
        return {}


def page_routes(sessions: SessionStore, auth: AuthService | None = None) -> list[Any]:
    """Return the routes for files and login. They must come after other ``/ui/`` routes."""
    return [
        (r"/ui", web.RedirectHandler, {"url": "/ui/", "permanent": False}),
        (r"/ui/session", SessionHandler, {"sessions": sessions, "auth": auth}),
        (r"/ui/([\w.-]*)", AssetHandler),
    ]
