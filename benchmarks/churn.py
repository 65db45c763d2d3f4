"""Goodput (useful time divided by the time of all attempts) while owners reclaim and release their nodes.

Six hosts replay a seeded availability trace. A node is reclaimed with `mesh pause`, or by killing the stock Dask
worker. Tasks sleep in 40 logged steps, so two cores can simulate six nodes. Worker startup is excluded, because it is
negligible for real availability periods. Results are fetched immediately, because stock Dask loses them with their
worker.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from math import log
from random import Random

import dask
from distributed import Client, as_completed

import computemesh as mesh_api
from benchmarks._lan import Cluster, DaskCluster, MeshCluster, append_log, create_log, read_log, start_cluster
from benchmarks.result import Direction, Result, median, min_max

STEPS, STEP_DURATION = 40, 0.125
TASK_DURATION = STEPS * STEP_DURATION
MEDIAN_AVAILABLE, MEDIAN_IN_USE = 4 * TASK_DURATION, 1 * TASK_DURATION
"""Median lengths of a node's available and in-use periods, in seconds."""
TASKS, ROUNDS = 100, 3
STARTED = "started"


@dataclass(frozen=True, slots=True)
class Transition:
    """A change of a node's availability, `offset` seconds after the start."""

    offset: float
    node: str
    available: bool


def generate_trace(random: Random, nodes: Iterable[str], seconds: float) -> list[Transition]:
    """Return random transitions in time order. All nodes start as available."""
    transitions = []
    for node in nodes:
        offset, available = 0.0, True
        while True:
            offset += random.expovariate(log(2) / (MEDIAN_AVAILABLE if available else MEDIAN_IN_USE))
            available = not available
            if offset >= seconds:
                break
            transitions.append(Transition(offset, node, available))
    return sorted(transitions, key=lambda transition: transition.offset)


def compute_goodput(records: Iterable[Sequence[str]]) -> float:
    """Return the goodput of a finished job from its ``(time, pid, task, step)`` records.

    Useful time is based on the measured median step, so late timers on a busy machine do not count as waste.
    The unlogged last step of an interrupted attempt counts as a full step.
    """
    last_seen: dict[tuple[str, str], float] = {}
    unfinished: set[tuple[str, str]] = set()
    durations, interruptions = [], 0
    for timestamp, pid, task, step in records:
        attempt = pid, task
        if step == STARTED:
            # A process can retry the same task after an interruption.
            interruptions += attempt in unfinished
            unfinished.add(attempt)
        else:
            durations.append(float(timestamp) - last_seen[attempt])
        last_seen[attempt] = float(timestamp)
        if step == str(STEPS - 1):
            unfinished.remove(attempt)
    step_duration, tasks = median(durations), len({task for _, task in last_seen})
    return tasks * STEPS * step_duration / (sum(durations) + (interruptions + len(unfinished)) * step_duration)


def run_steps(log: str, task: int) -> int:
    append_log(log, task, STARTED)
    for step in range(STEPS):
        time.sleep(STEP_DURATION)
        append_log(log, task, step)
    return task


def run_resumable_steps(log: str, task: int) -> int:
    append_log(log, task, STARTED)
    for step in mesh_api.resume(range(STEPS)):
        time.sleep(STEP_DURATION)
        append_log(log, task, step)
    return task


def replay_trace(cluster: Cluster, transitions: Sequence[Transition], finished: threading.Event) -> None:
    """Apply transitions until the job finishes, then make all nodes available."""
    start_time, available = time.monotonic(), dict.fromkeys(cluster.nodes, True)
    for transition in transitions:
        if finished.wait(max(0.0, start_time + transition.offset - time.monotonic())):
            break
        (cluster.resume_node if transition.available else cluster.reclaim_node)(transition.node)
        available[transition.node] = transition.available
    finished.wait()
    for node in (node for node, is_available in available.items() if not is_available):
        cluster.resume_node(node)


def run_job(
    cluster: Cluster, function: Callable[[str, int], int], tasks: int, transitions: Sequence[Transition]
) -> float:
    """Run a job while the trace is replayed, and return its goodput."""
    task_log = create_log(cluster.shared, f"{function.__name__}.log")

    def compute(client: Client) -> None:
        finished = threading.Event()
        owners = threading.Thread(target=replay_trace, args=(cluster, transitions, finished))
        owners.start()
        try:
            with dask.annotate(**({"mesh": {"checkpoint": True}} if function is run_resumable_steps else {})):
                completed = as_completed(client.map(partial(function, str(task_log)), range(tasks), pure=False))
            results = sorted(future.result() for future in completed)
            if results != list(range(tasks)):
                raise RuntimeError(f"Expected the results 0 to {tasks - 1}, got {results}.")
        finally:
            finished.set()
            owners.join()

    cluster.with_client(compute)
    return compute_goodput(read_log(task_log))


def run(quick: bool) -> list[Result]:
    nodes = [f"node-{number}" for number in range(2 if quick else 6)]
    tasks, rounds = (2, 1) if quick else (TASKS, ROUNDS)
    workloads: dict[type[Cluster], tuple[Callable[[str, int], int], ...]] = {
        DaskCluster: (run_steps,),
        MeshCluster: (run_steps, run_resumable_steps),
    }
    goodput: dict[tuple[type[Cluster], object], list[float]] = defaultdict(list)
    for number in range(rounds):
        # The trace must outlast the job.
        transitions = generate_trace(Random(number), nodes, 20 * tasks * TASK_DURATION / len(nodes))
        if quick:
            transitions = [
                Transition(TASK_DURATION / 2, nodes[0], False),
                Transition(TASK_DURATION / 2 + 1, nodes[0], True),
            ]
        for cluster_type, functions in workloads.items():
            with start_cluster(cluster_type, nodes, threads=1) as cluster:
                for function in functions:
                    goodput[cluster_type, function].append(run_job(cluster, function, tasks, transitions))
    stock = goodput[DaskCluster, run_steps]
    baseline = f"{median(stock):.3f} ({min(stock):.3f} to {max(stock):.3f})"
    return [
        Result(
            name=f"goodput {name} checkpoints",
            value=median(goodput[MeshCluster, function]),
            unit="",
            spread=min_max(goodput[MeshCluster, function]),
            goal=goal,
            direction=Direction.AT_LEAST,
            compared_with=f"stock Dask, same trace in the same run: {baseline}",
            detail={
                "tasks": f"{tasks} of {TASK_DURATION:g} s on {len(nodes)} nodes",
                "median availability": f"{MEDIAN_AVAILABLE:g} s",
            },
        )
        for name, function, goal in (("without", run_steps, 0.85), ("with", run_resumable_steps, 0.95))
    ]
