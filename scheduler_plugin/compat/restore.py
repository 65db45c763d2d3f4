"""Dask's internals for continuing the work of a previous scheduler."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

import dask.order
from dask._task_spec import Alias, GraphNode, Task
from dask.typing import Key
from distributed import metrics
from distributed.core import error_message
from distributed.protocol import Serialized, deserialize, pickle
from distributed.scheduler import Recs, Scheduler, TaskState, WorkerState, _materialize_graph
from distributed.shuffle._core import ShuffleRunSpec, id_from_key
from distributed.shuffle._exceptions import P2PConsistencyError

from computemesh.protocol.failover import raise_lost
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter

Tasks = dict[Key, GraphNode]


def use_unique_run_ids(previous_starts: int) -> None:
    """Number this process's task attempts and shuffle runs after those of the schedulers that started earlier.

    The clock orders the starts that the driver could not store. The number of starts orders those on different
    machines, whose clocks may differ by up to 19 hours.
    """
    first = time.time_ns() // 1000 + (previous_starts << 36)
    TaskState._run_id_iterator = itertools.count(first)
    # The generated constructor refers to this `functools.partial` object, so it is changed in place.
    factory: Any = ShuffleRunSpec.__dataclass_fields__["run_id"].default_factory
    factory.__setstate__((next, (itertools.count(first),), {}, None))


def ignore_unknown_spans(adapter: SchedulerAdapter) -> None:
    """Drop the metrics of a previous scheduler's spans. Dask would close the worker that reports them."""
    if (spans := adapter.scheduler.extensions.get("spans")) is not None:
        original = spans.heartbeat

        def heartbeat(ws: WorkerState, data: dict[tuple[object, ...], float]) -> None:
            original(ws, {labels: value for labels, value in data.items() if labels[1] in spans.spans})

        adapter.patches.patch_method(spans, "heartbeat", heartbeat)


def make_error_reply(error: Exception) -> object:
    """Return a response that raises `error` in the caller. Raising it in a handler would log a traceback."""
    return error_message(error, status="uncaught-error")


def reject_unknown_shuffles(adapter: SchedulerAdapter) -> None:
    """Reject the requests from a previous scheduler's shuffle tasks. Dask would log a `KeyError` for each one."""

    async def restrict(operation: str, arguments: Mapping[str, Any], call: Callable[[], Awaitable[object]]) -> object:
        if arguments["id"] not in adapter.scheduler.extensions["shuffle"].active_shuffles:
            return make_error_reply(P2PConsistencyError(f"The shuffle {arguments['id']} is not running."))
        return await call()

    adapter.wrap_handlers("shuffle_restrict_task", restrict)


def is_alias(task: GraphNode | None) -> bool:
    """Return whether a task only renames another one."""
    return isinstance(task, Alias)


def is_barrier(key: Key) -> bool:
    """Return whether `key` is the barrier task of a P2P shuffle."""
    return id_from_key(key) is not None


def materialize(expression: Serialized) -> tuple[dict[Key, GraphNode], dict[str, dict[Key, Any]]]:
    """Return the tasks and the annotations of a serialized graph."""
    return _materialize_graph(deserialize(expression.header, expression.frames), False)


@contextmanager
def defer_transitions(scheduler: Scheduler) -> Iterator[Recs]:
    """Collect the transitions that Dask starts in this block, instead of applying them."""
    deferred: Recs = {}
    vars(scheduler)["transitions"] = lambda recommendations, stimulus_id: deferred.update(recommendations)
    try:
        yield deferred
    finally:
        del vars(scheduler)["transitions"]


@contextmanager
def mute_reports(scheduler: Scheduler) -> Iterator[None]:
    """Do not tell clients about the results that Dask finds in this block."""
    vars(scheduler)["report_on_key"] = lambda **_: None
    try:
        yield
    finally:
        del vars(scheduler)["report_on_key"]


