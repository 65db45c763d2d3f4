"""A scheduler process that prints its address: ``python -m benchmarks._scheduler [SOCKET]``.

With SOCKET, it loads the plugin and accepts a driver connection. Otherwise it is stock Dask.
Both variants use their production garbage collection settings.
"""

from __future__ import annotations

import asyncio
import gc
import socket
import sys

from distributed import Scheduler

from computemesh.scheduler_plugin import MeshPlugin
from computemesh.scheduler_plugin.server.driver_connection import DriverLink
from computemesh.scheduler_plugin.server.garbage_collection import collect_when_idle


async def main(link_socket: str) -> None:
    async with Scheduler(host="127.0.0.1", port=0, dashboard=False, dashboard_address="127.0.0.1:0") as scheduler:
        background_tasks: list[asyncio.Task[None]] = []
        if link_socket:
            plugin = MeshPlugin(monitor_workers=False)
            link = DriverLink(socket.create_server(link_socket, family=socket.AF_UNIX))
            await link.open()
            await scheduler.register_scheduler_plugin(plugin, idempotent=True)
            link.attach(plugin)
            background_tasks = [asyncio.create_task(link.run()), asyncio.create_task(collect_when_idle())]
        else:
            gc.set_threshold(*(3 * threshold for threshold in gc.get_threshold()))
        print(scheduler.address, flush=True)
        await scheduler.finished()
        for task in background_tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else ""))
