"""Wiring and access rules of the URL table."""

import datetime
import inspect
from unittest.mock import Mock

import pytest

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.nodes import NodeHandler
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.routes import create_api_application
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
    NodeHandler.get(handler, "desk")
    await driver.stop()
    [event] = handler.write_json.call_args.args[0]["events"]
    assert event.get("data") == data
