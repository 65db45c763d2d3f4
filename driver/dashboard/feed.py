"""Sends live updates to dashboard clients. Polling runs only while a client is subscribed."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from computemesh.dashboard.broadcast import Broadcaster, Subscriber
from computemesh.exceptions import ComputeMeshError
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

logger = logging.getLogger(__name__)

NODE_POLL_INTERVAL = 0.5
SCHEDULER_POLL_INTERVAL = 1.0
TOPIC_POLL_INTERVAL = 1.0
EMPTY_ROW = NodeRow("")
MIN_LOAD_CHANGE = 3
"""Percentage points by which a load must change to be sent again. Smaller changes are noise."""
MIN_MEMORY_CHANGE = 0.03
"""The fraction by which the free memory must change to be sent again."""


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """Task counts of all clusters. `waiting` is None if clusters are running, but no scheduler responds."""

    running: Mapping[str, int] = field(default_factory=dict)
    """By node name. Nodes without tasks may be missing."""
    waiting: int | None = None

    def running_on(self, node: str) -> int | None:
        """Return the number of tasks running on a node, or None if it is unknown."""
        return None if self.waiting is None else self.running.get(node, 0)


def smooth_load(load: float, previous: int | None) -> int:
    """Return the rounded load, or the previous value if the change is insignificant."""
    return round(load) if previous is None or abs(load - previous) >= MIN_LOAD_CHANGE else previous


def smooth_memory(size: int, previous: int | None) -> int:
    """Return `size`, or the previous value if the change is insignificant."""
    return size if previous is None or abs(size - previous) >= MIN_MEMORY_CHANGE * previous else previous


def build_row(node: Node, limits: EligibilityLimits, running: int | None, previous: NodeRow = EMPTY_ROW) -> NodeRow:
    """Return the dashboard row of a node. `running` is its task count, or None if unknown."""
    info, alive = node.info, node.health is not Health.DEAD
    sample = node.sample if alive else None  # the last sample of a dead node is stale
    gpu_loads = [gpu.load for gpu in sample.gpus] if sample is not None else []
    return NodeRow(
        name=info.name,
        site=info.site,
        pools=info.pools,
        health=node.health,
        harvest=node.harvest,  # the sharing state
        cordoned=node.cordoned,
        draining=node.draining,
        reasons=unschedulable_reasons(node, limits),
        cores=info.cores,
        ram=info.ram,
        gpus=tuple(gpu.name for gpu in info.gpus),
        load=None if sample is None else smooth_load(sample.cpu, previous.load),
        gpu_load=smooth_load(max(gpu_loads), previous.gpu_load) if gpu_loads else None,
        tasks=running if alive else None,
        ram_free=None if sample is None else smooth_memory(sample.ram_free, previous.ram_free),
    )


def find_changed_nodes(before: Sequence[Node], current: Sequence[Node]) -> tuple[dict[str, Node], set[str]]:
    """Return the new or changed nodes by name, and the names of removed nodes.

    Nodes are compared by position and identity, because this runs for thousands of nodes twice per second.
    """
    pairs = [(node, old) for node, old in zip_longest(current, before) if node is not old]
    changed = {node.name: node for node, _ in pairs if node is not None}
    return changed, {old.name for _, old in pairs if old is not None} - changed.keys()


class RowBuilder:
    """Maintains the dashboard's node table, rebuilding only the rows of changed nodes."""

    def __init__(self, limits: EligibilityLimits) -> None:
        self._limits = limits
        self._nodes: Sequence[Node] = ()
        self._counts = TaskCounts()
        self._rows: dict[str, NodeRow] = {}
        self._totals = ClusterTotals()

    def get_state(self) -> FeedState:
        """Return the table as of the last update."""
        return FeedState(self._totals, dict(self._rows))

    def update(self, nodes: Sequence[Node], counts: TaskCounts) -> FeedDelta:
        """Update the table, and return the changes."""
        changed, removed = find_changed_nodes(self._nodes, nodes)
        if counts != self._counts:
            changed |= {
                node.name: node for node in nodes if counts.running_on(node.name) != self._counts.running_on(node.name)
            }
        self._nodes, self._counts = nodes, counts
        new, changes = [], {}
        for name, node in changed.items():
            previous = self._rows.get(name)
            row = build_row(node, self._limits, counts.running_on(name), previous or EMPTY_ROW)
            if previous is None:
                new.append(row)
            elif change := diff_rows(previous, row):
                changes[name] = change
            self._rows[name] = row
        for name in removed:
            del self._rows[name]
        before = self._totals
        affects_totals = new or removed or any(TOTALS_FIELDS & change.keys() for change in changes.values())
        if affects_totals or counts.waiting != before.waiting:
            self._totals = summarize_nodes(self._rows.values(), counts.waiting)
        return FeedDelta(
            totals=None if self._totals == before else self._totals,
            nodes=tuple(new),
            changes=changes,
            removed=tuple(sorted(removed)),
        )


