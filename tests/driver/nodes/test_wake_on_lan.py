"""Node selection, backoff and relaying for Wake-on-LAN."""

from __future__ import annotations

import datetime as dt
from dataclasses import replace

import pytest

from computemesh.driver.nodes.wake_on_lan import (
    BOOT_TIMEOUT,
    MAX_RETRY_DELAY,
    RETRY_DELAY,
    Demand,
    WakeAttempt,
    WakeOnLan,
    find_sustained_demand,
    parse_demand,
    select_nodes_to_wake,
)
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Health, NetworkInterface, Node, NodeInfo, TaskAllowlist, WakeOnLanInfo
from computemesh.models.requirements import NO_REQUIREMENT, Requirement
from computemesh.net.wake_on_lan import magic_packet
from computemesh.policy.schedule import parse_calendar

INTERFACE = NetworkInterface("52:54:00:12:34:56", "10.1.2.0/24")
NIGHT = dt.datetime(2026, 12, 1, 23, tzinfo=dt.UTC)
NOON = dt.datetime(2026, 12, 1, 12, tzinfo=dt.UTC)


def make_sleeping(name: str, cores: int = 4, calendar: str = "always", **fields: object) -> Node:
    info = NodeInfo(
        name, cores=cores, ram=8 * 10**9, wake_on_lan=WakeOnLanInfo((INTERFACE,), parse_calendar(calendar, zone="UTC"))
    )
    return Node(info, health=Health.DEAD, **fields)


def select(nodes, demands, attempts=None, now=1000.0, wall_time=NIGHT):
    return select_nodes_to_wake(nodes, demands, attempts or {}, now, wall_time)


def test_wakes_enough_nodes_for_demand():
    nodes = [make_sleeping("a"), make_sleeping("b"), make_sleeping("c", cores=8)]
    assert select(nodes, []) == []
    assert select(nodes, [Demand(1, NO_REQUIREMENT)]) == ["c"]
    assert select(nodes, [Demand(12, NO_REQUIREMENT)]) == ["c", "a"]
    assert select(nodes, [Demand(100, NO_REQUIREMENT)]) == ["c", "a", "b"]
    assert select(nodes, [Demand(4, Requirement(cpu=4))]) == ["c", "a", "b"]


def test_ineligible_nodes_stay_asleep():
    demand = [Demand(5, NO_REQUIREMENT)]
    assert select([make_sleeping("a")], [Demand(1, Requirement(ram=64 * 10**9))]) == []
    assert select([make_sleeping("a", cordoned=True)], demand) == []
    assert (
        select(
            [make_sleeping("a", task_allowlist=TaskAllowlist(users=("ada",)))], [Demand(1, NO_REQUIREMENT, user="bob")]
        )
        == []
    )
    assert select(
        [make_sleeping("a", task_allowlist=TaskAllowlist(users=("ada",)))], [Demand(1, NO_REQUIREMENT, user="ada")]
    ) == ["a"]
    assert select([replace(make_sleeping("a"), health=Health.ALIVE)], demand) == []
    assert select([Node(NodeInfo("a"), health=Health.DEAD)], demand) == []
    assert select([make_sleeping("a", calendar="daily 18:00-08:00")], demand, wall_time=NIGHT) == ["a"]
    assert select([make_sleeping("a", calendar="daily 18:00-08:00")], demand, wall_time=NOON) == []


def test_retry_backoff():
    nodes, demand, first = (
        [make_sleeping("a"), make_sleeping("b")],
        [Demand(3, NO_REQUIREMENT)],
        {"a": WakeAttempt(1000.0)},
    )
    assert select(nodes, demand, first, now=1000.0 + BOOT_TIMEOUT - 1) == [], "a is booting and has enough cores"
    assert select(nodes, demand, first, now=1000.0 + BOOT_TIMEOUT) == ["b"], "a did not wake up"
    assert select(nodes[:1], demand, first, now=1000.0 + RETRY_DELAY - 1) == []
    assert select(nodes[:1], demand, first, now=1000.0 + RETRY_DELAY) == ["a"]
    assert WakeAttempt(0.0, 2).retry_at == 2 * RETRY_DELAY
    assert WakeAttempt(0.0, 50).retry_at == MAX_RETRY_DELAY


def test_brief_demand_is_ignored():
    gpu = Requirement(gpu=1)
    assert find_sustained_demand([], [Demand(5, NO_REQUIREMENT)]) == []
    assert find_sustained_demand([Demand(2, NO_REQUIREMENT), Demand(1, gpu)], [Demand(5, NO_REQUIREMENT)]) == [
        Demand(2, NO_REQUIREMENT)
    ]


def test_relay_on_same_subnet():
    addresses = {"near": "10.1.2.9", "far": "10.1.3.9", "v6": "fd00::1", "away": "10.1.2.8"}
    awake = [Node(NodeInfo(name), health=Health.DEAD if name == "away" else Health.ALIVE) for name in addresses]
    calls = []
    service = WakeOnLan(
        lambda: [make_sleeping("desk"), Node(NodeInfo("asleep", ram=1), health=Health.DEAD), *awake],
        lambda name, command: calls.append((name, command.interface)) or True,
        addresses.__getitem__,
        lambda: None,
        lambda *record: calls.append(record[0]),
    )
    assert service.wake("desk", "requested by ada") == "near"
    assert calls == [("near", INTERFACE), "node-wake-requested"]
    with pytest.raises(RequestRejectedError, match="mesh policy set wake-on-lan yes"):
        service.wake("asleep", "")
    with pytest.raises(RequestRejectedError, match="is awake"):
        service.wake("near", "")


def test_magic_packet():
    packet = magic_packet(INTERFACE.mac)
    assert packet[:6] == b"\xff" * 6
    assert packet[6:] == bytes.fromhex("525400123456") * 16
    with pytest.raises(ValueError, match="Invalid MAC address"):
        magic_packet("52:54:00")


@pytest.mark.parametrize(
    "response", [{}, {"kinds": 1}, {"kinds": [{"tasks": 1e999, "requirement": {}, "executor": ""}]}]
)
def test_invalid_demand_is_ignored(response):
    assert parse_demand("bob", response) == []


def test_demand_belongs_to_cluster_user():
    kind = {"tasks": 2, "requirement": {"cpu": 4}, "executor": "", "user": "alice"}
    [demand] = parse_demand("bob", {"kinds": [kind]})
    assert (demand.user, demand.tasks, demand.requirement.cpu) == ("bob", 2, 4)
