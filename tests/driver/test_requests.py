"""Malformed requests and failed token attempts, sent to a driver's API in this process."""

import asyncio
import datetime
import json
import re
import ssl
from types import SimpleNamespace

import pytest
from tornado.httpclient import AsyncHTTPClient
from tornado.netutil import bind_sockets

from computemesh.driver.api.openapi import build_document
from computemesh.driver.api.server import ApiServer
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.routes import create_api_application
from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import enroll
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity


@pytest.fixture
async def api(tmp_path):
    [socket] = bind_sockets(0, "127.0.0.1")
    listen = ListenConfig(tmp_path, "127.0.0.1", socket.getsockname()[1], 1)
    driver = create_driver(listen, datetime.datetime.now(datetime.UTC))
    application, settings = create_api_application(driver, None), driver.auth.settings
    server = ApiServer(application, driver.identity.server_context(optional=True))
    server.add_sockets([socket])
    origin, admin = f"https://{settings.address}", load_identity(tmp_path / "admin").client_context((Role.DRIVER,))
    headers = {"Origin": origin}

    async def send(method: str, path: str, body: object = None, context: ssl.SSLContext = admin):
        """Return the status and the error message. A string is sent unchanged."""
        response = await AsyncHTTPClient().fetch(
            origin + path,
            method=method,
            body=body if body is None or isinstance(body, str) else json.dumps(body),
            headers=headers if path.startswith("/ui/") else {},
            ssl_options=context,
            raise_error=False,
        )
        if cookie := response.headers.get("Set-Cookie"):
            headers["Cookie"] = cookie.partition(";")[0]
        return response.code, json.loads(response.body)["error"] if response.code >= 400 else ""

    def create_token(role: Role = Role.USER) -> str:
        return driver.auth.create_token(role, 600, 1, "", (), ())["token"]

    async def join(token: str, **options):
        directory = tmp_path / token[:6]
        return await asyncio.to_thread(enroll, settings.address, settings.authority.pin, token, directory, **options)

    assert await send("POST", "/ui/session", {"token": create_token(Role.ADMIN)}) == (200, "")
    yield SimpleNamespace(driver=driver, application=application, send=send, create_token=create_token, join=join)
    server.stop()
    await server.close_all_connections()
    await driver.stop()
    driver.drivers.own.sockets.rmdir()


async def assert_rejected(api, method, path, body=None, message="", **options):
    before = api.driver.events.last_sequence
    status, error = await api.send(method, path, body, **options)
    assert (status, api.driver.events.last_sequence) == (400, before), (path, body, error)
    assert message in error, (path, body)


async def test_malformed_bodies(api):
    paths = [
        re.sub(r"{\w+}", "desk", path)
        for path, methods in build_document(api.application)["paths"].items()
        if "application/json" in methods.get("post", {}).get("requestBody", {}).get("content", ())
        and methods["post"]["security"] != [{"key": []}]  # See test_openai_api.py.
    ]
    assert {"/v1/why", "/v1/enroll", "/ui/session", "/ui/v1/nodes/desk/drain"} <= set(paths)
    surrogates = dict.fromkeys(("key", "name", "node", "request", "secret", "token"), "\ud800")
    paths.remove("/v1/jobs")  # decodes its own body
    for body in ("[]", "null", '{"spec": ' + "[" * 50_000, {"spec": surrogates}):
        await assert_rejected(api, "POST", "/v1/jobs", body, "The job is malformed")
    for path in paths:
        await assert_rejected(api, "POST", path, "[]", "must be a JSON object")
        await assert_rejected(api, "POST", path, "null", "must be a JSON object")
        await assert_rejected(api, "POST", path, "[" * 50_000, "not JSON")
        await assert_rejected(api, "POST", path, surrogates, "lone surrogates")


