"""Sends a cell to the mesh, shows what it says, and waits for it: the notebook's end of `cell_run`."""

from __future__ import annotations

import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from queue import Empty, SimpleQueue
from typing import Any

from dask.utils import key_split
from distributed import KilledWorker

from computemesh import config
from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError
from computemesh.kernel.client.connection import Mesh
from computemesh.kernel.client.futures import scheduler_lost_error
from computemesh.kernel.display.progress import Progress, format_interrupted, format_summary
from computemesh.kernel.display.stream import LiveOutput, Renderer
from computemesh.kernel.magics.graph import CellGraph, CellOptions, RunInput, submit_kept_value
from computemesh.kernel.remote.cell import CellFailedError, CellSpec, RunOutcome
from computemesh.kernel.remote.context import interrupt
from computemesh.kernel.serialization.pickler import Packed

PROGRESS_INTERVAL = 0.2
BATCH_THRESHOLD, BATCH_DELAY = 10, 0.02
"""With more open runs than that, ended ones are collected for so many seconds before they are fetched."""
MAX_BATCH_SIZE = 200
EXPLAIN_INTERVAL = 2.0
"""Between two questions to the scheduler why nothing has started."""


class CellCancelledError(Exception):
    """Somebody has cancelled the cell from elsewhere."""


