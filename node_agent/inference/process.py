"""Runs an inference engine in a sandbox without a network.

The engines have no authentication, and all tasks share the host's network. An engine on the host's loopback interface
would let any user read and replace models.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import sys
import threading
from asyncio.subprocess import Process
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.inference import namespace
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.sandbox.paths import contains_user_home
from computemesh.utils.concurrency import run_in_daemon_thread

SANDBOX_USER = "@models"
"""The name under which the engines get a user ID. No mesh user can have it."""
NAMESPACE_PROGRAM = os.path.realpath(namespace.__file__)
LOOPBACK = "127.0.0.1"
POLL_INTERVAL = 0.02
MAX_LOG_SIZE = 20_000


class EngineStartError(ComputeMeshError):
    """An engine has exited before it accepted a connection, does not respond, or is too old."""


def find_program(name: str) -> Path | None:
    """Return a program in ``computemesh.agent.models.programs`` or on ``PATH``, with links resolved."""
    directories = (os.path.expanduser(config.get("agent.models.programs")), os.environ.get("PATH", ""))  # noqa: PTH111
    found = shutil.which(name, path=os.pathsep.join(filter(None, directories)))
    return None if found is None else Path(found).resolve()


def explain_missing_isolation(sandbox: Sandbox) -> str:
    """Return why a node cannot isolate an engine, as a phrase that follows its name. Empty if it can."""
    return "" if sandbox.layer is Layer.BUBBLEWRAP else "has no bubblewrap sandbox for the engine"


class EngineProcess:
    """One run of an engine. The engine and its output are untrusted.

    Parameters
    ----------
    command
        The result of `find_program`, and its arguments.
    readable, writable
        Paths for the engine, in addition to its own installation.
    paused
        Whether the engine waits for `start`, so that the agent can first listen in its namespace.
    """

    def __init__(
        self,
        services: NodeServices,
        command: Sequence[str],
        variables: Mapping[str, str],
        readable: Sequence[str] = (),
        writable: Sequence[str] = (),
        paused: bool = False,
    ) -> None:
        self._services, self._name = services, Path(command[0]).name
        sandbox = services.sandboxes.create(SANDBOX_USER).with_readable((*_list_installation(command[0]), *readable))
        # The limit on the size of a file is meant for the scratch files of tasks.
        limits = replace(sandbox.limits, disk=2**50)
        sandbox = replace(sandbox, writable=tuple(writable), private_network=True, limits=limits)
        self.tree = services.resources.add_tree(SANDBOX_USER, sandbox)
        self.log = b""
        """The end of the engine's output."""
        self._channel, self._inherited = socket.socketpair()
        self._lock = threading.Lock()
        self._killed = False
        self.exited = asyncio.create_task(self._run(command, variables))
        """Ends with the exit code, after the processes and their files are gone."""
        self.exited.add_done_callback(self._clean_up)
        if not paused:
            self.start()

    def start(self) -> None:
        """Let a paused engine start. Call this only once."""
        with suppress(OSError):  # `exited` reports the failure.
            self._channel.sendall(b"\1")

    @property
    def alive(self) -> bool:
        """Whether the engine is starting or running."""
        return not self._killed and not self.exited.done() and (self.tree.pid is None or self.tree.running)

    def create_socket(self) -> socket.socket:
        """Return a new TCP socket in the engine's namespace, or raise `OSError`. This blocks, and is thread-safe."""
        with self._lock:
            self._channel.sendall(b"\0")
            _, descriptors, _, _ = socket.recv_fds(self._channel, 1, 1)
        if not descriptors:
            raise ConnectionResetError(f"{self._name} has exited")
        created = socket.socket(fileno=descriptors[0])
        created.set_inheritable(False)
        return created

    def connect(self, port: int) -> socket.socket:
        """Return a connection to one of the engine's ports. See `create_socket`."""
        connection = self.create_socket()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.connect((LOOPBACK, port))
        except OSError:
            connection.close()
            raise
        return connection

    async def wait_until_listening(self, port: int) -> None:
        """Wait until the engine accepts a connection. Raise `EngineStartError` if it exits first."""
        while not self.exited.done():
            with suppress(OSError):
                return await run_in_daemon_thread(lambda: self.connect(port).close())
            await asyncio.sleep(POLL_INTERVAL)
        last_line = self.log.decode(errors="replace").strip().rpartition("\n")[2]
        cause = "it was stopped" if self._killed else self.exited.exception() or last_line
        raise EngineStartError(f"{self._name} did not start: {cause!s:.300}")

    def kill(self) -> None:
        """Kill the engine, even if it is suspended."""
        if not self._killed:
            self._killed = True
            if self.tree.running:
                self.tree.kill()
            elif self.tree.pid is None:  # Otherwise it has exited, and cancellation would interrupt its cleanup.
                self.exited.cancel()

    async def _run(self, command: Sequence[str], variables: Mapping[str, str]) -> int:
        self._services.sandboxes.prepare()
        self.tree.prepare()
        descriptor = self._inherited.fileno()
        wrapped = [sys.executable, "-I", "-S", NAMESPACE_PROGRAM, str(descriptor), *command]
        return await self.tree.run(wrapped, self._communicate, variables, descriptors=(descriptor,))

    def _communicate(self, process: Process) -> Awaitable[object]:
        self._inherited.close()
        streams = cast(tuple[asyncio.StreamReader, ...], (process.stdout, process.stderr))
        return asyncio.gather(*map(self._read_log, streams))

    async def _read_log(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(65536):
            self.log = (self.log + data)[-MAX_LOG_SIZE:]
            await asyncio.sleep(0.01)  # limits the cost of a flood

    def _clean_up(self, exited: asyncio.Task[int]) -> None:
        self._inherited.close()
        with suppress(OSError):
            self._channel.shutdown(socket.SHUT_RDWR)  # ends a `create_socket` that holds the lock
        with self._lock:
            self._channel.close()
        self._services.resources.remove_tree(self.tree)
        self._services.sandboxes.remove(self.tree.sandbox)


def _list_installation(program: str) -> list[str]:
    """Return a program and the directories in which Ollama's, llama.cpp's and conda's packages have its libraries."""
    directory = Path(program).parent
    directories = (directory, directory.parent / "lib")
    return [program, *(str(path) for path in directories if path.is_dir() and not contains_user_home(path))]
