"""Brings the nodes to the driver's own version: some at a time, the next only when those before serve again.

A node makes the new version ready while it serves; then it is emptied, and changes. Nothing of this is in the books:
when the driver ends meanwhile, nodes that were told to change do, and the others go on as they are.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from computemesh import __version__
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.nodes.registry import ConnectedAgents
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.node import HarvestState
from computemesh.net.api_client import local_versions
from computemesh.protocol.agent import ApplyUpgrade, PrepareUpgrade
from computemesh.protocol.base import Message

logger = logging.getLogger("computemesh.driver")

ANSWERS = frozenset({"upgrade-ready", "upgrade-applied", "upgrade-declined", "upgrade-failed", "node-dead"})
"""Kinds of events that end the waiting for an agent's word."""
GATE = "is being upgraded"
"""Why a node gets no tasks meanwhile."""


class Outcome(StrEnum):
    """How it went with one node."""

    DONE = "done"
    DECLINED = "declined"
    """It goes on as it was, for a reason of its own: others are not concerned."""
    FAILED = "failed"
    """The new version is at fault, so no other node begins."""


@dataclass(frozen=True, slots=True)
class UpgradeTimeouts:
    """How many seconds each step of a node may take."""

    install: float = 1800.0
    empty: float = 3600.0
    """Running tasks are let end; a node whose tasks take longer keeps its version."""
    change: float = 300.0
    serve: float = 300.0
    look: float = 0.5
    """How often it is looked whether a node serves again."""