async def test_invalid_fields(api):
    for path, body, message in [
        ("/v1/tokens", '{"lifetime": 5, "uses": 1e999}', "Invalid uses=inf. Use a finite number."),
        ("/v1/tokens", '{"lifetime": 1e999}', "Invalid lifetime=inf"),
        ("/v1/tokens", '{"lifetime": NaN}', "Invalid lifetime=nan"),
        ("/v1/tokens", {"lifetime": 1e300}, "Use a number that is greater than 0 and at most"),
        ("/v1/tokens", {"lifetime": 10**400}, "64 bits"),
        ("/v1/tokens", {"lifetime": 5, "networks": "x"}, "Invalid networks='x'"),
        ("/v1/tokens", {"lifetime": 5, "networks": ["x"]}, "Invalid network 'x'"),
        ("/v1/tokens", {"lifetime": 5, "network": ["10.0.0.0/8"]}, "unknown field `network`. The fields are"),
        ("/v1/tokens", {"lifetime": 5, " - at `$.a[0]": 1}, "unknown field"),
        ("/v1/tokens", {"lifetime": 5, "pools": ["a", 1]}, "Invalid pools[1]=1"),
        ("/v1/tokens", {"lifetime": 5, "role": "driver"}, "Use one of admin, node, user."),
        ("/v1/tokens", {}, "missing required field `lifetime`"),
        ("/v1/why", {"key": ""}, "Invalid key=''. Use a non-empty string."),
        ("/v1/why", {"key": "a\0"}, "NUL"),
        ("/v1/why", {"key": "a", "\udfff": 1}, "lone surrogates"),
        ("/v1/why", '{"key": "a", "extra": ' + "[" * 100 + "]" * 100 + "}", "levels of nesting"),
        ("/v1/wheels", {"sizes": {"a": -1}}, "Invalid sizes="),
    ]:
        await assert_rejected(api, "POST", path, body, message)


async def test_invalid_arguments(api):
    node = (await api.join(api.create_token(Role.NODE), name="desk")).client_context((Role.DRIVER,))
    for value in ("%C2%B2", "9" * 5000, "-1", "", "%00"):
        await assert_rejected(api, "GET", f"/v1/events?count={value}", message="Invalid count=")
        await assert_rejected(api, "GET", f"/v1/throughput?bytes={value}", message="Invalid bytes=", context=node)
    for path, message in [
        ("/v1/events?count=1&count=2", "Pass it once"),
        ("/v1/failures?count=" + "9" * 19, "64 bits"),
        ("/v1/savings?days=nan", "Invalid days="),
        ("/v1/savings?by=x", "Use one of day, node, pool, site, user."),
        ("/v1/audit?user=%ED%A0%80", "lone surrogates"),
        ("/v1/nodes/%00", "NUL"),
        ("/v1/environments/%ED%A0%80", "lone surrogates"),
    ]:
        await assert_rejected(api, "GET", path, message=message)


async def test_lockout_blocks_only_tokens(api):
    used, valid = api.create_token(), api.create_token()
    user = await api.join(used)
    for token in ("abcdef.guess", used):
        with pytest.raises(RequestRejectedError, match="not known|already used"):
            await api.join(token)
    with pytest.raises(RequestRejectedError, match="has the user role"):  # The token is valid, so this is not counted.
        await api.join(valid, roles=[Role.NODE])
    await api.join(api.create_token())  # This does not reset the count.
    for body, status in (({"token": "abcdef.guess"}, 403), ({"secret": "guess"}, 401), ({"secret": "guess"}, 401)):
        assert (await api.send("POST", "/ui/session", body))[0] == status

    with pytest.raises(RequestRejectedError, match=r"from 127.0.0.1 are blocked.*Try again in \d+ min \d+ s"):
        await api.join(valid)
    for body in ({"token": valid}, {"secret": "guess"}):
        assert (await api.send("POST", "/ui/session", body))[0] == 429
    assert api.driver.events.state.tokens[valid[:6]].uses == 1
    assert await api.send("GET", "/v1/nodes", context=user.client_context((Role.DRIVER,))) == (200, "")
    assert await api.send("GET", "/ui/session") == (200, "")
    [event] = [record for record in api.driver.events.newest(100) if record.kind == "address-locked-out"]
    assert (event.source, event.data) == ("127.0.0.1", {"address": "localhost", "duration": 900})


async def test_lockout_covers_ipv6_network(api):
    for index in range(5):
        with pytest.raises(RequestRejectedError, match="not known"):
            api.driver.auth.sign_in("abcdef.guess", f"2001:db8::{index}")
    with pytest.raises(RequestRejectedError, match="blocked"):
        api.driver.auth.sign_in(api.create_token(), "2001:db8::ffff")
    api.driver.auth.sign_in(api.create_token(), "2001:db8:1::1")
