"""Wakes sleeping nodes on request or when tasks wait for them, if their owners allow it.

Magic packets do not cross subnets, so online nodes on the target's subnet relay them for the driver.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import ipaddress
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.node import Health, NetworkInterface, Node
from computemesh.models.requirements import Requirement, parse_requirement
from computemesh.net.wake_on_lan import send
from computemesh.placement.filters import allowlist_violation, unmet_requirements
from computemesh.protocol.agent import WakePeer
from computemesh.protocol.base import Message

logger = logging.getLogger("computemesh.driver")
POLL_INTERVAL = 15.0
BOOT_TIMEOUT = 180.0
"""Seconds from the packet to the first heartbeat. During this time, the node's cores count as available."""
RETRY_DELAY = 600.0
"""Seconds before a node gets another packet. The delay doubles with each unsuccessful attempt."""
MAX_RETRY_DELAY = 86400.0
MAX_RELAYS = 2
MAX_DEMAND_KINDS = 100


@dataclass(frozen=True, slots=True)
class Demand:
    """The number of waiting tasks with the same constraints."""

    tasks: int
    requirement: Requirement
    executor: str = ""
    user: str = ""


@dataclass(frozen=True, slots=True)
class WakeAttempt:
    """The monotonic time of the last packet to a node, and the number of packets since it was last online."""

    sent_at: float
    count: int = 1

    @property
    def retry_at(self) -> float:
        """The earliest time for the next packet."""
        return self.sent_at + min(MAX_RETRY_DELAY, RETRY_DELAY * 2.0 ** (self.count - 1))


def select_nodes_to_wake(
    nodes: Iterable[Node],
    demands: Iterable[Demand],
    attempts: Mapping[str, WakeAttempt],
    now: float,
    wall_time: dt.datetime,
) -> list[str]:
    """Return just enough sleeping nodes to meet the demand, most powerful first.

    `now` is a monotonic time. `wall_time` is checked against the owners' calendars.
    """
    asleep = [node for node in nodes if may_wake(node, wall_time)]
    asleep.sort(key=lambda node: (-node.info.cores * (node.info.core_speed or 1.0), node.name))
    booting = [node for node in asleep if node.name in attempts and now - attempts[node.name].sent_at < BOOT_TIMEOUT]
    ready = [node for node in asleep if node.name not in attempts or now >= attempts[node.name].retry_at]
    chosen: list[str] = []
    for demand in demands:
        remaining = demand.tasks - sum(_count_slots(node, demand) for node in booting)
        for node in ready:
            if remaining <= 0:
                break
            if slots := _count_slots(node, demand):
                remaining -= slots
                if node.name not in chosen:
                    chosen.append(node.name)
    return chosen


def may_wake(node: Node, wall_time: dt.datetime) -> bool:
    """Return whether a node is offline and may be woken at this time."""
    settings = node.info.wake_on_lan
    return (
        node.health is Health.DEAD
        and settings is not None
        and not node.cordoned
        and settings.calendar.is_open(wall_time)
    )


def _count_slots(node: Node, demand: Demand) -> int:
    requirement = demand.requirement
    if unmet_requirements(requirement, node) or allowlist_violation(
        node.task_allowlist, requirement.pool, demand.executor, demand.user
    ):
        return 0
    return max(1, math.floor(node.info.cores / max(1.0, requirement.cpu)))


def find_sustained_demand(previous: Iterable[Demand], current: Iterable[Demand]) -> list[Demand]:
    """Return the demand present in two consecutive polls. A short burst is over before a node can wake up."""
    earlier = {(demand.requirement, demand.executor, demand.user): demand.tasks for demand in previous}
    sustained = [
        replace(demand, tasks=min(demand.tasks, earlier.get((demand.requirement, demand.executor, demand.user), 0)))
        for demand in current
    ]
    return [demand for demand in sustained if demand.tasks > 0]


def find_relays(interface: NetworkInterface, addresses: Mapping[str, str]) -> list[str]:
    """Return up to `MAX_RELAYS` nodes on the interface's subnet. `addresses` has the online nodes' IP addresses."""
    network = ipaddress.IPv4Network(interface.network)
    relays = []
    for name, address in addresses.items():
        with contextlib.suppress(ipaddress.AddressValueError):  # skips IPv6 addresses
            if ipaddress.IPv4Address(address) in network:
                relays.append(name)
    return relays[:MAX_RELAYS]


