"""Cost of live migration by memory size and transfer mode, compared with restarting the task.

One of two hosts sends tasks with post-copy and the other with stop-and-copy, so a round trip measures both modes.
The task writes to a tenth of its memory and polls the clock to detect its own pauses.
"""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import dask
import numpy as np
import psutil
from distributed import Client

from benchmarks._lan import Cluster, MeshCluster, append_log, create_log, read_log, start_cluster
from benchmarks.churn import STEP_DURATION, TASK_DURATION, run_resumable_steps, run_steps
from benchmarks.result import Direction, Result, median, min_max
from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.node_agent.migration.postcopy import session
from computemesh.testing import wait_for
from computemesh.testing.migration_service import private_migration_service

POST_COPY, STOP_AND_COPY, PAGE_STALL = "post-copy", "stop-and-copy", "page stall"
NODES = ("post-copy", "full-copy")
"""Each node is named after the mode of its outgoing migrations."""
MB = 1 << 20
ROUNDS = {10: 5, 100: 4, 1000: 3, 4000: 3}
"""The number of round trips for each data size in MB."""
RUNTIME_MB = 50
"""The memory that Python and its libraries add to the data."""
WRITES_PER_STEP = 5000
"""Array elements written every 2 ms, which is 20 MB/s."""
MIN_DOWNTIME = 0.1
"""In seconds. Shorter pauses are caused by CPU contention."""
IDLE_WINDOW = 0.3
"""Seconds without activity after which a migration counts as finished."""
READER_MB, READS_PER_STEP = 1000, 2_000_000
"""The data size of the random-access task, and its reads per log record."""
MIN_LOGGED_PAUSE = 0.03
"""In seconds."""
DOWNTIME_GOAL, GROWTH_GOAL = 0.5, 3.0
"""Post-copy goals: the downtime in seconds, and its ratio between the largest and the smallest task."""
COPY_GOAL_BASE, COPY_GOAL_FACTOR = 0.3, 1.5
"""The stop-and-copy goal: a base in seconds, plus a multiple of the raw copy time."""
CONSECUTIVE_MIGRATIONS, LONG_DURATION, LONG_MIGRATIONS, LONG_ROUNDS = 100, 60.0, 5, 4
PHASES = LONG_MIGRATIONS + 2
"""The long task can migrate after each phase except the last two."""
EVICTED_MB = 1000
"""The data size of the task that is evicted when the owner returns."""


class LargeMemoryCluster(MeshCluster):
    """Nodes with enough memory for large tasks."""

    memory = "7GB"

    def start_node(self, name: str, /, *options: str, **environment: str) -> subprocess.Popen[bytes]:
        """Enable post-copy on the first node only."""
        settings = {"DASK_COMPUTEMESH__AGENT__POST_COPY": str(name == NODES[0])}
        return super().start_node(name, *options, **settings, **environment)


# Tasks


