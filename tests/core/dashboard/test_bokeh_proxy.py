"""The proxy for Dask's plots."""

import asyncio
from unittest.mock import Mock

from computemesh.dashboard.bokeh_proxy import PlotSocket


async def test_socket_waits_for_slow_scheduler():
    written = asyncio.get_running_loop().create_future()
    socket = Mock(**{"_upstream.write_message.return_value": written})
    forwarding = asyncio.create_task(PlotSocket.on_message(socket, b"data"))
    await asyncio.sleep(0)
    assert not forwarding.done()
    written.set_result(None)
    await forwarding
