"""Decides which running tasks migrate and where, and tracks each migration.

Workers report the task processes that can migrate. Agents transfer the processes, and the driver relays their messages.
The restored process becomes a duplicate attempt of the task. See `state_machine` for the steps.
`recovery.attempts` defines duplicate and primary attempts. `harvest` is the node's sharing state (see `HarvestState`).
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.models.node import HarvestState, Health, Node
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import PROCESS_STARTED_OP
from computemesh.protocol.scheduler import MigrationRequest, MigrationStatusRelay, ResolveMigrationRequest
from computemesh.scheduler_plugin.allocation.demand import AttemptRequest
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerRemoval
from computemesh.scheduler_plugin.compat.task_state import get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptOutcome
from computemesh.scheduler_plugin.diagnostics.notices import notify_clients
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.migration.rebalancer import Rebalancer
from computemesh.scheduler_plugin.migration.snapshots import SnapshotCoordinator
from computemesh.scheduler_plugin.migration.state_machine import (
    MigrationAction,
    MigrationEvent,
    MigrationPhase,
    can_post_copy,
    get_eviction_reason,
    transition,
)
from computemesh.scheduler_plugin.placement.constraints import ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointTracker
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_MIGRATIONS_PER_NODE = 2
"""Concurrent migrations from or to one node. Each reads or writes all memory of a task."""
SHORT_TASK_DURATION = 2.0
"""Average duration, in seconds, up to which a task is expected to free its slot soon."""
MAX_SCANNED_TASKS = 100
"""Tasks to inspect per worker. Tasks further back in its queue occupy no slot."""
TRANSFER_TIMEOUT = 900.0
ARRIVAL_TIMEOUT = 15.0
"""Seconds to wait after the source has sent everything or is lost. Both copies are frozen during this time."""
ACK_TIMEOUT = 1.0
"""Seconds for a suspected node to acknowledge a migration. After that, the task can be duplicated instead."""
ALLOCATION_TIMEOUT = 30.0
"""Seconds that a requested migration waits for a slot on a node that is not allocated to the cluster."""
ALLOCATION_POLL_INTERVAL = 0.05
RETRY_DELAY = 10.0
"""Seconds before a failed migration is retried. The delay doubles with each failure."""
MAX_RETRY_DELAY = 600.0
MAX_RESOLUTIONS = 1_000  # decisions remembered for agents that missed them
RESTART_STATES = frozenset({"waiting", "no-worker", "queued", "processing"})


@dataclass(slots=True, eq=False)
class MigratableTask:
    """The process of a running task that can migrate."""

    name: str  # identifies the process in messages to agents
    address: str
    """Address of the worker."""
    run_id: int
    failures: int = 0
    retry_at: float = 0.0
    """Monotonic time before which the task is not migrated automatically."""
    avoid_until: dict[str, float] = field(default_factory=dict)
    """Targets that failed, each with the monotonic time until which it is avoided."""
    blocker: str = ""
    """The reason that the task cannot migrate, as last reported to its clients."""


class TargetSelector:
    """Chooses the target of a migration.

    A target normally needs a free slot, but a busy cluster never has one. An *urgent* migration therefore also accepts
    a worker that runs short tasks. The migrated task stays frozen until one of them finishes, and then takes its slot
    ahead of the queue.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        policy: PlacementPolicy,
        duplicates: DuplicateAttempts,
        migratable: Mapping[Key, MigratableTask],
        in_progress: Mapping[Key, ActiveMigration],
        clock: Callable[[], float],
    ) -> None:
        self._scheduler, self._registry, self._policy, self._duplicates = scheduler, registry, policy, duplicates
        self._migratable, self._in_progress, self._clock = migratable, in_progress, clock

    def get_candidates(self) -> dict[Key, str]:
        """Return the worker address of each task that could start a migration."""
        return {key: process.address for key, process in self._migratable.items() if key not in self._in_progress}

    def find_target(self, key: Key, urgent: bool = False) -> WorkerInfo | None:
        """Return the target for an automatic migration, or None if the task must stay for now."""
        process = self._migratable[key]
        info = self._registry.workers.get(process.address)
        if (
            info is None
            or key in self._in_progress
            or self._clock() < process.retry_at
            or self._count_migrations()[info.name] >= MAX_MIGRATIONS_PER_NODE
        ):
            return None
        best = self._select(self._scheduler.tasks[key], process, info, urgent)
        return best if best is not None and process.avoid_until.get(best.name, 0.0) <= self._clock() else None

    def _count_migrations(self) -> Counter[str]:
        return Counter(
            name for migration in self._in_progress.values() for name in (migration.source, migration.target)
        )

    def _select(self, ts: TaskState, process: MigratableTask, source: WorkerInfo, urgent: bool) -> WorkerInfo | None:
        workers, busy, now = self._registry.workers, self._count_migrations(), self._clock()
        candidates = [
            ws
            for ws in self._policy.sample_workers(self._policy.get_candidates(ts, exclude=source.worker))
            if (info := workers.get(ws.address)) is not None
            and not self._check_target(ts, info, urgent)
            and busy[info.name] < MAX_MIGRATIONS_PER_NODE
        ]

        def cost(ws: WorkerState) -> tuple[float, ...]:
            return process.avoid_until.get(workers[ws.address].name, 0.0) > now, *self._policy.worker_objective(ts, ws)

        best = min(candidates, key=cost, default=None)
        return workers[best.address] if best is not None else None

    def _check_target(self, ts: TaskState, info: WorkerInfo, urgent: bool) -> str:
        """Return the reason that a worker cannot receive the task, or an empty string."""
        ws = info.worker
        if info.node is None or not info.node.accepts_migrations:
            return "does not accept migrations (run `mesh doctor` on it for details)"
        if info.unschedulable_reasons:
            return info.unschedulable_reasons[0]
        if ws not in self._scheduler.running:
            return f"has a worker that is {ws.status.name}"
        # Dask does not count the slots of duplicate attempts, or the additional slots of multi-core tasks.
        reserved, assigned = info.duplicate_slots + info.extra_slots, len(ws.processing) - len(ws.long_running)
        slots = ws.nthreads if info.has_slots else 0
        if reserved + assigned >= slots and not (urgent and reserved + _count_long_tasks(ws) < slots):
            return "has no free slot"
        if ts in ws.executing or ws.address in self._duplicates.by_key.get(ts.key, ()):
            return "already has an attempt of this task"
        if ws not in self._policy.get_candidates(ts):
            return "does not meet the task's requirements or lacks free capacity"
        return ""

    def awaits_allocation(self, ts: TaskState, process: MigratableTask, node: str) -> bool:
        """Return whether `node`, or any node if it is empty, can receive the task only after getting more slots."""
        registry, source = self._registry, self._registry.workers[process.address]
        workers = {info.name: info for info in registry.workers.values()}
        options = self._policy.get_options(ts)
        candidates = [
            workers.get(name)
            for name, other in registry.nodes.items()
            if node in ("", name) and name != source.name and other.accepts_migrations and other.slots is not None
            if registry.is_available(other) and registry.can_run(options, other)
        ]
        if any(info is not None and not self._check_target(ts, info, urgent=True) for info in candidates):
            return False
        return any(info is None or not info.has_slots or info.worker.nthreads < info.max_threads for info in candidates)

    def resolve_target(self, ts: TaskState, process: MigratableTask, source: WorkerInfo, node: str) -> WorkerInfo:
        """Return the worker of the node that a user requested, or the best worker if `node` is empty.

        Raises
        ------
        ComputeMeshError
            If there is no such worker, or it cannot receive the task.
        """
        if not node:
            best = self._select(ts, process, source, urgent=True)
            if best is None:
                raise ComputeMeshError(f"No other node can take {ts.key} now. Run `mesh why` to see the reasons.")
            return best
        info = self._registry.get_by_name(node)
        if info is None:
            raise ComputeMeshError(f"{node} has no worker of this cluster. Run `mesh nodes` to list nodes.")
        if info is source:
            raise ComputeMeshError(f"{ts.key} is already running on {node}. Choose another node.")
        if reason := self._check_target(ts, info, urgent=True):
            raise ComputeMeshError(f"Cannot migrate {ts.key}: {node} {reason}.")
        return info


