"""Keeps the cluster's environment variables in memory, and sends them to current and later workers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from distributed import Scheduler, SchedulerPlugin
from distributed.protocol.serialize import ToPickle

from computemesh.protocol.dask_extensions import SET_ENV_VARS_OP
from computemesh.runtime import env_vars
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter

CONFIRMATION_TIMEOUT = 2.0
"""Seconds to wait for the workers. A suspended worker does not respond."""


class ClusterEnvVars(SchedulerPlugin):
    """Handles `SET_ENV_VARS_OP` from clients."""

    name = "computemesh-env-vars"

    def __init__(self, adapter: SchedulerAdapter) -> None:
        self._scheduler = adapter.scheduler
        self._variables = env_vars.EnvVars()
        self._from_clients: dict[str, str | None] = {}
        self._recovered = env_vars.EnvVars()
        self.after_change: Callable[[], Awaitable[None]] | None = None
        adapter.add_handlers({SET_ENV_VARS_OP: self._update})
        self._scheduler.add_plugin(self)

    @property
    def values(self) -> Mapping[str, str | None]:
        """The current variables."""
        return self._variables.values

    async def recover(self, variables: env_vars.EnvVars) -> None:
        """Add the variables that a worker has from a previous scheduler. Those of clients take precedence."""
        if variables.version > self._recovered.version:
            self._recovered = variables
        if variables.version >= self._variables.version:
            await self._apply(variables.version)

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Send the variables on the worker's stream, so that they arrive before any further task."""
        if self._variables.version:
            scheduler.worker_send(worker, self._create_message())

    async def _update(self, variables: env_vars.EnvVars) -> bool:
        self._from_clients |= variables.values
        await self._apply()
        return True

    async def _apply(self, known_version: int = 0) -> None:
        values = {**self._recovered.values, **self._from_clients}
        if values != self._variables.values or known_version > self._variables.version:
            env_vars.apply(values)  # Dask optimizes graphs on the scheduler, which can read the metadata of files.
            self._variables = env_vars.EnvVars(values, max(known_version, self._variables.version) + 1)
            for address in self._scheduler.workers:
                self.add_worker(self._scheduler, address)
            # `Client.run` does not use the stream, and could overtake the message.
            with suppress(TimeoutError):
                async with asyncio.timeout(CONFIRMATION_TIMEOUT):
                    await self._scheduler.broadcast(msg=self._create_message(), on_error="ignore")
            if self.after_change is not None:
                await self.after_change()

    def _create_message(self) -> dict[str, object]:
        return {"op": SET_ENV_VARS_OP, "variables": ToPickle(self._variables)}
