"""The audit log and the usage by user, through HTTPS and the command line."""

import asyncio
import datetime
import json
import time

import pytest
from click.testing import CliRunner
from tornado.netutil import bind_sockets

from computemesh.cli import mesh
from computemesh.driver.api.server import ApiServer
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.auth.tokens import RateLimiter
from computemesh.driver.cli.connection import connect
from computemesh.driver.routes import create_api_application
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import NodeInfo, Sample
from computemesh.net.api_client import enroll, renew
from computemesh.protocol.agent import Heartbeat


async def run(home, *arguments):
    command = [*arguments, "--home", str(home)]
    return await asyncio.to_thread(CliRunner().invoke, mesh, command, catch_exceptions=False)


async def run_json(home, *arguments):
    return json.loads((await run(home, *arguments, "--json")).stdout)


@pytest.fixture
async def driver(tmp_path):
    """A driver's API in this process. The user alice has the home ``alice``."""
    [socket] = bind_sockets(0, "127.0.0.1")
    listen = ListenConfig(tmp_path, "127.0.0.1", socket.getsockname()[1], 1)
    driver = create_driver(listen, datetime.datetime.now(datetime.UTC))
    server = ApiServer(create_api_application(driver, None), driver.identity.server_context(optional=True))
    server.add_sockets([socket])
    body = {"role": "user", "name": "alice", "lifetime": 60}
    token = (await asyncio.to_thread(connect(tmp_path).post, "/v1/tokens", body))["token"]
    settings = driver.auth.settings
    await asyncio.to_thread(enroll, settings.address, settings.authority.pin, token, tmp_path / "alice" / "user")
    yield driver
    server.stop()
    await server.close_all_connections()
    await driver.stop()
    driver.drivers.own.sockets.rmdir()


async def test_requests_are_attributed(driver, tmp_path):
    driver.events.record("node-enrolled", "", "desk")
    await run(tmp_path, "cordon", "desk")
    events = await run_json(tmp_path, "audit", "--since", "24h", "--count", "6")
    assert [(event["kind"], event["actor"], event["source"]) for event in events] == [
        ("token-created", "admin", "127.0.0.1"),
        ("token-used", "alice", "127.0.0.1"),
        ("certificate-issued", "alice", "127.0.0.1"),
        ("user-enrolled", "alice", "127.0.0.1"),
        ("node-enrolled", "", ""),
        ("node-cordoned", "admin", "127.0.0.1"),
    ]
    assert events[0]["text"].startswith("admin created user token")
    assert await run_json(tmp_path, "audit", "--user", "alice") == events[1:4]
    assert await run_json(tmp_path, "audit", "--user", "admin", "--node", "desk") == events[5:]
    assert await run_json(tmp_path, "audit", "--since", "0s") == []
    table = (await run(tmp_path, "audit", "--kind", "node-cordoned")).stdout.splitlines()
    assert table[1].split()[2:6] == ["admin", "127.0.0.1", "desk", "node-cordoned"]


@pytest.mark.parametrize("limit", ["cli.audit.PAGE_SIZE", "state.journal.MAX_QUERY_DATA"])
async def test_audit_is_paged(driver, tmp_path, monkeypatch, limit):
    monkeypatch.setattr(f"computemesh.driver.{limit}", 2)
    sequences = [event["sequence"] for event in await run_json(tmp_path, "audit")]
    assert sequences == list(range(1, driver.events.last_sequence + 1))
    assert "Older events match" in (await run(tmp_path, "audit", "--count", "3")).stderr
    assert not (await run(tmp_path, "audit", "--count", str(len(sequences)))).stderr


@pytest.mark.parametrize(
    ("home", "query", "message"),
    [("alice", "", "admin role"), ("", "kind=tokn", "Unknown event kind"), ("", "since=soon", "Invalid since")],
)
async def test_audit_rejects(driver, tmp_path, home, query, message):
    with pytest.raises(RequestRejectedError, match=message):
        await asyncio.to_thread(connect(tmp_path / home).get, f"/v1/audit?{query}")


async def test_users_see_no_audit_fields(driver, tmp_path):
    events = await asyncio.to_thread(connect(tmp_path / "alice").get, "/v1/events")
    assert {key for event in events for key in event} == {"sequence", "time", "kind", "text", "node"}


async def test_users_see_only_own_usage(driver, tmp_path):
    user_cpu = (("alice", 25.0), ("admin", 50.0))
    sample = Sample(time.time(), cpu_mesh=100.0, seconds=3600, available=True, user_cpu=user_cpu)
    driver.usage.add_samples(NodeInfo("desk", cores=4), 1, 1, [sample], time.time())
    driver.usage.flush()
    for home, expected in [("", {"admin": 2, "alice": 1, "-": 1}), ("alice", {"alice": 1})]:
        report = await run_json(tmp_path / home, "savings", "--by", "user")
        assert {row["user"]: row["core_hours_used"] for row in report["rows"]} == expected
        assert report["total"]["core_hours_used"] == sum(expected.values())
    table = (await run(tmp_path / "alice", "savings", "--by", "user")).stdout.splitlines()
    assert table[1].split() == ["alice", "1.00", "0.00", "0.04"]

    driver.events.record("node-enrolled", "", "desk")
    driver.nodes.mark_connected("desk", 1, "10.0.0.1")
    driver.agents.handle_message("desk", Heartbeat(sequence=1, samples=(sample,)))
    [node] = await run_json(tmp_path / "alice", "nodes")
    assert "user_cpu" not in node["sample"]


async def test_changes_are_rate_limited(driver, tmp_path):
    driver.auth._change_limiter = RateLimiter(1, burst_minutes=2)
    alice = connect(tmp_path / "alice")
    for _ in range(2):
        await asyncio.to_thread(renew, alice.identity)
    with pytest.raises(RequestRejectedError, match="changes per minute"):
        await asyncio.to_thread(renew, alice.identity)
    assert await asyncio.to_thread(alice.get, "/v1/events")
    for _ in range(3):
        await asyncio.to_thread(renew, connect(tmp_path).identity)
