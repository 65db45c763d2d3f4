"""The owner's wire to the agent on this machine: one JSON document a line each way, over a socket in the home.

On POSIX a Unix socket that only its user (and root) can open; elsewhere a loopback port and a secret that only the
user can read. An agent that is the machine's own has a second one beside it, for the people who use the machine. It
works whether the driver can be reached or not.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import json
import os
import secrets
import socket
import struct
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from computemesh.exceptions import AgentNotRunningError, ComputeMeshError, ConfigurationError
from computemesh.node_agent.availability.controller import Lending
from computemesh.security.credentials import write_private

LONGEST_PATH = 100
"""Of a Unix socket; the system's bound is a little above."""
PATIENCE_SECONDS = 10.0
POSIX = sys.platform != "win32"

DOOR = Path("/run/computemesh/agent.sock")
"""Where the machine's own agent listens to everybody who uses the machine."""
FIRST_PERSON = 1000
NOBODYS = range(61184, 65536)
"""Numbers of users that are no people's accounts, as tasks have them (systemd's "Users, Groups, UIDs and GIDs")."""

Answer = Callable[[dict[str, Any], int | None], Awaitable[dict[str, Any]]]
"""Answers what is asked; the number is that of a person who is not the agent's owner."""


def is_person(user: int) -> bool:
    """Return whether a user's number is that of a person's account, on this machine or of a directory's."""
    return user >= FIRST_PERSON and user not in NOBODYS


def door_here() -> Path | None:
    """Return where this agent is to listen to everybody; systemd tells the machine's own (``RuntimeDirectory=``)."""
    folder = os.environ.get("RUNTIME_DIRECTORY", "")
    return Path(folder, DOOR.name) if folder and POSIX and os.geteuid() == 0 else None


def _place(folder: Path) -> Path:
    return folder / "control.json"


def _socket_path(folder: Path) -> Path:
    path = folder / "control.sock"
    if len(str(path)) < LONGEST_PATH:
        return path
    # The file beside it says where it is; the folder is the user's own.
    own = Path(tempfile.gettempdir(), f"computemesh-{os.getuid() if POSIX else 0}")
    own.mkdir(mode=0o700, exist_ok=True)
    if POSIX and (own.stat().st_uid != os.getuid() or own.stat().st_mode & 0o077):
        raise ConfigurationError(f"{own} is not this user's alone: remove it, or choose a shorter --home")
    return own / f"{hashlib.sha256(str(folder).encode()).hexdigest()[:16]}.sock"


