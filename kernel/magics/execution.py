"""Client side of a submitted cell: start the runs, stream their output, collect outcomes and handle interrupts.

A *run* is one execution of the cell, such as one iteration of ``%%mesh for``. A *chunk* is a group of runs that one
Dask task executes in sequence.
"""

from __future__ import annotations

import logging
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from queue import Empty, SimpleQueue
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed import Future, KilledWorker

from computemesh import config
from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError
from computemesh.kernel.client.connection import Mesh
from computemesh.kernel.client.futures import scheduler_lost_error
from computemesh.kernel.display.progress import RECONNECTING, Progress, format_interrupted, format_summary
from computemesh.kernel.display.stream import LiveOutput, Renderer
from computemesh.kernel.magics.graph import CellGraph, CellOptions, RunInput, submit_kept_value
from computemesh.kernel.remote.cell import CellFailedError, CellSpec, RunOutcome
from computemesh.kernel.remote.context import interrupt
from computemesh.kernel.serialization.pickler import Packed
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

TaskOutcome = RunOutcome | list[RunOutcome] | BaseException
"""Result of a task for one run or for a chunk, or the error of the task."""
FIRST_PROGRESS_INTERVAL, PROGRESS_INTERVAL = 0.2, 0.5
"""Seconds until the first update of a new progress display, and between later updates."""
LATE_OUTPUT_TIMEOUT = 2.0  # seconds
KILL_REPORT_TIMEOUT = 1.0
"""Seconds after the interrupt grace period to wait for the errors of killed runs."""
BATCH_THRESHOLD = 10
BATCH_DELAY = 0.02
"""Seconds to accumulate results before fetching them, if more than `BATCH_THRESHOLD` runs are unfinished."""
MAX_BATCH_SIZE = 200
EXPLAIN_INTERVAL = 2.0
"""Seconds between requests for the reason why no run has started."""


class CellCancelledError(Exception):
    """The execution was stopped by `CellExecution.cancel`."""


