"""Makespan, relative to its lower bound, when one of four nodes becomes eight times slower during a job.

Tasks sleep to simulate the node's speed. The slowdown also affects running tasks, and the scheduler is not notified.
The lower bound assumes that tasks are arbitrarily divisible and that no node is ever idle.
"""

from __future__ import annotations

import asyncio
import time
from random import Random

import dask
from distributed import get_worker

from benchmarks._simulated_cluster import simulated_cluster
from benchmarks.result import Direction, Result, median, min_max

GOAL = 1.25
NODES = {f"node-{number}": 1.0 for number in range(4)}
SLOW_NODE, SLOWDOWN_FACTOR = "node-0", 8.0
SLOWDOWN = {"time": float("inf")}
"""The monotonic time of the slowdown. The workers run in this process and share the value."""


def task_duration(length: float, start_time: float, slowdown_time: float) -> float:
    """Return the time that the slow node needs for `length` seconds of work."""
    before = min(length, max(0.0, slowdown_time - start_time))
    return before + (length - before) * SLOWDOWN_FACTOR


def lower_bound(work: float, slowdown_time: float) -> float:
    """Return the minimum makespan for `work` seconds of work."""
    remaining = work - slowdown_time * len(NODES)
    return work / len(NODES) if remaining <= 0 else slowdown_time + remaining / (len(NODES) - 1 + 1 / SLOWDOWN_FACTOR)


def work(length: float) -> float:
    """Take `length` seconds, more on the slow node."""
    slowdown_time = SLOWDOWN["time"] if get_worker().name == SLOW_NODE else float("inf")
    time.sleep(task_duration(length, time.monotonic(), slowdown_time))
    return length


async def measure_makespan(mesh: bool, lengths: list[float], slowdown_time: float) -> float:
    """Return the seconds from submission to the last result."""
    async with simulated_cluster(mesh, NODES, {"work": sum(lengths) / len(lengths)}) as (_, client):
        SLOWDOWN["time"] = float("inf")
        await client.gather(client.map(abs, range(20)))
        start_time = time.monotonic()
        SLOWDOWN["time"] = start_time + slowdown_time
        # Enable speculation, as @mesh.task does.
        with dask.annotate(mesh={}):
            futures = client.map(work, lengths, pure=False)
        await client.gather(futures)
        return time.monotonic() - start_time


def run(quick: bool) -> Result:
    tasks, rounds = (40, 1) if quick else (200, 5)
    mesh_ratios: list[float] = []
    stock_ratios: list[float] = []
    detail: dict[str, object] = {
        "nodes": f"4 simulated, one {SLOWDOWN_FACTOR:g} times slower after half of the job",
        "tasks": tasks,
    }
    for number in range(rounds):
        random = Random(number)
        lengths = [random.uniform(0.2, 0.8) for _ in range(tasks)]
        slowdown_time = sum(lengths) / len(NODES) * random.uniform(0.4, 0.6)
        bound = lower_bound(sum(lengths), slowdown_time)
        for mesh, ratios in ((False, stock_ratios), (True, mesh_ratios)):
            elapsed = asyncio.run(measure_makespan(mesh, lengths, slowdown_time))
            ratios.append(elapsed / bound)
            label = "mesh" if mesh else "stock Dask"
            detail[f"{label}, round {number}"] = (
                f"{elapsed:.2f} s, slow from {slowdown_time:.1f} s on, bound {bound:.2f} s"
            )
    return Result(
        name="makespan with a straggler",
        value=median(mesh_ratios),
        unit="× the lower bound",
        spread=min_max(mesh_ratios),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"stock Dask, same tasks and nodes in the same run: {median(stock_ratios):.3f} × the lower bound",
        detail=detail,
    )