class Feed:
    """Polls nodes, task counts and topics, and broadcasts changes to subscribers.

    `get_nodes` must return a sequence that is not modified afterward. If `build_topic` raises `ComputeMeshError`,
    subscribers receive the error message instead of the topic.
    """

    def __init__(
        self,
        get_nodes: Callable[[], Sequence[Node]],
        limits: EligibilityLimits,
        count_tasks: Callable[[], Awaitable[TaskCounts]],
        # A topic is optional data that clients subscribe to by name (see `topics`). The second argument is the user
        # whose clusters the topic shows in detail, or None for all users.
        build_topic: Callable[[str, str | None], Awaitable[dict[str, Any]]],
    ) -> None:
        self._get_nodes, self._count_tasks, self._build_topic = get_nodes, count_tasks, build_topic
        self._rows = RowBuilder(limits)
        self._broadcaster = Broadcaster(self._encode_snapshot)
        self._counts = TaskCounts()
        self._pollers: list[asyncio.Task[None]] = []
        self._topics_changed = asyncio.Event()

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a subscriber. It receives a snapshot, followed by deltas."""
        if not self._pollers:
            self._counts = TaskCounts()
            self._rows.update(self._get_nodes(), self._counts)
            self._pollers = [
                asyncio.create_task(self._poll_nodes()),
                asyncio.create_task(self._poll_counts()),
                asyncio.create_task(self._poll_topics()),
            ]
        return self._broadcaster.subscribe(send)

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str], user: str | None) -> None:
        """Set a subscriber's topics. They show the clusters of `user` in detail, or all clusters if it is None."""
        # Subscribers share a topic's messages only if the user is the same.
        self._broadcaster.set_topics(subscriber, (json.dumps([topic, user]) for topic in topics))
        self._topics_changed.set()

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber, and stop polling if it was the last one."""
        self._broadcaster.unsubscribe(subscriber)
        if not self._broadcaster:
            self.stop()

    def stop(self) -> None:
        """Stop polling."""
        for task in self._pollers:
            task.cancel()
        self._pollers = []

    @property
    def active(self) -> bool:
        """Whether the feed is polling."""
        return bool(self._pollers)

    def _encode_snapshot(self) -> bytes:
        return encode(self._rows.get_state().snapshot())

    async def _poll_nodes(self) -> None:
        while True:
            await asyncio.sleep(NODE_POLL_INTERVAL)
            if change := self._rows.update(self._get_nodes(), self._counts):
                self._broadcaster.broadcast(encode(change))

    async def _poll_counts(self) -> None:
        while True:
            self._counts = await self._count_tasks()
            await asyncio.sleep(SCHEDULER_POLL_INTERVAL)

    async def _poll_topics(self) -> None:
        while True:
            self._topics_changed.clear()
            await asyncio.gather(*map(self._publish, sorted(self._broadcaster.topics)))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TOPIC_POLL_INTERVAL if self._broadcaster.topics else None):
                    await self._topics_changed.wait()

    async def _publish(self, subscription: str) -> None:
        topic, user = json.loads(subscription)
        try:
            message = FeedTopic(topic=topic, data=await self._build_topic(topic, user))
        except ComputeMeshError as error:
            message = FeedTopic(topic=topic, error=str(error))
        except Exception:
            logger.exception("Cannot build the dashboard topic %.100r", topic)
            message = FeedTopic(topic=topic, error="The driver failed to build this view. See its log.")
        if subscription in self._broadcaster.topics:
            self._broadcaster.publish(subscription, encode(message))


@dataclass(frozen=True, slots=True)
class ScopedFeed:
    """The feed as `user` may see it, or as an administrator may if `user` is None. Implements `FeedSource`."""

    feed: Feed
    user: str | None

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a subscriber."""
        return self.feed.subscribe(send)

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Replace a subscriber's topics."""
        self.feed.set_topics(subscriber, topics, self.user)

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber."""
        self.feed.unsubscribe(subscriber)
