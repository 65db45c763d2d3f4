"""The agent's side of the dashboard's process explorer: lists processes, and throttles or pauses single tasks."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

import psutil

from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.node_agent.allocations.allocation import Allocation
from computemesh.node_agent.allocations.manager import AllocationManager
from computemesh.node_agent.monitor.accounting import TrackedProcess
from computemesh.node_agent.platforms.processes import LINUX, walk_tree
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

MAX_PROCESSES = 100
MAX_KEY_LENGTH = 1000


@dataclass(frozen=True, slots=True)
class ProcessDetails:
    """Details of one process. `cpu` is its total CPU seconds, and `start_time` is a Unix timestamp."""

    parent: int
    command: str
    cpu: float
    start_time: float


def inspect_process(pid: int) -> ProcessDetails | None:
    """Return the details of a process, or None if it has exited or access is denied."""
    try:
        proc = psutil.Process(pid)
        with proc.oneshot():
            times = proc.cpu_times()
            return ProcessDetails(proc.ppid(), proc.name(), times.user + times.system, proc.create_time())
    except psutil.Error:
        return None


def build_process_list(
    members: Iterable[TrackedProcess],
    details: Mapping[int, ProcessDetails],
    previous_cpu: Mapping[int, float],
    elapsed: float,
    now: float,
    task_keys: Mapping[int, str],
    worker_pids: frozenset[int],
    duty_cycles: Mapping[int, float],
) -> list[ProcessInfo]:
    """Build the rows of the process explorer. All mappings are keyed by PID.

    Parameters
    ----------
    members
        The current processes, parents first. The result has the same order.
    details
        Processes without an entry are omitted.
    previous_cpu, elapsed
        CPU seconds at the previous report, and the seconds since then.
    now
        Unix timestamp.
    task_keys
        The key of each task process, or an empty string for a warm process, which waits for a task.
    worker_pids
        The Dask worker and its sandbox wrappers. The wrappers are omitted.
    duty_cycles
        The fraction of time that each throttled task may run.
    """
    memory_by_pid = {member.pid: member.usage.memory for member in members if member.pid in details}
    infos: dict[int, ProcessInfo] = {}
    wrappers = {details[pid].parent for pid in worker_pids & details.keys()} & worker_pids
    fork_servers = {details[pid].parent for pid in task_keys.keys() & details.keys()}
    for pid, memory in memory_by_pid.items():
        if pid in wrappers:
            continue
        detail = details[pid]
        parent = infos.get(detail.parent)
        task = task_keys.get(pid, parent.task if parent is not None else "")
        role = "worker" if pid in worker_pids else "fork-server" if pid in fork_servers else ""
        if pid in task_keys:
            role = "task" if task else "warm"
        cpu_time = detail.cpu - previous_cpu.get(pid, detail.cpu)
        infos[pid] = ProcessInfo(
            pid=pid,
            parent=detail.parent if parent is not None else 0,
            command=detail.command,
            role=role,
            cpu=round(100 * max(0.0, cpu_time) / elapsed, 1) if elapsed > 0 else 0.0,
            memory=memory,
            seconds=round(max(0.0, now - detail.start_time), 1),
            task=task,
            duty_cycle=duty_cycles.get(pid, parent.duty_cycle if parent is not None else 1.0),
        )
    return list(infos.values())


def map_namespace_pids(pids: Iterable[int]) -> dict[int, int]:
    """Map each process's PID in its innermost PID namespace to its PID on the host."""
    if not LINUX:
        return {pid: pid for pid in pids}
    host_pids: dict[int, int] = {}
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, IndexError):
            text = Path(f"/proc/{pid}/status").read_bytes()
            host_pids[int(text.partition(b"\nNSpid:")[2].partition(b"\n")[0].split()[-1])] = pid
    return host_pids


@dataclass
class _WorkerTasks:
    """The explorer's state for one allocation."""

    processes: tuple[TaskProcessRef, ...] = ()
    pending: list[ThrottleTask] = field(default_factory=list)
    """Commands that wait for the worker's next list of task processes."""
    throttled: dict[str, int] = field(default_factory=dict)
    """Root PIDs of the throttled and paused tasks, by key."""


