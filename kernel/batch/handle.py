"""The handle of a batch job."""

from __future__ import annotations

import hashlib
import json
import math
import os
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

from computemesh.exceptions import ConfigurationError, DriverError, DriverUnreachableError, JobFailedError
from computemesh.kernel.batch.results import LogFormatter, add_job_error, escape_text, format_counts, to_table
from computemesh.kernel.batch.submission import show_transfer
from computemesh.models.batch import CancelSummary, JobFile, JobInfo, TaskInfo, TaskState, validate_files
from computemesh.net.job_client import RETRY_DELAY, JobClient
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    import pandas as pd

POLL_INTERVAL = 0.5
"""Seconds between progress updates. The end of a job is reported at once."""


class BatchJob:
    """A job in the driver's queue, as returned by `computemesh.job` and `computemesh.jobs`.

    Attributes
    ----------
    id : str
        The job's ID, such as ``job-3f9a1c07be``.
    name : str
        The name that it was submitted with, if any.
    info : JobInfo
        The state at the time of the last request.

    Examples
    --------
    >>> mesh.job("grid").to_dataframe().sort_values("loss").head()  # doctest: +SKIP
    """

    def __init__(self, client: JobClient, info: JobInfo) -> None:
        self._client, self.info = client, info
        self.id, self.name, self.created_at = info.id, info.name, info.created_at
        self.kind, self.title = info.kind, info.description

    @property
    def status(self) -> str:
        """One of ``pending``, ``running``, ``succeeded``, ``failed`` and ``cancelled``."""
        return self._refresh().state.value

    @property
    def counts(self) -> Mapping[str, int]:
        """The number of tasks with each `status`."""
        return asdict(self._refresh().counts)

    @property
    def expires_at(self) -> float | None:
        """When the driver deletes the job, in seconds since the epoch. None until the job has finished."""
        return self._refresh().expires_at

    def wait(
        self, timeout: float | None = None, progress: Callable[[JobInfo, str], None] = lambda info, reason: None
    ) -> JobInfo:
        """Wait until all tasks have finished. This continues while the driver is unreachable.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.
        progress : callable, optional
            Receives the job's state and the reason for a delay, if any, about twice per second.

        Returns
        -------
        JobInfo

        Raises
        ------
        TimeoutError
            If `timeout` expires. The tasks keep running.

        Examples
        --------
        >>> mesh.job("grid").wait().counts.failed  # doctest: +SKIP
        0
        """
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            remaining = max(0.0, deadline - time.monotonic())
            try:
                reason = self._refresh(min(POLL_INTERVAL, remaining)).waiting_reason
            except DriverUnreachableError as error:
                reason = f"Waiting for the driver. {error}"
                progress(self.info, reason)
                time.sleep(min(RETRY_DELAY, remaining))
            else:
                progress(self.info, reason)
                if self.info.state.finished:
                    return self.info
            if time.monotonic() >= deadline:
                state = f"{format_counts(self.info.counts)}. {escape_text(reason)}"
                raise TimeoutError(f"{self.id} did not finish within {timeout:g} s: {state}".rstrip())

    def tasks(self) -> list[TaskInfo]:
        """Return the current state of all tasks, in the order of their payloads.

        Returns
        -------
        list of TaskInfo

        Examples
        --------
        >>> [task.error for task in mesh.job("grid").tasks() if task.state == "failed"]  # doctest: +SKIP
        []
        """
        while True:
            tasks = list(self._client.iterate_tasks(self.id))
            info = self._refresh()
            # The job can finish between the requests.
            if not info.state.finished or all(task.state.finished for task in tasks):
                return [add_job_error(task, info) for task in tasks]

    def result(self, timeout: float | None = None) -> list[Any]:
        """Wait for all tasks, and return their results in the order of the payloads.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.

        Returns
        -------
        list

        Raises
        ------
        JobFailedError
            If a task failed or was cancelled.
        TimeoutError
            If `timeout` expires. The tasks keep running.

        Examples
        --------
        >>> mesh.job("squares").result(timeout=60)  # doctest: +SKIP
        [1, 4, 9]
        """
        start = time.monotonic()
        self.wait(timeout)
        tasks = self.tasks()
        while not self.info.state.finished:  # Another client has retried the job.
            self.wait(None if timeout is None else max(0.0, start + timeout - time.monotonic()))
            tasks = self.tasks()
        if others := [task for task in tasks if task.state is not TaskState.SUCCEEDED]:
            task = next((task for task in others if task.state is TaskState.FAILED), others[0])
            raise JobFailedError(
                f"{self.id} has not succeeded ({format_counts(self.info.counts)}). Call retry() to run these tasks "
                f"again, or to_dataframe() for the other results. Task {task.index} {task.state}"
                + (f": {escape_text(task.error)}" if task.error else ".")
            )
        return [json.loads(task.result_json) for task in tasks]

    def to_dataframe(self) -> pd.DataFrame:
        """Return one row per task, without waiting. The columns are those of ``mesh jobs results --csv``.

        Returns
        -------
        pandas.DataFrame
            Indexed by task. Check the column ``state``, because failed and unfinished tasks are included.

        Examples
        --------
        >>> mesh.job("grid").to_dataframe().query("state == 'succeeded'")  # doctest: +SKIP
        """
        try:
            import pandas as pd
        except ImportError:
            raise ConfigurationError("to_dataframe() needs pandas. Run `pip install pandas`.") from None
        columns, rows = to_table(self.tasks())
        frame = pd.DataFrame(rows, columns=columns)
        for position, name in enumerate(columns):
            values = [row[position] for row in rows]
            # With a missing value, pandas converts integers to floats, which rounds the large ones.
            if frame[name].dtype.kind == "f" and any(isinstance(item, int) and abs(item) > 2**53 for item in values):
                frame[name] = pd.Series(values, dtype=object)
        return frame.set_index("task")

    def logs(self, task: int | None = None) -> str:
        """Return the stdout and stderr of the tasks so far, with control characters escaped.

        Parameters
        ----------
        task : int, optional
            The index of one task. By default, each line starts with the index of its task.

        Returns
        -------
        str

        Examples
        --------
        >>> print(mesh.job("grid").logs(task=3))  # doctest: +SKIP
        """
        formatter = self.create_log_formatter(task)
        return "".join(map(formatter.format, self._client.iterate_logs(self.id, task)))

    def create_log_formatter(self, task: int | None) -> LogFormatter:
        """Return the formatter for the log of one task or of all. Raise `ConfigurationError` for an unknown task.

        :meta private:
        """
        total = self.info.counts.total
        if task is not None and not 0 <= task < total:
            raise ConfigurationError(f"{self.id} has no task {task}. Use an index from 0 to {total - 1}.")
        return LogFormatter(prefix=task is None and total > 1)

    def download_files(self, directory: str | os.PathLike[str], overwrite: bool = False) -> list[Path]:
        """Download the output files that exist so far, including those of failed tasks.

        Parameters
        ----------
        directory : str or path
            Gets one subdirectory per task, named after its index.
        overwrite : bool, default False
            Whether to replace existing files that have other contents.

        Returns
        -------
        list of Path
            All output files, including those that an earlier call has downloaded.

        Raises
        ------
        ConfigurationError
            If a file would be overwritten. Nothing is downloaded in that case.

        Examples
        --------
        >>> mesh.job("grid").download_files("outputs")  # doctest: +SKIP
        [PosixPath('/home/ada/outputs/0/model.pkl')]
        """
        root, paths, missing = Path(directory).expanduser().resolve(), [], {}
        for task in self._client.iterate_tasks(self.id):
            validate_files(task.outputs, f"Task {task.index}")  # Nodes choose the paths.
            for file in task.outputs:
                paths.append(path := root / str(task.index) / file.path)
                if path.resolve() != path:
                    raise ConfigurationError(f"The path {path} contains a link. Download to another directory.")
                if not _is_current(path, file, overwrite):
                    missing[path] = file
        with show_transfer("Downloading", sum(file.size for file in missing.values())) as progress:
            for path, file in missing.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                partial = path.with_name(f".{secrets.token_hex(8)}.part")
                try:
                    self._client.download_output(self.id, file, partial, progress)
                    _is_current(path, file, overwrite)  # Two names can be one file if the file system ignores case.
                    partial.replace(path)
                finally:
                    partial.unlink(missing_ok=True)
        return paths

    def cancel(self) -> CancelSummary:
        """Cancel the pending tasks and kill the running ones. Finished tasks keep their results.

        Returns
        -------
        CancelSummary
            The number of tasks that were pending, running and already finished.

        Examples
        --------
        >>> mesh.job("grid").cancel()  # doctest: +SKIP
        CancelSummary(pending=10, running=2, finished=4)
        """
        return self._client.cancel(self.id)

    def retry(self) -> int:
        """Requeue the failed and the cancelled tasks.

        Returns
        -------
        int
            The number of these tasks.

        Examples
        --------
        >>> mesh.job("grid").retry()  # doctest: +SKIP
        12
        """
        return self._client.retry(self.id)

    def forget(self) -> None:
        """Delete the job with its results, logs and files.

        Raises
        ------
        RequestRejectedError
            If the job has not finished.

        Examples
        --------
        >>> mesh.job("grid").forget()  # doctest: +SKIP
        """
        self._client.remove(self.id)

    def _refresh(self, wait: float = 0.0) -> JobInfo:
        self.info = self._client.get(self.id, wait)
        return self.info

    def _describe(self) -> str:
        with log_and_suppress(DriverError):  # The last known state is more useful than a traceback.
            self._refresh()
        info = self.info
        label = f"{self.id} ({self.name})" if self.name else self.id
        parts = (
            f"Job {label}: {self.kind} {self.title}",
            format_counts(info.counts),
            info.error or info.waiting_reason,
        )
        return escape_text(", ".join(filter(None, parts)))

    def __repr__(self) -> str:
        return f"<{self._describe()}>"

    def _repr_html_(self) -> str:
        text, counts = escape(self._describe()), self.info.counts
        bar = f"<progress max='{counts.total}' value='{counts.finished}' style='width:16em'></progress>"
        return f"<div role='status'>{bar} <small>{text}</small></div>"


def _is_current(path: Path, file: JobFile, overwrite: bool) -> bool:
    if not path.exists():
        return False
    with path.open("rb") as existing:
        if hashlib.file_digest(existing, "sha256").hexdigest() == file.sha256:
            return True
    if not overwrite:
        raise ConfigurationError(
            f"{path} exists and has other contents. Use another directory, or pass --overwrite (overwrite=True)."
        )
    return False
