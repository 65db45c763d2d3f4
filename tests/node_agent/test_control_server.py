"""Tests of the local control socket and its authorization."""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from computemesh.exceptions import AgentNotRunningError, ConfigurationError
from computemesh.node_agent import control_server
from computemesh.node_agent.availability.controller import AvailabilityConfig, AvailabilityController, current_time
from computemesh.node_agent.control_server import ControlHandler, ControlServer
from computemesh.node_agent.monitor.network import NetworkState

ADA, GRACE, TASK_UID = 1000, 1001, 61200


@pytest.fixture
def shared_socket() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        yield Path(directory, "agent.sock")
        assert not os.listdir(directory), "the socket was not removed"  # noqa: PTH208


def send_as(uid: int, shared_socket: Path, command: str, **options: float) -> dict[str, Any]:
    """Send a command from a process of another user, and return the status or the error."""
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setuid(uid)
            control_server.SHARED_SOCKET = shared_socket
            os.write(write_fd, json.dumps(control_server.send_shared_command(command, **options)).encode())
        except ConfigurationError as error:
            os.write(write_fd, json.dumps({"error": str(error)}).encode())
        finally:
            os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        response = json.load(pipe)
    os.waitpid(child, 0)
    return response


async def test_loopback_port_requires_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "POSIX", False)
    server = ControlServer(tmp_path, lambda request, uid: {"seconds": request.seconds})
    await server.start()
    try:
        assert await asyncio.to_thread(control_server.send_command, tmp_path, "pause", 5) == {"seconds": 5}
        endpoint = tmp_path / control_server.ENDPOINT_FILE
        endpoint.write_text(json.dumps(json.loads(endpoint.read_text()) | {"secret": "é"}))
        with pytest.raises(ConfigurationError, match="not allowed"):
            await asyncio.to_thread(control_server.send_command, tmp_path, "pause")
    finally:
        await server.stop()
    with pytest.raises(AgentNotRunningError):
        control_server.send_command(tmp_path, "status")


@pytest.mark.skipif(not control_server.POSIX, reason="needs Unix sockets")
async def test_one_request_per_connection(tmp_path: Path) -> None:
    commands: list[str] = []
    server = ControlServer(tmp_path, lambda request, uid: commands.append(request.command))
    await server.start()
    endpoint = json.loads((tmp_path / control_server.ENDPOINT_FILE).read_text())
    reader, writer = await asyncio.open_unix_connection(endpoint["path"])
    writer.write(b'{"op":"control","command":"status"}\n' * 10)
    writer.write_eof()
    await reader.read()
    writer.close()
    await server.stop()
    assert commands == ["status"]


@pytest.mark.netns
async def test_shared_socket_authorization(tmp_path: Path, shared_socket: Path) -> None:
    availability = AvailabilityController(
        AvailabilityConfig(tmp_path / "node", False, lambda: False),
        current_time,
        lambda _kind, _text: None,
        NetworkState,
    )
    leave_calls: list[str] = []
    handler = ControlHandler(availability, lambda: None, lambda: leave_calls.append("left"), lambda: {"name": "desk"})
    server = ControlServer(tmp_path / "node", handler.handle, shared_socket)
    await server.start()
    try:
        for uid, command, options, error in (
            (TASK_UID, "pause", {}, "not allowed"),
            (ADA, "leave", {}, "Run the command with `sudo`"),
            (ADA, "pause", {"seconds": 3600}, None),
            (GRACE, "resume", {}, "Another user has paused this node"),
            (GRACE, "pause", {"seconds": 10**7}, None),
            (GRACE, "resume", {}, None),
        ):
            response = await asyncio.to_thread(send_as, uid, shared_socket, command, **options)
            assert (error is None) == ("error" not in response), response
            assert error is None or error in response["error"]
        assert not leave_calls
        assert availability.paused
        assert availability.paused_until is not None
        assert 3000 < (availability.paused_until - current_time().wall).total_seconds() <= 3600, (
            "only Ada's pause remains"
        )
        reloaded = AvailabilityController(
            AvailabilityConfig(tmp_path / "node", False, lambda: False),
            current_time,
            lambda _kind, _text: None,
            NetworkState,
        )
        assert reloaded.paused
        assert (await asyncio.to_thread(send_as, ADA, shared_socket, "resume"))["was_paused"]
        assert not availability.paused
    finally:
        await server.stop()
