"""The grace period of batch tasks whose slots the driver has granted to other work."""

import asyncio
from random import Random
from unittest.mock import MagicMock

from computemesh.node_agent.allocations import manager as module
from computemesh.node_agent.batch.manager import BatchAllocation
from computemesh.protocol.agent import SetAllocations


def test_grace_period_doubles_per_job(monkeypatch):
    counts = []
    monkeypatch.setattr(module, "get_grace_period", lambda base, preemptions: counts.append(preemptions) or 0.0)
    monkeypatch.setattr(BatchAllocation, "preempt", lambda self: self.attempts.clear())
    for name in ("EnvironmentBuilder", "BuildRunner", "LibraryManager", "ModelManager"):
        monkeypatch.setattr(module, name, MagicMock())

    async def preempt(jobs):
        resources, other = MagicMock(), MagicMock()
        resources.capacity.cpu.threads = 1
        manager = module.AllocationManager(resources, other, other, (0, 0), other, Random(0), other, other)
        for job in jobs:
            manager.set_slots(SetAllocations(slots={}, grace_period=1.0, batch_slots={"ada": 1}))
            manager.batch.allocations["ada"].attempts["lease"] = MagicMock(task=MagicMock(job=job, slots=1))
            manager.set_slots(SetAllocations(slots={}, grace_period=1.0, batch_slots={"bob": 1}))

    asyncio.run(preempt(["first", "first", "second"]))
    assert counts == [0, 1, 0]
