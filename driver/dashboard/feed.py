"""What screens are told: looks at the nodes twice a second while somebody watches, and at nothing otherwise."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, zip_longest
from typing import Any

from computemesh.dashboard.broadcast import Broadcaster, Subscriber
from computemesh.driver.accounting.savings import DAY_SECONDS, Prices, by_day_and, summarize
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.nodes.history import History, Past
from computemesh.driver.nodes.processes import ProcessService, others, with_resource_usage
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.node import Health, Node
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons
from computemesh.protocol.codec import encode
from computemesh.protocol.dashboard import (
    TOTALS_FIELDS,
    ClusterTotals,
    FeedDelta,
    FeedState,
    FeedTopic,
    NodeRow,
    diff_rows,
    summarize_nodes,
)

logger = logging.getLogger("computemesh.driver")


LOOK_SECONDS = 0.5
"""Between two looks at the nodes, and so between two messages."""
ASK_SECONDS = 1.0
"""Between two questions to the scheduler."""
SHOW_SECONDS = 1.0
"""Between two looks at a topic."""
ASK_TIMEOUT = 5.0
NEW = NodeRow("")
"""What was told of a node of which nothing was told yet."""
NOISE = 3
"""By how many percent a load must be other than what was told to be told anew: less moves all the time, unseen."""


@dataclass(frozen=True, slots=True)
class Running:
    """What the scheduler says of its tasks. `waiting` is None while it says nothing."""

    on: Mapping[str, int] = field(default_factory=dict)
    """How many run, by node; a node that runs none may be missing."""
    waiting: int | None = None

    def at(self, node: str) -> int | None:
        """Return how many run on a node; None: nobody knows."""
        return None if self.waiting is None else self.on.get(node, 0)


def steady(load: float, told: int | None) -> int:
    """Return a load as a screen shows it: what was `told` of it while that is about right."""
    return round(load) if told is None or abs(load - told) >= NOISE else told


def row_of(node: Node, limits: EligibilityLimits, running: int | None, told: NodeRow = NEW) -> NodeRow:
    """Return `node` as a screen shows it that was `told` another row last; `running` tasks, None: nobody knows."""
    facts, sample, alive = node.info, node.sample, node.health is not Health.DEAD
    # What a node that is not there said last is no news of it.
    said = sample if alive else None
    return NodeRow(
        name=facts.name,
        site=facts.site,
        pools=facts.pools,
        health=node.health,
        harvest=node.harvest,
        cordoned=node.cordoned,
        draining=node.draining,
        worker=bool(node.worker),
        reasons=unschedulable_reasons(node, limits),
        cores=facts.cores,
        ram=facts.ram,
        gpus=tuple(gpu.name for gpu in facts.gpus),
        load=None if said is None else steady(said.cpu, told.load),
        gpu_load=None if said is None or not said.gpus else steady(max(gpu.load for gpu in said.gpus), told.gpu_load),
        tasks=running if alive else None,
    )


def news(before: Sequence[Node], now: Sequence[Node]) -> tuple[dict[str, Node], set[str]]:
    """Return the nodes of which there is news, by name, and the names of those that are gone.

    Asked of thousands twice a second: nodes that are the same object at the same place are not looked into.
    """
    other = [(node, old) for node, old in zip_longest(now, before) if node is not old]
    fresh = {node.name: node for node, _ in other if node is not None}
    return fresh, {old.name for _, old in other if old is not None} - fresh.keys()


class Painter:
    """Keeps the mesh as screens show it, and makes rows of those nodes alone of which there is news."""

    def __init__(self, limits: EligibilityLimits) -> None:
        self._limits = limits
        self._nodes: Sequence[Node] = ()
        self._running = Running()
        self._rows: dict[str, NodeRow] = {}
        self._totals = ClusterTotals()

    def picture(self) -> FeedState:
        """Return the mesh as it was looked at last."""
        return FeedState(self._totals, dict(self._rows))

    def look(self, nodes: Sequence[Node], running: Running) -> FeedDelta:
        """Take in how the nodes are now; return what is other on a screen."""
        fresh, gone = news(self._nodes, nodes)
        if running != self._running:
            fresh |= {node.name: node for node in nodes if running.at(node.name) != self._running.at(node.name)}
        self._nodes, self._running = nodes, running
        new, changes = [], {}
        for name, node in fresh.items():
            told = self._rows.get(name)
            row = row_of(node, self._limits, running.at(name), told or NEW)
            if told is None:
                new.append(row)
            elif change := diff_rows(told, row):
                changes[name] = change
            self._rows[name] = row
        for name in gone:
            del self._rows[name]
        before = self._totals
        counted = new or gone or any(TOTALS_FIELDS & change.keys() for change in changes.values())
        if counted or running.waiting != before.waiting:
            self._totals = summarize_nodes(self._rows.values(), running.waiting)
        return FeedDelta(
            totals=None if self._totals == before else self._totals,
            nodes=tuple(new),
            changes=changes,
            removed=tuple(sorted(gone)),
        )


class Feed:
    """The driver's picture of the mesh and who watches it.

    `nodes` returns all nodes as they are now, in a list that nobody changes; `ask` asks the scheduler child a question;
    `topic` returns what there is to show of a topic, or raises why there is nothing.
    """

    def __init__(
        self,
        nodes: Callable[[], Sequence[Node]],
        limits: EligibilityLimits,
        ask: Callable[[str, str, float], Awaitable[dict[str, Any]]],
        topic: Callable[[str], Awaitable[dict[str, Any]]],
    ) -> None:
        self._nodes, self._ask, self._topic = nodes, ask, topic
        self._painter = Painter(limits)
        self._audience = Broadcaster(self._whole)
        self._running = Running()
        self._work: list[asyncio.Task[None]] = []
        self._looked = asyncio.Event()

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Begin to tell a watcher: all of it at once, then what changes."""
        if not self._work:
            self._running = Running()
            self._painter.look(self._nodes(), self._running)
            self._work = [
                asyncio.create_task(self._look()),
                asyncio.create_task(self._count()),
                asyncio.create_task(self._show()),
            ]
        return self._audience.subscribe(send)

    def set_topics(self, reader: Subscriber, at: Iterable[str]) -> None:
        """Have a watcher look at these topics beside the nodes."""
        self._audience.set_topics(reader, at)
        self._looked.set()

    def unsubscribe(self, reader: Subscriber) -> None:
        """Tell a watcher nothing more; after the last one all work stops."""
        self._audience.unsubscribe(reader)
        if not self._audience:
            self.stop()

    def stop(self) -> None:
        """Stop the work."""
        for task in self._work:
            task.cancel()
        self._work = []

    @property
    def watched(self) -> bool:
        """Whether anything is computed: somebody watches."""
        return bool(self._work)

    def _whole(self) -> bytes:
        return encode(self._painter.picture().snapshot())

    async def _look(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if change := self._painter.look(self._nodes(), self._running):
                self._audience.broadcast(encode(change))

    async def _count(self) -> None:
        while True:
            try:
                said = await self._ask("running", "", ASK_TIMEOUT)
                self._running = Running(said["running"], said["waiting"])
            except RequestRejectedError:
                # Being restarted or too busy to answer: the screen shows that nobody knows.
                self._running = Running()
            await asyncio.sleep(ASK_SECONDS)

    async def _show(self) -> None:
        while True:
            self._looked.clear()
            for topic in sorted(self._audience.topics):
                try:
                    said = FeedTopic(topic=topic, data=await self._topic(topic))
                except ComputeMeshError as error:
                    said = FeedTopic(topic=topic, error=str(error))
                self._audience.publish(topic, encode(said))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SHOW_SECONDS if self._audience.topics else None):
                    await self._looked.wait()


