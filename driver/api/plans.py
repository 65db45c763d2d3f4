"""Endpoints that plan and serve a model on several nodes."""

from __future__ import annotations

from dataclasses import replace

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.inference.plans import PlanService
from computemesh.models.plans import Plan, PlanRequest, StopRequest
from computemesh.security.certificates import Peer, Role


def present_plan(plan: Plan, peer: Peer) -> Plan:
    """Return a plan as `peer` may see it. Only its user and administrators see a quota or a balance."""
    trusted = peer.name == plan.user or peer.role is Role.ADMIN
    return replace(plan, problem=(trusted and plan.private_problem) or plan.problem, private_problem="")


class PlansHandler(ApiHandler):
    """``/v1/plans``."""

    plans: PlanService

    @operation()
    async def get(self) -> list[Plan]:
        """List the active plans and the most recent other ones, newest first."""
        return [present_plan(plan, self.peer) for plan in await self.plans.list_plans()]

    @operation()
    async def post(self, *, body: PlanRequest) -> Plan:
        """Record which layers of a model would go to which node, or why no plan exists. This costs nothing."""
        async with self.caller_lock:
            return present_plan(await self.plans.plan(self.peer.name, body), self.peer)


class ServePlanHandler(ApiHandler):
    """``/v1/plans/serve``."""

    plans: PlanService

    @operation()
    async def post(self, *, body: PlanRequest) -> Plan:
        """Make a plan, and start its members in the background if it is feasible."""
        async with self.caller_lock:
            return present_plan(await self.plans.serve(self.peer.name, body), self.peer)


class StopPlanHandler(ApiHandler):
    """``/v1/plans/stop``."""

    plans: PlanService

    @operation()
    async def post(self, *, body: StopRequest) -> Plan:
        """Stop serving a model. The caller must be the plan's user or an administrator."""
        return present_plan(await self.plans.stop(self.peer, body.model), self.peer)
