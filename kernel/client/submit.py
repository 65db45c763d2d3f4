"""Public functions that submit, collect and inspect tasks on the default connection."""

# ruff: noqa: A001 - `map` shadows the builtin in this module

from __future__ import annotations

import sys
import uuid
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack, overload

import dask
import distributed
from dask.base import is_dask_collection
from dask.utils import funcname
from distributed import Future, futures_of

from computemesh import config
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.client.connection import Mesh, TaskReference, get_mesh
from computemesh.kernel.client.futures import MeshFuture, as_mesh_future, translate_errors
from computemesh.kernel.client.job_files import stage_job_inputs
from computemesh.kernel.client.job_store import check_storage
from computemesh.kernel.client.jobs import Job, keep, parse_ttl, register_job, validate_job_name
from computemesh.kernel.client.options import MapKeywords, SubmitKeywords, get_options, split_keywords, validate_options
from computemesh.kernel.client.upload_cache import Uploader
from computemesh.kernel.client.uploads import Paths, Uploads, collect_uploads, read_uploads
from computemesh.kernel.display.map_progress import show_progress
from computemesh.kernel.display.reports import Executions, NodeList, Placement, parse_executions
from computemesh.kernel.remote.call import get_function_name, pack_arguments, pack_function, run_call
from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, submit_shared
from computemesh.kernel.serialization.modules import local_modules_by_value
from computemesh.kernel.serialization.pickler import split_streams
from computemesh.models.task_options import parse_replica_count, serialize_comparator
from computemesh.protocol.dask_extensions import MIGRATABLE_EXECUTOR, PREFER_PROCESS_ANNOTATION

if TYPE_CHECKING:
    from computemesh.kernel.magics.handle import MeshJob

T = TypeVar("T")
K = TypeVar("K")
FutureT = TypeVar("FutureT", bound=Future[Any])
OnError = Literal["raise", "skip"]


@overload
def submit(function: Callable[..., Coroutine[Any, Any, T]], /, *args: object, **kwargs: object) -> MeshFuture[T]: ...
@overload
def submit(
    function: Callable[..., Generator[T, Any, Any]], /, *args: object, **kwargs: object
) -> MeshFuture[list[T]]: ...
@overload
def submit(function: Callable[..., T], /, *args: object, **kwargs: Unpack[SubmitKeywords]) -> MeshFuture[T]: ...
@overload
def submit(function: Callable[..., T], /, *args: object, **kwargs: object) -> MeshFuture[T]: ...
def submit(function: Callable[..., object], /, *args: object, **kwargs: object) -> MeshFuture[Any]:
    """Run ``function(*args, **kwargs)`` on the mesh.

    Parameters
    ----------
    function : callable
        The function to run. A coroutine is awaited, and a generator is collected into a list.
    *args
        Positional arguments. Futures are replaced by their results. Large arguments are uploaded only once.
    **kwargs
        Keyword arguments, and options of `task` that override those of the decorator. If the function has a parameter
        with the name of an option, including those below, the function receives the value.

    Returns
    -------
    MeshFuture

    Other Parameters
    ----------------
    job : str, optional
        Keep the task under this name after this process exits. See `keep`.
    ttl : float or str, optional
        How long to keep the named job, in seconds or with a unit. The default is ``notebook.job-ttl``.

    Raises
    ------
    InvalidRequirementError
        If an option is invalid.
    SerializationError
        If the function or an argument cannot be serialized.
    DriverError
        If the connection is lost and cannot be restored, or if the driver cannot store a named job.

    Examples
    --------
    >>> mesh.submit(pow, 2, 10, cpu=1, retries=2).result()  # doctest: +SKIP
    1024
    """
    options, kwargs = split_keywords(function, kwargs, SubmitKeywords.__optional_keys__)
    name, ttl = _pop_job_options(options)
    futures = submit_calls(function, options, [args], call_kwargs=kwargs, is_job=name is not None)
    _record_job("submit", function, futures, name, ttl)
    return futures[0]


