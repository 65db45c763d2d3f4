"""A worker distinguishes a stopped scheduler from a running one behind the driver's port."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from computemesh.node_agent.worker.reconnect import has_scheduler_exited
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from tests.node_agent.fake_driver import FakeCluster


@pytest.mark.parametrize("running", [True, False])
async def test_has_scheduler_exited(tmp_path: Path, running: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("computemesh.node_agent.worker.reconnect.CONNECT_TIMEOUT", 30.0)
    cluster = FakeCluster("ada", ClusterAuthority.create("c1"))
    arguments = cluster.security(tmp_path / "scheduler", Role.SCHEDULER, "scheduler").get_listen_args("scheduler")
    context = arguments["ssl_context"] if running else None
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
        cluster.scheduler_address = f"tls://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        security = cluster.security(tmp_path / "worker", Role.NODE, "n1")
        assert await has_scheduler_exited(security) is not running
    assert await has_scheduler_exited(security)
