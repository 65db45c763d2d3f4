"""Routes the connections on the scheduler port to the clusters' schedulers, by TLS server name (SNI, RFC 6066).

The router only peeks at the ClientHello, and passes the socket itself to the scheduler. It has no keys and copies no
data. It is a separate process, so that schedulers stay reachable after a driver crash.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from computemesh.net.address import Network, is_peer_allowed, parse_networks

CLUSTER_ID_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
HANDSHAKE_TIMEOUT = 10.0
"""Seconds for a client to send its ClientHello."""
MAX_HELLO_SIZE = 2**14 + 5
"""Bytes in the largest TLS record."""
MAX_UNREAD = 1024
"""Connections that a scheduler has not received yet. Linux limits their total for all clusters (unix(7))."""
RETRY_INTERVAL = 0.02


def get_connections_socket(directory: Path, cluster: str) -> Path:
    """Return the Unix socket on which the scheduler of `cluster` receives connections."""
    return directory / f"{cluster}.connections"


def parse_server_name(data: bytes) -> str | None:
    """Return the server name in a ClientHello. Return None if `data` is incomplete, and ``""`` if it has no name."""
    names: list[str] = []

    def record_name(_connection: object, name: str | None, _context: object) -> int:
        names.append(name or "")
        return ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE

    context, incoming = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.MemoryBIO()
    context.sni_callback = record_name
    incoming.write(data)
    try:
        context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
    except ssl.SSLWantReadError:
        return None
    except ssl.SSLError:
        pass
    return names[0] if names else ""


async def _wait_until_readable(fd: int) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(fd)


def _has_unread_data(carrier: socket.socket) -> bool:
    import fcntl
    import termios

    return sys.platform == "linux" and any(fcntl.ioctl(carrier, termios.TIOCOUTQ, bytes(4)))


async def _route(connection: socket.socket, directory: Path, unread: Counter[str]) -> None:
    """Pass `connection` to its scheduler. Close it if there is none. `unread` counts the connections in transit."""
    with connection, contextlib.suppress(OSError):
        async with asyncio.timeout(HANDSHAKE_TIMEOUT):
            await _wait_until_readable(connection.fileno())
            while data := connection.recv(MAX_HELLO_SIZE, socket.MSG_PEEK):
                if (name := parse_server_name(data)) is not None:
                    break
                await asyncio.sleep(RETRY_INTERVAL)  # the socket stays readable, because the data was not consumed
        if data and name and CLUSTER_ID_PATTERN.fullmatch(name) and unread[name] < MAX_UNREAD:
            with socket.socket(socket.AF_UNIX) as scheduler:
                # A scheduler that accepts no connections must not block the other clusters.
                scheduler.setblocking(False)
                scheduler.connect(str(get_connections_socket(directory, name)))
                socket.send_fds(scheduler, [b"c"], [connection.fileno()])
                connection.close()
                unread[name] += 1
                try:
                    delay = RETRY_INTERVAL
                    while _has_unread_data(scheduler):  # noqa: ASYNC110 - the kernel has no event for this
                        await asyncio.sleep(delay := min(2 * delay, HANDSHAKE_TIMEOUT))
                finally:
                    unread -= Counter([name])  # This also removes a count of zero.


async def serve(listener: socket.socket, directory: Path, allowed_networks: Sequence[Network] = ()) -> None:
    """Route the allowed connections of a listening socket until cancelled."""
    listener.setblocking(False)
    unread = Counter[str]()
    async with asyncio.TaskGroup() as routes:
        while True:
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # for example, too many open files
                await asyncio.sleep(RETRY_INTERVAL)
            else:
                if is_peer_allowed(connection, allowed_networks):
                    routes.create_task(_route(connection, directory, unread))
                else:
                    connection.close()


async def _run(listeners: list[int], directory: Path, orphan_timeout: float, networks: Sequence[Network]) -> None:
    servers = [asyncio.create_task(serve(socket.socket(fileno=fd), directory, networks)) for fd in listeners]
    # This returns when the driver exits. A thread could keep the port open after the process appears to have exited.
    await _wait_until_readable(sys.stdin.fileno())
    await asyncio.wait(servers, timeout=orphan_timeout)


def raise_file_limit() -> None:
    """Let this process open as many files as the system allows. The default is often 1,024."""
    import resource

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="directory of the schedulers' sockets")
    parser.add_argument("orphan_timeout", type=float, help="seconds to continue after standard input has closed")
    parser.add_argument("listeners", type=int, nargs="+", help="descriptors of the listening sockets")
    parser.add_argument("--allow", nargs="*", default=(), help="networks that may connect, by default all")
    args = parser.parse_args()
    raise_file_limit()  # Sockets that a scheduler has not received yet count toward this limit.
    asyncio.run(_run(args.listeners, args.directory, args.orphan_timeout, parse_networks(args.allow)))


if __name__ == "__main__":
    _main()
