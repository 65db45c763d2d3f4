"""A Dask scheduler in a process of its own: stock, or with the plugin and its link to a driver.

``python -m benchmarks._scheduler [LINK]``: without a link it is stock. Prints its address and serves until it is ended.
Each looks for garbage as it does in use: stock as the command ``dask scheduler``, ours as the driver's child.
"""

from __future__ import annotations

import asyncio
import gc
import socket
import sys

from distributed import Scheduler

from computemesh.scheduler_plugin import MeshPlugin
from computemesh.scheduler_plugin.server.__main__ import collect_in_pauses
from computemesh.scheduler_plugin.server.driver_connection import Link


async def main(link_socket: str) -> None:
    """Serve."""
    async with Scheduler(host="127.0.0.1", port=0, dashboard=False, dashboard_address="127.0.0.1:0") as scheduler:
        beside: list[asyncio.Task[None]] = []
        if link_socket:
            plugin = MeshPlugin(monitor_workers=False)
            link = Link(plugin, lambda update: None)
            listener = socket.create_server(link_socket, family=socket.AF_UNIX)
            await link.open(listener)
            await scheduler.register_scheduler_plugin(plugin, idempotent=True)
            beside = [asyncio.create_task(link.run()), asyncio.create_task(collect_in_pauses())]
        else:
            gc.set_threshold(*(3 * each for each in gc.get_threshold()))
        print(scheduler.address, flush=True)
        await scheduler.finished()
        for task in beside:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else ""))
