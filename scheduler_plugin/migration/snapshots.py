"""Images of running tasks: when one is taken, who has it, and what goes on from it.

A task that asks for it (``checkpoint="5 min"``) is saved as a whole process every so often; its own node and another
one keep the image. Agents take and carry them, here are the books. Should the task begin anew, whatever ended it, its
worker asks first: then the newest image is sent there as a move whose source has gone, and the worker goes on with what
arrives.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from dask.typing import Key
from distributed.comm import Comm
from distributed.scheduler import TaskState

from computemesh.models.node import RELIABILITY_HALF_LIFE, HarvestState, Health, Reliability
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import HAS_SNAPSHOT_ANNOTATION
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
    SnapshotRequest,
)
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointRecord, authenticate_worker, select_retained
from computemesh.scheduler_plugin.server.auth import notify_clients
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

# How often an image of a running task is worth what it costs, after Young and Daly.


FIRST = 60.0
"""Seconds until a task is saved for the first time where nobody said how often: most are done by then."""
SHORTEST, LONGEST = 30.0, 3600.0
"""Between two images."""
DEAREST = 0.02
"""The part of a task's time that its images may take."""
UNSEEN = 0.5
"""Losses that a node is taken to have had beside those that were seen: of a new one nothing is known."""


def between_losses(loans: Reliability | None) -> float:
    """Return the mean number of seconds between two losses of a node, from how its loans ended."""
    broken = UNSEEN + (loans.failures if loans is not None else 0.0)
    # What happens at a steady rate adds up to that number while the old fades.
    return RELIABILITY_HALF_LIFE / math.log(2) / broken


def interval(asked: float, cost: float, between: float) -> float:
    """Return the seconds from one image to the next: as `asked`, or for 0 so that images and losses cost least in all.

    An image costs the task `cost` seconds, and `between` pass from one loss to the next.
    """
    if asked:
        return asked
    return max(SHORTEST, min(LONGEST, math.sqrt(2 * cost * between)), cost / DEAREST)


TRAVEL_SECONDS = 900.0
"""How long an image may be on its way, to who keeps a copy or to who goes on from it."""
ADOPTED_SECONDS = 60.0
"""Within which a worker takes over what arrived for it."""
AGAIN, AVOIDED = 10.0, 600.0
"""Seconds until an image that nobody else kept is followed by another, and for how long that node is not asked."""
ENDED = frozenset({"memory", "erred", "forgotten"})
"""States of a task whose images are of no use. What led to an error is in them too."""


@dataclass(slots=True)
class SnapshotRecord(CheckpointRecord):
    """One image; its holders are nodes, by name."""

    ran: float = 0.0
    """Seconds that the task had run."""
    cost: float = 0.0
    """Seconds for which it stood still, and those for which the program that saves it computed beside it."""
    size: int = 0
    """Bytes that were new in it."""


@dataclass(slots=True, eq=False)
class TaskSnapshots:
    """The images of one task. Times are monotonic."""

    key: Key
    ts: TaskState
    name: str
    """Of its capsule."""
    every: float
    """Seconds between two images, 0: as often as is worth it."""
    node: str
    """Where it runs, or ran last."""
    begun: float
    due: float
    saved: list[SnapshotRecord] = field(default_factory=list)
    """Newest first."""
    taking: str = ""
    """The image that is being taken or copied, since when, and who is to have the copy."""
    since: float = 0.0
    buddy: str = ""
    avoid: dict[str, float] = field(default_factory=dict)
    """Nodes that could not keep one, and until when they are not asked."""
    told: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """By node, what each was last told to keep."""
    why_not: str = ""
    """Why the last one could not be taken; empty when it could."""
    lost: float = 0.0
    """When what it ran last came to nothing."""


@dataclass(slots=True, eq=False)
class PendingRestore:
    """An image on its way to a worker whose task is to go on from it."""

    book: TaskSnapshots
    holder: str
    target: WorkerInfo
    ended: asyncio.Future[MigrationStatusRelay]
    due: float
    """When it must have arrived, and then when it must have been taken over."""
    image: SnapshotRecord | None = None
    """Which it was, once it has arrived."""