@overload
def map(
    function: Callable[..., Coroutine[Any, Any, T]], /, *iterables: Iterable[object], **kwargs: object
) -> list[MeshFuture[T]]: ...
@overload
def map(
    function: Callable[..., Generator[T, Any, Any]], /, *iterables: Iterable[object], **kwargs: object
) -> list[MeshFuture[list[T]]]: ...
@overload
def map(
    function: Callable[..., T], /, *iterables: Iterable[object], **kwargs: Unpack[MapKeywords]
) -> list[MeshFuture[T]]: ...
@overload
def map(function: Callable[..., T], /, *iterables: Iterable[object], **kwargs: object) -> list[MeshFuture[T]]: ...
def map(function: Callable[..., object], /, *iterables: Iterable[object], **kwargs: object) -> list[MeshFuture[Any]]:
    """Run a function on the mesh for each item.

    Parameters
    ----------
    function : callable
        The function to run.
    *iterables : iterable
        One iterable per positional argument. The shortest determines the number of calls.
    **kwargs
        Keyword arguments for all calls, and options as for `submit`.

    Returns
    -------
    list of MeshFuture
        One future per item, in order. A random generator that several calls share gives each its own stream.

    Other Parameters
    ----------------
    progress : bool, default False
        Show a progress bar and wait for all tasks. A task's exception is raised only when its result is requested.

    Raises
    ------
    InvalidRequirementError, SerializationError, DriverError
        See `submit`.

    Examples
    --------
    >>> mesh.gather(mesh.map(pow, [2, 3, 4], exp=2))  # doctest: +SKIP
    [4, 9, 16]
    """
    if not iterables:
        raise TypeError("mesh.map requires at least one iterable, as in mesh.map(function, items).")
    options, kwargs = split_keywords(function, kwargs, MapKeywords.__optional_keys__)
    progress = options.pop("progress", False)
    name, ttl = _pop_job_options(options)
    rows = zip(*iterables, strict=False)
    futures = submit_calls(function, options, rows, shared_kwargs=kwargs, streams="loop", is_job=name is not None)
    _record_job("map", function, futures, name, ttl)
    if progress and futures:
        show_progress(futures, _get_key_prefix(function))
    return futures


@overload
def gather(futures: Future[T], errors: OnError = "raise") -> T: ...
@overload
def gather(futures: list[MeshFuture[T]], errors: OnError = "raise") -> list[T]: ...
@overload
def gather(futures: Mapping[K, Future[T]], errors: OnError = "raise") -> dict[K, T]: ...
@overload
def gather(futures: object, errors: OnError = "raise") -> Any: ...
def gather(futures: Any, errors: OnError = "raise") -> Any:
    """Wait for futures and return their results.

    Parameters
    ----------
    futures : Future, collection of Future, or Job
        Lists, tuples, sets and dicts can be nested.
    errors : {"raise", "skip"}, default "raise"
        Raise the exception of a failed task, or omit the task from the results. A job always raises.

    Returns
    -------
    object
        The results, in the same structure as `futures`.

    Raises
    ------
    TaskInterruptedError
        If a task was cancelled or the scheduler was restarted.

    Examples
    --------
    >>> mesh.gather({"a": mesh.submit(abs, -1), "b": mesh.map(abs, [-2, -3])})  # doctest: +SKIP
    {'a': 1, 'b': [2, 3]}
    """
    from computemesh.kernel.magics.handle import is_job

    if is_job(futures):
        return futures.result()
    flattened = futures_of(futures)
    # After a reconnect, only the futures' original client knows why they were lost.
    client = flattened[0].client if flattened else get_mesh().client
    with translate_errors(client):
        return client.gather(futures, errors=errors)


