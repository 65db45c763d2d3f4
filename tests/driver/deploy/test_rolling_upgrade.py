"""How an upgrade rolls over the nodes."""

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


@pytest.mark.parametrize("at_once", [1, 2, 9])
async def test_so_many_at_once_and_the_next_when_one_serves_again(at_once):
    going: set[str] = set()
    most = 0

    async def upgrade(name: str) -> UpgradeOutcome:
        nonlocal most
        going.add(name)
        most = max(most, len(going))
        await asyncio.sleep(0)
        going.remove(name)
        return UpgradeOutcome.DONE

    assert await run_rolling(NAMES, at_once, upgrade) == dict.fromkeys(NAMES, UpgradeOutcome.DONE)
    assert most == min(at_once, len(NAMES))


@pytest.mark.parametrize(
    ("second", "begun"),
    [(UpgradeOutcome.DECLINED, NAMES), (UpgradeOutcome.FAILED, ["a", "b"]), (UpgradeOutcome.DONE, NAMES)],
)
async def test_a_version_that_fails_on_one_node_is_not_tried_on_the_next(second, begun):
    async def upgrade(name: str) -> UpgradeOutcome:
        return second if name == "b" else UpgradeOutcome.DONE

    assert list(await run_rolling(NAMES, 1, upgrade)) == begun


class Mesh:
    """Stands in for a driver with one node, `desk`, whose agent answers each order with the next of `answers`."""

    def __init__(self, answers: list[str], empties: bool = True) -> None:
        self._answers, self._empties = answers, empties
        self._listeners: list[Callable[[JournalRecord], None]] = []
        self.events: list[JournalRecord] = []
        self.desk = NodeRuntime(SampleHistory(0), connected=True, worker="tls://a", registered_worker="tls://a")
        self.registry = self

    def runtime(self, name: str) -> NodeRuntime:
        return self.desk

    def get_all(self) -> list[Node]:
        return [Node(NodeInfo("desk", computemesh="0.0.1"))]

    async def wheel(self) -> Wheel:
        return Wheel("a.whl", b"")

    def record(self, kind: str, text: str, node: str = "", **data: object) -> JournalRecord:
        self.events.append(JournalRecord(len(self.events), 0.0, kind, text, node, data))
        for hear in tuple(self._listeners):
            hear(self.events[-1])
        return self.events[-1]

    def subscribe(self, hear: Callable[[JournalRecord], None]) -> Callable[[], None]:
        self._listeners.append(hear)
        return lambda: self._listeners.remove(hear)

    def send(self, name: str, order: Message) -> bool:
        answer = self._answers.pop(0)
        if answer:
            self.record(answer, "as its agent says", name)
        return bool(answer)

    async def evacuate(self, name: str, timeout: float) -> None:
        assert self.desk.rejection_reason, "its gate is closed before it is emptied"
        if not self._empties:
            raise RequestRejectedError("the scheduler did not answer", 504)


@pytest.mark.parametrize(
    ("answers", "empties", "failed", "says"),
    [
        (["upgrade-ready", "upgrade-applied"], True, False, "1 of 1 node upgraded"),
        (["upgrade-declined"], True, False, "0 of 1 node upgraded"),
        (["upgrade-failed"], True, True, "0 of 1 node upgraded"),
        (["node-dead"], True, False, "desk is not responding and was not upgraded"),
        ([""], True, False, "desk is not responding and was not upgraded"),
        (["upgrade-ready"], False, False, "desk could not be drained and was not upgraded"),
        (["upgrade-ready", "upgrade-failed"], True, True, "0 of 1 node upgraded"),
        (["upgrade-ready", "node-dead"], True, True, "desk: the agent did not reconnect after the upgrade"),
    ],
)
async def test_whatever_becomes_of_a_node_is_said_and_its_gate_is_open_again(answers, empties, failed, says):
    mesh = Mesh(answers, empties)
    ended = asyncio.Event()
    mesh.subscribe(lambda record: ended.set() if record.kind == "upgrade-finished" else None)
    began = UpgradeService(*[mesh] * 5).start([], 1)
    assert began["upgrading"] == ["desk"]
    await ended.wait()
    assert says in " ".join(event.text for event in mesh.events)
    assert mesh.events[-1].data == {"failed": failed}
    assert not mesh.desk.rejection_reason


async def test_one_upgrade_at_a_time_and_only_of_nodes_that_are_there():
    mesh = Mesh(["upgrade-declined"])
    upgrades = UpgradeService(*[mesh] * 5)
    with pytest.raises(RequestRejectedError, match="No node is named 'dsek'"):
        upgrades.start(["dsek"], 1)
    mesh.desk.connected = False
    assert upgrades.start([], 1)["offline"] == ["desk"]
    mesh.desk.connected = True
    upgrades.start([], 1)
    with pytest.raises(RequestRejectedError, match="already in progress"):
        upgrades.start([], 1)
    upgrades.stop()
