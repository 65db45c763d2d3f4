"""The scheduler plugin: puts the mesh's decisions into a Dask scheduler, keeps the books, takes itself off again."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any

import distributed
import distributed.scheduler as scheduler_module
from dask.typing import Key
from distributed.diagnostics.plugin import SchedulerPlugin
from distributed.scheduler import Scheduler
from distributed.shuffle._core import id_from_key

from computemesh import config
from computemesh.models import usage
from computemesh.models.node import Node
from computemesh.placement.filters import EligibilityLimits
from computemesh.placement.scoring import ScoreWeights
from computemesh.runtime import output as printed
from computemesh.scheduler_plugin.compat.patches import PatchSet, check_signatures
from computemesh.scheduler_plugin.compat.shuffle import ShuffleAdapter
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.diagnostics.job_progress import JobProgressReporter, JobTracker
from computemesh.scheduler_plugin.diagnostics.observer import TaskObserver
from computemesh.scheduler_plugin.diagnostics.rpc import SchedulerQueries
from computemesh.scheduler_plugin.diagnostics.tasks import RunningTasks, TaskDetails, TaskRecords
from computemesh.scheduler_plugin.migration.coordinator import MigrationCoordinator
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.queue import ConstrainedQueue, EventReporter
from computemesh.scheduler_plugin.placement.slots import SlotTracker
from computemesh.scheduler_plugin.placement.speed_model import SHORTEST, SpeedModel
from computemesh.scheduler_plugin.placement.stealing import Stealing
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.checkpoints import ENDED, CheckpointTracker
from computemesh.scheduler_plugin.recovery.failure_attribution import FailureAttribution
from computemesh.scheduler_plugin.recovery.partitions import PartitionHandler
from computemesh.scheduler_plugin.recovery.quorum import QuorumValidator, ResultComparator
from computemesh.scheduler_plugin.recovery.result_replication import (
    ReplicaPlacement,
    ReplicationConfig,
    ResultReplicator,
)
from computemesh.scheduler_plugin.recovery.speculation import SpeculationConfig, SpeculationPolicy
from computemesh.scheduler_plugin.server.auth import ClientUsers
from computemesh.scheduler_plugin.workers.drain import NodeDrainer
from computemesh.scheduler_plugin.workers.eligibility import EligibilityFilter
from computemesh.scheduler_plugin.workers.external import HeartbeatReader
from computemesh.scheduler_plugin.workers.preemption import PreemptionHandler
from computemesh.scheduler_plugin.workers.reconnect import TaskReattachment
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry, executors_of

logger = logging.getLogger("computemesh.scheduler_plugin")

TICK = 1.0
"""Seconds between looks at what no event announces: learned speeds, workers held back in the tail of a run."""


class MeshPlugin(SchedulerPlugin):
    """Makes a Dask scheduler place tasks by node gates, requirements, scores and speeds.

    Works on any scheduler of the supported distributed version: ``client.register_plugin(MeshPlugin())`` or ``dask
    scheduler --preload computemesh.scheduler_plugin``. While no node is known it changes nothing.

    `foreign_sampling` says whether to sample the workers' machines through a worker plugin; by default as configured
    (``computemesh.placement.monitor-external-workers``). `random` picks the nodes that a decision looks at.
    """

    name = "computemesh"
    idempotent = False

    def __init__(
        self, nodes: Iterable[Node] = (), foreign_sampling: bool | None = None, random: Random | None = None
    ) -> None:
        self._first_nodes = tuple(nodes)
        self._foreign_sampling = foreign_sampling
        self._random = random or Random()
        self._scheduler: Any = None
        self.roster: WorkerRegistry
        self.people = ClientUsers()
        self.reports: list[EventReporter] = []
        """Who hears of what belongs into the journal."""
        self.worker_watchers: list[Callable[[WorkerInfo, bool], None]] = []
        """Who hears of workers: called with the place and whether the worker has gone."""
        self.has_driver = False
        """Whether there is a driver, which tells how workers ended."""

    def __reduce__(self) -> tuple[Any, ...]:
        nodes = tuple(self.roster.nodes.values()) if self.attached else self._first_nodes
        return type(self), (nodes, self._foreign_sampling, self._random)

    @property
    def attached(self) -> bool:
        """Whether the plugin is on a scheduler."""
        return self._scheduler is not None

    # ------------------------------------------------------------ on and off

    async def start(self, scheduler: Scheduler) -> None:
        """Called by Dask, possibly twice. Refuses a Dask whose methods are not those that it overrides.

        Raises:
            UnsupportedDask: a method takes other parameters; it is named.
        """
        if self._scheduler is scheduler:
            return
        self._attach(scheduler)
        if self._samples_foreign():
            await self._feed.start()

    def _samples_foreign(self) -> bool:
        if self._foreign_sampling is not None:
            return self._foreign_sampling
        return bool(config.get("placement.monitor-external-workers"))

    def _attach(self, scheduler: Scheduler) -> None:
        extensions = [
            scheduler.extensions[name] for name in ("stealing", "amm", "shuffle") if name in scheduler.extensions
        ]
        check_signatures([scheduler, *extensions], distributed.__version__)
        earlier = scheduler.plugins.get(self.name)
        if isinstance(earlier, MeshPlugin) and earlier is not self:
            self._first_nodes = self._first_nodes or tuple(earlier.roster.nodes.values())
            earlier.detach()
            del scheduler.plugins[self.name]
        self._scheduler = scheduler
        self._loop = asyncio.get_running_loop()
        self._pending: set[str] = set()
        self._overrides = PatchSet()
        self.speeds = SpeedModel()
        self.roster = WorkerRegistry(
            EligibilityLimits(config.get("placement.min-battery"), config.get("placement.max-temperature")),
            ScoreWeights(**config.get_section("scores")),
            self.speeds,
            self._changed,
        )
        self.needs = ConstraintIndex(self.roster)
        self._constrained_keys = self.needs.of
        sample = config.get("placement.max-candidates")
        self.decisions = PlacementPolicy(scheduler, self.roster, self.needs, sample, self._random)
        self.placements = PlacementHistory(config.get("placement.history-size"))
        self.observing = TaskObserver(scheduler, self.roster, self.speeds, self.decisions, self.placements)
        self.gating = EligibilityFilter(scheduler, self.roster, self._on_gate_closed)
        self.draining = NodeDrainer(scheduler, self.roster, self.decisions, lambda: self.stealing.needed())
        self.jobs = JobTracker(scheduler, self.people)
        self.executions = AttemptHistory(
            scheduler, self.roster, self.placements, self.people.first_of_task, self.jobs.stage_of
        )
        self.losses = FailureLog(scheduler, self.placements.when, self.report, self.executions)
        self._lost_keys = self.losses.open
        self.checkpoints = CheckpointTracker(
            scheduler, self.roster, self.decisions.sampled, self._shadows_that_go_on, self.report
        )
        self._checkpointed_keys = self.checkpoints.of
        self._feed = HeartbeatReader(scheduler, self.roster)
        self.answers = SchedulerQueries(scheduler, self.roster, self.needs, self.placements, self.losses)
        self.constrained = ConstrainedQueue(scheduler, self.roster, self.needs, self.people, self.report, self._soon)
        self.blame = FailureAttribution(
            scheduler, self.roster, self.losses, self.constrained, self.report, lambda: self.has_driver,
            partial(self._soon, "blame"),
        )  # fmt: skip
        self.preemption = PreemptionHandler(
            scheduler, self.roster, self.losses, self.blame, lambda ts: self.replication.may_run_twice(ts)
        )
        self.shadows = DuplicateAttempts(
            scheduler, self.roster, self.needs, self.decisions, self.executions, lambda: self.stealing.extension,
            partial(self._soon, "queue"),
        )  # fmt: skip
        self.stealing = Stealing(
            scheduler, self._overrides, self.roster, self.needs, self.decisions, self.shadows,
            partial(self._soon, "waiting"), self.observing.placement,
        )  # fmt: skip
        self.records = TaskRecords(
            scheduler, self.people, self.answers, self.placements, self.executions, self.losses, self.shadows
        )
        self.replication = SpeculationPolicy(
            scheduler,
            self.roster,
            self.needs,
            self.shadows,
            SpeculationConfig.configured(),
            partial(self._soon, "replicas"),
        )
        self.taking_up = TaskReattachment(scheduler, self.shadows, self.losses, self.replication.may_go_on_twice)
        agreeing = ResultComparator(scheduler, config.get_bytes("quorum.max-compare-size"))
        self.quorum = QuorumValidator(
            scheduler, self.roster, self.needs, self.shadows, self.replication, agreeing, self.report
        )
        self.observing.timed = self.replication.note
        self.moving = MigrationCoordinator(
            scheduler, self.roster, self.decisions, self.shadows, self.people, self.report, self.draining.notice,
            self.needs,
        )  # fmt: skip
        self.work = RunningTasks(
            scheduler, self.roster, self.people, self.moving, self.replication, self.answers.capsule_signal
        )
        self.stages = JobProgressReporter(
            scheduler, self.jobs, self.executions, self.placements, self.shadows, self.replication.times
        )
        self.pages = TaskDetails(
            scheduler, self.roster, self.people, self.placements, self.answers, self.records, self.jobs,
            self.executions, self.work.one, self.shadows, self.losses,
        )  # fmt: skip
        worth = ReplicationConfig.configured()
        self.keeping = ResultReplicator(
            scheduler, self.roster, self.needs, self.decisions, worth, partial(self._soon, "copies")
        )
        self._kept_keys = self.keeping.wanted
        self._notable = min(SHORTEST, worth.seconds)
        self._put_on(scheduler)
        for address in list(scheduler.workers):
            self.add_worker(scheduler, address)
        self.constrained.read(scheduler.tasks)
        if self._first_nodes:
            self.set_nodes(self._first_nodes)

    def _put_on(self, scheduler: Scheduler) -> None:
        overrides = self._overrides
        self.slots = SlotTracker(scheduler, self.roster, self.decisions.reserved)
        self.slots.install(overrides)
        overrides.on_removal(self._show_withheld)
        for name in PlacementPolicy.OVERRIDDEN:
            overrides.method(scheduler, name, getattr(self.decisions, name))
        overrides.method(
            scheduler,
            "bulk_schedule_unrunnable_after_adding_worker",
            self.constrained.bulk_schedule,
        )
        stock_remove = scheduler.remove_plugin
        overrides.method(
            scheduler,
            "remove_plugin",
            lambda name=None: self._on_remove_plugin(stock_remove, name),
        )
        stock_unregister = scheduler.handlers["unregister_scheduler_plugin"]

        async def unregister(name: str) -> None:
            if name == self.name:
                await self.close()
            await stock_unregister(name=name)

        overrides.entry(scheduler.handlers, "unregister_scheduler_plugin", unregister)
        self.stealing.install()
        shuffle = scheduler.extensions.get("shuffle")
        if shuffle is not None:
            self.shuffles = ShuffleAdapter(scheduler, shuffle, self.roster)
            self.shuffles.install(overrides)
        self.gating.install(overrides)
        self.preemption.install(overrides)
        self.jobs.install(overrides)
        self.records.install(overrides, self.checkpoints, self.moving.images)
        self.shadows.install(overrides)
        self.taking_up.install(overrides)
        self.moving.install(overrides, self.replication, self.answers, self.observing, self.checkpoints)
        self.keeping.install(overrides)
        self.cut_off = PartitionHandler(scheduler, self.roster, self.draining)
        self.cut_off.install(overrides)
        ReplicaPlacement(scheduler, self.roster, self.shadows, self.keeping).install(overrides)
        self._feed.install(overrides)
        self.answers.install(overrides)
        self.checkpoints.install(overrides)
        tick = scheduler_module.PeriodicCallback(self._tick, TICK * 1000)
        tick.start()
        overrides.on_removal(tick.stop)

    def _on_remove_plugin(self, stock_remove: Callable[..., None], name: str | None) -> None:
        if name == self.name and self._scheduler is not None and self._scheduler.plugins.get(name) is self:
            self.detach()
        stock_remove(name)

    def detach(self) -> None:
        """Take everything off the scheduler; sampled workers are told in the background."""
        if self._scheduler is not None:
            if self._feed.sampling:
                self._background = asyncio.ensure_future(self._feed.stop())
            self._overrides.remove()
            self._scheduler = None

    async def close(self) -> None:
        """Called by Dask when the scheduler closes, and when the plugin is unregistered."""
        if self._scheduler is not None:
            if self._feed.sampling and self._scheduler.status == distributed.Status.running:
                await self._feed.stop()
            self._feed.sampling = False
            self.detach()

    def _show_withheld(self) -> None:
        scheduler = self._scheduler
        self.roster.choosy.clear()
        for ws in self.decisions.withheld | self.decisions.reserved:
            if scheduler.workers.get(ws.address) is ws:
                scheduler.check_idle_saturated(ws)

    # ------------------------------------------------------------ nodes

    def set_nodes(self, nodes: Iterable[Node]) -> None:
        """Replace what is known of the mesh's nodes; a worker stands on the node of its name."""
        before = self.roster.named
        self.roster.set_nodes(nodes)
        self._named_since(before)

    def change_nodes(self, nodes: Iterable[Node], gone: Iterable[str] = ()) -> None:
        """Take in nodes that are new or otherwise, and forget those that are gone."""
        before = self.roster.named
        self.roster.change_nodes(nodes, gone)
        self._named_since(before)

    def _named_since(self, before: frozenset[str]) -> None:
        if self.roster.named - before:
            self.constrained.name_people()

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Called by Dask when a worker has come."""
        ws = scheduler.workers[worker]
        place = WorkerInfo(ws, ws.address, str(ws.name), ws.status.name)
        place.executors = executors_of(ws.metrics)
        self._feed.take(ws)
        self.roster.add(place)
        self.taking_up.came(place)
        for watcher in self.worker_watchers:
            watcher(place, False)

    def remove_worker(self, scheduler: Scheduler, worker: str, **kwargs: Any) -> None:
        """Called by Dask when a worker has gone."""
        self.draining.notice()
        place = self.roster.remove(worker)
        if place is not None:
            self.decisions.withheld.discard(place.worker)
            self.decisions.reserved.discard(place.worker)
            self._feed.forget(place)
            self.checkpoints.lose(worker)
            for watcher in self.worker_watchers:
                watcher(place, True)
        self.replication.lost_worker()
        self.keeping.lost_worker()
        self._soon("queue")

    def _changed(self, places: list[WorkerInfo]) -> None:
        self.gating.apply(places)
        self.preemption.look(places)
        self.draining.look(places)
        if self.slots.look(places):
            self._soon("plain")
        self.constrained.look_again()
        self._soon("replicas")
        self._soon("waiting")
        self._soon("queue")

    def _on_gate_closed(self, place: WorkerInfo) -> None:
        # One that fell silent answers no request for its tasks.
        if not self.replication.fell_silent(place):
            self.draining.move_queued(place)

    # ------------------------------------------------------------ tasks

    def update_graph(self, scheduler: Scheduler, *, client: str, tasks: Iterable[Key], **kwargs: Any) -> None:
        """Called by Dask when a graph has come and nothing of it is placed yet."""
        self.taking_up.look()
        self.jobs.take(client, tasks)
        self.constrained.read(tasks, self.people.of_client(client) if self.roster.named else "")

    def report(self, kind: str, text: str, node: str, data: dict[str, Any]) -> None:
        """Put an event into Dask's event log, topic ``mesh``, and hand it to whoever listens."""
        self._scheduler.log_event("mesh", {"kind": kind, "text": text, "node": node, **data})
        for listener in self.reports:
            listener(kind, text, node, data)

    def transition(self, key: Key, start: str, finish: str, stimulus_id: str = "", **details: Any) -> None:  # type: ignore[override]
        """Called by Dask after each step of a task."""
        if self._scheduler is None:
            return
        if finish == "processing":
            if self.roster.awake:
                self.observing.placement(key)
        elif start == "processing":
            if self.shadows.of:
                self.shadows.settle(key)
            if finish == "memory" and self.roster.awake:
                seconds = self.observing.run(key, details)
                if seconds >= self._notable:
                    self._note(key, seconds, details)
            elif finish != "memory":
                self.executions.dropped(key)
                if finish == "released" and id_from_key(key):
                    self.shuffles.given_up.append(key)
                    self._soon("shuffles")
            if self.draining.going_on:
                self.draining.notice()
            if self.needs.waiting or self.draining.stuck:
                self._soon("waiting")
        if self._constrained_keys and key in self._constrained_keys:
            if start == "processing" and finish == "memory":
                self.executions.won(key, details)
            self.constrained.step(key, start, finish)
            self.replication.step(key, finish)
            self.quorum.step(key, start, finish)
        if self.moving.of or self.moving.going or self.moving.images.of:
            self.moving.step(key, finish)
        if self._lost_keys and key in self._lost_keys:
            self.losses.step(key, finish)
        if start == "erred" or (finish == "forgotten" and self._scheduler.tasks[key].nbytes < 0):
            self.jobs.step(key, start)
        if (start == "memory" or finish == "forgotten") and key in self._kept_keys:
            self.keeping.ended(key, finish == "forgotten")
        if self._checkpointed_keys and finish in ENDED:
            self.checkpoints.end(key)

    def _note(self, key: Key, seconds: float, details: dict[str, Any]) -> None:
        """`key` has its result after a run that was not short."""
        # Those that ask for something are recorded however short they were.
        if seconds >= SHORTEST and key not in self._constrained_keys:
            self.executions.won(key, details)
        if seconds >= self.keeping.worth.seconds:
            self.keeping.finished(key, seconds)

    def log_event(self, topic: str, msg: Any) -> None:
        """Called by Dask with every event: the only hook that sees a worker's status change."""
        if topic == usage.USAGE_TOPIC:
            self.executions.hear(msg)
        elif topic == printed.TASK_LOG_TOPIC:
            self.pages.printed.hear(msg)
        elif self._scheduler is not None:
            self.gating.on_log_event(topic, msg)
            if self.draining.stuck and isinstance(msg, dict) and msg.get("action") == "worker-status-change":
                self._soon("waiting")

    def _shadows_that_go_on(self, key: Key) -> Iterable[str]:
        """Return where shadows of `key` run; those of a quorum are to come to its result by themselves."""
        need = self.needs.of.get(key)
        return () if isinstance(need, ConstraintClass) and need.spec.quorum > 1 else self.shadows.of.get(key, ())

    # ------------------------------------------------------------ what follows soon after

    def _soon(self, what: str) -> None:
        """Do `what` in the next turn of the loop, once: hooks are called in the middle of Dask's transitions."""
        if what not in self._pending:
            self._pending.add(what)
            self._loop.call_soon(self._do, what)

    def _do(self, what: str) -> None:
        self._pending.discard(what)
        if self._scheduler is None:
            return
        if what == "waiting":
            self.constrained.start_waiting()
            self.draining.try_again()
        elif what == "refused":
            self.constrained.fail_refused()
        elif what == "blame":
            self.blame.judge()
        elif what == "replicas":
            self.replication.replenish()
            self.moving.look()
        elif what == "copies":
            self.keeping.copy()
        elif what == "plain":
            self.constrained.start_plain()
        elif what == "shuffles":
            self.shuffles.begin_anew()
        else:
            self._offer_queue()

    def _offer_queue(self) -> None:
        s = self._scheduler
        if self.decisions.withheld:
            self.decisions.reconsider()
        if s.queued:
            s.stimulus_queue_slots_maybe_opened(stimulus_id=f"mesh-queue-{time.time()}")
        if self.needs.waiting:
            self._soon("waiting")

    def _tick(self) -> None:
        self.observing.apply()
        self._feed.flush()
        self.preemption.listen()
        self.blame.look()
        self.losses.look()
        self.shadows.look(self.quorum.judging())
        self.replication.look()
        self.taking_up.look()
        self.keeping.copy()
        self.checkpoints.look()
        self.moving.look()
        if self.decisions.withheld:
            self._soon("queue")
