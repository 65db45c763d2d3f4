"""Stores plans and the jobs of their members. Changes take place inside the caller's transaction."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec
import sqlalchemy as sa

from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs.queue import Transaction
from computemesh.driver.state.schema import job_tasks, model_plans
from computemesh.driver.state.store import upsert
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec
from computemesh.models.node import HarvestState, Health, Node
from computemesh.models.plans import MemberTask, Plan, PlanState
from computemesh.models.requirements import Requirement
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons

MAX_HISTORY = 100
"""The number of inactive plans that are kept."""
_plans = model_plans.c


def list_plans(connection: sa.Connection) -> list[Plan]:
    """Return all stored plans, newest first."""
    texts = connection.execute(sa.select(_plans.plan).order_by(_plans.created_at.desc())).scalars()
    return [msgspec.json.decode(text, type=Plan) for text in texts]


def save_plan(connection: sa.Connection, plan: Plan) -> None:
    """Store a plan, and delete the oldest other inactive ones."""
    row = {"id": plan.id, "created_at": plan.created_at, "active": plan.state.active}
    upsert(connection, model_plans, [{**row, "plan": msgspec.json.encode(plan).decode()}])
    inactive = sa.select(_plans.id).where(~_plans.active, _plans.id != plan.id).order_by(_plans.created_at.desc())
    if expired := connection.execute(inactive.offset(MAX_HISTORY - 1)).scalars().all():
        connection.execute(sa.delete(model_plans).where(_plans.id.in_(expired)))


def submit(transaction: Transaction, plan: Plan, task: MemberTask) -> Plan:
    """Submit one job for each member, and return the starting plan. Each costs one task, unless the plan is paid."""
    if not plan.paid:  # The error then has the price of the whole group.
        ledger.quote(transaction.connection, plan.user, len(plan.members))
    members, tasks = [], [TaskSpec(msgspec.Raw(msgspec.json.encode(task)))]
    for member in plan.members:
        requirement = Requirement(ram=member.memory, pool=plan.request.pool, nodes=(member.node,))
        spec = JobSpec(ExecutorKind.MEMBER, plan.model, requirement=requirement, retries=0)
        request = JobRequest(spec, tasks, description=plan.model)
        members.append(replace(member, job=transaction.submit(plan.user, request, [1.0], free=plan.paid)))
    return replace(plan, state=PlanState.STARTING, members=tuple(members))


def pay(transaction: Transaction, plan: Plan, payees: Sequence[str]) -> Plan:
    """Pay the members' owners, and return the serving plan. Change nothing if a member has already ended."""
    transaction.flush()
    if any(member.job not in transaction.state.jobs for member in plan.members):
        return plan
    for member, payee in zip(plan.members, payees, strict=True):
        transaction.pay_in_advance(member.job, payee)
    return replace(plan, state=PlanState.SERVING, paid=True, failures=0)


def discard(transaction: Transaction, plan: Plan) -> None:
    """Cancel and delete the members' jobs. This refunds them, unless they were paid."""
    for member in plan.members:
        with suppress(RequestRejectedError):  # The job was deleted before.
            transaction.cancel(member.job)
            transaction.remove(member.job)


def read_errors(connection: sa.Connection, plan: Plan) -> str:
    """Return why the members of a plan have ended."""
    nodes = {member.job: member.node for member in plan.members}
    query = sa.select(job_tasks.c.job, job_tasks.c.error).where(job_tasks.c.job.in_(nodes), job_tasks.c.error != "")
    return " ".join(f"{nodes[job]}: {error:.400}" for job, error in connection.execute(query)) or "A member has ended."


def explain_departure(node: Node, limits: EligibilityLimits) -> str:
    """Return why a node must leave its group, as a phrase that follows its name. Empty if it may stay.

    A member never finishes, so it cannot wait like a task. A hot node stays, because it cools while requests wait.
    Leases detect the nodes that are offline or suspended, whose state is unknown after a restart of the driver.
    """
    harvest = node.harvest if node.harvest is HarvestState.EVICTING else HarvestState.AVAILABLE
    online = replace(node, health=Health.ALIVE, harvest=harvest)
    return next(iter(unschedulable_reasons(online, replace(limits, max_temperature=math.inf))), "")
