"""Brings capsules and checkpoints to a Dask worker."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

from distributed.diagnostics.plugin import WorkerPlugin

from computemesh.protocol import CAPSULE_SIGNAL, SECEDE
from computemesh.sandbox.confinement import Confinement
from computemesh.worker_messages import Place

from .capsules import NAME, CapsuleExecutor
from .checkpoints import Checkpoints
from .every_task import EveryTask
from .movable import Movables

logger = logging.getLogger("computemesh.node_agent")

RUNNING = frozenset({"executing", "long-running", "cancelled", "resumed"})
"""States of Dask's worker in which a task may run, also when nobody wants it any more."""


class CapsulePlugin(WorkerPlugin):
    """Puts the executor and the checkpoints into a worker; ends the capsule of a task that the scheduler takes away.

    Another worker of the same process, after the first has lost its scheduler, goes on with the same capsules.
    """

    name = "computemesh-capsules"

    def __init__(
        self, spares: int | None = None, confinement: Confinement | None = None, movables: Movables | None = None
    ) -> None:
        self._wanted = spares
        self._confinement = confinement
        self._movables = movables
        self.every_task = EveryTask()
        self.executor: CapsuleExecutor | None = None
        self.checkpoints: Checkpoints | None = None

    def setup(self, worker: Any) -> None:
        """Called by Dask with the worker."""
        if self.checkpoints is None:
            # Among the capsules' folders none but its own can be read by a task.
            home = self._confinement.tasks if self._confinement is not None else worker.local_directory
            self.checkpoints = Checkpoints(worker, str(Path(home, "checkpoints")))
        self.checkpoints.worker = worker
        self.checkpoints.install()
        if not hasattr(os, "fork"):
            logger.warning("this platform has no capsules yet; tasks run in threads")
            worker.metrics["mesh"] = lambda _worker: {"executors": []}
            return
        if self.executor is None:
            self.executor = CapsuleExecutor(worker, self.checkpoints, self._wanted, self._confinement, self._movables)
        self.executor.serve(worker)
        worker.executors[NAME] = self.executor
        worker.metrics["mesh"] = self.executor.metrics
        if self._movables is not None:
            self.every_task.install(worker)
        worker.stream_handlers[CAPSULE_SIGNAL] = self.executor.signal
        worker.stream_handlers[SECEDE] = self.executor.secede

    def end(self, key: Any) -> None:
        """End the capsule of `key`, if it runs in one: nobody wants its result."""
        if self.executor is not None:
            self.executor.cancel(key)
        if self.checkpoints is not None:
            self.checkpoints.ended(key)

    def places(self) -> tuple[Place, ...]:
        """Return where tasks run that have a process of their own, and which processes wait for one."""
        return () if self.executor is None else self.executor.places()

    def close(self) -> None:
        """End all capsules, and wait until they are gone."""
        if self.executor is not None:
            self.executor.spares.close()

    def transition(self, key: Any, start: str, finish: str, **kwargs: Any) -> None:
        """Called by Dask on each of a task's steps; `finish` is what was recommended, so a cancel says released."""
        if start in RUNNING and finish not in RUNNING and self.checkpoints is not None:
            self.checkpoints.ended(key)
        if finish == "released" and start in ("executing", "long-running"):
            self.end(key)
