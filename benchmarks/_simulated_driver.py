"""A real driver with simulated agents and jobs. A tenth of the nodes change every half second.

Usage: ``python -m benchmarks._simulated_driver HOME PORT SCHEDULER_PORT NODES``
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from benchmarks._simulated_jobs import USERS, SimulatedCluster, record_usage
from computemesh.driver.app import ListenConfig, serve
from computemesh.driver.core import Driver
from computemesh.driver.state.model import EnrolledNode
from computemesh.models.node import GpuInfo, GpuSample, HarvestState, Health, NodeInfo, Sample
from computemesh.protocol.agent import Heartbeat, ProcessList, WatchProcesses
from computemesh.protocol.base import Message

GB = 10**9
UPDATE_INTERVAL = 0.5
"""Seconds between rounds of heartbeats. Equal to the interval of the dashboard feed."""
ROUNDS_PER_CHANGE = 10
"""Each node changes once in this many rounds."""
OFFICES = ("berlin", "lisbon", "london", "oslo", "warsaw")
FLOORS = 8
STATES = (
    (HarvestState.AVAILABLE, "Available: idle for 24 minutes"),
    (HarvestState.AVAILABLE, "Available: dedicated node"),
    (HarvestState.AVAILABLE, "Available: scheduled until 07:00"),
    (HarvestState.IN_USE, "Unavailable: keyboard input 4 s ago"),
    (HarvestState.BLOCKED_BY_POLICY, "Unavailable: idle for 3 of 10 minutes"),
)
HISTORY_SAMPLES = 120
"""Number of samples in each node's initial hour of history."""


def make_node_info(number: int) -> NodeInfo:
    """Return the inventory of simulated node `number`."""
    gpus = (GpuInfo("RTX A4000", 16 * GB),) if number % 10 == 0 else ()
    office, floor = OFFICES[number % len(OFFICES)], number // len(OFFICES) % FLOORS + 1
    return NodeInfo(
        f"{office}-{number}", cores=(4, 8, 16)[number % 3], ram=(8, 16, 64)[number % 3] * GB, gpus=gpus,
        site=f"{office}/floor{floor}", pools=("cpu", "night"), cpus=16, hostname=f"pc-{number}.{office}.example",
        os="Linux 6.1", cpu_model="AMD Ryzen 7 PRO 5850U", architecture="x86_64", python="3.11", owner="anna",
    )  # fmt: skip


def make_sample(info: NodeInfo, timestamp: float, number: int, random: Random) -> Sample:
    """Return a random resource sample."""
    cpu = random.uniform(0, 100)
    return Sample(
        time=timestamp, cpu=cpu, cpu_mesh=cpu * 0.8, ram_free=random.randrange(GB, 8 * GB), sequence=number,
        gpus=tuple(GpuSample(GB, random.uniform(0, 100)) for _ in info.gpus),
    )  # fmt: skip


def register_nodes(driver: Driver, nodes: list[NodeInfo], random: Random) -> None:
    """Register the nodes with the driver as connected and alive."""
    for info in nodes:
        driver.events.state.nodes[info.name] = EnrolledNode(info.name, time.time(), info=info)
        driver.nodes.registry.mark_connected(info.name, 1, time.monotonic())
        runtime = driver.nodes.registry.runtime(info.name)
        runtime.health = Health.ALIVE
        runtime.history.extend(
            make_sample(info, time.time() - 30 * (HISTORY_SAMPLES - index), 0, random)
            for index in range(HISTORY_SAMPLES)
        )
        send_heartbeat(driver, info, 1, random)


def send_heartbeat(driver: Driver, info: NodeInfo, sequence: int, random: Random) -> None:
    """Deliver a heartbeat with a random state and load."""
    state, reason = random.choice(STATES)
    sample = make_sample(info, time.time(), sequence, random)
    heartbeat = Heartbeat(sequence=sequence, samples=(sample,), harvest=state, reason=reason)
    driver.agents.handle_message(info.name, heartbeat)


def simulate_clusters(driver: Driver, clusters: list[SimulatedCluster]) -> None:
    """Show `clusters` and their processes to every dashboard user. The allocator does not see them."""
    by_id, get_real = {cluster.id: cluster for cluster in clusters}, driver.clusters.get
    service: Any = SimpleNamespace(list=lambda _user=None: [*clusters, *driver.clusters.list()])
    driver.topics._clusters = driver.topics.workload._clusters = service
    vars(driver.clusters)["get"] = lambda name, peer: by_id.get(name) or get_real(name, peer)

    def send(node: str, message: Message) -> bool:
        if isinstance(message, WatchProcesses):
            report = ProcessList(processes=tuple(process for item in clusters for process in item.processes(node)))
            asyncio.get_running_loop().call_soon(driver.processes.handle_message, node, report)
        return True

    driver.processes._send = send


async def simulate_nodes(driver: Driver, nodes: list[NodeInfo], random: Random) -> None:
    """Keep all nodes alive, and change some of them in each round."""
    round_number = 0
    while True:
        await asyncio.sleep(UPDATE_INTERVAL)
        round_number += 1
        for number, info in enumerate(nodes):
            if number % ROUNDS_PER_CHANGE == round_number % ROUNDS_PER_CHANGE:
                send_heartbeat(driver, info, round_number + 1, random)
            driver.nodes.registry.runtime(info.name).last_heartbeat = time.monotonic()


async def main(home: Path, port: int, scheduler_port: int, count: int) -> None:
    """Serve until SIGTERM."""
    stop, random, nodes = asyncio.Event(), Random(1), [make_node_info(number) for number in range(count)]
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    tasks: list[asyncio.Task[None]] = []
    busy = nodes[::3]
    clusters = [SimulatedCluster(user, busy[number :: len(USERS)], random) for number, user in enumerate(USERS)]

    def ready(driver: Driver) -> None:
        register_nodes(driver, nodes, random)
        record_usage(driver, nodes, random)
        simulate_clusters(driver, clusters)
        tasks.append(asyncio.create_task(simulate_nodes(driver, nodes, random)))
        print("ready", flush=True)

    await serve(ListenConfig(home, "127.0.0.1", port, scheduler_port), ready, stop)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
