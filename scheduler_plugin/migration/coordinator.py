"""Moves running tasks to other machines: which, where to, and what follows from what agents and workers say of it.

The capsules' names are heard from their workers. A move is a shadow whose process was not started but came from another
machine (`move_steps` has the steps); the agents do the carrying, and hear by the driver what becomes of their copies.
Where nobody has capsules that travel, nothing of this does anything.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.models.node import HarvestState, Health
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import PROCESS_STARTED_OP
from computemesh.protocol.scheduler import MigrationRequest, MigrationStatusRelay, ResolveMigrationRequest
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerRemoval
from computemesh.scheduler_plugin.compat.task_state import get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptOutcome
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.migration.rebalancer import Rebalancer
from computemesh.scheduler_plugin.migration.snapshots import SnapshotCoordinator
from computemesh.scheduler_plugin.migration.state_machine import (
    MigrationAction,
    MigrationEvent,
    MigrationPhase,
    may_follow,
    step,
    why_leave,
)
from computemesh.scheduler_plugin.placement.constraints import ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts, uses_process_executor
from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointTracker
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.server.auth import ClientUsers, notify_clients
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

# Says which machine a running task could go to: one that takes capsules, and has a free slot and what it asks for.
# On a busy mesh no slot is ever free, for the next task has it at once. So one that must leave its machine also goes
# where short tasks run: it comes before all that wait there, and stands still until the first of them has ended.


AT_ONCE = 2
"""Moves from or to one machine at a time: each reads or writes all of a task's memory."""
SOON = 2.0
"""Seconds that tasks of a kind take at most whose slot is as good as free."""
LOOKED_AT = 100
"""Most tasks of one worker that are asked for it."""


@dataclass(slots=True, eq=False)
class MigratableTask:
    """A running task's capsule that may travel, and where it is."""

    name: str
    address: str
    """Of its worker."""
    run: int
    failures: int = 0
    again: float = 0.0
    """Monotonic time before which nobody moves it unasked."""
    avoid: dict[str, float] = field(default_factory=dict)
    """Nodes that it did not come to, and the same for each of them."""
    held: str = ""
    """What it has that keeps it where it is, as its user was told last."""


