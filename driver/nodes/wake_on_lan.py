"""Wakes sleeping machines whose owners allow it: when an administrator says so, and by itself when tasks wait for them.

The driver may be on another network than the machine; then nodes that are awake on that one send the packet.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import ipaddress
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Health, NetworkInterface, Node
from computemesh.models.requirements import Requirement, parse_requirement
from computemesh.net.address import parse_address
from computemesh.net.wake_on_lan import send
from computemesh.placement.filters import allowlist_violation, unmet_requirements
from computemesh.protocol.agent import WakePeer
from computemesh.protocol.base import Message

logger = logging.getLogger("computemesh.driver")
LOOK_SECONDS = 15.0
"""Between two looks; tasks count as waiting when they did so at both."""
START_SECONDS = 180.0
"""How long a machine may take from the packet to its first beat; its cores count as on their way."""
PAUSE_SECONDS = 600.0
"""After a packet until the next; doubled with each that woke nobody, up to a day."""
LONGEST_PAUSE = 86400.0
SENDERS = 2


@dataclass(frozen=True, slots=True)
class Demand:
    """Tasks of one kind that wait."""

    tasks: int
    requirement: Requirement
    executor: str = ""
    user: str = ""


@dataclass(frozen=True, slots=True)
class Attempt:
    """That a machine was sent a packet: when, in monotonic seconds, and how often since it was last awake."""

    at: float
    count: int = 1

    @property
    def next(self) -> float:
        """When it may be sent another."""
        return self.at + min(LONGEST_PAUSE, PAUSE_SECONDS * 2.0 ** (self.count - 1))


def to_wake(
    nodes: Iterable[Node], demands: Iterable[Demand], attempts: Mapping[str, Attempt], now: float, wall: dt.datetime
) -> list[str]:
    """Return the sleeping machines to wake: the fewest that have room for what waits, the strongest first.

    `now` is in monotonic seconds, `wall` decides whether an owner's calendar is open.
    """
    asleep = [node for node in nodes if may_wake(node, wall)]
    asleep.sort(key=lambda node: (-node.info.cores * (node.info.core_speed or 1.0), node.name))
    coming = [node for node in asleep if node.name in attempts and now - attempts[node.name].at < START_SECONDS]
    ready = [node for node in asleep if node.name not in attempts or now >= attempts[node.name].next]
    chosen: list[str] = []
    for demand in demands:
        left = demand.tasks - sum(_room(node, demand) for node in coming)
        for node in ready:
            if left <= 0:
                break
            if room := _room(node, demand):
                left -= room
                if node.name not in chosen:
                    chosen.append(node.name)
    return chosen


def may_wake(node: Node, wall: dt.datetime) -> bool:
    """Return whether a machine is away and its owner lets it be woken at this time."""
    waking = node.info.wake_on_lan
    return node.health is Health.DEAD and waking is not None and not node.cordoned and waking.calendar.is_open(wall)


def _room(node: Node, demand: Demand) -> int:
    """Return how many of these tasks a node could run at once."""
    wanted = demand.requirement
    if unmet_requirements(wanted, node) or allowlist_violation(
        node.task_allowlist, wanted.pool, demand.executor, demand.user
    ):
        return 0
    return max(1, math.floor(node.info.cores / max(1.0, wanted.cpu)))


def steady(before: Iterable[Demand], now: Iterable[Demand]) -> list[Demand]:
    """Return what has waited at both looks: a short queue is over before any machine is awake."""
    earlier = {(demand.requirement, demand.executor, demand.user): demand.tasks for demand in before}
    kept = [
        replace(demand, tasks=min(demand.tasks, earlier.get((demand.requirement, demand.executor, demand.user), 0)))
        for demand in now
    ]
    return [demand for demand in kept if demand.tasks > 0]


def neighbours(card: NetworkInterface, nodes: Iterable[Node]) -> list[str]:
    """Return nodes that are awake on a card's network, by the address of their worker."""
    network = ipaddress.IPv4Network(card.network)
    found = []
    for node in nodes:
        if node.health is Health.ALIVE and node.worker:
            host, _ = parse_address(node.worker.removeprefix("tls://"))
            if ":" not in host and ipaddress.ip_address(host) in network:
                found.append(node.name)
    return found[:SENDERS]


