"""Simulated agents with the real connection, reconnect policy and protocol. They hold tasks, but run nothing.

Usage: ``python -m benchmarks._simulated_agents DIRECTORY FIRST END``. The numbers select the enrolled identities.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from dataclasses import replace
from pathlib import Path
from random import Random

from benchmarks._simulated_driver import GB, make_node_info, make_sample
from computemesh.driver.clusters.router import raise_file_limit
from computemesh.models.catalog import ModelSupport
from computemesh.models.clusters import AllocationStatus
from computemesh.models.node import BatchSupport, NetworkStats, NodeInfo
from computemesh.net.api_client import local_versions
from computemesh.node_agent.connection.client import DriverWebSocket, Outbox
from computemesh.node_agent.connection.reconnect import Reconnector
from computemesh.protocol.agent import Heartbeat, Hello, LibraryReport, SetAllocations, Welcome
from computemesh.protocol.base import PROTOCOL_VERSION, Message
from computemesh.protocol.batch import ClaimTasks, EndLeases, StartTask
from computemesh.protocol.inference import ModelReport
from computemesh.security.credentials import load_identity

CONNECTIONS_PER_SECOND = 100
"""The rate at which the agents start. Only the reconnection after a failover is measured."""
PACKAGES = {f"package-{index}": "1.0.0" for index in range(100)}


class SimulatedAgent:
    """One node whose owner is away."""

    def __init__(self, directory: Path, info: NodeInfo) -> None:
        identity, self._info, self._random = load_identity(directory / info.name), info, Random(info.name)
        self._outbox, self._sequence, self._sampled_at = Outbox(), 0, time.time()
        self._slots: dict[str, int] = {}
        self._claim: dict[str, int] = {}
        self._leases: set[str] = set()
        hello = Hello(version=PROTOCOL_VERSION, incarnation=int(time.time()), info=info)
        self._connection = DriverWebSocket(
            identity, hello, self._make_heartbeat, self._handle_message, lambda _: None, self._outbox.acknowledge
        )
        self.reconnector = Reconnector(identity, self._connection, self._outbox.requeue, self._random)

    def _make_heartbeat(self, sequence: int) -> Heartbeat:
        random = self._random
        while self._sampled_at + 1 <= time.time():  # An agent takes one sample per second, also while it reconnects.
            self._sampled_at, self._sequence = self._sampled_at + 1, self._sequence + 1
            sample = make_sample(self._info, self._sampled_at, self._sequence, random)
            rates = {name: random.uniform(0, 1e6) for name in ("disk_read", "disk_write", "net_in", "net_out")}
            self._outbox.add_sample(
                replace(
                    sample, disk_free=100 * GB, temperature=random.uniform(40, 60), input_age=1500.0 + self._sequence,
                    users=("anna",), seconds=1.0, available=True, user_cpu=(("admin", sample.cpu_mesh),),
                    **rates,  # type: ignore[arg-type]
                )
            )  # fmt: skip
        return Heartbeat(
            sequence=sequence,
            samples=self._outbox.pop_samples(sequence),
            reason=f"Available: idle for {25 + self._sequence // 60} minutes",
            network=NetworkStats(random.uniform(0.001, 0.002), 1e9),
            allocations=tuple(AllocationStatus(cluster, slots=slots) for cluster, slots in self._slots.items()),
            leases=tuple(self._leases),
        )

    def _handle_message(self, message: Message) -> None:
        send = self._connection.send
        match message:
            case Welcome():
                self.reconnector.mark_connected()
                send(LibraryReport(python=self._info.python))
                send(ModelReport(support=ModelSupport()))
                send(ClaimTasks(slots=self._claim, leases=tuple(self._leases)))
            case SetAllocations():
                self._slots = message.slots
                if message.batch_slots != self._claim:
                    self._claim = message.batch_slots
                    send(ClaimTasks(slots=self._claim, leases=tuple(self._leases)))
            case StartTask():
                self._leases.add(message.lease)
            case EndLeases():
                self._leases.difference_update(message.leases)


async def main(directory: Path, first: int, end: int) -> None:
    """Run the agents until the process is killed. If the driver rejects one, the process exits."""
    versions = local_versions()
    async with asyncio.TaskGroup() as group:
        for number in range(first, end):
            info = replace(
                make_node_info(number), python=versions.python, computemesh=versions.computemesh,
                distributed=versions.distributed, packages=PACKAGES, batch=BatchSupport(("shell", "python")),
            )  # fmt: skip
            group.create_task(SimulatedAgent(directory, info).reconnector.run())
            await asyncio.sleep(1 / CONNECTIONS_PER_SECOND)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    raise_file_limit()
    asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
