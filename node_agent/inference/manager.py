"""Reports the node's language models to the driver, and passes requests to its engine."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path

from computemesh import config
from computemesh.models.catalog import ModelSupport
from computemesh.models.inference import Answer, ModelRequest, ModelSettings
from computemesh.models.plans import MemberTask
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.inference.engines import Engine, ExternalEngine, ManagedEngine, get_parallel
from computemesh.node_agent.inference.group import GroupManager
from computemesh.node_agent.inference.store import ModelStore
from computemesh.policy.model import Policy
from computemesh.protocol.base import Message
from computemesh.protocol.inference import ModelReport, ProbePeers, SetModels
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

REFRESH_INTERVAL = 10.0
PROGRESS_INTERVAL = 0.5
"""Seconds between reports during an installation."""


class ModelManager:
    """The node's engine and models.

    Parameters
    ----------
    directory
        The directory for the models.
    send
        Sends a message to the driver. Returns False if there is no connection.
    count_slots
        Returns the slots that the engine may use.
    """

    def __init__(
        self, services: NodeServices, directory: Path, send: Callable[[Message], bool], count_slots: Callable[[], int]
    ) -> None:
        self._services, self._send = services, send
        self.store = ModelStore(services, directory)
        url: str = config.get("agent.models.server")
        self._engine: Engine = ExternalEngine(url) if url else ManagedEngine(services, self.store, count_slots)
        self.groups = GroupManager(services, self.store, count_slots, self._report)
        self._probes: set[asyncio.Task[None]] = set()
        self._policy: Policy | None = None
        self._reported: ModelSupport | None = None
        self._refreshed = False
        self._refresh_due, self._reconcile_due = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Keep the models and the reports up to date, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._refresh_repeatedly())
            if isinstance(self._engine, ManagedEngine):
                tasks.create_task(self._reconcile_repeatedly(self._engine))

    def configure(self, message: SetModels) -> None:
        """Set the models to install."""
        self.store.configure(message.models)
        self.notify()

    def apply_policy(self, policy: Policy) -> None:
        """Apply the owner's allowlist and disk reserve."""
        self._policy, self.store.reserved_disk = policy, policy.reserved_disk
        self._report()

    def is_allowed(self, name: str) -> bool:
        """Return whether the owner allows a model."""
        return self._policy is not None and (self._policy.models is None or name in self._policy.models)

    def get_max_context(self, name: str) -> int:
        """Return the tokens of context that a model was trained for, or 0 if they are unknown."""
        model = self._reported.find(name) if self._reported else None
        return model.details.max_context if model and model.details else 0

    def notify(self) -> None:
        """Check soon for models to install and for changes to report."""
        self._refresh_due.set()
        self._reconcile_due.set()

    def resend(self) -> None:
        """Repeat the report on a new connection."""
        self._reported = None
        self._report()

    async def answer(
        self, user: str, name: str, settings: ModelSettings, request: ModelRequest, on_text: Callable[[str], None]
    ) -> Answer:
        """See `Engine.answer`."""
        try:
            return await self._engine.answer(user, name, settings, request, on_text)
        finally:
            self._report()
            if self._reported is None or (model := self._reported.find(name)) is None or not model.loaded:
                self.notify()

    def handle_probe(self, message: ProbePeers) -> None:
        """Send the measurements for a plan when they are complete."""

        async def respond() -> None:
            self._send(await self.groups.probe(message))

        self._probes.add(task := asyncio.create_task(respond()))
        task.add_done_callback(self._probes.discard)

    async def run_member(self, name: str, task: MemberTask) -> str:
        """See `GroupMember.run`."""
        if isinstance(self._engine, ManagedEngine) and self._engine.idle:  # The plan counts its memory as free.
            await self._engine.close()
        return await self.groups.run_member(name, task)

    def update_slots(self) -> None:
        """See `Engine.update_slots`."""
        self._engine.update_slots()
        self.groups.update_slots()

    def unload(self) -> None:
        """See `Engine.unload`."""
        self.store.interruptions += 1
        self._engine.unload()
        self._refresh_due.set()

    async def close(self) -> None:
        """See `Engine.close`."""
        self.store.interruptions += 1
        await self._engine.close()
        await self.groups.close()

    async def _refresh_repeatedly(self) -> None:
        while True:
            await self._engine.refresh()
            with log_and_suppress(OSError):
                await self.groups.refresh()
            self._refreshed = True
            self._report()
            await _wait(self._refresh_due, PROGRESS_INTERVAL if self.store.busy else REFRESH_INTERVAL)

    async def _reconcile_repeatedly(self, engine: ManagedEngine) -> None:
        while True:
            await _wait(self._reconcile_due, REFRESH_INTERVAL)
            try:
                # The report that follows `refresh` shows the installation that `reconcile` has started by then.
                while not engine.problem:
                    self._refresh_due.set()
                    if not await self.store.reconcile(engine.use):
                        break
            except Exception:  # Other work on the node continues.
                logger.exception("Cannot update the models")

    def _report(self) -> None:
        if self._policy is None or not self._refreshed:
            return
        engine, allowed = self._engine, self._policy.models
        models = tuple(model for model in engine.list_models() if self.is_allowed(model.name))
        split = self.groups.peers.port, self.groups.serving
        support = ModelSupport(engine.kind, engine.problem, get_parallel(self._services), allowed, models, *split)
        if support != self._reported and self._send(ModelReport(support=support)):
            self._reported = support


async def _wait(event: asyncio.Event, timeout: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()
    event.clear()
