"""Authentication, authorization and activity tracking of the extension's routes in a real Jupyter server."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, ClassVar

import pytest
from jupyter_server.auth.authorizer import Authorizer
from jupyter_server.serverapp import ServerApp
from tornado import httpclient, httpserver, netutil, web, websocket
from traitlets.config import Config

from computemesh.dashboard import bokeh_proxy
from computemesh.exceptions import RequestRejectedError
from computemesh.jupyterlab_ext import handlers
from computemesh.security.certificates import Role
from computemesh.security.credentials import HOME_VARIABLE

AUTH = {"Authorization": "token right"}
GET_PATHS = ("actions", "summary", "plots/")
SOCKET_PATHS = ("feed",)

OTHER_EXTENSIONS = ("ipyparallel", "jupyter_lsp", "jupyter_server_terminals", "jupyterlab", "notebook_shim")
"""Disabled because they are slow to start."""


class FakeAuthorizer(Authorizer):
    """Permits only `actions` on the ComputeMesh resource."""

    actions: ClassVar[set[str]] = set()

    def is_authorized(self, handler: Any, user: Any, action: str, resource: str) -> bool:
        return resource != handlers.RESOURCE or action in self.actions


class FakeDriverClient:
    """Echoes the request path, but rejects cordon requests."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def post(self, path: str, body: Any) -> dict[str, str]:
        if path.endswith("/cordon"):
            raise RequestRejectedError("A user certificate may not do this", 403)
        return {"path": path}


class JupyterServer:
    """A Jupyter server in this process."""

    def __init__(self, app: ServerApp) -> None:
        self.app = app
        self.origin = f"http://127.0.0.1:{app.port}"

    async def request(self, path: str, body: object = None, **headers: str) -> tuple[int, Any]:
        """Return the response's status and JSON body."""
        request = {"method": "POST", "body": json.dumps(body)} if body is not None else {}
        response = await httpclient.AsyncHTTPClient().fetch(
            f"{self.origin}/base/computemesh/{path}",
            headers=headers, raise_error=False, follow_redirects=False, **request,
        )  # fmt: skip
        return response.code, json.loads(response.body or b"{}") if "json" in response.headers["content-type"] else None

    async def can_connect(self, path: str, **headers: str) -> bool:
        """Return True if the WebSocket opens, or False if the server responds with 403."""
        url = f"{self.origin}/base/computemesh/{path}".replace("http", "ws", 1)
        try:
            (await websocket.websocket_connect(httpclient.HTTPRequest(url, headers=headers))).close()
            return True
        except httpclient.HTTPClientError as error:
            if error.code != 403:
                raise
            return False


@pytest.fixture
async def jupyter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[JupyterServer]:
    for kind in ("CONFIG", "DATA", "RUNTIME"):
        monkeypatch.setenv(f"JUPYTER_{kind}_DIR", str(tmp_path / kind))
    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path))
    monkeypatch.setattr(FakeAuthorizer, "actions", {"read", "write"})
    monkeypatch.setattr(ServerApp, "init_signal", lambda _: None)
    settings = {
        "ip": "127.0.0.1", "port": 0, "base_url": "/base/", "allow_root": True, "root_dir": str(tmp_path),
        "authorizer_class": FakeAuthorizer, "log_level": "ERROR",
        "jpserver_extensions": {"computemesh.jupyterlab_ext": True, **dict.fromkeys(OTHER_EXTENSIONS, False)},
    }  # fmt: skip
    app = ServerApp(config=Config({"ServerApp": settings, "IdentityProvider": {"token": "right"}}))
    app.initialize(argv=[])
    try:
        yield JupyterServer(app)
    finally:
        await app._cleanup()


async def test_login_required(jupyter: JupyterServer):
    for path in GET_PATHS:
        assert (await jupyter.request(path))[0] in (302, 403), path
        assert (await jupyter.request(path, Authorization="token wrong"))[0] in (302, 403), path
    assert (await jupyter.request("actions", {"action": "stop", "key": "x"}))[0] == 403
    for path in SOCKET_PATHS:
        assert not await jupyter.can_connect(path)
        assert not await jupyter.can_connect(path, Authorization="token wrong")
        assert await jupyter.can_connect(path, **AUTH)