# What screens can look at beside the nodes: stages of work, running tasks, failures, savings, and one node whole.


FAILURES = 200
"""Newest that are shown."""
POINTS = 120
"""Of a node's hour in its plots."""
EVENTS, LOST = 20, 10
"""Newest of one node that are shown."""
DAYS = 30
"""Of savings."""
SUM_SECONDS = 60.0
"""Between two looks at the ledger."""
SAVED_SECONDS = 600.0
"""The same for their sum in the head, which all screens show all the time."""
PATIENCE_SECONDS = 0.3
"""For which all screens wait for its sums."""
NODE = "node:"
ADDRESSED = frozenset({"worker-joined", "worker-left", "node-enrolled", "certificate-issued"})
"""Kinds of events that name addresses, which are no screen's."""


class Topics:
    """Makes the topics of one driver's feed."""

    def __init__(
        self,
        events: EventLog,
        nodes: NodeService,
        scheduler: SchedulerService,
        processes: ProcessService,
        usage: UsageStore,
        prices: Prices,
    ) -> None:
        self._events, self._nodes, self._scheduler = events, nodes, scheduler
        self._processes, self._usage, self._prices = processes, usage, prices
        self._sums: dict[str, Any] = {}
        self._summed = 0.0
        self._summing: asyncio.Task[dict[str, Any]] | None = None

    async def build(self, topic: str) -> dict[str, Any]:
        """Return what there is to show of `topic`.

        Raises:
            Refused: there is no such topic or node, or the scheduler does not answer just now.
        """
        ask = self._scheduler.request
        match topic:
            case "jobs":
                return await ask("stages")
            case "running":
                found = await ask("running-tasks")
                return {**found, "tasks": with_resource_usage(found["tasks"], self._processes.watch)}
            case "failures":
                return {"failures": (await ask("failures", str(FAILURES)))["failures"][::-1]}
            case "savings":
                return await self._savings(SUM_SECONDS)
            case "savings-total":
                sums = await self._savings(SAVED_SECONDS)
                total = sums["by_day"]
                return {"days": DAYS, "currency": total["currency"], "saved": round(total["total"]["saved"], 2)}
        if topic.startswith(NODE):
            return await self._node(topic.removeprefix(NODE))
        raise RequestRejectedError(f"The driver shows no {topic!r}: is the screen of another version?", 404)

    async def _node(self, name: str) -> dict[str, Any]:
        about, history = self._nodes.describe(name), self._nodes.registry.runtime(name).history
        processes, tasks, lost = self._processes.watch(name), [], []
        with contextlib.suppress(RequestRejectedError):  # a scheduler that is away hides nothing of the machine
            tasks = (await self._scheduler.request("running-tasks", node=name))["tasks"]
            lost = (await self._scheduler.request("failures", str(FAILURES)))["failures"]
        return {
            **about_node(about, history, self._events.newest(EVENTS, name), lost),
            "tasks": with_resource_usage(tasks, self._processes.watch),
            "processes": others(processes, tasks),
        }

    async def _savings(self, age: float) -> dict[str, Any]:
        """Return them as they were about `age` seconds ago at most.

        Raises:
            Refused: they are being summed up for the first time, which takes seconds on a large mesh; who looks at
                something else does not wait for that.
        """
        now = time.time()
        if self._summing is None and now - self._summed > age:
            since = now - DAYS * DAY_SECONDS
            self._summed, self._summing = now, asyncio.create_task(asyncio.to_thread(self._sum, since))
        if (summing := self._summing) is not None:
            await asyncio.wait({summing}, timeout=PATIENCE_SECONDS)
            if summing.done():
                self._summing = None
                self._sums = summing.result()
        if not self._sums:
            raise RequestRejectedError("The savings are being summed up…", 503)
        return self._sums

    def _sum(self, since: float) -> dict[str, Any]:
        rows, prices = self._usage.rows(since, "day"), self._prices
        sums = {f"by_{kind}": summarize(rows, kind, prices) for kind in ("day", "pool", "site")}
        days = [line["day"] for line in sums["by_day"]["rows"]]
        over_time = {kind: by_day_and(rows, kind, prices, days) for kind in ("pool", "site")}
        return {"days": DAYS, **sums, "over_time": over_time}