def create_tasks(
    scheduler: Scheduler,
    client: str,
    tasks: dict[Key, GraphNode],
    annotations: dict[str, dict[Key, Any]],
    message: Mapping[str, Any],
    actors: list[Key],
) -> None:
    """Add tasks with the options of their ``update-graph`` message. The client wants none of them afterward."""
    # Dask annotates only new tasks, but an adopted result may have to be computed again.
    adopted = [ts for key in tasks if (ts := scheduler.tasks.get(key)) is not None and ts.run_spec is None]
    scheduler._apply_annotations(adopted, annotations, message.get("annotations"))
    order = message.get("internal_priority") or {}
    if not tasks.keys() <= order.keys():
        order = dask.order.order(tasks) if len(tasks) > 1 else dict.fromkeys(tasks, 0)
    wanted = scheduler.clients[client].wants_what
    unwanted = [key for key in tasks if scheduler.tasks.get(key) not in wanted]
    scheduler._create_taskstate_from_graph(
        start=metrics.time(),
        dsk=tasks,
        keys=set(tasks),
        ordered=order,
        client=client,
        annotations_by_type=annotations,
        global_annotations=message.get("annotations"),
        stimulus_id=f"mesh-restore-{time.time()}",
        submitting_task=message.get("submitting_task"),
        span_metadata=message["span_metadata"],
        actors=actors,
        fifo_timeout=message.get("fifo_timeout", 0),
        code=message.get("code", ()),
    )
    scheduler._client_releases_keys(unwanted, scheduler.clients[client], {})


def assign(scheduler: Scheduler, ts: TaskState, ws: WorkerState, run_id: int) -> None:
    """Make a task that is released or pending ``processing`` on `ws`. The worker is not notified."""
    start, stimulus_id = ts.state, f"mesh-adopt-{time.time()}"
    if start == "queued":
        scheduler.queued.remove(ts)
    elif start == "no-worker":
        del scheduler.unrunnable[ts]
    ts.waiting_on, ts.waiters = None, {dts for dts in ts.dependents if dts.state == "waiting"}
    keep_inputs(ts)
    ws.add_to_processing(ts)
    ts.processing_on, ts.run_id, ts.state = ws, run_id, "processing"
    scheduler.acquire_resources(ts, ws)
    scheduler.check_idle_saturated(ws)
    if ts.actor:
        ws.actors.add(ts)
    for plugin in list(scheduler.plugins.values()):
        plugin.transition(ts.key, start, "processing", stimulus_id=stimulus_id)


def add_replica(adapter: SchedulerAdapter, ts: TaskState, ws: WorkerState, typename: str, is_actor: bool) -> None:
    """Record that `ws` has the result of a task in the ``memory`` state."""
    ts.type, ts.actor = typename, is_actor
    adapter.original.add_replica(ts, ws)
    if is_actor:
        ws.actors.add(ts)


def make_placeholder(key: Key, message: str) -> GraphNode:
    """Return a task that fails with `message`, for a value that cannot be computed again."""
    return Task(key, raise_lost, message)


def is_placeholder(ts: TaskState) -> bool:
    """Return whether a task comes from `make_placeholder`."""
    return isinstance(ts.run_spec, Task) and ts.run_spec.func is raise_lost


def lacks_definition(ts: TaskState | None) -> bool:
    """Return whether a task exists, but cannot be computed."""
    return ts is not None and (ts.run_spec is None or is_placeholder(ts))


def set_error(ts: TaskState, error: Exception) -> None:
    """Prepare a released task for its transition to ``erred``."""
    ts.exception, ts.exception_text, ts.exception_blame = pickle.dumps(error), str(error), ts


