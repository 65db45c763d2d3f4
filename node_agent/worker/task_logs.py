"""Stores the tail of each task's stdout and stderr for the dashboard.

Output in the worker process is attributed through context variables, which also covers a task's coroutines and
`asyncio.to_thread` calls. Task processes send their tail periodically.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Collection, Coroutine, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TextIO

from dask.typing import Key
from distributed import Worker, WorkerPlugin
from distributed.worker_state_machine import StateMachineEvent

from computemesh.node_agent.executors.process.output import LogTail
from computemesh.node_agent.worker.dask_compat import Execute, wrap_execute
from computemesh.runtime.output import MAX_LOG_CHARACTERS, TASK_LOG_TOPIC, make_log_event

# Limits per worker. The logs of running tasks do not count.
MAX_LOGS = 5_000
MAX_TOTAL_CHARACTERS = 8_000_000
EVICTION_INTERVAL = 100
"""Number of new logs between two checks of the limits."""

AttemptId = tuple[Key, int]
"""A task's key and Dask's run ID."""


@dataclass(slots=True)
class _LogContext:
    plugin: TaskLogPlugin
    key: Key
    run_id: int
    tail: LogTail | None = None
    """Created on the first write, because most tasks print nothing."""


_context: ContextVar[_LogContext | None] = ContextVar("computemesh_log_context", default=None)
_tail: ContextVar[LogTail | None] = ContextVar("computemesh_tail", default=None)
"""Caches the context's tail, so that a write needs only one lookup."""


def _open_tail() -> LogTail | None:
    """Return the current task's tail, or None if the caller is not a task."""
    context = _context.get()
    if context is None or not context.plugin.is_in_task(context.key):
        return None
    if context.tail is None:
        context.tail = LogTail()
        context.plugin.add_threadsafe((context.key, context.run_id), context.tail)
    _tail.set(context.tail)
    return context.tail


def _capture(stream: TextIO | None) -> None:
    """Copy task output from `stream`. It is patched in place, so it keeps its type and existing references work."""
    if stream is None or getattr(stream.write, "captures_task_logs", False):
        return
    original, get_tail = stream.write, _tail.get

    def write(text: str, /) -> int:
        written = original(text)
        tail = get_tail() or _open_tail()
        if tail is not None:
            # `LogTail.add` is inlined because some tasks print millions of lines.
            tail.chunks.append(text)
            tail.size += len(text)
            if tail.size > 2 * MAX_LOG_CHARACTERS:
                tail.truncate()
        return written

    write.captures_task_logs = True  # type: ignore[attr-defined]
    stream.write = write  # type: ignore[method-assign]


def select_evictions(
    sizes: Mapping[AttemptId, int],
    running: Collection[AttemptId],
    max_logs: int = MAX_LOGS,
    max_characters: int = MAX_TOTAL_CHARACTERS,
) -> list[AttemptId]:
    """Return the logs to drop in order to meet the limits. `sizes` holds the length of each log, oldest first."""
    finished = {attempt: size for attempt, size in sizes.items() if attempt not in running}
    count, total, evicted = len(finished), sum(finished.values()), []
    for attempt, size in finished.items():
        if count <= max_logs and total <= max_characters:
            break
        evicted.append(attempt)
        count, total = count - 1, total - size
    return evicted


class TaskLogPlugin(WorkerPlugin):
    """Stores task logs and serves them to the scheduler. One instance serves all successive workers of a process."""

    name = "computemesh-task-logs"

    def __init__(self) -> None:
        self._tails: dict[AttemptId, LogTail] = {}
        self._old_tails: dict[AttemptId, LogTail] = {}
        """The previous worker's logs. They are separate because a new scheduler may reuse run IDs."""
        self._added = 0

    def setup(self, worker: Worker) -> None:
        """Register the RPC handler and start capturing output."""
        self._worker = worker
        self._old_tails, self._tails = self._tails, {}
        worker.handlers["mesh_task_log"] = self.get_log

        def set_context(execute: Execute, key: Key, stimulus_id: str) -> Coroutine[Any, Any, StateMachineEvent]:
            # Dask starts some tasks in the context of another task, for example one that secedes.
            _tail.set(None)
            _context.set(_LogContext(self, key, worker.state.tasks[key].run_id))
            return execute(key, stimulus_id=stimulus_id)

        wrap_execute(worker, set_context)
        for stream in (sys.stdout, sys.stderr):
            _capture(stream)

    def is_in_task(self, key: Key) -> bool:
        """Return whether the caller is the task itself, and not the worker logging in the task's context."""
        if threading.get_ident() != self._worker.thread_id:
            return True
        ts = self._worker.state.tasks.get(key)
        return ts is not None and ts.run_spec is not None and bool(ts.run_spec.is_coro)

    def add_threadsafe(self, attempt: AttemptId, tail: LogTail) -> None:
        """Register a new log from any thread."""
        # The callback runs before the task's completion is handled, so the scheduler still knows the task's user.
        self._worker.loop.add_callback(self._add, attempt, tail)

    def set_log(self, key: Key, run_id: int, text: str) -> None:
        """Store the tail that a task process has sent. Call this on the worker's event loop."""
        tail = self._tails.get((key, run_id))
        if tail is None:
            tail = LogTail()
            self._add((key, run_id), tail)
        tail.chunks, tail.size = [text], len(text)

    async def get_log(self, key: Key, run: int) -> dict[str, str]:
        """Return the output tail of the attempt with Dask's run ID `run`, or an empty dict if it was evicted."""
        tail = self._tails.get((key, run))
        return {} if tail is None else {"text": tail.text()}

    def reattach(self, key: Key, old_run_id: int, run_id: int) -> None:
        """Move a log to the new run ID of a task that kept running while its worker reconnected."""
        if tail := self._old_tails.pop((key, old_run_id), None):
            self._add((key, run_id), tail)

    def _add(self, attempt: AttemptId, tail: LogTail) -> None:
        self._tails[attempt] = tail
        self._worker.log_event(TASK_LOG_TOPIC, make_log_event(*attempt))
        self._added += 1
        if self._added % EVICTION_INTERVAL == 0:
            state = self._worker.state
            running = {(ts.key, ts.run_id) for ts in (*state.executing, *state.long_running)}
            for evicted in select_evictions({attempt: log.size for attempt, log in self._tails.items()}, running):
                del self._tails[evicted]