class CellExecution:
    """All runs of one cell, from sending to the last outcome.

    `start` sends them; `outcomes` then shows and waits, in whichever thread the cell's output is to be printed from.
    """

    def __init__(
        self,
        mesh: Mesh,
        cell: CellSpec,
        shared: Packed,
        items: Sequence[RunInput],
        options: CellOptions,
        renderer: Renderer,
        format_filename: Callable[[str], str] = str,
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
        self._tasks = CellGraph(self._client, cell, shared, items, options)
        self._completed: SimpleQueue[Any] = SimpleQueue()
        self._done: dict[int, RunOutcome | BaseException] = {}
        self._subscription = ExitStack()
        self._messages: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self._cancelled = threading.Event()
        self._note = ""
        self._stage = ""
        self._next_progress = float("inf")
        self._shown_progress = False
        self._start = time.monotonic()
        self._next_explain = self._start + PROGRESS_INTERVAL
        self.kept: dict[int, dict[str, Any]] = {}
        """For ``--keep``: each run's futures by name."""

    @property
    def keys(self) -> list[str]:
        """The Dask keys of the runs."""
        return list(self._tasks.keys)

    @property
    def total(self) -> int:
        """How many runs there are."""
        return len(self._items)

    def start(self) -> None:
        """Send the runs."""
        self._messages = self._subscription.enter_context(self._mesh.outputs.subscribe(self._client, self._cell.run))
        try:
            with warnings.catch_warnings():
                # The size was weighed against notebook.max-input-size; Dask's advice is for other graphs.
                warnings.filterwarnings("ignore", message="Sending large graph")
                self._watch(self._tasks.submit())
            self._stage = key_split(self._tasks.keys[0])
        except BaseException:
            self._subscription.close()
            raise
        if self._options.progress_after >= 0:
            self._next_progress = self._start + self._options.progress_after

    def _watch(self, futures: Sequence[Any]) -> None:
        for future in futures:
            future.add_done_callback(self._completed.put)

    def cancel(self) -> None:
        """Let the thread in `outcomes` stop all runs; may be called from any other."""
        self._cancelled.set()

    def wait(self) -> list[RunOutcome | BaseException]:
        """Wait for all runs, show what they say, and return what each came to, in order of the items.

        Raises:
            KeyboardInterrupt: the user interrupted; the runs have been stopped.
            Cancelled: `cancel` was called; the runs have been stopped.
        """
        with self._subscription:
            try:
                self._wait()
            except (KeyboardInterrupt, CellCancelledError):
                try:
                    self._stop()
                except KeyboardInterrupt:
                    self._renderer.stopped(
                        "Interrupted twice: all runs are cancelled, and what they had bound is lost."
                    )
                raise
            finally:
                if len(self._done) < self.total:
                    self._client.cancel([*self._tasks.outcomes, *self._tasks.runs])
                self._tasks.release()
        if self._shown_progress:
            nodes = Counter(outcome.node for outcome in self._done.values() if isinstance(outcome, RunOutcome))
            self._renderer.finished(format_summary(self.total, time.monotonic() - self._start, nodes))
        return [self._done[index] for index in range(self.total)]

    def progress(self) -> Progress:
        """Return how far the runs are."""
        done = dict(self._done)
        running = {index: node for index, node in dict(self.output.nodes).items() if index not in done}
        failed = sum(not isinstance(result, RunOutcome) or result.failure is not None for result in done.values())
        seconds = time.monotonic() - self._start
        bars = {index: bar for index, bar in dict(self.output.bars).items() if index in running}
        return Progress(self.total, len(done), failed, running, seconds, self._note, bars, self._stage)

    # ------------------------------------------------------------ waiting

    def _wait(self) -> None:
        while len(self._done) < self.total:
            self._show_pending_output()
            if self._cancelled.is_set():
                raise CellCancelledError
            for index, result in self._fetch_outcomes(self._next_completed()):
                self._record_outcome(index, result)
            self._show_progress()

    def _next_completed(self) -> list[Any]:
        """Return the futures that have ended since, after a moment: together they cost little more than one."""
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
        """Note one ended run's outcome and print the last that it has to say."""
        self._done[index] = result
        if isinstance(result, RunOutcome):
            self._drain(index, result)
            self.output.accept_attempt(index, result.node)
            for message in result.deferred:
                self.output.show_deferred(index, message)
            if result.kept:
                run = self._tasks.runs[index]
                self.kept[index] = {name: submit_kept_value(self._client, run, name) for name in result.kept}
        self.output.flush(index)

    def _fetch_outcomes(self, futures: Sequence[Any]) -> Iterator[tuple[int, RunOutcome | BaseException]]:
        """Fetch the outcomes of ended tasks; those that ended well in one go."""
        succeeded = [future for future in futures if future.status == "finished"]
        results_by_key: dict[Any, Any] = {}
        if len(succeeded) > 1:
            # What is lost meanwhile is asked for again, one by one, and says why.
            with suppress(Exception):
                results = self._client.gather(succeeded)
                results_by_key.update(zip((future.key for future in succeeded), results, strict=True))
        for future in futures:
            yield from self._split_result(
                future, results_by_key[future.key] if future.key in results_by_key else self._fetch_result(future)
            )

    def _split_result(self, future: Any, result: Any) -> Iterator[tuple[int, RunOutcome | BaseException]]:
        """Yield the runs of one task with what they came to, and send anew what it has not run."""
        indices = self._tasks.indices[future.key]
        if isinstance(result, list):
            yield from ((outcome.index, outcome) for outcome in result)
            remaining = indices[len(result) :]
            if remaining and result and not result[-1].interrupted:
                self._watch(self._tasks.resubmit(remaining, len(result)))
            else:
                yield from (
                    (index, TaskInterruptedError("It had not begun when the cell was stopped")) for index in remaining
                )
        elif len(indices) > 1 and isinstance(result, TaskDiedError | KilledWorker):
            # One of them did it: alone, each answers for itself.
            self._watch(self._tasks.resubmit(indices, 1))
        else:
            yield from ((index, result) for index in indices)

    def _fetch_result(self, future: Any) -> Any:
        try:
            return future.result()
        except CellFailedError as failed:
            return failed.outcome
        except Exception as error:  # whatever ended it is this run's error
            return scheduler_lost_error(error, self._mesh.disconnected_at) or error

    def _drain(self, index: int, outcome: RunOutcome) -> None:
        """Wait for the messages that the result has overtaken; a bound, since a node may die between them."""
        deadline = time.monotonic() + 2.0
        while self.output.count_received(index, outcome.node) < outcome.messages:
            try:
                self.output.show(self._messages.get(timeout=max(0.0, deadline - time.monotonic())))
            except Empty:
                return

    def _show_pending_output(self) -> None:
        while True:
            try:
                self.output.show(self._messages.get_nowait())
            except Empty:
                return

    def _show_progress(self) -> None:
        now = time.monotonic()
        if now < self._next_progress:
            return
        self._next_progress = now + (0.5 if self._shown_progress else PROGRESS_INTERVAL)
        self._shown_progress = True
        if self.output.nodes or self._done:
            self._note = ""
        elif now >= self._next_explain:
            self._note = self._explain_pending()
            self._next_explain = now + EXPLAIN_INTERVAL
        self._renderer.progress(self.progress())

    def _explain_pending(self) -> str:
        """Return why nothing has started, so that a request that cannot be met is not waited for in silence."""
        try:
            response = self._mesh.call_plugin("mesh_why", key=self._tasks.keys[0])
        except (OSError, ComputeMeshError, ValueError, KeyError):
            return ""
        return str(response.get("message", "")) if response else ""

    # ------------------------------------------------------------ stopping

    def _stop(self) -> None:
        """Cancel what waits, interrupt what runs, and end what does not stop within the grace period."""
        unfinished = [index for index in range(self.total) if index not in self._done]
        started = [index for index in unfinished if index in self.output.nodes]
        waiting = [index for index in unfinished if index not in self.output.nodes]
        # A task may hold runs that have begun and others that have not: it is interrupted, not cancelled.
        busy = {self._tasks.keys[index] for index in started}
        idle = [self._tasks.runs[index] for index in waiting if self._tasks.keys[index] not in busy]
        if idle:
            self._client.cancel(idle)
        if busy:
            interrupt_runs(self._mesh, self._cell.run, sorted(busy))
        deadline = time.monotonic() + config.get_seconds("notebook.interrupt-grace") + 1.0
        remaining = set(started)
        while remaining and time.monotonic() < deadline:
            self._show_pending_output()
            try:
                future = self._completed.get(timeout=0.05)
            except Empty:
                continue
            result = self._fetch_result(future)
            for index in self._tasks.indices[future.key]:
                outcome = _select_outcome(result, index)
                # Of several runs in one task not each has said that it began.
                if index in remaining or (index not in self._done and isinstance(outcome, RunOutcome)):
                    remaining.discard(index)
                    self._record_outcome(index, outcome)
        # A run that stopped by itself has an outcome; one that its node had to end has only an error.
        stopped = [index for index in started if isinstance(self._done.get(index), RunOutcome)]
        killed = [index for index in started if index not in stopped]
        not_started = [index for index in waiting if index not in self._done]
        self._renderer.stopped(format_interrupted(stopped, killed, len(not_started), self.total))


def _select_outcome(result: Any, index: int) -> RunOutcome | BaseException:
    """Return what one run came to, of what its task did."""
    if not isinstance(result, list):
        outcome: RunOutcome | BaseException = result
        return outcome
    return next((outcome for outcome in result if outcome.index == index), TaskInterruptedError("It had not begun"))


def interrupt_runs(mesh: Mesh, run: str, keys: list[str]) -> None:
    """Interrupt tasks: the plugin signals their capsules; those in threads get an exception."""
    signaled = mesh.call_plugin("mesh_capsule_signal", keys=keys, how="interrupt") or ()
    if set(keys) - set(signaled):
        mesh.client.run(interrupt, run, on_error="ignore")
