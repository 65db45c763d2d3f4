"""Receives the TCP connections that the driver's router has accepted for a scheduler or for the driver itself.

The router passes the socket itself, so it neither copies nor decrypts the traffic.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

from tornado.netutil import add_accept_handler

logger = logging.getLogger(__name__)

ConnectionHandler = Callable[[socket.socket, tuple[object, ...]], object]
"""Takes a connected socket and the address of its peer."""


def accept_routed_connections(listener: socket.socket, handle: ConnectionHandler) -> Callable[[], None]:
    """Call `handle` with each socket that is sent to the Unix socket `listener`. Return a function that stops this."""
    loop = asyncio.get_running_loop()

    def receive(carrier: socket.socket) -> None:
        loop.remove_reader(carrier)
        try:
            with carrier:
                _, descriptors, _, _ = socket.recv_fds(carrier, 1, 1)
            for descriptor in descriptors:
                _hand_over(socket.socket(fileno=descriptor), handle)
        except OSError as error:
            logger.warning("Cannot receive a connection from the router: %s", error)

    listener.setblocking(False)
    return add_accept_handler(listener, lambda carrier, _: loop.add_reader(carrier, receive, carrier))


def _hand_over(connection: socket.socket, handle: ConnectionHandler) -> None:
    try:
        peer = connection.getpeername()
    except OSError:  # The peer has already closed the connection.
        connection.close()
        return
    connection.set_inheritable(False)
    connection.setblocking(False)
    handle(connection, peer)
