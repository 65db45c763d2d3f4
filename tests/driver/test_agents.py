"""The driver's handling of agent connections and messages."""

import datetime
from types import SimpleNamespace
from unittest.mock import Mock

import dask
import pytest

from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.clusters.cluster import MAX_EVENT_SIZE, MAX_EVENTS_PER_MINUTE
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import HarvestState, NodeInfo, Sample
from computemesh.protocol.agent import Heartbeat, Hello
from computemesh.protocol.base import NodeEvent


def open_driver(home):
    return create_driver(ListenConfig(home, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))


@pytest.fixture
async def driver(tmp_path):
    with dask.config.set({"computemesh.pools": {"large": "ram >= 64GB"}}):
        driver = open_driver(tmp_path)
        driver.events.record("node-enrolled", "", "desk")
        yield driver
        await driver.stop()


def connect(driver, incarnation=1, **fields):
    versions = driver.versions
    info = NodeInfo(
        "desk", computemesh=versions.computemesh, distributed=versions.distributed, python=versions.python, **fields
    )
    driver.agents.connect(
        "desk", Hello(version=versions.protocol, incarnation=incarnation, info=info), Mock(address="10.0.0.1")
    )


async def test_joining_node_is_not_reported_dead(driver):
    assert driver.nodes.describe("desk")["unschedulable_reasons"] == ["has not connected yet"]
    connect(driver)
    ack = driver.agents.handle_message("desk", Heartbeat(sequence=1, harvest=HarvestState.AVAILABLE))
    assert ack.unschedulable_reasons == ()
    driver.nodes.check_health()
    kinds = [record.kind for record in driver.events.newest(10, "desk")]
    assert kinds == ["node-enrolled", "node-info-updated", "node-alive"]


async def test_node_cannot_prevent_restart(tmp_path):
    driver = open_driver(tmp_path)
    driver.events.record("node-enrolled", "", "desk")
    connect(driver, ram=10**400)
    driver.agents.handle_message("desk", NodeEvent(kind="future-kind", text=""))
    driver.events.close()
    restarted = open_driver(tmp_path)
    [record] = restarted.events.newest(1, "desk")
    assert (record.kind, record.data) == ("node-event", {"reported_kind": "future-kind"})
    await restarted.stop()


async def test_oversized_counters_rejected(driver):
    with pytest.raises(RequestRejectedError, match="out of range"):
        connect(driver, incarnation=2**63)
    connect(driver)
    with pytest.raises(RequestRejectedError, match="out of range"):
        driver.agents.handle_message("desk", Heartbeat(sequence=1, samples=(Sample(0.0, sequence=2**63),)))
    driver.usage.flush()


async def test_node_events_are_limited(driver, monkeypatch):
    connect(driver)
    monkeypatch.setattr("computemesh.driver.agents.time", SimpleNamespace(monotonic=lambda: 0.0))
    before = driver.events.last_sequence
    event = NodeEvent(kind="future-kind", text="x" * 10**5, data={"detail": "x" * 10**5})
    for _ in range(MAX_EVENTS_PER_MINUTE + 1):
        driver.agents.handle_message("desk", event)
    assert driver.events.last_sequence - before == MAX_EVENTS_PER_MINUTE
    [record] = driver.events.newest(1, "desk")
    assert (len(record.text), record.data) == (MAX_EVENT_SIZE, {})
