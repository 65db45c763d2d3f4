"""The submission and the handle of SQL jobs."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from computemesh.exceptions import ConfigurationError, InvalidJobError, JobFailedError
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.inputs import InputFiles, merge_files
from computemesh.kernel.batch.results import escape_text, format_counts
from computemesh.kernel.batch.sql import SqlResult, open_result, plan_job
from computemesh.kernel.batch.submission import show_transfer, submit_job
from computemesh.models.batch import SQL_OUTPUT, ExecutorKind, JobInfo, JobRequest, TaskSpec, TaskState
from computemesh.net.job_client import JobClient
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    import pandas as pd


class SqlJob(BatchJob):
    """An SQL job. It has the methods of `BatchJob`, but its result is one table.

    Examples
    --------
    >>> mesh.job("totals").to_parquet("totals.parquet")  # doctest: +SKIP
    """

    def result(self, timeout: float | None = None) -> pd.DataFrame:
        """Wait for all tasks, and return their combined rows.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.

        Returns
        -------
        pandas.DataFrame

        Raises
        ------
        JobFailedError
            If a task failed or was cancelled.
        TimeoutError
            If `timeout` expires. The tasks keep running.

        Examples
        --------
        >>> mesh.job("totals").result()  # doctest: +SKIP
        """
        self.wait(timeout)
        return self.to_dataframe()

    def to_dataframe(self) -> pd.DataFrame:
        """Return the combined rows, without waiting.

        Returns
        -------
        pandas.DataFrame

        Raises
        ------
        JobFailedError
            Unless all tasks have succeeded.

        Examples
        --------
        >>> mesh.job("totals").to_dataframe()  # doctest: +SKIP
        """
        with self.open_table() as table:
            return table.to_dataframe()

    def to_parquet(self, path: str | os.PathLike[str]) -> None:
        """Write the combined rows to a Parquet file, without waiting. They do not have to fit into memory.

        Parameters
        ----------
        path : str or path
            An existing file is replaced when the new one is complete.

        Raises
        ------
        JobFailedError
            Unless all tasks have succeeded.

        Examples
        --------
        >>> mesh.job("totals").to_parquet("totals.parquet")  # doctest: +SKIP
        """
        destination = check_destination(path)
        with self.open_table() as table:
            table.write_parquet(destination)

    @contextmanager
    def open_table(self) -> Iterator[SqlResult]:
        """Download and combine the outputs. Raise `JobFailedError` unless all tasks have succeeded.

        :meta private:
        """
        tasks = self.tasks()
        if others := [task for task in tasks if task.state is not TaskState.SUCCEEDED]:
            task = next((task for task in others if task.state is TaskState.FAILED), others[0])
            advice = f"Run `mesh jobs retry {self.id}`" if self.info.state.finished else "Wait for it to finish"
            raise JobFailedError(
                f"{self.id} has no answer until all tasks have succeeded ({format_counts(self.info.counts)}). "
                f"{advice}. Task {task.index} {task.state}" + (f": {escape_text(task.error)}" if task.error else ".")
            )
        settings = self._client.get_spec(self.id).sql
        outputs = [file for task in tasks for file in task.outputs[:1] if file.path == SQL_OUTPUT]
        rows = [int(task.result_json) for task in tasks if task.result_json.isdecimal()]
        if settings is None or not len(outputs) == len(rows) == self.info.counts.total:
            raise JobFailedError(f"A task of {self.id} has no output or no row count. Submit the job again.")

        def fetch(paths: Sequence[Path]) -> None:
            with show_transfer("Downloading", sum(file.size for file in outputs)) as progress:
                for file, path in zip(outputs, paths, strict=True):
                    self._client.download_output(self.id, file, path, progress)

        with open_result(settings, rows, fetch) as table:
            yield table


def create_handle(client: JobClient, info: JobInfo) -> BatchJob:
    """Return the handle for a job of any kind."""
    return (SqlJob if info.kind == ExecutorKind.SQL else BatchJob)(client, info)


def check_destination(path: str | os.PathLike[str]) -> Path:
    """Return the path of an output file. Raise `ConfigurationError` if the file cannot be created."""
    destination = Path(os.path.expanduser(path))  # noqa: PTH111 - `Path.expanduser` raises for an unknown user
    if destination.suffix.lower() not in (".parquet", ".pq"):
        raise ConfigurationError(f"{destination} would contain Parquet data. Use a name that ends with .parquet.")
    if destination.is_dir() or not destination.parent.is_dir() or not os.access(destination.parent, os.W_OK):
        raise ConfigurationError(f"Cannot write {destination}. Name a file in an existing, writable directory.")
    return destination


def submit_sql(
    client: JobClient,
    request: JobRequest,
    patterns: Sequence[str],
    combine: str | None = None,
    per_file: bool = False,
    types: Mapping[str, str] | None = None,
    inputs: Sequence[str] = (),
) -> SqlJob:
    """Add the tasks, the inputs and the environment to `request`, whose command is the query, and submit it.

    See `computemesh.sql` for the other parameters and for the errors.
    """
    plan, files = plan_job(request.spec.command, patterns, combine, per_file, types), InputFiles()
    # Leaving out a hidden file, as other jobs do, would change the answer.
    visible = {path for pattern in patterns for path in InputFiles().list_pattern(pattern)}
    if hidden := [path for sources in plan.tasks for path in sources.values() if path not in visible]:
        raise InvalidJobError(
            f"{hidden[0]} is hidden from the mesh or is behind a link. Name it explicitly, or use a narrower pattern."
        )
    tasks = []
    for sources in plan.tasks:
        own = tuple(files.add_file(name, path) for name, path in sources.items())
        payload = {"files": list(sources), "cost": max(1, sum(file.size for file in own))}
        tasks.append(TaskSpec(msgspec.Raw(json.dumps(payload).encode()), own))
    plan.check_unchanged()
    shared = merge_files(file for pattern in inputs for file in files.add_pattern(pattern))
    spec = msgspec.structs.replace(request.spec, inputs=shared, outputs=(SQL_OUTPUT,), sql=plan.settings)
    # Administrators can read a description, and a query can contain secrets.
    description = format_count(sum(map(len, plan.tasks)), f"{plan.settings.format} file")
    request = msgspec.structs.replace(request, spec=spec, tasks=tasks, description=description)
    return SqlJob(client, submit_job(client, request, files, plan.environment))
