"""Helpers for Tornado's WebSockets."""

from __future__ import annotations

from tornado.websocket import WebSocketClientConnection, WebSocketHandler


def write_nowait(socket: WebSocketHandler | WebSocketClientConnection, data: bytes) -> None:
    """Queue a text message. If the connection fails before it is sent, only the socket's reader learns of this.

    Raises
    ------
    WebSocketClosedError
        If the connection is known to be closed.
    """
    # asyncio would log the exception of a future that nothing awaits.
    socket.write_message(data).add_done_callback(lambda future: future.cancelled() or future.exception())