def clear_placeholders(scheduler: Scheduler, keys: Iterable[Key], tasks: Tasks) -> list[Key]:
    """Let `tasks` define these placeholders. Release those that have failed, and their failed dependents.

    A placeholder with an adopted attempt stays if an input is missing, which Dask does not allow for a running task.
    Return the released keys that a client wants. The caller must start them.
    """
    placeholders = [scheduler.tasks[key] for key in keys]
    pending = [ts for ts in placeholders if ts.state in ("erred", "released")]
    for ts in placeholders:
        if ts.state in ("erred", "released", "memory"):
            ts.run_spec = ts.priority = None
        elif ts.state == "processing" and all(_is_in_memory(scheduler, key) for key in tasks[ts.key].dependencies):
            ts.run_spec = None
    wanted, stimulus_id = [], f"mesh-restore-{time.time()}"
    while pending:
        if (ts := pending.pop()).state == "erred":
            scheduler.send_all(*scheduler._transition(ts.key, "released", stimulus_id)[1:])
            pending += ts.dependents
            if ts.who_wants:
                wanted.append(ts.key)
    return wanted


def _is_in_memory(scheduler: Scheduler, key: Key) -> bool:
    return (ts := scheduler.tasks.get(key)) is not None and ts.state == "memory"


def keep_inputs(ts: TaskState) -> None:
    """Keep the inputs of a pending or running task until it has ended."""
    for dts in ts.dependencies:
        if dts.state != "released":
            dts.waiters = dts.waiters or set()
            dts.waiters.add(ts)


def propagate_errors(scheduler: Scheduler, keys: Iterable[Key]) -> Recs:
    """Return the transitions of the released tasks that need a failed input. Dask would let them wait forever."""
    pending, seen = [ts for ts in map(scheduler.tasks.get, keys) if ts is not None], set()
    recommendations: Recs = {}
    while pending:
        if (ts := pending.pop()).state == "released" and ts not in seen:
            seen.add(ts)
            pending += ts.dependencies
            if failed := next((dts for dts in ts.dependencies if dts.state == "erred"), None):
                ts.exception_blame, recommendations[ts.key] = failed.exception_blame, "erred"
    return recommendations


def add_released_inputs(results: Collection[TaskState]) -> set[TaskState]:
    """Return `results` and the released tasks that Dask needs to compute them again."""
    pending, found = list(results), set(results)
    while pending:
        released = [dts for dts in pending.pop().dependencies - found if dts.state == "released"]
        found.update(released)
        pending += released
    return found


def detach_lost_inputs(scheduler: Scheduler, tasks: Iterable[TaskState]) -> None:
    """Turn each task whose input has failed because of a placeholder into a placeholder without inputs.

    Dask assumes that such a task has failed too. It would fail an existing result, and let a lost one wait forever.
    """
    inputs: set[TaskState] = set()
    for ts in tasks:
        causes = (dts.exception_blame for dts in ts.dependencies if dts.state == "erred")
        if placeholders := [cause.run_spec for cause in causes if cause is not None and is_placeholder(cause)]:
            ts.run_spec = make_placeholder(ts.key, *cast("Task", placeholders[0]).args)
            ts.exception_blame = None
            for dts in ts.dependencies:
                dts.dependents.remove(ts)
            inputs |= ts.dependencies
            ts.dependencies.clear()
    if unused := [ts.key for ts in inputs if not ts.dependents and not ts.who_wants]:
        scheduler.transitions(dict.fromkeys(unused, "forgotten"), f"mesh-detach-{time.time()}")


def turn_into_data(ts: TaskState) -> None:
    """Remove the definition and the error of a task whose key is being scattered."""
    ts.run_spec = ts.exception = ts.exception_blame = None


def cancel_futures(scheduler: Scheduler, client: str, keys: Collection[Key], message: str) -> None:
    """Make the futures of one client raise an error with `message`. Their tasks are not affected."""
    scheduler.client_send(
        client, {"op": "cancelled-keys", "keys": list(keys), "reason": "key-conflict", "msg": message}
    )


def next_run_id() -> int:
    """Return an unused run ID."""
    return next(TaskState._run_id_iterator)


def free_keys(scheduler: Scheduler, worker: str, keys: Collection[Key]) -> None:
    """Make a worker cancel these tasks and delete their results."""
    if keys and worker in scheduler.workers:
        scheduler.worker_send(
            worker, {"op": "free-keys", "keys": list(keys), "stimulus_id": f"mesh-free-{time.time()}"}
        )
