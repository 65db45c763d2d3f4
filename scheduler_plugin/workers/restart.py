"""`Client.restart` and `Client.restart_workers` for workers that an agent supervises instead of a nanny."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from distributed.scheduler import WorkerState

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

POLL_INTERVAL = 0.05  # seconds


class WorkerRestarter:
    """Restarts a worker by closing it, after which its agent starts a new one. Dask restarts all other workers."""

    def __init__(self, adapter: SchedulerAdapter, registry: WorkerRegistry) -> None:
        self._scheduler, self._registry, self._original = adapter.scheduler, registry, adapter.original
        adapter.override_restart(self.restart_workers, self.identity)

    def _has_agent(self, address: str) -> bool:
        info = self._registry.workers.get(address)
        return info is not None and info.node is not None and info.node.slots is not None

    def identity(self, n_workers: int = -1) -> dict[str, Any]:
        """Describe the scheduler. A client refuses to restart a worker whose ``nanny`` is None."""
        identity: dict[str, Any] = self._original.identity(n_workers)
        for address, worker in identity["workers"].items():
            if worker["nanny"] is None and self._has_agent(address):
                worker["nanny"] = ""
        return identity

    async def restart_workers(
        self,
        workers: list[str] | None = None,
        *,
        client: str | None = None,
        timeout: float = 30,
        wait_for_workers: bool = True,
        on_error: str = "raise",
        stimulus_id: str,
    ) -> dict[str, str]:
        """Replace `Scheduler.restart_workers`, which documents the parameters and the result."""
        scheduler = self._scheduler
        selected = [ws for address, ws in scheduler.workers.items() if workers is None or address in workers]
        supervised = [ws for ws in selected if self._has_agent(ws.address)]
        outcomes: dict[str, str] = {}
        if others := [ws.address for ws in selected if not self._has_agent(ws.address)]:
            outcomes = await self._original.restart_workers(
                others,
                client=client,
                timeout=timeout,
                wait_for_workers=wait_for_workers,
                on_error=on_error,
                stimulus_id=stimulus_id,
            )
        await asyncio.gather(
            *(scheduler.remove_worker(ws.address, stimulus_id=stimulus_id, expected=True) for ws in supervised)
        )
        deadline = time.monotonic() + timeout
        missing = supervised if wait_for_workers else []
        while (missing := [ws for ws in missing if self._is_awaited(ws)]) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)
        if missing and on_error == "raise":
            raise TimeoutError(
                f"The workers of {', '.join(sorted(str(ws.name) for ws in missing))} did not return within "
                f"{timeout:g} s. Pass a longer timeout, or run `mesh clusters list` to see their state."
            )
        return outcomes | {ws.address: "timed out" if ws in missing else "OK" for ws in supervised}

    def _is_awaited(self, closed: WorkerState) -> bool:
        """Return whether the node will start a new worker. A node without slots may not get one."""
        node = self._registry.nodes.get(str(closed.name))
        if node is None or closed.name in self._scheduler.aliases:
            return False
        return bool(node.slots) and self._registry.is_available(node)
