"""Reads the graph of a dataset from a scheduler's tasks, and marks the tasks that cannot be resumed."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from dask._task_spec import GraphNode
from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState

from computemesh.exceptions import SchedulerRestartedError
from computemesh.protocol.dask_extensions import HAS_CHECKPOINT_ANNOTATION, HAS_SNAPSHOT_ANNOTATION
from computemesh.scheduler_plugin.compat.restore import make_placeholder, set_error

_RUNTIME_ANNOTATIONS = {HAS_CHECKPOINT_ANNOTATION, HAS_SNAPSHOT_ANNOTATION, "span"}
"""These refer to the state of one scheduler."""


class StoredGraph(NamedTuple):
    """Tasks, their annotations by name and key, their order of execution, and their generations."""

    tasks: dict[Key, GraphNode]
    annotations: dict[str, dict[Key, Any]]
    order: dict[Key, int]
    generations: dict[Key, int]
    """Also has the inputs without a task."""


def extract_graph(scheduler: Scheduler, keys: Iterable[Key], get_generation: Callable[[TaskState], int]) -> StoredGraph:
    """Return the tasks of `keys` and their transitive dependencies. Scattered data and actors have no task."""
    tasks: dict[Key, GraphNode] = {}
    annotations: defaultdict[str, dict[Key, Any]] = defaultdict(dict)
    generations: dict[Key, int] = {}
    pending = [ts for ts in map(scheduler.tasks.get, keys) if ts is not None]
    while pending:
        ts = pending.pop()
        generations[ts.key] = get_generation(ts)
        if ts.key not in tasks and ts.run_spec is not None and not ts.actor:
            tasks[ts.key] = ts.run_spec
            pending += ts.dependencies
            for name in (ts.annotations or {}).keys() - _RUNTIME_ANNOTATIONS:
                annotations[name][ts.key] = (ts.annotations or {})[name]
            if ts.priority and ts.priority[0]:
                annotations["priority"][ts.key] = -ts.priority[0]
    order = sorted(tasks, key=lambda key: scheduler.tasks[key].priority or ())
    return StoredGraph(tasks, dict(annotations), {key: rank for rank, key in enumerate(order)}, generations)


def hold_or_fail(scheduler: Scheduler, keys: Collection[Key], client: str, message: str) -> None:
    """Make `client` want `keys`. Those without a task fail with `SchedulerRestartedError`."""
    missing = [key for key in dict.fromkeys(keys) if key not in scheduler.tasks]
    for key in missing:
        ts = scheduler.new_task(key, make_placeholder(key, message), "released")  # `Future.retry` runs this task.
        ts.priority = 0, 0, 0
        set_error(ts, SchedulerRestartedError(message))
    scheduler.client_desires_keys(keys, client)
    scheduler.transitions(dict.fromkeys(missing, "erred"), f"mesh-resume-{time.time()}")
