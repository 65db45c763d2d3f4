"""Base classes of the HTTP handlers: JSON responses, error responses and authentication."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar
from weakref import WeakValueDictionary

from tornado import web
from tornado.httputil import HTTPServerRequest

from computemesh.driver.api.validation import check_value
from computemesh.driver.auth.sessions import SessionStore
from computemesh.driver.state.caller import Caller, set_caller
from computemesh.exceptions import AuthenticationError, ComputeMeshError, RequestRejectedError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role, parse_peer

if TYPE_CHECKING:
    from computemesh.driver.auth.service import AuthService

MEMBER_ROLES = frozenset({Role.NODE, Role.USER, Role.ADMIN, Role.DRIVER})
USER_ROLES = frozenset({Role.USER, Role.ADMIN})
ADMIN_ROLES = frozenset({Role.ADMIN})
MAX_BODY_SIZE = 8 * 2**20
MAX_PENDING_SIZE = 256 * 2**20
"""Bytes for the requests of one caller that are being handled. A request can outlive its connection."""
REQUEST_SIZE = 2**18
"""Bytes that a request without a body is charged."""


class JsonHandler(web.RequestHandler):
    """A handler with JSON requests, responses and errors."""

    def set_default_headers(self) -> None:
        """Disable content type sniffing in browsers."""
        self.set_header("x-content-type-options", "nosniff")

    def prepare(self) -> None:
        """Attribute the records of this request to its source address."""
        set_caller(Caller(address=self.request.remote_ip or ""))

    def decode_argument(self, value: bytes, name: str | None = None) -> str:
        """Decode and check a path or query argument."""
        text = value.decode(errors="surrogateescape")
        check_value(text, (name or "path",))
        return text

    def write_json(self, data: object, status: int = 200) -> None:
        """Finish the response with `data` as JSON. It can contain models."""
        self.set_status(status)
        self.set_header("content-type", "application/json")
        self.finish(json.dumps(data, default=to_builtins))

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        """Respond with ``{"error": message}``."""
        error = kwargs.get("exc_info", (None, None, None))[1]
        if isinstance(error, RequestRejectedError):
            self.write_json({"error": str(error)}, error.status)
        elif isinstance(error, ComputeMeshError):
            self.write_json({"error": str(error)}, 401 if isinstance(error, AuthenticationError) else 400)
        else:
            self.write_json({"error": f"{self.request.method} {self.request.path}: {self._reason}"}, status_code)

    def log_exception(
        self, typ: type[BaseException] | None, value: BaseException | None, tb: TracebackType | None
    ) -> None:
        """Log only unexpected exceptions."""
        if not isinstance(value, ComputeMeshError):
            super().log_exception(typ, value, tb)


class ApiHandler(JsonHandler):
    """A handler that authenticates the caller and checks its role.

    A subclass declares the services that it needs as annotated attributes. Its route supplies them.
    """

    allowed_roles: ClassVar[frozenset[Role] | None] = USER_ROLES
    """None allows anonymous access."""
    _pending_sizes: ClassVar[Counter[str]] = Counter()
    _locks: ClassVar[WeakValueDictionary[tuple[type[ApiHandler], str], asyncio.Lock]] = WeakValueDictionary()

    def initialize(self, auth: AuthService, use_session: bool = False, **services: object) -> None:
        """Store the services. If `use_session` is set, a session cookie replaces the client certificate."""
        self.auth, self.use_session = auth, use_session
        vars(self).update(services)

    def prepare(self) -> None:
        """Authenticate the caller as `peer`, and reject it unless its role is allowed."""
        super().prepare()
        if self.allowed_roles is None:
            return
        self.peer = self.auth.authenticate(self._identify_caller())
        set_caller(Caller(self.peer.name, self.remote_ip))
        if self.peer.role not in self.allowed_roles:
            required = " or ".join(sorted(self.allowed_roles))
            raise RequestRejectedError(
                f"This requires the {required} role, but your role is {self.peer.role}. Ask an administrator.", 403
            )
        if self.request.method != "GET":
            self.auth.check_change_rate(self.peer)
        self.reserve_memory()

    @property
    def client_name(self) -> str:
        """The name under which the caller's memory is counted."""
        return self.peer.name

    def reserve_memory(self, size: int = 0) -> None:
        """Charge the caller for this request until the handler returns. Reject it above `MAX_PENDING_SIZE`.

        `size` is the number of bytes of a body that has not arrived yet.
        """
        name, sizes, size = self.client_name, self._pending_sizes, size or REQUEST_SIZE + len(self.request.body)
        if sizes[name] + size > MAX_PENDING_SIZE:
            raise RequestRejectedError(f"{name} has too many requests in progress. Try again in a minute.", 429)
        if (task := asyncio.current_task()) is not None:  # Tornado runs each handler in its own task.
            sizes[name] += size
            task.add_done_callback(lambda _task: sizes.subtract({name: size}))

    @property
    def caller_lock(self) -> asyncio.Lock:
        """A lock for the caller's requests to this handler class. Hold it while building a large response."""
        return self._locks.setdefault((type(self), self.peer.name), asyncio.Lock())

    @property
    def remote_ip(self) -> str:
        """The caller's IP address."""
        return self.request.remote_ip or ""

    @property
    def requested_host(self) -> str:
        """The host name or address at which the caller reached the driver, without the port."""
        host = self.request.host or "127.0.0.1"
        name, _, port = host.rpartition(":")
        return (name if port.isdigit() else host).strip("[]")

    def _identify_caller(self) -> Peer | None:
        if self.use_session:
            return get_session_peer(self.request, self.auth.sessions)
        # Otherwise any website could use a client certificate that is installed in the browser.
        if "Origin" in self.request.headers:
            raise RequestRejectedError("Web pages cannot call this API. Run `mesh ui` to open the dashboard.", 403)
        return get_certificate_peer(self.request)


class NotFoundHandler(ApiHandler):
    """Handles all unknown paths."""

    def prepare(self) -> None:
        """Respond with 404 to authenticated callers."""
        super().prepare()
        raise RequestRejectedError(f"Unknown path {self.request.path}. Check the driver's version.", 404)


def get_certificate_peer(request: HTTPServerRequest) -> Peer | None:
    """Return the identity in the request's client certificate, if any."""
    try:
        fields, der = request.get_ssl_certificate(), request.get_ssl_certificate(binary_form=True)
    except (AttributeError, OSError):  # The connection has closed, and Tornado may have dropped its socket.
        return None
    return parse_peer(fields, der) if isinstance(fields, dict) and isinstance(der, bytes) else None


def get_session_peer(request: HTTPServerRequest, sessions: SessionStore) -> Peer:
    """Return the signed-in user of a same-origin request. Raise `AuthenticationError` if there is none."""
    require_same_origin(request)
    cookie = request.cookies.get(cookie_name(request))
    return sessions.authenticate(cookie.value if cookie else "")


def require_same_origin(request: HTTPServerRequest) -> None:
    """Reject cross-origin requests. Browsers send the Origin header with all requests except plain GETs."""
    origin = request.headers.get("Origin")
    if origin != f"{request.protocol}://{request.host}" and (origin or request.method != "GET"):
        raise RequestRejectedError(f"Cross-origin requests from {origin or 'an unknown site'} are not allowed.", 403)


def cookie_name(request: HTTPServerRequest) -> str:
    """Return the name of the session cookie. It includes the port, because browsers share cookies across ports."""
    return "mesh-" + "".join(filter(str.isalnum, request.host.rpartition(":")[2]))
