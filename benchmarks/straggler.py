"""What one node costs that becomes eight times slower in the middle of a job: makespan ÷ the lower bound.

Four nodes, simulated by timed waits, are equally fast until one of them slows down at about half of the job, with all
that it runs then. The lower bound is what no schedule can beat: all nodes compute without a pause, and the work ends
everywhere at the same moment, as though tasks could be cut anywhere. Nobody tells the scheduler that a node is slow.
"""

from __future__ import annotations

import asyncio
import time
from random import Random
from typing import Any

import dask
from distributed import get_worker

from benchmarks._simulated_cluster import simulated
from benchmarks.result import Direction, Result, median, spread_of

GOAL = 1.25
NODES = {f"node-{number}": 1.0 for number in range(4)}
SLOW, FACTOR = "node-0", 8.0
SLOWED = {"at": float("inf")}
"""When the slow node becomes slow, in monotonic seconds. The workers live in this process."""


def seconds_of(length: float, begun: float, slowed: float) -> float:
    """Return how long `length` seconds of work take from `begun` on, on a node that is slow from `slowed` on."""
    before = min(length, max(0.0, slowed - begun))
    return before + (length - before) * FACTOR


def lower_bound(work: float, slowed: float) -> float:
    """Return when `work` seconds can be done at the earliest, if one node becomes slow after `slowed` seconds."""
    left = work - slowed * len(NODES)
    return work / len(NODES) if left <= 0 else slowed + left / (len(NODES) - 1 + 1 / FACTOR)


def work(length: float) -> float:
    """Take `length` seconds, more on the slow node."""
    slowed = SLOWED["at"] if get_worker().name == SLOW else float("inf")
    time.sleep(seconds_of(length, time.monotonic(), slowed))
    return length


async def makespan(mesh: bool, lengths: list[float], slowed: float) -> float:
    """Return the seconds from submission to the last result."""
    async with simulated(mesh, NODES, {"work": sum(lengths) / len(lengths)}) as (_, client):
        SLOWED["at"] = float("inf")
        await client.gather(client.map(abs, range(20)))
        begun = time.monotonic()
        SLOWED["at"] = begun + slowed
        # As from @mesh.task: these may run once more elsewhere when they are late.
        with dask.annotate(mesh={}):
            futures = client.map(work, lengths, pure=False)
        await client.gather(futures)
        return time.monotonic() - begun


def run(quick: bool) -> Result:
    """Measure."""
    tasks, rounds = (40, 1) if quick else (200, 5)
    ours: list[float] = []
    stock: list[float] = []
    detail: dict[str, Any] = {"nodes": f"4 timed waits, one {FACTOR:g} times slower from half-way on", "tasks": tasks}
    for number in range(rounds):
        random = Random(number)
        lengths = [random.uniform(0.2, 0.8) for _ in range(tasks)]
        slowed = sum(lengths) / len(NODES) * random.uniform(0.4, 0.6)
        bound = lower_bound(sum(lengths), slowed)
        for mesh, found in ((False, stock), (True, ours)):
            taken = asyncio.run(makespan(mesh, lengths, slowed))
            found.append(taken / bound)
            label = "mesh" if mesh else "stock Dask"
            detail[f"{label}, round {number}"] = f"{taken:.2f} s, slow from {slowed:.1f} s on, bound {bound:.2f} s"
    return Result(
        name="makespan with a straggler",
        figure=median(ours),
        unit="× the lower bound",
        spread=spread_of(ours),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"stock Dask, same tasks and nodes in the same run: {median(stock):.3f} × the lower bound",
        detail=detail,
    )
