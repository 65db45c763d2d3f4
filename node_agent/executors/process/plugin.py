"""The worker plugin that installs the process executor and checkpoint storage.

To *adopt* a migrated or restored process is to use it for its task instead of starting a new one.
A *warm* process is started in advance and waits for a task.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed import Worker
from distributed.diagnostics.plugin import WorkerPlugin
from distributed.worker_state_machine import ExecuteFailureEvent, ExecuteSuccessEvent, StateMachineEvent

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.task_annotations import OPTIONS_ANNOTATION, TaskOptionsReader
from computemesh.node_agent.checkpoints.plugin import CheckpointExtension
from computemesh.node_agent.executors.process.executor import EXECUTOR_NAME, ProcessExecutor
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.node_agent.worker.dask_compat import Execute, wrap_execute
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, PREFER_PROCESS_ANNOTATION, SIGNAL_TASK_OP
from computemesh.protocol.worker import TaskProcessRef
from computemesh.sandbox.confinement import Confinement

logger = logging.getLogger("computemesh.node_agent")


DEFAULT_OPTIONS = {"migrate": True}
MIN_MIGRATABLE_RUNTIME = 5.0
"""Seconds. Shorter tasks are cheaper to restart, because a migratable process takes 1 to 2 seconds to start."""
MAX_PREFIXES = 10_000
RUNNING_STATES = frozenset({"executing", "long-running", "cancelled", "resumed"})
"""Worker task states in which the task's code may be running."""


class MigrationDefaults:
    """Runs tasks in migratable processes by default, while the node's policy sets `enabled`.

    This includes plain Dask tasks. It excludes tasks that need access to the worker: actors, Dask's internal tasks
    (such as shuffles), and tasks that request a thread. It also excludes task prefixes that are known to be short.
    """

    def __init__(self) -> None:
        self.enabled = False
        self._reader = TaskOptionsReader()
        self._runtimes: dict[str, float] = {}
        """Moving average in seconds, by task prefix."""

    def install(self, worker: Worker) -> None:
        """Apply the defaults to each task that starts on `worker`, which must support migration."""
        tasks = worker.state.tasks

        async def execute_with_defaults(execute: Execute, key: Key, stimulus_id: str) -> StateMachineEvent:
            if not self.enabled:
                return await execute(key, stimulus_id=stimulus_id)
            ts, prefix = tasks[key], key_split(key)
            if self.is_long_running(prefix):
                ts.annotations = dict(self.annotate(ts.run_spec, ts.annotations or {}, key in worker.state.actors))
            event = await execute(key, stimulus_id=stimulus_id)
            if isinstance(event, ExecuteSuccessEvent | ExecuteFailureEvent) and event.stop and event.start:
                self.record_runtime(prefix, event.stop - event.start)
            return event

        wrap_execute(worker, execute_with_defaults)

    def is_long_running(self, prefix: str) -> bool:
        """Return whether tasks with this prefix are worth migrating. Unknown prefixes count as long."""
        return self._runtimes.get(prefix, MIN_MIGRATABLE_RUNTIME) >= MIN_MIGRATABLE_RUNTIME

    def record_runtime(self, prefix: str, seconds: float) -> None:
        """Update the average runtime of a task prefix."""
        if len(self._runtimes) >= MAX_PREFIXES:
            self._runtimes.clear()
        self._runtimes[prefix] = (self._runtimes.get(prefix, seconds) + seconds) / 2

    def annotate(self, run_spec: object, annotations: Mapping[str, Any], actor: bool) -> Mapping[str, Any]:
        """Return `annotations`, with a request for a migratable process added if the task is eligible."""
        if actor or ADOPT_ANNOTATION in annotations:
            return annotations
        try:
            options = self._reader.read(run_spec, annotations)
            if not self._reader.apply_defaults(options, run_spec, DEFAULT_OPTIONS).needs_migratable_process:
                return annotations
        except InvalidRequirementError:
            # Only a scheduler without MeshPlugin lets invalid options through.
            return annotations
        existing = annotations.get(OPTIONS_ANNOTATION)
        return {
            **annotations,
            "executor": "process",
            OPTIONS_ANNOTATION: {**(existing if isinstance(existing, Mapping) else {}), **DEFAULT_OPTIONS},
        }


class ProcessExecutorPlugin(WorkerPlugin):
    """Installs the process executor and checkpoint storage, and kills the processes of released tasks.

    After a reconnect, the same instance is added to the new worker, so task processes keep running.
    """

    name = "computemesh-process-executor"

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
        self.processes_allowed = True
        """Whether tasks that prefer a process get one. The owner's policy can allow only threads."""
        self.executor: ProcessExecutor | None = None
        self.checkpoints: CheckpointExtension | None = None

    def setup(self, worker: Worker) -> None:
        """Register the executor, its handlers and its metrics."""
        if self.checkpoints is None:
            # A sandboxed task can read only its own subdirectory of `tasks`, so checkpoints are private there.
            home = self._confinement.tasks if self._confinement is not None else worker.local_directory
            self.checkpoints = CheckpointExtension(worker, str(Path(home, "checkpoints")))
        self.checkpoints.worker = worker
        self.checkpoints.install()
        if not hasattr(os, "fork"):
            logger.warning("The process executor is not available on this platform. Tasks run in threads.")
            worker.metrics["mesh"] = lambda _worker: {"executors": []}
            return
        if self.executor is None:
            self.executor = ProcessExecutor(
                worker, self.checkpoints, self._warm_processes, self._confinement, self._migratable
            )
        self.executor.bind(worker)
        worker.executors[EXECUTOR_NAME] = self.executor
        worker.metrics["mesh"] = self.executor.metrics
        self._install_preference(worker)
        if self._migratable is not None:
            self.migration_defaults.install(worker)
        worker.stream_handlers[SIGNAL_TASK_OP] = self.executor.signal

    def _install_preference(self, worker: Worker) -> None:
        """Choose the executor here, so that the scheduler can place and steal these tasks like any other."""

        def choose_executor(execute: Execute, key: Key, stimulus_id: str) -> Coroutine[Any, Any, StateMachineEvent]:
            ts = worker.state.tasks[key]
            if self.processes_allowed and ts.annotations and PREFER_PROCESS_ANNOTATION in ts.annotations:
                ts.annotations = {"executor": EXECUTOR_NAME, **ts.annotations}
            return execute(key, stimulus_id=stimulus_id)

        wrap_execute(worker, choose_executor)

    def cancel(self, key: Key) -> None:
        """Kill the task's process, if it has one, and release its checkpoint backend."""
        if self.executor is not None:
            self.executor.cancel(key)
        if self.checkpoints is not None:
            self.checkpoints.release(key)

    def list_processes(self) -> tuple[TaskProcessRef, ...]:
        """Return all task processes, including warm ones."""
        return () if self.executor is None else self.executor.list_processes()

    def close(self) -> None:
        """Kill all task processes and wait for them to exit."""
        if self.executor is not None:
            self.executor.close_pools()

    def transition(self, key: Key, start: str, finish: str, **kwargs: object) -> None:
        """Clean up after a task. `finish` is Dask's recommended state, so a cancellation appears as ``released``."""
        if start in RUNNING_STATES and finish not in RUNNING_STATES and self.checkpoints is not None:
            self.checkpoints.release(key)
        if finish == "released" and start in ("executing", "long-running"):
            self.cancel(key)
