"""A worker that comes back with tasks that it still runs: what is still wanted of them counts again.

A machine that slept was given up, and its tasks run elsewhere by now, or wait. On waking its worker registers anew and
names what goes on there. Such a task is sent to it once more, as a shadow of the execution that has begun meanwhile;
the worker has its run end as that one. What nobody wants any more is ended there.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable

from dask.typing import Key
from distributed.comm import Comm
from distributed.scheduler import TaskState, WorkerState

from computemesh.protocol.dask_extensions import RUNNING_TASKS_KEY
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage, WorkerRemoval
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts, uses_process_executor
from computemesh.scheduler_plugin.workers.registry import WorkerInfo
from computemesh.security.certificates import get_comm_peer

logger = logging.getLogger("computemesh.scheduler_plugin")


LATER = frozenset({"waiting", "queued", "no-worker"})
"""States of a task that has not begun anew: Dask may yet send it to where it still runs."""


class TaskReattachment:
    """The tasks of workers that went, until these are back, on one scheduler.

    `may_run_twice` says of a task whether it may go on there although it has begun elsewhere.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        shadows: DuplicateAttempts,
        losses: FailureLog,
        may_run_twice: Callable[[TaskState], bool],
    ) -> None:
        self._scheduler, self._shadows, self._losses = adapter.scheduler, shadows, losses
        self._may_run_twice = may_run_twice
        self._left: dict[str, dict[Key, TaskState]] = {}
        """By node, what its last worker had: Dask's tasks by key. One that is sent anew under a key is another task."""
        self._back: dict[Key, tuple[TaskState, WorkerState]] = {}
        """By key: a task that still runs on a worker that is back, and that worker."""
        adapter.add_handlers({"mesh_can_reattach": self.handle_query})

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Remember the tasks of the worker, in case it reconnects."""
        ws = removal.worker
        tasks = self._scheduler.tasks
        shadows = {key: tasks[key] for key, runs in self._shadows.by_key.items() if ws.address in runs}
        if had := {ts.key: ts for ts in ws.processing} | shadows:
            self._left[str(ws.name)] = had

    async def handle_query(self, comm: Comm, node: str, keys: Iterable[Key]) -> bool:
        """Answer a node whose worker has lost its connection whether it should keep what runs there."""
        peer = get_comm_peer(comm)
        if peer is not None and peer.name != node:
            return False
        # While its end has not been heard of here its tasks are its own.
        return node in self._scheduler.aliases or self.can_reattach_any(node, keys)

    def can_reattach_any(self, node: str, keys: Iterable[Key]) -> bool:
        """Return whether any of these tasks, which the last worker of `node` had, is of use where it runs.

        None is while there runs one in a thread, which nobody can stop, that must not run twice at a time.
        """
        had = self._left.get(node, {})
        tasks = [had[key] for key in keys if key in had]
        if any(ts.state not in LATER and not self._may_run_twice(ts) and not uses_process_executor(ts) for ts in tasks):
            return False
        return any(map(self._is_wanted, tasks))

    def _is_wanted(self, ts: TaskState) -> bool:
        if self._scheduler.tasks.get(ts.key) is not ts:
            return False
        return ts.state in LATER or (ts.state == "processing" and self._may_run_twice(ts))

    def on_worker_added(self, place: WorkerInfo) -> None:
        """A worker has registered."""
        had = self._left.pop(place.name, {})
        runs = (place.worker.extra or {}).get(RUNNING_TASKS_KEY) or ()
        for key in runs:
            if key in had:
                self._back[key] = had[key], place.worker
        self._end(place.worker, [key for key in runs if key not in had])
        self.reconcile()

    def reconcile(self) -> None:
        """Called once a second: see what has begun elsewhere since, and forget what is not wanted any more.

        Called for each new graph too, before it is placed: a key in it may mean another task now.
        """
        for key, (ts, ws) in list(self._back.items()):
            if self._goes_on(ts, ws):
                continue
            del self._back[key]
        if self._left:
            known = self._scheduler.tasks
            self._left = {
                node: left
                for node, had in self._left.items()
                if (left := {key: ts for key, ts in had.items() if known.get(key) is ts})
            }

    def _goes_on(self, ts: TaskState, ws: WorkerState) -> bool:
        """Have a run that goes on count, or end it; return whether it is too early for either."""
        if self._scheduler.workers.get(ws.address) is not ws:
            return False
        now = self._scheduler.tasks.get(ts.key)
        if now is not None and (now.processing_on is ws or ws in (now.who_has or ())):
            # Dask sent the task there by itself, and may have its result already.
            if now is ts and ts.processing_on is ws:
                self._losses.record_reattachment(ts.key, str(ws.name))
            return False
        if ts.processing_on is not ws:
            if not self._is_wanted(ts):
                self._end(ws, [ts.key])
                return False
            if ts.state in LATER or self._shadows.is_being_stolen(ts):
                return True
            if ws.address not in self._shadows.by_key.get(ts.key, ()):
                self._shadows.run_on(ts, ws)
        self._losses.record_reattachment(ts.key, str(ws.name))
        return False

    def _end(self, ws: WorkerState, keys: Iterable[Key]) -> None:
        if keys := list(keys):
            order = {"op": "free-keys", "keys": keys, "stimulus_id": f"mesh-unwanted-{time.time()}"}
            self._scheduler.worker_send(ws.address, order)


# A node's new worker takes the place of its old one.  A laptop that changed its network comes back under another
# address while the scheduler still believes in the old connection, whose end it has not heard. Dask would turn the
# newcomer away for half a minute: its name is taken. The role guard lets a node register under its own name only, so
# of two workers of one name the later one is the node's.  One that brings tasks of which none is wanted any more, or
# one that must not run twice and cannot be stopped, is turned away: its process ends with them, and a new one comes.


class ReconnectHandler:
    """Stands before ``register-worker`` of a scheduler that the role guard protects.

    `wants` says whether any of the tasks that a node's worker still runs is wanted.
    """

    def __init__(self, adapter: SchedulerAdapter, wants: Callable[[str, Iterable[Key]], bool]) -> None:
        self._scheduler, self._wants = adapter.scheduler, wants
        adapter.filter_registrations(self._admit)

    async def _admit(self, message: WorkerMessage) -> str | None:
        """Remove the node's previous worker. Return a reason if the new one is rejected."""
        name, address = message["name"], message["address"]
        earlier = self._scheduler.aliases.get(name)
        if earlier is not None and earlier != address:
            logger.info("%s is at %s now, it was at %s", name, address, earlier)
            await self._scheduler.remove_worker(earlier, stimulus_id=f"mesh-returned-{time.time()}", expected=True)
        runs = (message.get("extra") or {}).get(RUNNING_TASKS_KEY)
        if runs and not self._wants(str(name), runs):
            text = "nothing that it still runs is wanted"
            logger.info("%s is to start anew: %s", name, text)
            return text
        return None
