"""Weighted dominant-resource fairness, reached from the current grants with few changes.

A user's *share* is the largest fraction of the mesh's slots, memory or GPUs that their tasks hold, divided by their
weight (Ghodsi et al., "Dominant Resource Fairness", NSDI 2011). The user with the smallest share is served next.
GPUs count only between two tasks that both request them. Otherwise GPUs would stay idle to free slots for CPU tasks.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from operator import attrgetter

from computemesh.driver.allocation.ledger import UNLIMITED, Group, Ledger, User, count_fitting
from computemesh.driver.allocation.model import Resources
from computemesh.driver.allocation.node_sets import NodeSet, iterate

HYSTERESIS_FRACTION = 0.1
HYSTERESIS_SLOT_SECONDS = 1.0
"""A holder keeps a contested slot until its usage exceeds the other user's by this fraction plus this amount."""
MAX_PASSES = 12
SEARCH_BUDGET = 8000
"""Number of unsuitable nodes that a round examines. Each user has an equal part, and cannot exhaust another's."""
_MIN_SEARCH_BUDGET = 16
_NODES_PER_TURN = 16
_SHARE_UNITS = 1e14

Rank = tuple[int, int, float]
"""The order in which tasks of different users deserve resources. The lowest rank comes first."""
_FIRST_RANK: Rank = (-UNLIMITED, 0, 0.0)


