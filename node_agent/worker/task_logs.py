"""Keeps the end of what tasks print, beside writing it where it went before, for whoever opens their page.

In the worker each execution has its own, by the context that it runs in: so have its coroutines, and the threads of
`asyncio.to_thread`. In a capsule all that the process prints is the task's; its worker is told now and then.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Collection, Hashable, Mapping
from contextvars import ContextVar
from typing import Any

from distributed.diagnostics.plugin import WorkerPlugin

from computemesh.node_agent.executors.process.output import Tail
from computemesh.runtime.output import MAX_LOG_CHARACTERS, TASK_LOG_TOPIC, make_log_event

MOST_TASKS = 5_000
MOST_CHARACTERS = 8_000_000
"""What one worker keeps of tasks that have ended; those that run come on top."""
LOOK_EVERY = 100
"""New tasks that print, between two looks at how much is kept."""

Which = tuple[Hashable, int]
"""An execution: its task's key, and Dask's number of it."""


class Execution:
    """One execution of a task on a worker, from its begin; most never print."""

    __slots__ = ("key", "number", "printing", "tail")

    def __init__(self, printing: Printing, key: Hashable, number: int) -> None:
        self.printing, self.key, self.number = printing, key, number
        self.tail: Tail | None = None


_execution: ContextVar[Execution | None] = ContextVar("computemesh_execution", default=None)
_tail: ContextVar[Tail | None] = ContextVar("computemesh_tail", default=None)
"""That of the execution, once it has printed in this context: found with one look for each piece of text."""


def _begun() -> Tail | None:
    """Return where the text of whoever prints first in a context belongs; None: it is no task's."""
    execution = _execution.get()
    if execution is None or not execution.printing.is_task(execution):
        return None
    if execution.tail is None:
        execution.tail = Tail()
        execution.printing.begins(execution, execution.tail)
    _tail.set(execution.tail)
    return execution.tail


def note_tasks(stream: Any) -> None:
    """Note what tasks write to a text stream from now on. It stays the object that it is, with all that it can do."""
    if stream is None or getattr(stream.write, "notes", False):
        return
    write, current = stream.write, _tail.get

    def noting(text: str, /) -> Any:
        written = write(text)
        tail = current() or _begun()
        if tail is not None:
            # As `Tail.add`, without a call: some tasks print millions of lines.
            tail.pieces.append(text)
            tail.size += len(text)
            if tail.size > 2 * MAX_LOG_CHARACTERS:
                tail.shorten()
        return written

    noting.notes = True  # type: ignore[attr-defined]
    stream.write = noting


def forgettable(
    sizes: Mapping[Which, int], running: Collection[Which], tasks: int = MOST_TASKS, characters: int = MOST_CHARACTERS
) -> list[Which]:
    """Return the executions, given with the lengths of their texts and the oldest first, that are to make room."""
    ended = {which: size for which, size in sizes.items() if which not in running}
    count, total, found = len(ended), sum(ended.values()), []
    for which, size in ended.items():
        if count <= tasks and total <= characters:
            break
        found.append(which)
        count, total = count - 1, total - size
    return found


class Printing(WorkerPlugin):
    """Keeps what a worker's tasks print, and answers ``mesh_printed``, which the scheduler alone may ask
    (`computemesh.security.dask_authorization`).

    Another worker of the same process, after the first has lost its scheduler, takes over the text of what goes on.
    """

    name = "computemesh-printing"

    def __init__(self) -> None:
        self._tails: dict[Which, Tail] = {}
        self._before: dict[Which, Tail] = {}
        """Those of the worker that lost its scheduler: another one may count its executions anew."""
        self._new = 0

    def setup(self, worker: Any) -> None:
        """Called by Dask with the worker."""
        self._worker = worker
        self._before, self._tails = self._tails, {}
        worker.handlers["mesh_printed"] = self.asked
        stock, tasks = worker.execute, worker.state.tasks

        def execute(key: Any, *, stimulus_id: str) -> Any:
            # Dask begins some tasks in the context of another, such as of one that secedes.
            _tail.set(None)
            _execution.set(Execution(self, key, tasks[key].run_id))
            return stock(key, stimulus_id=stimulus_id)

        worker.execute = execute
        for stream in (sys.stdout, sys.stderr):
            note_tasks(stream)

    def is_task(self, execution: Execution) -> bool:
        """Return whether it is the task that prints, not Dask's worker about it."""
        if threading.get_ident() != self._worker.thread_id:
            return True
        ts = self._worker.state.tasks.get(execution.key)
        return ts is not None and ts.run_spec is not None and bool(ts.run_spec.is_coro)

    def begins(self, execution: Execution, tail: Tail) -> None:
        """An execution prints for the first time; from any thread."""
        # In the loop this comes before its end does, so the scheduler still knows for whom it runs.
        self._worker.loop.asyncio_loop.call_soon_threadsafe(self._keep, (execution.key, execution.number), tail)

    def take(self, key: Hashable, number: int, text: str) -> None:
        """Take the end of what a capsule has printed so far; on the worker's loop."""
        tail = self._tails.get((key, number))
        if tail is None:
            tail = Tail()
            self._keep((key, number), tail)
        tail.pieces, tail.size = [text], len(text)

    def goes_on(self, key: Hashable, before: int, number: int) -> None:
        """An execution that outlived its worker has another number now."""
        if tail := self._before.pop((key, before), None):
            self._keep((key, number), tail)

    def _keep(self, which: Which, tail: Tail) -> None:
        self._tails[which] = tail
        self._worker.log_event(TASK_LOG_TOPIC, make_log_event(*which))
        self._new += 1
        if self._new >= LOOK_EVERY:
            self._new = 0
            state = self._worker.state
            running = {(ts.key, ts.run_id) for ts in (*state.executing, *state.long_running)}
            for old in forgettable({each: tail.size for each, tail in self._tails.items()}, running):
                del self._tails[old]

    async def asked(self, key: Any, run: int) -> dict[str, str]:
        """Return the end of what an execution has printed; nothing when that is not kept any more."""
        tail = self._tails.get((key, run))
        return {} if tail is None else {"text": tail.text()}
