"""A minimal driver process: ``python -m benchmarks._driver DIRECTORY NODES``.

It connects to the scheduler at ``DIRECTORY/link``, sends node updates at the real driver's rate, and writes the
scheduler's events to a journal.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from pathlib import Path

from computemesh.driver.clusters.node_views import METRICS_BATCH_INTERVAL, METRICS_BATCH_THRESHOLD
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import open_journal
from computemesh.models.node import NetworkStats, Node, NodeInfo, Sample
from computemesh.protocol.channel import AsyncChannel
from computemesh.protocol.scheduler import (
    ConfigureScheduler,
    NodesSnapshot,
    SchedulerEvent,
    SchedulerToDriver,
    WorkerUpdate,
    defer_metric_updates,
    diff_nodes,
)
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.testing import async_wait_for

SPEEDS = (1.0, 2.0, 4.0, 8.0)
UPDATES_PER_HEARTBEAT = 4
"""Heartbeats arrive every 2 s and updates are sent every 0.5 s, so each update covers a quarter of the nodes."""
GB = 10**9


def make_node(number: int, tick: int) -> Node:
    """Return a node whose metrics vary with `tick`."""
    return Node(
        info=NodeInfo(
            name=f"node-{number}", cores=4, ram=16 * GB, core_speed=SPEEDS[number % 4], pools=("cpu",),
            packages={f"package-{index}": "1.0" for index in range(300)},
        ),
        sample=Sample(time=tick, cpu=(7 * number + 3 * tick) % 50, cpu_mesh=0.0, ram_free=8 * GB + number),
        network=NetworkStats(0.001 * (1 + number % 5), 1e9),
    )  # fmt: skip


async def send_node_updates(channel: AsyncChannel, count: int) -> None:
    """Send a snapshot of all nodes, then periodic diffs."""
    nodes = [make_node(number, 0) for number in range(count)]
    channel.notify(NodesSnapshot(nodes=tuple(nodes)))
    sent, tick = {node.name: node for node in nodes}, 0
    while True:
        await asyncio.sleep(0.5)
        tick += 1
        nodes = [
            make_node(number, tick) if number % UPDATES_PER_HEARTBEAT == tick % UPDATES_PER_HEARTBEAT else node
            for number, node in enumerate(nodes)
        ]
        current = (
            defer_metric_updates(sent, nodes)
            if count > METRICS_BATCH_THRESHOLD and tick % (METRICS_BATCH_INTERVAL / 0.5)
            else nodes
        )
        if change := diff_nodes(sent, current):
            channel.notify(change)
            sent = {node.name: node for node in current}


async def main(directory: Path, count: int) -> None:
    """Serve until the scheduler disconnects."""
    events = EventLog(open_journal(directory))
    print("ready", flush=True)
    connection = socket.socket(socket.AF_UNIX)
    await async_wait_for(lambda: connection.connect_ex(str(directory / "link")) == 0, "the scheduler's socket")
    channel = AsyncChannel(*await asyncio.open_unix_connection(sock=connection), SchedulerToDriver, "scheduler")
    credentials = ClusterAuthority.create("benchmark").issue(Role.SCHEDULER, "scheduler", "")
    channel.notify(ConfigureScheduler(user="", credentials=credentials))
    sender = asyncio.create_task(send_node_updates(channel, count))

    def record(message: SchedulerToDriver) -> None:
        if isinstance(message, SchedulerEvent):
            events.record(message.kind, message.text, message.node, **message.data)
        elif isinstance(message, WorkerUpdate):
            text = f"The worker of {message.node} joined"
            events.record("worker-joined", text, message.node, speed=message.speed)

    await channel.serve(record)
    sender.cancel()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
