"""Whose fault the end of a worker is, and which tasks have ended too many of them.

Dask counts for each task the workers that died while they had it, and gives it up after `allowed-failures`. Here the
end of a whole machine or of its loan counts for nothing, and a task that is given up names the nodes and how each
worker ended. Both show a moment after Dask has missed the worker: its agent sees the process end, and says so by the
driver. Until then such a task, and no other, is run nowhere.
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

VERDICT_SECONDS = 15.0
"""After which a machine whose worker vanished, and that still speaks, is taken for well: its tasks stay blamed."""
LAST_WORD_SECONDS = 3.0
"""How long a task that is about to be given up waits for the word on how its workers ended."""
EARLY = 100
"""Most words on ends that the scheduler has not noticed yet."""


def is_exit_expected(node: Node | None) -> bool:
    """Return whether the end of a node's worker is its owner's doing rather than a task's."""
    return node is not None and node.harvest is not HarvestState.AVAILABLE


@dataclass(slots=True, eq=False)
class WorkerDeath:
    """The end of a worker that nobody had expected."""

    node: str
    worker: WorkerState
    died_at: float
    """Monotonic seconds."""
    keys: list[Key]
    """The tasks that it had."""
    reason: str = ""
    """In words, such as ``was killed by SIGSEGV``; empty while nobody has said."""


def in_words(deaths: Iterable[WorkerDeath]) -> str:
    """Return on which nodes workers ended, and how, the first one first."""
    return ", then ".join(f"the worker of {death.node} {death.reason or 'vanished'}" for death in deaths)


class FailureAttribution:
    """The blame on one scheduler."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        losses: FailureLog,
        constrained: ConstrainedQueue,
        report: EventReporter,
    ) -> None:
        self._scheduler, self._roster, self._losses, self._constrained = adapter.scheduler, roster, losses, constrained
        self._report, self._soon = report, adapter.defer(self.resolve_blocked)
        self.has_driver = False
        """Whether a driver is connected that relays the exit status of workers."""
        self._open: dict[str, WorkerDeath] = {}
        """Deaths of which it may still turn out that no task did it, by the worker's address."""
        self._of: dict[Key, list[WorkerDeath]] = {}
        """By key, the deaths that a task is blamed for."""
        self._early: dict[str, tuple[str, str]] = {}
        """By address: node and last word of workers that the scheduler still believes in."""
        self.blocked: dict[Key, bool] = {}
        """Tasks that have ended one worker too many, and whether one of those turned out not to be their fault."""

    def record_death(self, place: WorkerInfo) -> None:
        """A worker is about to go that nobody expected to; Dask is about to blame its tasks."""
        address, limit = place.address, self._scheduler.allowed_failures
        tasks = list(place.worker.processing)
        death = WorkerDeath(place.name, place.worker, time.monotonic(), [ts.key for ts in tasks])
        self._open[address] = death
        for ts in tasks:
            self._of.setdefault(ts.key, []).append(death)
            if ts.suspicious >= limit:
                # With this one Dask would give it up at once.
                task_state.set_suspicious(ts, limit - 1)
                self.blocked[ts.key] = False
                self._constrained.block(ts.key)
        node, how = self._early.pop(address, ("", ""))
        if how:
            self.record_exit_reason(node, address, how)
        if self.blocked:
            self._soon()

    def record_exit_reason(self, node: str, address: str, how: str) -> None:
        """The agent of `node` says how its worker at `address` ended."""
        death = self._open.get(address)
        if death is None:
            self._early[address] = node, how
            if len(self._early) > EARLY:
                del self._early[next(iter(self._early))]
        elif death.node == node:
            death.reason = how
            self._losses.update_cause(node, f"its worker {how}", death.keys)
            self._soon()

    def review_deaths(self) -> None:
        """Called once a second: take back the blame for what was no task's fault.

        The word of that comes by the driver, a little later than the end itself.
        """
        now = time.monotonic()
        for address, death in list(self._open.items()):
            node = self._roster.nodes.get(death.node)
            innocent = node is None or node.health is not Health.ALIVE or is_exit_expected(node)
            if innocent or now - death.died_at >= VERDICT_SECONDS:
                del self._open[address]
            if innocent:
                self._absolve(
                    death, describe_worker_loss(node, False) if is_exit_expected(node) else "its machine is gone"
                )
        if self._of:
            self._of = {key: deaths for key, deaths in self._of.items() if key in self._scheduler.tasks}
        self.resolve_blocked()

    def _absolve(self, death: WorkerDeath, cause: str) -> None:
        self._losses.update_cause(death.node, cause, death.keys)
        for ts in filter(None, map(self._scheduler.tasks.get, death.keys)):
            if death not in (deaths := self._of.get(ts.key, [])):
                continue  # another task of that name
            deaths.remove(death)
            if self.blocked.get(ts.key) is False:
                self.blocked[ts.key] = True
            elif ts.suspicious:
                task_state.set_suspicious(ts, ts.suspicious - 1)
            task_state.decrement_prefix_suspicious(ts)

    def resolve_blocked(self) -> None:
        """Let those tasks fail whose workers' ends are all known, or will not be, and the others run again."""
        now = time.monotonic()
        for key, innocent in list(self.blocked.items()):
            ts, deaths = self._scheduler.tasks.get(key), self._of.get(key, [])
            may_hear = self.has_driver and any(
                not death.reason and now - death.died_at < LAST_WORD_SECONDS for death in deaths
            )
            if ts is not None and not innocent and may_hear:
                continue
            del self.blocked[key]
            if ts is None:
                continue
            if not innocent:
                self._give_up(ts, deaths)
            self._constrained.unblock(ts)

    def _give_up(self, ts: TaskState, deaths: list[WorkerDeath]) -> None:
        limit = self._scheduler.allowed_failures + 1
        task_state.set_suspicious(ts, limit)
        error = KilledWorker(ts.key, deaths[-1].worker.clean(), limit - 1)
        text = in_words(deaths)
        # A note travels with Dask's own exception to clients that have no computemesh.
        error.add_note(f"How they ended: {text}.")
        logger.error("%s is given up, %d workers died while they had it: %s", ts.key, limit, text)
        self._report("task-abandoned", f"{ts.key} is given up: {text}", deaths[-1].node, {"key": str(ts.key)})
        self._constrained.fail(ts, error)
