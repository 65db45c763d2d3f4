"""Process monitoring, agent commands and dashboard plot data."""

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

PROCESSES = (
    ProcessInfo(1, role="worker", cpu=40.0, memory=5, cluster="a"),
    ProcessInfo(2, parent=1, role="task", task="sum-1", cpu=90.0, memory=7, duty_cycle=0.5, cluster="a"),
    ProcessInfo(3, parent=2, task="sum-1", cpu=20.5, memory=1, duty_cycle=0.5, cluster="a"),
    ProcessInfo(4, parent=1, role="warm"),
    ProcessInfo(5, role="task", task="sum-1", cpu=3.0, memory=100, cluster="b"),
)


class FakeAgents:
    """Records the messages to agents, and provides a manual clock."""

    def __init__(self):
        self.sent, self.now, self.connected = [], 100.0, True
        self.processes = ProcessService(self.send, lambda: self.now)

    def send(self, node, message):
        self.sent.append((node, message))
        return self.connected


def make_row(key, node="desk", isolated=True):
    return {"cluster": "a", "key": key, "node": node, "isolated": isolated}


def test_watch_renews_and_expires():
    agents = FakeAgents()
    assert agents.processes.watch("desk") == ()
    agents.processes.handle_message("desk", ProcessList(processes=PROCESSES))
    for _ in range(4):
        agents.now += 1
        assert agents.processes.watch("desk") == PROCESSES
    assert agents.sent == [("desk", WatchProcesses(seconds=WATCH_DURATION))] * 2
    agents.now += 2 * WATCH_DURATION
    assert agents.processes.watch("desk") == (), "the report has expired"


def test_usage_includes_subprocesses():
    queried = []

    def get_processes(node):
        queried.append(node)
        return PROCESSES

    rows = with_resource_usage(
        [make_row("sum-1"), make_row("sum-2"), make_row("plain", "rack", isolated=False)], get_processes
    )
    assert [(row["cpu"], row["memory"], row["duty_cycle"]) for row in rows] == [
        (110.5, 8, 0.5),
        (None, None, 1),
        (40, 5, 1),
    ]
    assert queried == ["desk", "rack"]
    assert [process["pid"] for process in list_other_processes(PROCESSES, rows)] == [1, 4, 5]


async def test_ack_must_come_from_recipient():
    agents = FakeAgents()
    request = asyncio.create_task(agents.processes.throttle("desk", "a", "sum-1", 0.0))
    await asyncio.sleep(0)
    ((_, sent),) = agents.sent
    assert isinstance(sent, ThrottleTask)
    agents.processes.handle_message("rack", CommandAck(request_id=sent.request_id))
    await asyncio.sleep(0)
    assert not request.done()
    agents.processes.handle_message("desk", CommandAck(request_id=sent.request_id, error="it has ended"))
    with pytest.raises(RequestRejectedError, match="it has ended"):
        await request
    agents.connected = False
    with pytest.raises(RequestRejectedError, match="desk is not connected"):
        await agents.processes.throttle("desk", "a", "sum-1", 0.0)


def test_downsampled_points_are_stable():
    history = SampleHistory(3600)
    history.extend(Sample(float(second), cpu=second % 100, ram_free=second) for second in range(3501))
    points = history.points()
    before, after = downsample(points[:-1]), downsample(points)
    assert 60 < len(before["time"]) <= MAX_PLOT_POINTS + 1
    assert before["load"][:-1] == after["load"][: len(before["load"]) - 1]
    assert downsample([])["load"] == []


def test_daily_savings_by_pool():
    hours = [0, 86400, 2 * 86400]
    rows = [
        (UsageKey(hour, "desk", "london", "night,gpu", ""), Usage(cores_used=3600.0 * (hour > 0))) for hour in hours
    ]
    days = [format_day(hour) for hour in hours]
    savings = compute_daily_savings(rows, "pool", Prices(core_hour=2.0), days)
    assert savings == {"gpu": [0.0, 2.0, 2.0], "night": [0.0, 2.0, 2.0]}
