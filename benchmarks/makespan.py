"""Makespan of 200 tasks on nodes with speeds 1:2:4:8, relative to the ideal (total work / total speed).

Tasks sleep for their length divided by the node's speed, so the result reflects only placement.
Both schedulers are given the mean duration of each task prefix through Dask's configuration.
"""

from __future__ import annotations

import asyncio
import time
from random import Random

from distributed import get_worker

from benchmarks._simulated_cluster import simulated_cluster
from benchmarks.result import Direction, Result, median, min_max

GOAL = 1.10
SPEEDS = {"node-1": 1.0, "node-2": 2.0, "node-4": 4.0, "node-8": 8.0}
LENGTHS = (0.5, 0.7, 0.8, 0.9, 1.0, 1.2, 1.5, 2.0)
"""The task length of each prefix, relative to the mean."""
TASKS = 200


def work(length: float, _number: int) -> float:
    time.sleep(length / SPEEDS[get_worker().name])
    return length


def make_tasks(mean: float, random: Random) -> list[tuple[str, float]]:
    """Return shuffled ``(key, seconds at speed 1)`` pairs. Tasks with the same prefix have the same length."""
    tasks = [
        (f"work{number % len(LENGTHS)}-{number}", LENGTHS[number % len(LENGTHS)] * mean) for number in range(TASKS)
    ]
    random.shuffle(tasks)
    return tasks


async def measure_makespan(mesh: bool, tasks: list[tuple[str, float]], mean: float) -> tuple[float, dict[str, int]]:
    """Return the seconds from submission to the last result, and how many tasks each node ran."""
    mean_slowdown = len(SPEEDS) / sum(SPEEDS.values())
    durations = {f"work{index}": length * mean * mean_slowdown for index, length in enumerate(LENGTHS)}
    async with simulated_cluster(mesh, SPEEDS, durations) as (scheduler, client):
        start_time = time.perf_counter()
        keys, lengths = zip(*tasks, strict=True)
        futures = client.map(work, lengths, range(len(tasks)), key=list(keys))
        await client.gather(futures)
        elapsed = time.perf_counter() - start_time
        task_counts = dict.fromkeys(SPEEDS, 0)
        for future in futures:
            for ws in scheduler.tasks[future.key].who_has or ():
                task_counts[str(ws.name)] += 1
        return elapsed, task_counts


def run(quick: bool) -> Result:
    mean, rounds = (0.3, 1) if quick else (0.7, 5)
    mesh_ratios: list[float] = []
    stock_ratios: list[float] = []
    detail: dict[str, object] = {"nodes": "simulated, speeds 1:2:4:8", "tasks": TASKS}
    for number in range(rounds):
        tasks = make_tasks(mean, Random(number))
        ideal = sum(length for _, length in tasks) / sum(SPEEDS.values())
        for mesh, ratios in ((False, stock_ratios), (True, mesh_ratios)):
            elapsed, task_counts = asyncio.run(measure_makespan(mesh, tasks, mean))
            ratios.append(elapsed / ideal)
            label = "mesh" if mesh else "stock Dask"
            detail[f"{label}, round {number}"] = (
                f"{elapsed:.2f} s of {ideal:.2f} s ideal: {elapsed / ideal:.3f}; "
                f"tasks by node {list(task_counts.values())}"
            )
    return Result(
        name="makespan",
        value=median(mesh_ratios),
        unit="× ideal",
        spread=min_max(mesh_ratios),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"stock Dask, same tasks and nodes in the same run: {median(stock_ratios):.3f} × ideal",
        detail=detail,
    )
