"""The subsystems of the plugin. Each one builds a group of components and connects them.

A subsystem depends only on those that precede it in this module. Notifications in the opposite direction use a `Hook`.
`PlacementPolicy` defines `withheld` and `reserved` workers, and `recovery.attempts` defines duplicates.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from dask.typing import Key

from computemesh import config
from computemesh.scheduler_plugin.allocation.demand import DemandTracker
from computemesh.scheduler_plugin.allocation.reporter import DemandReporter
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.shuffle import ShuffleAdapter
from computemesh.scheduler_plugin.compat.stealing import StealingAdapter
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.diagnostics.job_audit import JobAudit
from computemesh.scheduler_plugin.diagnostics.job_progress import JobProgressReporter, JobTracker
from computemesh.scheduler_plugin.diagnostics.observer import TaskObserver
from computemesh.scheduler_plugin.diagnostics.rpc import SchedulerQueries
from computemesh.scheduler_plugin.diagnostics.task_logs import TaskLogFetcher
from computemesh.scheduler_plugin.diagnostics.tasks import RunningTasks, TaskDetails, TaskRecords
from computemesh.scheduler_plugin.migration.coordinator import MigrationCoordinator
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.queue import ConstrainedQueue, EventReporter
from computemesh.scheduler_plugin.placement.slots import SlotTracker
from computemesh.scheduler_plugin.placement.stealing import StealingPolicy
from computemesh.scheduler_plugin.recovery.adoption import Adoption
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointTracker
from computemesh.scheduler_plugin.recovery.failure_attribution import FailureAttribution
from computemesh.scheduler_plugin.recovery.partitions import PartitionHandler
from computemesh.scheduler_plugin.recovery.quorum import QuorumValidator, ResultComparator
from computemesh.scheduler_plugin.recovery.result_replication import (
    ReplicaPlacement,
    ReplicationConfig,
    ResultReplicator,
)
from computemesh.scheduler_plugin.recovery.speculation import SpeculationConfig, SpeculationPolicy
from computemesh.scheduler_plugin.recovery.workspace import WorkspaceRetry
from computemesh.scheduler_plugin.workers.drain import NodeDrainer
from computemesh.scheduler_plugin.workers.eligibility import EligibilityFilter
from computemesh.scheduler_plugin.workers.external import HeartbeatReader
from computemesh.scheduler_plugin.workers.preemption import PreemptionHandler
from computemesh.scheduler_plugin.workers.reconnect import TaskReattachment
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry
from computemesh.scheduler_plugin.workers.restart import WorkerRestarter


@dataclass(frozen=True)
class PluginContext:
    """The objects that all subsystems share."""

    adapter: SchedulerAdapter
    registry: WorkerRegistry
    report: EventReporter


class PlacementSubsystem:
    """Chooses a worker for each task, and queues tasks whose requirements cannot be met yet."""

    def __init__(self, context: PluginContext, audit: JobAudit, random: Random) -> None:
        adapter, registry, scheduler = context.adapter, context.registry, context.adapter.scheduler
        self._scheduler = scheduler
        self.constraints = ConstraintIndex(registry)
        max_candidates = config.get("placement.max-candidates")
        self.policy = PlacementPolicy(adapter, registry, self.constraints, max_candidates, random)
        self.slots = SlotTracker(adapter, registry, self.policy.reserved)
        self.queue = ConstrainedQueue(adapter, registry, self.constraints, context.report)
        self.history = PlacementHistory(config.get("placement.history-size"))
        self.observer = TaskObserver(scheduler, registry, registry.speeds, self.policy, self.history, audit)
        self.fill_slots_soon = adapter.defer(self._fill_slots)

        # Registered first, so that it runs after Dask's own slot accounting is restored.
        adapter.on_close(self._restore_hidden_slots)
        adapter.on_close(registry.restore_threads)
        adapter.override_placement(self.policy, self.slots.check_idle_saturated, self.queue.bulk_schedule)
        self.stealing = StealingAdapter(adapter)
        self.stealing.override(
            StealingPolicy(
                scheduler,
                self.stealing,
                registry,
                self.constraints,
                self.policy,
                self.queue.start_waiting_soon,
                self.observer.record_placement,
            )
        )
        shuffle = scheduler.extensions.get("shuffle")
        self.shuffle = None if shuffle is None else ShuffleAdapter(adapter, shuffle, self.policy.get_shuffle_workers)
        self._balance_soon = adapter.defer(self.stealing.balance)

    def on_workers_changed(self, workers: list[WorkerInfo]) -> None:
        """Retry queued tasks."""
        if grown := self.slots.update(workers):
            self.queue.start_unconstrained_soon()
        self.queue.check_allowlists()
        self.queue.report_unschedulable()
        self.queue.start_waiting_soon()
        self.fill_slots_soon()
        if grown:
            self._balance_soon()

    def on_worker_removed(self, info: WorkerInfo) -> None:
        """Forget the worker's free slots."""
        self.policy.withheld.discard(info.worker)
        self.policy.reserved.discard(info.worker)

    def tick(self) -> None:
        """Apply newly learned speeds, and reconsider slow workers that were left idle."""
        self.observer.update_speeds()
        if self.policy.withheld:
            self.fill_slots_soon()

    def _fill_slots(self) -> None:
        if self.policy.withheld:
            self.policy.release_withheld()
        if self._scheduler.queued:
            self._scheduler.stimulus_queue_slots_maybe_opened(stimulus_id=f"mesh-queue-{time.time()}")
        if self.constraints.waiting:
            self.queue.start_waiting_soon()

    def _restore_hidden_slots(self) -> None:
        for ws in self.policy.withheld | self.policy.reserved:
            if self._scheduler.workers.get(ws.address) is ws:
                self._scheduler.check_idle_saturated(ws)