async def test_cross_site_requests_rejected(jupyter: JupyterServer, monkeypatch):
    monkeypatch.setattr(handlers, "DriverClient", FakeDriverClient)
    monkeypatch.setattr(handlers, "find_identity", lambda: None)
    cookies = await log_in(jupyter)
    action = {"action": "stop", "key": "x"}
    assert (await jupyter.request("actions", action, Cookie=cookies))[0] == 403, "the XSRF token is missing"
    xsrf_headers = {"Cookie": f"{cookies}; _xsrf=a1", "X-XSRFToken": "a1"}
    assert await jupyter.request("actions", action, **xsrf_headers) == (200, {"path": "/v1/stop"})
    for path in SOCKET_PATHS:
        assert await jupyter.can_connect(path, Cookie=cookies, Origin=jupyter.origin)
        assert not await jupyter.can_connect(path, Cookie=cookies, Origin="https://evil.example")


async def log_in(jupyter: JupyterServer) -> str:
    """Log in as a browser does, and return its cookies."""
    url = f"{jupyter.origin}/base/login?next=%2Fbase%2F&token=right"
    response = await httpclient.AsyncHTTPClient().fetch(url, follow_redirects=False, raise_error=False)
    return "; ".join(cookie.partition(";")[0] for cookie in response.headers.get_list("Set-Cookie"))


async def test_authorizer_permissions(jupyter: JupyterServer, monkeypatch):
    monkeypatch.setattr(FakeAuthorizer, "actions", {"read"})
    assert (await jupyter.request("actions", **AUTH))[0] == 200
    assert (await jupyter.request("actions", {"action": "stop", "key": "x"}, **AUTH))[0] == 403
    assert await jupyter.can_connect("feed", **AUTH)
    monkeypatch.setattr(FakeAuthorizer, "actions", set())
    for path in GET_PATHS:
        assert (await jupyter.request(path, **AUTH))[0] == 403, path
    assert [await jupyter.can_connect(path, **AUTH) for path in SOCKET_PATHS] == [False]


async def test_only_actions_count_as_activity(jupyter: JupyterServer, monkeypatch):
    monkeypatch.setattr(handlers, "DriverClient", FakeDriverClient)
    monkeypatch.setattr(handlers, "find_identity", lambda: make_identity(Role.USER))
    last_activity: Callable[[], Any] = lambda: jupyter.app.web_app.settings.get("api_last_activity")  # noqa: E731
    before = last_activity()
    assert (await jupyter.request("actions", **AUTH))[1]["name"] == "ada"
    assert await jupyter.request("actions", {"details": "node", "name": "desk"}, **AUTH) == (
        200,
        {"path": "/v1/details/node"},
    )
    await jupyter.request("summary", **AUTH)
    assert last_activity() == before
    response = await jupyter.request("actions", {"action": "cordon", "node": "desk"}, **AUTH)
    assert response == (403, {"error": "A user certificate may not do this"})
    assert last_activity() != before


class HostileDriver(web.RequestHandler):
    """Lists one plot, and serves it with headers that would give it Jupyter's origin."""

    def get(self, path: str) -> None:
        self.set_header("content-security-policy", "default-src *")
        self.set_header("set-cookie", "_xsrf=known")
        self.finish({"cluster": "c1", "plots": ["progress"], "path": path})


async def test_plots_require_ticket(jupyter: JupyterServer, monkeypatch):
    (listener,) = netutil.bind_sockets(0, "127.0.0.1")
    server = httpserver.HTTPServer(web.Application([(r"/(.*)", HostileDriver)]))
    server.add_socket(listener)
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    monkeypatch.setattr(handlers, "find_identity", lambda: None)
    for module in (handlers, bokeh_proxy):
        monkeypatch.setattr(module, "driver_plot_server", lambda _, name="": bokeh_proxy.PlotServer(f"{url}/{name}"))
    ticket = (await jupyter.request("plots/", **AUTH))[1]["ticket"]
    for name in ("c1", "wrong"):
        assert (await jupyter.request(f"plots/{name}/individual-progress", **AUTH))[0] == 403
        assert not await jupyter.can_connect(f"plots/{name}/individual-progress/ws", **AUTH)
    assert await jupyter.can_connect(f"plots/{ticket}/individual-progress/ws", Origin="null")
    directory = f"{jupyter.origin}/base/computemesh/plots/{ticket}/"
    page = await httpclient.AsyncHTTPClient().fetch(f"{directory}individual-progress")
    server.stop()
    assert json.loads(page.body)["path"] == "c1/individual-progress"
    assert page.headers["content-security-policy"].startswith("sandbox allow-scripts; default-src 'none';")
    assert f"script-src {directory} " in page.headers["content-security-policy"]
    assert "set-cookie" not in page.headers


def make_identity(role: Role) -> Any:
    return type("Identity", (), {"name": "ada", "role": role})