def get_local_networks() -> list[ipaddress.IPv4Network]:
    """Return the IPv4 subnets of this machine."""
    import psutil

    return [
        ipaddress.IPv4Network((entry.address, entry.netmask), strict=False)
        for addresses in psutil.net_if_addrs().values()
        for entry in addresses
        if entry.family.name == "AF_INET" and entry.netmask
    ]


class WakeOnLan:
    """Sends magic packets directly and through agents.

    `send_to_agent` returns whether the agent is connected. `record` writes an event to the journal.
    """

    def __init__(
        self,
        get_nodes: Callable[[], Iterable[Node]],
        send_to_agent: Callable[[str, Message], bool],
        get_address: Callable[[str], str],  # returns a node's IP address
        fetch_demand: Callable[[], Awaitable[list[Demand]]],
        # Takes an event's kind, text and node name.
        record: Callable[[str, str, str], object],
    ) -> None:
        self._get_nodes, self._send_to_agent = get_nodes, send_to_agent
        self._get_address, self._fetch_demand, self._record = get_address, fetch_demand, record
        self._attempts: dict[str, WakeAttempt] = {}

    def wake(self, name: str, reason: str) -> str:
        """Send a magic packet to each interface of a node. Return the names of the senders as text.

        Raises
        ------
        RequestRejectedError
            If the node is unknown or awake, its owner has disabled Wake-on-LAN, or no sender is on its subnet.
        """
        nodes = list(self._get_nodes())
        node = next((node for node in nodes if node.name == name), None)
        if node is None:
            raise RequestRejectedError(f"No node is named {name!r}. Run `mesh nodes` to list nodes.", 404)
        if node.health is not Health.DEAD:
            raise RequestRejectedError(f"{name} is awake. Run `mesh node {name}` to see its state.", 409)
        if node.info.wake_on_lan is None:
            raise RequestRejectedError(
                f"Wake-on-LAN is disabled on {name}. Its owner can run `mesh policy set wake-on-lan yes`.", 403
            )
        previous = self._attempts.get(name)
        self._attempts[name] = WakeAttempt(time.monotonic(), previous.count + 1 if previous else 1)
        senders = sorted(
            {sender for interface in node.info.wake_on_lan.interfaces for sender in self._send_packet(interface, nodes)}
        )
        if not senders:
            networks = ", ".join(interface.network for interface in node.info.wake_on_lan.interfaces)
            raise RequestRejectedError(
                f"Cannot wake {name}: neither the driver nor an online node is on {networks}.", 409
            )
        self._record(
            "node-wake-requested", f"{name} was sent a Wake-on-LAN packet by {' and '.join(senders)}: {reason}", name
        )
        return " and ".join(senders)

    def _send_packet(self, interface: NetworkInterface, nodes: list[Node]) -> list[str]:
        addresses = {node.name: self._get_address(node.name) for node in nodes if node.health is Health.ALIVE}
        senders = [
            name
            for name in find_relays(interface, addresses)
            if self._send_to_agent(name, WakePeer(interface=interface))
        ]
        if ipaddress.IPv4Network(interface.network) in get_local_networks():
            try:
                send(interface)
                senders.append("the driver")
            except OSError as error:
                logger.warning("Cannot send a Wake-on-LAN packet to %s: %s", interface.network, error)
        return senders

    async def run(self) -> None:
        """Wake nodes for waiting tasks until cancelled. Schedulers are polled only while a node can be woken."""
        previous: list[Demand] = []
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            nodes, wall_time = list(self._get_nodes()), dt.datetime.now(dt.UTC)
            self._attempts = {
                node.name: self._attempts[node.name]
                for node in nodes
                if node.name in self._attempts and node.health is not Health.ALIVE
            }
            current = await self._fetch_demand() if any(may_wake(node, wall_time) for node in nodes) else []
            waiting, previous = find_sustained_demand(previous, current), current
            for name in select_nodes_to_wake(nodes, waiting, self._attempts, time.monotonic(), wall_time):
                try:
                    self.wake(name, "it can run waiting tasks")
                except RequestRejectedError as error:
                    logger.info("%s", error)


def parse_demand(user: str, response: Mapping[str, Any]) -> list[Demand]:
    """Convert a scheduler's untrusted response to the ``demand`` request. An invalid response counts as no demand."""
    try:
        return [
            Demand(int(kind["tasks"]), parse_requirement(kind["requirement"]), str(kind["executor"]), user)
            for kind in response["kinds"][:MAX_DEMAND_KINDS]
        ]
    except (ComputeMeshError, ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
        logger.debug("A scheduler of %s reported invalid demand", user, exc_info=True)
        return []
