"""Runs the allocator, and keeps agents and schedulers in line with its decisions."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from computemesh import config
from computemesh.driver.allocation.allocator import Assignment, ClusterClaim, NodeOffer, allocate
from computemesh.driver.allocation.model import Resources, get_batch_claim_id
from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.clusters.cluster import Allocation, Cluster, NodeFailure
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.nodes.reachability import probe_until_reachable
from computemesh.driver.nodes.registry import MAX_SLOTS
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import AllocationState, AllocationStatus
from computemesh.models.node import HarvestState, Health, Node
from computemesh.placement import scoring
from computemesh.placement.filters import EligibilityLimits, allowlist_violation, unschedulable_reasons
from computemesh.protocol.agent import ConfigureAllocation, SetAllocations
from computemesh.protocol.scheduler import AllocationNotice
from computemesh.security.certificates import Role
from computemesh.utils.formatting import format_count

logger = logging.getLogger(__name__)

ROUND_INTERVAL = 0.5
"""Seconds between rounds while nothing requests an earlier one."""
MIN_PAUSE = 0.01
"""Seconds after each round. A longer round is followed by a pause of its own length."""
LARGE_MESH = 1000
MAX_ROUND_INTERVAL, LARGE_MESH_PAUSE = 2.0, 0.25
"""Seconds that replace `ROUND_INTERVAL` and `MIN_PAUSE` with `LARGE_MESH` nodes."""
CONFIGURE_TIMEOUT = 2.0
"""Seconds after which a new allocation must appear in heartbeats. Otherwise it is configured again."""
RECONNECT_GRACE_PERIOD, GRACE_PER_NODE = 20.0, 0.03  # seconds
DEAD_NODE_TIMEOUT = 600.0
"""Seconds for which a dead node keeps its allocations. A node that only slept can then reattach its tasks."""
BUILD_RETRY_DELAY = 300.0
"""Seconds before a node that could not build an environment is tried again."""
USAGE_HALF_LIFE = 60.0
"""Seconds. Recent usage decides which user gets a slot that cannot be divided."""
MAX_REASON_LENGTH = 2000
RELEASED_STATES = (HarvestState.IN_USE, HarvestState.BLOCKED_BY_POLICY)
"""In these states an agent has no workers."""


class BatchShares(Protocol):
    """The batch jobs of all users. `computemesh.driver.jobs.shares.JobShares` describes the members."""

    grants: Mapping[str, Mapping[str, Resources]]

    @property
    def users(self) -> set[str]:
        """The users who have unfinished jobs."""

    def count_slots(self) -> dict[str, Counter[str]]:
        """Return the slots of the running tasks, by user and node."""

    def build_claims(
        self, nodes: Sequence[Node], offers: Sequence[NodeOffer], usage: Mapping[str, float]
    ) -> list[ClusterClaim]:
        """Return one claim for each user."""

    def apply(self, assignment: Assignment, offered: set[str], max_slots: Mapping[str, int]) -> None:
        """Store the result of a round."""


class AllocationService:
    """Grants the slots of nodes to clusters and batch jobs. `count_batch_tasks` takes the name of a node."""

    def __init__(
        self, clusters: ClusterService, batch: BatchShares, count_batch_tasks: Callable[[str], Awaitable[int]]
    ) -> None:
        context = clusters.context
        self._batch, self._count_batch_tasks = batch, count_batch_tasks
        self._clusters, self._changed = clusters, context.changed
        self._events, self._nodes, self._connections = context.events, context.nodes, context.connections
        self._weights = scoring.ScoreWeights(**config.get_section("scores"))
        self._grace_period = config.get_seconds("clusters.grace-period")
        self._worker_idle_timeout = config.get_seconds("clusters.worker-idle-timeout")
        self._warm_workers: int = config.get("clusters.warm-workers")
        self._sent: dict[str, SetAllocations | None] = {}
        """The last message to each agent that has sent a heartbeat on its current connection. None forces a resend."""
        self._usage: dict[str, float] = {}
        """Decayed slot seconds by user."""
        self._batch_usage: dict[str, float] = {}
        """The part of `_usage` that batch tasks have caused."""
        self._usage_updated_at = time.monotonic()
        self._previous: Assignment | None = None
        self._at_quota: set[str] = set()
        """The users whose new slots are withheld, because their running tasks still occupy their quota."""
        self._probes: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._awaiting_heartbeat = set(self._events.state.nodes) if self._events.state.clusters else set()
        """Nodes without a heartbeat since a driver restart. An adopted scheduler must not be told they are dead."""

    async def run(self) -> None:
        """Allocate after each change, until cancelled."""
        loop = asyncio.get_running_loop()
        loop.call_later(get_grace_period(len(self._awaiting_heartbeat)), self._awaiting_heartbeat.clear)
        unsubscribe = self._events.subscribe(self._on_record)
        try:
            while True:
                # A round visits all nodes, so a large mesh has fewer rounds.
                size = len(self._sent) / LARGE_MESH
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(ROUND_INTERVAL, min(size, 1.0) * MAX_ROUND_INTERVAL)):
                        await self._changed.wait()
                self._changed.clear()
                start = loop.time()
                try:
                    await self.run_round()
                except Exception:
                    logger.exception("An allocation round failed")
                await asyncio.sleep(max(MIN_PAUSE, size * LARGE_MESH_PAUSE, loop.time() - start))
        finally:
            unsubscribe()
            for probe in self._probes.values():
                probe.cancel()

    def _on_record(self, record: JournalRecord) -> None:
        if record.kind.startswith(("node-", "quota-")):
            self._changed.set()

    def handle_connect(self, node: str) -> None:
        """Send nothing to an agent until its first heartbeat shows which allocations it has."""
        self._sent.pop(node, None)

    def handle_heartbeat(self, node: str, previous: Mapping[str, AllocationStatus], state_changed: bool) -> None:
        """Compare an agent's new report, which the node registry has stored, with the `previous` one."""
        statuses, first = self._nodes.registry.runtime(node).allocations, node not in self._sent
        self._sent.setdefault(node, None)
        for cluster in self._clusters.list():
            if (allocation := cluster.allocations.get(node)) is None:
                continue
            status = statuses.get(cluster.id)
            if first or (status is None and time.monotonic() - allocation.configured_at > CONFIGURE_TIMEOUT):
                allocation.configured_at = -math.inf  # the agent has restarted or evicted its workers
            if status is None:
                continue
            if node in self._awaiting_heartbeat:
                allocation.slots = status.slots
            if status.worker and not status.error:
                cluster.working_environment = status.environment
            if status.state is AllocationState.FAILED:
                self._handle_failure(cluster, node, status.error[:MAX_REASON_LENGTH])
            elif status.worker != previous.get(cluster.id, AllocationStatus("")).worker:
                self._handle_worker_change(cluster, node, allocation, status.worker)
        self._awaiting_heartbeat.discard(node)
        if first or state_changed or _get_workers(statuses) != _get_workers(previous):
            self._changed.set()

    def describe_node(self, node: str) -> list[tuple[Cluster, AllocationStatus]]:
        """Return the allocations on a node."""
        return [(cluster, cluster.get_status(node)) for cluster in self._get_clusters_on(node)]

    async def get_drain_progress(self, node: str) -> dict[str, Any]:
        """Return a node's numbers of ``running`` tasks and ``unreplicated`` results, and their size in ``bytes``."""
        responses = await self._clusters.request_all("draining", node)
        own = [response for cluster, response in responses if node in cluster.allocations]
        return _sum_progress(node, [*own, {"running": await self._count_batch_tasks(node)}])

    async def evacuate(self, node: str, timeout: float) -> dict[str, Any]:
        """Wait until an unschedulable node has no tasks and its results are copied to other nodes.

        Raises
        ------
        RequestRejectedError
            If tasks still run after `timeout` seconds, or a scheduler does not respond.
        """
        self._sync_schedulers(self._nodes.refresh())
        clusters = [cluster for cluster in self._get_clusters_on(node) if cluster.running]
        evacuations = (self._evacuate_cluster(cluster, node, timeout) for cluster in clusters)
        responses = await asyncio.gather(self._wait_for_batch_tasks(node, timeout), *evacuations)
        result = _sum_progress(node, responses)
        if result["running"]:
            tasks = format_count(result["running"], "task")
            raise RequestRejectedError(f"{node} still runs {tasks} after {timeout:g} s. Try again later.", 504)
        return {**result, "empty": not result["unreplicated"]}

    async def _wait_for_batch_tasks(self, node: str, timeout: float) -> dict[str, Any]:
        deadline = time.monotonic() + timeout
        while (running := await self._count_batch_tasks(node)) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(ROUND_INTERVAL / 5)
        return {"running": running}

    async def _evacuate_cluster(self, cluster: Cluster, node: str, timeout: float) -> dict[str, Any]:
        try:
            return await cluster.request("drain", node, timeout + 10, seconds=timeout)  # the scheduler times out first
        except RequestRejectedError as error:
            if self._clusters.find(cluster.id) is None:
                return {}
            raise RequestRejectedError(f"Cluster {cluster.id} did not leave {node}. {error}", error.status) from None

    async def drain(self, node: str, timeout: float, actor: str) -> dict[str, Any]:
        """Cordon and `evacuate` a node. The node stays cordoned if evacuation fails."""
        self._nodes.get_enrolled(node)  # rejects unknown names
        self._events.record("node-draining", f"{node} is being drained by {actor}", node)
        try:
            result = await self.evacuate(node, timeout)
        except RequestRejectedError as error:
            self._events.record("node-cordoned", f"{node} was not drained, and stays cordoned: {error}", node)
            raise
        remaining = result["unreplicated"]
        suffix = f", except for {remaining} results that no other node could store" if remaining else ""
        self._events.record("node-drained", f"{node} is drained{suffix}", node, remaining_results=remaining)
        return result

    def _get_clusters_on(self, node: str) -> list[Cluster]:
        return [cluster for cluster in self._clusters.list() if node in cluster.allocations]

    def _get_nodes(self) -> list[Node]:
        return self._nodes.refresh() if self._nodes.dirty else self._nodes.cached

    def _get_assigned_pools(self, node: str) -> frozenset[str]:
        # An agent can claim any pool or inventory, so only the administrator's assignment shows that it is trusted.
        enrolled = self._events.state.nodes.get(node)
        return frozenset(enrolled.pools if enrolled else ())

    def _is_outside_pools(self, cluster: Cluster, node: str) -> bool:
        pools = cluster.record.options.pools
        return bool(pools) and self._get_assigned_pools(node).isdisjoint(pools)

    async def run_round(self) -> None:
        """Allocate once, and send the changes to the agents and the schedulers."""
        self._update_usage()
        clusters = [cluster for cluster in self._clusters.list() if cluster.accepts_workers]
        if clusters or self._batch.users or self._batch.grants:
            nodes = [node for node in self._get_nodes() if node.name in self._sent]
            pools = {node.name: self._get_assigned_pools(node.name) for node in nodes}
            offers = await asyncio.to_thread(build_offers, nodes, pools, self._nodes.limits, self._weights)
            offered = {offer.name for offer in offers}
            claims = await asyncio.to_thread(self._batch.build_claims, nodes, offers, dict(self._batch_usage))
            claims += [self._build_claim(cluster, offered) for cluster in clusters]
            quotas = get_quotas(self._events.state)
            assignment = await asyncio.to_thread(allocate, offers, claims, quotas, dict(self._usage), self._previous)
            self._previous, self._at_quota = assignment, set()
            with self._events.transaction():
                for cluster in clusters:
                    if self._clusters.find(cluster.id) is cluster:
                        self._apply(cluster, assignment, offers, offered, quotas.get(cluster.user).max_slots)
            limits = {user: quotas.get(user).max_slots for user in self._batch.users}
            room = {
                user: limit - self._count_held(user, offered) for user, limit in limits.items() if limit is not None
            }
            self._batch.apply(assignment, offered, room)
        nodes = self._get_nodes()
        if self._events.writable:
            with self._events.transaction():
                self._release_allocations({node.name: node for node in nodes})
        self._sync_agents()
        self._sync_schedulers(nodes)

    def _update_usage(self) -> None:
        now = time.monotonic()
        elapsed, self._usage_updated_at = now - self._usage_updated_at, now
        decay = 0.5 ** (elapsed / USAGE_HALF_LIFE)
        self._usage = {user: usage * decay for user, usage in self._usage.items() if usage > 1e-3}
        self._batch_usage = {user: usage * decay for user, usage in self._batch_usage.items() if usage > 1e-3}
        for user, by_node in self._batch.count_slots().items():
            for totals in (self._usage, self._batch_usage):
                totals[user] = totals.get(user, 0.0) + by_node.total() * elapsed
        for cluster in self._clusters.list():
            cluster.usage *= decay
            if cluster.demand.demand:
                # A grant that waits for another user's task is not usage. Otherwise it would return to that user
                # before the grace period ends.
                statuses = map(cluster.get_status, cluster.allocations)
                slots = sum(max(status.slots, status.running) for status in statuses)
                self._usage[cluster.user] = self._usage.get(cluster.user, 0.0) + slots * elapsed
                cluster.usage += slots * elapsed

    def _build_claim(self, cluster: Cluster, offered: set[str]) -> ClusterClaim:
        now, report = time.monotonic(), cluster.demand
        cluster.failed_nodes = {
            node: failure for node, failure in cluster.failed_nodes.items() if now - failure.time < BUILD_RETRY_DELAY
        }
        blocked = cluster.get_blocked_nodes()
        # The next leader would not know an allocation that cannot be recorded.
        withheld = () if self._events.writable else offered - cluster.allocations.keys()
        # Workers start together with a new scheduler, before its first client can connect.
        expects_work = report.clients or report.demand or now - cluster.requested_at < self._worker_idle_timeout
        return ClusterClaim(
            id=cluster.id,
            user=cluster.user,
            options=cluster.record.options,
            demand=report.demand,
            warm_workers=self._warm_workers if expects_work else 0,
            held={
                node: allocation.slots
                for node, allocation in cluster.allocations.items()
                if node in offered and node not in blocked
            },
            busy=report.busy,
            excluded=frozenset((*cluster.failed_nodes, *blocked, *withheld)),
            usage=cluster.usage,
            running=frozenset(node for node in cluster.allocations if cluster.get_status(node).worker),
            data_nodes=frozenset(report.data_nodes),
        )

    def _apply(
        self,
        cluster: Cluster,
        assignment: Assignment,
        offers: Sequence[NodeOffer],
        offered: set[str],
        max_slots: int | None,
    ) -> None:
        now, granted = time.monotonic(), assignment.slots.get(cluster.id, {})
        in_use = {*assignment.needed.get(cluster.id, ()), *cluster.demand.data_nodes, *cluster.demand.busy}
        usable = [
            offer
            for offer in offers
            if (offer.users is None or cluster.user in offer.users) and not self._is_outside_pools(cluster, offer.name)
        ]
        blocked = cluster.get_blocked_nodes()
        reason, frozen = assignment.waiting.get(cluster.id, ""), not self._events.writable
        if reason and frozen:
            reason = "The cluster gets no further workers while the driver's database is unavailable."
        if max_slots is not None:
            limited = self._limit_growth(cluster, granted, max_slots, offered)
            if limited != granted:
                self._at_quota.add(cluster.user)
                granted, reason = limited, f"Your running tasks occupy your quota of {format_count(max_slots, 'slot')}."
        for node in (offer.name for offer in usable):
            allocation = cluster.allocations.get(node)
            if allocation is None and frozen:
                continue
            if allocation is not None and (node in blocked or (frozen and node not in granted)):
                allocation.slots = 0
            elif node in granted and node not in cluster.failed_nodes and node in self._events.state.nodes:
                allocation = allocation or self._start_allocation(cluster, node)
                allocation.slots = granted[node]
                if node in in_use or cluster.get_status(node).state is AllocationState.BUILDING:
                    allocation.needed_at = now
            elif allocation is not None:
                self._end_allocation(cluster, node, "the cluster was scaled down")
        error = _explain_failure(cluster, usable)
        cluster.set_notice(AllocationNotice(waiting_reason=reason, error=error))

    def _limit_growth(
        self, cluster: Cluster, granted: Mapping[str, int], max_slots: int, offered: set[str]
    ) -> dict[str, int]:
        """Withhold added slots until the user's workers have released enough others to stay within the quota."""
        batch = sum(slots for node, slots in self._batch.count_slots().get(cluster.user, {}).items() if node in offered)
        room = max(0, max_slots - self._count_held(cluster.user, offered) - batch)
        limited = {}
        for node, slots in granted.items():
            held = _count_held(cluster, node, offered)
            limited[node] = min(slots, held + room)
            room -= max(0, limited[node] - held)
        return limited

    def _count_held(self, user: str, offered: set[str]) -> int:
        """Return the slots that the clusters of a user hold."""
        return sum(_count_held(own, node, offered) for own in self._clusters.list(user) for node in own.allocations)

    def _release_allocations(self, nodes: Mapping[str, Node]) -> None:
        for cluster in self._clusters.list():
            for name, allocation in list(cluster.allocations.items()):
                if name not in self._awaiting_heartbeat and (
                    reason := self._get_release_reason(cluster, allocation, nodes.get(name))
                ):
                    self._end_allocation(cluster, name, reason)

    def _get_release_reason(self, cluster: Cluster, allocation: Allocation, node: Node | None) -> str:
        """Return why an allocation must end, or an empty string."""
        if node is None:
            return "the node left the mesh"
        if cluster.failed:
            return "the cluster failed"
        if self._is_outside_pools(cluster, node.name):
            return "the node is not in a pool of the cluster"
        now, runtime = time.monotonic(), self._nodes.registry.runtime(node.name)
        if node.health is Health.DEAD:
            return "the node is offline" if now - runtime.last_heartbeat > DEAD_NODE_TIMEOUT else ""
        if node.harvest in RELEASED_STATES:
            return "the node is not being shared"
        if node.task_allowlist.users is not None and cluster.user not in node.task_allowlist.users:
            return "the node's owner excludes the user"
        if node.name in cluster.demand.busy or node.name in cluster.demand.data_nodes or not cluster.running:
            allocation.needed_at = now
        return "its worker was idle" if now - allocation.needed_at > self._worker_idle_timeout else ""

    def _start_allocation(self, cluster: Cluster, node: str) -> Allocation:
        text = f"{cluster.user} got a worker on {node} for cluster {cluster.id}"
        cluster.record_event("allocation-started", text, node, actor=cluster.user)
        allocation = cluster.allocations[node] = Allocation()
        cluster.visited_nodes.add(node)
        return allocation

    def _end_allocation(self, cluster: Cluster, node: str, reason: str) -> None:
        del cluster.allocations[node]
        cluster.record_event(
            "allocation-ended", f"Cluster {cluster.id} left {node}: {reason}", node, actor=cluster.user
        )

    def _handle_failure(self, cluster: Cluster, node: str, reason: str) -> None:
        cluster.failed_nodes[node] = NodeFailure(reason, time.monotonic())
        self._end_allocation(cluster, node, f"the node cannot run the environment: {reason}")
        self._changed.set()

    def _sync_agents(self) -> None:
        now = time.monotonic()
        slots: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for cluster in self._clusters.list():
            for node, allocation in cluster.allocations.items():
                slots[node][cluster.id] = allocation.slots
                if node in self._sent and now - allocation.configured_at > cluster.certificate_lifetime / 2:
                    self._configure(cluster, node, allocation)
        for node in self._sent.keys() - self._events.state.nodes.keys():
            del self._sent[node]
        limited = {cluster.id for cluster in self._clusters.list() if cluster.user in self._at_quota}
        batch_slots = self._batch.count_slots() if self._at_quota else {}
        for node, previous in self._sent.items():
            known = (*(previous.slots if previous else ()), *self._nodes.registry.runtime(node).allocations)
            stopped = tuple(sorted({name for name in known if self._clusters.find(name) is None}))
            granted = slots.get(node, {})
            at_quota = tuple(name for name in granted if name in limited)
            at_quota += tuple(
                get_batch_claim_id(user) for user in sorted(self._at_quota) if node in batch_slots.get(user, ())
            )
            batch = {user: grants[node][0] for user, grants in self._batch.grants.items() if node in grants}
            message = SetAllocations(
                slots=granted, grace_period=self._grace_period, stopped=stopped, at_quota=at_quota, batch_slots=batch
            )
            if message != previous and self._connections.send(node, message):
                self._sent[node] = message

    def _configure(self, cluster: Cluster, node: str, allocation: Allocation) -> None:
        # A newer leader may have revoked the node, and a later certificate would be accepted again.
        if self._clusters.context.hosts.lease_expired or not (host := self._connections.get_driver_host(node)):
            return
        record = cluster.record
        message = ConfigureAllocation(
            user=cluster.user,
            credentials=cluster.issue_credentials(Role.NODE, node, host),
            environment=record.environment,
            revoked_nodes=record.revoked_nodes,
            workspace=record.workspace,
        )
        self._connections.send(node, message)
        allocation.configured_at = time.monotonic()
        self._sent[node] = None  # the agent may have created the allocation just now, without slots

    def _sync_schedulers(self, nodes: Sequence[Node]) -> None:
        if self._awaiting_heartbeat:
            nodes = [node for node in nodes if node.name not in self._awaiting_heartbeat]
        for cluster in self._clusters.list():
            cluster.sync_nodes(nodes, partial(self._is_outside_pools, cluster))

    def _handle_worker_change(self, cluster: Cluster, node: str, allocation: Allocation, address: str) -> None:
        """Probe a new worker. Dask hangs on a worker that can open connections but cannot accept them."""
        key, allocation.unreachable = (cluster.id, node), ""
        if (previous := self._probes.pop(key, None)) is not None:
            previous.cancel()
        if not address:
            cluster.record_untrusted_event("worker-left", f"The worker of cluster {cluster.id} left {node}", node, {})
            return
        text = f"The worker of cluster {cluster.id} on {node} registered as {address}"
        cluster.record_untrusted_event("worker-joined", text, node, {})

        def handle_result(error: str) -> bool:
            if cluster.allocations.get(node) is not allocation or self._clusters.find(cluster.id) is None:
                return False
            if error and not allocation.unreachable:
                text = (
                    f"{node} gets no tasks from cluster {cluster.id}: its worker at {address} is unreachable ({error})"
                )
                cluster.record_untrusted_event("worker-unreachable", text, node, {})
            if error != allocation.unreachable:
                allocation.unreachable = error
                self._changed.set()
            return True

        probe = partial(cluster.probe_worker, address)
        task = self._probes[key] = asyncio.create_task(probe_until_reachable(probe, handle_result))
        task.add_done_callback(lambda _: self._probes.pop(key) if self._probes.get(key) is task else None)