class RecoverySubsystem:
    """Protects tasks and results from node failures, and records the outcome of attempts."""

    def __init__(self, context: PluginContext, placement: PlacementSubsystem, jobs: JobTracker) -> None:
        adapter, registry, report = context.adapter, context.registry, context.report
        scheduler, constraints, policy = adapter.scheduler, placement.constraints, placement.policy
        self._scheduler, self._constraints = scheduler, constraints
        self.history = AttemptHistory(scheduler, registry, placement.history, jobs.get_stage_id)
        self.failures = FailureLog(scheduler, placement.history.get_time, report, self.history, jobs)
        self.attribution = FailureAttribution(adapter, registry, self.failures, placement.queue, report)
        self.duplicates = DuplicateAttempts(
            scheduler, registry, constraints, policy, self.history, placement.stealing, placement.fill_slots_soon
        )
        self.speculation = SpeculationPolicy(
            adapter, registry, constraints, self.duplicates, SpeculationConfig.from_config()
        )
        comparator = ResultComparator(scheduler, config.get_bytes("quorum.max-compare-size"))
        self.quorum = QuorumValidator(
            adapter, registry, constraints, self.duplicates, self.speculation, comparator, report
        )
        self.checkpoints = CheckpointTracker(
            adapter, registry, policy.sample_workers, self._get_resumable_duplicates, report, self.record_resume
        )
        self.replicator = ResultReplicator(adapter, registry, policy, ReplicationConfig.from_config())
        self.workspace = WorkspaceRetry(scheduler, registry, placement.queue)
        self.adoption = Adoption(adapter, registry, constraints)

        replicas = ReplicaPlacement(scheduler, registry, self.duplicates, self.replicator)
        adapter.override_replica_placement(replicas.find_recipient, replicas.find_dropper)
        adapter.on_close(self.duplicates.cancel_all)
        # The thief could be a worker that already runs a duplicate.
        placement.stealing.vetoes.append(self.duplicates.has_duplicates)
        self.duplicates.promoted.connect(placement.observer.record_placement)
        placement.observer.runtime_observed.connect(self.speculation.record_runtime)
        self.failures.task_retried.connect(self.checkpoints.record_interruption)

    def on_worker_removed(self, info: WorkerInfo) -> None:
        """Replace the checkpoints, replica attempts and result replicas that the worker had."""
        self.adoption.on_worker_removed(info.address)
        self.checkpoints.on_worker_removed(info.address)
        self.speculation.on_worker_removed()
        self.replicator.on_worker_removed()

    def tick(self) -> None:
        """Check timeouts, detect stragglers and retry pending copies."""
        self.attribution.review_deaths()
        self.adoption.tick()
        self.failures.flush_events()
        self.duplicates.prune_cancelled()
        self.speculation.start_duplicates()
        self.replicator.replicate()
        self.checkpoints.retry_replication()

    def record_resume(self, key: Key, worker: str, saved_at: float, time_lost: float, snapshot: bool = False) -> float:
        """Record that a task resumed from a checkpoint or a process snapshot. Return the seconds of work lost.

        `saved_at` is a Unix time. `time_lost` is the number of seconds between saving and the failure.
        """
        ts = self._scheduler.tasks.get(key)
        run_id = self.duplicates.by_key.get(key, {}).get(worker, ts.run_id if ts is not None else None)
        if run_id is not None:
            self.history.store(self.history.checkpoint_times, run_id, saved_at)
            if snapshot:
                # The restored process reports the start time of its first attempt.
                self.history.record_start(run_id)
        return self.failures.record_resume(key, time_lost, "a process snapshot" if snapshot else "a checkpoint")

    def _get_resumable_duplicates(self, key: Key) -> Iterable[str]:
        """Return the workers whose duplicates may use the task's checkpoints. Quorum replicas must be independent."""
        constraint = self._constraints.by_key.get(key)
        if isinstance(constraint, ConstraintClass) and constraint.options.quorum > 1:
            return ()
        return self.duplicates.by_key.get(key, ())


