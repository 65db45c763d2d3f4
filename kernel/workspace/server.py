"""The file server process of a client. It is separate, so that a busy notebook does not delay the nodes.

Standard input holds one line of `ServerSettings`. The process prints a line when it is connected, and exits with its
parent or at the end of its input.
"""

from __future__ import annotations

import os
import secrets
import select
import signal
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from computemesh.kernel.workspace.files import FileServer
from computemesh.kernel.workspace.rules import ExportRules
from computemesh.kernel.workspace.staging import Stager
from computemesh.protocol.workspace import Hello, Purpose, Request
from computemesh.workspace.blocks import BlockClient
from computemesh.workspace.connection import Connector

CONNECTIONS = 16
"""The number of requests that can be in flight."""
MIN_RETRY_DELAY, MAX_RETRY_DELAY = 0.1, 1.0  # seconds
PARENT_POLL_INTERVAL = 1.0
"""Seconds. A forked child of the parent can keep the input open."""
LEAVE_TIMEOUT = 3.0  # seconds


class ServerSettings(msgspec.Struct, frozen=True):
    """The directory of the cluster's credentials, and the directories to serve. `staging_limit` is in bytes."""

    credentials: str
    exports: tuple[ExportRules, ...]
    staging_limit: int


def serve_connection(connector: Connector, name: str, stager: Stager, connected: threading.Event) -> None:
    """Answer requests on one connection, and replace it whenever it fails. Never returns."""
    delay = MIN_RETRY_DELAY
    while True:
        with suppress(OSError, msgspec.DecodeError), closing(connector.connect(Hello(Purpose.SERVE, name))) as relay:
            relay.receive()
            connected.set()
            delay = MIN_RETRY_DELAY
            while True:
                relay.send(stager.handle(msgspec.msgpack.decode(relay.receive(), type=Request)))
        time.sleep(delay)
        delay = min(2 * delay, MAX_RETRY_DELAY)


def _leave(connector: Connector, name: str, files: FileServer) -> None:
    """Tell the scheduler that requests need not wait for this server."""
    others_remain = False
    with suppress(OSError), closing(connector.connect(Hello(Purpose.LEAVE, name))) as relay:
        others_remain = msgspec.msgpack.decode(relay.receive(), type=bool)
    if not others_remain:  # Otherwise a running attempt can still finish its file.
        files.remove_partials()


def _main() -> None:
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    parent, name = os.getppid(), secrets.token_hex(8)
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=ServerSettings)
    connector, files, connected = Connector(Path(settings.credentials)), FileServer(settings.exports), threading.Event()
    stager = Stager(files, BlockClient(Path(settings.credentials)), settings.staging_limit)

    def start() -> None:
        for index in range(CONNECTIONS):
            threading.Thread(target=serve_connection, args=(connector, name, stager, connected), daemon=True).start()
            if index == 0:
                connected.wait()
                with suppress(OSError):
                    os.write(1, b"\n")

    threading.Thread(target=start, daemon=True).start()
    while os.getppid() == parent and not select.select([0], [], [], PARENT_POLL_INTERVAL)[0]:
        pass
    leaving = threading.Thread(target=_leave, args=(connector, name, files), daemon=True)
    leaving.start()
    leaving.join(LEAVE_TIMEOUT)
    os._exit(0)


if __name__ == "__main__":
    _main()
