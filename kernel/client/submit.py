"""The SDK's verbs: ``submit``, ``map`` and their kin send functions to the mesh and wait for what they come to."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from computemesh.kernel.client.connection import Mesh
from computemesh.kernel.client.decorator import checked, get_options, parameters_of, split_keywords
from computemesh.kernel.client.uploads import Paths, Uploads, upload_paths
from computemesh.kernel.display.reports import Executions, parse_executions
from computemesh.models.task_options import parse_replica_count, serialize_comparator
from computemesh.protocol.dask_extensions import MIGRATABLE_EXECUTOR

OWN_WORDS = frozenset({"job", "ttl", "progress"})
"""Keywords of `submit` and `map` that ask nothing of a node."""


def submit(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run ``function(*args, **kwargs)`` on the mesh and return a `MeshFuture` of its result.

    Keywords that `task` knows (``cpu=4``, ``ram="8GB"``, ``retries=2`` …) are for the mesh, unless the function has
    a parameter of that name; they count over those of its ``@mesh.task``. Futures among the arguments arrive as
    their values; large arguments are sent once.

    ``job="name"`` keeps the result on the mesh after this notebook has ended, for ``ttl`` (``"7 days"``): pick it up
    with ``mesh.job("name")``.

    Raises:
        InvalidRequirementError: a value makes no sense; names it.
        SerializationError: the function or an argument cannot travel; names it.
        DriverError: the mesh cannot be reached.
    """
    own, kwargs = _own_words(function, kwargs, progress=False)
    asked, passed = split_keywords(function, kwargs)
    call = Call.of(function, asked)
    return own.kept(function, call.sent([args], {}, [passed]))[0]


def map(function: Callable[..., Any], /, *iterables: Iterable[Any], **kwargs: Any) -> list[Any]:  # noqa: A001
    """Run `function` once for each item (for each row of items with several iterables); return the futures in order.

    Keywords as in `submit`; those for the function are the same for all items, and sent once. ``progress=True`` shows
    a live bar and waits until all have ended; failures stay in their futures.
    """
    if not iterables:
        raise TypeError("mesh.map needs something to go over: mesh.map(function, items)")
    own, kwargs = _own_words(function, kwargs, progress=True)
    asked, passed = split_keywords(function, kwargs)
    call = Call.of(function, asked)
    futures = own.kept(function, call.sent(list(zip(*iterables, strict=False)), passed, None))
    if own.progress and futures:
        from computemesh.kernel.display.map_progress import show_progress

        show_progress(futures, call.name)
    return futures


def gather(futures: Any, errors: str = "raise") -> Any:
    """Wait for futures, nested as you like, and return their results in the same shape.

    Args:
        futures: a future, or lists, tuples, sets and dicts of futures; a job gives its own result.
        errors: ``"raise"``, or ``"skip"`` to leave failed ones out.
    """
    from computemesh.kernel.client.connection import get_mesh
    from computemesh.kernel.client.futures import flat, gather_all
    from computemesh.kernel.magics.handle import is_job

    if is_job(futures):
        return futures.result()
    found = flat(futures)
    # Their own client knows why they are lost, even while a new one is being opened.
    return gather_all(found[0].client if found else get_mesh().client, futures, errors)


def persist(collection: Any, copies: int = 2) -> Any:
    """Compute a Dask collection on the mesh, and keep each part of it on several machines while you hold it.

    When one of them leaves, nothing of it is computed again, and the missing copies are made anew elsewhere.

    Args:
        collection: a Dask array, dataframe, bag or delayed value, or several in a list; futures too.
        copies: on how many machines; where there are fewer, on all.

    Returns:
        the same, backed by results on the mesh, as Dask's own `persist`.

    Raises:
        InvalidRequirementError: `copies` is no such number.
    """
    from dask.base import is_dask_collection

    from computemesh.kernel.client.connection import get_mesh
    from computemesh.kernel.client.futures import flat

    copies = parse_replica_count("copies", copies)
    mesh = get_mesh()
    several = isinstance(collection, list | tuple) and any(map(is_dask_collection, collection))
    kept = mesh.client.persist(collection) if several or is_dask_collection(collection) else collection
    mesh.call_plugin("mesh_set_replicas", keys=[future.key for future in flat(kept)], copies=copies)
    return kept


def as_completed(futures: Iterable[Any], *, with_results: bool = False) -> Iterator[Any]:
    """Yield futures as they finish, or ``(future, result)`` pairs."""
    import distributed

    from computemesh.kernel.client.futures import MeshFuture

    given = list(futures)
    by_key = {future.key: future for future in given}
    loop = given[0].client.loop if given else None
    for future in distributed.as_completed(given, loop=loop) if given else ():
        own = by_key.get(future.key, future)
        yield (own, own.result()) if with_results and isinstance(own, MeshFuture) else own


