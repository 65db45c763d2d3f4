"""What agents tell of the mesh's processes on their nodes, only while somebody looks, and orders that they answer."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.agent import (
    CommandAck,
    OwnerCommand,
    ProcessInfo,
    ProcessList,
    ProcessReport,
    ThrottleTask,
    WatchProcesses,
)
from computemesh.protocol.base import Message
from computemesh.protocol.codec import to_builtins

WATCH_SECONDS = 6.0
"""For which an agent goes on telling after the last look."""
ANSWER_SECONDS, AGAIN_SECONDS = 10.0, 2.0
"""Within which an agent must answer an order, and after which it is told once more."""


class ProcessService:
    """Those of all nodes. `tell` speaks to a node's agent, and returns whether it is connected."""

    def __init__(self, tell: Callable[[str, Message], bool], clock: Callable[[], float] = time.monotonic) -> None:
        self._tell, self._clock = tell, clock
        self._asked: dict[str, float] = {}
        self._seen: dict[str, tuple[float, ProcessList]] = {}
        self._numbers = itertools.count(1)
        self._orders: dict[int, tuple[str, asyncio.Future[str]]] = {}

    def watch(self, node: str) -> tuple[ProcessInfo, ...]:
        """Return what a node's agent said last, and have it go on telling; empty until its first word."""
        now = self._clock()
        if now - self._asked.get(node, float("-inf")) > WATCH_SECONDS / 2:
            self._asked = {name: when for name, when in self._asked.items() if now - when < WATCH_SECONDS}
            self._seen = {name: seen for name, seen in self._seen.items() if now - seen[0] < WATCH_SECONDS}
            self._asked[node] = now
            self._tell(node, WatchProcesses(seconds=WATCH_SECONDS))
        return self._seen[node][1].processes if node in self._seen else ()

    def handle_message(self, node: str, news: ProcessReport) -> None:
        """Take what a node's agent says."""
        if isinstance(news, ProcessList):
            self._seen[node] = self._clock(), news
        elif isinstance(news, CommandAck):
            asked, answer = self._orders.get(news.request_id, ("", None))
            if answer is not None and asked == node and not answer.done():
                answer.set_result(news.error)

    async def throttle(self, node: str, key: str, part: float) -> None:
        """Have a task's processes run for this part of the time; 0 pauses it, 1 ends that.

        Raises:
            Refused: its agent cannot, or does not answer.
        """
        await self._order(node, lambda number: ThrottleTask(request_id=number, key=key, duty_cycle=part))

    async def send_owner_command(self, node: str, pause: bool) -> None:
        """Tell an agent what the machine's owner says from elsewhere.

        Raises:
            Refused: they said otherwise at the machine, or its agent does not answer.
        """
        await self._order(node, lambda number: OwnerCommand(request_id=number, pause=pause))

    async def _order(self, node: str, order: Callable[[int], Message]) -> None:
        number = next(self._numbers)
        answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._orders[number] = node, answer
        connected = False
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                # Again and again: the agent may just be connecting anew. To hear it twice does no more than once.
                while not answer.done():
                    connected = self._tell(node, order(number)) or connected
                    if not connected:
                        raise RequestRejectedError(f"{node} is not connected: `mesh node {node}` says since when", 503)
                    await asyncio.wait({answer}, timeout=AGAIN_SECONDS)
        except TimeoutError:
            raise RequestRejectedError(
                f"The agent of {node} did not answer within {ANSWER_SECONDS:g} s: is it of an older version?", 504
            ) from None
        finally:
            del self._orders[number]
        if error := answer.result():
            raise RequestRejectedError(error, 409)


def used_by_tasks(processes: Iterable[ProcessInfo]) -> dict[str, dict[str, Any]]:
    """Return CPU in percent of one core, memory in bytes and pace of each task, with all that it has started."""
    found: dict[str, dict[str, Any]] = {}
    for process in processes:
        if process.task:
            sums = found.setdefault(process.task, {"cpu": 0.0, "memory": 0, "duty_cycle": process.duty_cycle})
            sums["cpu"] = round(sums["cpu"] + process.cpu, 1)
            sums["memory"] += process.memory
    return found


UNKNOWN: Mapping[str, Any] = {"cpu": None, "memory": None, "duty_cycle": 1.0}
"""Of a task that shares its worker's process, and of one that nobody has told of yet."""


def with_resource_usage(
    tasks: Iterable[Mapping[str, Any]], processes_on: Callable[[str], Sequence[ProcessInfo]]
) -> list[dict[str, Any]]:
    """Return running tasks with what their processes use, asking of each node once."""
    used: dict[str, dict[str, dict[str, Any]]] = {}
    rows = []
    for task in tasks:
        node = task["node"]
        if task["isolated"] and node not in used:
            used[node] = used_by_tasks(processes_on(node))
        rows.append({**task, **used.get(node, {}).get(task["key"], UNKNOWN)})
    return rows


def others(processes: Iterable[ProcessInfo], tasks: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the processes that are none of these tasks' own."""
    keys = {task["key"] for task in tasks}
    return [to_builtins(process) for process in processes if process.task not in keys or not process.task]