def about_node(
    node: Mapping[str, Any], history: History, events: Iterable[JournalRecord], lost: Iterable[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return of a described node what everybody's page of it shows: no addresses but its host's name, no libraries."""
    facts, newest = node["info"], history.newest
    return {
        "name": facts["name"],
        "host": facts["hostname"],
        "system": facts["os"],
        "cores": facts["cores"],
        "ram": facts["ram"],
        "gpus": [gpu["name"] for gpu in facts["gpus"]],
        "site": facts["site"],
        "pools": facts["pools"],
        "state": node["harvest"],
        "message": node["harvest_reason"],
        "unschedulable_reasons": node["unschedulable_reasons"],
        "score": node["score"],
        "reliability": node["reliability"],
        "ram_free": newest.ram_free if newest else None,
        "battery": newest.battery if newest else None,
        "charging": newest.charging if newest else None,
        "temperature": newest.temperature if newest else None,
        "history": plotted(history.past()),
        "failures": [each for each in lost if each["node"] == facts["name"]][-LOST:][::-1],
        "events": [{"time": event.time, "text": event.text} for event in events if event.kind not in ADDRESSED],
    }


SPANS = (2, 5, 10, 30, 60, 120, 300)
"""Seconds that one point of a plot may stand for."""


def plotted(past: Sequence[Past]) -> dict[str, list[float | None]]:
    """Return a node's past as at most about `POINTS` points of each plot.

    They are the time, load, our part of it and the busiest GPU's in percent, free memory in bytes, and network traffic
    in bytes a second. Points stand for whole spans of the clock, so that what is past stays as it was drawn.
    """
    long = past[-1].time - past[0].time if past else 0.0
    span = next((each for each in SPANS if long <= POINTS * each), SPANS[-1])
    parts = [list(part) for _, part in groupby(past, lambda each: each.time // span)]
    return {
        "time": [part[-1].time for part in parts],
        "load": [_mean([each.cpu for each in part]) for part in parts],
        "mesh_load": [_mean([each.cpu_mesh for each in part]) for part in parts],
        "gpu": [_mean([each.gpu for each in part if each.gpu is not None]) for part in parts],
        "ram_free": [_mean([each.ram_free for each in part]) for part in parts],
        "network": [_mean([each.network for each in part if each.network is not None]) for part in parts],
    }


def _mean(values: Sequence[float]) -> float | None:
    return round(sum(values) / len(values), 1) if values else None
