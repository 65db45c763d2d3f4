"""The agent's side of the process explorer: tells of the mesh's processes here, and slows or pauses single tasks."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.node_agent.migration.manager import Carrier
from computemesh.node_agent.monitor.accounting import Member
from computemesh.node_agent.platforms.processes import LINUX, tree_of
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.worker.supervisor import WorkerSupervisor
from computemesh.protocol.agent import (
    CommandAck,
    OwnerCommand,
    ProcessCommand,
    ProcessInfo,
    ProcessList,
    ThrottleTask,
    WatchProcesses,
)
from computemesh.protocol.base import Message
from computemesh.protocol.worker import ListTaskProcesses, TaskProcessList, TaskProcessRef

MOST = 100
"""Processes that are told of."""


@dataclass(frozen=True, slots=True)
class Look:
    """What the system says of one process. `cpu` is in seconds so far, `began` in seconds since the epoch."""

    parent: int
    command: str
    cpu: float
    began: float


def look_at(process: int) -> Look | None:
    """Return what the system says of a process; None when it has ended, or is not ours to see."""
    try:
        seen = psutil.Process(process)
        with seen.oneshot():
            times = seen.cpu_times()
            return Look(seen.ppid(), seen.name(), times.user + times.system, seen.create_time())
    except psutil.Error:
        return None


def rows(
    members: Iterable[Member],
    looks: Mapping[int, Look],
    before: Mapping[int, float],
    since: float,
    now: float,
    places: Mapping[int, str],
    worker: frozenset[int],
    parts: Mapping[int, float],
) -> list[ProcessInfo]:
    """Return the processes to tell of, parents before their children.

    Args:
        members: those that there are.
        looks: what the system says of them.
        before: CPU seconds of each at the last look, which was `since` seconds ago.
        now: seconds since the epoch.
        places: the task of each process that runs one, and "" for those that wait for one.
        worker: the process that serves Dask, and those around it that confine it, which are not told of.
        parts: the part of the time that tasks are let run, by their first process.
    """
    known = {member.pid: member.times.memory for member in members if member.pid in looks}
    found: dict[int, ProcessInfo] = {}
    around = {looks[process].parent for process in worker & looks.keys()} & worker
    starters = {looks[process].parent for process in places.keys() & looks.keys()}
    for process, memory in known.items():  # as the tree was walked: parents first
        if process in around:
            continue
        look = looks[process]
        above = found.get(look.parent)
        task = places.get(process, above.task if above is not None else "")
        role = "worker" if process in worker else "fork-server" if process in starters else ""
        if process in places:
            role = "task" if task else "warm"
        spent = look.cpu - before.get(process, look.cpu)
        found[process] = ProcessInfo(
            pid=process,
            parent=look.parent if above is not None else 0,
            command=look.command,
            role=role,
            cpu=round(100 * max(0.0, spent) / since, 1) if since > 0 else 0.0,
            memory=memory,
            seconds=round(max(0.0, now - look.began), 1),
            task=task,
            duty_cycle=parts.get(process, above.duty_cycle if above is not None else 1.0),
        )
    return list(found.values())


def numbered_inside(processes: Iterable[int]) -> dict[int, int]:
    """Return processes by the numbers that they have to those that live with them (the innermost ``NSpid``)."""
    if not LINUX:
        return {process: process for process in processes}
    found: dict[int, int] = {}
    for process in processes:
        with contextlib.suppress(OSError, ValueError, IndexError):
            text = Path(f"/proc/{process}/status").read_bytes()
            found[int(text.partition(b"\nNSpid:")[2].partition(b"\n")[0].split()[-1])] = process
    return found


class Explorer:
    """What one agent does for those who look at its machine. Does nothing while nobody does.

    `say` speaks to the driver; `owner` pauses the machine's lending, or ends that.
    """

    def __init__(
        self,
        supervisor: WorkerSupervisor,
        resources: ResourceManager,
        migration: Carrier,
        say: Callable[[Message], bool],
        owner: Callable[[bool], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._supervisor, self._say, self._owner, self._clock = supervisor, say, owner, clock
        self._resources, self._migration = resources, migration
        self._until = float("-inf")
        self._places: tuple[TaskProcessRef, ...] = ()
        self._orders: list[ThrottleTask] = []
        """That wait until it is known where their tasks run."""
        self._slowed: dict[str, int] = {}
        """First processes of the tasks that are slowed or paused, by key."""
        self._before: dict[int, float] = {}
        self._looked = 0.0
        supervisor.subscribe(TaskProcessList, self._hear)

    def obey(self, order: ProcessCommand) -> None:
        """Do what the driver says."""
        match order:
            case WatchProcesses(seconds=seconds):
                self._until = self._clock() + seconds
            case OwnerCommand(request_id=number, pause=pause):
                self._answer(number, lambda: self._owner(pause))
            case ThrottleTask() if self._resources.pid is None or self._resources.suspended:
                error = "All of the mesh stands still on this machine: its owner is there"
                self._say(CommandAck(request_id=order.request_id, error=error))
            case ThrottleTask():
                self._orders.append(order)
                self._supervisor.send(ListTaskProcesses())

    def _answer(self, number: int, act: Callable[[], None]) -> None:
        error = ""
        try:
            act()
        except ComputeMeshError as refusal:
            error = str(refusal)
        self._say(CommandAck(request_id=number, error=error))

    # ------------------------------------------------------------ telling

    def look(self, members: list[Member]) -> None:
        """Called once a second with the mesh's processes on this machine."""
        watched = self._clock() < self._until
        if watched or self._slowed:
            self._supervisor.send(ListTaskProcesses())
        if watched:
            self._tell(members)
        else:
            self._before = {}

    def _tell(self, members: list[Member]) -> None:
        looks = {member.pid: look for member in members if (look := look_at(member.pid)) is not None}
        now, here = self._clock(), self._by_process()
        found = rows(
            members,
            looks,
            self._before,
            now - self._looked if self._before else 0.0,
            time.time(),
            {process: key for key, process in here},
            self._supervisor.main_pids,
            self._parts(),
        )
        self._before, self._looked = {process: look.cpu for process, look in looks.items()}, now
        self._say(ProcessList(processes=tuple(found[:MOST]), omitted=max(0, len(found) - MOST)))

    def _parts(self) -> dict[int, float]:
        capsules = self._migration.stock.everyone()
        return {**self._resources.throttle.task_fractions, **{each.pid: 0.0 for each in capsules if each.paused}}

    def _by_process(self) -> list[tuple[str, int]]:
        """Return each task's key and its first process as this machine counts, without those that have ended."""
        root = self._resources.pid
        inside = numbered_inside(tree_of(root)) if root is not None else {}
        found = [
            (place.key, self._migration.process_of(place.name) if place.name else inside.get(place.pid))
            for place in self._places
        ]
        return [(key, process) for key, process in found if process is not None]

    # ------------------------------------------------------------ holding back

    def _hear(self, told: TaskProcessList) -> None:
        """The worker has said where tasks run: do what waited for that, and let go of processes whose task is over."""
        self._places = told.processes
        orders, self._orders = self._orders, []
        for order in orders:
            self._answer(order.request_id, partial(self._pace, order.key, order.duty_cycle))
        here = {place.key for place in told.processes}
        for key in self._slowed.keys() - here:
            # The process may have another task by now.
            self._resources.throttle.throttle_task(self._slowed.pop(key), 1.0)

    def _pace(self, key: str, part: float) -> None:
        name = next((place.name for place in self._places if place.key == key), "")
        process = dict(self._by_process()).get(key)
        if process is None:
            raise ConfigurationError(f"{key} does not run here any more")
        if name:
            if 0 < part < 1:
                raise ConfigurationError(
                    f"{key} may move to another machine, and so cannot be slowed: pause it, or move it away"
                )
            self._migration.stock.pause(name, part == 0)
            return
        if sys.platform == "win32":
            raise ConfigurationError("Tasks on Windows cannot be slowed or paused yet: stop it, or run it elsewhere")
        self._resources.throttle.throttle_task(process, part)
        self._slowed.pop(key, None)
        if part < 1:
            self._slowed[key] = process
