"""The handle of a cell's runs: what ``--no-wait`` returns, and what ``_mesh`` is after every cell."""

from __future__ import annotations

import sys
import threading
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from html import escape
from typing import Any

from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.client.jobs import Job, next_job_number
from computemesh.kernel.display.progress import Progress, format_progress_html, format_progress_text
from computemesh.kernel.display.stream import RunOutput
from computemesh.kernel.magics.execution import CellCancelledError, CellExecution
from computemesh.kernel.remote.cell import RunOutcome

ApplyOutcomes = Callable[[Sequence[RunOutcome | BaseException]], Any]

_jobs: weakref.WeakValueDictionary[int, MeshJob] = weakref.WeakValueDictionary()
_running: dict[int, MeshJob] = {}
"""Nobody else need hold a job that runs."""


class MeshJob:
    """The runs of one cell.

    Attributes:
        number: counts this notebook's jobs, those of `mesh.jobs` too; `%mesh cancel NUMBER` takes it.
        title: the cell's line, or its first line of code.
        names: the names that the cell bound, once `result` has been called.
    """

    def __init__(self, execution: CellExecution, apply: ApplyOutcomes, title: str) -> None:
        self.number = next_job_number()
        self.title = title
        self.names: dict[str, Any] = {}
        self._execution = execution
        self._apply = apply
        self._outcomes: Sequence[RunOutcome | BaseException] = ()
        self._wait_error: BaseException | None = None
        self._done = threading.Event()
        self._lock = threading.RLock()
        self._applied = False
        self._value: Any = None
        self._error: BaseException | None = None
        self._display_ids: list[str] = []
        self._publish: Callable[[Mapping[str, Any], str], None] | None = None
        _jobs[self.number] = self

    # ------------------------------------------------------------ running

    def _run_blocking(self) -> Any:
        """Start, wait, and return the value: the waiting form of a cell."""
        self._execution.start()
        _running[self.number] = self
        try:
            self._outcomes = self._execution.wait()
        except CellCancelledError as error:
            self._wait_error = error
        except BaseException as error:
            self._wait_error = error
            raise
        finally:
            _running.pop(self.number, None)
            self._done.set()
        return self.result()

    def _run_in_background(self, publish: Callable[[Mapping[str, Any], str], None] | None) -> None:
        """Start, and wait in a thread; `publish` renews a display of the handle by its id."""
        self._publish = publish
        self._execution.start()
        _running[self.number] = self
        threading.Thread(target=self._watch, name=f"computemesh-job-{self.number}", daemon=True).start()

    def _watch(self) -> None:
        try:
            self._outcomes = self._execution.wait()
        except BaseException as error:  # it is raised where the result is asked for
            self._wait_error = error
        finally:
            _running.pop(self.number, None)
            self._done.set()
            self._refresh()

    def _refresh(self, _progress: Progress | None = None) -> None:
        """Renew the displays of this handle."""
        if self._publish is not None:
            for display_id in list(self._display_ids):
                self._publish(self._to_mime_bundle(), display_id)

    # ------------------------------------------------------------ what the user asks

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the runs, bind their names in the notebook, and return the value as a waiting cell would.

        Raises:
            TimeoutError: they did not end within `timeout` seconds; they go on.
            Interrupted: the job was cancelled.
            Exception: what the cell raised; `MultipleTasksFailedError` when several runs did.
        """
        if not self._done.wait(timeout):
            raise TimeoutError(f"Job {self.number} has not ended within {timeout:g} s; it goes on: {self._describe()}")
        with self._lock:
            if not self._applied:
                try:
                    if self._wait_error is not None:
                        raise self._translate_wait_error()  # noqa: TRY301 - kept for the next who asks
                    self._value = self._apply(self._outcomes)
                except Exception as error:
                    self._error = error
                # Not when an interrupt has come between: then the next who asks settles it.
                self._applied = True
                self._outcomes = ()
                if self._publish is not None:
                    _refresh_from_current_cell(self)
            if self._error is not None:
                raise self._error
            return self._value

    def cancel(self) -> None:
        """Stop the runs: what waits does not start, what runs is interrupted, and ended if it does not stop."""
        if not self.done():
            self._execution.cancel()

    def done(self) -> bool:
        """Return whether all runs have ended."""
        return self._done.is_set()

    @property
    def status(self) -> str:
        """``waiting``, ``running``, ``finished``, ``failed`` or ``cancelled``."""
        if not self.done():
            return "running" if self._execution.output.nodes else "waiting"
        if self._wait_error is not None:
            return "cancelled" if isinstance(self._wait_error, KeyboardInterrupt | CellCancelledError) else "failed"
        return "failed" if self._execution.progress().failed or self._error is not None else "finished"

    @property
    def nodes(self) -> dict[int, str]:
        """The node of each run that has started, by the run's number."""
        return dict(self._execution.output.nodes)

    @property
    def keys(self) -> list[str]:
        """The Dask keys of the runs, as `mesh.why` takes them."""
        return self._execution.keys

    @property
    def key(self) -> str:
        """The Dask key of the first run."""
        return self._execution.keys[0]

    def output(self, run: int | None = None) -> RunOutput:
        """Return all that a run has printed, or that all have: also what was not shown."""
        return self._execution.output.log.get_text(run, self.nodes)

    def _translate_wait_error(self) -> BaseException:
        if isinstance(self._wait_error, KeyboardInterrupt | CellCancelledError):
            from computemesh.kernel.remote.tracebacks import RenderedTraceback

            error = TaskInterruptedError(f"Job {self.number} was cancelled, and what it had bound is lost")
            error._render_traceback_ = RenderedTraceback([f"Interrupted: {error}"])  # type: ignore[attr-defined]
            return error
        assert self._wait_error is not None  # noqa: S101 - for the type checker
        return self._wait_error

    # ------------------------------------------------------------ how it shows

    def _describe(self) -> str:
        progress = self._execution.progress()
        if not self.done():
            return format_progress_text(progress)
        runs = f"{self._execution.total} runs" if self._execution.total > 1 else "1 run"
        nodes = ", ".join(sorted(set(self.nodes.values())))
        failed = f", {progress.failed} failed" if progress.failed else ""
        hint = "" if self._applied or self._publish is None else "; .result() binds its names and returns its value"
        return f"{runs}{f' on {nodes}' if nodes else ''}{failed}{hint}"

    def __repr__(self) -> str:
        return f"<MeshJob {self.number}: {self.status}, {self._describe()}>"

    def _to_mime_bundle(self) -> dict[str, Any]:
        body = (
            f"<small>{escape(self._describe())}</small>"
            if self.done()
            else format_progress_html(self._execution.progress())
        )
        title = escape(f"Job {self.number}: {self.status}")
        return {
            "text/plain": repr(self),
            "text/html": f"<div role='status'><b>{title}</b> · <code>{escape(self.title)}</code><br>{body}</div>",
        }

    def _repr_mimebundle_(self, **_: Any) -> dict[str, Any]:
        return self._to_mime_bundle()

    def _ipython_display_(self) -> None:
        """Show itself under an id, so that it can be renewed while it runs."""
        if not _in_kernel():
            print(repr(self))
            return
        from IPython.display import publish_display_data

        display_id = uuid.uuid4().hex
        publish_display_data(self._to_mime_bundle(), {}, transient={"display_id": display_id})
        self._display_ids.append(display_id)
        if self.done():
            self._refresh()


def _refresh_from_current_cell(job: MeshJob) -> None:
    """Renew the displays from the cell that asked for the result: runners such as nbclient listen to that one only."""
    if not _in_kernel():
        return
    from IPython.display import publish_display_data

    for display_id in job._display_ids:
        publish_display_data(job._to_mime_bundle(), {}, transient={"display_id": display_id}, update=True)


def _in_kernel() -> bool:
    module = sys.modules.get("IPython")
    shell = module.get_ipython() if module is not None else None
    return shell is not None and hasattr(shell, "kernel")


def list_cell_jobs() -> list[MeshJob]:
    """Return this notebook's jobs that run or that somebody still holds, oldest first."""
    return [job for _, job in sorted({**dict(_jobs), **_running}.items())]


def is_job(value: Any) -> bool:
    """Return whether `value` stands for work as a whole: a cell's handle, or what `mesh.job` returns."""
    return isinstance(value, MeshJob | Job)
