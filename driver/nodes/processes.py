"""Fetches process lists from agents on demand, and sends commands that agents acknowledge."""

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

TaskId = tuple[str, str]
"""A cluster ID and a task key."""
WATCH_DURATION = 6.0
"""Seconds for which an agent sends process lists after a request."""
COMMAND_TIMEOUT, RESEND_INTERVAL = 10.0, 2.0
UNKNOWN_USAGE: Mapping[str, float | None] = {"cpu": None, "memory": None, "duty_cycle": 1.0}
"""Usage of a task whose process has not been reported yet."""


class ProcessService:
    """Monitors and controls the mesh's processes on all nodes.

    `send` sends a message to a node's agent, and returns whether the agent is connected. Commands raise
    `RequestRejectedError` if the agent is offline, rejects them or does not respond.
    """

    def __init__(self, send: Callable[[str, Message], bool], clock: Callable[[], float] = time.monotonic) -> None:
        self._send, self._clock = send, clock
        self._watched_at: dict[str, float] = {}
        self._reports: dict[str, tuple[float, ProcessList]] = {}
        self._request_ids = itertools.count(1)
        self._pending: dict[int, tuple[str, asyncio.Future[str]]] = {}

    def watch(self, node: str) -> tuple[ProcessInfo, ...]:
        """Renew the subscription to a node's processes, and return the last list. It is empty at first."""
        now = self._clock()
        if now - self._watched_at.get(node, float("-inf")) > WATCH_DURATION / 2:
            self._watched_at = {
                name: timestamp for name, timestamp in self._watched_at.items() if now - timestamp < WATCH_DURATION
            }
            self._reports = {name: report for name, report in self._reports.items() if now - report[0] < WATCH_DURATION}
            self._watched_at[node] = now
            self._send(node, WatchProcesses(seconds=WATCH_DURATION))
        return self._reports[node][1].processes if node in self._reports else ()

    def handle_message(self, node: str, message: ProcessReport) -> None:
        """Handle a process list or a command acknowledgment."""
        if isinstance(message, ProcessList):
            self._reports[node] = self._clock(), message
        elif isinstance(message, CommandAck):
            recipient, ack = self._pending.get(message.request_id, ("", None))
            if ack is not None and recipient == node and not ack.done():
                ack.set_result(message.error)

    async def throttle(self, node: str, cluster: str, key: str, duty_cycle: float) -> None:
        """Limit a task to a fraction of the time. A duty cycle of 0 pauses it, and 1 removes the limit."""
        await self._send_command(
            node,
            lambda request_id: ThrottleTask(request_id=request_id, cluster=cluster, key=key, duty_cycle=duty_cycle),
        )

    async def send_owner_command(self, node: str, pause: bool) -> None:
        """Pause or resume sharing on the owner's behalf. A command given at the node itself takes precedence."""
        await self._send_command(node, lambda request_id: OwnerCommand(request_id=request_id, pause=pause))

    async def _send_command(self, node: str, build_command: Callable[[int], Message]) -> None:
        request_id = next(self._request_ids)
        ack: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._pending[request_id] = node, ack
        connected = False
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT):
                # Resend, because the agent may be reconnecting. Commands are idempotent.
                while not ack.done():
                    connected = self._send(node, build_command(request_id)) or connected
                    if not connected:
                        raise RequestRejectedError(f"{node} is not connected. Run `mesh node {node}` for details.", 503)
                    await asyncio.wait({ack}, timeout=RESEND_INTERVAL)
        except TimeoutError:
            raise RequestRejectedError(
                f"The agent of {node} did not respond within {COMMAND_TIMEOUT:g} s. It may need `mesh upgrade`.", 504
            ) from None
        finally:
            del self._pending[request_id]
        if error := ack.result():
            raise RequestRejectedError(error, 409)


def sum_usage_by_task(processes: Iterable[ProcessInfo]) -> dict[TaskId, dict[str, float]]:
    """Return the CPU (percent of one core), memory (bytes) and duty cycle of each task, including subprocesses."""
    usage: dict[TaskId, dict[str, float]] = {}
    for process in processes:
        if process.task:
            initial = {"cpu": 0.0, "memory": 0, "duty_cycle": process.duty_cycle}
            totals = usage.setdefault((process.cluster, process.task), initial)
            totals["cpu"] = round(totals["cpu"] + process.cpu, 1)
            totals["memory"] += process.memory
    return usage


def with_resource_usage(
    tasks: Iterable[Mapping[str, Any]], get_processes: Callable[[str], Sequence[ProcessInfo]]
) -> list[dict[str, Any]]:
    """Add resource usage to rows of running tasks. Each node is queried at most once.

    A task in a worker thread cannot be measured separately, so it gets the usage of its worker's process.
    """
    usage: dict[str, tuple[dict[TaskId, dict[str, float]], dict[str, dict[str, float]]]] = {}
    rows = []
    for task in tasks:
        if task["node"] not in usage:
            processes = get_processes(task["node"])
            workers = {
                process.cluster: {"cpu": process.cpu, "memory": process.memory, "duty_cycle": 1.0}
                for process in processes
                if process.role == "worker"
            }
            usage[task["node"]] = sum_usage_by_task(processes), workers
        by_task, by_cluster = usage[task["node"]]
        # "isolated": the task has its own process
        found = by_task.get((task["cluster"], task["key"])) if task["isolated"] else by_cluster.get(task["cluster"])
        rows.append({**task, **(found or UNKNOWN_USAGE)})
    return rows


def list_other_processes(processes: Iterable[ProcessInfo], tasks: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the processes that belong to none of `tasks`."""
    listed = {(task["cluster"], task["key"]) for task in tasks}
    return [
        to_builtins(process)
        for process in processes
        if not process.task or (process.cluster, process.task) not in listed
    ]
