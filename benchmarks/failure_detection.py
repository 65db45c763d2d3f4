"""Recovery times when a node fails without closing its connections.

The laptop node runs two tasks and is then stopped, unplugged, or both (suspended). The speculative task starts on the
other node once the laptop is suspected. The exclusive task restarts once it is declared dead. The fault is then healed,
and the laptop must rejoin by itself.

After a short suspend, tasks continue. After a long one, the original attempt's result is used if it arrives first.
"""

from __future__ import annotations

import secrets
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

import dask
from distributed import Client, Future

from benchmarks._lan import Cluster, DaskCluster, MeshCluster, append_log, create_log, read_log, start_cluster
from benchmarks.result import Direction, Result, median, min_max
from computemesh.testing import wait_for

SPECULATIVE, EXCLUSIVE = "speculative", "exclusive"
LAPTOP, NODES = "laptop", ("laptop", "desk")
SHORT_SUSPEND = 7.0
"""In seconds. Too short for the node to be declared dead."""
HEARTBEAT_INTERVAL = 2.0
REATTACH_TIMEOUT = 20.0
"""Seconds to wait for the original attempt's result after the node resumes."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A failure mode of the laptop."""

    name: str
    stopped: bool = False
    unplugged: bool = False


STOPPED, UNPLUGGED = Fault("stopped", stopped=True), Fault("unplugged", unplugged=True)
SUSPENDED = Fault("suspended", stopped=True, unplugged=True)


@dataclass(frozen=True, slots=True)
class RecoveryTimes:
    """Seconds from the fault until each task starts elsewhere, and from healing until the laptop runs a task."""

    speculation: float
    reschedule: float
    rejoin: float


def block(log: str, name: str, stop_file: str) -> str:
    """Log the start, then wait until `stop_file` exists."""
    append_log(log, name)
    deadline = time.monotonic() + 600
    while not Path(stop_file).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return name


def block_attempt(log: str, stop_file: str) -> str:
    """Log a random attempt ID, then wait until `stop_file` exists, with or without that ID as its suffix."""
    attempt = secrets.token_hex(4)
    append_log(log, attempt)
    deadline = time.monotonic() + 600
    while not (Path(f"{stop_file}.{attempt}").exists() or Path(stop_file).exists()) and time.monotonic() < deadline:
        time.sleep(0.02)
    return attempt


def inject(cluster: Cluster, fault: Fault) -> None:
    if fault.unplugged:
        cluster.hosts[LAPTOP].unplug()
    if fault.stopped:
        cluster.signal_tree(LAPTOP, signal.SIGSTOP)


def heal(cluster: Cluster, fault: Fault) -> None:
    if fault.stopped:
        cluster.signal_tree(LAPTOP, signal.SIGCONT)
    if fault.unplugged:
        cluster.hosts[LAPTOP].plug_in()


class Trial:
    """Blocking tasks on the laptop, with a log of their attempts."""

    def __init__(
        self, cluster: Cluster, client: Client, name: str, tasks: tuple[str, ...] = (SPECULATIVE, EXCLUSIVE)
    ) -> None:
        self._cluster, self._client = cluster, client
        self._log, self._stop_file = create_log(cluster.shared, f"{name}.log"), cluster.shared / f"{name}.stop"
        # Warm up the process executor, so that its startup does not affect the measurement.
        with dask.annotate(mesh={"pool": LAPTOP, "executor": "process"}):
            client.submit(abs, 1, pure=False).result(timeout=60)
        self._tasks = [self._submit(task) for task in tasks]
        wait_for(lambda: all(self.start_times(task) for task in tasks))

    def _submit(self, task: str) -> Future[str]:
        with dask.annotate(**({"mesh": {"speculation": False}} if task == EXCLUSIVE else {})):
            return self._client.submit(
                block,
                str(self._log),
                task,
                str(self._stop_file),
                pure=False,
                workers=[LAPTOP],
                allow_other_workers=True,
            )

    def start_times(self, name: str) -> list[float]:
        return [float(timestamp) for timestamp, _, task in read_log(self._log) if task == name]

    def measure_retry(self, name: str, since: float, timeout: float) -> float:
        """Return the seconds from `since` until a task's second attempt, at most `timeout`."""
        while len(self.start_times(name)) < 2:
            if time.time() - since > timeout:
                return timeout
            time.sleep(0.01)
        return self.start_times(name)[1] - since

    def measure_rejoin(self) -> float:
        """Return the seconds until the laptop starts a new task."""
        since = time.time()
        with dask.annotate(mesh={"pool": LAPTOP}):
            self._client.submit(append_log, str(self._log), "rejoined", pure=False).result(timeout=120)
        return self.start_times("rejoined")[0] - since

    def finish(self) -> None:
        self._stop_file.touch()
        self._client.gather(self._tasks)


def measure_failure(cluster: Cluster, client: Client, fault: Fault, name: str) -> RecoveryTimes:
    """Inject a fault until both tasks run elsewhere, then heal it."""
    trial = Trial(cluster, client, name)
    since = time.time()
    inject(cluster, fault)
    speculation = trial.measure_retry(SPECULATIVE, since, 60)
    reschedule = trial.measure_retry(EXCLUSIVE, since, 60)
    heal(cluster, fault)
    rejoin = trial.measure_rejoin()
    trial.finish()
    return RecoveryTimes(speculation, reschedule, rejoin)


