"""Reserve loopback ports for servers that run in other processes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def reserved_port() -> Iterator[int]:
    """Reserve a TCP port on the loopback address until the context exits.

    The port stays bound but does not listen. Linux then never assigns it to another socket, refuses connections to it,
    and lets a server that sets ``SO_REUSEADDR`` listen on it (see socket(7)). The reservation also covers the gap
    while that server restarts. Other systems do not allow the second bind, so the port is released at once there.
    """
    with socket.socket() as reservation:
        reservation.bind(("127.0.0.1", 0))
        port: int = reservation.getsockname()[1]
        if sys.platform == "linux":
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            reservation.close()
        yield port
