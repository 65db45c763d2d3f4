"""The driver's end of the scheduler's link, with its journal and nodes that beat, in a process of its own.

``python -m benchmarks._driver FOLDER NODES``: connects to ``FOLDER/link``, tells the nodes at once and then what is
different, as often as the driver does, and writes what it hears into a journal. The driver does the same, and more.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import time
from pathlib import Path

from computemesh.driver.scheduler.supervisor import LARGE, MEASURES_SECONDS
from computemesh.driver.state.sqlite import Journal
from computemesh.models.node import NetworkStats, Node, NodeInfo, Sample
from computemesh.protocol.channel import AsyncChannel
from computemesh.protocol.scheduler import (
    NodesSnapshot,
    SchedulerEvent,
    SchedulerToDriver,
    WorkerUpdate,
    defer_metric_updates,
    diff_nodes,
)
from computemesh.testing import async_wait_for

SPEEDS = (1.0, 2.0, 4.0, 8.0)
BEATS = 4
"""A node beats every two seconds; what has changed is looked at twice a second, so a quarter has each time."""
GB = 10**9


def node(number: int, beat: int) -> Node:
    """Return one node of the mesh, a little different at every beat."""
    return Node(
        info=NodeInfo(
            name=f"node-{number}", cores=4, ram=16 * GB, core_speed=SPEEDS[number % 4], pools=("cpu",),
            packages={f"package-{index}": "1.0" for index in range(300)},
        ),
        sample=Sample(time=beat, cpu=(7 * number + 3 * beat) % 50, cpu_mesh=0.0, ram_free=8 * GB + number),
        network=NetworkStats(0.001 * (1 + number % 5), 1e9),
    )  # fmt: skip


async def tell(channel: AsyncChannel, count: int) -> None:
    """Tell the nodes, then what changes."""
    now = [node(number, 0) for number in range(count)]
    channel.notify(NodesSnapshot(nodes=tuple(now)))
    told, turn = {each.name: each for each in now}, 0
    while True:
        await asyncio.sleep(0.5)
        turn += 1
        now = [node(number, turn) if number % BEATS == turn % BEATS else each for number, each in enumerate(now)]
        found = defer_metric_updates(told, now) if count > LARGE and turn % (MEASURES_SECONDS / 0.5) else now
        if change := diff_nodes(told, found):
            channel.notify(change)
            told = {each.name: each for each in found}


async def main(folder: Path, count: int) -> None:
    """Serve until the scheduler goes."""
    journal = Journal(folder / "journal.sqlite")
    term = journal.start_term()
    print("ready", flush=True)
    connection = socket.socket(socket.AF_UNIX)
    await async_wait_for(lambda: connection.connect_ex(str(folder / "link")) == 0, "the scheduler's socket")
    channel = AsyncChannel(*await asyncio.open_unix_connection(sock=connection), SchedulerToDriver, "scheduler")
    telling = asyncio.create_task(tell(channel, count))

    def record(message: SchedulerToDriver) -> None:
        if isinstance(message, SchedulerEvent):
            journal.append(term, time.time(), message.kind, message.text, message.node, message.data)
        elif isinstance(message, WorkerUpdate):
            text = f"The worker of {message.node} is there"
            journal.append(term, time.time(), "worker-joined", text, message.node, {"speed": message.speed})

    await channel.serve(record)
    telling.cancel()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