class Control:
    """The agent's end."""

    def __init__(self, folder: Path, answer: Answer, door: Path | None = None) -> None:
        """`door` is the socket for everybody on the machine, if there is to be one."""
        self._folder, self._answer, self._door = folder, answer, door
        self._server: asyncio.Server | None = None
        self._at_door: asyncio.Server | None = None
        self._secret = ""

    async def start(self) -> None:
        """Listen."""
        if POSIX:
            path = _socket_path(self._folder)
            path.unlink(missing_ok=True)
            before = os.umask(0o177)
            try:
                self._server = await asyncio.start_unix_server(self._serve, str(path))
            finally:
                os.umask(before)
            place: dict[str, Any] = {"socket": str(path)}
        else:
            self._secret = secrets.token_hex(16)
            self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
            place = {"port": self._server.sockets[0].getsockname()[1], "secret": self._secret}
        write_private(_place(self._folder), json.dumps(place).encode())
        if self._door is not None:
            self._door.unlink(missing_ok=True)
            self._at_door = await asyncio.start_unix_server(self._serve_person, str(self._door))
            self._door.chmod(0o666)

    async def stop(self) -> None:
        """Listen no more."""
        if self._server is not None:
            self._server.close()
            _place(self._folder).unlink(missing_ok=True)
            if POSIX:
                _socket_path(self._folder).unlink(missing_ok=True)
        if self._door is not None and self._at_door is not None:
            self._at_door.close()
            self._door.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._speak(
            reader, writer, None, lambda asked: hmac.compare_digest(str(asked.get("secret", "")), self._secret)
        )

    async def _serve_person(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        about = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        _, user, _ = struct.unpack("3i", about)
        await self._speak(reader, writer, user or None, lambda asked: is_person(user) or user == 0)

    async def _speak(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        person: int | None,
        knows: Callable[[dict[str, Any]], bool],
    ) -> None:
        with contextlib.suppress(OSError, asyncio.TimeoutError, ValueError):
            line = await asyncio.wait_for(reader.readline(), PATIENCE_SECONDS)
            asked = json.loads(line)
            if not isinstance(asked, dict) or not knows(asked):
                said: dict[str, Any] = {"error": "The agent does not know you"}
            else:
                try:
                    said = await self._answer(asked, person)
                except ComputeMeshError as error:
                    said = {"error": str(error)}
            writer.write(json.dumps(said).encode() + b"\n")
            await writer.drain()
        writer.close()


def ask_agent(folder: Path, what: str, **about: Any) -> dict[str, Any]:
    """Ask the agent whose node folder this is, and return what it says.

    Raises:
        AgentNotRunningError: none runs there.
        ConfigurationError: it refuses, with its reason.
    """
    try:
        return _asked(json.loads(_place(folder).read_text("utf-8")), what, about)
    except (OSError, ValueError, KeyError):
        raise AgentNotRunningError(
            f"No agent runs here (home {folder.parent}): start it with `mesh join`, or give the --home of the one you "
            "mean"
        ) from None


def ask_machines_agent(what: str, **about: Any) -> dict[str, Any]:
    """Ask the machine's own agent as one of the people who use the machine, and return what it says.

    Raises:
        AgentNotRunningError: it does not run.
        ConfigurationError: it refuses, with its reason.
    """
    try:
        return _asked({"socket": str(DOOR)}, what, about)
    except (OSError, ValueError):
        raise AgentNotRunningError(
            "This machine is lent by an agent of the system's, which does not answer you: put `sudo` before the "
            "command, or see `sudo mesh service status`"
        ) from None


def _asked(place: dict[str, Any], what: str, about: dict[str, Any]) -> dict[str, Any]:
    with _connected(place) as connection:
        asked = {"what": what, "secret": place.get("secret", ""), **about}
        connection.sendall(json.dumps(asked).encode() + b"\n")
        with connection.makefile("rb") as stream:
            line = stream.readline()
    said: dict[str, Any] = json.loads(line)
    if "error" in said:
        raise ConfigurationError(said["error"])
    return said


def _connected(place: dict[str, Any]) -> socket.socket:
    if "socket" in place:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(PATIENCE_SECONDS)
        try:
            connection.connect(place["socket"])
        except BaseException:
            connection.close()
            raise
        return connection
    return socket.create_connection(("127.0.0.1", place["port"]), PATIENCE_SECONDS)


# Answers what the owner of the machine asks or orders at it, and who else uses it.


FOR_EVERYBODY = ("status", "pause", "resume")
"""What whoever uses a machine may ask and order whose agent is the system's."""


class OwnersDesk:
    """`decide` lets a changed word count at once, `leave` ends the agent, `about` tells what it does."""

    def __init__(
        self,
        lending: Lending,
        decide: Callable[[], None],
        leave: Callable[[], None],
        about: Callable[[], dict[str, Any]],
    ) -> None:
        self._lending, self._decide, self._leave, self._about = lending, decide, leave, about

    async def answer(self, asked: dict[str, Any], person: int | None = None) -> dict[str, Any]:
        """Do what is asked, and say how the machine stands then.

        `person` is the number of one who uses the machine and is not the agent's own user.

        Raises:
            ConfigurationError: it is not that person's to order.
        """
        said: dict[str, Any] = {}
        if person is not None and asked.get("what") not in FOR_EVERYBODY:
            raise ConfigurationError("This machine is lent by an agent of the system's: put `sudo` before the command")
        match asked.get("what"):
            case "pause":
                seconds = asked.get("seconds")
                self._lending.pause(float(seconds) if isinstance(seconds, int | float) else None, person)
                self._decide()
            case "resume":
                said["was_paused"] = self._lending.resume(by=person)
                self._decide()
            case "leave":
                self._leave()
            case "policy":
                self._lending.read_file()
        return {**said, **self._about(), **self._standing()}

    def _standing(self) -> dict[str, Any]:
        return {
            "state": str(self._lending.state),
            "message": self._lending.explain(),
            "policy_file": str(self._lending.file),
            "policy_error": self._lending.error,
            "settings": self._lending.shown(),
        }
