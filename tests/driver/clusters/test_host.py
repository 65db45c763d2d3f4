"""The schedulers on one driver's machine."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from computemesh.driver.clusters import host as host_module
from computemesh.driver.clusters.host import HostUnreachableError, LocalHost


async def test_adoption_does_not_wait_for_build(tmp_path, monkeypatch):
    exited, sandboxes, environment = asyncio.Event(), Mock(), Mock()

    async def build(*_):
        await asyncio.Event().wait()

    process = AsyncMock(wait=exited.wait, running=True, state=Mock(layer=sandboxes.template.layer))
    process.remove.return_value = -9
    monkeypatch.setattr(host_module.SchedulerProcess, "find", lambda _path: process)
    monkeypatch.setattr(host_module._Launch, "_forward_log", AsyncMock())
    (tmp_path / "alice-1").mkdir()
    host = LocalHost(tmp_path, tmp_path, sandboxes, builder := AsyncMock(prepare=AsyncMock(side_effect=build)))
    host.adopt()
    async with asyncio.timeout(30):
        for _ in range(2):  # Each new leader prepares the cluster again.
            await host.prepare("alice-1", "alice", environment, print)
        assert (await host.run("alice-1", exited.set, print)).adopted
        with pytest.raises(HostUnreachableError, match="not prepared"):
            await host.run("alice-1", exited.set, print)
        await host.close()
    builder.prepare.assert_awaited_once()
