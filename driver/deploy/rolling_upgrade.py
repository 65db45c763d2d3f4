"""Rolling upgrade of nodes to the driver's version.

Each node installs the new version while it still runs tasks. It is then drained and restarted. Progress is not
persisted: if the driver exits, nodes that are restarting finish their upgrade, and the others keep their version.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from computemesh._version import __version__
from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.nodes.registry import ConnectedAgents
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.caller import propagate_caller
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.net.api_client import local_versions
from computemesh.protocol.agent import ApplyUpgrade, PrepareUpgrade
from computemesh.protocol.base import Message
from computemesh.utils.formatting import format_count

logger = logging.getLogger("computemesh.driver")

REPLY_EVENT_KINDS = frozenset({"upgrade-ready", "upgrade-applied", "upgrade-declined", "upgrade-failed", "node-dead"})
UNSCHEDULABLE_REASON = "is being upgraded"


class UpgradeOutcome(StrEnum):
    """The result of upgrading one node."""

    DONE = "done"
    DECLINED = "declined"
    """The node keeps its version for a local reason. The upgrade continues with other nodes."""
    FAILED = "failed"
    """The new version does not work, so no further nodes are upgraded."""


@dataclass(frozen=True, slots=True)
class UpgradeTimeouts:
    """Time limits for each step, in seconds."""

    install: float = 1800.0
    drain: float = 3600.0
    """A node whose tasks run longer than this keeps its version."""
    restart: float = 300.0
    ready: float = 300.0
    poll_interval: float = 0.5


class UpgradeService:
    """Runs one rolling upgrade at a time."""

    def __init__(
        self,
        events: EventLog,
        nodes: NodeService,
        connections: ConnectedAgents,
        allocations: AllocationService,
        installer: InstallerService,
        timeouts: UpgradeTimeouts = UpgradeTimeouts(),
    ) -> None:
        self._events, self._nodes, self._connections = events, nodes, connections
        self._allocations, self._installer, self._timeouts = allocations, installer, timeouts
        self._task: asyncio.Task[None] | None = None

    def start(self, selected: Iterable[str], max_unavailable: int) -> dict[str, Any]:
        """Start upgrading the selected nodes, or all nodes if none is selected. Return the plan.

        Raises
        ------
        RequestRejectedError
            If a node is unknown, or an upgrade is in progress.
        """
        if self._task is not None and not self._task.done():
            raise RequestRejectedError("An upgrade is already in progress. Follow it with `mesh events -f`.", 409)
        nodes = {node.info.name: node for node in self._nodes.get_all()}
        names = sorted(selected) or sorted(nodes)
        if unknown := [name for name in names if name not in nodes]:
            raise RequestRejectedError(f"No node is named {unknown[0]!r}. Run `mesh nodes` to list nodes.", 404)
        versions = local_versions()
        current = (versions.computemesh, versions.distributed)
        up_to_date = [name for name in names if (nodes[name].info.computemesh, nodes[name].info.distributed) == current]
        offline = [
            name for name in names if name not in up_to_date and not self._nodes.registry.runtime(name).connected
        ]
        outdated = [name for name in names if name not in up_to_date and name not in offline]
        since = 0  # the caller follows the events after this sequence number
        if outdated:
            node_count = format_count(len(outdated), "node")
            text = f"Upgrading {node_count} to version {__version__}, {max_unavailable} at a time"
            since = self._events.record("upgrade-started", text).sequence
            self._task = propagate_caller(asyncio.create_task(self._run(outdated, max_unavailable), name="upgrade"))
        return {
            "version": __version__,
            "upgrading": outdated,
            "up_to_date": up_to_date,
            "offline": offline,
            "since": since,
        }

    def stop(self) -> None:
        """Cancel the upgrade."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self, names: Sequence[str], max_unavailable: int) -> None:
        outcomes = await run_rolling(names, max_unavailable, self._upgrade)
        skipped = [name for name in names if name not in outcomes]
        failed = UpgradeOutcome.FAILED in outcomes.values()
        suffix = f"; {format_count(len(skipped), 'node')} skipped because an upgrade failed" if skipped else ""
        count = sum(outcome is UpgradeOutcome.DONE for outcome in outcomes.values())
        text = f"{count} of {format_count(len(names), 'node')} upgraded to {__version__}{suffix}"
        self._events.record("upgrade-finished", text, failed=failed)

    async def _upgrade(self, name: str) -> UpgradeOutcome:
        try:
            return await self._run_steps(name)
        except ComputeMeshError as error:
            self._events.record("upgrade-failed", f"{name}: {error}", name)
        except Exception:
            # Clients wait for `upgrade-finished`, so an unexpected error must not end the upgrade task.
            logger.exception("Unexpected error while upgrading %s", name)
        return UpgradeOutcome.FAILED

    async def _run_steps(self, name: str) -> UpgradeOutcome:
        wheel = await self._installer.wheel()
        command = PrepareUpgrade(wheel=wheel.name, digest=wheel.digest)
        match await self._request(name, command, self._timeouts.install):
            case "upgrade-failed":
                return UpgradeOutcome.FAILED
            case "upgrade-declined":
                return UpgradeOutcome.DECLINED
            case "":
                self._events.record("upgrade-declined", f"{name} is not responding and was not upgraded", name)
                return UpgradeOutcome.DECLINED
        runtime = self._nodes.registry.runtime(name)
        runtime.rejection_reason = UNSCHEDULABLE_REASON
        try:
            await self._allocations.evacuate(name, self._timeouts.drain)
            reply = await self._request(name, ApplyUpgrade(), self._timeouts.restart)
        except RequestRejectedError as error:
            self._events.record("upgrade-declined", f"{name} could not be drained and was not upgraded: {error}", name)
            return UpgradeOutcome.DECLINED
        finally:
            # Reconnecting also clears the reason, but the agent may not have restarted.
            if runtime.rejection_reason == UNSCHEDULABLE_REASON:
                runtime.rejection_reason = ""
        if reply == "upgrade-failed":
            return UpgradeOutcome.FAILED
        if not reply:
            raise RequestRejectedError("the agent did not reconnect after the upgrade. Check the node's log", 503)
        if not await self._wait_until_ready(name):
            raise RequestRejectedError("the workers did not start after the upgrade. Check the node's log", 503)
        return UpgradeOutcome.DONE

    async def _request(self, name: str, command: Message, timeout: float) -> str:
        """Send a command, and return the event kind of the reply. Return an empty string if the agent is lost."""
        reply: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def on_event(record: JournalRecord) -> None:
            if record.node == name and record.kind in REPLY_EVENT_KINDS and not reply.done():
                reply.set_result("" if record.kind == "node-dead" else record.kind)

        unsubscribe = self._events.subscribe(on_event)
        try:
            async with asyncio.timeout(timeout):
                return await reply if self._connections.send(name, command) else ""
        except TimeoutError:
            return ""
        finally:
            unsubscribe()

    async def _wait_until_ready(self, name: str) -> bool:
        """Wait until the node is connected, and the workers of its allocations run. Return False on timeout."""
        runtime = self._nodes.registry.runtime(name)
        for _ in range(int(self._timeouts.ready / self._timeouts.poll_interval)):
            allocations = self._allocations.describe_node(name)
            if runtime.connected and all(status.worker or not cluster.running for cluster, status in allocations):
                return True
            await asyncio.sleep(self._timeouts.poll_interval)
        return False


async def run_rolling(
    names: Sequence[str], max_unavailable: int, upgrade: Callable[[str], Awaitable[UpgradeOutcome]]
) -> dict[str, UpgradeOutcome]:
    """Upgrade `max_unavailable` nodes at a time until one fails. Return the outcomes of those that started."""
    waiting = list(names)
    running: set[asyncio.Task[tuple[str, UpgradeOutcome]]] = set()
    outcomes: dict[str, UpgradeOutcome] = {}

    async def upgrade_node(name: str) -> tuple[str, UpgradeOutcome]:
        return name, await upgrade(name)

    try:
        while running or (waiting and UpgradeOutcome.FAILED not in outcomes.values()):
            while waiting and len(running) < max_unavailable and UpgradeOutcome.FAILED not in outcomes.values():
                running.add(propagate_caller(asyncio.create_task(upgrade_node(waiting.pop(0)))))
            done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            outcomes.update(task.result() for task in done)
    finally:
        for task in running:
            task.cancel()
    return outcomes
