"""Which sleeping machines are woken, when, and by whom."""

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
    find_relays,
    find_sustained_demand,
    select_nodes_to_wake,
)
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Health, NetworkInterface, Node, NodeInfo, TaskAllowlist, WakeOnLanInfo
from computemesh.models.requirements import NO_REQUIREMENT, Requirement
from computemesh.net.wake_on_lan import magic_packet
from computemesh.policy.schedule import parse_calendar

CARD = NetworkInterface("52:54:00:12:34:56", "10.1.2.0/24")
NIGHT = dt.datetime(2026, 12, 1, 23, tzinfo=dt.UTC)
NOON = dt.datetime(2026, 12, 1, 12, tzinfo=dt.UTC)


def asleep(name: str, cores: int = 4, calendar: str = "always", **about: object) -> Node:
    facts = NodeInfo(
        name, cores=cores, ram=8 * 10**9, wake_on_lan=WakeOnLanInfo((CARD,), parse_calendar(calendar, zone="UTC"))
    )
    return Node(facts, health=Health.DEAD, **about)


def woken(nodes, demands, attempts=None, now=1000.0, wall=NIGHT):
    return select_nodes_to_wake(nodes, demands, attempts or {}, now, wall)


def test_as_many_machines_are_woken_as_the_tasks_fill():
    nodes = [asleep("a"), asleep("b"), asleep("c", cores=8)]
    assert woken(nodes, []) == []
    assert woken(nodes, [Demand(1, NO_REQUIREMENT)]) == ["c"]
    assert woken(nodes, [Demand(12, NO_REQUIREMENT)]) == ["c", "a"]
    assert woken(nodes, [Demand(100, NO_REQUIREMENT)]) == ["c", "a", "b"]
    assert woken(nodes, [Demand(4, Requirement(cpu=4))]) == ["c", "a", "b"]


def test_only_machines_are_woken_that_can_run_what_waits_and_whose_owners_let_them():
    demand = [Demand(5, NO_REQUIREMENT)]
    assert woken([asleep("a")], [Demand(1, Requirement(ram=64 * 10**9))]) == []
    assert woken([asleep("a", cordoned=True)], demand) == []
    assert (
        woken([asleep("a", task_allowlist=TaskAllowlist(users=("ada",)))], [Demand(1, NO_REQUIREMENT, user="bob")])
        == []
    )
    assert woken(
        [asleep("a", task_allowlist=TaskAllowlist(users=("ada",)))], [Demand(1, NO_REQUIREMENT, user="ada")]
    ) == ["a"]
    assert woken([replace(asleep("a"), health=Health.ALIVE)], demand) == []
    assert woken([Node(NodeInfo("a"), health=Health.DEAD)], demand) == []
    assert woken([asleep("a", calendar="daily 18:00-08:00")], demand, wall=NIGHT) == ["a"]
    assert woken([asleep("a", calendar="daily 18:00-08:00")], demand, wall=NOON) == []


def test_a_machine_is_not_woken_again_for_minutes_and_each_time_later():
    nodes, demand, first = [asleep("a"), asleep("b")], [Demand(3, NO_REQUIREMENT)], {"a": WakeAttempt(1000.0)}
    assert woken(nodes, demand, first, now=1000.0 + BOOT_TIMEOUT - 1) == [], "a is on its way, with room for three"
    assert woken(nodes, demand, first, now=1000.0 + BOOT_TIMEOUT) == ["b"], "a does not come"
    assert woken(nodes[:1], demand, first, now=1000.0 + RETRY_DELAY - 1) == []
    assert woken(nodes[:1], demand, first, now=1000.0 + RETRY_DELAY) == ["a"]
    assert WakeAttempt(0.0, 2).retry_at == 2 * RETRY_DELAY
    assert WakeAttempt(0.0, 50).retry_at == MAX_RETRY_DELAY


def test_a_short_queue_wakes_nobody():
    gpu = Requirement(gpu=1)
    assert find_sustained_demand([], [Demand(5, NO_REQUIREMENT)]) == []
    assert find_sustained_demand([Demand(2, NO_REQUIREMENT), Demand(1, gpu)], [Demand(5, NO_REQUIREMENT)]) == [
        Demand(2, NO_REQUIREMENT)
    ]


def test_nodes_that_are_awake_on_the_same_network_can_send_the_packet():
    awake = [
        Node(NodeInfo("near"), worker="tls://10.1.2.9:4000"),
        Node(NodeInfo("far"), worker="tls://10.1.3.9:4000"),
        Node(NodeInfo("v6"), worker="tls://[fd00::1]:4000"),
        Node(NodeInfo("away"), worker="tls://10.1.2.8:4000", health=Health.DEAD),
        Node(NodeInfo("idle")),
    ]
    assert find_relays(CARD, awake) == ["near"]
    said = []
    waking = WakeOnLan(
        lambda: [asleep("desk"), Node(NodeInfo("asleep", ram=1), health=Health.DEAD), *awake],
        lambda name, order: said.append((name, order.interface)) or True,
        lambda what: None,
        lambda *record: said.append(record[0]),
    )
    assert waking.wake("desk", "ada said so") == "near"
    assert said == [("near", CARD), "node-wake-requested"]
    with pytest.raises(RequestRejectedError, match="mesh policy set wake-on-lan yes"):
        waking.wake("asleep", "")
    with pytest.raises(RequestRejectedError, match="is awake"):
        waking.wake("near", "")


def test_the_packet_is_six_bytes_of_ones_and_sixteen_times_the_cards_address():
    packet = magic_packet(CARD.mac)
    assert packet[:6] == b"\xff" * 6
    assert packet[6:] == bytes.fromhex("525400123456") * 16
    with pytest.raises(ValueError, match="Invalid MAC address"):
        magic_packet("52:54:00")
