"""Reconnection of workers, and reattachment of the tasks that they are still running.

When a node sleeps, its worker is removed and its tasks are rescheduled. After waking, the worker registers again and
lists its running tasks. Each task that is still needed is sent to it as a duplicate attempt, which the worker attaches
to the running one. The other tasks are cancelled.
A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable

from dask.typing import Key
from distributed.scheduler import TaskState, WorkerState

from computemesh.protocol.dask_extensions import RUNNING_TASKS_KEY
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage, WorkerRemoval
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")


PENDING_STATES = frozenset({"waiting", "queued", "no-worker"})
"""States of a task that has not restarted. Dask may still assign it to the reconnected worker."""


class TaskReattachment:
    """Remembers the tasks of removed workers, and reattaches them when the workers reconnect.

    `can_reattach` returns whether an old attempt may continue although its task has restarted elsewhere.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        duplicates: DuplicateAttempts,
        failures: FailureLog,
        can_reattach: Callable[[TaskState], bool],
    ) -> None:
        self._scheduler, self._duplicates, self._failures = adapter.scheduler, duplicates, failures
        self._registry, self._can_reattach = registry, can_reattach
        self._tasks_by_node: dict[str, dict[Key, TaskState]] = {}
        """Tasks of each node's removed worker. They are compared by identity, because keys can be reused."""
        self._unresolved: dict[Key, tuple[TaskState, WorkerState]] = {}
        """Tasks that run on a reconnected worker and have not been reattached or cancelled yet."""
        adapter.add_handlers({"mesh_can_reattach": self.handle_query})

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Remember the tasks of the worker, in case it reconnects."""
        ws = removal.worker
        tasks = self._scheduler.tasks
        duplicates = {key: tasks[key] for key, running in self._duplicates.by_key.items() if ws.address in running}
        if previous_tasks := {ts.key: ts for ts in ws.processing} | duplicates:
            self._tasks_by_node[str(ws.name)] = previous_tasks

    async def handle_query(self, node: str, keys: Iterable[Key]) -> bool:
        """Return whether a disconnected worker should keep its tasks running."""
        # If the scheduler has not noticed the disconnect, the tasks are still assigned to that worker.
        return node in self._scheduler.aliases or self.can_reattach_any(node, keys)

    def can_reattach_any(self, node: str, keys: Iterable[Key]) -> bool:
        """Return whether any of these tasks of the node's previous worker is still needed.

        Return False if one of them must not run twice and runs in a thread. Only a worker restart can stop it.
        """
        previous_tasks = self._tasks_by_node.get(node, {})
        tasks = [previous_tasks[key] for key in keys if key in previous_tasks]
        if any(
            ts.state not in PENDING_STATES
            and not self._can_reattach(ts)
            and not self._registry.runs_in_process(ts, node)
            for ts in tasks
        ):
            return False
        return any(map(self._is_needed, tasks))

    def _is_needed(self, ts: TaskState) -> bool:
        if self._scheduler.tasks.get(ts.key) is not ts:
            return False
        return ts.state in PENDING_STATES or (ts.state == "processing" and self._can_reattach(ts))

    def on_worker_added(self, info: WorkerInfo) -> None:
        """Reattach or cancel the tasks that a new worker reports as running."""
        previous_tasks = self._tasks_by_node.pop(info.name, {})
        running = (info.worker.extra or {}).get(RUNNING_TASKS_KEY) or ()
        for key in running:
            if key in previous_tasks:
                self._unresolved[key] = previous_tasks[key], info.worker
        self._cancel(info.worker, [key for key in running if key not in previous_tasks])
        self.reconcile()

    def reconcile(self) -> None:
        """Reattach tasks that have restarted elsewhere, and cancel those that are no longer needed.

        Called once per second, and before a new graph is placed, because the graph may reuse a key.
        """
        for key, (ts, ws) in list(self._unresolved.items()):
            if self._try_resolve(ts, ws):
                del self._unresolved[key]
        if self._tasks_by_node:
            tasks = self._scheduler.tasks
            self._tasks_by_node = {
                node: remaining
                for node, previous_tasks in self._tasks_by_node.items()
                if (remaining := {key: ts for key, ts in previous_tasks.items() if tasks.get(key) is ts})
            }

    def _try_resolve(self, ts: TaskState, ws: WorkerState) -> bool:
        """Reattach or cancel the attempt on `ws`. Return False if it is too early to decide."""
        if self._scheduler.workers.get(ws.address) is not ws:
            return True
        current = self._scheduler.tasks.get(ts.key)
        if current is not None and (current.processing_on is ws or ws in (current.who_has or ())):
            # Dask has assigned the task to this worker again, and may already have the result.
            if current is ts and ts.processing_on is ws:
                self._failures.record_reattachment(ts.key, str(ws.name))
            return True
        if ts.processing_on is not ws:
            if not self._is_needed(ts):
                self._cancel(ws, [ts.key])
                return True
            if ts.state in PENDING_STATES or self._duplicates.is_being_stolen(ts):
                return False
            if ws.address not in self._duplicates.by_key.get(ts.key, ()):
                self._duplicates.run_on(ts, ws)
        self._failures.record_reattachment(ts.key, str(ws.name))
        return True

    def _cancel(self, ws: WorkerState, keys: Iterable[Key]) -> None:
        if keys := list(keys):
            message = {"op": "free-keys", "keys": keys, "stimulus_id": f"mesh-unwanted-{time.time()}"}
            self._scheduler.worker_send(ws.address, message)


class ReconnectHandler:
    """Lets a node's new worker replace its previous one.

    After a network change, a worker registers from a new address before the old connection times out. Dask would reject
    it for about 30 seconds because its name is taken. Replacing the old worker is right only on a mesh, where a
    node has one worker per cluster.

    A worker with running tasks is rejected if `can_reattach_any` returns False. It then restarts without them.
    """

    def __init__(self, adapter: SchedulerAdapter, can_reattach_any: Callable[[str, Iterable[Key]], bool]) -> None:
        self._scheduler, self._can_reattach_any = adapter.scheduler, can_reattach_any
        adapter.filter_registrations(self._admit)

    async def _admit(self, message: WorkerMessage) -> str | None:
        """Remove the node's previous worker. Return a reason if the new one is rejected."""
        name, address = message["name"], message["address"]
        previous_address = self._scheduler.aliases.get(name)
        if previous_address is not None and previous_address != address:
            logger.info("Worker %s reconnected from %s (previously %s)", name, address, previous_address)
            await self._scheduler.remove_worker(
                previous_address, stimulus_id=f"mesh-returned-{time.time()}", expected=True
            )
        running = (message.get("extra") or {}).get(RUNNING_TASKS_KEY)
        if running and not self._can_reattach_any(str(name), running):
            reason = "its running tasks cannot be reattached"
            logger.info("Worker %s must restart: %s", name, reason)
            return reason
        return None
