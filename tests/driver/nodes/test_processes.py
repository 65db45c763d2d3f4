"""Agents are asked for their processes only while somebody looks, and a task is all that it has started."""

from __future__ import annotations

import asyncio

import pytest

from computemesh.driver.accounting.savings import Prices, compute_daily_savings, format_day
from computemesh.driver.accounting.usage import Usage, UsageKey
from computemesh.driver.dashboard.topics import MAX_PLOT_POINTS, downsample
from computemesh.driver.nodes.history import SampleHistory
from computemesh.driver.nodes.processes import WATCH_DURATION, ProcessService, list_other_processes, with_resource_usage
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Sample
from computemesh.protocol.agent import CommandAck, ProcessInfo, ProcessList, ThrottleTask, WatchProcesses

SEEN = (
    ProcessInfo(1, role="worker", memory=5),
    ProcessInfo(2, parent=1, role="task", task="sum-1", cpu=90.0, memory=7, duty_cycle=0.5),
    ProcessInfo(3, parent=2, task="sum-1", cpu=20.5, memory=1, duty_cycle=0.5),
    ProcessInfo(4, parent=1, role="warm"),
)


class Agents:
    """Agents that are told things, and a clock in the test's hand."""

    def __init__(self):
        self.told, self.now, self.connected = [], 100.0, True
        self.processes = ProcessService(self.tell, lambda: self.now)

    def tell(self, node, message):
        self.told.append((node, message))
        return self.connected


def task(key, node="desk", own=True):
    return {"key": key, "node": node, "isolated": own}


def test_an_agent_is_asked_again_only_while_somebody_looks():
    agents = Agents()
    assert agents.processes.watch("desk") == ()
    agents.processes.handle_message("desk", ProcessList(processes=SEEN))
    for _ in range(4):
        agents.now += 1
        assert agents.processes.watch("desk") == SEEN
    assert agents.told == [("desk", WatchProcesses(seconds=WATCH_DURATION))] * 2
    agents.now += 2 * WATCH_DURATION
    assert agents.processes.watch("desk") == (), "what it said long ago is no news"


def test_a_running_task_has_what_all_of_its_processes_use():
    asked = []

    def on(node):
        asked.append(node)
        return SEEN

    rows = with_resource_usage([task("sum-1"), task("sum-2"), task("plain", "rack", own=False)], on)
    assert [(row["cpu"], row["memory"], row["duty_cycle"]) for row in rows] == [
        (110.5, 8, 0.5),
        (None, None, 1),
        (None, None, 1),
    ]
    assert asked == ["desk"]
    assert [each["pid"] for each in list_other_processes(SEEN, rows)] == [1, 4]


async def test_an_order_is_answered_by_the_agent_that_was_told():
    agents = Agents()
    order = asyncio.create_task(agents.processes.throttle("desk", "sum-1", 0.0))
    await asyncio.sleep(0)
    ((_, told),) = agents.told
    assert isinstance(told, ThrottleTask)
    agents.processes.handle_message("rack", CommandAck(request_id=told.request_id))
    await asyncio.sleep(0)
    assert not order.done()
    agents.processes.handle_message("desk", CommandAck(request_id=told.request_id, error="it has ended"))
    with pytest.raises(RequestRejectedError, match="it has ended"):
        await order
    agents.connected = False
    with pytest.raises(RequestRejectedError, match="desk is not connected"):
        await agents.processes.throttle("desk", "sum-1", 0.0)


def test_what_is_past_stays_as_it_was_drawn():
    history = SampleHistory(3600)
    history.extend(Sample(float(second), cpu=second % 100, ram_free=second) for second in range(3501))
    past = history.points()
    before, after = downsample(past[:-1]), downsample(past)
    assert 60 < len(before["time"]) <= MAX_PLOT_POINTS + 1
    assert before["load"][:-1] == after["load"][: len(before["load"]) - 1]
    assert downsample([])["load"] == []


def test_savings_by_pool_count_a_node_in_each_of_its_pools_on_its_day():
    hours = [0, 86400, 2 * 86400]
    rows = [
        (UsageKey(hour, "desk", "london", "night,gpu", ""), Usage(cores_used=3600.0 * (hour > 0))) for hour in hours
    ]
    days = [format_day(hour) for hour in hours]
    found = compute_daily_savings(rows, "pool", Prices(core_hour=2.0), days)
    assert found == {"gpu": [0.0, 2.0, 2.0], "night": [0.0, 2.0, 2.0]}
