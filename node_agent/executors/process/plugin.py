"""Brings capsules and checkpoints to a Dask worker."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dask.utils import key_split
from distributed.diagnostics.plugin import WorkerPlugin

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.task_annotations import OPTIONS_ANNOTATION, TaskOptionsReader
from computemesh.node_agent.checkpoints.plugin import CheckpointExtension
from computemesh.node_agent.executors.process.executor import EXECUTOR_NAME, ProcessExecutor
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.node_agent.worker.dask_compat import Execute, wrap_execute
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, SECEDE_OP, SIGNAL_TASK_OP
from computemesh.protocol.worker import TaskProcessRef
from computemesh.sandbox.confinement import Confinement

logger = logging.getLogger("computemesh.node_agent")

# Has every task on a node run so that it can leave, also those of plain Dask, where the node's policy says so.  What
# a task asks for itself is read as the scheduler reads it. Left alone are tasks that insist on a thread, actors, and
# what is a part of Dask itself, such as of a shuffle: those speak with the worker that they run in. So are tasks of a
# kind that has been done within seconds: to begin such a one again costs less than a process of its own for each.


DEFAULT_OPTIONS = {"migrate": True}
MIN_RUNTIME = 5.0
"""Seconds; a process that can leave takes one or two to be there."""
MAX_PREFIXES = 10_000
"""Most kinds of tasks whose times are remembered."""


class MigrationDefaults:
    """Stands before one worker's tasks as they begin. `movable` says whether the policy asks for it now."""

    def __init__(self) -> None:
        self.enabled = False
        self._reader = TaskOptionsReader()
        self._runtimes: dict[str, float] = {}
        """What tasks took lately, by kind."""

    def install(self, worker: Any) -> None:
        """Look at each task that begins on `worker`, which has capsules that travel."""
        tasks = worker.state.tasks

        async def annotate(execute: Execute, key: Any, stimulus_id: str) -> Any:
            if not self.enabled:
                return await execute(key, stimulus_id=stimulus_id)
            ts, prefix = tasks[key], key_split(key)
            if self.is_long_running(prefix):
                ts.annotations = self.annotate(ts.run_spec, ts.annotations or {}, key in worker.state.actors)
            event: Any = await execute(key, stimulus_id=stimulus_id)
            if getattr(event, "stop", None) and event.start:
                self.record_runtime(prefix, event.stop - event.start)
            return event

        wrap_execute(worker, annotate)

    def is_long_running(self, prefix: str) -> bool:
        """Return whether tasks of this kind take long, as far as is known."""
        return self._runtimes.get(prefix, MIN_RUNTIME) >= MIN_RUNTIME

    def record_runtime(self, prefix: str, seconds: float) -> None:
        """One has run for so long."""
        if len(self._runtimes) >= MAX_PREFIXES:
            self._runtimes.clear()
        self._runtimes[prefix] = (self._runtimes.get(prefix, seconds) + seconds) / 2

    def annotate(self, run_spec: Any, annotations: Mapping[str, Any], actor: bool) -> Mapping[str, Any]:
        """Return a task's annotations, so that it runs in a capsule that travels if it can."""
        if actor or ADOPT_ANNOTATION in annotations:
            return annotations
        try:
            options = self._reader.read(run_spec, annotations)
            if not self._reader.apply_defaults(options, run_spec, DEFAULT_OPTIONS).needs_migratable_process:
                return annotations
        except InvalidRequirementError:
            # Only on a stock scheduler: ours had refused it.
            return annotations
        existing = annotations.get(OPTIONS_ANNOTATION)
        return {
            **annotations,
            "executor": "process",
            OPTIONS_ANNOTATION: {**(existing if isinstance(existing, Mapping) else {}), **DEFAULT_OPTIONS},
        }


RUNNING_STATES = frozenset({"executing", "long-running", "cancelled", "resumed"})
"""States of Dask's worker in which a task may run, also when nobody wants it any more."""


class ProcessExecutorPlugin(WorkerPlugin):
    """Puts the executor and the checkpoints into a worker; ends the capsule of a task that the scheduler takes away.

    Another worker of the same process, after the first has lost its scheduler, goes on with the same capsules.
    """

    name = "computemesh-capsules"

    def __init__(
        self,
        warm_processes: int | None = None,
        confinement: Confinement | None = None,
        migratable: MigratableProcessClient | None = None,
    ) -> None:
        self._warm_processes = warm_processes
        self._confinement = confinement
        self._migratable = migratable
        self.migration_defaults = MigrationDefaults()
        self.executor: ProcessExecutor | None = None
        self.checkpoints: CheckpointExtension | None = None

    def setup(self, worker: Any) -> None:
        """Called by Dask with the worker."""
        if self.checkpoints is None:
            # Among the capsules' folders none but its own can be read by a task.
            home = self._confinement.tasks if self._confinement is not None else worker.local_directory
            self.checkpoints = CheckpointExtension(worker, str(Path(home, "checkpoints")))
        self.checkpoints.worker = worker
        self.checkpoints.install()
        if not hasattr(os, "fork"):
            logger.warning("this platform has no capsules yet; tasks run in threads")
            worker.metrics["mesh"] = lambda _worker: {"executors": []}
            return
        if self.executor is None:
            self.executor = ProcessExecutor(
                worker, self.checkpoints, self._warm_processes, self._confinement, self._migratable
            )
        self.executor.bind(worker)
        worker.executors[EXECUTOR_NAME] = self.executor
        worker.metrics["mesh"] = self.executor.metrics
        if self._migratable is not None:
            self.migration_defaults.install(worker)
        worker.stream_handlers[SIGNAL_TASK_OP] = self.executor.signal
        worker.stream_handlers[SECEDE_OP] = self.executor.secede

    def cancel(self, key: Any) -> None:
        """End the capsule of `key`, if it runs in one: nobody wants its result."""
        if self.executor is not None:
            self.executor.cancel(key)
        if self.checkpoints is not None:
            self.checkpoints.release(key)

    def list_processes(self) -> tuple[TaskProcessRef, ...]:
        """Return where tasks run that have a process of their own, and which processes wait for one."""
        return () if self.executor is None else self.executor.list_processes()

    def close(self) -> None:
        """End all capsules, and wait until they are gone."""
        if self.executor is not None:
            self.executor.pool.close()

    def transition(self, key: Any, start: str, finish: str, **kwargs: Any) -> None:
        """Called by Dask on each of a task's steps; `finish` is what was recommended, so a cancel says released."""
        if start in RUNNING_STATES and finish not in RUNNING_STATES and self.checkpoints is not None:
            self.checkpoints.release(key)
        if finish == "released" and start in ("executing", "long-running"):
            self.cancel(key)
