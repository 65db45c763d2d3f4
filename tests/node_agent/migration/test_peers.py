"""Migration connections follow the allowlist in both directions. These tests need no CRIU."""

import asyncio
import random
import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from tests.node_agent.fake_driver import Authority


@pytest.fixture
async def nodes(tmp_path):
    """A listening manager, and the identity of another node on its allowlist."""
    authority = Authority()
    own, other = (authority.identity(tmp_path / name, Role.NODE, name, "") for name in ("desk", "rack"))
    manager = MigrationManager(own, Mock(get_rate_limit=lambda: float("inf")), random.Random(0))
    await manager.start(Mock)
    manager.update_allowlist(AllowlistUpdate(valid=authority.issued))
    yield manager, other
    await manager.close()


async def connect_to(manager, identity):
    """Return the manager's end, or its error, and the other end of an outgoing connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return await asyncio.gather(
            asyncio.to_thread(manager._connect, f"127.0.0.1:{server.getsockname()[1]}"),
            asyncio.to_thread(
                lambda: RecordStream.handshake(server.accept()[0], identity.server_context(), server=True)
            ),
            return_exceptions=True,
        )


async def test_unlisted_source_refused(nodes):
    manager, other = nodes
    manager.update_allowlist(AllowlistUpdate(valid={"another digest": "rack"}))
    address = f"127.0.0.1:{manager.port}"
    with closing(await asyncio.to_thread(RecordStream.connect, address, other.client_context(()))) as stream:
        stream.send_message(name="invalid")
        with pytest.raises(MigrationError, match="not on the driver's allowlist"):
            await asyncio.to_thread(stream.receive_message)


async def test_revoked_target_gets_nothing(nodes):
    manager, other = nodes
    source, target = await connect_to(manager, other)
    with closing(source), closing(target):
        source.send_message(page=1)
        assert target.receive_message() == {"page": 1}
        manager.update_allowlist(AllowlistUpdate(revoked=(source.peer.serial,), incremental=True))
        with pytest.raises(MigrationError, match="lost the connection"):
            source.send_message(page=2)
    error, target = await connect_to(manager, other)
    target.close()
    assert "was revoked" in str(error)