def cancel(futures: Any) -> None:
    """Cancel futures, or a job: what waits does not start, what runs in a capsule is ended, in a thread dropped."""
    from computemesh.kernel.client.connection import get_mesh
    from computemesh.kernel.client.futures import flat
    from computemesh.kernel.magics.handle import is_job

    if is_job(futures):
        futures.cancel()
        return
    get_mesh().client.cancel(list(flat(futures)) or [futures], force=True)


def nodes() -> Any:
    """Return the mesh's nodes, as a list that shows itself as a table."""
    from computemesh.kernel.client.connection import get_mesh

    return get_mesh().nodes()


def why(task: Any) -> Any:
    """Explain where the task of a future or key runs and why there, or why it does not run."""
    from computemesh.kernel.client.connection import get_mesh

    return get_mesh().why(task)


# ---------------------------------------------------------------- how a call is sent


@dataclass(frozen=True)
class _OwnWords:
    """The keywords that are about the submission itself."""

    job: str | None
    ttl: Any
    progress: bool

    def kept(self, function: Any, futures: list[Any]) -> list[Any]:
        """Keep the futures under the job's name, if there is one, and make them known to `mesh.jobs`."""
        from computemesh.kernel.client.jobs import keep, register
        from computemesh.kernel.remote.call import get_function_name

        title = get_function_name(function)
        if self.job is not None:
            keep(futures, self.job, ttl=self.ttl, kind="map" if len(futures) > 1 else "submit", title=title)
        elif futures:
            register("map" if len(futures) > 1 else "submit", title, futures)
        return futures


def _own_words(function: Any, kwargs: Mapping[str, Any], *, progress: bool) -> tuple[_OwnWords, dict[str, Any]]:
    words = OWN_WORDS if progress else OWN_WORDS - {"progress"}
    mine = words - parameters_of(function)
    rest = {name: value for name, value in kwargs.items() if name not in mine}
    found = {name: value for name, value in kwargs.items() if name in mine}
    job = found.get("job")
    if job is not None or "ttl" in found:
        from computemesh.kernel.client.jobs import check_name, seconds_of

        check_name(job)
        seconds_of(found.get("ttl"))
    return _OwnWords(job, found.get("ttl"), bool(found.get("progress", False))), rest


@dataclass
class Call:
    """A function that is about to be sent, with what it asks."""

    function: Callable[..., Any]
    name: str
    spec: dict[str, Any]
    shipment: Any
    client: Any
    uploads: Any

    @classmethod
    def of(cls, function: Callable[..., Any], asked: Mapping[str, Any]) -> Call:
        """Check what is asked, then connect."""
        from computemesh import config
        from computemesh.kernel.client.connection import get_mesh
        from computemesh.kernel.client.upload_cache import Uploader

        usual = {name: value for name, value in config.get_section("tasks").items() if value}
        spec = checked({**usual, **get_options(function), **asked})
        mesh = get_mesh()
        if spec.get("migrate") or not isinstance(spec.get("checkpoint", False), bool):
            warn_if_cannot_migrate(mesh)
        return cls(function, _key_name(function), spec, Uploader(mesh), mesh.client, mesh.uploads)

    def sent(
        self, rows: Sequence[Sequence[Any]], shared: Mapping[str, Any], own: Sequence[Mapping[str, Any]] | None
    ) -> list[Any]:
        """Send one call for each row of arguments; `own` are each call's own keywords."""
        from computemesh.kernel.client.futures import as_mesh_future
        from computemesh.kernel.remote.call import pack_arguments, pack_function, run_call
        from computemesh.kernel.serialization.modules import local_modules_by_value

        if not rows:
            return []
        keywords = own or [{}] * len(rows)
        with local_modules_by_value():
            function = pack_function(self.function, shared, self.shipment, self.uploads)
            calls = [
                self.shipment.upload(pack_arguments(self.function, row, each, shared, function))
                for row, each in zip(rows, keywords, strict=True)
            ]
        run = uuid.uuid4().hex[:16]
        keys = [
            f"{self.name}-{run}-{number}" if len(calls) > 1 else f"{self.name}-{run}" for number in range(len(calls))
        ]
        # Dask has its own words for these two; the plugin reads the rest.
        options = {"retries": self.spec.get("retries"), "priority": self.spec.get("priority", 0), "pure": False}
        data = self._function_data(function, run, len(calls))
        with _annotated(self.spec):
            if len(calls) == 1:
                futures = [
                    self.client.submit(
                        run_call, data, list(function.futures), calls[0].data, list(calls[0].futures),
                        key=keys[0], **options,
                    )
                ]  # fmt: skip
            else:
                futures = self.client.map(
                    run_call,
                    [data] * len(calls),
                    [list(function.futures)] * len(calls),
                    [call.data for call in calls],
                    [list(call.futures) for call in calls],
                    key=keys,
                    **options,
                )
        return [as_mesh_future(future) for future in futures]

    def _function_data(self, function: Any, run: str, calls: int) -> Any:
        """Return the packed function, or for many calls of a large one a task whose result it is."""
        from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, submit_shared

        data = function.data
        if calls == 1 or len(data) < MIN_SHARED_SIZE:
            return data
        return submit_shared(self.client, data, f"{self.name}_function-{run}")


