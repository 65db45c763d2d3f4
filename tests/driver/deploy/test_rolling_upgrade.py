"""Concurrency and failure handling of rolling upgrades."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from computemesh.driver.deploy.installer import Wheel
from computemesh.driver.deploy.rolling_upgrade import UpgradeOutcome, UpgradeService, run_rolling
from computemesh.driver.nodes.history import SampleHistory
from computemesh.driver.nodes.registry import NodeRuntime
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Node, NodeInfo
from computemesh.protocol.base import Message

NAMES = ["a", "b", "c", "d", "e"]


@pytest.mark.parametrize("max_unavailable", [1, 2, 9])
async def test_max_unavailable(max_unavailable):
    running: set[str] = set()
    peak = 0

    async def upgrade(name: str) -> UpgradeOutcome:
        nonlocal peak
        running.add(name)
        peak = max(peak, len(running))
        await asyncio.sleep(0)
        running.remove(name)
        return UpgradeOutcome.DONE

    assert await run_rolling(NAMES, max_unavailable, upgrade) == dict.fromkeys(NAMES, UpgradeOutcome.DONE)
    assert peak == min(max_unavailable, len(NAMES))


@pytest.mark.parametrize(
    ("second", "started"),
    [(UpgradeOutcome.DECLINED, NAMES), (UpgradeOutcome.FAILED, ["a", "b"]), (UpgradeOutcome.DONE, NAMES)],
)
async def test_failure_stops_upgrade(second, started):
    async def upgrade(name: str) -> UpgradeOutcome:
        return second if name == "b" else UpgradeOutcome.DONE

    assert list(await run_rolling(NAMES, 1, upgrade)) == started


class FakeDriver:
    """A driver with one node, whose agent responds to each command with the next of `replies`."""

    def __init__(self, replies: list[str], drains: bool = True) -> None:
        self._replies, self._drains = replies, drains
        self._listeners: list[Callable[[JournalRecord], None]] = []
        self.events: list[JournalRecord] = []
        self.desk = NodeRuntime(SampleHistory(0), connected=True)
        self.registry = self

    def runtime(self, name: str) -> NodeRuntime:
        return self.desk

    def get_all(self) -> list[Node]:
        return [Node(NodeInfo("desk", computemesh="0.0.1"))]

    async def wheel(self) -> Wheel:
        return Wheel("a.whl", b"")

    def record(self, kind: str, text: str, node: str = "", **data: object) -> JournalRecord:
        self.events.append(JournalRecord(len(self.events), 0.0, kind, text, node, data))
        for listener in tuple(self._listeners):
            listener(self.events[-1])
        return self.events[-1]

    def subscribe(self, listener: Callable[[JournalRecord], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def send(self, name: str, command: Message) -> bool:
        reply = self._replies.pop(0)
        if reply:
            self.record(reply, "agent reply", name)
        return bool(reply)

    def describe_node(self, name: str) -> list[object]:
        return []

    async def evacuate(self, name: str, timeout: float) -> None:
        assert self.desk.rejection_reason, "the node must be unschedulable before the drain"
        if not self._drains:
            raise RequestRejectedError("the scheduler did not answer", 504)


@pytest.mark.parametrize(
    ("replies", "drains", "failed", "message"),
    [
        (["upgrade-ready", "upgrade-applied"], True, False, "1 of 1 node upgraded"),
        (["upgrade-declined"], True, False, "0 of 1 node upgraded"),
        (["upgrade-failed"], True, True, "0 of 1 node upgraded"),
        (["node-dead"], True, False, "desk is not responding and was not upgraded"),
        ([""], True, False, "desk is not responding and was not upgraded"),
        (["upgrade-ready"], False, False, "desk could not be drained and was not upgraded"),
        (["upgrade-ready", "upgrade-failed"], True, True, "0 of 1 node upgraded"),
        (
            ["upgrade-ready", "node-dead"],
            True,
            True,
            "desk: the agent did not reconnect after the upgrade. Check the node's log",
        ),
    ],
)
async def test_outcome_reported_and_node_released(replies, drains, failed, message):
    driver = FakeDriver(replies, drains)
    finished = asyncio.Event()
    driver.subscribe(lambda record: finished.set() if record.kind == "upgrade-finished" else None)
    plan = UpgradeService(*[driver] * 5).start([], 1)
    assert plan["upgrading"] == ["desk"]
    await finished.wait()
    assert message in " ".join(event.text for event in driver.events)
    assert driver.events[-1].data == {"failed": failed}
    assert not driver.desk.rejection_reason


async def test_start_validation():
    driver = FakeDriver(["upgrade-declined"])
    upgrades = UpgradeService(*[driver] * 5)
    with pytest.raises(RequestRejectedError, match="No node is named 'dsek'"):
        upgrades.start(["dsek"], 1)
    driver.desk.connected = False
    assert upgrades.start([], 1)["offline"] == ["desk"]
    driver.desk.connected = True
    upgrades.start([], 1)
    with pytest.raises(RequestRejectedError, match="already in progress"):
        upgrades.start([], 1)
    upgrades.stop()