def _count_held(cluster: Cluster, node: str, offered: set[str]) -> int:
    allocation = cluster.allocations.get(node)
    # Tasks on a suspended or dead node must be able to restart elsewhere.
    return max(allocation.slots, cluster.get_status(node).occupied) if allocation and node in offered else 0


def get_grace_period(nodes: int) -> float:
    """Return the seconds that this many agents have to reconnect to a new leader."""
    return max(RECONNECT_GRACE_PERIOD, nodes * GRACE_PER_NODE)


def build_offers(
    nodes: Iterable[Node], pools: Mapping[str, frozenset[str]], limits: EligibilityLimits, weights: scoring.ScoreWeights
) -> list[NodeOffer]:
    """Return the schedulable nodes with their scores. `pools` holds the administrator's assignment for each node."""
    schedulable = [node for node in nodes if not unschedulable_reasons(node, limits) and _is_plausible(node)]
    largest = scoring.max_capacity(schedulable)
    return [
        NodeOffer(
            name=node.name,
            slots=round(min(max(1.0, node.info.cores), MAX_SLOTS)),
            memory=node.info.ram,
            gpus=len(node.info.gpus),
            score=scoring.score(node, largest, weights).order,
            users=None if node.task_allowlist.users is None else frozenset(node.task_allowlist.users),
            restricted=bool(allowlist_violation(replace(node.task_allowlist, users=None), "", "", "")),
            pools=pools[node.name],
        )
        for node in schedulable
    ]


