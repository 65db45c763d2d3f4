"""Wiring and access rules of the URL table."""

import datetime
import inspect
from collections import defaultdict
from unittest.mock import Mock

import pytest
from tornado import web

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.nodes import NodeHandler
from computemesh.driver.api.openapi import build_document
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.routes import create_api_application
from computemesh.protocol.dashboard import NODE_ACTIONS, OWNER_ACTIONS
from computemesh.security.certificates import Role


async def test_routes(tmp_path):
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))
    anonymous = set()
    for rule in create_api_application(driver, None).wildcard_router.rules:
        handler, arguments, path = rule.target, rule.target_kwargs, rule.matcher.regex.pattern
        if not issubclass(handler, ApiHandler):
            continue
        bases = [base for base in handler.__mro__ if base.__module__.startswith("computemesh.driver")]
        services = {name for base in bases for name in inspect.get_annotations(base) if not hasattr(handler, name)}
        assert services <= arguments.keys(), path
        assert arguments.get("use_session", False) == path.startswith("/ui/"), path
        if handler.allowed_roles is None:
            anonymous.add(handler.__name__)
    assert anonymous == {"EnrollHandler", "OutdatedEnrollHandler", "InstallScriptHandler", "WheelHandler"}
    await driver.stop()


@pytest.mark.parametrize(("role", "data"), [(Role.USER, None), (Role.ADMIN, {"address": "10.0.0.1"})])
async def test_node_event_data_needs_admin(tmp_path, role, data):
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))
    driver.events.record("node-enrolled", "", "desk", address="10.0.0.1", digest="secret")
    handler = Mock(nodes=driver.nodes, events=driver.events, peer=Mock(role=role), add_allocations=lambda node: node)
    [event] = inspect.unwrap(NodeHandler.get)(handler, "desk")["events"]
    await driver.stop()
    assert event.get("data") == data


async def test_all_routes_are_documented(tmp_path):
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))
    application = create_api_application(driver, None)
    await driver.stop()
    paths = build_document(application)["paths"]
    examples = [path.format_map(defaultdict(lambda: "individual-a")) for path in paths]
    for rule in application.wildcard_router.rules:
        assert rule.target is web.RedirectHandler or any(map(rule.matcher.regex.match, examples)), rule
    for action in (*NODE_ACTIONS, *OWNER_ACTIONS):
        assert f"/ui/v1/nodes/{{name}}/{action}" in paths
    assert paths["/v1/tokens"]["post"]["security"] == [{"certificate": ["admin"]}]
    assert paths["/v1/enroll"]["post"]["security"] == []
    assert paths["/v1/chat/completions"]["post"]["security"] == [{"key": []}]
    assert "101" in paths["/v1/agent"]["get"]["responses"]
    assert "application/octet-stream" in paths["/v1/wheels/{sha256}"]["put"]["requestBody"]["content"]
    assert "application/x-ndjson" in paths["/v1/events"]["get"]["responses"]["200"]["content"]


def test_undeclared_method_is_an_error():
    class Undeclared(ApiHandler):
        def delete(self):
            pass

    with pytest.raises(TypeError, match="Undeclared.delete has no declaration"):
        build_document(web.Application([("/", Undeclared)]))