def measure_short_suspend(cluster: Cluster, client: Client, name: str) -> tuple[float, int]:
    """Return the rejoin time in seconds and the number of retries of the interrupted task."""
    # Leave one thread free for the task that measures the rejoin time.
    trial = Trial(cluster, client, name, (EXCLUSIVE,))
    inject(cluster, SUSPENDED)
    time.sleep(SHORT_SUSPEND)
    heal(cluster, SUSPENDED)
    rejoin = trial.measure_rejoin()
    trial.finish()
    return rejoin, len(trial.start_times(EXCLUSIVE)) - 1


def measure_reattachment(cluster: Cluster, client: Client, name: str) -> float:
    """Suspend the laptop until it is declared dead. Return the seconds from resuming until its result arrives."""
    log, stop_file = create_log(cluster.shared, f"{name}.log"), cluster.shared / f"{name}.stop"
    placement = {"workers": [LAPTOP], "allow_other_workers": True}
    task = client.submit(block_attempt, str(log), str(stop_file), pure=False, **placement)
    wait_for(lambda: read_log(log))
    first = read_log(log)[0][2]
    inject(cluster, SUSPENDED)
    wait_for(lambda: len(read_log(log)) > 1 and len(client.scheduler_info(-1)["workers"]) == 1)
    heal(cluster, SUSPENDED)
    since = time.time()
    Path(f"{stop_file}.{first}").touch()
    try:
        accepted = task.result(timeout=REATTACH_TIMEOUT) == first
    except TimeoutError:
        accepted = False
    delay = time.time() - since if accepted else REATTACH_TIMEOUT
    stop_file.touch()
    client.gather(task)
    client.wait_for_workers(len(NODES), timeout=60)
    return delay


def measure_stock_dask(faults: tuple[Fault, ...], timeout: float) -> dict[str, float]:
    """Return the seconds until stock Dask reschedules a task, at most `timeout`, for each fault."""

    def measure(cluster: Cluster, client: Client) -> dict[str, float]:
        delays = {}
        for fault in faults:
            trial = Trial(cluster, client, fault.name)
            since = time.time()
            inject(cluster, fault)
            delays[fault.name] = trial.measure_retry(EXCLUSIVE, since, timeout)
            heal(cluster, fault)
            trial.finish()
        return delays

    with start_cluster(DaskCluster, NODES, threads=2) as cluster:
        return cluster.with_client(lambda client: measure(cluster, client))


def run(quick: bool) -> list[Result]:
    faults = (SUSPENDED,) if quick else (STOPPED, UNPLUGGED, SUSPENDED) * 4
    timeout = 2.0 if quick else 60.0
    random = Random(0)

    def measure(cluster: Cluster, client: Client) -> tuple[list[RecoveryTimes], list[tuple[float, int]], list[float]]:
        failures, suspends, reattachments = [], [], []
        for number, fault in enumerate(faults):
            # Inject the fault at a random point between heartbeats.
            time.sleep(random.uniform(0, HEARTBEAT_INTERVAL))
            failures.append(measure_failure(cluster, client, fault, f"{fault.name}-{number}"))
        for number in range(0 if quick else 4):
            time.sleep(random.uniform(0, HEARTBEAT_INTERVAL))
            suspends.append(measure_short_suspend(cluster, client, f"suspend-{number}"))
        for number in range(1 if quick else 4):
            time.sleep(random.uniform(0, HEARTBEAT_INTERVAL))
            reattachments.append(measure_reattachment(cluster, client, f"reattach-{number}"))
        return failures, suspends, reattachments

    with start_cluster(MeshCluster, NODES, threads=2) as cluster:
        failures, suspends, reattachments = cluster.with_client(lambda client: measure(cluster, client))
    stock = measure_stock_dask((STOPPED,) if quick else (STOPPED, UNPLUGGED), timeout)
    summary = ", ".join(f"{fault} {'> ' if delay >= timeout else ''}{delay:.1f} s" for fault, delay in stock.items())
    baseline = f"stock Dask, same tasks and machines in the same run: {summary}"

    def make_result(name: str, delays: list[float], goal: float, compared_with: str) -> Result:
        by_fault: dict[str, object] = {
            f"{fault.name}": ", ".join(
                f"{delay:.1f}" for failure, delay in zip(faults, delays, strict=False) if failure is fault
            )
            for fault in dict.fromkeys(faults)
        }
        return Result(name, median(delays), "s", min_max(delays), goal, Direction.AT_MOST, compared_with, by_fault)

    results = [
        make_result(
            "time from node failure to speculative attempt",
            [failure.speculation for failure in failures],
            6.5,
            baseline,
        ),
        make_result(
            "time from node failure to rescheduling",
            [failure.reschedule for failure in failures],
            10.5,
            baseline,
        ),
        make_result("rejoin time of a dead node", [failure.rejoin for failure in failures], 5.0, "-"),
        Result(
            "time from resume to the result of a reattached task",
            median(reattachments),
            "s",
            min_max(reattachments),
            5.0,
            Direction.AT_MOST,
            "-",
        ),
    ]
    if suspends:
        retries = [float(count) for _, count in suspends]
        rejoin = [delay for delay, _ in suspends]
        results += [
            Result(
                "rejoin time after a short suspend",
                median(rejoin),
                "s",
                min_max(rejoin),
                5.0,
                Direction.AT_MOST,
                "-",
            ),
            Result(
                "retries after a short suspend",
                max(retries),
                "",
                min_max(retries),
                0,
                Direction.AT_MOST,
                "-",
            ),
        ]
    return results
