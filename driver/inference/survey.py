"""Finds the nodes that can take part in a plan, and has them measure their free memory and their round trips."""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress

from computemesh.driver.inference.planner import Candidate
from computemesh.driver.jobs import placement
from computemesh.driver.jobs.dispatcher import Dispatcher
from computemesh.driver.nodes.registry import MAX_SLOTS
from computemesh.driver.nodes.service import NodeService
from computemesh.models.batch import ExecutorKind, JobSpec
from computemesh.models.catalog import EngineKind, ModelState
from computemesh.models.node import Node
from computemesh.models.plans import Plan
from computemesh.models.requirements import Requirement
from computemesh.net.address import format_address
from computemesh.placement.filters import unschedulable_reasons
from computemesh.protocol.base import Message
from computemesh.protocol.inference import PROBE_TIMEOUT, ProbePeers, ProbeReport

MAX_HEADS, MAX_CANDIDATES = 8, 32
"""Only the nodes with the most memory are measured. Each possible head connects to each candidate."""


class NodeSurvey:
    """Collects the input of the planner. `send` sends a message to a node's agent."""

    def __init__(self, dispatcher: Dispatcher, nodes: NodeService, send: Callable[[str, Message], bool]) -> None:
        self._dispatcher, self._catalog, self._nodes, self._send = dispatcher, dispatcher.shares.catalog, nodes, send
        self._probes: dict[tuple[str, str], asyncio.Future[ProbeReport]] = {}

    async def measure(self, plan: Plan) -> tuple[list[Candidate], dict[str, str]]:
        """Return the candidates, and why each other node is excluded, as a phrase that follows its name."""
        nodes = sorted(self._nodes.refresh(), key=lambda node: -self._get_unreserved_memory(node))
        excluded = {node.name: reason for node in nodes if (reason := self._explain_exclusion(plan, node))}
        usable = [node for node in nodes if node.name not in excluded]
        heads = [node.name for node in usable if self._has_model(plan, node.name)][:MAX_HEADS]
        usable = sorted(usable, key=lambda node: node.name not in heads)[:MAX_CANDIDATES]
        names = [node.name for node in usable]
        reports = await asyncio.gather(
            *(self._probe(name, plan.model, names if name in heads and plan.request.split else ()) for name in names)
        )
        candidates = []
        for node, report in zip(usable, reports, strict=True):
            if report is None or not report.available:
                excluded[node.name] = "does not respond" if report is None else "is not being shared"
            else:
                free = max(0, min(report.free_memory, self._get_unreserved_memory(node)))
                candidates.append(Candidate(node.name, free, node.name in heads, report.round_trips))
        return candidates, excluded

    def handle_report(self, node: str, report: ProbeReport) -> None:
        """Pass a node's measurements to the survey that has requested them."""
        if (future := self._probes.get((node, report.id))) is not None and not future.done():
            future.set_result(report)

    def list_unavailable(self, plan: Plan) -> list[str]:
        """Return the members that get no new tasks now."""
        nodes = (self._nodes.get(member.node) for member in plan.members)
        return [node.name for node in nodes if unschedulable_reasons(node, self._nodes.limits)]

    def get_address(self, node: str) -> str:
        """Return the address at which an agent accepts other agents. See `ProbePeers.peers`."""
        host, port = self._nodes.registry.runtime(node).address, self._catalog.get_support(node).peer_port
        with suppress(ValueError):
            if not ipaddress.ip_address(host).is_loopback:
                return format_address(host, port)
        return f":{port}"

    async def _probe(self, node: str, model: str, peers: Sequence[str]) -> ProbeReport | None:
        addresses = {peer: self.get_address(peer) for peer in peers if peer != node}
        message = ProbePeers(id=secrets.token_hex(8), model=model, peers=addresses)
        future = self._probes[node, message.id] = asyncio.get_running_loop().create_future()
        try:
            return await asyncio.wait_for(future, 2 * PROBE_TIMEOUT) if self._send(node, message) else None
        except TimeoutError:
            return None
        finally:
            del self._probes[node, message.id]

    def _explain_exclusion(self, plan: Plan, node: Node) -> str:
        spec = JobSpec(ExecutorKind.MEMBER, plan.model, requirement=Requirement(pool=plan.request.pool))
        if reason := (
            next(iter(unschedulable_reasons(node, self._nodes.limits)), "")
            or placement.explain_exclusion(spec, plan.user, node, self._catalog)
            or self._catalog.explain_prohibition(plan.model, node.info)
        ):
            return reason
        if not self._catalog.get_support(node.name).peer_port:
            return "lacks llama-server, rpc-server or bubblewrap"
        # A member never finishes, so waiting for its slot would be futile.
        members = sum(job.spec.executor is ExecutorKind.MEMBER for _, job in self._dispatcher.list_leases(node.name))
        slots = round(min(max(1.0, node.info.cores), MAX_SLOTS))
        return "uses all of its slots for other models" if members >= slots else ""

    def _has_model(self, plan: Plan, node: str) -> bool:
        support = self._catalog.get_support(node)
        model = support.find(plan.model) if support.engine is EngineKind.MANAGED else None
        return model is not None and model.digest == plan.digest and model.state is ModelState.READY

    def _get_unreserved_memory(self, node: Node) -> int:
        return node.info.ram - sum(job.spec.requirement.ram for _, job in self._dispatcher.list_leases(node.name))
