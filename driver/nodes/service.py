"""Node queries, health tracking and administration.

An agent's *incarnation* is a number that increases each time the agent starts.
"""

from __future__ import annotations

import datetime
import logging
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from computemesh import config
from computemesh.driver.nodes.pools import match_pools, parse_pool_rules, summarize_pools
from computemesh.driver.nodes.registry import HealthChange, HeartbeatConfig, NodeRegistry, describe_nodes
from computemesh.driver.nodes.sites import SITE_PATTERN, SiteResolver, parse_site_rules
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import EnrolledNode
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Health, Node
from computemesh.models.requirements import parse_requirement
from computemesh.placement.filters import EligibilityLimits
from computemesh.placement.scoring import ScoreWeights

logger = logging.getLogger(__name__)

HEALTH_CHECK_INTERVAL = 0.5


class NodeService:
    """Combines the durable state of each node with its runtime state, site and pools.

    Methods that take a node name raise `RequestRejectedError` if the node is unknown.
    """

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self.heartbeat = HeartbeatConfig(
            config.get_seconds("driver.heartbeat-interval"),
            config.get("driver.suspected-after"),
            config.get("driver.dead-after"),
        )
        max_samples = int(config.get_seconds("driver.metrics-retention"))  # assumes one sample per second
        self.registry = NodeRegistry(self.heartbeat, max_samples)
        self.limits = EligibilityLimits(config.get("placement.min-battery"), config.get("placement.max-temperature"))
        self.sites = SiteResolver(parse_site_rules(config.get("sites")))
        self._pool_rules = parse_pool_rules(config.get("pools"))
        self._weights = ScoreWeights(**config.get_section("scores"))
        self.cached = self.get_all()
        """All nodes as of the last `refresh`, for frequent readers such as the dashboard."""
        self.dirty = True
        """Whether a node may have changed since the last `refresh`."""

    @property
    def rule_pools(self) -> frozenset[str]:
        """The names of the pools that a rule defines."""
        return frozenset(rule.pool for rule in self._pool_rules)

    def get_enrolled(self, name: str) -> EnrolledNode:
        """Return the durable state of a node."""
        if name not in self._events.state.nodes:
            raise RequestRejectedError(f"No node is named {name!r}. Run `mesh nodes` to list nodes.", 404)
        return self._events.state.nodes[name]

    def get(self, name: str) -> Node:
        """Return the current state of a node."""
        enrolled = self.get_enrolled(name)
        if (info := enrolled.info) is None:
            return self.registry.node(enrolled)
        if enrolled.site and enrolled.site != info.site:
            info = replace(info, site=enrolled.site)
        info = self.sites.assign_site(info, self.registry.runtime(name).address or enrolled.address)
        pools = frozenset[str]()
        if self._pool_rules:
            try:
                pools = match_pools(self._pool_rules, info, datetime.datetime.now(datetime.UTC))
            except (ArithmeticError, ValueError):
                # The inventory is untrusted and stored in the journal, so an error would recur at every start.
                logger.debug("Cannot evaluate the pool rules for %s", name, exc_info=True)
        return self.registry.node(enrolled if info is enrolled.info else replace(enrolled, info=info), pools)

    def get_all(self) -> list[Node]:
        """Return the current state of all nodes, sorted by name."""
        return [self.get(name) for name in sorted(self._events.state.nodes)]

    def refresh(self) -> list[Node]:
        """Update and return `cached`."""
        self.cached, self.dirty = self.get_all(), False
        return self.cached

    def describe(self, name: str) -> dict[str, Any]:
        """Return a node as JSON data, with its scores and unschedulable reasons."""
        self.get_enrolled(name)  # rejects unknown names
        return describe_nodes(self.get_all(), self._weights, self.limits, only=name)[0]

    def describe_all(self) -> list[dict[str, Any]]:
        """Return all nodes in the format of `describe`."""
        return describe_nodes(self.get_all(), self._weights, self.limits)

    def describe_pools(self) -> list[dict[str, Any]]:
        """Return the rule, size and available capacity of each pool."""
        return summarize_pools(self._pool_rules, self.get_all())

    def cordon(self, name: str, actor: str) -> None:
        """Mark a node as unschedulable. Running tasks continue."""
        self._record("node-cordoned", f"{name} was cordoned by {actor}", name)

    def uncordon(self, name: str, actor: str) -> None:
        """Mark a cordoned or drained node as schedulable."""
        self._record("node-uncordoned", f"{name} was uncordoned by {actor}", name)

    def label(self, name: str, site: str | None, pools: Sequence[str] | None, actor: str) -> dict[str, object]:
        """Validate and set a node's site and assigned pools. None keeps a value, and an empty site clears it."""
        enrolled = self.get_enrolled(name)
        site = enrolled.site if site is None else site
        pools = enrolled.pools if pools is None else pools
        if site and not SITE_PATTERN.fullmatch(site):
            raise RequestRejectedError(f"Invalid site {site!r}. Use a lowercase path such as london/floor2.")
        try:
            for pool in pools:
                parse_requirement({"pool": pool})  # validates the name
        except ValueError as error:
            raise RequestRejectedError(str(error)) from None
        pools = sorted(set(pools))
        text = f"{actor} labeled {name}: site {site or '(default)'}, pools {', '.join(pools) or '(none)'}"
        self._record("node-labeled", text, name, site=site, pools=pools)
        return {"node": name, "site": site, "pools": pools}

    def remove(self, name: str) -> None:
        """Remove a node from the mesh."""
        self._end_availability(name, graceful=True)
        self._record("node-removed", f"{name} was removed from the mesh", name)
        self.registry.remove(name)

    def mark_connected(self, name: str, incarnation: int, address: str) -> None:
        """Mark a node as connected and alive, without waiting for the next health check."""
        self.registry.mark_connected(name, incarnation, time.monotonic(), address)
        runtime = self.registry.runtime(name)
        before, runtime.health = runtime.health, Health.ALIVE
        if before is not Health.ALIVE:
            self._record_health(HealthChange(name, before, Health.ALIVE, 0.0))
        self.dirty = True

    def mark_disconnected(self, name: str, incarnation: int) -> None:
        """Mark a node as suspected after its connection was lost."""
        if change := self.registry.mark_disconnected(name, incarnation):
            self._record_health(change)

    def mark_left(self, name: str, reason: str) -> None:
        """Mark a node as offline after a graceful shutdown."""
        self.registry.mark_left(name)
        self._end_availability(name, graceful=True)
        self._record("node-left", f"{name} left: {reason}", name)

    def check_health(self) -> None:
        """Update the health of all nodes. Call this every `HEALTH_CHECK_INTERVAL` seconds."""
        for change in self.registry.check(time.monotonic(), HEALTH_CHECK_INTERVAL):
            self._record_health(change)

    def _record_health(self, change: HealthChange) -> None:
        name = change.node
        if change.after is Health.ALIVE:
            self._record("node-alive", f"{name} is alive{' again' if change.before is Health.SUSPECTED else ''}", name)
            self.registry.runtime(name).in_availability_period = True
            return
        reason = f"no heartbeat for {change.heartbeat_age:.1f} s" if change.heartbeat_age else "connection lost"
        self._record(f"node-{change.after}", f"{name} is {change.after}: {reason}", name)
        if change.after is Health.DEAD:
            self._end_availability(name, graceful=False)

    def _end_availability(self, name: str, graceful: bool) -> None:
        runtime = self.registry.runtime(name)
        if runtime.in_availability_period:
            runtime.in_availability_period = False
            text = f"{name} went offline {'gracefully' if graceful else 'unexpectedly'}"
            self._record("node-availability-ended", text, name, graceful=graceful)

    def _record(self, kind: str, text: str, node: str, **data: object) -> None:
        self.get_enrolled(node)  # rejects unknown names
        self._events.record(kind, text, node, **data)
        self.dirty = True