class UpgradeService:
    """Upgrades the mesh, one roll at a time."""

    def __init__(
        self,
        events: EventLog,
        nodes: NodeService,
        connections: ConnectedAgents,
        scheduler: SchedulerService,
        installer: InstallerService,
        patience: UpgradeTimeouts = UpgradeTimeouts(),
    ) -> None:
        self._events, self._nodes, self._connections = events, nodes, connections
        self._scheduler, self._installer, self._patience = scheduler, installer, patience
        self._rolling: asyncio.Task[None] | None = None

    def start(self, named: Iterable[str], at_once: int) -> dict[str, Any]:
        """Begin to upgrade the nodes `named`, or all; return which, which have the version, and which are away.

        Raises:
            Refused: a name is unknown, or an upgrade is under way.
        """
        if self._rolling is not None and not self._rolling.done():
            raise RequestRejectedError("An upgrade is under way: `mesh events -f` shows how it goes", 409)
        nodes = {node.info.name: node for node in self._nodes.get_all()}
        names = sorted(named) or sorted(nodes)
        if unknown := [name for name in names if name not in nodes]:
            raise RequestRejectedError(f"No node is named {unknown[0]!r}: `mesh nodes` shows them", 404)
        ours = local_versions()
        current = (ours.computemesh, ours.distributed)
        have = [name for name in names if (nodes[name].info.computemesh, nodes[name].info.distributed) == current]
        away = [name for name in names if name not in have and not self._nodes.registry.runtime(name).connected]
        going = [name for name in names if name not in have and name not in away]
        since = 0
        if going:
            text = f"{_nodes(going)} to version {__version__}, {at_once} at once"
            since = self._events.record("upgrade-started", text).sequence
            self._rolling = asyncio.create_task(self._roll(going, at_once), name="upgrade")
        return {"version": __version__, "upgrading": going, "up_to_date": have, "offline": away, "since": since}

    def stop(self) -> None:
        """Begin no more."""
        if self._rolling is not None:
            self._rolling.cancel()

    async def _roll(self, names: Sequence[str], at_once: int) -> None:
        outcomes = await roll(names, at_once, self._upgrade)
        left = [name for name in names if name not in outcomes]
        failed = Outcome.FAILED in outcomes.values()
        why = f"; {_nodes(left)} did not begin, since the new version failed on another" if left else ""
        count = sum(outcome is Outcome.DONE for outcome in outcomes.values())
        self._events.record(
            "upgrade-finished", f"{count} of {_nodes(names)} changed to {__version__}{why}", failed=failed
        )

    async def _upgrade(self, name: str) -> Outcome:
        try:
            return await self._steps(name)
        except ComputeMeshError as error:
            self._events.record("upgrade-failed", f"{name}: {error}", name)
        except Exception:
            # Whoever waits for the end of the roll must hear of one.
            logger.exception("the upgrade of %s went wrong here", name)
        return Outcome.FAILED

    async def _steps(self, name: str) -> Outcome:
        wheel = await self._installer.wheel()
        order = PrepareUpgrade(wheel=wheel.name, digest=wheel.digest)
        match await self._word(name, order, self._patience.install):
            case "upgrade-failed":
                return Outcome.FAILED
            case "upgrade-declined":
                return Outcome.DECLINED
            case "":
                self._events.record("upgrade-declined", f"{name} went away, and keeps its version", name)
                return Outcome.DECLINED
        live = self._nodes.registry.runtime(name)
        live.rejection_reason = GATE
        try:
            await self._scheduler.evacuate(name, self._patience.empty)
            said = await self._word(name, ApplyUpgrade(), self._patience.change)
        except RequestRejectedError as error:
            self._events.record("upgrade-declined", f"{name} keeps its version, it is not empty: {error}", name)
            return Outcome.DECLINED
        finally:
            # A new hello has opened it too; an agent that never said one goes on.
            if live.rejection_reason == GATE:
                live.rejection_reason = ""
        if said == "upgrade-failed":
            return Outcome.FAILED
        if not said:
            raise RequestRejectedError("it was to change its version, and has not come back", 503)
        if not await self._serves(name):
            raise RequestRejectedError("it runs the new version, and its worker does not come up", 503)
        return Outcome.DONE

    async def _word(self, name: str, order: Message, patience: float) -> str:
        """Give an agent an order, and return the kind of its report that answers it; empty when it is gone."""
        answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def hear(record: JournalRecord) -> None:
            if record.node == name and record.kind in ANSWERS and not answer.done():
                answer.set_result("" if record.kind == "node-dead" else record.kind)

        forget = self._events.subscribe(hear)
        try:
            async with asyncio.timeout(patience):
                return await answer if self._connections.send(name, order) else ""
        except TimeoutError:
            return ""
        finally:
            forget()

    async def _serves(self, name: str) -> bool:
        """Wait until a node serves again: its worker is registered, or its owner has the machine."""
        live = self._nodes.registry.runtime(name)
        for _ in range(int(self._patience.serve / self._patience.look)):
            lends = live.worker and live.registered_worker and not live.rejection_reason
            if live.connected and (lends or live.harvest is not HarvestState.AVAILABLE):
                return True
            await asyncio.sleep(self._patience.look)
        return False


async def roll(names: Sequence[str], at_once: int, upgrade: Callable[[str], Awaitable[Outcome]]) -> dict[str, Outcome]:
    """Run `upgrade` for each name, `at_once` at a time, until one fails; return the outcomes of those that began."""
    waiting, going, outcomes = list(names), set[asyncio.Task[tuple[str, Outcome]]](), dict[str, Outcome]()

    async def one(name: str) -> tuple[str, Outcome]:
        return name, await upgrade(name)

    try:
        while going or (waiting and Outcome.FAILED not in outcomes.values()):
            while waiting and len(going) < at_once and Outcome.FAILED not in outcomes.values():
                going.add(asyncio.create_task(one(waiting.pop(0))))
            done, going = await asyncio.wait(going, return_when=asyncio.FIRST_COMPLETED)
            outcomes.update(task.result() for task in done)
    finally:
        for task in going:
            task.cancel()
    return outcomes


def _nodes(names: Sequence[str]) -> str:
    return f"{len(names)} node{'s' * (len(names) != 1)}"
