"""Records plans, executes them as groups of jobs, and replaces a group that has lost a member."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec

from computemesh import config
from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.inference import groups, planner
from computemesh.driver.inference.survey import NodeSurvey
from computemesh.driver.jobs import placement
from computemesh.driver.jobs.dispatcher import get_payee
from computemesh.driver.jobs.queue import Transaction
from computemesh.driver.jobs.service import JobService
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.batch import JobSpec
from computemesh.models.inference import ModelSettings, normalize_name
from computemesh.models.plans import Member, MemberTask, Plan, PlanRequest, PlanState
from computemesh.models.requirements import parse_requirement
from computemesh.protocol.base import Message
from computemesh.security.certificates import Peer, Role

logger = logging.getLogger(__name__)

PLAN_CHECK_INTERVAL = 0.2
RETRY_DELAY = 2.0
"""Seconds between searches for a new plan. The delay doubles with each group that does not start."""
MAX_FAILURES = 3
"""Groups that may fail to start before the driver gives up a model that has never been served."""
ACCOUNT_PROBLEM = "The quota, credits or job limits of the plan's user do not allow a group."


class PlanService:
    """Plans and serves models. Call `check` periodically. Invalid requests raise a `ComputeMeshError`."""

    def __init__(
        self, jobs: JobService, nodes: NodeService, events: EventLog, send: Callable[[str, Message], bool]
    ) -> None:
        self._jobs, self._dispatcher, self._nodes, self._events = jobs, jobs.dispatcher, nodes, events
        self._catalog = self._dispatcher.shares.catalog
        self.survey = NodeSurvey(self._dispatcher, nodes, send)
        self._max_nodes: int = config.get("models.max-group-size")
        self._max_round_trip = config.get_seconds("models.max-round-trip")
        self._queue_timeout = config.get_seconds("models.queue-timeout")
        self._lock = asyncio.Lock()
        self._checks: dict[str, asyncio.Task[None]] = {}
        with self._dispatcher.queue.store.read() as connection:
            self._catalog.plans = {plan.model: plan for plan in groups.list_plans(connection) if plan.state.active}

    async def list_plans(self) -> list[Plan]:
        """Return the active plans and the most recent other ones, newest first."""
        return await self._jobs.read(groups.list_plans)

    async def plan(self, user: str, request: PlanRequest) -> Plan:
        """Record and return a plan, which can be infeasible. For a model that is being served, return its plan."""
        request = self._check_request(request)
        if (active := self._catalog.plans.get(request.model)) is not None:
            return active
        plan = await self._create(user, request)
        await self._dispatcher.update(lambda transaction: groups.save_plan(transaction.connection, plan))
        return plan

    async def serve(self, user: str, request: PlanRequest) -> Plan:
        """Like `plan`, but also execute a feasible plan. This returns before the members have started."""
        request = self._check_request(request)
        if (active := self._catalog.plans.get(request.model)) is None:
            plan = await self._create(user, request)
            change = self._prepare_start(plan) if plan.members else lambda _: [plan]
            await self._commit(request.model, None, change)
            if (active := self._catalog.plans.get(request.model)) is None:
                return plan
        if active.request != request:
            raise RequestRejectedError(
                f"{active.user} already serves {active.model} with other options. Use it as it is, or run "
                f"`mesh models stop {active.model}` first.",
                409,
            )
        return active

    async def stop(self, peer: Peer, model: str) -> Plan:
        """Stop serving a model. Only the plan's user and administrators may do that."""
        name = normalize_name(model)
        while (plan := self._catalog.plans.get(name)) is not None:
            if peer.name != plan.user and peer.role is not Role.ADMIN:
                raise RequestRejectedError(f"Only {plan.user} or an administrator can stop serving {name}.", 403)
            if stopped := await self._end(plan, PlanState.STOPPED, f"{peer.name} stopped it."):
                return stopped
        raise RequestRejectedError(f"The model {name} is not being served. Run `mesh models plans`.", 404)

    def check(self) -> None:
        """Advance each active plan in the background."""
        self._checks = {key: task for key, task in self._checks.items() if not task.done()}
        for plan in self._catalog.plans.values():
            if plan.id not in self._checks:
                self._checks[plan.id] = asyncio.create_task(self._check(plan))

    def close(self) -> None:
        """Cancel the background work. The groups keep running, and the next driver adopts them."""
        for task in self._checks.values():
            task.cancel()

    def _check_request(self, request: PlanRequest) -> PlanRequest:
        self._catalog.resolve(name := normalize_name(request.model))
        parse_requirement({"pool": request.pool or None})
        if request.min_nodes > 1 and not request.split:
            raise RequestRejectedError(f"A plan with {request.min_nodes} nodes splits the model. Pass --split.")
        if request.min_nodes > self._max_nodes:
            raise RequestRejectedError(
                f"A group has at most {self._max_nodes} nodes, not {request.min_nodes}. Request fewer, or ask an "
                "administrator to raise computemesh.models.max-group-size."
            )
        return msgspec.structs.replace(request, model=name)

    async def _create(self, user: str, request: PlanRequest) -> Plan:
        name, settings = request.model, self._catalog.resolve(request.model)
        plan = Plan(f"plan-{secrets.token_hex(5)}", name, user, time.time(), PlanState.INFEASIBLE, request)
        details = self._catalog.get_details(name, settings.digest)
        if (problem := planner.explain_unsupported(self._catalog.entries[name], details)) or details is None:
            return replace(plan, problem=problem)
        context = details.limit_context(settings.context)
        memory = planner.estimate_memory(details, context, details.layers, head=True, last=True)
        plan = replace(plan, digest=settings.digest, context=context, memory=memory)
        candidates, excluded = await self.survey.measure(plan)
        limits = planner.GroupLimits(request.min_nodes, self._max_nodes if request.split else 1, self._max_round_trip)
        try:
            members = await asyncio.to_thread(planner.select_members, details, context, candidates, limits)
        except planner.NoPlanError as error:
            others = f" Not considered: {placement.summarize_reasons(excluded)}." if excluded else ""
            advice = "Add nodes, or use a smaller model or context." if request.split else "Try --split."
            return replace(plan, problem=f"{error}{others} {advice}")
        if problem := self._explain_quota(user, members):
            return replace(plan, problem=ACCOUNT_PROBLEM, private_problem=problem)
        return replace(plan, state=PlanState.PLANNED, members=members)

    def _explain_quota(self, user: str, members: tuple[Member, ...]) -> str:
        quota = get_quotas(self._events.state).get(user)
        needs = (
            ("slots", len(members), quota.max_slots),
            ("bytes of memory", sum(member.memory for member in members), quota.max_memory),
        )
        for unit, needed, limit in needs:
            if limit is not None and needed > limit:
                return f"The group needs {needed:,} {unit}, but your quota is {limit:,}. Ask an administrator for more."
        return ""

    def _prepare_start(self, plan: Plan, *others: Plan) -> Callable[[Transaction], list[Plan]]:
        """Return the change that submits a plan's members, and also stores `others`."""
        addresses = tuple(self.survey.get_address(member.node) for member in plan.members)
        entry = self._catalog.entries.get(plan.model)
        system = str(entry.source.settings.get("system") or "") if entry and entry.source else ""
        task = MemberTask(plan.id, plan.digest, plan.context, plan.members, addresses, system)
        return lambda transaction: [*others, groups.submit(transaction, plan, task)]

    async def _check(self, plan: Plan) -> None:
        try:
            if error := self._explain_withdrawal(plan):
                await self._end(plan, PlanState.STOPPED, error)
            elif plan.state is PlanState.WAITING:
                await self._replace(plan)
            elif reason := await self._explain_loss(plan):
                await self._end(plan, PlanState.WAITING, reason)
            elif plan.state is PlanState.STARTING:
                await self._check_start(plan)
        except StoreUnavailableError as error:
            logger.debug("Cannot update the plan %s: %s", plan.id, error)
        except Exception:
            logger.exception("Cannot update the plan %s", plan.id)
            await asyncio.sleep(RETRY_DELAY)

    def _explain_withdrawal(self, plan: Plan) -> str:
        if not self._events.state.get_serials(plan.user):
            return f"The user {plan.user} was revoked."
        return self._catalog.explain_withdrawal(plan.model, ModelSettings(plan.digest))

    async def _explain_loss(self, plan: Plan) -> str:
        if any(member.job not in self._dispatcher.queue.state.jobs for member in plan.members):
            return await self._jobs.read(partial(groups.read_errors, plan=plan))
        for member in plan.members:
            if member.node not in self._events.state.nodes:
                return f"{member.node} was removed from the mesh."
            if departure := groups.explain_departure(node := self._nodes.get(member.node), self._nodes.limits):
                return f"{member.node} {departure}."
            if prohibition := self._catalog.explain_prohibition(plan.model, node.info):
                return f"{member.node} {prohibition}."
        details = self._catalog.get_details(plan.model, plan.digest)
        if details is not None and details.limit_context(self._catalog.entries[plan.model].context) != plan.context:
            return "An administrator changed the context length."
        return ""

    async def _check_start(self, plan: Plan) -> None:
        head = plan.members[0]
        if plan.id in self._catalog.get_support(head.node).serving:
            payees = [get_payee(self._nodes.get(member.node).info) for member in plan.members]
            await self._commit(plan.model, plan, lambda transaction: [groups.pay(transaction, plan, payees)])
        elif self._dispatcher.queue.state.jobs[head.job].counts.pending:
            # A member's node that has become unavailable would block the group until the timeout.
            if unavailable := self.survey.list_unavailable(plan):
                await self._end(plan, PlanState.WAITING, f"{unavailable[0]} became unavailable.")
            elif time.time() - plan.created_at > self._queue_timeout:
                reason = f"The members did not all get a slot within {self._queue_timeout:g} s."
                await self._end(plan, PlanState.WAITING if plan.paid else PlanState.FAILED, reason)

    async def _replace(self, old: Plan) -> None:
        if old.failures < MAX_FAILURES or (old.paid and old.problem):
            new = replace(await self._create(old.user, old.request), paid=old.paid, failures=old.failures)
            problem, private = new.problem, new.private_problem
        else:
            problem, private = f"{old.failures} groups in a row did not start.", ""
        if not problem:
            replaced = replace(old, state=PlanState.REPLACED, problem="", private_problem="")
            try:
                await self._commit(old.model, old, self._prepare_start(new, replaced))
            except ComputeMeshError as error:  # The user lacks credits, or has too many jobs.
                problem, private = ACCOUNT_PROBLEM, str(error)
            else:
                return
        if not old.paid:
            await self._end(old, PlanState.FAILED, old.reason, problem, private)
            return
        if not old.problem or self._list_stranded(old.model):
            await self._end(old, PlanState.WAITING, old.reason, problem, private)
        await asyncio.sleep(RETRY_DELAY * 2 ** min(old.failures, 7))

    async def _end(
        self, plan: Plan, state: PlanState, reason: str, problem: str = "", private: str = ""
    ) -> Plan | None:
        """End a plan's group. Unless a new plan may follow at once, fail the requests that no other node can answer."""
        failures = plan.failures + (plan.state is PlanState.STARTING)
        ended = replace(plan, state=state, reason=reason, problem=problem, private_problem=private, failures=failures)
        stranded = self._list_stranded(plan.model) if problem or not state.active else []

        def change(transaction: Transaction) -> list[Plan]:
            for job in stranded:
                if job in transaction.state.jobs:
                    transaction.cancel(job, placement.describe_outage(ended))
            groups.discard(transaction, plan)
            return [ended]

        return ended if await self._commit(plan.model, plan, change) else None

    def _list_stranded(self, model: str) -> list[str]:
        def has_node(spec: JobSpec, user: str) -> bool:
            return any(not placement.explain_exclusion(spec, user, node, self._catalog) for node in self._nodes.cached)

        jobs = (job for job in self._dispatcher.queue.state.jobs.values() if job.spec.interactive)
        return [job.id for job in jobs if job.spec.command == model and not has_node(job.spec, job.user)]

    async def _commit(self, model: str, expected: Plan | None, change: Callable[[Transaction], list[Plan]]) -> bool:
        """Store the plans that `change` returns, oldest first. Do nothing unless `expected` is the active plan."""

        def run(transaction: Transaction) -> Plan:
            for plan in (plans := change(transaction)):
                groups.save_plan(transaction.connection, plan)
            return plans[-1]

        async with self._lock:
            if self._catalog.plans.get(model) is not expected:
                return False
            plan = await self._dispatcher.update(run)
            others = {name: item for name, item in self._catalog.plans.items() if name != model}
            self._catalog.plans = {**others, model: plan} if plan.state.active else others
        if expected is not None and expected.state is not plan.state:
            self._record(plan)
        return True

    def _record(self, plan: Plan) -> None:
        nodes = ", ".join(member.node for member in plan.members)
        if plan.state is PlanState.SERVING:
            kind, text = "model-served", f"The model {plan.model} is served by {nodes}"
        elif plan.state is PlanState.WAITING:
            kind, text = "model-interrupted", f"The model {plan.model} needs a new plan. {plan.reason}"
        elif not plan.state.active:
            kind, text = "model-stopped", f"The model {plan.model} is no longer served. {plan.reason}"
        else:
            return
        self._events.record(kind, text, model=plan.model, plan=plan.id, user=plan.user)
