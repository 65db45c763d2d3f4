"""The local control socket, through which commands such as ``mesh pause`` reach the agent without the driver.

On POSIX it is a Unix socket that only the agent's user and root can open. On Windows it is a loopback port, protected
by a secret that only the user can read. A system-wide agent also has a shared socket for all users of the machine.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
import secrets
import socket
import struct
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from computemesh.exceptions import AgentNotRunningError, ConfigurationError
from computemesh.node_agent.availability.controller import AvailabilityController
from computemesh.protocol.base import Message
from computemesh.protocol.channel import AsyncChannel, ChannelClosedError, PeerError, request_once
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

SHARED_SOCKET = Path("/run/computemesh/agent.sock")
SHARED_COMMANDS = ("status", "pause", "resume")
"""Commands that any user of the machine may send to a system-wide agent."""
ENDPOINT_FILE = "control.json"
REQUEST_TIMEOUT = 10.0
MAX_REQUEST_SIZE = 2**16
MAX_SOCKET_PATH_LENGTH = 100  # the system's limit is 104 bytes on macOS and 108 on Linux
MIN_LOGIN_UID = 1000
TASK_UIDS = range(61184, 65536)
"""User IDs that tasks may have and login accounts do not. See "Users, Groups, UIDs and GIDs" in the systemd docs."""
POSIX = sys.platform != "win32"


class ControlRequest(Message, frozen=True, tag="control"):
    """A command for the agent: ``status``, ``pause``, ``resume``, ``leave``, or ``policy`` to reload the policy."""

    command: str
    seconds: float | None = None
    """Duration of a pause. None pauses until ``resume``."""
    secret: str = ""


class ControlEndpoint(msgspec.Struct, frozen=True):
    """Contents of `ENDPOINT_FILE`: either a socket path, or a port and a secret."""

    path: str = ""
    port: int = 0
    secret: str = ""


class ControlHandler:
    """Executes control commands.

    Parameters
    ----------
    availability
        Holds the owner's policy and pauses.
    reconcile
        Applies a change of availability at once.
    leave
        Stops the agent.
    get_status
        Returns the agent's part of the response.
    """

    def __init__(
        self,
        availability: AvailabilityController,
        reconcile: Callable[[], None],
        leave: Callable[[], None],
        get_status: Callable[[], Mapping[str, object]],
    ) -> None:
        self._availability, self._reconcile, self._leave, self._get_status = availability, reconcile, leave, get_status

    def handle(self, request: ControlRequest, uid: int | None = None) -> dict[str, object]:
        """Execute a command and return the node's status. `uid` is None for the agent's own user and for root.

        Raises
        ------
        ConfigurationError
            If the user may not send this command.
        """
        if uid is not None and request.command not in SHARED_COMMANDS:
            raise ConfigurationError("This machine runs a system-wide agent. Run the command with `sudo`.")
        result: dict[str, object] = {}
        match request.command:
            case "pause":
                self._availability.pause(request.seconds, uid)
                self._reconcile()
            case "resume":
                result["was_paused"] = self._availability.resume(uid=uid)
                self._reconcile()
            case "leave":
                self._leave()
            case "policy":
                self._availability.reload_policy()
        return {
            **result,
            **self._get_status(),
            "state": str(self._availability.state),
            "message": self._availability.explain(),
            "policy_file": str(self._availability.file),
            "policy_error": self._availability.error,
            "settings": self._availability.describe_settings(),
        }


class ControlServer:
    """Listens on the control socket in the node's `directory`, and on `shared_socket` if one is given.

    `handle` is `ControlHandler.handle`.
    """

    def __init__(
        self, directory: Path, handle: Callable[[ControlRequest, int | None], object], shared_socket: Path | None = None
    ) -> None:
        self._directory, self._handle, self._shared_socket = directory, handle, shared_socket
        self._secret = "" if POSIX else secrets.token_hex(16)
        self._cleanup = ExitStack()

    async def start(self) -> None:
        """Start listening and write the endpoint file."""
        if POSIX:
            path = _choose_socket_path(self._directory)
            server = await asyncio.start_unix_server(self._serve, sock=self._bind(path, 0o600))
            endpoint = ControlEndpoint(str(path))
        else:
            server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
            endpoint = ControlEndpoint(port=server.sockets[0].getsockname()[1], secret=self._secret)
        self._cleanup.callback(server.close)
        write_private(self._directory / ENDPOINT_FILE, msgspec.json.encode(endpoint))
        self._cleanup.callback((self._directory / ENDPOINT_FILE).unlink, missing_ok=True)
        if self._shared_socket is not None:
            shared = await asyncio.start_unix_server(self._serve_shared, sock=self._bind(self._shared_socket, 0o666))
            self._cleanup.callback(shared.close)

    async def stop(self) -> None:
        """Stop listening and remove the files."""
        self._cleanup.close()

    def _bind(self, path: Path, mode: int) -> socket.socket:
        path.unlink(missing_ok=True)
        sock = socket.socket(socket.AF_UNIX)
        sock.bind(str(path))
        self._cleanup.callback(path.unlink, missing_ok=True)
        path.chmod(mode)  # No client can connect before the socket listens.
        return sock

    async def _serve_shared(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        _pid, uid, _gid = struct.unpack("iII", credentials)  # struct ucred, 12 bytes
        await self._serve(reader, writer, uid or None)  # None gives root full control

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, uid: int | None = None) -> None:
        def handle(request: ControlRequest) -> object:
            is_service_account = uid is not None and (uid < MIN_LOGIN_UID or uid in TASK_UIDS)
            if is_service_account or not hmac.compare_digest(request.secret.encode(), self._secret.encode()):
                raise ConfigurationError("This user is not allowed to control the agent. Use the owner's account.")
            return self._handle(request, uid)

        channel = AsyncChannel(reader, writer, ControlRequest, "control client", MAX_REQUEST_SIZE)
        with log_and_suppress(OSError):
            async with asyncio.timeout(REQUEST_TIMEOUT):
                await channel.serve(handle, once=True)
                await writer.wait_closed()
        if writer.transport.get_write_buffer_size():
            writer.transport.abort()  # Unread responses must not keep the connection open.


def find_shared_socket() -> Path | None:
    """Return where to create the shared socket, or None unless systemd runs this process as the system-wide agent."""
    directory = os.environ.get("RUNTIME_DIRECTORY", "")
    return Path(directory, SHARED_SOCKET.name) if directory and POSIX and os.geteuid() == 0 else None


def send_command(directory: Path, command: str, seconds: float | None = None) -> dict[str, Any]:
    """Send a `ControlRequest` to the agent with this node directory, and return the node's status.

    Raises
    ------
    AgentNotRunningError
        If no agent responds.
    ConfigurationError
        If the agent rejects the command.
    """
    try:
        endpoint = msgspec.json.decode((directory / ENDPOINT_FILE).read_bytes(), type=ControlEndpoint)
        return _request(endpoint, command, seconds)
    except (OSError, msgspec.DecodeError, ChannelClosedError):
        raise AgentNotRunningError(
            f"No agent is running with the home {directory.parent}. Start one with `mesh join`, or pass another --home."
        ) from None


def send_shared_command(command: str, seconds: float | None = None) -> dict[str, Any]:
    """Like `send_command`, but through the shared socket of the system-wide agent."""
    try:
        return _request(ControlEndpoint(str(SHARED_SOCKET)), command, seconds)
    except (OSError, ChannelClosedError):
        raise AgentNotRunningError(
            "The system-wide agent does not respond. Run the command with `sudo`, or check `sudo mesh service status`."
        ) from None


def _request(endpoint: ControlEndpoint, command: str, seconds: float | None) -> dict[str, Any]:
    request = ControlRequest(command, seconds, endpoint.secret)
    with socket.socket(socket.AF_UNIX if endpoint.path else socket.AF_INET) as sock:
        sock.settimeout(REQUEST_TIMEOUT)
        sock.connect(endpoint.path or ("127.0.0.1", endpoint.port))
        try:
            return request_once(sock, request, "agent", REQUEST_TIMEOUT).decode(dict[str, Any])
        except PeerError as error:
            raise ConfigurationError(str(error)) from None


def _choose_socket_path(directory: Path) -> Path:
    """Return a path in `directory`, or in a private temporary directory if that path is too long for a socket."""
    path = directory / "control.sock"
    if len(str(path)) < MAX_SOCKET_PATH_LENGTH:
        return path
    fallback = Path(tempfile.gettempdir(), f"computemesh-{os.getuid()}")
    fallback.mkdir(mode=0o700, exist_ok=True)
    if fallback.stat().st_uid != os.getuid() or fallback.stat().st_mode & 0o077:
        raise ConfigurationError(f"Other users have access to {fallback}. Remove it, or choose a shorter --home.")
    return fallback / f"{hashlib.sha256(str(directory).encode()).hexdigest()[:16]}.sock"