def _key_name(function: Any) -> str:
    """Return how Dask and its dashboard call the tasks of `function`."""
    from dask.utils import funcname

    name = str(funcname(function))
    # Dask takes what stands before the first hyphen for the tasks' common name.
    return name.replace("-", "_") if name.isprintable() and len(name) < 80 else "task"


@contextmanager
def _annotated(spec: Mapping[str, Any]) -> Iterator[None]:
    import dask

    from computemesh.kernel.serialization.modules import local_modules_by_value

    # Dask has its own words for these two; the plugin reads the rest.
    rest = {name: value for name, value in spec.items() if name not in {"retries", "priority"}}
    if not rest:
        yield
        return
    if "agree" in rest:
        with local_modules_by_value():
            rest["agree"] = serialize_comparator(rest["agree"])
    with dask.annotate(mesh=rest):
        yield


# Says it when tasks that are to move or to be saved while they run cannot: they run all the same, where they begin.


def migration_warning(places: list[dict[str, Any]] | None) -> str:
    """Return in one line why no running task can leave its node, from what is said of workers; else empty."""
    able = [str(place["node"]) for place in places or () if MIGRATABLE_EXECUTOR in place.get("executors", ())]
    if len(able) > 1:
        return ""
    only = f"only {able[0]} can" if able else "no node can"
    return (
        f"Running tasks stay where they begin, and are saved nowhere else: {only} carry them at the moment "
        "(`mesh doctor` on a node says why)"
    )


def warn_if_cannot_migrate(mesh: Mesh) -> None:
    """Tell the user once if what is to move, or to outlive its node, cannot."""
    if not mesh.warned_no_migration and (
        why := migration_warning(None if mesh.local else mesh.call_plugin("mesh_nodes"))
    ):
        mesh.warned_no_migration = True
        print(why, file=sys.stderr)


def executions(task: Any) -> Executions:
    """Return all executions of the task of a future, job or key: where, for how long, and how each ended.

    Raises:
        InvalidRequirementError: it is a list of several.
        DriverError: the mesh cannot be reached.
    """
    from computemesh.kernel.client.connection import get_mesh

    mesh = get_mesh()
    answer = mesh.query_task(task, "mesh_task")
    if answer is not None:
        return parse_executions(answer)
    return Executions((), str(getattr(task, "key", task)), mesh.why(task).message)


def upload(paths: Paths, to: str | None = None, *, limit: int | str | None = None) -> Uploads:
    """Send files and folders along with everything that runs on the mesh from now on.

    On a node they lie in the run's working directory, under the path they have here relative to the notebook's
    folder, so that ``open("data/x.csv")`` works there as here. They are taken as they are now: upload again after a
    change; only what changed is sent. Cells, `mesh.submit`, `mesh.map`, `mesh.Executor` and joblib's backend have
    them; plain `dask.delayed` and `client.submit` do not.

    Args:
        paths: a file or folder, or several; in a folder ``.git``, ``__pycache__`` and their like stay here.
        to: a folder on the node to put them in, by their own names.
        limit: bytes in all that may go, such as ``"2GB"`` (``notebook.max-input-size``).

    Returns:
        What was uploaded; ``.forget()`` ends it.

    Raises:
        SerializationError: a path does not exist, leads out of its folder, is no file or folder, or all is too big; names it.
    """
    from computemesh.kernel.client.connection import get_mesh

    mesh = get_mesh()
    found = replace(upload_paths(mesh, paths, to, limit=limit), mesh=mesh)
    mesh.uploads = mesh.uploads.merge(found) if mesh.uploads else replace(found, mesh=None)
    return found
