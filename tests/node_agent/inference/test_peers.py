"""The limits of the port for other agents."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import MagicMock

import pytest

from computemesh.node_agent.inference import peers
from computemesh.security.certificates import Role
from tests.driver.test_openai_api import api  # noqa: F401


@pytest.fixture
async def network(api):  # noqa: F811
    identity = await api.login("desk", Role.NODE)
    network = peers.PeerNetwork(lambda: identity)
    network._allowlist = MagicMock()
    await network.listen()
    yield network
    network.close()


async def test_anonymous_connections_are_limited(network, monkeypatch):
    monkeypatch.setattr(peers, "MAX_HANDSHAKES", 2)
    monkeypatch.setattr(peers, "HANDSHAKE_TIMEOUT", 600)
    idle = [await asyncio.open_connection("127.0.0.1", network.port) for _ in range(3)]
    assert await idle[0][0].read() == b""
    async with network.connect("desk", f"127.0.0.1:{network.port}", peers.PING):
        pass
    for _, writer in idle:
        writer.close()


async def test_connections_of_a_node_are_limited(network, monkeypatch):
    monkeypatch.setattr(peers, "MAX_PEER_CONNECTIONS", 2)  # The node is at both ends of each connection.
    network.handlers["desk", "watch"] = peers.Stream.wait_for_end
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(network.connect("desk", f"127.0.0.1:{network.port}", "watch"))
        with pytest.raises(OSError):
            await stack.enter_async_context(network.connect("desk", f"127.0.0.1:{network.port}", "watch"))