class TargetSelector:
    """The places on one scheduler, for the tasks `of` that run in such capsules, by key; `going` are on their way."""

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        decisions: PlacementPolicy,
        shadows: DuplicateAttempts,
        of: Mapping[Key, MigratableTask],
        going: Mapping[Key, Any],
        clock: Callable[[], float],
    ) -> None:
        self._scheduler, self._roster, self._decisions, self._shadows = scheduler, roster, decisions, shadows
        self._of, self._going, self._clock = of, going, clock

    def where(self) -> dict[Key, str]:
        """Return the tasks that could leave, and the addresses of their workers."""
        return {key: capsule.address for key, capsule in self._of.items() if key not in self._going}

    def elsewhere(self, key: Key, must: bool = False) -> WorkerInfo | None:
        """Return where a running task could go at once, unasked, or `must` go; None if it is to stay for now."""
        capsule = self._of[key]
        place = self._roster.workers.get(capsule.address)
        if place is None or key in self._going or self._clock() < capsule.again or self._busy()[place.name] >= AT_ONCE:
            return None
        best = self.best(self._scheduler.tasks[key], capsule, place, must)
        return best if best is not None and capsule.avoid.get(best.name, 0.0) <= self._clock() else None

    def _busy(self) -> Counter[str]:
        return Counter(name for move in self._going.values() for name in (move.source, move.target))

    def best(self, ts: TaskState, capsule: MigratableTask, source: WorkerInfo, must: bool) -> WorkerInfo | None:
        """Return where a task goes on best: a machine that takes capsules, with a free slot; or one that soon has one,
        for a task that `must` go.
        """
        places, busy, now = self._roster.workers, self._busy(), self._clock()
        able = [
            ws
            for ws in self._decisions.sample_workers(self._decisions.get_candidates(ts, exclude=source.worker))
            if (place := places.get(ws.address)) is not None
            and not self._against(ts, place, must)
            and busy[place.name] < AT_ONCE
        ]

        def cost(ws: WorkerState) -> tuple[float, ...]:
            return capsule.avoid.get(places[ws.address].name, 0.0) > now, *self._decisions.worker_objective(ts, ws)

        best = min(able, key=cost, default=None)
        return places[best.address] if best is not None else None

    def _against(self, ts: TaskState, place: WorkerInfo, must: bool) -> str:
        """Return why a running task cannot go to a place at the moment; empty when it can."""
        ws = place.worker
        if place.node is None or not place.node.accepts_migrations:
            return "takes no running tasks: `mesh doctor` there says why"
        if place.unschedulable_reasons:
            return place.unschedulable_reasons[0]
        if ws not in self._scheduler.running:
            return f"has a worker that is {ws.status.name}"
        held, given = place.duplicate_slots + place.extra_slots, len(ws.processing) - len(ws.long_running)
        if held + given >= ws.nthreads and not (must and held + _long(ws) < ws.nthreads):
            return "has no free slot"
        if ts in ws.executing or ws.address in self._shadows.by_key.get(ts.key, ()):
            return "runs this task too, or still ends what it ran of it"
        return (
            "" if ws in self._decisions.get_candidates(ts) else "has not what the task asks for, or no room for it now"
        )

    def asked(self, ts: TaskState, capsule: MigratableTask, source: WorkerInfo, node: str) -> WorkerInfo:
        """Return the place that somebody asks for, by the name of its node; empty: the best.

        Raises:
            ComputeMeshError: it cannot go there.
        """
        if not node:
            best = self.best(ts, capsule, source, must=True)
            if best is None:
                raise ComputeMeshError(
                    f"No other node can take {ts.key} now: `mesh why` shows who has what it asks for"
                )
            return best
        place = self._roster.get_by_name(node)
        if place is None:
            raise ComputeMeshError(f"{node} has no worker: `mesh nodes` shows the nodes")
        if place is source:
            raise ComputeMeshError(f"{ts.key} runs on {node} already")
        if against := self._against(ts, place, must=True):
            raise ComputeMeshError(f"{node} {against}")
        return place


def _long(ws: WorkerState) -> int:
    """Return how many of a worker's tasks are of kinds not known to end soon. At the end of a long queue they do not
    matter: they wait.
    """
    there = (ts for ts in islice(ws.processing, LOOKED_AT) if ts not in ws.long_running)
    return sum(not 0 <= ts.prefix.duration_average <= SOON for ts in there)


TRAVEL_SECONDS, ARRIVAL_SECONDS = 900.0, 15.0
"""How long a capsule may be on its way; and once its source has sent all of it, or has gone. Then both copies stand
still, and nobody but the scheduler may let one go on."""
HEARD_SECONDS = 1.0
"""How long a machine that has fallen silent may take to answer that it sends a task: then that runs elsewhere too."""
AGAIN = 10.0
"""Seconds until a task that did not move may try again; twice that the next time, and so on."""
LONGEST_AGAIN = 600.0
SETTLED = 1_000
"""Newest decisions that are remembered."""
ANEW = frozenset({"waiting", "no-worker", "queued", "processing"})
"""States of a task that begins once more."""


@dataclass(slots=True, eq=False)
class ActiveMigration:
    """One capsule on its way. Times are monotonic."""

    transfer_id: str
    ts: TaskState
    capsule: MigratableTask
    source: str
    """Names of nodes, both."""
    target: str
    to: str
    """Address of the target's worker."""
    why: str
    began: float
    due: float
    """When it must have arrived."""
    phase: MigrationPhase = MigrationPhase.TRAVELS
    behind: str = ""
    """The worker whose execution the target's has replaced."""
    stood: float = 0.0
    """Seconds for which it had stood still when it arrived, and when that was."""
    arrived: float = 0.0
    runs: float = 0.0
    """Since when it runs at the target; 0 while it does not."""
    followed: bool = False
    """Its memory came, or comes, behind it."""
    whole: bool = False
    """All of it is at the target."""
    failure: str = ""
    refused: bool = False
    """The target would not have it; it never stood still."""
    heard: bool = False
    """Its source has had the order."""
    ended: asyncio.Future[dict[str, Any]] | None = None
    """For whoever waits for its end."""