def own_networks() -> list[ipaddress.IPv4Network]:
    """Return the networks that this machine is on."""
    import psutil

    return [
        ipaddress.IPv4Network((each.address, each.netmask), strict=False)
        for addresses in psutil.net_if_addrs().values()
        for each in addresses
        if each.family.name == "AF_INET" and each.netmask
    ]


class WakeOnLan:
    """The driver's part that sends packets, or has them sent.

    `nodes` returns all nodes, `tell` sends an agent a message if it is connected, `ask` asks the scheduler child, and
    `record` writes into the journal.
    """

    def __init__(
        self,
        nodes: Callable[[], Iterable[Node]],
        tell: Callable[[str, Message], bool],
        ask: Callable[[str], Awaitable[dict[str, Any]]],
        record: Callable[[str, str, str], object],
    ) -> None:
        self._nodes, self._tell, self._ask, self._record = nodes, tell, ask, record
        self._attempts: dict[str, Attempt] = {}

    def wake(self, name: str, why: str) -> str:
        """Have the packets for a node's cards sent, and return by whom in words.

        Raises:
            Refused: it is awake, its owner does not let it be woken, or nobody can send it a packet.
        """
        nodes = list(self._nodes())
        node = next((node for node in nodes if node.name == name), None)
        if node is None:
            raise RequestRejectedError(f"No node is named {name!r}: `mesh nodes` shows them", 404)
        if node.health is not Health.DEAD:
            raise RequestRejectedError(f"{name} is awake: `mesh node {name}` says why it does or does not lend", 409)
        if node.info.wake_on_lan is None:
            raise RequestRejectedError(
                f"{name} may not be woken: its owner allows it there with `mesh policy set wake-on-lan yes`", 403
            )
        before = self._attempts.get(name)
        self._attempts[name] = Attempt(time.monotonic(), before.count + 1 if before else 1)
        senders = sorted({sender for card in node.info.wake_on_lan.interfaces for sender in self._send(card, nodes)})
        if not senders:
            networks = ", ".join(card.network for card in node.info.wake_on_lan.interfaces)
            raise RequestRejectedError(
                f"{name} cannot be woken: neither the driver nor a node that is awake is on {networks}", 409
            )
        self._record(
            "node-wake-requested", f"{name} was sent a packet that wakes it, by {' and '.join(senders)}: {why}", name
        )
        return " and ".join(senders)

    def _send(self, card: NetworkInterface, nodes: list[Node]) -> list[str]:
        senders = [name for name in neighbours(card, nodes) if self._tell(name, WakePeer(interface=card))]
        if ipaddress.IPv4Network(card.network) in own_networks():
            try:
                send(card)
                senders.append("the driver")
            except OSError as error:
                logger.warning("no packet could be sent to %s: %s", card.network, error)
        return senders

    async def run(self) -> None:
        """Wake machines that waiting tasks could use, for ever; the scheduler is asked only while some sleep."""
        before: list[Demand] = []
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            nodes, wall = list(self._nodes()), dt.datetime.now(dt.UTC)
            self._attempts = {
                node.name: self._attempts[node.name]
                for node in nodes
                if node.name in self._attempts and node.health is not Health.ALIVE
            }
            now = await self._demands() if any(may_wake(node, wall) for node in nodes) else []
            waiting, before = steady(before, now), now
            for name in to_wake(nodes, waiting, self._attempts, time.monotonic(), wall):
                try:
                    self.wake(name, "tasks wait that it could run")
                except RequestRejectedError as refusal:
                    logger.info("%s", refusal)

    async def _demands(self) -> list[Demand]:
        try:
            kinds = (await self._ask("demand"))["kinds"]
        except RequestRejectedError:
            return []
        return [
            Demand(kind["tasks"], parse_requirement(kind["requirement"]), kind["executor"], kind["user"])
            for kind in kinds
        ]