@overload
def as_completed(futures: Iterable[FutureT], *, with_results: Literal[False] = False) -> Iterator[FutureT]: ...
@overload
def as_completed(futures: Iterable[Future[T]], *, with_results: Literal[True]) -> Iterator[tuple[Future[T], T]]: ...
def as_completed(futures: Iterable[Future[Any]], *, with_results: bool = False) -> Iterator[object]:
    """Iterate over futures in the order in which they finish.

    Parameters
    ----------
    futures : iterable of Future
        The futures to wait for.
    with_results : bool, default False
        Also fetch each result. A failed task then raises its exception.

    Yields
    ------
    Future or tuple
        Each future, or ``(future, result)`` if `with_results` is true.

    Examples
    --------
    >>> futures = mesh.map(abs, [-1, -2, -3])  # doctest: +SKIP
    >>> sum(future.result() for future in mesh.as_completed(futures))  # doctest: +SKIP
    6
    """
    if pending := list(futures):
        for future in distributed.as_completed(pending, loop=pending[0].client.loop):
            yield (future, future.result()) if with_results else future


def cancel(futures: Future[Any] | Iterable[object] | Job | BatchJob | MeshJob) -> None:
    """Cancel futures or a job.

    Pending tasks never start, and running tasks are terminated. Tasks in worker threads, such as plain Dask tasks, run
    to completion, and their results are discarded.

    Parameters
    ----------
    futures : Future, collection of Future, Job or BatchJob
        The work to cancel.

    Examples
    --------
    >>> future = mesh.submit(time.sleep, 60)  # doctest: +SKIP
    >>> mesh.cancel(future)  # doctest: +SKIP
    """
    from computemesh.kernel.magics.handle import is_job

    if isinstance(futures, BatchJob) or is_job(futures):
        futures.cancel()
    else:
        get_mesh().client.cancel(futures_of(futures) or [futures], force=True)


def persist(collection: T, copies: int = 2) -> T:
    """Compute a Dask collection and replicate its partitions across nodes.

    If a node leaves, lost replicas are restored from the remaining ones.

    Parameters
    ----------
    collection : Dask collection, Future, or list of either
        Data to keep in distributed memory for as long as it is referenced.
    copies : int, default 2
        Number of replicas per partition, limited by the number of nodes.

    Returns
    -------
    Dask collection, Future, or list
        An object of the same type, backed by results on the mesh.

    Raises
    ------
    InvalidRequirementError
        If `copies` is not an integer from 1 to 16.

    Examples
    --------
    >>> import dask.array as da
    >>> array = mesh.persist(da.ones(1000, chunks=100), copies=3)  # doctest: +SKIP
    """
    copies = parse_replica_count("copies", copies)
    mesh = get_mesh()
    items = collection if isinstance(collection, list | tuple) else [collection]
    persisted: T = mesh.client.persist(collection) if any(is_dask_collection(item) for item in items) else collection
    mesh.call_plugin("mesh_set_replicas", keys=[future.key for future in futures_of(persisted)], copies=copies)
    return persisted


def upload(paths: Paths, to: str | None = None, *, limit: int | str | None = None) -> Uploads:
    """Add files to the working directory of all subsequent tasks.

    The files are read immediately, so upload them again after a change. They are available to ``%%mesh`` cells,
    `submit`, `map`, `Executor` and the joblib backend, but not to ``dask.delayed`` or ``Client.submit``.

    Parameters
    ----------
    paths : path-like or iterable of path-like
        Files or directories. Paths inside the current directory keep their relative path, and others keep only their
        name. Subdirectories such as ``.git`` and ``__pycache__`` are skipped.
    to : str, optional
        Put each path, by its name, into this subdirectory of the task's working directory.
    limit : int or str, optional
        Maximum total size, in bytes or with a unit. The default is ``notebook.max-input-size``.

    Returns
    -------
    Uploads
        The uploaded files. `Uploads.forget` removes them.

    Raises
    ------
    SerializationError
        If a file is missing or unreadable, a symbolic link points outside its directory, or `limit` is exceeded.

    Examples
    --------
    >>> uploads = mesh.upload("data")  # doctest: +SKIP
    >>> mesh.submit(os.listdir, "data").result()  # doctest: +SKIP
    ['prices.csv']
    """
    mesh = get_mesh()
    uploads = read_uploads(paths, to, limit=limit)
    mesh.uploads = mesh.uploads | uploads
    return replace(uploads, mesh=mesh)


