"""Garbage collection while the scheduler is idle."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from computemesh.scheduler_plugin.server.garbage_collection import MIN_NEW_OBJECTS, choose_generation, collect_when_idle
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.mark.parametrize(
    ("counts", "cpu_usage", "expected"),
    [
        ((MIN_NEW_OBJECTS, 0, 0), 0.0, 0),
        ((MIN_NEW_OBJECTS - 1, 0, 0), 0.0, None),
        ((400_000, 0, 0), 0.9, None),
        ((MIN_NEW_OBJECTS, 11, 0), 0.0, 1),
        ((MIN_NEW_OBJECTS, 11, 11), 0.0, 2),
        ((0, 11, 11), 0.0, None),
    ],
)
def test_choose_generation(counts, cpu_usage, expected):
    assert choose_generation(counts, cpu_usage) == expected


async def test_cycles_are_collected_when_idle():
    class Cycle:
        """An object that refers to itself."""

        def __init__(self) -> None:
            self.self = self

    thresholds, collected = gc.get_threshold(), asyncio.Event()
    gc_task = asyncio.create_task(collect_when_idle())
    try:
        await asyncio.sleep(0)
        cycles = [Cycle() for _ in range(MIN_NEW_OBJECTS)]
        weakref.finalize(cycles[0], collected.set)
        del cycles
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            await collected.wait()
    finally:
        gc_task.cancel()
        gc.set_threshold(*thresholds)
        gc.unfreeze()
