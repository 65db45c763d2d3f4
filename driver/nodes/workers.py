"""Tracks which Dask workers are registered with the scheduler and reachable."""

from __future__ import annotations

import asyncio
from functools import partial

from computemesh.driver.nodes.reachability import probe_until_reachable, probe_worker
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.event_log import EventLog
from computemesh.protocol.scheduler import WorkerUpdate
from computemesh.security.credentials import Identity


class WorkerTracker:
    """Probes each new worker, and makes its node unschedulable while the probe fails.

    Dask hangs on a worker that can open connections but cannot accept them.
    """

    def __init__(self, identity: Identity, events: EventLog, nodes: NodeService) -> None:
        self._identity, self._events, self._nodes = identity, events, nodes
        self._probes: set[asyncio.Task[None]] = set()

    def handle_update(self, update: WorkerUpdate) -> None:
        """Handle the scheduler's report that a worker was added, was removed or has a new speed."""
        name, address = update.node, "" if update.removed else update.address
        if name not in self._events.state.nodes:
            return
        runtime = self._nodes.registry.runtime(name)
        runtime.speed = update.speed or runtime.speed  # ratio of observed to benchmarked speed
        if address == runtime.registered_worker:
            return
        runtime.registered_worker = address
        self._nodes.dirty = True
        if update.removed:
            self._events.record("worker-left", f"The worker of {name} left", name)
            return
        self._events.record("worker-joined", f"The worker of {name} registered as {address}", name)
        probe = partial(probe_worker, self._identity, address)
        task = asyncio.create_task(probe_until_reachable(probe, partial(self._handle_probe_result, name, address)))
        self._probes.add(task)
        task.add_done_callback(self._probes.discard)

    def stop(self) -> None:
        """Cancel all probes."""
        for task in self._probes:
            task.cancel()

    def _handle_probe_result(self, name: str, address: str, error: str) -> bool:
        """Record the result, and return whether `address` is still the node's worker."""
        runtime = self._nodes.registry.runtime(name)
        first_failure = error and not runtime.rejection_reason
        if self._nodes.registry.record_probe(name, address, error):
            self._nodes.dirty = True
            if first_failure:
                text = f"{name} is unschedulable: its worker at {address} is unreachable ({error})"
                self._events.record("worker-unreachable", text, name)
        return runtime.registered_worker == address
