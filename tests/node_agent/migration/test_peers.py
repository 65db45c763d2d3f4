"""Migration connections follow the allowlist in both directions. These tests need no CRIU."""

import asyncio
import random
import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.manager import Carrier
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from tests.node_agent.fake_driver import Authority


@pytest.fixture
async def nodes(tmp_path):
    """A listening carrier, and the identity of another node on its allowlist."""
    authority = Authority()
    own, other = (authority.identity(tmp_path / name, Role.NODE, name, "") for name in ("desk", "rack"))
    carrier = Carrier(own, Mock(host=lambda: "127.0.0.1", rate=lambda: float("inf")), random.Random(0))
    await carrier.open(Mock)
    carrier.update_allowlist(AllowlistUpdate(valid=authority.issued))
    yield carrier, other
    await carrier.close()


async def connect_to(carrier, identity):
    """Return the carrier's end, or its error, and the other end of an outgoing connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return await asyncio.gather(
            asyncio.to_thread(carrier._connected, f"127.0.0.1:{server.getsockname()[1]}"),
            asyncio.to_thread(lambda: Wire.over(server.accept()[0], identity.server_context(), server=True)),
            return_exceptions=True,
        )


async def test_unlisted_source_refused(nodes):
    carrier, other = nodes
    carrier.update_allowlist(AllowlistUpdate(valid={"another digest": "rack"}))
    with closing(await asyncio.to_thread(Wire.to, carrier.address, other.client_context(()))) as wire:
        wire.say(name="invalid")
        with pytest.raises(MigrationError, match="not on the driver's list"):
            await asyncio.to_thread(wire.hear)


async def test_revoked_target_gets_nothing(nodes):
    carrier, other = nodes
    source, target = await connect_to(carrier, other)
    with closing(source), closing(target):
        source.say(page=1)
        assert target.hear() == {"page": 1}
        carrier.update_allowlist(AllowlistUpdate(revoked=(source.peer.serial,), incremental=True))
        with pytest.raises(MigrationError, match="broke"):
            source.say(page=2)
    refusal, target = await connect_to(carrier, other)
    target.close()
    assert "was revoked" in str(refusal)