class FairShare:
    """Decides the grants of one round, and records them in the ledger."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._users = [user for user in ledger.users.values() if any(cluster.groups for cluster in user.clusters)]
        self._priorities = sorted({cluster.priority for cluster in ledger.clusters if cluster.groups})
        self._groups = sorted(ledger.iterate_groups(), key=attrgetter("width"), reverse=True)
        self._budgets = {user: max(_MIN_SEARCH_BUDGET, SEARCH_BUDGET // len(self._users)) for user in self._users}
        self._last_ranks: dict[User, tuple[int, Rank]] = {}
        self._full: dict[Group, NodeSet] = {}
        """The nodes on which a group did not fit during this pass, although they have a free slot."""
        demand = sum(group.pending * group.size[0] for group in self._groups if group.eligible)
        usage = sum(user.usage for user in self._users)
        self._usage_scale = min(1.0, demand / ledger.totals[0]) / usage if usage and demand else 0.0
        """Converts slot-seconds to an average fraction of the mesh."""
        self._level = _compute_level(self._users, ledger.totals[0])
        """The slots per weight of users with enough demand, if all could use all nodes. It only sets step sizes."""

    def run(self, previous: Mapping[str, Mapping[Resources, Mapping[str, int]]]) -> None:
        """Keep the current grants that serve demand, then improve on them until no user can gain.

        `previous` is `Assignment.tasks` of the last round. It shows which clusters hold a node's memory and GPUs.
        """
        clusters = sorted(self._ledger.clusters, key=attrgetter("priority"), reverse=True)
        positions = self._ledger.index.positions
        for cluster in clusters:
            for group in cluster.groups:
                tasks = previous.get(cluster.id, {}).get(group.size, {})
                self._keep(group, {positions[name]: count for name, count in tasks.items() if name in positions})
        for cluster in clusters:
            for group in cluster.groups:
                self._keep(group, cluster.held)
        # With tasks of mixed sizes, improvements can form a cycle. Stopping at the first repeated state lets the next
        # round end where it starts.
        states: list[list[dict[Group, int]]] = []
        while len(states) < MAX_PASSES and self._ledger.grants not in states:
            states.append([grants.copy() for grants in self._ledger.grants])
            if self._run_pass(self._serve):
                self._run_pass(self._fill)

    def _serve(self, group: Group) -> bool:
        return self._fill(group) or self._preempt(group) or self._relocate(group)

    def _keep(self, group: Group, limits: Mapping[int, int]) -> None:
        """Grant held slots again, to at most `limits[node]` tasks on each node. Busy slots come first."""
        ledger, cluster = self._ledger, group.cluster
        held, granted, bits = cluster.held, cluster.granted, ledger.index.bits
        if not group.pending:
            return
        nodes = [node for node in limits if held.get(node, 0) > granted.get(node, 0) and group.eligible & bits[node]]
        nodes.sort(key=lambda node: (-held[node], node))
        left = {node: limits[node] for node in nodes}
        keeps_all = group.pending >= sum(left.values()) and cluster.user.quota.max_slots is None
        for slots in (held,) if keeps_all else (cluster.busy, held):
            for node in nodes:
                tasks = min(left[node], (slots[node] - granted.get(node, 0)) // group.size[0])
                if tasks > 0 and (tasks := min(tasks, ledger.count_room(group, node))):
                    ledger.grant(group, node, tasks)
                    left[node] -= tasks

    def _run_pass(self, serve: Callable[[Group], bool]) -> bool:
        """Serve users in order of rank until each is satisfied or blocked. Return whether anything changed."""
        self._full.clear()
        queues = {
            user.name: {
                cluster: [group for group in reversed(cluster.groups) if group.pending and group.eligible]
                for cluster in user.clusters
            }
            for user in self._users
        }
        heap: list[tuple[Rank, str, Group]] = []

        def enqueue(name: str) -> None:
            if waiting := [cluster for cluster, groups in queues[name].items() if groups]:
                first = min(waiting, key=lambda cluster: (-cluster.priority, cluster.slots, cluster.usage))
                group = queues[name][first][-1]
                heapq.heappush(heap, (self._get_rank(group, 1, group.size[2] > 0), name, group))

        for name in queues:
            enqueue(name)
        pending: dict[Group, int] = {}
        while heap:
            _, name, group = heapq.heappop(heap)
            # A group that lost tasks since its last turn waits for the next pass, so that each pass ends.
            served = group.pending <= pending.get(group, UNLIMITED) and serve(group)
            if served:
                pending[group] = group.pending
            if not (served and group.pending):
                queues[name][group.cluster].pop()
            enqueue(name)
        return bool(pending)

    def _get_rank(self, group: Group, task: int, gpus: bool, holder: bool = False) -> Rank:
        """Return the rank of the group's `task`-th next task. Task 0 is the last one with a grant.

        A task raises its user's share from one value to another, and its rank lies between them. Within this interval,
        the rank is the user's recent average share. So recent usage decides only between tasks whose intervals
        overlap, which are the slots that cannot be divided.
        """
        user = group.cluster.user
        usage = (_discount(user.usage) if holder else user.usage) / user.quota.weight
        low, high = self._ledger.get_share(group, task - 1, gpus), self._ledger.get_share(group, task, gpus)
        # The margin separates adjacent intervals. Rounding makes equal shares compare equal for any weights.
        margin = (high - low) / 1000
        share = min(max(usage * self._usage_scale, low + margin), high - margin)
        return -group.cluster.priority, int(share * _SHARE_UNITS + 0.5), usage

    def _get_last_rank(self, user: User) -> Rank:
        """Return the rank of the user's least deserving grant, ignoring GPUs."""
        changes, rank = self._last_ranks.get(user, (-1, _FIRST_RANK))
        if changes != user.changes:
            ranks = (self._get_rank(group, 0, False, holder=True) for group in _iterate_grants(user))
            rank = max(ranks, default=_FIRST_RANK)
            self._last_ranks[user] = user.changes, rank
        return rank

    def _get_deficit(self, user: User) -> int:
        """Return an estimate of the slots that a user lacks. It is negative for a user above the fair share."""
        return int(self._level * user.quota.weight) - user.used[0]

    def _search(
        self, group: Group, nodes: Iterator[int], attempt: Callable[[int], bool], repeat: Callable[[int], bool]
    ) -> bool:
        """Call `attempt` for each node until it succeeds or the user's search budget is spent.

        To save time in a large mesh, a user far below the fair share continues while `repeat` accepts the next node.
        """
        cluster, user = group.cluster, group.cluster.user
        turn = _NODES_PER_TURN if group.tier == 2 and len(user.clusters) == 1 and cluster.maximum == UNLIMITED else 1
        served = 0
        for node in nodes:
            if served and not repeat(node):
                break
            self._ledger.begin()
            if attempt(node):
                served += 1
                if served == turn or not group.pending or self._get_deficit(user) < _NODES_PER_TURN:
                    break
            else:
                self._ledger.rollback()
                self._budgets[user] -= 1
                if served or self._budgets[user] <= 0:
                    break
        return served > 0

    def _fill(self, group: Group) -> bool:
        """Grant free resources on one node. Taking all of them keeps the number of workers low."""
        ledger, cluster = self._ledger, group.cluster
        nodes = group.candidates & ledger.available
        if not nodes or not count_fitting(group.size, cluster.user.remaining):
            return False
        if group.size[2]:
            nodes &= ledger.available_gpus
        if group in self._full:
            nodes &= ~self._full[group]

        def attempt(node: int) -> bool:
            bit = ledger.index.bits[node]
            tasks = ledger.count_room(group, node)
            if (deficit := self._get_deficit(cluster.user) // group.size[0]) > 0:
                tasks = min(tasks, deficit)
            if not tasks:
                self._full[group] = self._full.get(group, 0) | bit
                return False
            ledger.grant(group, node, tasks)
            ledger.vacant ^= ledger.vacant & bit
            if (group.size[1] or group.size[0] > 1) and not count_fitting(group.size, ledger.free[node]):
                self._full[group] = self._full.get(group, 0) | bit
            return True

        preferred = iterate(nodes & cluster.workers, nodes & ledger.vacant, nodes)
        return self._search(group, preferred, attempt, lambda _: True)

    def _preempt(self, group: Group) -> bool:
        """Take resources on one node from tasks that deserve them less."""
        ledger, cluster = self._ledger, group.cluster
        victims: dict[int, Group] = {}

        def find_nodes() -> Iterator[int]:
            candidates = group.candidates
            # A user who has nothing yet should not also wait for a worker to start.
            warm = 0 if cluster.user.used[0] else candidates & cluster.workers
            for scope in (warm, candidates):
                for victim, nodes in self._find_victims(group, scope) if scope else ():
                    near, added, idle = nodes & cluster.workers, victim.cluster.added, victim.cluster.idle
                    for node in iterate(near & added, nodes & added, near & idle, near, nodes & idle, nodes):
                        if node not in victims:
                            victims[node] = victim
                            yield node

        def attempt(node: int) -> bool:
            tasks = self._get_step(group, victims[node], node)
            if tasks > 1 and self._take(group, node, tasks, victims[node]):
                return True
            ledger.rollback()
            return self._take(group, node, 1, victims[node])

        def has_surplus(node: int) -> bool:
            return self._get_deficit(victims[node].cluster.user) < -_NODES_PER_TURN

        return self._search(group, find_nodes(), attempt, has_surplus)

    def _find_victims(self, group: Group, nodes: NodeSet) -> Iterator[tuple[Group, NodeSet]]:
        """Yield the groups that `group` outranks, least deserving first, each with the `nodes` where that may help."""
        ledger, cluster, user = self._ledger, group.cluster, group.cluster.user
        if not count_fitting(group.size, user.remaining):
            for victim in _iterate_grants(user):
                if self._outranks(group, 1, victim, 1):
                    yield victim, nodes & (victim.placed | ledger.available)
            return
        searches = [(False, nodes)] if not group.size[2] else [(False, nodes & ledger.available_gpus), (True, nodes)]
        for gpus, scope in searches:
            if not scope:
                continue
            if gpus:
                users = sorted(self._users, key=lambda other: other.used[2] / other.quota.weight, reverse=True)
            else:
                users = self._users
                users.sort(key=attrgetter("share"), reverse=True)
            rank = self._get_rank(group, 1, False)
            share = rank[1] / _SHARE_UNITS
            for priority in self._priorities:
                for other in users if priority <= cluster.priority else ():
                    if not other.used[2] if gpus else priority == cluster.priority and other.share < share:
                        break
                    if other is user or (not gpus and rank >= self._get_last_rank(other)):
                        continue
                    for victim in _iterate_grants(other):
                        if (
                            victim.cluster.priority == priority
                            and (victim.size[2] or not gpus)
                            and (shared := victim.placed & scope)
                            and self._outranks(group, 1, victim, 1)
                        ):
                            yield victim, shared
            for victim in _iterate_grants(user):
                shared = victim.placed & scope
                if shared and (victim.size[2] or not gpus) and self._outranks(group, 1, victim, 1):
                    yield victim, shared

    def _get_step(self, group: Group, victim: Group, node: int) -> int:
        """Return how many tasks to move at once. Steps shrink with the gap, so that no user gives up too much."""
        ledger = self._ledger
        taker, holder = group.cluster, victim.cluster
        tasks = min(group.pending, ledger.grants[node].get(victim, 0) * victim.size[0] // group.size[0])
        if taker.user is holder.user:
            if taker is not holder and taker.priority == holder.priority:
                tasks = min(tasks, (holder.slots - taker.slots) // (group.size[0] * len(taker.user.clusters)))
            return tasks
        gap = holder.user.share - (ledger.get_share(group, 0) if taker.priority == holder.priority else 0.0)
        per_task = group.size[0] / ledger.totals[0] * (1 / taker.user.quota.weight + 1 / holder.user.quota.weight)
        certain = min(self._get_deficit(taker.user), -self._get_deficit(holder.user)) // group.size[0]
        return min(tasks, max(certain, int(gap / per_task / (len(self._users) - 1))))

    def _outranks(self, group: Group, tasks: int, victim: Group, lost: int) -> bool:
        """Return whether `tasks` more tasks of `group` all deserve resources more than `victim`'s last `lost`."""
        taker, holder = group.cluster, victim.cluster
        if taker.priority != holder.priority:
            return taker.priority > holder.priority
        if taker.user is not holder.user:
            gpus = group.size[2] > 0 and victim.size[2] > 0
            if self._ledger.get_share(group, tasks, gpus) <= self._ledger.get_share(victim, -lost, gpus):
                return True
            return self._get_rank(group, tasks, gpus) < self._get_rank(victim, 1 - lost, gpus, holder=True)
        if taker is holder:
            outranks = taker.groups.index(group) < taker.groups.index(victim)
        else:
            lead = holder.slots - lost * victim.size[0] - (taker.slots + (tasks - 1) * group.size[0])
            # On a tie, the slot moves only to a cluster without slots, because each move can restart long tasks.
            outranks = lead > 0 or (lead == 0 and not taker.slots and taker.usage < _discount(holder.usage))
        return outranks and not self._exceeds_memory_share(group, tasks, victim)

    def _exceeds_memory_share(self, group: Group, tasks: int, victim: Group) -> bool:
        """Return whether a user who replaced own tasks of `victim` would lose the new tasks to a waiting user."""
        user = group.cluster.user
        if victim.size[1] or not group.size[1]:
            return False
        return self._ledger.get_share(group, tasks) > self._ledger.get_share(victim, -1) and any(
            other.pending and other.cluster.user is not user and other.eligible & victim.placed
            for other in self._groups
        )

    def _take(self, group: Group, node: int, tasks: int, preferred: Group) -> bool:
        """Release outranked grants until `tasks` tasks fit on `node`. After a failure, the caller must roll back."""
        ledger, user = self._ledger, group.cluster.user
        others = list(ledger.grants[node])
        if len(others) > 1:
            others.sort(key=lambda other: (other is not preferred, other.cluster.priority, -other.cluster.user.share))
        for victim in others:
            held = ledger.grants[node][victim]
            lost = min(held, _count_to_release(group, tasks, victim, ledger.free[node]))
            if ledger.lacks_worker(group.cluster, node):
                lost = held
            while lost and not self._outranks(group, tasks, victim, lost):
                lost = lost // 2 if lost > 8 else lost - 1
            if lost:
                ledger.grant(victim, node, -lost)
        # A user at their quota can move resources between their own groups, even across nodes.
        for victim in _iterate_grants(user) if count_fitting(group.size, user.remaining) < tasks else ():
            for source in iterate(victim.placed & victim.cluster.idle, victim.placed):
                lost = min(ledger.grants[source][victim], _count_to_release(group, tasks, victim, user.remaining))
                if not lost or not self._outranks(group, tasks, victim, lost):
                    break
                ledger.grant(victim, source, -lost)
        if ledger.count_room(group, node) < tasks:
            return False
        ledger.grant(group, node, tasks)
        return True

    def _relocate(self, group: Group) -> bool:
        """Make room for `group` by moving tasks that can also run on nodes that it cannot use.

        The moved tasks get free slots, or slots that the user of `group` gives up in exchange. No other user loses.
        """
        ledger, user = self._ledger, group.cluster.user
        if group.width == self._groups[0].width:
            return False
        offered = [own for own in _iterate_grants(user) if own.width > group.width and self._outranks(group, 1, own, 1)]
        outside = ledger.available
        for own in offered:
            outside |= own.placed
        outside &= ~group.eligible
        if not outside:
            return False
        flexible: dict[int, Group] = {}

        def find_nodes() -> Iterator[int]:
            candidates = group.candidates
            for other in self._groups:
                if other.width <= group.width:
                    break
                if (nodes := other.placed & candidates) and other.eligible & outside:
                    for node in iterate(nodes & group.cluster.workers, nodes & other.cluster.idle, nodes):
                        flexible[node] = other
                        yield node

        def attempt(node: int) -> bool:
            other = flexible[node]
            tasks = min(group.pending, ledger.grants[node][other] * other.size[0] // group.size[0])
            if tasks > 1 and self._exchange(group, node, tasks, other, outside, offered):
                return True
            ledger.rollback()
            return self._exchange(group, node, 1, other, outside, offered)

        return self._search(group, find_nodes(), attempt, lambda _: False)

    def _exchange(
        self, group: Group, node: int, tasks: int, other: Group, outside: NodeSet, offered: list[Group]
    ) -> bool:
        """Move tasks of `other` to `outside`, and grant `tasks` on `node`. After a failure, roll back."""
        ledger, user = self._ledger, group.cluster.user
        share, exchanged = user.share, False
        moving = min(ledger.grants[node][other], _count_to_release(group, tasks, other, ledger.free[node]))
        if not moving:
            return False
        ledger.grant(other, node, -moving)
        targets = other.candidates & outside
        free = targets & ledger.available
        for target in islice(iterate(free & other.cluster.workers, free, targets), _MIN_SEARCH_BUDGET):
            if not other.candidates & ledger.index.bits[target]:
                continue
            for own in offered if other.cluster.user is not user else ():
                held = ledger.grants[target].get(own, 0)
                if lost := min(held, _count_to_release(other, moving, own, ledger.free[target])):
                    ledger.grant(own, target, -lost)
                    exchanged = True
            if moved := min(moving, ledger.count_room(other, target)):
                ledger.grant(other, target, moved)
                moving -= moved
            if not moving:
                break
        if moving or ledger.count_room(group, node) < tasks or not group.candidates & ledger.index.bits[node]:
            return False
        ledger.grant(group, node, tasks)
        return not exchanged or user.share <= share


def _discount(usage: float) -> float:
    """Return the usage with which the holder of a contested slot competes."""
    return max(0.0, usage * (1 - HYSTERESIS_FRACTION) - HYSTERESIS_SLOT_SECONDS)


def _compute_level(users: list[User], slots: int) -> float:
    """Return the slots per weight at which max-min fair shares of the users' demand fill the mesh."""
    demands = []
    for user in users:
        groups = (group for cluster in user.clusters for group in cluster.groups if group.eligible)
        demand = min(sum(group.pending * group.size[0] for group in groups), user.remaining[0])
        demands.append((demand / user.quota.weight, demand, user.quota.weight))
    weights, level = sum(user.quota.weight for user in users), 0.0
    for level, demand, weight in sorted(demands):
        if level * weights >= slots:
            return slots / weights if slots > 0 else 0.0
        slots -= demand
        weights -= weight
    return level


def _iterate_grants(user: User) -> Iterator[Group]:
    """Yield a user's groups that have a grant, starting with the one to give up first."""
    clusters = user.clusters
    if len(clusters) > 1:
        clusters = sorted(clusters, key=lambda cluster: (cluster.priority, -cluster.slots, -cluster.usage))
    for cluster in clusters:
        for group in reversed(cluster.groups):
            if group.placed:
                yield group


def _count_to_release(group: Group, tasks: int, victim: Group, available: list[int]) -> int:
    """Return how many of the victim's tasks cover the resources that `tasks` tasks of `group` lack in `available`."""
    if group.tier == 2:
        return max(0, -((available[0] - tasks * group.size[0]) // victim.size[0]))
    count = 0
    for needed, released, free in zip(group.size, victim.size, available, strict=True):
        if released and (lacking := tasks * needed - free) > 0:
            count = max(count, -(-lacking // released))
    return count