def write_memory(log: str, stop_file: str, megabytes: int) -> bool:
    """Write to memory and log pauses until `stop_file` exists. Return whether the memory is intact."""
    size = megabytes * MB // 8
    constant, written = np.random.default_rng(1).random(size - size // 10), np.zeros(size // 10, np.int64)
    total, step, last = float(constant.sum()), 0, time.time()
    append_log(log, "start", 0)
    while not Path(stop_file).exists():
        start = step * WRITES_PER_STEP % (len(written) - WRITES_PER_STEP)
        written[start : start + WRITES_PER_STEP] += 1
        step += 1
        time.sleep(0.002)
        now = time.time()
        if now - last > MIN_LOGGED_PAUSE:
            append_log(log, "pause", now - last)
        last = now
    return float(constant.sum()) == total and int(written.sum()) == step * WRITES_PER_STEP


def read_memory(log: str, stop_file: str, megabytes: int) -> bool:
    """Log the durations of random reads until `stop_file` exists. Return whether all reads were correct."""
    numbers = np.ones(megabytes * MB // 8)
    indices, correct = np.random.default_rng(1).integers(len(numbers), size=READS_PER_STEP), True
    append_log(log, "start", 0)
    while not Path(stop_file).exists():
        start_time = time.time()
        correct &= float(numbers[indices].sum()) == READS_PER_STEP
        append_log(log, "read", time.time() - start_time)
    return correct


def compute(log: str, steps: int) -> float:
    """Run CPU-bound steps, log each phase, and return the elapsed seconds."""
    start_time = time.time()
    for phase in range(PHASES):
        append_log(log, "start", phase)
        for _ in range(steps // PHASES):
            sum(range(100_000))
    return time.time() - start_time


# Cluster helpers


def migrate(driver: DriverClient, key: str) -> tuple[float, str]:
    """Migrate a task to the other node and wait. Return the request time and the transfer mode."""

    def try_migrate() -> float:
        request_time = time.time()
        try:
            return (
                request_time if driver.post("/v1/migrate", {"key": key, "node": ""}, timeout=600)["migrated"] else 0.0
            )
        except RequestRejectedError as error:
            if "No other node" not in str(error):
                raise
            return 0.0  # The target's slot is reported as free up to a second after the previous migration.

    request_time = float(wait_for(try_migrate))
    last = [event for event in driver.get("/v1/events?count=100") if event["kind"] == "migration-completed"][-1]
    return request_time, POST_COPY if last["data"]["post_copy"] else STOP_AND_COPY


def start_task(client: Client, log: Path, function: Callable[..., Any], *arguments: Any) -> Any:
    """Submit a migratable task and return its future once it runs."""
    with dask.annotate(executor="process", mesh={"migrate": True, "speculation": False}):
        task = client.submit(function, str(log), *arguments, pure=False)
    wait_for(lambda: read_log(log))
    return task


def get_task_node(driver: DriverClient, key: str) -> str:
    return str(driver.post("/v1/task", {"key": key})["attempts"][-1]["node"])


def resume_and_wait(cluster: Cluster, name: str) -> None:
    """Resume a node and wait until it accepts migrations."""
    cluster.resume_node(name)
    wait_for(
        lambda: all(
            node["accepts_migrations"] and not node["unschedulable_reasons"] for node in cluster.api.get("/v1/nodes")
        )
    )
    cluster.wait_for_workers(*cluster.nodes)


def is_migration_idle(cluster: Cluster) -> bool:
    """Return whether all page transfers and huge page restoration have finished."""

    def sample() -> tuple[bool, float]:
        processes = [process for name in NODES for process in cluster.tree(name)]
        programs = [(process, process.name(), " ".join(process.cmdline())) for process in processes]
        paging = any(
            name.startswith(("criu", "ld-linux")) or "fault_handler" in command for _, name, command in programs
        )
        return paging, sum(sum(process.cpu_times()) for process, _, command in programs if "helper.daemon" in command)

    try:
        paging, before = sample()
        time.sleep(IDLE_WINDOW)
        still_paging, after = sample()
    except psutil.Error:
        return False
    return not paging and not still_paging and after - before < IDLE_WINDOW / 5


def has_logged_since(log: Path, since: float) -> bool:
    return float(read_log(log)[-1][0]) > since


def get_pauses(log: Path, since: float, min_duration: float) -> list[tuple[float, float]]:
    """Return the start time and duration of each pause logged after `since`."""
    records = [
        (float(timestamp) - float(duration), float(duration))
        for timestamp, _, _, duration in read_log(log)
        if float(timestamp) > since
    ]
    return [(start_time, duration) for start_time, duration in records if duration >= min_duration]


# Measurements


def measure_copy_cost(cluster: Cluster) -> float:
    """Return the seconds per byte to send data between the hosts and write it to new pages."""
    size = 512 * MB

    def receive(server: socket.socket) -> None:
        connection, chunk = server.accept()[0], bytearray(MB)
        while connection.recv_into(chunk):
            pass

    source, target = (cluster.hosts[name] for name in NODES)
    server = target.call(lambda: socket.create_server((target.address, 0)))
    thread = threading.Thread(target=receive, args=(server,))
    thread.start()
    address = server.getsockname()
    start_time, chunk = time.monotonic(), bytes(MB)
    with source.call(lambda: socket.create_connection(address)) as sender:
        for _ in range(size // MB):
            sender.sendall(chunk)
    thread.join()
    server.close()
    np.ones(size, np.uint8)
    return (time.monotonic() - start_time) / size


def measure_downtime(cluster: Cluster, megabytes: int, count: int, client: Client) -> dict[str, list[float]]:
    """Migrate a task `count` times and return the downtimes in seconds by mode.

    The `PAGE_STALL` entry holds the longest stall after each post-copy restore.
    """
    log, stop_file = (
        create_log(cluster.shared, f"pause-{megabytes}-{count}"),
        cluster.shared / f"stop-{megabytes}-{count}",
    )
    driver, samples = cluster.api, defaultdict(list)
    task = start_task(client, log, write_memory, str(stop_file), megabytes)
    for _ in range(count):
        wait_for(partial(is_migration_idle, cluster))
        request_time, mode = migrate(driver, task.key)
        stopped, *others = wait_for(partial(get_pauses, log, request_time, MIN_DOWNTIME))
        samples[mode].append(stopped[1])
        if mode == POST_COPY:
            samples[PAGE_STALL].append(max((duration for _, duration in others), default=0.0))
    stop_file.touch()
    if not task.result(timeout=60):
        raise SystemExit(f"A {megabytes} MB task returned a wrong result after {count} migrations.")
    return samples


def measure_work_lost(cluster: Cluster, client: Client, megabytes: int, count: int) -> dict[str, list[float]]:
    """Migrate the random-access task `count` times. Return the seconds of work lost per migration, by mode."""
    log, stop_file, driver = create_log(cluster.shared, "reads"), cluster.shared / "stop-reads", cluster.api
    samples, task = defaultdict(list), start_task(client, log, read_memory, str(stop_file), megabytes)
    for _ in range(count):
        wait_for(partial(is_migration_idle, cluster))
        request_time, mode = migrate(driver, task.key)
        wait_for(partial(is_migration_idle, cluster), timeout=300)
        wait_for(partial(has_logged_since, log, time.time()))
        records = [
            (float(timestamp), float(seconds)) for timestamp, _, kind, seconds in read_log(log) if kind == "read"
        ]
        baseline = median([seconds for timestamp, seconds in records if timestamp < request_time])
        after = [timestamp for timestamp, _ in records if timestamp > request_time]
        samples[mode].append(after[-1] - request_time - len(after) * baseline)
    stop_file.touch()
    if not task.result(timeout=60):
        raise SystemExit("The random-access task returned a wrong result after migration.")
    return samples


def measure_restart(cluster: Cluster, function: Callable[[str, int], int], client: Client) -> float:
    """Evict a non-migratable task halfway. Return the seconds until it has caught up."""
    log, driver = create_log(cluster.shared, function.__name__), cluster.api
    with dask.annotate(executor="process", mesh={"checkpoint": function is run_resumable_steps}):
        task = client.submit(function, str(log), 0, pure=False)
    half = str(int(TASK_DURATION / STEP_DURATION) // 2)

    def halfway_times() -> list[float]:
        return [float(timestamp) for timestamp, _, _, step in read_log(log) if step == half]

    first = float(wait_for(halfway_times)[0])
    node = get_task_node(driver, str(task.key))
    cluster.reclaim_node(node)
    after = str(int(half) + 1)
    task.result(timeout=120)
    times = [float(timestamp) for timestamp, _, _, step in read_log(log) if step == after]
    resume_and_wait(cluster, node)
    return times[-1] - first - STEP_DURATION


def measure_eviction(cluster: Cluster, client: Client) -> tuple[float, float]:
    """Evict a large task. Return the seconds until the CPU is free, and until the memory is free."""
    log, stop_file, driver = create_log(cluster.shared, "owner"), cluster.shared / "stop-owner", cluster.api
    task = start_task(client, log, write_memory, str(stop_file), EVICTED_MB)
    node = get_task_node(driver, task.key)

    def total_rss() -> int:
        total = 0
        for process in cluster.tree(node):
            try:
                total += process.memory_info().rss
            except psutil.NoSuchProcess:
                continue
        return total

    before, request_time = total_rss(), time.time()
    cluster.reclaim_node(node)
    wait_for(lambda: before - total_rss() > 0.9 * EVICTED_MB * MB)
    freed = time.time() - request_time
    (stopped, _), *_ = wait_for(partial(get_pauses, log, request_time, MIN_DOWNTIME))
    stop_file.touch()
    if not task.result(timeout=60):
        raise SystemExit("The task returned a wrong result after eviction.")
    resume_and_wait(cluster, node)
    return max(0.0, stopped - request_time), freed


def has_reached(log: Path, phase: int) -> bool:
    return int(read_log(log)[-1][-1]) >= phase


def measure_runtime(cluster: Cluster, client: Client, steps: int, migrations: int, number: int) -> float:
    """Return the runtime in seconds of a task that migrates `migrations` times."""
    driver, log = cluster.api, create_log(cluster.shared, f"long-{number}")
    task = start_task(client, log, compute, steps)
    for phase in range(migrations):
        wait_for(partial(has_reached, log, phase + 1))
        migrate(driver, task.key)
    return float(task.result())


def measure_slowdown(cluster: Cluster, client: Client) -> list[float]:
    """Return the runtimes of migrated tasks relative to the median without migration."""
    start_time, steps_per_second = time.time(), 0
    while time.time() - start_time < 1:
        sum(range(100_000))
        steps_per_second += 1
    samples = defaultdict(list)
    # The ABBA order cancels drift in the machine's speed.
    for number, migrations in enumerate((0, LONG_MIGRATIONS, LONG_MIGRATIONS, 0) * (LONG_ROUNDS // 2)):
        samples[migrations].append(
            measure_runtime(cluster, client, int(steps_per_second * LONG_DURATION), migrations, number)
        )
    baseline = median(samples[0])
    return [seconds / baseline for seconds in samples[LONG_MIGRATIONS]]


# Results


def run(quick: bool) -> list[Result]:
    with session.large_pipes(), private_migration_service(), start_cluster(LargeMemoryCluster, NODES, 1) as cluster:
        cluster.with_client(lambda _client: None)
        wait_for(lambda: all(node["accepts_migrations"] for node in cluster.api.nodes()))
        cost = measure_copy_cost(cluster)
        return cluster.with_client(partial(measure_all, cluster, cost, quick))


def measure_all(cluster: Cluster, cost: float, quick: bool, client: Client) -> list[Result]:
    """Run all measurements. `cost` is the raw copy time in seconds per byte."""
    results, samples = [], {}
    for megabytes, rounds in ({100: 1} if quick else ROUNDS).items():
        samples[megabytes] = downtimes = measure_downtime(cluster, megabytes, 2 * rounds, client)
        name = f"downtime, {megabytes} MB task,"
        copy_time = cost * (megabytes + RUNTIME_MB) * MB
        results += [
            make_result(f"{name} {POST_COPY}", downtimes[POST_COPY], DOWNTIME_GOAL),
            make_result("longest page stall after a post-copy restore", downtimes[PAGE_STALL], DOWNTIME_GOAL),
            make_result(
                f"{name} {STOP_AND_COPY}",
                downtimes[STOP_AND_COPY],
                COPY_GOAL_BASE + COPY_GOAL_FACTOR * copy_time,
                f"raw copy time: {copy_time:.2f} s",
            ),
        ]
    if quick:
        return results
    smallest, largest = (median(samples[megabytes][POST_COPY]) for megabytes in (min(samples), max(samples)))
    results.append(
        make_result("post-copy downtime, largest ÷ smallest task", [largest / smallest], GROWTH_GOAL, unit="")
    )
    lost = measure_work_lost(cluster, client, READER_MB, 2 * ROUNDS[READER_MB])
    name = f"work lost, {READER_MB} MB random-access task, {POST_COPY}"
    results.append(
        make_result(
            name, lost[POST_COPY], median(lost[STOP_AND_COPY]), f"{STOP_AND_COPY}: {median(lost[STOP_AND_COPY]):.1f} s"
        )
    )
    stopped, freed = measure_eviction(cluster, client)
    name, goal = (
        f"eviction of a {EVICTED_MB} MB task",
        COPY_GOAL_BASE + COPY_GOAL_FACTOR * cost * (EVICTED_MB + RUNTIME_MB) * MB + 1,
    )
    results.append(make_result(f"{name}, until the CPU is free", [stopped], 0.25))
    results.append(make_result(f"{name}, until the memory is free", [freed], goal))
    migrations = measure_downtime(cluster, min(samples), CONSECUTIVE_MIGRATIONS, client)
    consecutive = migrations[POST_COPY] + migrations[STOP_AND_COPY]
    results.append(
        make_result(f"downtime over {CONSECUTIVE_MIGRATIONS} consecutive migrations", consecutive, DOWNTIME_GOAL)
    )
    name = f"slowdown of a {LONG_DURATION:g} s task with {LONG_MIGRATIONS} migrations"
    results.append(make_result(name, measure_slowdown(cluster, client), 1.08, unit=""))
    for recovery, function in (("a restart", run_steps), ("mesh.resume", run_resumable_steps)):
        name = f"time lost to an eviction after {TASK_DURATION / 2:g} s, with {recovery}"
        results.append(make_result(name, [measure_restart(cluster, function, client)], TASK_DURATION))
    return results


def make_result(name: str, samples: list[float], goal: float, baseline: str = "-", unit: str = "s") -> Result:
    return Result(
        name,
        median(samples),
        unit,
        min_max(samples),
        round(goal, 2),
        Direction.AT_MOST,
        baseline,
        {"samples": len(samples)},
    )