def _useful(book: TaskSnapshots) -> tuple[str, ...]:
    """Return the names of the images that are still of use, and of the one that is being taken."""
    found = select_retained(book.saved, book.node, "")
    return found if book.taking in ("", *found) else (*found, book.taking)


class SnapshotCoordinator:
    """The books of one scheduler.

    `running` and `going` are the capsules that can be saved and those that are moving, by key; `tell` reaches the
    driver.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        running: Mapping[Key, Any],
        going: Mapping[Key, Any],
        report: EventReporter,
        tell: Callable[[Message], None],
        resumed: Callable[[Key, str, float, float, bool], float],
        clock: Callable[[], float],
    ) -> None:
        self._scheduler, self._roster, self._needs = adapter.scheduler, roster, needs
        self._running, self._going = running, going
        self._report, self._tell, self._clock = report, tell, clock
        self.by_key: dict[Key, TaskSnapshots] = {}
        """By key."""
        self.restorable: set[Key] = set()
        """Keys of tasks that have an image."""
        self._coming: dict[str, PendingRestore] = {}
        """By transfer_id."""
        self.resumed = resumed
        """Told of each task that goes on, as `Checkpoints.resumed` is; returns the time lost."""
        adapter.add_handlers({"mesh_image": self.ask})

    # ------------------------------------------------------------ a task's life

    def is_at(self, ts: TaskState, name: str, place: WorkerInfo) -> None:
        """A task runs in the capsule `name` there: newly, since it moved, or since it went on from an image."""
        need, book, now = self._needs.by_key.get(ts.key), self.by_key.get(ts.key), self._clock()
        if not isinstance(need, ConstraintClass) or (every := need.options.snapshot_interval) is None:
            return
        if book is not None and (book.ts is not ts or book.name != name):
            self.discard(ts.key)
            book = None
        if book is None:
            self.by_key[ts.key] = TaskSnapshots(ts.key, ts, name, every, place.name, now, now + (every or FIRST))
            return
        book.node = place.name
        for transfer_id, coming in list(self._coming.items()):
            if coming.book is book and coming.image is not None:
                del self._coming[transfer_id]
                self._goes_on(coming, coming.image)

    def step(self, key: Key, finish: str) -> None:
        """A task went to `finish`."""
        if finish in ENDED:
            self.discard(key)
        elif finish == "released" and key in self.by_key:
            # What it ran has come to nothing.
            self.by_key[key].lost = self._clock()

    def discard(self, key: Key) -> None:
        """The images of a task go."""
        self.restorable.discard(key)
        book = self.by_key.pop(key, None)
        if book is None:
            return
        task_state.remove_annotation(book.ts, HAS_SNAPSHOT_ANNOTATION)
        for coming in self._coming.values():
            if coming.book is book:
                self._fail(coming, "nobody wants it any more")
                coming.due = 0.0
        for node in book.told:
            self._tell(PruneSnapshotsRequest(node=node, name=book.name, keep=()))

    def lose(self, place: WorkerInfo) -> None:
        """A worker is about to go."""
        for book in self.by_key.values():
            if book.node == place.name:
                book.taking = ""
        for coming in self._coming.values():
            if coming.target is place:
                self._fail(coming, f"{place.name} has left")

    # ------------------------------------------------------------ taking them

    def look(self) -> None:
        """Called once a second: have images taken that are due, and see what does not come."""
        now = self._clock()
        for key, capsule in self._running.items():
            book, place = self.by_key.get(key), self._roster.workers.get(capsule.address)
            if book is None or place is None or place.node is None or key in self._going:
                continue
            if now < (book.since + TRAVEL_SECONDS if book.taking else book.due):
                continue
            if place.node.harvest is HarvestState.AVAILABLE and place.node.health is Health.ALIVE:
                self._begin(book, place, now)
        for transfer_id, coming in list(self._coming.items()):
            if coming.image is None and not self._is_there(coming.holder):
                self._fail(coming, f"{coming.holder} has left")
            elif now > coming.due and coming.image is not None:
                del self._coming[transfer_id]
                self._tell(ResolveMigrationRequest(transfer_id=transfer_id, node=coming.target.name, resume=False))
            elif now > coming.due:
                self._fail(coming, "it did not arrive in time")

    def _begin(self, book: TaskSnapshots, place: WorkerInfo, now: float) -> None:
        book.taking, book.since = secrets.token_hex(8), now
        book.due = now + AGAIN
        book.buddy = self._buddy(book, place, now)
        for node in filter(None, (place.name, book.buddy)):
            book.told.setdefault(node, ())
        self._tell(SnapshotRequest(transfer_id=book.taking, name=book.name, source=place.name, target=book.buddy))

    def _buddy(self, book: TaskSnapshots, place: WorkerInfo, now: float) -> str:
        """Return the node that is to have a copy: who has the last one, else another machine, at another site."""
        able = [
            each
            for each in self._roster.workers.values()
            if each is not place
            and each.node is not None
            and each.node.accepts_migrations
            and not each.unschedulable_reasons
            and book.avoid.get(each.name, 0.0) < now
        ]
        site = place.node.info.site if place.node is not None else ""

        def cost(each: WorkerInfo) -> tuple[Any, ...]:
            near = each.node is not None and bool(site) and each.node.info.site == site
            return each.worker.host == place.worker.host, each.name not in book.told, near, each.penalty, each.name

        return min(able, key=cost).name if able else ""

    def hear(self, said: MigrationStatusRelay) -> bool:
        """Take what an agent says of an image; return False if it is about something else."""
        if (coming := self._coming.get(said.transfer_id)) is not None:
            if said.phase in ("arrived", "failed") and not coming.ended.done():
                coming.ended.set_result(said)
            return True
        book = next((book for book in self.by_key.values() if book.taking == said.transfer_id != ""), None)
        if book is None and said.phase in ("saved", "replicated", "inventory"):
            # Its task may have ended, or it took too long.
            name = str(said.data.get("name"))
            known = next((book for book in self.by_key.values() if book.name == name), None)
            self._tell(
                PruneSnapshotsRequest(node=said.node, name=name, keep=_useful(known) if known is not None else ())
            )
        if book is None:
            return said.phase in ("saved", "replicated", "inventory")
        image = next((each for each in book.saved if each.name == said.transfer_id), None)
        if said.phase in ("saved", "replicated"):
            self._has(book, image or self._new(book), said)
        elif said.phase == "failed" and image is None and said.node == book.node:
            self._not_saved(book, said.text)
        elif said.phase == "failed":
            self._not_copied(book, image)
        self._arrange(book)
        return True

    def _new(self, book: TaskSnapshots) -> SnapshotRecord:
        image = SnapshotRecord(book.taking, set(), book.since, book.since - book.begun)
        book.saved.insert(0, image)
        book.why_not = ""
        self.restorable.add(book.key)
        task_state.annotate(book.ts, {HAS_SNAPSHOT_ANNOTATION: True})
        return image

    def _has(self, book: TaskSnapshots, image: SnapshotRecord, said: MigrationStatusRelay) -> None:
        """A node has an image: the task's own, or the one with the copy."""
        image.holders.add(said.node)
        if "downtime" in said.data:
            image.cost = float(said.data["downtime"]) + float(said.data.get("cpu_seconds", 0.0))
            image.size = int(said.data.get("new_bytes", 0))
            node = self._roster.nodes.get(said.node)
            between = between_losses(node.reliability if node is not None else None)
            book.due = book.since + interval(book.every, image.cost, between)
        if len(image.holders) > 1 or not book.buddy:
            book.taking = ""

    def _not_saved(self, book: TaskSnapshots, why: str) -> None:
        """Say it once, however often it is tried."""
        book.taking, book.due = "", book.since + (book.every or FIRST)
        if not book.why_not:
            text = f"{book.key} cannot be saved at the moment, and goes on without a new image: {why}"
            self._report("snapshot-failed", text, book.node, {"key": str(book.key), "reason": why})
            notify_clients(self._scheduler, book.ts, text)
        book.why_not = why

    def _not_copied(self, book: TaskSnapshots, image: SnapshotRecord | None) -> None:
        now = self._clock()
        if book.buddy:
            book.avoid[book.buddy], book.buddy = now + AVOIDED, ""
            # Until somebody else has one the loss of one machine would cost all.
            book.due = min(book.due, now + AGAIN)
        if image is not None:
            book.taking = ""

    def _arrange(self, book: TaskSnapshots) -> None:
        """Have removed what is of no more use."""
        keep = _useful(book)
        book.saved = [each for each in book.saved if each.name in keep]
        for node, told in book.told.items():
            if told != keep:
                book.told[node] = keep
                self._tell(PruneSnapshotsRequest(node=node, name=book.name, keep=keep))

    # ------------------------------------------------------------ going on from them

    async def ask(self, comm: Comm, worker: str, key: Key) -> dict[str, Any]:
        """Answer a worker that is about to begin `key`: which capsule has come to its node with the task in it.

        Empty: it is to begin anew.
        """
        key = tuple(key) if isinstance(key, list) else key
        book, place = self.by_key.get(key), self._roster.workers.get(worker)
        if book is None or place is None or authenticate_worker(self._scheduler, comm, worker) is None:
            return {}
        why = "" if place.node is not None and place.node.accepts_migrations else f"{place.name} takes no running tasks"
        for holder in [] if why else self._holders(book, place):
            if book.ts.processing_on is not place.worker:
                return {}
            said = await self._brought(book, holder, place)
            if said.phase == "arrived":
                return {"name": book.name, "runtime": self._landed(said)}
            why = said.text
        if self.by_key.get(key) is book:
            text = f"{key} does not go on from an image of it: {why or 'nobody who has one is there'}"
            self._report("snapshot-restore-failed", text, place.name, {"key": str(key), "reason": why})
        return {}

    def _is_there(self, node: str) -> bool:
        known = self._roster.nodes.get(node)
        return known is not None and known.health is not Health.DEAD

    def _holders(self, book: TaskSnapshots, place: WorkerInfo) -> list[str]:
        """Return who can send an image there, the best first: the node itself, then who is not in its owner's way."""
        there = {node for image in book.saved for node in image.holders if self._is_there(node)}
        lent = {node: self._roster.nodes[node].harvest is HarvestState.AVAILABLE for node in there}
        return sorted(there, key=lambda node: (node != place.name, not lent[node], node))

    async def _brought(self, book: TaskSnapshots, holder: str, place: WorkerInfo) -> MigrationStatusRelay:
        """Have an image sent to a node; return how that ended."""
        transfer_id, images = secrets.token_hex(8), tuple(each.name for each in book.saved if holder in each.holders)
        ended: asyncio.Future[MigrationStatusRelay] = asyncio.get_running_loop().create_future()
        self._coming[transfer_id] = PendingRestore(book, holder, place, ended, self._clock() + TRAVEL_SECONDS)
        self._tell(
            MigrationRequest(
                transfer_id=transfer_id, name=book.name, source=holder, target=place.name, snapshots=images
            )
        )
        said = await ended
        if said.phase != "arrived":
            del self._coming[transfer_id]
            # Whoever still waits for it need not any more.
            self._tell(ResolveMigrationRequest(transfer_id=transfer_id, node=place.name, resume=False))
        return said

    def _landed(self, said: MigrationStatusRelay) -> float:
        """A capsule stands still at its target until the worker takes it over; return for how long it had run."""
        coming = self._coming[said.transfer_id]
        coming.due = self._clock() + ADOPTED_SECONDS
        coming.image = next(each for each in coming.book.saved if each.name == said.data["snapshot_id"])
        return coming.image.ran

    def _fail(self, coming: PendingRestore, why: str) -> None:
        if not coming.ended.done():
            coming.ended.set_result(
                MigrationStatusRelay(transfer_id="", node=coming.target.name, phase="failed", text=why)
            )

    def _goes_on(self, coming: PendingRestore, image: SnapshotRecord) -> None:
        book, node, now = coming.book, coming.target.name, self._clock()
        saved = time.time() - (now - image.saved_at)
        lost = self.resumed(book.key, coming.target.address, saved, max(0.0, book.lost - image.saved_at), True)
        # Later images are of a life that it has not had.
        book.saved = [each for each in book.saved if each.saved_at <= image.saved_at]
        book.begun, book.due = now - image.ran, now + (book.every or FIRST)
        self._arrange(book)
        text = f"{book.key} goes on from an image of its process on {node}; {lost:.1f} s of its work are lost"
        self._report("checkpoint-restored", text, node, {"key": str(book.key), "lost_seconds": round(lost, 3)})
