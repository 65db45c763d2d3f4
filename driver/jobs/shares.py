"""Represents each user's batch jobs to the allocator, and holds the allocator's grants."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass

from computemesh.driver.allocation.ledger import MAX_GROUPS
from computemesh.driver.allocation.model import Assignment, ClusterClaim, NodeOffer, Resources, get_batch_claim_id
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs import placement
from computemesh.driver.jobs.model import ActiveJob
from computemesh.driver.jobs.model_capacity import ModelCapacity
from computemesh.driver.jobs.model_failures import EngineFailures
from computemesh.driver.jobs.queue import JobQueue
from computemesh.models.batch import ExecutorKind, JobSpec
from computemesh.models.clusters import ClusterOptions
from computemesh.models.node import Health, Node
from computemesh.models.plans import Plan, PlanState
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons

EXCLUSION_TIMEOUT = 300.0
"""Seconds before a node that could not run a job is tried again."""
MAX_REJECTIONS = 3
"""After this many nodes have rejected a job, it no longer waits for the nodes that their owners are using."""
LOADED_MODEL_WAIT = 2.0
"""Seconds for which a new job waits for a slot on a node that has its model loaded."""


@dataclass(frozen=True, slots=True)
class Exclusion:
    """Why a node gets no tasks of a job, and since when in monotonic time."""

    reason: str
    time: float


class JobShares:
    """The demand and the grants of batch jobs. Updates replace the attributes, so other threads can read them."""

    def __init__(self, queue: JobQueue, catalog: Catalog, on_round: Callable[[], None]) -> None:
        self._queue, self.catalog, self._on_round = queue, catalog, on_round
        self._first_seen: Mapping[str, float] = {}
        """By job, the monotonic time of its first round."""
        self._offered = frozenset[str]()
        """The nodes that took tasks in the last round."""
        self._models = ModelCapacity(catalog)
        """The model tasks and members as of the last round."""
        # After a restart of the driver, running tasks keep their slots. The next round adds their memory and GPUs.
        self.grants: Mapping[str, Mapping[str, Resources]] = {
            user: {node: (slots, 0, 0) for node, slots in nodes.items()} for user, nodes in self.count_slots().items()
        }
        self.max_slots: Mapping[str, int] = {}
        self.eligible: Mapping[str, frozenset[str]] = {}
        self.usage: Mapping[str, float] = {}
        """See `ClaimLimits` for these four attributes."""
        self.exclusions: Mapping[str, Mapping[str, Exclusion]] = {}
        """By job and node."""
        self._succeeded: Mapping[str, int] = {}
        """By job, the number of succeeded tasks when one of its exclusions last timed out."""
        self._failures = self._applied_failures = EngineFailures()
        """The current failures, and those that `eligible` reflects."""

    @property
    def users(self) -> set[str]:
        """The users who have unfinished jobs."""
        return {job.user for job in self._queue.state.jobs.values()}

    def count_slots(self) -> dict[str, Counter[str]]:
        """Return the slots of the running tasks, by user and node."""
        state, slots = self._queue.state, defaultdict[str, Counter[str]](Counter)
        for lease in state.leases.values():
            job = state.jobs[lease.job]
            if not lease.plan:
                slots[job.user][lease.node] += job.spec.slots
        return dict(slots)

    def find_served(self, nodes: Sequence[Node]) -> dict[str, Plan]:
        """Return the plan for each job that a group answers, now or after it has started. No other node gets it."""
        served, plans = {}, dict[Hashable, Plan | None]()
        for job in self._queue.state.jobs.values():
            if job.spec.command in self.catalog.plans:
                avoided = (
                    frozenset(self.exclusions.get(job.id, ())),
                    self._failures.list_nodes(job.id, time.monotonic()),
                )
                if (key := (job.user, placement.get_placement_key(job.spec), avoided)) not in plans:
                    plans[key] = self._select_plan(job, nodes)
                if (plan := plans[key]) is not None:
                    served[job.id] = plan
        return served

    def _select_plan(self, job: ActiveJob, nodes: Sequence[Node]) -> Plan | None:
        plan = placement.find_plan(job.spec, job.user, nodes, self.catalog)
        excluded = frozenset(self.exclusions.get(job.id, ()))
        if plan is None or job.spec.model is None or plan.problem or plan.members[0].node in excluded:
            return None
        if job.user == plan.user:
            return plan
        # Any user can serve a model. That must neither block the others' requests nor draw them to a chosen node.
        taken = excluded.union(member.node for member in plan.members if plan.state is PlanState.SERVING)
        taken |= self._failures.list_nodes(job.id, time.monotonic())
        taken |= self._models.list_occupied(job.spec.command, job.spec.model, (node.info for node in nodes))
        others = (node for node in nodes if node.name in self._offered and node.name not in taken)
        needed = all(placement.explain_exclusion(job.spec, job.user, node, self.catalog) for node in others)
        return plan if needed else None

    def exclude(self, job: str, node: str, reason: str) -> None:
        """Give a node no tasks of a job for `EXCLUSION_TIMEOUT` seconds."""
        nodes = {**self.exclusions.get(job, {}), node: Exclusion(reason, time.monotonic())}
        self.exclusions = {**self.exclusions, job: nodes}

    def record_attempt(self, job: str, node: str, failed: bool) -> None:
        """Let a model job prefer other nodes after a failed attempt, until the node answers one of its requests."""
        if failed:
            self._failures = self._failures.add(job, node, time.monotonic(), self._queue.state.jobs)
        elif (job, node) in self._failures.deadlines:
            self._failures = self._failures.remove(job, node)

    def clear_exclusions(self, job: str) -> None:
        """Let all nodes try a job again."""
        self.exclusions = {**self.exclusions, job: {}}

    def expire_exclusions(self) -> None:
        """Forget the exclusions that have timed out, and those of finished jobs."""
        cutoff, active = time.monotonic() - EXCLUSION_TIMEOUT, self._queue.state.jobs
        expired = {job for job, nodes in self.exclusions.items() if any(item.time <= cutoff for item in nodes.values())}
        self._succeeded = {
            job: active[job].counts.succeeded if job in expired else self._succeeded[job]
            for job in expired.union(self._succeeded)
            if job in active
        }
        self.exclusions = {
            job: {node: exclusion for node, exclusion in nodes.items() if exclusion.time > cutoff}
            for job, nodes in self.exclusions.items()
            if job in active and nodes
        }

    def get_eligible(self) -> Mapping[str, frozenset[str]]:
        """Return `eligible` without the nodes that were excluded or have failed since the last round."""
        applied, eligible = self._applied_failures, self.eligible
        changed = {job: eligible[job].difference(nodes) for job, nodes in self.exclusions.items() if job in eligible}
        for (job, node), _ in self._failures.deadlines.items() - applied.deadlines.items():
            changed[job] = changed.get(job, eligible.get(job, frozenset())) - {node}
        return {**eligible, **changed} if changed else eligible

    def build_claims(
        self, nodes: Sequence[Node], offers: Sequence[NodeOffer], usage: Mapping[str, float]
    ) -> list[ClusterClaim]:
        """Return one claim for each user, and update `eligible` and `usage`. This can run in a thread."""
        state, slots = self._queue.state, {offer.name: offer.slots for offer in offers}
        offered = [node for node in nodes if node.name in slots]
        running, models = defaultdict[str, list[str]](list), ModelCapacity(self.catalog)
        for lease in state.leases.values():
            if lease.node in slots and not lease.plan:
                running[lease.job].append(lease.node)
                models.add(state.jobs[lease.job], lease.node)
        now, failures = time.monotonic(), self._failures
        self._first_seen = {job: self._first_seen.get(job, now) for job in state.jobs}
        jobs: defaultdict[str, list[ActiveJob]] = defaultdict(list)
        for job in state.jobs.values():
            jobs[job.user].append(job)
        claims, eligible, busy = [], dict[str, frozenset[str]](), self.count_slots()
        tasks = Counter(lease.node for lease in state.leases.values() if not lease.plan)
        self._offered, self._models = frozenset(slots), models
        served = self.find_served(nodes)
        full = {
            node.name
            for node in offered
            if node.info.batch and 0 < (node.info.batch.max_tasks or 0) <= tasks[node.name]
        }
        for user, own in jobs.items():
            eligible |= _find_eligible(own, offered, self.catalog)
            held = {node: granted[0] for node, granted in self.grants.get(user, {}).items() if node in slots}
            # The allocator does not know the nodes' task caps. Waiting jobs also ask for the slots that a cap blocks.
            blocked = sum(max(0, held[node] - busy.get(user, Counter())[node]) for node in full.intersection(held))
            wanted: list[tuple[JobSpec, int, frozenset[str]]] = []
            for job in own:
                if job.id in served:
                    eligible[job.id] = frozenset()
                usable = eligible[job.id].difference(self.exclusions.get(job.id, ()))
                pending = job.counts.pending + blocked // job.spec.slots if job.counts.pending else 0
                if job.spec.model is None:
                    wanted.append((job.spec, pending + len(running[job.id]), usable))
                    continue
                usable -= models.list_occupied(job.spec.command, job.spec.model, (node.info for node in offered))
                eligible[job.id] = usable = failures.select(job.id, usable, now)
                if now - self._first_seen[job.id] < LOADED_MODEL_WAIT and (loaded := models.select_loaded(job, usable)):
                    eligible[job.id] = usable = loaded
                # The allocator does not know the engines' limits either. If all are full, the job needs any slot to
                # get a turn.
                free = frozenset(filter(models.count_free, usable)) or usable.difference(running[job.id])
                wanted += [(job.spec, len(running[job.id]), frozenset(running[job.id])), (job.spec, pending, free)]
            demand = placement.build_demand(wanted, slots)
            claim_id, options = get_batch_claim_id(user), ClusterOptions()
            claims.append(
                ClusterClaim(claim_id, user, options, demand, 0, held, busy.get(user, {}), usage=usage.get(user, 0.0))
            )
        self.eligible, self.usage = eligible, usage
        self._applied_failures = failures
        return claims

    def apply(self, assignment: Assignment, offered: set[str], max_slots: Mapping[str, int]) -> None:
        """Store the result of a round. A suspended node keeps its grants while it has tasks."""
        grants, busy = {}, self.count_slots()
        for user in self.users:
            previous, claim = self.grants.get(user, {}), get_batch_claim_id(user)
            own = {node: previous[node] for node in busy.get(user, ()) if node in previous and node not in offered}
            sizes = assignment.tasks.get(claim, {})
            for node, slots in assignment.slots.get(claim, {}).items():
                if slots:
                    memory, gpus = (sum(size[i] * sizes[size].get(node, 0) for size in sizes) for i in (1, 2))
                    own[node] = (slots, memory, gpus)
            grants[user] = own
        self.grants, self.max_slots = grants, max_slots
        self._on_round()

    def explain_failure(self, job: ActiveJob, nodes: Sequence[Node], limits: EligibilityLimits) -> str:
        """Return an error if nodes have rejected a job that makes no progress, and it awaits no other node.

        A job also fails when an administrator withdraws its model.
        """
        if job.spec.model is not None and (error := self.catalog.explain_withdrawal(job.spec.command, job.spec.model)):
            return error
        rejections = self.exclusions.get(job.id)
        if not rejections or job.counts.running or job.counts.succeeded > self._succeeded.get(job.id, 0):
            return ""
        if self._select_plan(job, nodes) is not None:
            return ""
        for node in nodes:
            untried = node.name not in rejections and not placement.explain_exclusion(
                job.spec, job.user, node, self.catalog
            )
            # A job that has worked before waits for any node that could continue it.
            awaited = job.counts.succeeded or (len(rejections) < MAX_REJECTIONS and node.health is not Health.DEAD)
            if untried and (awaited or not unschedulable_reasons(node, limits)):
                return ""
        name, exclusion = next(iter(rejections.items()))
        return f"No node could run the job. On {name}: {exclusion.reason}"

    def explain_waiting(
        self, job: ActiveJob, nodes: Sequence[Node], limits: EligibilityLimits, is_new: bool = False
    ) -> str:
        """Return why a job with pending tasks has no running task. A new job may only wait for the allocator."""
        if not nodes:
            return "The mesh has no nodes. Add one with `mesh join`."
        plan = placement.find_plan(job.spec, job.user, nodes, self.catalog)
        if plan is not None and not self.eligible.get(job.id):
            if plan.state is PlanState.WAITING:
                return placement.describe_outage(plan)
            members = {member.node for member in plan.members}
            for node in nodes:
                if node.name in members and (unavailable := unschedulable_reasons(node, limits)):
                    return f"{node.name} serves a part of {plan.model}, and {unavailable[0]}."
            return "" if is_new else f"The group of {plan.model} is starting or is answering other requests."
        excluded = {name: f"failed ({item.reason:.200})" for name, item in self.exclusions.get(job.id, {}).items()}
        reasons = {
            node.name: excluded.get(node.name)
            or placement.explain_exclusion(job.spec, job.user, node, self.catalog)
            or next(iter(unschedulable_reasons(node, limits)), "")
            for node in nodes
        }
        if all(reasons.values()):
            return f"No node can run the job now: {placement.summarize_reasons(reasons)}."
        for other in self._queue.state.jobs.values():
            competes = not self.eligible.get(job.id, frozenset()).isdisjoint(self.eligible.get(other.id, ()))
            precedes = other.user == job.user and other.number < job.number and not job.spec.interactive
            if precedes and other.counts.running and competes and other.spec.executor is not ExecutorKind.MEMBER:
                return f"Your older job {other.id} runs first."
        if self.max_slots.get(job.user, job.spec.slots) < job.spec.slots:
            return "Your quota has too few free slots for a task. See `mesh quota` and `mesh clusters list`."
        if is_new:
            return ""
        usable = {name for name, reason in reasons.items() if not reason}
        for plan in self.catalog.plans.values():
            if plan.state is PlanState.SERVING and any(member.node in usable for member in plan.members):
                return f"The job is waiting for free slots. {plan.model} holds some until `mesh models stop`."
        return "The job is waiting for free slots."


def _find_eligible(jobs: Sequence[ActiveJob], nodes: Sequence[Node], catalog: Catalog) -> dict[str, frozenset[str]]:
    """Return the nodes for each job of one user. Jobs beyond `MAX_GROUPS` kinds wait for the older ones."""
    by_key: dict[object, frozenset[str]] = {}
    eligible = {}
    for job in jobs:
        key = placement.get_placement_key(job.spec)
        if key not in by_key and len(by_key) < MAX_GROUPS:
            by_key[key] = frozenset(
                node.name for node in nodes if not placement.explain_exclusion(job.spec, job.user, node, catalog)
            )
        eligible[job.id] = by_key.get(key, frozenset())
    return eligible
