"""SQL queries on files, as batch jobs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, overload

from computemesh.exceptions import InvalidJobError
from computemesh.kernel.batch.sql_job import SqlJob, check_destination, submit_sql
from computemesh.kernel.client.connection import get_open_mesh
from computemesh.kernel.client.options import validate_options
from computemesh.kernel.display.job_progress import show_job_progress
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec
from computemesh.models.requirements import parse_requirement
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.security.credentials import find_identity

if TYPE_CHECKING:
    import pandas as pd

Files = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]


@overload
def sql(
    query: str,
    files: Files,
    combine: str | None = None,
    *,
    wait: Literal[True] = True,
    out: None = None,
    **options: Any,
) -> pd.DataFrame: ...
@overload
def sql(query: str, files: Files, combine: str | None = None, *, wait: Literal[False], **options: Any) -> SqlJob: ...
@overload
def sql(
    query: str, files: Files, combine: str | None = None, *, out: str | os.PathLike[str], **options: Any
) -> SqlJob: ...
def sql(
    query: str,
    files: Files,
    combine: str | None = None,
    *,
    name: str = "",
    wait: bool = True,
    out: str | os.PathLike[str] | None = None,
    per_file: bool = False,
    types: Mapping[str, str] | None = None,
    inputs: Files = (),
    retries: int = 2,
    timeout: float | str | None = None,
    **requirements: Any,
) -> pd.DataFrame | SqlJob:
    """Run a DuckDB query on each file or partition, and combine the results.

    Without `combine`, the results are concatenated. An aggregate then has one row per task, and not the total.
    The job continues if this process exits or is interrupted.

    Parameters
    ----------
    query : str
        A ``SELECT`` statement that reads the files of one task as the view ``input``.
    files : str, path or list
        Local Parquet, CSV or JSON files, directories or glob patterns.
    combine : str, optional
        A ``SELECT`` statement that reads the rows of all tasks as the view ``results``. It runs on this machine.
    name : str, optional
        A name for `job` and ``mesh jobs``.
    wait : bool, default True
        If false, return the job as soon as the driver has stored it.
    out : str or path, optional
        Write the table to this Parquet file, and return the job instead of a DataFrame.
    per_file : bool, default False
        Whether each file of a Hive-partitioned directory is a task. By default, each partition is a task.
    types : dict, optional
        DuckDB types that replace the inferred types of input columns, such as ``{"zip": "VARCHAR"}``.
    inputs : str, path or list, optional
        Files that every task gets. The query can read them by their relative paths.
    retries : int, default 2
        Attempts of a task after its first failed one.
    timeout : float or str, optional
        The time limit of each attempt, in seconds or as text such as ``"10 min"``.
    **requirements
        The requirements of `task`, such as ``cpu=4``, ``ram="8GB"`` or ``pool="lab"``.

    Returns
    -------
    pandas.DataFrame or SqlJob

    Raises
    ------
    InvalidJobError
        If a query, a file or an option is invalid. Nothing is submitted in that case.
    JobFailedError
        If a task failed or was cancelled.
    ConfigurationError
        If DuckDB is not installed, or `out` cannot be written.

    Examples
    --------
    >>> count = "SELECT count(*) AS n FROM input"
    >>> mesh.sql(count, "logs/*.csv", combine="SELECT sum(n) AS n FROM results")  # doctest: +SKIP
          n
    0  3000
    """
    if out is not None:
        if not wait:
            raise InvalidJobError("out= needs wait=True. Call to_parquet() on the finished job instead.")
        check_destination(out)
    seconds = validate_options({"timeout": timeout}).get("timeout", 0.0)
    spec = JobSpec(
        ExecutorKind.SQL, query, requirement=parse_requirement(requirements), retries=retries, timeout=seconds
    )
    request = JobRequest(spec, [], name)
    connection = get_open_mesh()
    client = JobClient(DriverClient((connection and connection.identity) or find_identity()))
    job = submit_sql(client, request, _list_paths(files), combine, per_file, types, _list_paths(inputs))
    if not wait:
        return job
    show_job_progress(job, lambda: f"The job keeps running. Call mesh.job({job.id!r}).result() or .cancel().")
    if out is None:
        return job.to_dataframe()
    job.to_parquet(out)
    return job


def _list_paths(files: Files) -> list[str]:
    return [os.fspath(path) for path in ([files] if isinstance(files, str | os.PathLike) else files)]
