"""Cost of process snapshots, and recovery from a snapshot compared with `mesh.resume` and a restart.

On two hosts, a 435 MB task that modifies part of its memory is snapshotted every few seconds. Then a node is
disconnected while it runs a task, and the other node recovers that task.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, cast

import dask
from distributed import Client

import computemesh as mesh
from benchmarks._lan import Cluster, MeshCluster, append_log, create_log, read_log, start_cluster
from benchmarks.result import Direction, Result, median, min_max
from computemesh.scheduler_plugin.migration.snapshots import MIN_INTERVAL, compute_interval
from computemesh.testing import wait_for
from computemesh.testing.migration_service import private_migration_service

NODES = ("one", "two")
MB = 1 << 20
MEMORY_MB, QUICK_MEMORY_MB = 350, 20
"""The size of the task's data. Python and NumPy add about 85 MB."""
RECOVERY_INTERVAL, QUICK_RECOVERY_INTERVAL = "8 s", "2 s"
COST_INTERVAL, QUICK_COST_INTERVAL = 16, 4
"""Seconds between snapshots while their cost is measured."""
WINDOW_BEFORE, WINDOW_AFTER = 3 / 16, 5 / 16
"""Fractions of the interval, before and after the pause, during which a snapshot can slow the task.

The other half of the interval gives the task's baseline speed.
"""
SNAPSHOTS, QUICK_SNAPSHOTS = 6, 2
"""All snapshots but the first are incremental."""
MIN_LOGGED_PAUSE = 0.03
"""In seconds."""
FAILURE_TIME, QUICK_FAILURE_TIME = 12.0, 3.0
"""Seconds that a task runs before its node fails."""
ROUNDS = 2
MAX_STEPS = 1_000_000
SNAPSHOT, CHECKPOINT, RESTART = "snapshot", "checkpoint", "restart"
"""Recovery modes: from a process snapshot, from a `mesh.resume` checkpoint, or from the beginning."""


class LargeMemoryCluster(MeshCluster):
    """Nodes with enough memory for large tasks, and simulated power failures."""

    memory = "4GB"

    def power_off(self, name: str, silently: bool) -> None:
        """Kill a node. If `silently` is true, disconnect it first so that peers see no connection reset."""
        if silently:
            self.hosts[name].unplug()
        self.kill(name)

    def restart(self, name: str) -> None:
        self.hosts[name].plug_in()
        self.join(name)


# Snapshot cost


