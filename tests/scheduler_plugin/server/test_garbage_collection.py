"""Garbage is looked for while nobody waits for the scheduler."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from computemesh.scheduler_plugin.server.__main__ import WORTH, collect_in_pauses, generation
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.mark.parametrize(
    ("counts", "spent", "found"),
    [
        ((WORTH, 0, 0), 0.0, 0),
        ((WORTH - 1, 0, 0), 0.0, None),
        ((400_000, 0, 0), 0.9, None),
        ((WORTH, 11, 0), 0.0, 1),
        ((WORTH, 11, 11), 0.0, 2),
        ((0, 11, 11), 0.0, None),
    ],
)
def test_a_pause_is_used_for_what_python_would_have_done_meanwhile(counts, spent, found):
    assert generation(counts, spent) == found


async def test_what_holds_itself_is_found_in_the_next_pause():
    class Ring:
        """Refers to itself."""

        def __init__(self) -> None:
            self.self = self

    before, gone = gc.get_threshold(), asyncio.Event()
    looking = asyncio.create_task(collect_in_pauses())
    try:
        await asyncio.sleep(0)
        rings = [Ring() for _ in range(WORTH)]
        weakref.finalize(rings[0], gone.set)
        del rings
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            await gone.wait()
    finally:
        looking.cancel()
        gc.set_threshold(*before)
        gc.unfreeze()
