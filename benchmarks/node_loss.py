"""What the sudden death of a worker costs, beside stock Dask: a real ``kill -9`` in the middle of a job.

Three figures: how long until the tasks that it ran have begun elsewhere, how many finished tasks run again, and how
much later a task with a replica has its result. Workers write down each start, by the machine's own clock.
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

from benchmarks.result import Direction, Result, median, spread_of
from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing import wait_for
from computemesh.testing.dask_cluster import process_cluster

WORKERS, THREADS = 3, 2
TASK = 0.2
"""Seconds."""
GB = 10**9
Start = tuple[float, int, str]
"""When, in which process, and which task."""


def work(log: str, number: int, seconds: float) -> int:
    """Write down that it starts, and take a while."""
    with open(log, "ab", buffering=0) as file:  # noqa: PTH123
        file.write(f"{time.time()} {os.getpid()} {number}\n".encode())
    time.sleep(seconds)
    return number


def starts(log: Path) -> list[Start]:
    """Return what was written down."""
    lines = (line.split() for line in log.read_text("ascii").splitlines())
    return [(float(when), int(process), task) for when, process, task in lines]


@contextlib.contextmanager
def cluster(mesh: bool) -> Iterator[Client]:
    """Start workers that come back when they are killed, as on any cluster."""
    config = {"distributed.scheduler.allowed-failures": 10}
    with process_cluster(WORKERS, THREADS, config=config) as made, Client(made) as client:
        if mesh:
            names = [str(about["name"]) for about in client.scheduler_info(n_workers=-1)["workers"].values()]
            facts = [NodeInfo(name=name, cores=THREADS, ram=8 * GB, core_speed=1.0) for name in names]
            sample = Sample(time=0.0, ram_free=8 * GB)
            client.register_plugin(
                MeshPlugin([Node(info=each, sample=sample) for each in facts], monitor_workers=False)
            )
        client.gather(client.map(abs, range(100)))
        yield client


def one_death(client: Client, tasks: int, log: Path) -> tuple[float, int]:
    """Kill a worker once half of the tasks are done; return seconds until its own run elsewhere, and repetitions."""
    futures = client.map(work, [str(log)] * tasks, range(tasks), [TASK] * tasks, pure=False)
    for count, _ in enumerate(as_completed(futures), 1):
        if count >= tasks // 2:
            break
    done = {str(number) for number, future in enumerate(futures) if future.status == "finished"}
    # What came this moment may be under way to its second machine.
    time.sleep(TASK)
    before = starts(log)
    victim = before[-1][1]
    killed = time.time()
    os.kill(victim, signal.SIGKILL)
    client.gather(futures)
    after = [start for start in starts(log) if start[0] > killed]
    lost = {task for when, process, task in before if process == victim and killed - when < TASK} - done
    elsewhere = [min((when for when, _, again in after if again == task), default=killed) - killed for task in lost]
    return max(elsewhere, default=0.0), sum(task in done for _, _, task in after)


def with_a_replica(client: Client, kill: bool, log: Path) -> float:
    """Return how long a task of a second takes on two machines, of which one dies half-way."""
    begun = time.time()
    with dask.annotate(mesh={"replicas": 2}):
        future = client.submit(work, str(log), -1, 1.0, pure=False)
    wait_for(lambda: log.exists() and len(starts(log)) >= 2, "the task and its replica to start")
    if kill:
        time.sleep(0.5)
        os.kill(starts(log)[0][1], signal.SIGKILL)
    future.result()
    return time.time() - begun


def run(quick: bool) -> list[Result]:
    """Measure."""
    rounds, tasks = (1, 24) if quick else (5, 120)
    elsewhere: dict[bool, list[float]] = {False: [], True: []}
    again: dict[bool, list[float]] = {False: [], True: []}
    later: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        for number in range(rounds):
            for mesh in (False, True):
                with cluster(mesh) as client:
                    seconds, repeated = one_death(client, tasks, Path(folder, f"{number}-{mesh}"))
                elsewhere[mesh].append(seconds)
                again[mesh].append(repeated)
            with cluster(True) as client:
                with_a_replica(client, False, Path(folder, f"first-{number}"))
                calm, struck = (
                    with_a_replica(client, kill, Path(folder, f"replica-{number}-{kill}")) for kill in (False, True)
                )
            later.append(struck - calm)
    stock, ours = median(elsewhere[False]), median(elsewhere[True])
    return [
        Result(
            name="from a worker's death until its tasks run elsewhere",
            figure=ours,
            unit="s",
            spread=spread_of(elsewhere[True]),
            # Both wait for a free thread; what differs by less than a tenth of a task is that.
            goal=round(stock + TASK / 10, 3),
            direction=Direction.AT_MOST,
            compared_with=f"stock Dask, same run: {stock:.3f} s",
        ),
        Result(
            name="finished tasks that run again",
            figure=max(again[True]),
            unit="",
            spread=spread_of(again[True]),
            goal=0,
            direction=Direction.AT_MOST,
            compared_with=f"stock Dask, same run: {median(again[False]):g} of {tasks // 2}",
        ),
        Result(
            name="time lost with replicas=2",
            figure=median(later),
            unit="s",
            spread=spread_of(later),
            goal=0.1,
            direction=Direction.AT_MOST,
            compared_with="the same task without a death",
        ),
    ]