def write_memory(log: str, stop_file: str, megabytes: int) -> bool:
    """Modify 2 % of an array until `stop_file` exists, and return whether the array is intact.

    Logs every pause, and the progress every 0.1 s.
    """
    import numpy as np

    def initial_data() -> Any:
        return np.random.default_rng(1).integers(1 << 60, size=megabytes * MB // 8)

    numbers, steps = initial_data(), 0
    dirty_size = len(numbers) // 50
    last = last_logged = time.time()
    while not Path(stop_file).exists():
        numbers[:dirty_size] += 1
        steps += 1
        now = time.time()
        if now - last > MIN_LOGGED_PAUSE:
            append_log(log, "pause", now - last)
        if now - last_logged > 0.1:
            last_logged = now
            append_log(log, "progress", steps)
        last = now
    numbers[:dirty_size] -= steps
    return bool((numbers == initial_data()).all())


def get_snapshots(key: str, dask_scheduler: Any = None) -> dict[str, tuple[int, float]]:
    """Return the incremental size in bytes and the cost of each fully replicated snapshot, newest first."""
    history = dask_scheduler.plugins["computemesh"].lifecycle.migration.snapshots.by_key.get(key)
    saved = history.snapshots if history is not None else ()
    return {snapshot.name: (snapshot.size, snapshot.cost) for snapshot in saved if len(snapshot.holders) == len(NODES)}


def estimate_work_lost(pause_times: list[float], progress: list[tuple[float, int]], period: float) -> list[float]:
    """Return the seconds of work lost per snapshot, including the slowdown before and after its pause.

    `progress` holds ``(time, steps)`` samples.
    """
    import numpy as np

    windows = [(pause - WINDOW_BEFORE * period, pause + WINDOW_AFTER * period) for pause in pause_times]
    edges = np.array([progress[0][0], *(edge for window in windows for edge in window), progress[-1][0]])
    steps = np.diff(np.interp(edges, [timestamp for timestamp, _ in progress], [step for _, step in progress]))
    seconds = np.diff(edges)
    baseline_rate = (steps[:-1:2] + steps[2::2]) / (seconds[:-1:2] + seconds[2::2])
    return [float(loss) for loss in seconds[1::2] - steps[1::2] / baseline_rate]


def measure_snapshots(
    cluster: Cluster, client: Client, quick: bool
) -> tuple[list[float], list[float], list[float], list[float]]:
    """Return four lists with one value per snapshot.

    They hold the pause (s), the incremental size (MB), the work lost (s) and the shortest automatic interval (s).
    """
    log, stop_file, count = (
        create_log(cluster.shared, "cost"),
        cluster.shared / "cost.stop",
        QUICK_SNAPSHOTS if quick else SNAPSHOTS,
    )
    period = QUICK_COST_INTERVAL if quick else COST_INTERVAL
    with dask.annotate(mesh={"checkpoint": f"{period} s"}):
        task = client.submit(
            write_memory, str(log), str(stop_file), QUICK_MEMORY_MB if quick else MEMORY_MB, pure=False
        )
    snapshots: dict[str, tuple[int, float]] = {}
    while len(snapshots) < count:
        snapshots |= client.run_on_scheduler(get_snapshots, task.key)
        time.sleep(0.1)
    time.sleep(period / 2)
    end_time = time.time()
    stop_file.touch()
    if not task.result(timeout=60):
        raise SystemExit("The task returned a wrong result after being snapshotted.")
    records = [(float(timestamp), kind, float(value)) for timestamp, _, kind, value in read_log(log)]
    pauses = sorted(
        (value, timestamp) for timestamp, kind, value in records if kind == "pause" and timestamp < end_time
    )[-count:]
    progress = [
        (timestamp, int(value)) for timestamp, kind, value in records if kind == "progress" and timestamp < end_time
    ]
    lost = estimate_work_lost(sorted(timestamp for _, timestamp in pauses), progress, period)
    sizes = [size / MB for size, _ in snapshots.values()]
    return (
        [value for value, _ in pauses],
        sizes,
        lost,
        [compute_interval(0.0, cost, 0.0) for _, cost in snapshots.values()],
    )


# Recovery


def count_steps(log: str, stop_file: str, resumable: bool) -> None:
    """Log a step every 10 ms until `stop_file` exists."""

    def run_step(number: int) -> bool:
        time.sleep(0.01)
        append_log(log, number)
        return not Path(stop_file).exists()

    if resumable:
        for number in mesh.resume(range(MAX_STEPS)):
            if not run_step(number):
                return
    else:
        for number in range(MAX_STEPS):
            if not run_step(number):
                return


def get_task_node(key: str, dask_scheduler: Any = None) -> str:
    return str(dask_scheduler.tasks[key].processing_on.name)


def measure_recovery(
    cluster: LargeMemoryCluster, client: Client, mode: str, number: int, quick: bool
) -> tuple[float, float]:
    """Power off a task's node. Return the work lost and the recovery delay in seconds."""
    log, stop_file = create_log(cluster.shared, f"loss-{number}"), cluster.shared / f"loss-{number}.stop"
    checkpoint = {SNAPSHOT: QUICK_RECOVERY_INTERVAL if quick else RECOVERY_INTERVAL, CHECKPOINT: True, RESTART: False}[
        mode
    ]
    with dask.annotate(mesh={"checkpoint": checkpoint, "executor": "process", "speculation": False}):
        task = client.submit(count_steps, str(log), str(stop_file), mode == CHECKPOINT, pure=False)
    wait_for(lambda: read_log(log))
    time.sleep(QUICK_FAILURE_TIME if quick else FAILURE_TIME)
    if mode == SNAPSHOT:
        wait_for(lambda: client.run_on_scheduler(get_snapshots, task.key))
    node = client.run_on_scheduler(get_task_node, task.key)
    cluster.power_off(node, silently=not quick)
    failure_time = time.time()
    before = {int(item): float(timestamp) for timestamp, _, item in read_log(log)}
    timestamp, item = wait_for(
        lambda: [(float(timestamp), int(item)) for timestamp, _, item in read_log(log)[len(before) :]], timeout=120
    )[0]
    stop_file.touch()
    client.gather(task)
    if not quick:
        cluster.restart(node)
    return failure_time - before.get(item, failure_time), timestamp - failure_time


def count_migration_targets(dask_scheduler: Any = None) -> int:
    nodes = dask_scheduler.plugins["computemesh"].registry.nodes.values()
    return sum(node.accepts_migrations for node in nodes if node.worker)


def run(quick: bool) -> list[Result]:
    modes = (SNAPSHOT,) if quick else (SNAPSHOT, CHECKPOINT, RESTART) * ROUNDS

    def measure(cluster: LargeMemoryCluster, client: Client) -> tuple[Any, dict[str, list[tuple[float, float]]]]:
        wait_for(lambda: client.run_on_scheduler(count_migration_targets) == len(NODES))
        cost, losses = measure_snapshots(cluster, client, quick), dict[str, list[tuple[float, float]]]()
        for number, mode in enumerate(modes):
            wait_for(lambda: client.run_on_scheduler(count_migration_targets) == len(NODES))
            losses.setdefault(mode, []).append(measure_recovery(cluster, client, mode, number, quick))
        return cost, losses

    with private_migration_service(), start_cluster(LargeMemoryCluster, NODES, threads=1) as cluster:
        mesh_cluster = cast(LargeMemoryCluster, cluster)
        (pauses, sizes, lost, periods), losses = cluster.with_client(lambda client: measure(mesh_cluster, client))
    size, recovery_interval = f"{sizes[0]:.0f} MB", QUICK_RECOVERY_INTERVAL if quick else RECOVERY_INTERVAL
    overheads = [100 * loss / seconds for loss, seconds in zip(lost, periods, strict=True)]
    baselines: dict[str, object] = {
        {CHECKPOINT: "with mesh.resume", RESTART: "with a restart"}[mode]: ", ".join(
            f"{work:.1f} s lost, {delay:.1f} s" for work, delay in samples
        )
        for mode, samples in losses.items()
        if mode != SNAPSHOT
    }
    work_lost, delays = zip(*losses[SNAPSHOT], strict=True)
    return [
        Result(f"snapshot pause, {size} task", median(pauses), "s", min_max(pauses), 0.3,
               Direction.AT_MOST, "the same task between snapshots"),
        Result("incremental snapshot size, 2 % of memory modified", median(sizes[1:]), "MB", min_max(sizes[1:]),
               round(0.1 * sizes[0], 1), Direction.AT_MOST, f"the first one: {size}"),
        Result("snapshot overhead at the shortest automatic interval", median(overheads), "%",
               min_max(overheads), 2.0, Direction.AT_MOST, "the same task between snapshots",
               {"seconds per snapshot": round(median(lost), 2), "interval": f"{median(periods):.0f} s",
                f"% at a requested interval of {MIN_INTERVAL:.0f} s": round(100 * median(lost) / MIN_INTERVAL, 1)}),
        Result("work lost to a node failure", median(work_lost), "s", min_max(work_lost),
               float(recovery_interval.split()[0]) + 2, Direction.AT_MOST,
               f"a snapshot every {recovery_interval}", baselines),
        Result("time from node failure to snapshot restore", median(delays), "s", min_max(delays),
               15.0, Direction.AT_MOST, "the failure detection timeout of 10 s, which is included"),
    ]  # fmt: skip
