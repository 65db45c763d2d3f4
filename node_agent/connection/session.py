"""The agent's session with the driver, which lasts across reconnects.

An agent's *incarnation* is a number that increases each time the agent starts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

from computemesh.exceptions import DriverError
from computemesh.models.node import NetworkStats, NodeInfo
from computemesh.node_agent.connection.client import DriverWebSocket, Outbox, measure_throughput, update_moving_average
from computemesh.node_agent.connection.reconnect import Reconnector
from computemesh.protocol.agent import WORKER_DIED, Heartbeat, Hello, TrustUpdate, Welcome
from computemesh.protocol.base import PROTOCOL_VERSION, Message, NodeEvent
from computemesh.security.credentials import Identity, write_private

logger = logging.getLogger(__name__)

SYNC_TIMEOUT = 0.5


class DriverSession:
    """Keeps the connection open, delivers queued events, and measures the network."""

    def __init__(self, identity: Identity, info: NodeInfo, outbox: Outbox, random: Random) -> None:
        self.outbox = outbox  # Queues samples and events for the driver.
        self.network = NetworkStats()
        incarnation = _next_incarnation(identity.directory / "incarnation")
        hello = Hello(version=PROTOCOL_VERSION, incarnation=incarnation, info=info)
        self.connection = DriverWebSocket(
            identity, hello, self._next_heartbeat, self._dispatch, self._add_round_trip, outbox.acknowledge
        )
        self.reconnector = Reconnector(identity, self.connection, outbox.requeue, random)

    async def run(self, make_heartbeat: Callable[[int], Heartbeat], handler: Callable[[Message], None]) -> None:
        """Send heartbeats and pass the driver's messages to `handler`. Raise `DriverError` if the node is rejected."""
        self._make_heartbeat, self._handler = make_heartbeat, handler  # `make_heartbeat` takes a sequence number.
        await self.reconnector.run()

    def report(self, event: NodeEvent) -> None:
        """Queue an event for the next heartbeat."""
        self.outbox.add_event(event)
        if event.kind == WORKER_DIED:
            self.connection.send_heartbeat()  # the scheduler waits to learn why the worker died

    async def sync(self) -> None:
        """Wait up to `SYNC_TIMEOUT` seconds for the driver to acknowledge the node's current state."""
        await self.connection.sync(SYNC_TIMEOUT)

    def _next_heartbeat(self, sequence: int) -> Heartbeat:
        self.outbox.flush_events(self.connection.send)
        return self._make_heartbeat(sequence)

    def _dispatch(self, message: Message) -> None:
        if isinstance(message, Welcome) and self.reconnector.mark_connected():
            self._measurement = asyncio.create_task(self._measure_throughput())
        if isinstance(message, TrustUpdate):
            self.reconnector.update_trust(message)
        else:
            self._handler(message)

    def _add_round_trip(self, seconds: float) -> None:
        self.network = replace(self.network, round_trip=update_moving_average(self.network.round_trip, seconds))

    async def _measure_throughput(self) -> None:
        try:
            throughput = await asyncio.to_thread(measure_throughput, self.reconnector.identity)
        except DriverError as error:
            logger.warning("%s", error)
            return
        self.network = replace(self.network, throughput=throughput)
        logger.info("Throughput to the driver: %.0f Mbit/s", throughput / 1e6)


def _next_incarnation(path: Path) -> int:
    """Increment and return the count of the agent's starts, by which the driver recognizes stale connections."""
    try:
        last = int(path.read_text("ascii"))
    except (OSError, ValueError):
        last = 0
    write_private(path, str(last + 1).encode())
    return last + 1