class MigrationCoordinator:
    """The moves on one scheduler.

    `tell` reaches the driver, None where there is none.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        decisions: PlacementPolicy,
        needs: ConstraintIndex,
        shadows: DuplicateAttempts,
        speculation: SpeculationPolicy,
        checkpoints: CheckpointTracker,
        people: ClientUsers,
        report: EventReporter,
        resumed: Callable[[Key, str, float, float, bool], float],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._scheduler, self._roster = adapter.scheduler, roster
        self._shadows, self._people, self._report = shadows, people, report
        self._may_run_twice, self._checkpoints = speculation.can_duplicate, checkpoints
        self._clock = clock
        self.task_moved: Hook[Key] = Hook()
        """Called when a running task has changed workers, which involves no Dask transition."""
        self.tell: Callable[[Message], None] | None = None
        self.away = False
        """The driver has died: what is said waits for the next one, and nothing begins to move."""
        self.migratable: dict[Key, MigratableTask] = {}
        """Tasks that run in capsules which may travel, by key."""
        self.in_progress: dict[Key, ActiveMigration] = {}
        """By key."""
        self._settled: OrderedDict[tuple[str, str], bool] = OrderedDict()
        """By transfer_id and node: whether its copy stays, for an agent that did not hear it."""
        self.snapshots = SnapshotCoordinator(
            adapter, roster, needs, self.migratable, self.in_progress, report, self._say, resumed, clock
        )
        self._targets = TargetSelector(
            adapter.scheduler, roster, decisions, shadows, self.migratable, self.in_progress, clock
        )
        self._rebalancing = Rebalancer(adapter.scheduler, roster, needs, self._targets.where, self._targets.elsewhere)
        self._rebalances = config.get("placement.rebalance")
        self._rebalancing.held = speculation.throttled
        adapter.add_handlers({PROCESS_STARTED_OP: self.is_at}, stream=True)

    # ------------------------------------------------------------ what workers say

    def is_at(self, key: Key, run_id: int, name: str, worker: str) -> None:
        """A worker has a task in a capsule that may travel, newly or since it came there."""
        ts, move = self._scheduler.tasks.get(key), self.in_progress.get(key)
        if ts is None or ts.run_id != run_id or ts.processing_on is None or ts.processing_on.address != worker:
            return
        self.migratable[key] = MigratableTask(name, worker, run_id)
        self.snapshots.is_at(ts, name, self._roster.workers[worker])
        if move is not None and move.to == worker and move.capsule.name == name:
            move.runs = self._clock()
            self._run(move)

    def on_transition(self, key: Key, finish: str) -> None:
        """A task went to `finish`; of most nothing is known here."""
        self.snapshots.step(key, finish)
        if finish == "released":
            return  # where it goes from there is told next
        self.migratable.pop(key, None)
        move = self.in_progress.get(key)
        # What begins anew since its machine has gone is overtaken by what arrives from there.
        if move is not None and not (finish in ANEW and move.phase is MigrationPhase.TRAVELS_ALONE):
            if move.runs and finish not in ANEW:
                self._say_moved(move)  # it was quicker than its memory
            self._take(move, MigrationEvent.ENDED)

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Fail the migrations to the worker, and shorten the deadline of those from it."""
        address = removal.worker.address
        if (place := self._roster.workers.get(address)) is not None:
            self.snapshots.lose(place)
        for move in list(self.in_progress.values()):
            if move.to == address:
                self._fail(move, f"{move.target} has left")
            elif move.capsule.address == address:
                self._take(move, MigrationEvent.SOURCE_GONE)
                move.due = min(move.due, self._clock() + ARRIVAL_SECONDS)

    def on_attempt_failed(self, key: Key, worker: str) -> None:
        """Fail a migration if its attempt on the target has failed."""
        move = self.in_progress.get(key)
        if move is not None and move.to == worker and move.phase in (MigrationPhase.LANDS, MigrationPhase.LANDS_ALONE):
            self._fail(move, f"{move.target} could not go on with it")

    # ------------------------------------------------------------ what agents say

    def hear(self, said: MigrationStatusRelay) -> None:
        """Take what a node, or the driver in its place, says of a move or of an image."""
        if self.snapshots.hear(said):
            return
        move = next((move for move in self.in_progress.values() if move.transfer_id == said.transfer_id), None)
        if move is None or said.node not in (move.source, move.target):
            if said.phase not in ("started", "failed"):
                # Its move is over, and it waits for a word that was lost.
                self._settle(said.transfer_id, said.node, stays=self._settled.get((said.transfer_id, said.node), False))
        elif said.phase == "started":
            move.heard = True
        elif said.phase == "failed":
            move.refused = said.data.get("fault") == "target"
            if said.data.get("fault") == "task":
                self._say_held(move, said.text)
            self._fail(move, said.text or "its machine does not say why")
        elif said.phase == "sent":
            move.due = min(move.due, self._clock() + ARRIVAL_SECONDS)
        elif said.phase == "arrived" and said.node == move.target:
            move.whole = not said.data.get("post_copy")
            if move.phase in (MigrationPhase.TRAVELS, MigrationPhase.TRAVELS_ALONE):
                move.followed = not move.whole
                self._arrived(move, said.data)
            else:
                self._run(move)

    def driver_is_back(self) -> None:
        """Another driver is there. What the one before had not passed on is lost; agents say their last word again."""
        self.away = False
        for move in list(self.in_progress.values()):
            if not move.heard:
                self._fail(move, "the driver ended before it could pass it on")

    def _arrived(self, move: ActiveMigration, about: dict[str, Any]) -> None:
        if self._scheduler.workers.get(move.to) is None:
            self._fail(move, f"{move.target} has left")
        elif move.ts.state != "processing" or get_worker(move.ts).address == move.to:
            # It has ended, or has begun anew right there meanwhile.
            self._take(move, MigrationEvent.ENDED)
        else:
            move.stood, move.arrived = float(about.get("downtime", 0.0)), self._clock()
            self._take(move, MigrationEvent.ARRIVED)

    def _run(self, move: ActiveMigration) -> None:
        if move.runs and move.whole:
            self._take(move, MigrationEvent.RUNS)

    # ------------------------------------------------------------ steps

    def _fail(self, move: ActiveMigration, why: str) -> None:
        move.failure = why
        self._take(move, MigrationEvent.FAILED)

    def _take(self, move: ActiveMigration, event: MigrationEvent) -> None:
        """Do what follows from `event`."""
        phase, acts = step(move.phase, event)
        if phase is None:
            # First: what is done below may be heard of here again.
            del self.in_progress[move.ts.key]
            if move.phase in (MigrationPhase.TRAVELS, MigrationPhase.TRAVELS_ALONE):
                self._shadows.release_slot(move.ts.key, move.to)
        else:
            move.phase = phase
        for act in acts:
            self._do(move, act)
        if phase is None and move.ended is not None and not move.ended.done():
            move.ended.set_result({"migrated": bool(move.runs), "failure": move.failure})

    def _do(self, move: ActiveMigration, act: MigrationAction) -> None:
        ts = move.ts
        match act:
            case MigrationAction.HAND_OVER:
                move.behind = get_worker(ts).address
                ran = self._clock() - move.began
                self._shadows.adopt(ts, move.to, {"name": move.capsule.name, "runtime": ran})
            case MigrationAction.TAKE_BACK:
                self._shadows.abandon_primary(ts, move.to)
            case MigrationAction.LET_GO:
                self._shadows.cancel_duplicate(ts, move.behind, AttemptOutcome.MIGRATED, move.target)
                self.task_moved(ts.key)
            case MigrationAction.SOURCE_GOES_ON | MigrationAction.SOURCE_ENDS:
                self._settle(move.transfer_id, move.source, stays=act is MigrationAction.SOURCE_GOES_ON)
            case MigrationAction.TARGET_ENDS:
                self._settle(move.transfer_id, move.target, stays=False)
            case MigrationAction.SAY_MOVED:
                self._say_moved(move)
            case MigrationAction.SAY_FAILED:
                self._say_failed(move)

    def _settle(self, transfer_id: str, node: str, *, stays: bool) -> None:
        self._settled[transfer_id, node] = stays
        if len(self._settled) > SETTLED:
            self._settled.popitem(last=False)
        self._say(ResolveMigrationRequest(transfer_id=transfer_id, node=node, resume=stays))

    def _say(self, message: Message) -> None:
        if self.tell is not None:
            self.tell(message)

    def _say_moved(self, move: ActiveMigration) -> None:
        still = round(move.stood + move.runs - move.arrived, 3)
        how = f"stood still for {still:.1f} s" + (", its memory followed" if move.followed else "")
        text = f"{move.ts.key} moved from {move.source} to {move.target} and {how}: {move.why}"
        about = {"key": str(move.ts.key), "from": move.source, "to": move.target, "seconds": still, "reason": move.why}
        about["post_copy"] = move.followed
        self._report("migration-completed", text, move.target, about)

    def _say_failed(self, move: ActiveMigration) -> None:
        capsule = self.migratable.get(move.ts.key, move.capsule)
        capsule.failures = move.capsule.failures + 1
        until = self._clock() + min(LONGEST_AGAIN, AGAIN * 2 ** (capsule.failures - 1))
        capsule.avoid = {**move.capsule.avoid, move.target: until}
        if not move.refused:  # else the next node may take it at once
            capsule.again = until
        text = f"{move.ts.key} did not move from {move.source} to {move.target}: {move.failure}"
        about = {"key": str(move.ts.key), "from": move.source, "to": move.target, "reason": move.why}
        self._report("migration-failed", text, move.source, {**about, "error": move.failure})

    def _say_held(self, move: ActiveMigration, why: str) -> None:
        """Tell those who want the task what keeps it where it is; once, however often it is tried."""
        if move.capsule.held != why:
            move.capsule.held = why
            notify_clients(self._scheduler, move.ts, f"{move.ts.key} cannot move to another node: {why}")

    # ------------------------------------------------------------ which, and where to

    def reconcile(self) -> None:
        """Have leave what should, and see which moves take too long; called once a second, and when nodes change."""
        now, places = self._clock(), self._roster.workers
        self.snapshots.look()
        for move in list(self.in_progress.values()):
            target = places.get(move.to)
            if target is not None and target.node is not None and target.node.harvest is not HarvestState.AVAILABLE:
                if move.phase is not MigrationPhase.LANDS_ALONE:
                    self._fail(move, f"{move.target} goes back to its owner")
            elif move.phase in (MigrationPhase.TRAVELS, MigrationPhase.TRAVELS_ALONE) and now > move.due:
                self._fail(move, "it did not arrive in time")
            elif self._is_unheard(move, now):
                self._fail(move, f"{move.source} does not answer")
            elif move.phase is MigrationPhase.LANDS and not move.runs and now > move.arrived + ARRIVAL_SECONDS:
                self._fail(move, f"{move.target} had no thread free for it")
            elif move.phase is MigrationPhase.LANDS and now > move.arrived + TRAVEL_SECONDS:
                self._fail(move, "its memory did not follow in time")
        for key, capsule in list(self.migratable.items()):
            place = places.get(capsule.address)
            why = (
                ""
                if place is None
                else why_leave(place.node, place.name in self._roster.forced_reasons, self._roster.limits)
            )
            if why and (target := self._targets.elsewhere(key, must=True)) is not None:
                self._begin(key, target, why)
        if self._rebalances:
            for key, target, why in self._rebalancing.look(now):
                self._begin(key, target, why)

    def _is_unheard(self, move: ActiveMigration, now: float) -> bool:
        """Return whether the source has fallen silent, and does not even say that it has heard of the move."""
        if move.heard or move.phase is not MigrationPhase.TRAVELS or now < move.began + HEARD_SECONDS:
            return False
        node = self._roster.nodes.get(move.source)
        return node is not None and node.health is Health.SUSPECTED

    def on_checkpoint_replicated(self, key: Key) -> None:
        """A running task has just saved where it is: if it should leave and cannot move, it goes on from there."""
        ts, capsule = self._scheduler.tasks.get(key), self.migratable.get(key)
        place = self._roster.workers.get(ts.processing_on.address) if ts is not None and ts.processing_on else None
        if (
            ts is None
            or place is None
            or not uses_process_executor(ts)
            or (capsule is not None and not capsule.failures)
        ):
            return
        why = why_leave(place.node, place.name in self._roster.forced_reasons, self._roster.limits)
        if why and self._may_run_twice(ts) and self._shadows.replace(ts, why):
            self._checkpoints.record_interruption(key)
            self.task_moved(key)

    def _begin(self, key: Key, target: WorkerInfo, why: str) -> ActiveMigration | None:
        if self.tell is None or self.away:
            return None
        ts, capsule, now = self._scheduler.tasks[key], self.migratable[key], self._clock()
        source = self._roster.workers[capsule.address]
        transfer_id = secrets.token_hex(8)
        names = source.name, target.name
        move = self.in_progress[key] = ActiveMigration(
            transfer_id, ts, capsule, *names, target.address, why, now, now + TRAVEL_SECONDS
        )
        self._shadows.reserve_slot(ts, target.address)
        follows = may_follow(source.node, self._roster.limits)
        self.tell(
            MigrationRequest(
                transfer_id=transfer_id, name=capsule.name, source=source.name, target=target.name, post_copy=follows
            )
        )
        return move

    # ------------------------------------------------------------ when somebody asks

    async def migrate(self, key: Key, node: str = "", user: str = "") -> dict[str, Any]:
        """Move a running task to `node`, or to the best one, for `user` (empty: an administrator); return from and to.

        Raises:
            ComputeMeshError: it cannot, or did not; it goes on where it was.
        """
        ts, capsule = self._scheduler.tasks.get(key), self.migratable.get(key)
        if ts is not None and user and user not in self._people.find_all_users(ts):
            raise ComputeMeshError(f"{key} is not {user}'s: an administrator can move it")
        if ts is None or ts.state != "processing":
            raise ComputeMeshError(f"{key} does not run at the moment: `mesh task` says what became of it")
        if capsule is None:
            raise ComputeMeshError(
                f"{key} runs where it cannot be moved from: ask for it with `@mesh.task(migrate=True)` or `%%mesh "
                "--migrate`, on nodes that `mesh doctor` finds able to"
            )
        if key in self.in_progress:
            raise ComputeMeshError(f"{key} is on its way to {self.in_progress[key].target} already")
        source = self._roster.workers[capsule.address]
        move = self._begin(key, self._targets.asked(ts, capsule, source, node), "somebody asked for it")
        if move is None:
            raise ComputeMeshError("Without a driver nobody carries tasks from node to node")
        move.ended = asyncio.get_running_loop().create_future()
        found = await move.ended
        if found["failure"]:
            raise ComputeMeshError(f"{key} goes on at {source.name}: {found['failure']}")
        return {"key": str(key), "from": move.source, "to": move.target, "migrated": found["migrated"]}

    def cancel(self, key: Key) -> None:
        """Somebody wants to stop the task: it is to hear that where it is."""
        move = self.in_progress.get(key)
        if move is not None and move.phase is MigrationPhase.TRAVELS:
            self._fail(move, "it was stopped")
