"""Each route of the panel in a real Jupyter server: who may use it, and what counts as activity."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, ClassVar

import pytest
from jupyter_server.auth.authorizer import Authorizer
from jupyter_server.serverapp import ServerApp
from tornado import httpclient, websocket
from traitlets.config import Config

from computemesh.exceptions import RequestRejectedError
from computemesh.jupyterlab_ext import handlers as acting
from computemesh.security.certificates import Role
from computemesh.security.credentials import HOME_VARIABLE

KNOWN = {"Authorization": "token right"}
GETS = ("actions", "summary", "plots/", "plots/individual-progress")
SOCKETS = ("feed", "plots/individual-progress/ws")

OTHERS = ("ipyparallel", "jupyter_lsp", "jupyter_server_terminals", "jupyterlab", "notebook_shim")
"""Extensions that may be installed here too, and take their time to start."""


class Allows(Authorizer):
    """Lets people do with the mesh what a test says."""

    actions: ClassVar[set[str]] = set()

    def is_authorized(self, handler: Any, user: Any, action: str, resource: str) -> bool:
        return resource != acting.RESOURCE or action in self.actions


class Driver:
    """Does what it is told, but cordons for nobody."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def post(self, path: str, body: Any) -> dict[str, str]:
        if path.endswith("/cordon"):
            raise RequestRejectedError("A user certificate may not do this", 403)
        return {"asked": path}


class Jupyter:
    """A Jupyter server in this process."""

    def __init__(self, app: ServerApp) -> None:
        self.app = app
        self.origin = f"http://127.0.0.1:{app.port}"

    async def ask(self, path: str, body: object = None, **headers: str) -> tuple[int, Any]:
        """Return the status and the answer."""
        request = {"method": "POST", "body": json.dumps(body)} if body is not None else {}
        found = await httpclient.AsyncHTTPClient().fetch(
            f"{self.origin}/base/computemesh/{path}",
            headers=headers, raise_error=False, follow_redirects=False, **request,
        )  # fmt: skip
        return found.code, json.loads(found.body or b"{}") if "json" in found.headers["content-type"] else None

    async def opens(self, path: str, **headers: str) -> bool:
        """Whether a WebSocket does; else it is forbidden."""
        url = f"{self.origin}/base/computemesh/{path}".replace("http", "ws", 1)
        try:
            (await websocket.websocket_connect(httpclient.HTTPRequest(url, headers=headers))).close()
            return True
        except httpclient.HTTPClientError as error:
            if error.code != 403:
                raise
            return False


@pytest.fixture
async def jupyter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Jupyter]:
    for kind in ("CONFIG", "DATA", "RUNTIME"):
        monkeypatch.setenv(f"JUPYTER_{kind}_DIR", str(tmp_path / kind))
    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path))
    monkeypatch.setattr(Allows, "actions", {"read", "write"})
    monkeypatch.setattr(ServerApp, "init_signal", lambda _: None)
    settings = {
        "ip": "127.0.0.1", "port": 0, "base_url": "/base/", "allow_root": True, "root_dir": str(tmp_path),
        "authorizer_class": Allows, "log_level": "ERROR",
        "jpserver_extensions": {"computemesh.jupyterlab_ext": True, **dict.fromkeys(OTHERS, False)},
    }  # fmt: skip
    app = ServerApp(config=Config({"ServerApp": settings, "IdentityProvider": {"token": "right"}}))
    app.initialize(argv=[])
    try:
        yield Jupyter(app)
    finally:
        await app._cleanup()


async def test_nobody_gets_anywhere_without_a_login(jupyter: Jupyter):
    for path in GETS:
        assert (await jupyter.ask(path))[0] in (302, 403), path
        assert (await jupyter.ask(path, Authorization="token wrong"))[0] in (302, 403), path
    assert (await jupyter.ask("actions", {"action": "stop", "key": "x"}))[0] == 403
    for path in SOCKETS:
        assert not await jupyter.opens(path)
        assert not await jupyter.opens(path, Authorization="token wrong")
        assert await jupyter.opens(path, **KNOWN)


async def test_another_sites_page_can_do_nothing_with_the_users_cookie(jupyter: Jupyter, monkeypatch):
    monkeypatch.setattr(acting, "DriverClient", Driver)
    monkeypatch.setattr(acting, "find_identity", lambda _: None)
    cookies = await logged_in(jupyter)
    order = {"action": "stop", "key": "x"}
    assert (await jupyter.ask("actions", order, Cookie=cookies))[0] == 403, "it cannot read the token against forgery"
    own = {"Cookie": f"{cookies}; _xsrf=a1", "X-XSRFToken": "a1"}
    assert await jupyter.ask("actions", order, **own) == (200, {"asked": "/v1/stop"})
    for path in SOCKETS:
        assert await jupyter.opens(path, Cookie=cookies, Origin=jupyter.origin)
        assert not await jupyter.opens(path, Cookie=cookies, Origin="https://evil.example")


async def logged_in(jupyter: Jupyter) -> str:
    """Log in as a browser does, and return its cookies."""
    url = f"{jupyter.origin}/base/login?next=%2Fbase%2F&token=right"
    found = await httpclient.AsyncHTTPClient().fetch(url, follow_redirects=False, raise_error=False)
    return "; ".join(each.partition(";")[0] for each in found.headers.get_list("Set-Cookie"))


async def test_who_may_only_read_orders_nothing_and_who_may_not_sees_nothing(jupyter: Jupyter, monkeypatch):
    monkeypatch.setattr(Allows, "actions", {"read"})
    assert (await jupyter.ask("actions", **KNOWN))[0] == 200
    assert (await jupyter.ask("actions", {"action": "stop", "key": "x"}, **KNOWN))[0] == 403
    assert await jupyter.opens("feed", **KNOWN)
    monkeypatch.setattr(Allows, "actions", set())
    for path in GETS:
        assert (await jupyter.ask(path, **KNOWN))[0] == 403, path
    assert [await jupyter.opens(path, **KNOWN) for path in SOCKETS] == [False, False]


async def test_an_open_page_is_no_activity_and_an_order_is(jupyter: Jupyter, monkeypatch):
    monkeypatch.setattr(acting, "DriverClient", Driver)
    monkeypatch.setattr(acting, "find_identity", lambda _: acting_as(Role.USER))
    last: Callable[[], Any] = lambda: jupyter.app.web_app.settings.get("api_last_activity")  # noqa: E731
    before = last()
    assert (await jupyter.ask("actions", **KNOWN))[1]["name"] == "ada"
    assert await jupyter.ask("actions", {"details": "node", "name": "desk"}, **KNOWN) == (
        200,
        {"asked": "/v1/details/node"},
    )
    await jupyter.ask("summary", **KNOWN)
    assert last() == before
    refused = await jupyter.ask("actions", {"action": "cordon", "node": "desk"}, **KNOWN)
    assert refused == (403, {"error": "A user certificate may not do this"})
    assert last() != before


def acting_as(role: Role) -> Any:
    return type("Identity", (), {"name": "ada", "role": role})