def nodes() -> NodeList:
    """List the nodes of the mesh.

    Returns
    -------
    NodeList
        A sequence that is indexed by position or node name, and is displayed as a table.

    Raises
    ------
    DriverError
        If the driver is unreachable.

    Examples
    --------
    >>> [node.name for node in mesh.nodes() if node.available]  # doctest: +SKIP
    ['node-1', 'node-2']
    """
    return get_mesh().nodes()


def why(task: TaskReference) -> Placement:
    """Explain why a task was placed on its node, or why it is waiting.

    Parameters
    ----------
    task : Future, Job or Key
        The task. A job stands for its first task.

    Returns
    -------
    Placement
        The chosen node, the scores of the eligible nodes, and the reasons for excluding the others.

    Raises
    ------
    InvalidRequirementError
        If `task` is a list.

    Examples
    --------
    >>> future = mesh.submit(pow, 2, 10, gpu=8)  # doctest: +SKIP
    >>> sorted(mesh.why(future).excluded)  # doctest: +SKIP
    ['node-1', 'node-2']
    """
    return get_mesh().why(task)


def executions(task: TaskReference) -> Executions:
    """List the attempts of a task, including retries, replicas and migrations.

    Parameters
    ----------
    task : Future, Job or Key
        The task. A job stands for its first task.

    Returns
    -------
    Executions
        The node, duration in seconds and outcome of each attempt, oldest first. It is displayed as a table, and is
        empty if the scheduler has no ComputeMesh plugin.

    Raises
    ------
    InvalidRequirementError
        If `task` is a list.

    Examples
    --------
    >>> future = mesh.submit(pow, 2, 10)  # doctest: +SKIP
    >>> future.result()  # doctest: +SKIP
    1024
    >>> [attempt.outcome for attempt in mesh.executions(future)]  # doctest: +SKIP
    ['succeeded']
    """
    mesh = get_mesh()
    response = mesh.query_task(task, "mesh_task")
    if response is not None:
        return parse_executions(response)
    return Executions((), str(getattr(task, "key", task)), mesh.why(task).message)