class CellExecution:
    """Lifecycle of all runs of one cell. Call `start`, then call `wait` from the thread that should print output."""

    def __init__(
        self,
        mesh: Mesh,
        cell: CellSpec,
        shared: Packed,  # the serialized inputs that all runs use
        items: Sequence[RunInput],
        options: CellOptions,
        renderer: Renderer,
        format_filename: Callable[[str], str] = str,  # returns a label such as "Cell In[3]"
    ) -> None:
        self._mesh = mesh
        self._client = mesh.client
        self._cell = cell
        self._items = items
        self._options = options
        self._renderer = renderer
        self.output = LiveOutput(
            renderer,
            len(items) > 1,
            options.max_output_lines,
            options.max_output_characters,
            format_filename,
            options.job_variable,
        )
        self._graph = CellGraph(self._client, cell, shared, items, options, mesh.count_slots)
        self._completed: SimpleQueue[Future[Any]] = SimpleQueue()
        self._done: dict[int, RunOutcome | BaseException] = {}
        self._subscription = ExitStack()
        self._messages: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self._cancelled = threading.Event()
        self._note = ""
        self._stage = ""
        self._next_progress = float("inf")
        self._shown_progress = False
        self._start = time.monotonic()
        self._next_explain = self._start + FIRST_PROGRESS_INTERVAL
        self.kept: dict[int, dict[str, Any]] = {}
        """Futures created by ``--keep``, by run index and variable name."""

    @property
    def keys(self) -> list[str]:
        """Task key of each run."""
        return list(self._graph.keys)

    @property
    def total(self) -> int:
        """Number of runs."""
        return len(self._items)

    def start(self) -> None:
        """Subscribe to the output and submit the runs."""
        self._messages = self._subscription.enter_context(
            self._mesh.outputs.subscribe(self._client, self._cell.submission_id)
        )
        try:
            with warnings.catch_warnings():
                # The size has already been checked against notebook.max-input-size.
                warnings.filterwarnings("ignore", message="Sending large graph")
                self._watch(self._graph.submit())
            self._stage = key_split(self._graph.keys[0])
        except BaseException:
            self._subscription.close()
            raise
        if self._options.progress_after >= 0:
            self._next_progress = self._start + self._options.progress_after

    def _watch(self, futures: Sequence[Future[Any]]) -> None:
        for future in futures:
            future.add_done_callback(self._completed.put)

    def cancel(self) -> None:
        """Make `wait` stop all runs. Thread-safe."""
        self._cancelled.set()

    def wait(self) -> list[RunOutcome | BaseException]:
        """Display output until all runs are done, and return their outcomes in order.

        On `KeyboardInterrupt` or `CellCancelledError`, the runs are stopped before the exception propagates.
        """
        with self._subscription:
            try:
                self._wait()
            except (KeyboardInterrupt, CellCancelledError):
                try:
                    self._stop()
                except KeyboardInterrupt:
                    self._renderer.stopped("Interrupted again. All runs were cancelled and their results discarded.")
                raise
            finally:
                if len(self._done) < self.total:
                    self._client.cancel([*self._graph.outcomes, *self._graph.runs])
                self._graph.release()
        if self._shown_progress:
            nodes = Counter(outcome.node for outcome in self._done.values() if isinstance(outcome, RunOutcome))
            self._renderer.finished(format_summary(self.total, time.monotonic() - self._start, nodes))
        return [self._done[index] for index in range(self.total)]

    def progress(self) -> Progress:
        """Return the current progress. The dicts are copied, because `wait` may change them in another thread."""
        done = dict(self._done)
        running = {index: node for index, node in dict(self.output.nodes).items() if index not in done}
        failed = sum(not isinstance(result, RunOutcome) or result.failure is not None for result in done.values())
        seconds = time.monotonic() - self._start
        bars = {index: bar for index, bar in dict(self.output.bars).items() if index in running}
        return Progress(self.total, len(done), failed, running, seconds, self._note, bars, self._stage)

    def _wait(self) -> None:
        while len(self._done) < self.total:
            self._show_pending_output()
            if self._cancelled.is_set():
                raise CellCancelledError
            for index, result in self._fetch_outcomes(self._next_completed()):
                self._record_outcome(index, result)
            self._show_progress()

    def _next_completed(self) -> list[Future[Any]]:
        """Wait briefly and return the futures that have completed, so that one request can fetch them all."""
        try:
            completed = [self._completed.get(timeout=0.02 if self.total == 1 else 0.05)]
        except Empty:
            return []
        if self.total - len(self._done) > BATCH_THRESHOLD:
            time.sleep(BATCH_DELAY)
        with suppress(Empty):
            while len(completed) < MAX_BATCH_SIZE:
                completed.append(self._completed.get_nowait())
        return completed

    def _record_outcome(self, index: int, result: RunOutcome | BaseException) -> None:
        """Store a run's outcome and show its remaining output."""
        self._done[index] = result
        if isinstance(result, RunOutcome):
            self._show_late_output(index, result)
            self.output.accept_attempt(index, result.node)
            for message in result.deferred:
                self.output.show_deferred(index, message)
            if result.kept:
                run = self._graph.runs[index]
                self.kept[index] = {name: submit_kept_value(self._client, run, name) for name in result.kept}
        self.output.flush(index)

    def _fetch_outcomes(self, futures: Sequence[Future[Any]]) -> Iterator[tuple[int, RunOutcome | BaseException]]:
        """Yield (run index, outcome) for completed tasks."""
        succeeded = [future for future in futures if future.status == "finished"]
        results_by_key: dict[Key, Any] = {}
        if len(succeeded) > 1:
            # If the batch fails, the results are fetched individually to attribute the error.
            with log_and_suppress(Exception):
                results = self._client.gather(succeeded)
                results_by_key.update(zip((future.key for future in succeeded), results, strict=True))
        for future in futures:
            yield from self._split_result(
                future, results_by_key[future.key] if future.key in results_by_key else self._fetch_result(future)
            )

    def _split_result(
        self, future: Future[Any], result: TaskOutcome
    ) -> Iterator[tuple[int, RunOutcome | BaseException]]:
        """Yield (run index, outcome) for one task, and resubmit the part of a chunk that it did not run."""
        indices = self._graph.indices[future.key]
        if isinstance(result, list):
            yield from ((outcome.index, outcome) for outcome in result)
            remaining = indices[len(result) :]
            if remaining and result and not result[-1].interrupted:
                self._watch(self._graph.resubmit(remaining, size=len(result)))
            else:
                yield from (
                    (index, TaskInterruptedError("The cell was stopped before this run started."))
                    for index in remaining
                )
        elif len(indices) > 1 and isinstance(result, TaskDiedError | KilledWorker):
            # Resubmit the runs separately to find the one that killed the process.
            self._watch(self._graph.resubmit(indices, size=1))
        else:
            yield from ((index, result) for index in indices)

    def _fetch_result(self, future: Future[Any]) -> Any:
        try:
            return future.result()
        except CellFailedError as failed:
            return failed.outcome
        except Exception as error:
            return scheduler_lost_error(error, self._client) or error

    def _show_late_output(self, index: int, outcome: RunOutcome) -> None:
        """Show output that arrives after the result. The wait is bounded, because the node may have died."""
        deadline = time.monotonic() + LATE_OUTPUT_TIMEOUT
        while self.output.count_received(index, outcome.node) < outcome.messages:
            try:
                self.output.show(self._messages.get(timeout=max(0.0, deadline - time.monotonic())))
            except Empty:
                if not self._mesh.reconnecting:
                    return
                deadline = time.monotonic() + LATE_OUTPUT_TIMEOUT

    def _show_pending_output(self) -> None:
        with suppress(Empty):
            while True:
                self.output.show(self._messages.get_nowait())

    def _show_progress(self) -> None:
        now = time.monotonic()
        if now < self._next_progress:
            return
        self._next_progress = now + (PROGRESS_INTERVAL if self._shown_progress else FIRST_PROGRESS_INTERVAL)
        self._shown_progress = True
        if self._mesh.reconnecting:
            self._note = RECONNECTING
        elif self.output.nodes or self._done:
            self._note = ""
        elif now >= self._next_explain:
            self._note = self._explain_pending()
            self._next_explain = now + EXPLAIN_INTERVAL
        self._renderer.progress(self.progress())

    def _explain_pending(self) -> str:
        """Ask the driver or the scheduler why the first run has not started."""
        if reason := self._mesh.explain_wait():
            return reason
        try:
            response = self._mesh.call_plugin("mesh_why", key=self._graph.keys[0])
        except (OSError, ComputeMeshError, ValueError, KeyError):
            logger.debug("Could not fetch the placement explanation", exc_info=True)
            return ""
        return str(response.get("message", "")) if response else ""

    def _stop(self) -> None:
        """Cancel pending runs, interrupt active runs, and wait for them for the grace period."""
        unfinished = [index for index in range(self.total) if index not in self._done]
        started = [index for index in unfinished if index in self.output.nodes]
        waiting = [index for index in unfinished if index not in self.output.nodes]
        # A chunk with both started and pending runs is interrupted rather than cancelled.
        busy = {self._graph.keys[index] for index in started}
        idle = [self._graph.runs[index] for index in waiting if self._graph.keys[index] not in busy]
        if idle:
            self._client.cancel(idle)
        if busy:
            interrupt_runs(self._mesh, self._cell.submission_id, sorted(busy))
        deadline = time.monotonic() + config.get_seconds("notebook.interrupt-grace") + KILL_REPORT_TIMEOUT
        remaining = set(started)
        while remaining and time.monotonic() < deadline:
            self._show_pending_output()
            try:
                future = self._completed.get(timeout=0.05)
            except Empty:
                continue
            result = self._fetch_result(future)
            for index in self._graph.indices[future.key]:
                outcome = _select_outcome(result, index)
                # Short runs in a chunk can finish without sending a start message.
                if index in remaining or (index not in self._done and isinstance(outcome, RunOutcome)):
                    remaining.discard(index)
                    self._record_outcome(index, outcome)
        # A run that handled the interrupt has an outcome. A killed run has only an exception.
        stopped = [index for index in started if isinstance(self._done.get(index), RunOutcome)]
        killed = [index for index in started if index not in stopped]
        not_started = [index for index in waiting if index not in self._done]
        self._renderer.stopped(format_interrupted(stopped, killed, len(not_started), self.total))


def _select_outcome(result: TaskOutcome, index: int) -> RunOutcome | BaseException:
    if not isinstance(result, list):
        return result
    return next(
        (outcome for outcome in result if outcome.index == index), TaskInterruptedError("The run did not start.")
    )


def interrupt_runs(mesh: Mesh, submission_id: str, keys: list[str]) -> None:
    """Interrupt tasks, with a signal on the process executor or an asynchronous exception in threads."""
    signaled = mesh.call_plugin("mesh_signal_tasks", keys=keys, action="interrupt") or ()
    if set(keys) - set(signaled):
        mesh.client.run(interrupt, submission_id, on_error="ignore")