def _explain_failure(cluster: Cluster, usable: Sequence[NodeOffer]) -> str:
    """Return an error if all `usable` nodes that could run the cluster's tasks have failed to run its environment."""
    failed = next((offer.name for offer in usable if offer.name in cluster.failed_nodes), None)
    # A node that has already run the environment may only be in use by its owner, so tasks wait for it.
    if failed is None or cluster.allocations or cluster.working_environment == cluster.record.environment.digest:
        return ""
    demand = cluster.demand.demand
    listed = {node for group in demand for node in group.nodes or ()}
    # A restricted node is tried only if the demand lists it. Without demand, the next task may list it.
    remaining = (offer for offer in usable if offer.name not in cluster.failed_nodes)
    if any(not offer.restricted or not demand or offer.name in listed for offer in remaining):
        return ""
    return f"No node can run your environment. On {failed}: {cluster.failed_nodes[failed].reason}"


def _is_plausible(node: Node) -> bool:
    """Return whether a node's untrusted figures can be scored. One invalid node must not stop all allocation."""
    with contextlib.suppress(ArithmeticError):
        score = scoring.score(node, scoring.max_capacity([node]), scoring.ScoreWeights())
        return math.isfinite(score.order + scoring.free_cpu(node)) and 0 <= node.info.ram < 2**63
    return False


def _get_workers(statuses: Mapping[str, AllocationStatus]) -> dict[str, tuple[object, ...]]:
    return {
        cluster: (status.state, status.worker, status.environment, status.error, status.occupied)
        for cluster, status in statuses.items()
    }


def _sum_progress(node: str, responses: Iterable[Mapping[str, object]]) -> dict[str, Any]:
    totals = dict.fromkeys(("running", "unreplicated", "bytes"), 0)
    for response in responses:
        for name in totals:
            if isinstance(value := response.get(name), int) and 0 < value < 2**53:
                totals[name] += value
    return {"node": node, **totals}
