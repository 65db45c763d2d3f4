"""Scheduler CPU time per no-op task: stock Dask divided by Dask with the plugin and a connected driver.

Both schedulers run the same graphs on fake workers. Each block of four runs uses the order ABBA, which cancels drift in
the machine's speed, and gives one ratio. The result is the median ratio of the worst of four cases.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

import dask
import psutil
from distributed import Client, Scheduler, wait

from benchmarks.result import Direction, Result, median, min_max

GOAL = 0.95


def noop(*_: object) -> int:
    return 0


def run_map(client: Client, tasks: int, run_id: int) -> None:
    """Run a flat map."""
    wait(client.map(noop, range(tasks), key=f"noop-{run_id}", pure=False))


def run_tree(client: Client, tasks: int, run_id: int) -> None:
    """Run a delayed tree of arity 4."""
    level = [dask.delayed(noop)(index, dask_key_name=f"leaf-{run_id}-{index}") for index in range(tasks * 3 // 4)]
    depth = 0
    while len(level) > 1:
        depth += 1
        level = [
            dask.delayed(noop)(*level[start : start + 4], dask_key_name=f"node-{run_id}-{depth}-{start}")
            for start in range(0, len(level), 4)
        ]
    wait(client.compute(level[0]))


@contextlib.contextmanager
def start_cluster(workers: int, mesh: bool) -> Iterator[tuple[Client, psutil.Process]]:
    """Start a scheduler with fake workers."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        if mesh:
            stack.enter_context(_run_module("_driver", directory, str(workers)))
        process, address = stack.enter_context(_run_module("_scheduler", *([f"{directory}/link"] if mesh else [])))
        stack.enter_context(_run_module("_fake_workers", address, str(workers)))
        client = stack.enter_context(Client(address, set_as_default=False))
        client.wait_for_workers(workers, timeout=60)
        yield client, psutil.Process(process.pid)


@contextlib.contextmanager
def _run_module(module: str, *arguments: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start a module of this package. Yield the process and its first output line, which signals readiness."""
    process = subprocess.Popen(
        [sys.executable, "-m", f"{__package__}.{module}", *arguments],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    try:
        line = process.stdout.readline().strip() if process.stdout else ""
        if not line:
            raise RuntimeError(f"{module} exited during startup. Run {process.args!r} to see the error.")
        yield process, line
    finally:
        process.kill()
        process.wait()


def measure_cpu_per_task(
    run: Callable[[Client, int, int], None], client: Client, process: psutil.Process, tasks: int, run_id: int
) -> float:
    """Return the scheduler's CPU time per task in microseconds, from submission until all tasks are forgotten."""
    before = sum(process.cpu_times()[:2])
    with client.as_current():
        run(client, tasks, run_id)
    while client.run_on_scheduler(_count_tasks):
        time.sleep(0.2)
    return (sum(process.cpu_times()[:2]) - before) / tasks * 1e6


def _count_tasks(dask_scheduler: Scheduler) -> int:
    return len(dask_scheduler.tasks)


GRAPHS = {"map": run_map, "delayed tree": run_tree}


def measure_block(
    run_graph: Callable[[Client, int, int], None],
    sides: dict[bool, tuple[Client, psutil.Process]],
    tasks: int,
    run_id: int,
) -> tuple[float, float]:
    """Return both sides' CPU per task, stock first, over four runs in the order A B B A."""
    cpu = {False: 0.0, True: 0.0}
    for number, mesh in enumerate((False, True, True, False) if run_id % 2 else (True, False, False, True)):
        cpu[mesh] += measure_cpu_per_task(run_graph, *sides[mesh], tasks, 10 * run_id + number) / 2
    return cpu[False], cpu[True]


def run(quick: bool) -> Result:
    tasks, rounds, blocks = (300, 1, 1) if quick else (20_000, 1, 2)
    ratios: list[float] = []
    medians: list[float] = []
    detail: dict[str, object] = {"tasks per run": tasks, "blocks of four runs": rounds * blocks}
    for workers in (4,) if quick else (4, 100):
        samples: dict[str, list[tuple[float, float]]] = {name: [] for name in GRAPHS}
        for number in range(rounds):
            with start_cluster(workers, False) as stock, start_cluster(workers, True) as mesh:
                sides = {False: stock, True: mesh}
                for side in sides.values():
                    for run_graph in GRAPHS.values():
                        measure_cpu_per_task(run_graph, *side, tasks // 10, 0)
                for count in range(blocks):
                    for name, run_graph in GRAPHS.items():
                        samples[name].append(measure_block(run_graph, sides, tasks, 1 + number * blocks + count))
        for name, pairs in samples.items():
            case_ratios = [baseline / measured for baseline, measured in pairs]
            ratios += case_ratios
            medians.append(median(case_ratios))
            stock_cpu, mesh_cpu = (median([pair[side] for pair in pairs]) for side in (0, 1))
            detail[f"{name}, {workers} workers"] = (
                f"{stock_cpu:.0f} µs stock, {mesh_cpu:.0f} µs with plugin: ratio {median(case_ratios):.3f} "
                f"({', '.join(f'{ratio:.3f}' for ratio in case_ratios)})"
            )
    return Result(
        name="overhead",
        value=min(medians),
        unit="",
        spread=min_max(ratios),
        goal=GOAL,
        direction=Direction.AT_LEAST,
        compared_with="stock Dask, alternating in the same run (worst of the cases below)",
        detail=detail,
    )