class LifecycleSubsystem:
    """Pauses, drains and removes workers as their nodes change state, and migrates their running tasks."""

    def __init__(self, context: PluginContext, placement: PlacementSubsystem, recovery: RecoverySubsystem) -> None:
        adapter, registry, scheduler = context.adapter, context.registry, context.adapter.scheduler
        duplicates, failures, speculation = recovery.duplicates, recovery.failures, recovery.speculation
        self._speculation = speculation
        self.heartbeats = HeartbeatReader(scheduler, registry)
        self.drainer = NodeDrainer(scheduler, registry, placement.policy, placement.stealing)
        self.eligibility = EligibilityFilter(adapter, registry, self._on_unschedulable)
        self.partitions = PartitionHandler(scheduler, registry, self.drainer)
        self.preemption = PreemptionHandler(
            scheduler, registry, failures, recovery.attribution, duplicates, speculation.can_duplicate
        )
        self.reattachment = TaskReattachment(adapter, registry, duplicates, failures, speculation.can_reattach)
        self.migration = MigrationCoordinator(
            adapter,
            registry,
            placement.policy,
            placement.constraints,
            duplicates,
            speculation,
            recovery.checkpoints,
            context.report,
            recovery.record_resume,
        )

        self.restarter = WorkerRestarter(adapter, registry)

        adapter.override_rebalance(self.eligibility.rebalance)
        placement.queue.start_waiting_soon.connect(self.drainer.retry_moves)
        self.migration.task_moved.connect(placement.observer.record_placement)
        self.migration.task_moved.connect(lambda key: self.drainer.notify())
        recovery.adoption.process_attached.connect(self.migration.on_process_started)
        duplicates.attempt_failed.connect(self.migration.on_attempt_failed)
        failures.task_retried.connect(self.migration.snapshots.discard)
        recovery.checkpoints.checkpoint_replicated.connect(self.migration.on_checkpoint_replicated)
        speculation.node_unresponsive.connect(self.migration.reconcile)
        speculation.replenish_soon.connect(self.migration.reconcile)
        # A task that is migrating or has a snapshot must not be duplicated.
        speculation.migrating, speculation.snapshotted = self.migration.in_progress, self.migration.snapshots.restorable

    def on_workers_changed(self, workers: list[WorkerInfo]) -> None:
        """Apply the new state of each node to its worker."""
        self.eligibility.apply(workers)
        self.preemption.remove_evicted(workers)
        self.drainer.enforce_restrictions(workers)

    def on_worker_removed(self, info: WorkerInfo) -> None:
        """Complete a drain that waits for the worker, and forget its samples."""
        self.drainer.forget(info)
        self.heartbeats.forget(info)

    def tick(self) -> None:
        """Apply new samples, and check the timeouts of workers and migrations."""
        self.heartbeats.flush()
        self.preemption.check_heartbeats()
        self.drainer.move_stranded()
        self.reattachment.reconcile()
        self.migration.reconcile()

    def _on_unschedulable(self, info: WorkerInfo) -> None:
        # An unresponsive worker would not answer steal requests, so its tasks are duplicated instead.
        if not self._speculation.duplicate_if_unresponsive(info):
            self.drainer.move_queued(info)


