"""The agent's side of the dashboard's process explorer: lists processes, and throttles or pauses single tasks."""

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
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.monitor.accounting import TrackedProcess
from computemesh.node_agent.platforms.processes import LINUX, walk_tree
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

MAX_PROCESSES = 100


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


class ProcessExplorer:
    """Handles the driver's process commands. Processes are reported only while a client watches this node.

    `send` sends a message to the driver. `set_paused` pauses or resumes sharing.
    """

    def __init__(
        self,
        supervisor: WorkerSupervisor,
        resources: ResourceManager,
        migration: MigrationManager,
        send: Callable[[Message], bool],
        set_paused: Callable[[bool], None],
    ) -> None:
        self._supervisor, self._send, self._set_paused = supervisor, send, set_paused
        self._resources, self._migration = resources, migration
        self._watch_deadline = float("-inf")
        self._task_processes: tuple[TaskProcessRef, ...] = ()
        self._pending: list[ThrottleTask] = []
        """Commands that wait for the worker's next list of task processes."""
        self._throttled: dict[str, int] = {}
        """Root PIDs of the throttled and paused tasks, by key."""
        self._previous_cpu: dict[int, float] = {}
        self._last_report_time = 0.0
        supervisor.subscribe(TaskProcessList, self._handle_task_processes)

    def handle_command(self, command: ProcessCommand) -> None:
        """Handle a command from the driver."""
        match command:
            case WatchProcesses(seconds=seconds):
                self._watch_deadline = time.monotonic() + seconds
            case OwnerCommand(request_id=request_id, pause=pause):
                self._run_and_acknowledge(request_id, lambda: self._set_paused(pause))
            case ThrottleTask() if self._resources.pid is None or self._resources.suspended:
                error = "No tasks are running on this node, because its worker is suspended or stopped."
                self._send(CommandAck(request_id=command.request_id, error=error))
            case ThrottleTask():
                self._pending.append(command)
                self._supervisor.send(ListTaskProcesses())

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
        if watched or self._throttled:
            self._supervisor.send(ListTaskProcesses())
        if watched:
            self._send_process_list(members)
        else:
            self._previous_cpu = {}

    def _send_process_list(self, members: list[TrackedProcess]) -> None:
        details = {member.pid: detail for member in members if (detail := inspect_process(member.pid)) is not None}
        now, running = time.monotonic(), self._resolve_task_pids()
        infos = build_process_list(
            members,
            details,
            self._previous_cpu,
            now - self._last_report_time if self._previous_cpu else 0.0,
            time.time(),
            {pid: key for key, pid in running},
            self._supervisor.main_pids,
            self._get_duty_cycles(),
        )
        self._previous_cpu, self._last_report_time = {pid: detail.cpu for pid, detail in details.items()}, now
        self._send(ProcessList(processes=tuple(infos[:MAX_PROCESSES]), omitted=max(0, len(infos) - MAX_PROCESSES)))

    def _get_duty_cycles(self) -> dict[int, float]:
        migratable = self._migration.registry.list_processes()
        return {**self._resources.throttle.task_fractions, **{entry.pid: 0.0 for entry in migratable if entry.paused}}

    def _resolve_task_pids(self) -> list[tuple[str, int]]:
        """Return the key and host PID of each task process that still exists."""
        root = self._resources.pid
        host_pids = map_namespace_pids(walk_tree(root)) if root is not None else {}
        task_pids = [
            (ref.key, self._migration.get_pid(ref.name) if ref.name else host_pids.get(ref.pid))
            for ref in self._task_processes
        ]
        return [(key, pid) for key, pid in task_pids if pid is not None]

    def _handle_task_processes(self, message: TaskProcessList) -> None:
        """Apply the pending commands, and remove the throttle from finished tasks."""
        self._task_processes = message.processes
        commands, self._pending = self._pending, []
        for command in commands:
            self._run_and_acknowledge(command.request_id, partial(self._throttle, command.key, command.duty_cycle))
        running = {ref.key for ref in message.processes}
        for key in self._throttled.keys() - running:
            # The process may be reused for another task.
            self._resources.throttle.throttle_task(self._throttled.pop(key), 1.0)

    def _throttle(self, key: str, duty_cycle: float) -> None:
        name = next((ref.name for ref in self._task_processes if ref.key == key), "")
        pid = dict(self._resolve_task_pids()).get(key)
        if pid is None:
            raise ConfigurationError(f"Task {key} is no longer running on this node.")
        if name:  # only migratable processes have a name
            if 0 < duty_cycle < 1:
                raise ConfigurationError(
                    f"Task {key} is migratable and cannot be throttled. Pause or migrate it instead."
                )
            self._migration.registry.set_paused(name, duty_cycle == 0)
            return
        if sys.platform == "win32":
            raise ConfigurationError("Tasks on Windows cannot be throttled or paused. Stop the task instead.")
        self._resources.throttle.throttle_task(pid, duty_cycle)
        self._throttled.pop(key, None)
        if duty_cycle < 1:
            self._throttled[key] = pid
