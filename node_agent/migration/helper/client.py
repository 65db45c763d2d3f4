"""The agent's connection to the migration service.

The service forks one root process per connection, the *helper*, which runs CRIU. To migrate a process, the source calls
`inspect` and `send`. The target calls `prepare`, `check`, `receive`, `restore` and `release`. The *manifest* lists the
requirements that the target must meet.
With *post-copy*, the process resumes on the target before its memory has arrived.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import cast

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import ContainerConfig
from computemesh.node_agent.migration.helper.protocol import (
    HelperReady,
    Inspection,
    OpenSession,
    Operation,
    ReplaySnapshot,
    RestoredProcess,
    TaskExited,
    TaskRequest,
)
from computemesh.node_agent.migration.helper.settings import settings_path, socket_path
from computemesh.protocol.channel import Channel, ChannelClosedError, PeerError, Reply, SocketTransport, request_once

HELPER_EXITED = "the migration helper has exited"
REQUEST_TIMEOUT = 600.0
"""Seconds. Dumping or restoring takes several seconds per gigabyte."""
_PEER = "migration helper"


class HelperClient:
    """A session with one helper process. Its task processes are killed when the session ends.

    `suspend`, `resume`, `interrupt` and `kill` return at once and take effect before any later request. The other
    methods block and raise `MigrationError` on failure. Callers close the descriptors that they pass or receive.

    Parameters
    ----------
    container
        Configuration of the containers that tasks run in.
    privileged
        Whether to authenticate as root. The helper then uses the directories in `container` without checks.
    on_ready, on_task_exit, on_close
        Called in a background thread when the session opens, a task process exits, and the session ends.
    """

    def __init__(
        self,
        container: ContainerConfig,
        privileged: bool = False,
        on_ready: Callable[[HelperReady], None] = lambda message: None,
        on_task_exit: Callable[[TaskExited], None] = lambda message: None,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_ready, self._on_task_exit, self._on_close = on_ready, on_task_exit, on_close
        self.pid = 0
        """Process ID of the helper, or 0 until it is ready."""
        self._ready_or_closed = threading.Event()
        self._socket = _connect()
        self._channel = Channel(SocketTransport(self._socket, accept_fds=True), HelperReady | TaskExited, _PEER)
        message = OpenSession(msgspec.Raw(msgspec.json.encode(container)))
        if privileged:
            # Only root can open the settings file, so its descriptor proves the privilege.
            with _translate_errors(), settings_path().open("rb") as credential:
                self._channel.notify(message, credential.fileno())
        else:
            self._channel.notify(message)
        self._reader = threading.Thread(target=self._read_messages, name="migration-helper", daemon=True)
        self._reader.start()

    def wait_until_ready(self) -> None:
        """Wait until the session is open and its task directory exists."""
        if not self._ready_or_closed.wait(REQUEST_TIMEOUT) or not self.pid:
            self.is_alive("m-00000000")  # This raises the helper's reason for rejecting the session.

    def close(self) -> None:
        """End the session and wait until all task processes have exited."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._reader.join()

    def launch(self, name: str) -> int:
        """Start a task process and return its process ID."""
        return self._request(Operation.LAUNCH, name).decode(int)

    def rename(self, name: str, new_name: str) -> None:
        """Rename an idle task process and its directory."""
        self._request(Operation.RENAME, name, new_name)

    def is_alive(self, name: str) -> bool:
        """Return whether a task process exists."""
        return self._request(Operation.IS_ALIVE, name).decode(bool)

    def remove(self, name: str) -> None:
        """Kill a task process and delete its directory and CRIU images."""
        self._request(Operation.REMOVE, name)

    def suspend(self, name: str) -> None:
        """Send SIGSTOP to a task process and its descendants."""
        self._channel.notify(TaskRequest(Operation.SUSPEND, name))

    def resume(self, name: str) -> None:
        """Send SIGCONT to a task process and its descendants."""
        self._channel.notify(TaskRequest(Operation.RESUME, name))

    def interrupt(self, name: str) -> None:
        """Send SIGINT to the running task."""
        self._channel.notify(TaskRequest(Operation.INTERRUPT, name))

    def kill(self, name: str) -> None:
        """Kill a task process and its descendants, but keep its files."""
        self._channel.notify(TaskRequest(Operation.KILL, name))

    def inspect(self, name: str) -> tuple[Inspection, int]:
        """Prepare for `dump`, `send` or `snapshot`. Return a summary and a descriptor for reading the manifest."""
        reply = self._request(Operation.INSPECT, name)
        return reply.decode(Inspection), cast(int, reply.fd)

    def dump(self, name: str) -> None:
        """Dump a process for a `restore` in this session. The process stays suspended."""
        self._request(Operation.DUMP, name)

    def send(self, name: str, nonce: str, post_copy: bool, stream: int) -> dict[str, object]:
        """Dump a process to `stream`, signed for the target that chose `nonce`, and return transfer statistics.

        The process stays suspended. With `post_copy`, the helper continues to serve memory pages on `stream`.
        """
        return self._request(Operation.SEND, name, nonce, post_copy, stream).decode(dict[str, object])

    def snapshot(self, name: str, snapshot_id: str, stream: int) -> None:
        """Dump a process to `stream`, signed for storage.

        Three empty messages on the stream keep the pause short. The helper sends one when it has reserved memory. The
        reader replies when the process may be suspended. The helper sends the last when the process may be resumed.
        """
        self._request(Operation.SNAPSHOT, name, snapshot_id, fd=stream)

    def prepare(self, name: str) -> int:
        """Create the directories for an incoming process and return a descriptor for writing its manifest."""
        return cast(int, self._request(Operation.PREPARE, name).fd)

    def check(self, name: str) -> str:
        """Check that this machine satisfies the manifest, and return the nonce that the source must sign with."""
        return self._request(Operation.CHECK, name).decode(str)

    def receive(self, name: str, post_copy: bool, stream: int) -> None:
        """Read and verify a checked process from `stream`. With `post_copy`, the stream stays in use for its pages."""
        self._request(Operation.RECEIVE, name, post_copy=post_copy, fd=stream)

    def restore(self, name: str) -> RestoredProcess:
        """Restore a received or dumped process in the suspended state."""
        return self._request(Operation.RESTORE, name).decode(RestoredProcess)

    def restore_gpu(self, name: str) -> None:
        """Restore the GPU state of a process that was dumped but continues on this node."""
        self._request(Operation.RESTORE_GPU, name)

    def release(self, name: str) -> bool:
        """Wait for outstanding pages and delete the CRIU images. Return whether the process is alive and complete."""
        return self._request(Operation.RELEASE, name).decode(bool)

    def _request(
        self, operation: Operation, name: str, argument: str = "", post_copy: bool = False, fd: int | None = None
    ) -> Reply:
        with _translate_errors():
            return self._channel.request(TaskRequest(operation, name, argument, post_copy), REQUEST_TIMEOUT, fd)

    def _read_messages(self) -> None:
        with self._socket:
            for incoming in self._channel:
                match message := incoming.message:
                    case HelperReady():
                        self.pid = message.pid
                        self._on_ready(message)
                        self._ready_or_closed.set()
                    case TaskExited():
                        self._on_task_exit(message)
        self._ready_or_closed.set()
        self._on_close()


def replay_snapshot(request: ReplaySnapshot, stream: int) -> None:
    """Have a helper verify the stored snapshot on `stream`, and write it back signed for the target node.

    This needs no session, so it also works while the node has no worker.
    """
    with _translate_errors():
        request_once(_connect(), request, _PEER, REQUEST_TIMEOUT, stream)


def _connect() -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.connect(os.fspath(socket_path()))
    except OSError as error:
        sock.close()
        raise MigrationError(
            f"cannot connect to the migration service ({error}). Run `sudo mesh doctor --enable-migration` to start it"
        ) from None
    return sock


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ChannelClosedError:
        raise MigrationError(HELPER_EXITED) from None
    except TimeoutError:
        raise MigrationError(f"the migration helper did not respond within {REQUEST_TIMEOUT:g} s") from None
    except (PeerError, OSError) as error:
        raise MigrationError(str(error)) from None
