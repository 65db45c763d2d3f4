"""Job handles for ``%%mesh`` cells.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``.
"""

from __future__ import annotations

import threading
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from html import escape
from typing import Any, TypeGuard

from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.client.jobs import Job, next_job_number
from computemesh.kernel.display.progress import Progress, format_progress_html, format_progress_text
from computemesh.kernel.display.renderers import in_kernel
from computemesh.kernel.display.stream import RunOutput
from computemesh.kernel.magics.execution import CellCancelledError, CellExecution
from computemesh.kernel.remote.cell import RunOutcome
from computemesh.kernel.remote.tracebacks import RenderedTraceback

# Assigns the returned variables in the notebook. Returns the cell's value or raises its exception.
ApplyOutcomes = Callable[[Sequence[RunOutcome | BaseException]], Any]

_jobs: weakref.WeakValueDictionary[int, MeshJob] = weakref.WeakValueDictionary()
_running: dict[int, MeshJob] = {}
"""Strong references that keep running jobs alive."""


class MeshJob:
    """Handle of a ``%%mesh`` cell.

    ``%%mesh --no-wait`` returns a handle immediately. The notebook variable ``_mesh`` holds the latest cell's handle.

    Attributes
    ----------
    number : int
        Job number within this session, as accepted by ``%mesh cancel``.
    title : str
        Arguments of the magic, or the first line of code if there are none.
    names : dict
        Variables that the cell assigned. Empty until the result has been retrieved.

    Examples
    --------
    >>> job = mesh.run("n * n", "for n in range(3) --no-wait")  # doctest: +SKIP
    >>> job.result()  # doctest: +SKIP
    [0, 1, 4]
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

    def _run_blocking(self) -> Any:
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
        """Start the job and wait in a thread. ``publish(bundle, display_id)`` updates a display of this handle."""
        self._publish = publish
        self._execution.start()
        _running[self.number] = self
        threading.Thread(target=self._watch, name=f"computemesh-job-{self.number}", daemon=True).start()

    def _watch(self) -> None:
        try:
            self._outcomes = self._execution.wait()
        except BaseException as error:  # re-raised by result()
            self._wait_error = error
        finally:
            _running.pop(self.number, None)
            self._done.set()
            self._refresh_display()

    def _refresh_display(self, _progress: Progress | None = None) -> None:
        if self._publish is not None:
            for display_id in list(self._display_ids):
                self._publish(self._to_mime_bundle(), display_id)

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the job, assign its variables in the notebook, and return its value.

        Parameters
        ----------
        timeout : float, optional
            Maximum seconds to wait. By default, wait indefinitely.

        Returns
        -------
        object
            Value of the cell's last expression. With a loop or ``--each``, a list with one value per run.

        Raises
        ------
        TimeoutError
            If the timeout expires. The job keeps running.
        TaskInterruptedError
            If the job was cancelled.
        MultipleTasksFailedError
            If several runs failed. A single failed run raises its original exception.

        Examples
        --------
        >>> job.result(timeout=60)  # doctest: +SKIP
        [0, 1, 4]
        """
        if not self._done.wait(timeout):
            raise TimeoutError(f"Job {self.number} is still in progress after {timeout:g} s: {self._describe()}")
        with self._lock:
            if not self._applied:
                try:
                    if self._wait_error is not None:
                        raise self._translate_wait_error()  # noqa: TRY301 - cached for later calls
                    self._value = self._apply(self._outcomes)
                except Exception as error:
                    self._error = error
                # A KeyboardInterrupt skips this, so the next call applies the outcomes again.
                self._applied = True
                self._outcomes = ()
                if self._publish is not None:
                    _refresh_from_current_cell(self)
            if self._error is not None:
                raise self._error
            return self._value

    def cancel(self) -> None:
        """Cancel the job without waiting for it to stop.

        Pending runs never start. Active runs are interrupted, and their processes are killed after a grace period.

        Examples
        --------
        >>> job.cancel()  # doctest: +SKIP
        """
        if not self.done():
            self._execution.cancel()

    def done(self) -> bool:
        """Check whether the job has finished, failed or been cancelled.

        Returns
        -------
        bool

        Examples
        --------
        >>> job.done()  # doctest: +SKIP
        True
        """
        return self._done.is_set()

    @property
    def status(self) -> str:
        """Job state: ``"waiting"``, ``"running"``, ``"finished"``, ``"failed"`` or ``"cancelled"``."""
        if not self.done():
            return "running" if self._execution.output.nodes else "waiting"
        if self._wait_error is not None:
            return "cancelled" if isinstance(self._wait_error, KeyboardInterrupt | CellCancelledError) else "failed"
        return "failed" if self._execution.progress().failed or self._error is not None else "finished"

    @property
    def nodes(self) -> dict[int, str]:
        """Node name of each started run, by run index."""
        return dict(self._execution.output.nodes)

    @property
    def keys(self) -> list[str]:
        """Task key of each run, for use with `mesh.why`."""
        return self._execution.keys

    @property
    def key(self) -> str:
        """Task key of the first run."""
        return self._execution.keys[0]

    def output(self, run: int | None = None) -> RunOutput:
        """Return the printed output, including lines that were truncated in the notebook.

        Parameters
        ----------
        run : int, optional
            Zero-based run index. By default, return the output of all runs.

        Returns
        -------
        str
            Combined stdout and stderr. About 20 million characters are retained per job.

        Raises
        ------
        IndexError
            If the run has not started.

        Examples
        --------
        >>> lines = job.output(0).splitlines()  # doctest: +SKIP
        """
        return self._execution.output.log.get_text(run, self.nodes)

    def _translate_wait_error(self) -> BaseException:
        if isinstance(self._wait_error, KeyboardInterrupt | CellCancelledError):
            error = TaskInterruptedError(f"Job {self.number} was cancelled. Its results were discarded.")
            error._render_traceback_ = RenderedTraceback([f"Interrupted: {error}"])  # type: ignore[attr-defined]
            return error
        assert self._wait_error is not None  # noqa: S101 - narrows the type
        return self._wait_error

    def _describe(self) -> str:
        progress = self._execution.progress()
        if not self.done():
            return format_progress_text(progress)
        runs = f"{self._execution.total} runs" if self._execution.total > 1 else "1 run"
        nodes = ", ".join(sorted(set(self.nodes.values())))
        failed = f", {progress.failed} failed" if progress.failed else ""
        hint = "" if self._applied or self._publish is None else "; call .result() to get its variables and value"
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

    def _repr_mimebundle_(self, **_: object) -> dict[str, Any]:
        return self._to_mime_bundle()

    def _ipython_display_(self) -> None:
        if not in_kernel():
            print(repr(self))
            return
        from IPython.display import publish_display_data

        display_id = uuid.uuid4().hex
        publish_display_data(self._to_mime_bundle(), {}, transient={"display_id": display_id})
        self._display_ids.append(display_id)
        if self.done():
            self._refresh_display()


def _refresh_from_current_cell(job: MeshJob) -> None:
    """Update the job's displays from the current cell, because nbclient ignores messages for earlier cells."""
    if not in_kernel():
        return
    from IPython.display import publish_display_data

    for display_id in job._display_ids:
        publish_display_data(job._to_mime_bundle(), {}, transient={"display_id": display_id}, update=True)


def list_cell_jobs() -> list[MeshJob]:
    """Return the cell jobs that are running or still referenced, oldest first."""
    return [job for _, job in sorted({**dict(_jobs), **_running}.items())]


def is_job(value: object) -> TypeGuard[MeshJob | Job]:
    """Return whether `value` is a `MeshJob` or a `Job`."""
    return isinstance(value, MeshJob | Job)
