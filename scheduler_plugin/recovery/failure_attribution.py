"""Attribution of worker deaths to tasks or to nodes.

Dask fails a task once more than ``allowed-failures`` workers have died while processing it. This module excludes deaths
caused by a node failure or by the node's owner, and adds the exit reason of each worker to the error. That information
arrives through the driver shortly after Dask notices the death. Until then, a task over the limit is blocked.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from dataclasses import dataclass

from dask.typing import Key
from distributed.scheduler import KilledWorker, TaskState, WorkerState

from computemesh.models.node import HarvestState, Health, Node
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog, describe_worker_loss
from computemesh.scheduler_plugin.placement.queue import ConstrainedQueue, EventReporter
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

logger = logging.getLogger("computemesh.scheduler_plugin")

ATTRIBUTION_TIMEOUT = 15.0
"""Seconds after which a worker death on a healthy node counts permanently against its tasks."""
EXIT_REASON_TIMEOUT = 3.0
"""Seconds for which a blocked task waits for the exit reasons of its workers."""
MAX_EARLY_REASONS = 100
"""Maximum number of exit reasons stored for deaths that the scheduler has not noticed yet."""


def is_exit_expected(node: Node | None) -> bool:
    """Return whether the node has stopped sharing, which explains the exit of its worker."""
    return node is not None and node.harvest is not HarvestState.AVAILABLE


@dataclass(slots=True, eq=False)
class WorkerDeath:
    """An unexpected worker exit."""

    node: str
    worker: WorkerState
    died_at: float
    """Monotonic seconds."""
    keys: list[Key]
    """The tasks that the worker was processing."""
    reason: str = ""
    """For example ``was killed by SIGSEGV``. Empty until the agent reports it."""


def describe_deaths(deaths: Iterable[WorkerDeath]) -> str:
    """List the node and exit reason of each death."""
    return ", then ".join(f"the worker of {death.node} {death.reason or 'disconnected'}" for death in deaths)


class FailureAttribution:
    """Corrects Dask's ``suspicious`` counts, and fails tasks that have killed too many workers."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        failures: FailureLog,
        queue: ConstrainedQueue,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._registry, self._failures, self._queue = adapter.scheduler, registry, failures, queue
        self._report, self._resolve_soon = report, adapter.defer(self.resolve_blocked)
        self.has_driver = False
        """Whether a driver is connected that relays the exit status of workers."""
        self._unresolved: dict[str, WorkerDeath] = {}
        """Deaths that may still be attributed to the node, by worker address."""
        self._deaths_by_key: dict[Key, list[WorkerDeath]] = {}
        """The deaths that count against each task."""
        self._early_reasons: dict[str, tuple[str, str]] = {}
        """Node name and exit reason of dead workers that are still registered, by address."""
        self.blocked: dict[Key, bool] = {}
        """Tasks over the limit. The value is True once one of the deaths has been attributed to a node."""

    def record_death(self, info: WorkerInfo) -> None:
        """Record an unexpected worker exit. Must be called before Dask marks the worker's tasks as suspicious."""
        address, limit = info.address, self._scheduler.allowed_failures
        tasks = list(info.worker.processing)
        death = WorkerDeath(info.name, info.worker, time.monotonic(), [ts.key for ts in tasks])
        self._unresolved[address] = death
        for ts in tasks:
            self._deaths_by_key.setdefault(ts.key, []).append(death)
            if ts.suspicious >= limit:
                # Dask is about to add this death to the count. Keep it from failing the task immediately.
                task_state.set_suspicious(ts, limit - 1)
                self.blocked[ts.key] = False
                self._queue.block(ts.key)
        node, reason = self._early_reasons.pop(address, ("", ""))
        if reason:
            self.record_exit_reason(node, address, reason)
        if self.blocked:
            self._resolve_soon()

    def record_exit_reason(self, node: str, address: str, reason: str) -> None:
        """Record the exit reason that the agent of `node` reports for its worker."""
        death = self._unresolved.get(address)
        if death is None:
            self._early_reasons[address] = node, reason
            if len(self._early_reasons) > MAX_EARLY_REASONS:
                del self._early_reasons[next(iter(self._early_reasons))]
        elif death.node == node:
            death.reason = reason
            self._failures.update_cause(node, f"its worker {reason}", death.keys)
            self._resolve_soon()

    def review_deaths(self) -> None:
        """Attribute recent deaths to nodes that have failed or stopped sharing. Called once per second."""
        now = time.monotonic()
        for address, death in list(self._unresolved.items()):
            node = self._registry.nodes.get(death.node)
            node_at_fault = node is None or node.health is not Health.ALIVE or is_exit_expected(node)
            if node_at_fault or now - death.died_at >= ATTRIBUTION_TIMEOUT:
                del self._unresolved[address]
            if node_at_fault:
                self._attribute_to_node(
                    death, describe_worker_loss(node, False) if is_exit_expected(node) else "its node disconnected"
                )
        if self._deaths_by_key:
            self._deaths_by_key = {
                key: deaths for key, deaths in self._deaths_by_key.items() if key in self._scheduler.tasks
            }
        self.resolve_blocked()

    def _attribute_to_node(self, death: WorkerDeath, cause: str) -> None:
        self._failures.update_cause(death.node, cause, death.keys)
        for ts in filter(None, map(self._scheduler.tasks.get, death.keys)):
            if death not in (deaths := self._deaths_by_key.get(ts.key, [])):
                continue  # The key was reused by another task.
            deaths.remove(death)
            if self.blocked.get(ts.key) is False:
                self.blocked[ts.key] = True  # `record_death` has already subtracted this death
            elif ts.suspicious:
                task_state.set_suspicious(ts, ts.suspicious - 1)
            task_state.decrement_prefix_suspicious(ts)

    def resolve_blocked(self) -> None:
        """Unblock tasks that were not at fault. Fail the others once the exit reasons arrive or time out."""
        now = time.monotonic()
        for key, node_at_fault in list(self.blocked.items()):
            ts, deaths = self._scheduler.tasks.get(key), self._deaths_by_key.get(key, [])
            reason_pending = self.has_driver and any(
                not death.reason and now - death.died_at < EXIT_REASON_TIMEOUT for death in deaths
            )
            if ts is not None and not node_at_fault and reason_pending:
                continue
            del self.blocked[key]
            if ts is None:
                continue
            if not node_at_fault:
                self._abandon(ts, deaths)
            self._queue.unblock(ts)

    def _abandon(self, ts: TaskState, deaths: list[WorkerDeath]) -> None:
        count = self._scheduler.allowed_failures + 1
        task_state.set_suspicious(ts, count)
        error = KilledWorker(ts.key, deaths[-1].worker.clean(), self._scheduler.allowed_failures)
        text = describe_deaths(deaths)
        # A note on Dask's exception also reaches clients that do not have computemesh installed.
        error.add_note(f"Exit reasons: {text}.")
        logger.error("Abandoning task %s after %d workers died while processing it: %s", ts.key, count, text)
        self._report("task-abandoned", f"{ts.key} was abandoned: {text}", deaths[-1].node, {"key": str(ts.key)})
        self._queue.fail(ts, error)
