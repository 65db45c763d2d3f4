"""A failed write to a WebSocket is not logged."""

from __future__ import annotations

import asyncio
import gc

from tornado import httpserver, netutil, web, websocket

from computemesh.net.websocket import write_nowait


async def test_failed_write_is_not_logged(caplog):
    closed = asyncio.Event()

    class Handler(websocket.WebSocketHandler):
        def open(self):
            write_nowait(self, b"x" * 2**24)  # This exceeds the socket's buffer, so the write is still pending.
            self.ws_connection.stream.close()

        def on_close(self):
            closed.set()

    server = httpserver.HTTPServer(web.Application([("/", Handler)]))
    (listener,) = netutil.bind_sockets(0, "127.0.0.1")
    server.add_sockets([listener])
    connection = await websocket.websocket_connect(
        f"ws://127.0.0.1:{listener.getsockname()[1]}/", max_message_size=2**25
    )
    assert await connection.read_message() is None
    await closed.wait()
    connection.close()
    server.stop()
    await server.close_all_connections()
    gc.collect()
    assert "never retrieved" not in caplog.text
