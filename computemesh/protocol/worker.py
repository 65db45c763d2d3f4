"""Messages between an agent and its worker process, exchanged over the worker's standard streams.

The agent, not the worker, starts and controls migratable task processes. Messages identify them by ``name``.
"""

from __future__ import annotations

from dataclasses import dataclass

from computemesh.models.clusters import ClusterCredentials
from computemesh.protocol.base import Message, NodeEvent

# Worker to agent


class WorkerReady(Message, frozen=True, kw_only=True, tag="ready"):
    """The worker registered with the scheduler under `address`."""

    address: str


class WorkerFailed(Message, frozen=True, kw_only=True, tag="failed"):
    """The worker cannot run. `text` is the error message."""

    text: str


class WorkerBusy(Message, frozen=True, kw_only=True, tag="busy"):
    """The load changed. Sent promptly while the worker exceeds its slots, otherwise at most once per second."""

    tasks: int
    """Running tasks, including seceded ones."""
    occupied_slots: int = 0
    """The worker's slot limit, or the number of tasks that occupy a slot if that is higher."""


class Paused(Message, frozen=True, kw_only=True, tag="paused"):
    """The response to `Pause`, sent once the unstarted tasks are back with the scheduler."""


@dataclass(frozen=True, slots=True)
class TaskProcessRef:
    """A task process, identified by `pid` in the worker's PID namespace, or by `name` if it is migratable."""

    key: str
    """Task key, or empty for a warm process that waits for a task."""
    pid: int = 0
    name: str = ""


class TaskProcessList(Message, frozen=True, kw_only=True, tag="task-process-list"):
    """The response to `ListTaskProcesses`."""

    processes: tuple[TaskProcessRef, ...]


class StartProcess(Message, frozen=True, kw_only=True, tag="start-process"):
    """Start a migratable process in the task directory `name`."""

    name: str


class SignalProcess(Message, frozen=True, kw_only=True, tag="signal-process"):
    """Signal a migratable process. SIGINT goes to its process group and SIGKILL to all its descendants."""

    name: str
    signal: int


class AdoptProcess(Message, frozen=True, kw_only=True, tag="adopt-process"):
    """Resume a process that migrated to this node, because its task is now waiting for it."""

    name: str


ProcessRequest = StartProcess | SignalProcess | AdoptProcess
WorkerToAgent = WorkerReady | WorkerFailed | WorkerBusy | Paused | NodeEvent | TaskProcessList | ProcessRequest

# Agent to worker


class Pause(Message, frozen=True, kw_only=True, tag="pause"):
    """Stop accepting tasks and requeue the unstarted ones, because the worker is about to be suspended."""


class Resume(Message, frozen=True, kw_only=True, tag="resume"):
    """Accept tasks again."""


class Retire(Message, frozen=True, kw_only=True, tag="retire"):
    """Leave the scheduler gracefully, then exit. The scheduler reschedules unfinished tasks."""

    copy_results: bool = False
    """Whether to copy unique results to other workers first, instead of waiting briefly for running tasks."""


class SetSlots(Message, frozen=True, kw_only=True, tag="set-slots"):
    """Start a task only while fewer than `slots` tasks are running. Seceded tasks do not count."""

    slots: int


class UpdateCredentials(Message, frozen=True, kw_only=True, tag="update-credentials"):
    """The worker's current certificate, and the times at which nodes were revoked."""

    credentials: ClusterCredentials
    revoked_nodes: dict[str, float]


class PackagesAdded(Message, frozen=True, kw_only=True, tag="packages-added"):
    """Packages were installed into the worker's environment."""


class AddLibrary(Message, frozen=True, kw_only=True, tag="add-library"):
    """Append a directory of the node's library to the module search path."""

    directory: str


class SetTaskDefaults(Message, frozen=True, kw_only=True, tag="set-task-defaults"):
    """Apply the owner's policy to new tasks that request no executor."""

    migratable: bool = False
    """Whether they run in migratable processes."""
    processes: bool = True
    """Whether those that prefer a task process get one."""


class ListTaskProcesses(Message, frozen=True, kw_only=True, tag="list-task-processes"):
    """List the running and warm task processes."""


class ProcessStarted(Message, frozen=True, kw_only=True, tag="process-started"):
    """The migratable process is running and its files exist."""

    name: str


class ProcessExited(Message, frozen=True, kw_only=True, tag="process-exited"):
    """A migratable process exited, failed to start or migrated to another node."""

    name: str
    code: int
    """Exit code, as in `subprocess`."""
    cpu: float = 0.0
    """CPU seconds used on this node, including child processes."""
    text: str = ""
    """Error message if the process could not be started or resumed."""


AgentToWorker = (
    Pause
    | Resume
    | SetSlots
    | UpdateCredentials
    | PackagesAdded
    | AddLibrary
    | SetTaskDefaults
    | Retire
    | ProcessStarted
    | ProcessExited
    | ListTaskProcesses
)
