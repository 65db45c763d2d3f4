import asyncio
from unittest.mock import AsyncMock, Mock

from computemesh.driver.clusters.host import LocalHost
from computemesh.driver.leadership import follower
from computemesh.driver.leadership.protocol import HeartbeatResponse


async def test_slow_removal_delays_no_heartbeat(tmp_path, monkeypatch):
    host, removed = LocalHost(tmp_path, tmp_path, Mock(), AsyncMock()), asyncio.Event()

    async def remove(cluster, graceful):
        await removed.wait()

    monkeypatch.setattr(host, "_remove", removal := AsyncMock(side_effect=remove))
    monkeypatch.setattr(follower, "describe_certificate", lambda _identity: (1, Mock()))
    peers = Mock(call=AsyncMock(return_value=HeartbeatResponse(term=1, addresses=(), stale_clusters=("alice-1",))))
    assert await asyncio.wait_for(follower.Follower(Mock(host=host), peers, Mock()).send_heartbeat("a:2"), 30)
    removed.set()
    await host.close()
    removal.assert_awaited_once_with("alice-1", False)
