"""The scheduler plugin, which routes Dask's events and node updates to the subsystems.

`subsystems` builds the components. `placement.constraints` defines constrained tasks and allowlists, and
`recovery.attempts` defines duplicates.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from random import Random
from typing import Any

from dask.typing import Key
from distributed import Scheduler, SchedulerPlugin, Status
from distributed.scheduler import TaskStateState
from tornado.ioloop import PeriodicCallback

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.models import usage
from computemesh.models.node import Node
from computemesh.placement.filters import EligibilityLimits
from computemesh.placement.scoring import ScoreWeights
from computemesh.runtime import output
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, SchedulerListeners
from computemesh.scheduler_plugin.compat.signatures import check_compatibility
from computemesh.scheduler_plugin.diagnostics.job_audit import JobAudit
from computemesh.scheduler_plugin.diagnostics.job_progress import WAITING_STATES, JobTracker
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.speed_model import MIN_OBSERVED_RUNTIME, SpeedModel
from computemesh.scheduler_plugin.subsystems import (
    AllocationSubsystem,
    DiagnosticsSubsystem,
    LifecycleSubsystem,
    PlacementSubsystem,
    PluginContext,
    RecoverySubsystem,
)
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry, parse_executors

TICK_INTERVAL = 1.0
"""Seconds between periodic checks."""


class MeshPlugin(SchedulerPlugin):
    """Place the tasks of a Dask scheduler by the availability, resources and speed of nodes.

    A worker belongs to the node with the same name. Until a node is known, Dask places tasks without requirements as
    usual. Unregistering the plugin restores the scheduler's original behavior.

    Parameters
    ----------
    nodes : iterable of Node, optional
        The initial nodes.
    monitor_workers : bool, optional
        Whether to collect node data through a worker plugin, for clusters without ComputeMesh agents. Defaults to the
        configuration value ``computemesh.placement.monitor-external-workers``.
    random : random.Random, optional
        Used to sample candidate workers in large clusters.
    user : str, optional
        The mesh user whom the cluster belongs to. Nodes whose owners allow only other users get no tasks.

    Raises
    ------
    UnsupportedDaskError
        On registration, if the scheduler's version of distributed is incompatible.

    Examples
    --------
    >>> client.register_plugin(MeshPlugin())  # doctest: +SKIP
    >>> with dask.annotate(mesh={"cpu": 4}):  # doctest: +SKIP
    ...     future = client.submit(train)
    """

    name = "computemesh"
    idempotent = False

    def __init__(
        self,
        nodes: Iterable[Node] = (),
        monitor_workers: bool | None = None,
        random: Random | None = None,
        user: str = "",
    ) -> None:
        self._initial_nodes = tuple(nodes)
        self._monitor_workers = monitor_workers
        self._random = random or Random()
        self._scheduler: Scheduler | None = None
        self._user = user
        self.event_reported: Hook[str, str, str, dict[str, Any]] = Hook()
        """Called with the arguments of `report`."""
        self.membership_changed: Hook[WorkerInfo, bool] = Hook()
        """Called with a worker and False when it joins, and with True when it leaves."""

    def __reduce__(self) -> tuple[object, ...]:
        nodes = self._initial_nodes if self._scheduler is None else tuple(self.registry.nodes.values())
        return type(self), (nodes, self._monitor_workers, self._random, self._user)

    async def start(self, scheduler: Scheduler) -> None:
        """Attach to the scheduler, replacing any other `MeshPlugin`. Dask may call this twice."""
        if self._scheduler is scheduler:
            return
        config.validate()
        check_compatibility(scheduler)
        previous = scheduler.plugins.get(self.name)
        if isinstance(previous, MeshPlugin) and previous is not self:
            if previous.recovery.attribution.has_driver:
                raise ComputeMeshError(
                    "This cluster runs on a mesh and already has a MeshPlugin. Omit the registration."
                )
            self._initial_nodes = self._initial_nodes or tuple(previous.registry.nodes.values())
            scheduler.remove_plugin(self.name)
        self._scheduler = scheduler
        self._build_subsystems(scheduler)
        self._connect_listeners()

        for address in list(scheduler.workers):
            self.add_worker(scheduler, address)
        self.placement.queue.add_tasks(scheduler.tasks)
        if self._initial_nodes:
            self.set_nodes(self._initial_nodes)
        monitor = self._monitor_workers
        if monitor or (monitor is None and config.get("placement.monitor-external-workers")):
            await self.lifecycle.heartbeats.start()

    def _build_subsystems(self, scheduler: Scheduler) -> None:
        self.adapter = SchedulerAdapter(scheduler)
        self.registry: WorkerRegistry = WorkerRegistry(
            EligibilityLimits(config.get("placement.min-battery"), config.get("placement.max-temperature")),
            ScoreWeights(**config.get_section("scores")),
            SpeedModel(),
            self._on_workers_changed,
            self._user,
        )
        self.jobs = JobTracker(scheduler)
        self.audit = JobAudit(self.jobs)
        context = PluginContext(self.adapter, self.registry, self.report)
        self.placement = PlacementSubsystem(context, self.audit, self._random)
        self.recovery = RecoverySubsystem(context, self.placement, self.jobs)
        self.lifecycle = LifecycleSubsystem(context, self.placement, self.recovery)
        self.allocation = AllocationSubsystem(context, self.placement, self.recovery, self.lifecycle)
        self.diagnostics = DiagnosticsSubsystem(
            context, self.placement, self.recovery, self.lifecycle, self.allocation, self.jobs
        )

    def _connect_listeners(self) -> None:
        recovery, lifecycle, duplicates = self.recovery, self.lifecycle, self.recovery.duplicates
        shuffle, adoption = self.placement.shuffle, recovery.adoption
        listeners = SchedulerListeners(
            before_worker_removal=(
                lifecycle.reattachment.before_worker_removal,  # Needs all attempts of the worker.
                duplicates.before_worker_removal,  # Promotes duplicates on other workers.
                lifecycle.migration.before_worker_removal,
                lifecycle.preemption.before_worker_removal,  # Counts the remaining tasks as failed.
                *([shuffle.before_worker_removal] if shuffle else []),
                adoption.before_worker_removal,
            ),
            before_task_finished=(
                adoption.consume_result,
                duplicates.drop_if_cancelled,
                recovery.quorum.hold_result,
                duplicates.promote_winner,
            ),
            before_task_erred=(
                adoption.consume_failure,
                duplicates.drop_if_cancelled,
                duplicates.consume_error,
                *([shuffle.restart_on_error] if shuffle else []),
                recovery.workspace.prepare_retry,
                recovery.failures.record_error,
            ),
            before_reschedule=(adoption.consume_failure, duplicates.consume_reschedule),
            before_secession=(adoption.record_secession,),
            before_new_tasks=(adoption.before_new_tasks,),
            before_scatter=(adoption.before_scatter,),
            before_replication=(adoption.wait_for_deletion,),
            before_replica_released=(adoption.record_deletion, adoption.consume_lost_value),
            after_replica_added=(adoption.generations.send_run_id,),
            before_graph=(self.jobs.record_source,),
            before_status_report=(lifecycle.eligibility.record_status,),
            after_heartbeat=(lifecycle.heartbeats.read,),
            after_who_has_request=(lifecycle.partitions.on_who_has_request,),
        )
        self.adapter.listen(listeners)
        self.adapter.close_on_removal(self, self.detach)
        timer = PeriodicCallback(self._tick, TICK_INTERVAL * 1000)
        timer.start()
        self.adapter.on_close(timer.stop)

    def detach(self) -> None:
        """Undo all changes to the scheduler. The monitor is removed from the workers in the background."""
        if self._scheduler is not None:
            if self.lifecycle.heartbeats.sampling:
                self._stop_task = asyncio.create_task(self.lifecycle.heartbeats.stop())
            self.adapter.close()
            self._scheduler = None

    async def close(self) -> None:
        """Remove the monitor from the workers, then detach."""
        if self._scheduler is not None:
            heartbeats = self.lifecycle.heartbeats
            if heartbeats.sampling and self._scheduler.status == Status.running:
                await heartbeats.stop()
            heartbeats.sampling = False
            self.detach()

    def set_nodes(self, nodes: Iterable[Node]) -> None:
        """Replace all nodes."""
        by_name = {node.name: node for node in nodes}
        self.update_nodes(by_name.values(), self.registry.nodes.keys() - by_name.keys())

    def update_nodes(self, nodes: Iterable[Node], removed: Iterable[str] = ()) -> None:
        """Add or update `nodes`, and forget the nodes whose names are in `removed`."""
        self.registry.update_nodes(nodes, removed)

    def report(self, kind: str, text: str, node: str, data: dict[str, Any]) -> None:
        """Write an event to the ``mesh`` topic of Dask's event log, and pass it to `event_reported`."""
        self.adapter.scheduler.log_event("mesh", {"kind": kind, "text": text, "node": node, **data})
        self.event_reported(kind, text, node, data)

    def _on_workers_changed(self, workers: list[WorkerInfo]) -> None:
        self.lifecycle.on_workers_changed(workers)
        # Scheduled first, so that replicas and migrations get free slots before queued tasks do.
        self.recovery.speculation.replenish_soon()
        self.placement.on_workers_changed(workers)
        self.allocation.reporter.on_slots_changed()

    def _tick(self) -> None:
        self.placement.tick()
        self.recovery.tick()
        self.lifecycle.tick()
        self.audit.flush()
        self.allocation.reporter.check_soon()  # Dask has no hook for changes such as a seceded task or a new dataset.

    def add_client(self, scheduler: Scheduler, client: str) -> None:
        """Report the new number of clients."""
        self.allocation.reporter.check_soon()

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """Report the new number of clients."""
        self.allocation.reporter.check_soon()

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Register a new worker, and adopt or reattach any work that it has kept."""
        ws = scheduler.workers[worker]
        info = WorkerInfo(ws, ws.address, str(ws.name), ws.status.name, executors=parse_executors(ws.metrics))
        self.lifecycle.heartbeats.read(ws)
        self.registry.add(info)
        self.recovery.adoption.on_worker_added(ws)
        self.lifecycle.reattachment.on_worker_added(info)
        self.membership_changed(info, False)

    def remove_worker(self, scheduler: Scheduler, worker: str, **kwargs: object) -> None:
        """Clean up after Dask has removed a worker."""
        if (info := self.registry.remove(worker)) is not None:
            self.placement.on_worker_removed(info)
            self.recovery.on_worker_removed(info)
            self.lifecycle.on_worker_removed(info)
            self.membership_changed(info, True)

    def update_graph(self, scheduler: Scheduler, *, client: str, tasks: Collection[Key], **kwargs: object) -> None:
        """Record the job and the requirements of new tasks, before Dask places them."""
        self.lifecycle.reattachment.reconcile()
        self.recovery.adoption.generations.add_graph(client, tasks)
        self.jobs.add_graph(client, tasks)
        self.placement.queue.add_tasks(tasks)

    def transition(  # type: ignore[override]  # Dask never passes the *args that its base class declares.
        self, key: Key, start: TaskStateState, finish: TaskStateState, stimulus_id: str = "", **details: object
    ) -> None:
        """Pass a state change to the components that track the task.

        Dask calls this about five times per task. The conditions are inline so that an ordinary task causes few calls.
        """
        if self._scheduler is None:
            return
        placement, recovery, migration = self.placement, self.recovery, self.lifecycle.migration
        demand, reporter = self.allocation.demand, self.allocation.reporter
        if finish == "forgotten":
            recovery.adoption.generations.forget(key)
        if not reporter.check_pending:
            reporter.check_soon()
        if finish in ("processing", "no-worker"):
            ts = self._scheduler.tasks[key]
            if ts.worker_restrictions or ts.host_restrictions or key in placement.constraints.by_key:
                demand.add(ts)
        elif demand.groups:
            demand.remove(key)
        if finish == "processing":
            if self.registry.has_nodes:
                placement.observer.record_placement(key)
        elif start == "processing":
            self._on_processing_ended(key, finish, details)
        elif finish == "released" and start in WAITING_STATES:
            self.jobs.record_end(key)
        if placement.constraints.by_key and key in placement.constraints.by_key:
            if start == "processing" and finish == "memory":
                recovery.history.record_success(key, details)
            placement.queue.on_transition(key, start, finish)
            recovery.speculation.on_transition(key, finish)
            recovery.quorum.on_transition(key, start)
        if migration.migratable or migration.in_progress or migration.snapshots.by_key:
            migration.on_transition(key, finish)
        if recovery.failures.unrecovered and key in recovery.failures.unrecovered:
            recovery.failures.on_transition(key, finish)
        # A negative size means that the task never produced a result.
        if start == "erred" or (finish == "forgotten" and self._scheduler.tasks[key].nbytes < 0):
            self.jobs.on_transition(key, start)
        if (start == "memory" or finish == "forgotten") and key in recovery.replicator.replica_targets:
            recovery.replicator.on_result_released(key, finish == "forgotten")
        # An erred task keeps its checkpoints, because it can be retried.
        if recovery.checkpoints.by_key and finish in ("memory", "forgotten"):
            recovery.checkpoints.discard(key)

    def restart(self, scheduler: Scheduler) -> None:
        """Clean up after `Client.restart`, which removes tasks without transitions."""
        if self._scheduler is not None:
            self.recovery.adoption.generations.clear()

    def _on_processing_ended(self, key: Key, finish: TaskStateState, details: dict[str, object]) -> None:
        placement, recovery, drainer = self.placement, self.recovery, self.lifecycle.drainer
        if recovery.duplicates.by_key:
            recovery.duplicates.cancel_duplicates(key)
        runtime = None
        if finish != "memory":
            recovery.history.record_cancellation(key)
        elif self.registry.has_nodes:
            runtime = placement.observer.record_runtime(key, details)
            # `transition` records constrained tasks regardless of their runtime.
            if runtime >= MIN_OBSERVED_RUNTIME and key not in placement.constraints.by_key:
                recovery.history.record_success(key, details)
            if runtime >= recovery.replicator.config.min_runtime:
                recovery.replicator.on_task_finished(key, runtime)
        self.jobs.record_end(key, runtime)
        if drainer.active_drains:
            drainer.notify()
        if placement.constraints.waiting or drainer.pending_moves:
            placement.queue.start_waiting_soon()

    def log_event(self, topic: str, msg: object) -> None:
        """Handle usage and output reports, and worker status changes, for which Dask has no other plugin hook."""
        if topic == usage.USAGE_TOPIC:
            self.recovery.history.record_usage(msg)
        elif topic == output.TASK_LOG_TOPIC:
            self.diagnostics.logs.register_source(msg)
        elif self._scheduler is not None and isinstance(msg, dict) and msg.get("action") == "worker-status-change":
            self.lifecycle.eligibility.on_status_change(topic, msg)
            if self.lifecycle.drainer.pending_moves:
                self.placement.queue.start_waiting_soon()
