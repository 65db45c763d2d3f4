"""Defers cyclic garbage collection until the scheduler is idle.

Task state has few reference cycles, so reference counting frees almost all of it. With the default thresholds, scanning
it would add several percent to the scheduling cost of a short task.
"""

import asyncio
import gc
import time

GC_THRESHOLDS = 500_000, 10, 10
"""Thresholds that apply if the scheduler is never idle. Such a collection blocks it for about 0.1 s."""
MIN_NEW_OBJECTS = 20_000  # fewer allocations are not worth a collection
MAX_IDLE_CPU = 0.2
"""Fraction of a core up to which the scheduler counts as idle."""


def choose_generation(counts: tuple[int, int, int], cpu_usage: float) -> int | None:
    """Return the generation to collect, or None to skip the collection. `counts` is from `gc.get_count`."""
    if cpu_usage > MAX_IDLE_CPU or counts[0] < MIN_NEW_OBJECTS:
        return None
    return 2 if counts[2] > GC_THRESHOLDS[2] else 1 if counts[1] > GC_THRESHOLDS[1] else 0


async def collect_when_idle() -> None:
    """Exempt all existing objects from collection, then collect garbage after each idle second."""
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    while True:
        start = time.process_time()
        await asyncio.sleep(1)
        generation = choose_generation(gc.get_count(), time.process_time() - start)
        if generation is not None:
            gc.collect(generation)
