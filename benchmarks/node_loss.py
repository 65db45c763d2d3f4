"""Cost of killing a worker with SIGKILL during a job, compared with stock Dask.

Measures the rescheduling delay, the number of recomputed tasks, and the delay of a replicated task.
"""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import dask
from distributed import Client, as_completed

from benchmarks.result import Direction, Result, median, min_max
from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing import wait_for
from computemesh.testing.dask_cluster import process_cluster

WORKERS, THREADS = 3, 2
TASK_DURATION = 0.2
"""Seconds."""
GB = 10**9
Start = tuple[float, int, str]
"""The time, PID and task number of an attempt."""


def work(log: str, number: int, seconds: float) -> int:
    with open(log, "ab", buffering=0) as file:  # noqa: PTH123
        file.write(f"{time.time()} {os.getpid()} {number}\n".encode())
    time.sleep(seconds)
    return number


def read_starts(log: Path) -> list[Start]:
    lines = (line.split() for line in log.read_text("ascii").splitlines())
    return [(float(timestamp), int(pid), task) for timestamp, pid, task in lines]


@contextlib.contextmanager
def start_cluster(mesh: bool) -> Iterator[Client]:
    """Start a cluster whose nannies restart killed workers."""
    config = {"distributed.scheduler.allowed-failures": 10}
    with process_cluster(WORKERS, THREADS, config=config) as dask_cluster, Client(dask_cluster) as client:
        if mesh:
            names = [str(worker["name"]) for worker in client.scheduler_info(n_workers=-1)["workers"].values()]
            infos = [NodeInfo(name=name, cores=THREADS, ram=8 * GB, core_speed=1.0) for name in names]
            sample = Sample(time=0.0, ram_free=8 * GB)
            client.register_plugin(
                MeshPlugin([Node(info=info, sample=sample) for info in infos], monitor_workers=False)
            )
        client.gather(client.map(abs, range(100)))
        yield client


def measure_worker_kill(client: Client, tasks: int, log: Path) -> tuple[float, int]:
    """Kill a worker halfway. Return the rescheduling delay in seconds and the number of recomputed tasks."""
    futures = client.map(work, [str(log)] * tasks, range(tasks), [TASK_DURATION] * tasks, pure=False)
    for count, _ in enumerate(as_completed(futures), 1):
        if count >= tasks // 2:
            break
    done = {str(number) for number, future in enumerate(futures) if future.status == "finished"}
    # Let the replication of the latest results finish.
    time.sleep(TASK_DURATION)
    before = read_starts(log)
    victim = before[-1][1]
    kill_time = time.time()
    os.kill(victim, signal.SIGKILL)
    client.gather(futures)
    after = [start for start in read_starts(log) if start[0] > kill_time]
    lost = {task for timestamp, pid, task in before if pid == victim and kill_time - timestamp < TASK_DURATION} - done
    delays = [
        min((timestamp for timestamp, _, retried in after if retried == task), default=kill_time) - kill_time
        for task in lost
    ]
    return max(delays, default=0.0), sum(task in done for _, _, task in after)


def measure_replicated_task(client: Client, kill: bool, log: Path) -> float:
    """Return the duration of a 1 s task with two replicas. If `kill` is true, one is killed halfway."""
    start_time = time.time()
    with dask.annotate(mesh={"replicas": 2}):
        future = client.submit(work, str(log), -1, 1.0, pure=False)
    wait_for(lambda: log.exists() and len(read_starts(log)) >= 2, "the task and its replica to start")
    if kill:
        time.sleep(0.5)
        os.kill(read_starts(log)[0][1], signal.SIGKILL)
    future.result()
    return time.time() - start_time


def run(quick: bool) -> list[Result]:
    rounds, tasks = (1, 24) if quick else (5, 120)
    delays: dict[bool, list[float]] = {False: [], True: []}
    recomputed: dict[bool, list[float]] = {False: [], True: []}
    replica_delays: list[float] = []
    with tempfile.TemporaryDirectory() as directory:
        for number in range(rounds):
            for mesh in (False, True):
                with start_cluster(mesh) as client:
                    seconds, repeated = measure_worker_kill(client, tasks, Path(directory, f"{number}-{mesh}"))
                delays[mesh].append(seconds)
                recomputed[mesh].append(repeated)
            with start_cluster(True) as client:
                measure_replicated_task(client, False, Path(directory, f"first-{number}"))
                baseline, with_failure = (
                    measure_replicated_task(client, kill, Path(directory, f"replica-{number}-{kill}"))
                    for kill in (False, True)
                )
            replica_delays.append(with_failure - baseline)
    stock_delay, mesh_delay = median(delays[False]), median(delays[True])
    return [
        Result(
            name="time from worker kill to rescheduling",
            value=mesh_delay,
            unit="s",
            spread=min_max(delays[True]),
            # Both sides wait for a free thread, which adds up to a tenth of a task's duration as noise.
            goal=round(stock_delay + TASK_DURATION / 10, 3),
            direction=Direction.AT_MOST,
            compared_with=f"stock Dask, same run: {stock_delay:.3f} s",
        ),
        Result(
            name="recomputed tasks",
            value=max(recomputed[True]),
            unit="",
            spread=min_max(recomputed[True]),
            goal=0,
            direction=Direction.AT_MOST,
            compared_with=f"stock Dask, same run: {median(recomputed[False]):g} of {tasks // 2}",
        ),
        Result(
            name="time lost with replicas=2",
            value=median(replica_delays),
            unit="s",
            spread=min_max(replica_delays),
            goal=0.1,
            direction=Direction.AT_MOST,
            compared_with="the same task without a failure",
        ),
    ]
