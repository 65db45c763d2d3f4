"""Reattaches running tasks after the scheduler has removed their worker, for example because the machine slept.

A Dask worker cannot register twice. A new worker therefore starts in the same process and lists the surviving tasks
when it registers. The scheduler assigns the ones that it still needs like any other task. The new worker does not
start them, but waits for the existing attempts. A result thus counts only if the scheduler has requested it again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import cast

from dask.typing import Key
from distributed import Worker
from distributed.core import Status
from distributed.worker_state_machine import ExecuteSuccessEvent, FreeKeysEvent, RescheduleEvent, StateMachineEvent

from computemesh.node_agent.executors.process.executor import EXECUTOR_NAME, ProcessExecutor
from computemesh.node_agent.worker import dask_compat
from computemesh.node_agent.worker.task_logs import TaskLogPlugin
from computemesh.protocol.dask_extensions import DUPLICATE_ANNOTATION, RUNNING_TASKS_KEY
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

RECENT_RESULT_AGE = 10.0
"""Seconds. The scheduler may not have been notified of a younger result before the connection was lost."""
QUERY_TIMEOUT = 2.0
REATTACH_TIMEOUT = 60.0
"""Seconds for the scheduler to assign a detached task again. It may have to wait for the task's dependencies."""


@dataclass(frozen=True, slots=True)
class DetachedAttempt:
    """A task attempt that has outlived its worker. `start_time` and `run_id` are from Dask's task state."""

    outcome: asyncio.Future[StateMachineEvent]
    start_time: float | None
    run_id: int


class DetachedTasks:
    """The task attempts in this process that belong to no worker. `kill` terminates a task's process, if it has one."""

    def __init__(self, kill: Callable[[Key], None]) -> None:
        self._kill = kill
        self._attempts: dict[Key, DetachedAttempt] = {}
        self._threads: dict[int, Key] = {}
        self._old_worker: Worker | None = None
        self._work_directories: list[object] = []
        """Keeps the old workers' directories alive, because they may contain checkpoints."""
        self._cleanups: set[asyncio.Task[None]] = set()

    @property
    def pending(self) -> bool:
        """Whether any attempt is waiting to be reattached."""
        return bool(self._attempts)

    async def detach(self, worker: Worker, lost_at: float) -> bool:
        """Shut down a disconnected worker, except for its running tasks. `lost_at` is on Dask's clock.

        Return False, and do nothing, if the tasks cannot be detached or the scheduler needs none of them.
        """
        if not (attempts := _find_detachable(worker, lost_at)) or not await _is_any_needed(worker, list(attempts)):
            return False
        attempts = _find_detachable(worker, lost_at)  # tasks may have started or finished during the query
        dask_compat.stop_networking(worker)
        # A task that has just started must still read its inputs.
        await asyncio.sleep(0)
        tasks = worker.state.tasks
        needed = {ts.key for key in attempts for ts in (tasks[key], *tasks[key].dependencies)}
        _free_keys(worker, [key for key in tasks if key not in needed])
        worker.plugins.clear()
        self._attempts, self._old_worker = attempts, worker
        self._work_directories.append(dask_compat.get_work_directory(worker))
        self._threads = {thread: key for thread, key in worker.active_threads.items() if key in attempts}
        cleanup = asyncio.create_task(_release_worker(worker, [attempt.outcome for attempt in attempts.values()]))
        self._cleanups.add(cleanup)
        cleanup.add_done_callback(self._cleanups.discard)
        return True

    def attach(self, worker: Worker) -> None:
        """Transfer the detached attempts to a worker that has not registered yet."""
        if not self._attempts or self._old_worker is None:
            return
        worker.startup_information[RUNNING_TASKS_KEY] = lambda _worker: list(self._attempts)
        worker.active_threads.update(self._threads)
        # Tasks in threads still refer to the old worker.
        dask_compat.redirect_events(self._old_worker, worker)
        dask_compat.wrap_execute(worker, partial(self._execute, worker))
        dask_compat.on_free_keys(worker, self._discard)

    def start_timeout(self, worker: Worker) -> None:
        """Discard the attempts that are not assigned to the registered `worker` within `REATTACH_TIMEOUT`."""
        if keys := list(self._attempts):
            asyncio.get_running_loop().call_later(
                REATTACH_TIMEOUT, lambda: self._discard(key for key in keys if key not in worker.state.tasks)
            )

    async def _execute(
        self, worker: Worker, execute: dask_compat.Execute, key: Key, stimulus_id: str
    ) -> StateMachineEvent:
        attempt = self._attempts.pop(key, None)
        if attempt is None:
            return await execute(key, stimulus_id=stimulus_id)
        _update_run_id(worker, key, attempt)
        return await _wait_for_outcome(worker, key, attempt)

    def _discard(self, keys: Iterable[Key]) -> None:
        for key in keys:
            if self._attempts.pop(key, None) is not None:
                logger.info("Discarding detached task %s: the scheduler no longer needs it", key)
                self._kill(key)


