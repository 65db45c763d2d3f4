"""Rolls out the libraries that administrators install, and collects the nodes' reports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from packaging.version import InvalidVersion, Version

from computemesh.driver.environments.overview import build_overview, build_request, select_rollouts
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.event_log import EventLog
from computemesh.environments.compatibility import MAX_PACKAGES, normalize_name
from computemesh.environments.library import parse_library_requirement
from computemesh.exceptions import RequestRejectedError
from computemesh.models.libraries import EnvironmentSummary, LibraryOverview, Rollout
from computemesh.models.node import Node
from computemesh.models.requirements import parse_requirement
from computemesh.protocol.agent import LibraryReport
from computemesh.protocol.base import Message
from computemesh.protocol.codec import to_builtins

logger = logging.getLogger(__name__)

MAX_ROLLOUTS = 1000


@dataclass(frozen=True)
class LibraryRequest:
    """The body of a request to install or uninstall packages. Without pools and nodes, it applies to all nodes."""

    packages: tuple[str, ...]
    pools: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()


@dataclass
class _Agent:
    """The inputs of the last message to an agent."""

    rollouts: Sequence[Rollout] | None = None
    pools: tuple[str, ...] = ()


@dataclass
class LibraryService:
    """Sends each agent its requirements with `send`. Invalid requests raise `ComputeMeshError`."""

    events: EventLog
    nodes: NodeService
    send: Callable[[str, Message], bool]
    _reports: dict[str, LibraryReport] = field(default_factory=dict)
    _versions: dict[str, dict[str, str]] = field(default_factory=dict)
    _agents: dict[str, _Agent] = field(default_factory=dict)
    """The agents that have sent a report on their current connection. Older versions send none."""

    def install(self, request: LibraryRequest, actor: str) -> list[Rollout]:
        """Add or replace the rollouts of the requested packages, and return them."""
        for node in request.nodes:
            self.nodes.get_enrolled(node)
        parsed = [parse_library_requirement(text) for text in request.packages]
        names, revision = [normalize_name(item.name) for item in parsed], self.events.last_sequence + 1
        if repeated := [name for name in names if names.count(name) > 1]:
            raise RequestRejectedError(f"{repeated[0]} is listed twice. Combine the versions, as in 'name>=1,<2'.")
        added = [
            Rollout(name, str(item), pool, node, revision)
            for pool, node in _list_targets(request)
            for name, item in zip(names, parsed, strict=True)
        ]
        if len({item.key for item in (*self.events.state.rollouts, *added)}) > MAX_ROLLOUTS:
            raise RequestRejectedError(f"The limit is {MAX_ROLLOUTS} rollouts. Use pools instead of single nodes.", 409)
        self._record("library-installed", f"{actor} installed", added)
        return added

    def uninstall(self, request: LibraryRequest, actor: str) -> list[Rollout]:
        """Remove the rollouts with exactly the requested names and targets, and return them."""
        existing, removed = {item.key: item for item in self.events.state.rollouts}, []
        for pool, node in _list_targets(request):
            for text in request.packages:
                wanted = Rollout(normalize_name(parse_library_requirement(text).name), text, pool, node)
                if wanted.key not in existing:
                    others = ", ".join(item.target for item in existing.values() if item.name == wanted.name)
                    hint = f"It has rollouts to: {others}." if others else "Run `mesh env status` to list rollouts."
                    raise RequestRejectedError(f"{wanted.name} has no rollout to {wanted.target}. {hint}", 404)
                removed.append(existing[wanted.key])
        self._record("library-uninstalled", f"{actor} uninstalled", removed)
        return removed

    async def describe(self, environments: Sequence[EnvironmentSummary]) -> LibraryOverview:
        """Summarize the libraries for a user who has `environments`."""
        arguments = self.events.state.rollouts, self.nodes.get_all(), dict(self._reports)
        return await asyncio.to_thread(build_overview, *arguments, environments)

    def get_importable(self, cluster: str, python: str) -> dict[str, Mapping[str, str]]:
        """Return the library versions that a cluster's worker has or would have, by node."""
        return {
            node: report.workers.get(cluster, self._versions[node])
            for node, report in self._reports.items()
            if report.python == python and (report.packages or report.workers)
        }

    def handle_connect(self, node: str) -> None:
        """Send nothing to an agent until its first report."""
        self._agents.pop(node, None)

    def handle_report(self, node: str, report: LibraryReport) -> None:
        """Store an agent's report. An invalid one is dropped, because all schedulers would receive its versions."""
        versions = {package.name: package.version for package in report.packages}
        if not all(map(_are_valid, (versions, *report.workers.values()))):
            logger.warning("Dropped an invalid library report from %s", node)
            return
        self._reports[node], self._versions[node] = report, versions
        self._agents.setdefault(node, _Agent())
        self._sync_node(self.nodes.get(node))

    def sync(self) -> None:
        """Update the agents whose pools or rollouts have changed, and forget removed nodes."""
        for name in self._reports.keys() - self.events.state.nodes.keys():
            del self._reports[name], self._versions[name]
            self._agents.pop(name, None)
        # Pool rules can depend on the time, so no event announces a change of pools.
        for node in self.nodes.refresh() if self.nodes.dirty and self.events.state.rollouts else self.nodes.cached:
            self._sync_node(node)

    def _sync_node(self, node: Node) -> None:
        agent, rollouts = self._agents.get(node.name), self.events.state.rollouts
        if agent is not None and (agent.rollouts is not rollouts or agent.pools != node.info.pools):
            agent.rollouts, agent.pools = rollouts, node.info.pools
            self.send(node.name, build_request(select_rollouts(rollouts, node.name, node.info.pools)))

    def _record(self, kind: str, action: str, rollouts: Sequence[Rollout]) -> None:
        requirements = ", ".join(dict.fromkeys(item.requirement for item in rollouts))
        targets = ", ".join(dict.fromkeys(item.target for item in rollouts))
        self.events.record(kind, f"{action} {requirements} on {targets}", rollouts=to_builtins(rollouts))
        self.sync()


def _list_targets(request: LibraryRequest) -> list[tuple[str, str]]:
    """Return the pool and the node of each rollout."""
    if not request.packages:
        raise RequestRejectedError("Specify at least one package.")
    for pool in request.pools:
        parse_requirement({"pool": pool})  # validates the name
    if not all(request.nodes):
        raise RequestRejectedError("A node name is empty. Run `mesh nodes` to list nodes.")
    targets = [*((pool, "") for pool in request.pools), *(("", node) for node in request.nodes)]
    return list(dict.fromkeys(targets)) or [("", "")]


def _are_valid(versions: Mapping[str, str]) -> bool:
    try:
        return len(versions) <= MAX_PACKAGES and all(
            len(name) + len(version) <= 256 and Version(version) for name, version in versions.items()
        )
    except InvalidVersion:
        return False
