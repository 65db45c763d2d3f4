"""Decides how a driver answers HTTP requests, depending on its role."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from tornado import httputil, routing, web

from computemesh.driver.api.base import JsonHandler, get_certificate_peer
from computemesh.models.drivers import DRIVERS_HEADER, LEADER_HEADER, NO_LEADER

HEALTH_PATH, READY_PATH, AGENT_PATH = "/healthz", "/readyz", "/v1/agent"


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether a driver can serve the API."""

    problem: str = ""
    """Why the driver is not ready, or empty if it is."""
    leading: bool = True
    """Whether it is the leader and has the lease. It then answers requests, although some may fail."""
    leader: str = ""
    """The API address of another driver that is the leader, if one is known."""
    addresses: tuple[str, ...] = ()
    """The API addresses of all drivers, if there can be several."""
    cause: str = ""
    """Details of `problem` for callers with a certificate. They can name the servers of the database and of etcd."""


class Gateway(routing.Router):
    """Passes requests to the leader's `application`, or refuses them.

    Parameters
    ----------
    get_readiness : callable
    browser_port : int, optional
        The port to which browsers are redirected, if it is not the port of the leader's API.

    Attributes
    ----------
    application : tornado.web.Application or None
        Set while this driver runs the leader's services.
    """

    def __init__(self, get_readiness: Callable[[], Readiness], browser_port: int | None = None) -> None:
        self.application: web.Application | None = None
        self._get_readiness = get_readiness
        arguments = {"get_readiness": get_readiness, "browser_port": browser_port}
        self._fallback = web.Application(
            [(HEALTH_PATH, _HealthHandler), (READY_PATH, _ReadyHandler, arguments), (".*", _RefusalHandler, arguments)],
            transforms=[self._build_transform()],
            log_function=lambda _handler: None,
        )

    def add_follower_routes(self, routes: Iterable[tuple[str, type[web.RequestHandler], Mapping[str, object]]]) -> None:
        """Serve these routes also as a follower. Their handlers must allow anonymous access."""
        self._fallback.add_handlers(
            ".*", [(path, handler, {**services, "auth": None}) for path, handler, services in routes]
        )

    def set_application(self, application: web.Application | None) -> None:
        """Start or stop passing requests to the leader's services."""
        self.application = application
        if application is not None:
            application.add_transform(self._build_transform())

    def find_handler(self, request: httputil.HTTPServerRequest, **_: Any) -> httputil.HTTPMessageDelegate:
        """Return the handler of a request."""
        if self.application is None or request.path in (HEALTH_PATH, READY_PATH):
            return self._fallback.find_handler(request)
        # Without the lease, the state may be outdated. Agents are still admitted, so that running work continues.
        accepted = self._get_readiness().leading or request.path == AGENT_PATH
        return (self.application if accepted else self._fallback).find_handler(request)

    def _build_transform(self) -> type[web.OutputTransform]:
        get_readiness = self._get_readiness

        class DriversHeader(web.OutputTransform):
            def transform_first_chunk(
                self, status_code: int, headers: httputil.HTTPHeaders, chunk: bytes, finishing: bool
            ) -> tuple[int, httputil.HTTPHeaders, bytes]:
                if addresses := get_readiness().addresses:
                    headers[DRIVERS_HEADER] = ",".join(addresses)
                return status_code, headers, chunk

        return DriversHeader


class _HealthHandler(JsonHandler):
    def get(self) -> None:
        self.write_json({"status": "ok"})

    head = get


class _RoleHandler(JsonHandler):
    def initialize(self, get_readiness: Callable[[], Readiness], browser_port: int | None) -> None:
        self.readiness, self.browser_port = get_readiness(), browser_port

    def refuse(self) -> None:
        self.set_header(LEADER_HEADER, self.readiness.leader or NO_LEADER)
        self.set_header("retry-after", 1)
        problem, cause = self.readiness.problem, self.readiness.cause
        if cause:
            problem += f" {cause}" if get_certificate_peer(self.request) else " See its log."
        self.write_json({"error": problem}, 503)


class _ReadyHandler(_RoleHandler):
    def get(self) -> None:
        if self.readiness.problem:
            self.refuse()
        else:
            self.write_json({"status": "ready"})

    head = get


class _RefusalHandler(_RoleHandler):
    def prepare(self) -> None:
        leader, request = self.readiness.leader, self.request
        is_page = request.path == "/" or request.path.startswith("/ui")
        if leader and request.method == "GET" and is_page and "text/html" in request.headers.get("accept", ""):
            address = f"{leader.rpartition(':')[0]}:{self.browser_port}" if self.browser_port else leader
            self.redirect(f"https://{address}{request.uri}", status=307)
        else:
            self.refuse()