def _find_detachable(worker: Worker, lost_at: float) -> dict[Key, DetachedAttempt]:
    """Return the running and recently finished attempts, or nothing if any task needs a connected worker."""
    state, shuffles = worker.state, worker.extensions.get("shuffle")
    if worker.status is not Status.running or state.long_running or state.actors:
        return {}
    if shuffles is not None and shuffles.heartbeat():  # nonempty while a shuffle is active
        return {}
    if any(ts.run_spec is not None and ts.run_spec.is_coro for ts in state.executing):
        return {}
    attempts = {
        ts.key: DetachedAttempt(dask_compat.get_execution(worker, ts.key), ts.start_time, ts.run_id)
        for ts in state.executing
        if ts.state == "executing"
    }
    for ts in state.tasks.values():
        spans = [span for span in ts.startstops if span["action"] == "compute"]
        if ts.state != "memory" or not spans or lost_at - spans[-1]["stop"] > RECENT_RESULT_AGE:
            continue
        value = worker.data[ts.key]
        event = ExecuteSuccessEvent(
            key=ts.key,
            run_id=ts.run_id,
            value=value,
            type=type(value),
            nbytes=ts.get_nbytes(),
            start=spans[-1]["start"],
            stop=spans[-1]["stop"],
            stimulus_id="",
        )
        outcome = asyncio.get_running_loop().create_future()
        outcome.set_result(event)
        attempts[ts.key] = DetachedAttempt(outcome, event.start, ts.run_id)
    return attempts


async def _is_any_needed(worker: Worker, keys: list[Key]) -> bool:
    with log_and_suppress(OSError):
        async with asyncio.timeout(QUERY_TIMEOUT):
            return bool(await worker.scheduler.mesh_can_reattach(node=worker.name, keys=keys))
    return True  # an unreachable scheduler decides when the new worker registers


def _update_run_id(worker: Worker, key: Key, attempt: DetachedAttempt) -> None:
    """Label the attempt's output with its new run ID and role, so that a duplicate's output is not shown twice."""
    ts = worker.state.tasks[key]
    executor = cast(ProcessExecutor | None, worker.executors.get(EXECUTOR_NAME))
    if executor is not None and (running := executor.running.get(key)) is not None:
        running.run_id, running.is_duplicate = ts.run_id, bool((ts.annotations or {}).get(DUPLICATE_ANNOTATION))
    if isinstance(logs := worker.plugins.get(TaskLogPlugin.name), TaskLogPlugin):
        logs.reattach(key, attempt.run_id, ts.run_id)


async def _wait_for_outcome(worker: Worker, key: Key, attempt: DetachedAttempt) -> StateMachineEvent:
    ts = worker.state.tasks[key]
    run_id, ts.start_time = ts.run_id, attempt.start_time
    worker.active_keys.add(key)
    try:
        event = await asyncio.shield(attempt.outcome)
    finally:
        worker.active_keys.discard(key)
        for thread in [thread for thread, active_key in worker.active_threads.items() if active_key == key]:
            del worker.active_threads[thread]
    if not isinstance(event, ExecuteSuccessEvent):
        # The lost connection may have caused the failure.
        return RescheduleEvent(key=key, stimulus_id=f"mesh-reattach-{time.time()}")
    event = copy(event)
    event.run_id, event.stimulus_id = run_id, f"task-finished-{time.time()}"
    return event


async def _release_worker(worker: Worker, outcomes: list[asyncio.Future[StateMachineEvent]]) -> None:
    await asyncio.wait(outcomes)
    # Dask handles the last outcome in the next iteration of the event loop.
    await asyncio.sleep(0)
    _free_keys(worker, list(worker.state.tasks))
    worker.executors["default"].shutdown(wait=False)
    await worker.rpc.close()


def _free_keys(worker: Worker, keys: list[Key]) -> None:
    worker.handle_stimulus(FreeKeysEvent(keys=keys, stimulus_id=f"mesh-detach-{time.time()}"))