def submit_calls(
    function: Callable[..., object],
    options: Mapping[str, object],
    rows: Iterable[Sequence[object]],
    *,
    shared_kwargs: Mapping[str, object] = {},
    call_kwargs: Mapping[str, object] = {},
    streams: Literal["call", "loop", "copy"] = "call",
    is_job: bool = False,
) -> list[MeshFuture[Any]]:
    """Submit one task per row of positional arguments.

    `shared_kwargs` are serialized once, with the function. `call_kwargs` are serialized with each row, so that an
    object that occurs in both keeps its identity. `streams` tells `split_streams` whether the rows are a loop.
    With ``"copy"``, random generators are copied like other objects. With `is_job`, the workspace is staged, so that
    the tasks can outlive this process.
    """
    defaults = {name: value for name, value in config.get_section("tasks").items() if value}
    spec = validate_options({**defaults, **get_options(function), **options})
    mesh = get_mesh()
    mesh.update_environment()
    takes_snapshots = not isinstance(spec.get("checkpoint", False), bool)
    if spec.get("migrate") or takes_snapshots:
        warn_if_cannot_migrate(mesh)
    uploader, client = Uploader(mesh), mesh.client
    rows = list(rows)
    if not rows:
        return []
    if is_job:
        check_storage(client)  # Tasks can start before the job is stored.
    is_job = is_job and spec.get("executor") != "thread" and stage_job_inputs(mesh)
    with local_modules_by_value():
        shared = pack_function(function, shared_kwargs, uploader, collect_uploads(mesh))
        calls = [uploader.upload(pack_arguments(function, row, call_kwargs, shared_kwargs, shared)) for row in rows]
    if streams != "copy":
        shared, calls = split_streams(shared, calls, is_loop=streams == "loop")

    prefix, token = _get_key_prefix(function), uuid.uuid4().hex[:16]
    data = shared.data
    is_shared = len(calls) > 1 and len(data) >= MIN_SHARED_SIZE
    payload = submit_shared(client, data, f"{prefix}_function-{token}") if is_shared else data
    arguments = [
        (payload, list(shared.futures), call.data, list(call.futures), index, is_job)
        for index, call in enumerate(calls)
    ]
    # Dask implements retries and priority. The scheduler plugin reads the other options from an annotation.
    dask_options = {"retries": spec.pop("retries", None), "priority": spec.pop("priority", 0), "pure": False}
    with _annotate(spec):
        if len(calls) == 1:
            futures = [client.submit(run_call, *arguments[0], key=f"{prefix}-{token}", **dask_options)]
        else:
            keys = [f"{prefix}-{token}-{index}" for index in range(len(calls))]
            futures = client.map(run_call, *zip(*arguments, strict=True), key=keys, **dask_options)
    return [as_mesh_future(future) for future in futures]


def migration_warning(capable: Sequence[str]) -> str:
    """Return a warning if fewer than two nodes support migration, or else an empty string."""
    if len(capable) > 1:
        return ""
    subject = f"only {capable[0]}" if capable else "no node"
    return (
        f"Tasks cannot be migrated or restored on another node, because {subject} supports migration. "
        "Run `mesh doctor` on a node for details."
    )


def warn_if_cannot_migrate(mesh: Mesh) -> None:
    """Print `migration_warning` at most once per connection."""
    if mesh.warned_no_migration:
        return
    if mesh.cluster is not None:
        capable = [node.name for node in mesh.nodes() if node.accepts_migrations]
    else:
        workers = () if mesh.local else mesh.call_plugin("mesh_nodes") or ()
        capable = [worker["node"] for worker in workers if MIGRATABLE_EXECUTOR in worker.get("executors", ())]
    if warning := migration_warning(capable):
        mesh.warned_no_migration = True
        print(warning, file=sys.stderr)


def _pop_job_options(options: dict[str, Any]) -> tuple[str | None, float | None]:
    """Remove and validate the job's name and TTL, so that a mistake is reported before tasks start."""
    name = options.pop("job", None)
    if name is None and "ttl" not in options:
        return None, None
    validate_job_name(name)
    return name, parse_ttl(options.pop("ttl", None))


def _record_job(
    kind: str, function: Callable[..., object], futures: list[MeshFuture[Any]], name: str | None, ttl: float | None
) -> None:
    title = get_function_name(function)
    if name is not None:
        try:
            keep(futures, name, ttl=ttl, kind=kind, title=title)
        except Exception:
            # The traceback refers to the futures, so their tasks would continue.
            for future in futures:
                future.release()  # type: ignore[no-untyped-call]
            raise
    elif futures:
        register_job(kind, title, futures)


def _get_key_prefix(function: object) -> str:
    name = str(funcname(function))
    # Dask groups tasks by the text before the first hyphen.
    return name.replace("-", "_") if name.isprintable() and len(name) < 80 else "task"


def _annotate(spec: dict[str, Any]) -> AbstractContextManager[object]:
    if "agree" in spec:
        with local_modules_by_value():
            spec = spec | {"agree": serialize_comparator(spec["agree"])}
    annotations: dict[str, object] = {"mesh": spec} if spec else {}
    if "executor" not in spec:
        annotations[PREFER_PROCESS_ANNOTATION] = True
    return dask.annotate(**annotations)