def _accepts_migration(requested: str, node: Node) -> bool:
    return node.accepts_migrations and requested in ("", node.name)


def _count_long_tasks(ws: WorkerState) -> int:
    """Count the worker's tasks whose average duration is long or unknown."""
    tasks = (ts for ts in islice(ws.processing, MAX_SCANNED_TASKS) if ts not in ws.long_running)
    return sum(not 0 <= ts.prefix.duration_average <= SHORT_TASK_DURATION for ts in tasks)


@dataclass(slots=True, eq=False)
class ActiveMigration:
    """A migration in progress. `source` and `target` are node names. Times are monotonic."""

    transfer_id: str
    ts: TaskState
    process: MigratableTask
    source: str
    target: str
    target_address: str
    reason: str
    started_at: float
    deadline: float
    phase: MigrationPhase = MigrationPhase.TRANSFER
    replaced_worker: str = ""
    """Address of the worker that had the primary attempt before the target was promoted."""
    frozen_seconds: float = 0.0
    """Downtime before the process arrived."""
    arrived_at: float = 0.0
    resumed_at: float = 0.0
    """Zero until the process runs on the target."""
    post_copy: bool = False  # whether the process resumes before all its memory has arrived
    memory_complete: bool = False
    """Whether the target has all memory pages."""
    error: str = ""
    rejected: bool = False
    """Whether the target rejected the process before it was frozen."""
    acknowledged: bool = False
    """Whether the source confirmed the request."""
    finished: asyncio.Future[None] | None = None
    """Set only if a caller waits for the migration."""