class ProcessExplorer:
    """Handles the driver's process commands. Processes are reported only while a client watches this node.

    `send` sends a message to the driver. `set_paused` pauses or resumes sharing.
    """

    def __init__(
        self, allocations: AllocationManager, send: Callable[[Message], bool], set_paused: Callable[[bool], None]
    ) -> None:
        self._allocations, self._send, self._set_paused = allocations, send, set_paused
        self._watch_deadline = float("-inf")
        self._tasks: WeakKeyDictionary[Allocation, _WorkerTasks] = WeakKeyDictionary()
        self._previous_cpu: dict[int, float] = {}
        self._last_report_time = 0.0
        allocations.subscribe(self._add_allocation)

    def _add_allocation(self, allocation: Allocation) -> None:
        self._tasks[allocation] = _WorkerTasks()
        allocation.supervisor.subscribe(TaskProcessList, partial(self._handle_task_processes, allocation))

    def handle_command(self, command: ProcessCommand) -> None:
        """Handle a command from the driver."""
        match command:
            case WatchProcesses(seconds=seconds):
                self._watch_deadline = time.monotonic() + seconds
            case OwnerCommand(request_id=request_id, pause=pause):
                self._run_and_acknowledge(request_id, lambda: self._set_paused(pause))
            case ThrottleTask():
                allocation = self._allocations.get(command.cluster)
                if allocation is None or allocation.tree.pid is None or allocation.tree.suspended:
                    error = "No tasks are running on this node, because its worker is suspended or stopped."
                    self._send(CommandAck(request_id=command.request_id, error=error))
                else:
                    self._tasks[allocation].pending.append(command)
                    allocation.supervisor.send(ListTaskProcesses())

    def _run_and_acknowledge(self, request_id: int, action: Callable[[], None]) -> None:
        error = ""
        try:
            action()
        except ComputeMeshError as exc:
            error = str(exc)
        self._send(CommandAck(request_id=request_id, error=error))

    def update(self, members: list[TrackedProcess]) -> None:
        """Report the processes if a client is watching. Called once per sample."""
        watched = time.monotonic() < self._watch_deadline
        for allocation in self._allocations:
            if watched or self._tasks[allocation].throttled:
                allocation.supervisor.send(ListTaskProcesses())
        if watched:
            self._send_process_list(members)
        else:
            self._previous_cpu = {}

    def _send_process_list(self, members: list[TrackedProcess]) -> None:
        details = {member.pid: detail for member in members if (detail := inspect_process(member.pid)) is not None}
        now, task_keys, duty_cycles = time.monotonic(), dict[int, str](), dict[int, float]()
        clusters: dict[int, str] = {}
        for allocation in self._allocations:
            tree = allocation.tree
            task_keys |= {pid: key[:MAX_KEY_LENGTH] for key, pid in self._resolve_task_pids(allocation)}
            duty_cycles |= tree.throttle.task_fractions | dict.fromkeys(tree.external.get_paused(), 0.0)
            clusters |= dict.fromkeys(tree.get_roots(), allocation.cluster)
        for share in self._allocations.batch.allocations.values():
            for attempt in share.attempts.values():
                if attempt.pid is not None:
                    clusters[attempt.pid] = share.cluster
                    task_keys[attempt.pid] = f"{attempt.task.job} {attempt.task.index}"
        infos = build_process_list(
            members,
            details,
            self._previous_cpu,
            now - self._last_report_time if self._previous_cpu else 0.0,
            time.time(),
            task_keys,
            frozenset(pid for allocation in self._allocations for pid in allocation.supervisor.main_pids),
            duty_cycles,
        )
        self._previous_cpu, self._last_report_time = {pid: detail.cpu for pid, detail in details.items()}, now
        roots = {member.pid: member.root for member in members}
        listed = tuple(replace(info, cluster=clusters.get(roots[info.pid], "")) for info in infos[:MAX_PROCESSES])
        self._send(ProcessList(processes=listed, omitted=len(infos) - len(listed)))

    def _resolve_task_pids(self, allocation: Allocation) -> list[tuple[str, int]]:
        """Return the key and host PID of each task process that still exists in the allocation."""
        root, migratable = allocation.tree.pid, allocation.tree.external.get_roots()
        host_pids = map_namespace_pids(walk_tree(root)) if root is not None else {}
        task_pids = [
            (ref.key, migratable.get(ref.name) if ref.name else host_pids.get(ref.pid))
            for ref in self._tasks[allocation].processes
        ]
        return [(key, pid) for key, pid in task_pids if pid is not None]

    def _handle_task_processes(self, allocation: Allocation, message: TaskProcessList) -> None:
        """Apply the pending commands, and remove the throttle from finished tasks."""
        tasks = self._tasks[allocation]
        tasks.processes = message.processes
        commands, tasks.pending = tasks.pending, []
        for command in commands:
            throttle = partial(self._throttle, allocation, command.key, command.duty_cycle)
            self._run_and_acknowledge(command.request_id, throttle)
        running = {ref.key for ref in message.processes}
        for key in tasks.throttled.keys() - running:
            # The process may be reused for another task.
            allocation.tree.throttle.throttle_task(tasks.throttled.pop(key), 1.0)

    def _throttle(self, allocation: Allocation, key: str, duty_cycle: float) -> None:
        tasks = self._tasks[allocation]
        name = next((ref.name for ref in tasks.processes if ref.key == key), "")
        pid = dict(self._resolve_task_pids(allocation)).get(key)
        if pid is None or pid == allocation.tree.pid:
            raise ConfigurationError(f"Task {key} is no longer running on this node.")
        if name:  # only migratable processes have a name
            if 0 < duty_cycle < 1:
                raise ConfigurationError(
                    f"Task {key} is migratable and cannot be throttled. Pause or migrate it instead."
                )
            allocation.tree.external.set_paused(name, duty_cycle == 0)
            return
        if sys.platform == "win32":
            raise ConfigurationError("Tasks on Windows cannot be throttled or paused. Stop the task instead.")
        allocation.tree.throttle.throttle_task(pid, duty_cycle)
        tasks.throttled.pop(key, None)
        if duty_cycle < 1:
            tasks.throttled[key] = pid