class AllocationSubsystem:
    """Tells the driver which slots and workers the cluster needs."""

    def __init__(
        self,
        context: PluginContext,
        placement: PlacementSubsystem,
        recovery: RecoverySubsystem,
        lifecycle: LifecycleSubsystem,
    ) -> None:
        self._adapter, self._registry = context.adapter, context.registry
        self._recovery, self._snapshots = recovery, lifecycle.migration.snapshots
        self.demand = DemandTracker(context.adapter.scheduler, context.registry, placement.constraints)
        self.reporter = DemandReporter(context.adapter, context.registry, self.demand)

        self.demand.attempt_sources = recovery.speculation.iter_requests, lifecycle.migration.iter_requests
        self.demand.get_attempt_workers = recovery.duplicates.get_run_ids
        self.demand.needs_second_worker = self._needs_second_worker
        self.demand.get_storage_nodes = self._get_storage_nodes
        self.demand.get_adoption_nodes = recovery.adoption.get_nodes
        self.demand.is_recovering = lambda: recovery.adoption.holding
        lifecycle.migration.target_requested.connect(self.reporter.check_soon)

    def _needs_second_worker(self) -> bool:
        saves_state = bool(self._recovery.checkpoints.by_key or self._snapshots.by_key)
        return (saves_state and self._adapter.has_processing_tasks()) or self._recovery.replicator.has_unmet_requests()

    def _get_storage_nodes(self) -> set[str]:
        addresses, workers = self._recovery.checkpoints.get_holders(), self._registry.workers
        shuffle = self._adapter.scheduler.extensions.get("shuffle")
        for run in shuffle.active_shuffles.values() if shuffle is not None else ():
            addresses |= run.participating_workers
        names = {workers[address].name for address in addresses if address in workers}
        return names | self._snapshots.get_holders()


class DiagnosticsSubsystem:
    """Answers requests about tasks, jobs and placement from clients and from the driver."""

    def __init__(
        self,
        context: PluginContext,
        placement: PlacementSubsystem,
        recovery: RecoverySubsystem,
        lifecycle: LifecycleSubsystem,
        allocation: AllocationSubsystem,
        jobs: JobTracker,
    ) -> None:
        adapter, registry = context.adapter, context.registry
        scheduler, placements = adapter.scheduler, placement.history
        attempts, duplicates, failures = recovery.history, recovery.duplicates, recovery.failures
        self.queries = SchedulerQueries(
            adapter,
            registry,
            placement.constraints,
            placements,
            failures,
            lambda: allocation.reporter.notice.waiting_reason,
        )
        self.records = TaskRecords(adapter, self.queries, placements, attempts, failures, duplicates)
        self.running = RunningTasks(
            scheduler, registry, lifecycle.migration, recovery.speculation, self.queries.signal_tasks
        )
        self.progress = JobProgressReporter(scheduler, jobs, attempts, placements, duplicates)
        self.logs = TaskLogFetcher(scheduler, duplicates)
        self.details = TaskDetails(
            scheduler,
            registry,
            placements,
            self.queries,
            self.records,
            jobs,
            attempts,
            self.running.describe,
            self.logs,
        )

        adapter.add_handlers({"mesh_progress": self.progress.report_to_client})
        failures.attempt_erred.connect(self.logs.prefetch)
        self.queries.before_signal.connect(lifecycle.migration.cancel)