class MigrationCoordinator:
    """Starts migrations, and executes the actions of their state machines."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        policy: PlacementPolicy,
        constraints: ConstraintIndex,
        duplicates: DuplicateAttempts,
        speculation: SpeculationPolicy,
        checkpoints: CheckpointTracker,
        report: EventReporter,
        # Takes the key, worker, save time, seconds from save to failure and a snapshot flag. Returns seconds lost.
        record_resume: Callable[[Key, str, float, float, bool], float],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._scheduler, self._registry = adapter.scheduler, registry
        self._duplicates, self._report = duplicates, report
        self._can_duplicate, self._checkpoints = speculation.can_duplicate, checkpoints
        self._clock = clock
        self.task_moved: Hook[Key] = Hook()
        """Called when a running task has changed workers, which involves no Dask transition."""
        self.target_requested: Hook[[]] = Hook()
        """Called when `iter_requests` has a new item."""
        self.send_to_driver: Callable[[Message], None] | None = None
        """None if the scheduler has no driver."""
        self.driver_offline = False
        """While True, messages are queued for the next driver and no migration starts."""
        self.migratable: dict[Key, MigratableTask] = {}
        self.in_progress: dict[Key, ActiveMigration] = {}
        self._awaiting_slots: list[tuple[TaskState, str]] = []
        """Requested migrations that wait for a slot, with the requested node or an empty string."""
        self._resolutions: OrderedDict[tuple[str, str], bool] = OrderedDict()
        """Whether to resume a copy, by transfer ID and node. Used to repeat a decision that an agent missed."""
        self.snapshots = SnapshotCoordinator(
            adapter, registry, constraints, self.migratable, self.in_progress, report, self._send, record_resume, clock
        )
        self._targets = TargetSelector(
            adapter.scheduler, registry, policy, duplicates, self.migratable, self.in_progress, clock
        )
        self._rebalancer = Rebalancer(
            adapter.scheduler, registry, constraints, self._targets.get_candidates, self._targets.find_target
        )
        self._rebalance_enabled = config.get("placement.rebalance")
        self._rebalancer.throttled = speculation.throttled
        adapter.add_handlers({PROCESS_STARTED_OP: self.on_process_started}, stream=True)

    def on_process_started(self, key: Key, run_id: int, name: str, worker: str) -> None:
        """Handle a worker's report that a migratable process has started or resumed."""
        ts, migration = self._scheduler.tasks.get(key), self.in_progress.get(key)
        if ts is None or ts.run_id != run_id or ts.processing_on is None or ts.processing_on.address != worker:
            return
        self.migratable[key] = MigratableTask(name, worker, run_id)
        self.snapshots.on_process_started(ts, name, self._registry.workers[worker])
        if migration is not None and migration.target_address == worker and migration.process.name == name:
            migration.resumed_at = self._clock()
            self._complete_if_ready(migration)

    def on_transition(self, key: Key, finish: str) -> None:
        """Update the snapshots and the migration of a task that changed state."""
        self.snapshots.on_transition(key, finish)
        if finish == "released":
            return  # another transition follows
        self.migratable.pop(key, None)
        migration = self.in_progress.get(key)
        # If the task restarts because its source was lost, the process in transit can still replace that attempt.
        restarts = finish in RESTART_STATES
        if migration is not None and not (restarts and migration.phase is MigrationPhase.TRANSFER_ORPHANED):
            if migration.resumed_at and not restarts:
                self._report_success(migration)  # the task finished before post-copy did
            self._apply(migration, MigrationEvent.TASK_ENDED)

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Fail the migrations to the worker, and shorten the deadline of those from it."""
        address = removal.worker.address
        if (info := self._registry.workers.get(address)) is not None:
            self.snapshots.before_worker_removal(info)
        for migration in list(self.in_progress.values()):
            if migration.target_address == address:
                self._fail(migration, f"{migration.target} has left")
            elif migration.process.address == address:
                self._apply(migration, MigrationEvent.SOURCE_LOST)
                migration.deadline = min(migration.deadline, self._clock() + ARRIVAL_TIMEOUT)

    def on_attempt_failed(self, key: Key, worker: str) -> None:
        """Fail a migration if its attempt on the target has failed."""
        migration = self.in_progress.get(key)
        if (
            migration is not None
            and migration.target_address == worker
            and migration.phase in (MigrationPhase.RESUMING, MigrationPhase.RESUMING_ORPHANED)
        ):
            self._fail(migration, f"{migration.target} could not resume the task")

    def handle_status(self, status: MigrationStatusRelay) -> None:
        """Handle a status from an agent, or from the driver on its behalf. See `MigrationStatus` for the phases."""
        if self.snapshots.handle_status(status):
            return
        migration = next(
            (migration for migration in self.in_progress.values() if migration.transfer_id == status.transfer_id), None
        )
        if migration is None or status.node not in (migration.source, migration.target):
            if status.phase not in ("started", "failed"):
                # The migration is over, but the agent missed the decision.
                resume = self._resolutions.get((status.transfer_id, status.node), False)
                self._resolve(status.transfer_id, status.node, resume=resume)
        elif status.phase == "started":
            migration.acknowledged = True
        elif status.phase == "failed":
            migration.rejected = status.data.get("fault") == "target"
            if status.data.get("fault") == "task":
                self._report_blocker(migration, status.text)
            self._fail(migration, status.text or "the agent reported no reason")
        elif status.phase == "sent":
            migration.deadline = min(migration.deadline, self._clock() + ARRIVAL_TIMEOUT)
        elif status.phase == "arrived" and status.node == migration.target:
            migration.memory_complete = not status.data.get("post_copy")
            if migration.phase in (MigrationPhase.TRANSFER, MigrationPhase.TRANSFER_ORPHANED):
                migration.post_copy = not migration.memory_complete
                self._on_arrived(migration, status.data)
            else:
                self._complete_if_ready(migration)

    def on_driver_reconnected(self) -> None:
        """Fail the migrations that the previous driver may not have forwarded. Agents resend their last status."""
        self.driver_offline = False
        for migration in list(self.in_progress.values()):
            if not migration.acknowledged:
                self._fail(migration, "the driver exited before forwarding the request")

    def _on_arrived(self, migration: ActiveMigration, data: dict[str, Any]) -> None:
        if self._scheduler.workers.get(migration.target_address) is None:
            self._fail(migration, f"{migration.target} has left")
        elif migration.ts.state != "processing" or get_worker(migration.ts).address == migration.target_address:
            # The task has finished, or has restarted on the target.
            self._apply(migration, MigrationEvent.TASK_ENDED)
        else:
            migration.frozen_seconds, migration.arrived_at = float(data.get("downtime", 0.0)), self._clock()
            self._apply(migration, MigrationEvent.ARRIVED)

    def _complete_if_ready(self, migration: ActiveMigration) -> None:
        if migration.resumed_at and migration.memory_complete:
            self._apply(migration, MigrationEvent.RESUMED)

    def _fail(self, migration: ActiveMigration, reason: str) -> None:
        migration.error = reason
        self._apply(migration, MigrationEvent.FAILED)

    def _apply(self, migration: ActiveMigration, event: MigrationEvent) -> None:
        phase, actions = transition(migration.phase, event)
        if phase is None:
            # Remove it first, because the actions can call back into this class.
            del self.in_progress[migration.ts.key]
            if migration.phase in (MigrationPhase.TRANSFER, MigrationPhase.TRANSFER_ORPHANED):
                self._duplicates.release_slot(migration.ts.key, migration.target_address)
        else:
            migration.phase = phase
        for action in actions:
            self._execute(migration, action)
        if phase is None and migration.finished is not None and not migration.finished.done():
            migration.finished.set_result(None)

    def _execute(self, migration: ActiveMigration, action: MigrationAction) -> None:
        ts = migration.ts
        match action:
            case MigrationAction.PROMOTE_TARGET:
                migration.replaced_worker = get_worker(ts).address
                runtime = self._clock() - migration.started_at
                self._duplicates.adopt(
                    ts, migration.target_address, {"name": migration.process.name, "runtime": runtime}
                )
            case MigrationAction.DEMOTE_TARGET:
                self._duplicates.abandon_primary(ts, migration.target_address)
            case MigrationAction.RELEASE_REPLACED:
                self._duplicates.cancel_duplicate(
                    ts, migration.replaced_worker, AttemptOutcome.MIGRATED, migration.target
                )
                self.task_moved(ts.key)
            case MigrationAction.RESUME_SOURCE | MigrationAction.KILL_SOURCE:
                self._resolve(migration.transfer_id, migration.source, resume=action is MigrationAction.RESUME_SOURCE)
            case MigrationAction.KILL_TARGET:
                self._resolve(migration.transfer_id, migration.target, resume=False)
            case MigrationAction.REPORT_SUCCESS:
                self._report_success(migration)
            case MigrationAction.REPORT_FAILURE:
                self._report_failure(migration)

    def _resolve(self, transfer_id: str, node: str, *, resume: bool) -> None:
        """Tell a node to resume or kill its frozen copy of the process."""
        self._resolutions[transfer_id, node] = resume
        if len(self._resolutions) > MAX_RESOLUTIONS:
            self._resolutions.popitem(last=False)
        self._send(ResolveMigrationRequest(transfer_id=transfer_id, node=node, resume=resume))

    def _send(self, message: Message) -> None:
        if self.send_to_driver is not None:
            self.send_to_driver(message)

    def _report_success(self, migration: ActiveMigration) -> None:
        downtime = round(migration.frozen_seconds + migration.resumed_at - migration.arrived_at, 3)
        details = f"{downtime:.1f} s downtime" + (", post-copy" if migration.post_copy else "")
        text = f"{migration.ts.key} migrated from {migration.source} to {migration.target} ({details})"
        text += f": {migration.reason}"
        data = {
            "key": str(migration.ts.key),
            "from": migration.source,
            "to": migration.target,
            "seconds": downtime,
            "reason": migration.reason,
            "post_copy": migration.post_copy,
        }
        self._report("migration-completed", text, migration.target, data)

    def _report_failure(self, migration: ActiveMigration) -> None:
        process = self.migratable.get(migration.ts.key, migration.process)
        process.failures = migration.process.failures + 1
        until = self._clock() + min(MAX_RETRY_DELAY, RETRY_DELAY * 2 ** (process.failures - 1))
        process.avoid_until = {**migration.process.avoid_until, migration.target: until}
        if not migration.rejected:  # after a rejection, another target is tried immediately
            process.retry_at = until
        text = f"{migration.ts.key} failed to migrate from {migration.source} to {migration.target}: {migration.error}"
        data = {
            "key": str(migration.ts.key),
            "from": migration.source,
            "to": migration.target,
            "reason": migration.reason,
        }
        self._report("migration-failed", text, migration.source, {**data, "error": migration.error})

    def _report_blocker(self, migration: ActiveMigration, reason: str) -> None:
        """Notify the task's clients once per distinct reason."""
        if migration.process.blocker != reason:
            migration.process.blocker = reason
            notify_clients(self._scheduler, migration.ts, f"{migration.ts.key} cannot migrate: {reason}")

    def reconcile(self) -> None:
        """Check timeouts and start new migrations. Called every second and when nodes change."""
        now, workers = self._clock(), self._registry.workers
        self.snapshots.reconcile()
        for migration in list(self.in_progress.values()):
            target = workers.get(migration.target_address)
            if target is not None and target.node is not None and target.node.harvest is not HarvestState.AVAILABLE:
                if migration.phase is not MigrationPhase.RESUMING_ORPHANED:
                    self._fail(migration, f"{migration.target} was reclaimed by its owner")
            elif (
                migration.phase in (MigrationPhase.TRANSFER, MigrationPhase.TRANSFER_ORPHANED)
                and now > migration.deadline
            ):
                self._fail(migration, "the transfer timed out")
            elif self._ack_timed_out(migration, now):
                self._fail(migration, f"{migration.source} is not responding")
            elif (
                migration.phase is MigrationPhase.RESUMING
                and not migration.resumed_at
                and now > migration.arrived_at + ARRIVAL_TIMEOUT
            ):
                self._fail(migration, f"{migration.target} had no free thread")
            elif migration.phase is MigrationPhase.RESUMING and now > migration.arrived_at + TRANSFER_TIMEOUT:
                self._fail(migration, "the post-copy memory transfer timed out")
        for key, process in list(self.migratable.items()):
            info = workers.get(process.address)
            reason = "" if info is None else self._get_eviction_reason(info)
            if reason and (target := self._targets.find_target(key, urgent=True)) is not None:
                self._start(key, target, reason)
        if self._rebalance_enabled:
            for key, target, reason in self._rebalancer.propose(now):
                self._start(key, target, reason)

    def iter_requests(self) -> Iterator[AttemptRequest]:
        """Yield the migrations that wait for a target."""
        for ts, name in self._awaiting_slots:
            yield AttemptRequest(ts, accepts=partial(_accepts_migration, name))
        for key, process in self.migratable.items():
            info = self._registry.workers.get(process.address)
            if info is not None and key not in self.in_progress and self._get_eviction_reason(info):
                yield AttemptRequest(self._scheduler.tasks[key], accepts=partial(_accepts_migration, ""))

    def _get_eviction_reason(self, info: WorkerInfo) -> str:
        # A node is in `forced_reasons` while the scheduler drains it.
        return get_eviction_reason(info.node, info.name in self._registry.forced_reasons, self._registry.limits)

    def _ack_timed_out(self, migration: ActiveMigration, now: float) -> bool:
        if (
            migration.acknowledged
            or migration.phase is not MigrationPhase.TRANSFER
            or now < migration.started_at + ACK_TIMEOUT
        ):
            return False
        node = self._registry.nodes.get(migration.source)
        return node is not None and node.health is Health.SUSPECTED

    def on_checkpoint_replicated(self, key: Key) -> None:
        """Restart a task elsewhere from its new checkpoint, if it must leave its node and cannot migrate."""
        ts, process = self._scheduler.tasks.get(key), self.migratable.get(key)
        info = self._registry.workers.get(ts.processing_on.address) if ts is not None and ts.processing_on else None
        can_migrate = process is not None and not process.failures
        if ts is None or info is None or not self._registry.runs_in_process(ts, info.name) or can_migrate:
            return
        reason = self._get_eviction_reason(info)
        if reason and self._can_duplicate(ts) and self._duplicates.replace(ts, reason):
            self._checkpoints.record_interruption(key)
            self.task_moved(key)

    def _start(self, key: Key, target: WorkerInfo, reason: str) -> ActiveMigration | None:
        if self.send_to_driver is None or self.driver_offline:
            return None
        ts, process, now = self._scheduler.tasks[key], self.migratable[key], self._clock()
        source = self._registry.workers[process.address]
        transfer_id = secrets.token_hex(8)
        migration = self.in_progress[key] = ActiveMigration(
            transfer_id, ts, process, source.name, target.name, target.address, reason, now, now + TRANSFER_TIMEOUT
        )
        self._duplicates.reserve_slot(ts, target.address)
        post_copy = can_post_copy(source.node, self._registry.limits)
        self.send_to_driver(
            MigrationRequest(
                transfer_id=transfer_id, name=process.name, source=source.name, target=target.name, post_copy=post_copy
            )
        )
        return migration

    async def migrate(self, key: Key, node: str = "") -> dict[str, Any]:
        """Migrate a running task to `node`, by default to the best node, and wait for the outcome.

        Raises
        ------
        ComputeMeshError
            If the migration is impossible or fails. The task then continues on its node.
        """
        await self._wait_for_slot(key, node)
        ts, process = self._scheduler.tasks.get(key), self.migratable.get(key)
        if ts is None or ts.state != "processing":
            raise ComputeMeshError(f"{key} is not running. Run `mesh task` to see its state.")
        if process is None:
            raise ComputeMeshError(
                f"{key} is not migratable. Submit it with `@mesh.task(migrate=True)` or `%%mesh --migrate`, "
                "and check with `mesh doctor` that its node supports migration."
            )
        if key in self.in_progress:
            raise ComputeMeshError(f"{key} is already migrating to {self.in_progress[key].target}. Try again later.")
        source = self._registry.workers[process.address]
        migration = self._start(key, self._targets.resolve_target(ts, process, source, node), "requested by a user")
        if migration is None:
            raise ComputeMeshError("Migration requires a running driver. Start it with `mesh up`.")
        migration.finished = asyncio.get_running_loop().create_future()
        await migration.finished
        if migration.error:
            raise ComputeMeshError(f"Migration failed, and {key} continues on {source.name}: {migration.error}")
        migrated = bool(migration.resumed_at)
        return {"key": str(key), "from": migration.source, "to": migration.target, "migrated": migrated}

    async def _wait_for_slot(self, key: Key, node: str) -> None:
        if key not in self.migratable or key in self.in_progress:
            return
        ts, deadline = self._scheduler.tasks[key], time.monotonic() + ALLOCATION_TIMEOUT
        self._awaiting_slots.append((ts, node))
        self.target_requested()
        try:
            while time.monotonic() < deadline:
                process = self.migratable.get(key)
                if process is None or not self._targets.awaits_allocation(ts, process, node):
                    return
                await asyncio.sleep(ALLOCATION_POLL_INTERVAL)
        finally:
            self._awaiting_slots.remove((ts, node))

    def cancel(self, key: Key) -> None:
        """Abort the transfer of a task, so that a signal reaches it on the source node."""
        migration = self.in_progress.get(key)
        if migration is not None and migration.phase is MigrationPhase.TRANSFER:
            self._fail(migration, "the task was stopped")
