"""Slowdown of the owner's work on a fully loaded node, for each supported isolation mode.

The node runs one busy task process per core. The owner's workloads (CPU, wake-up latency, memory and disk) run in
pairs: once under that load, and once with all tasks suspended. In some modes, simulated keyboard input makes the agent
reserve a core for the owner.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random

from benchmarks._desktop import descendant_pids, desktop_node, press_key, virtual_display
from benchmarks.result import Direction, Result, min_max
from computemesh.node_agent.platforms.linux.cgroups import CgroupLimits, create_cgroup
from computemesh.node_agent.platforms.processes import resume_tree, suspend_trees, walk_tree
from computemesh.testing import wait_for

GOAL = 1.03
POLICY = 'idle-after = "0 s"\nowner-cpu-threshold = "100 %"\nreserved-disk = "0 B"\nreserved-memory = "0 B"\n'
Pair = tuple[list[float], list[float]]
"""A workload's durations with and without load."""


@dataclass(frozen=True, slots=True)
class Isolation:
    """The mechanisms that protect the owner's processes from tasks."""

    name: str
    cgroup: bool = False
    reserve_core: bool = False
    low_priority: bool = True


ISOLATION_MODES = (
    Isolation("a cgroup and a reserved core", cgroup=True, reserve_core=True),
    Isolation("low priority and a reserved core", reserve_core=True),
    Isolation("a cgroup only", cgroup=True),
    Isolation("no isolation", low_priority=False),
)


def burn_cpu() -> None:
    """Load the CPU and the memory bus forever.

    The buffers are reused. Repeated allocation causes kernel and hypervisor work that priorities do not limit, and was
    measured to raise the p99 latency by a factor of 1.3 to 1.6.
    """
    block, source = bytearray(8 << 20), bytes(8 << 20)
    while True:
        block[:] = source
        sum(range(100_000))


# The owner's workloads. Each returns durations in seconds.

CPU_SCRIPT = "import sys\nfor _ in range(int(sys.argv[1])): sum(range(100_000))"
LATENCY_SCRIPT = """
import sys, time
latencies = []
for _ in range(int(sys.argv[1])):
    due = time.perf_counter() + 0.002
    time.sleep(0.002)
    sum(range(20_000))
    latencies.append(time.perf_counter() - due)
print(*latencies)
"""
MEMORY_SCRIPT = """
import sys, numpy
source, target = numpy.ones(1 << 23), numpy.empty(1 << 23)
for _ in range(int(sys.argv[1])): numpy.copyto(target, source)
"""
DISK_SCRIPT = """
import os, sys
with open(sys.argv[2], "wb") as file:
    for _ in range(int(sys.argv[1])):
        file.write(os.urandom(1 << 20)); file.flush(); os.fsync(file.fileno())
os.unlink(sys.argv[2])
"""


def measure_cpu(size: float) -> list[float]:
    """Compute on every core."""
    return _time_commands([[sys.executable, "-c", CPU_SCRIPT, str(int(250 * size))]] * (os.cpu_count() or 1))


def measure_latency(size: float) -> list[float]:
    """Return the latencies of short computations that each follow a sleep."""
    process = subprocess.run(
        [sys.executable, "-c", LATENCY_SCRIPT, str(int(700 * size))], capture_output=True, text=True, check=True
    )
    return [float(latency) for latency in process.stdout.split()]


def measure_memory(size: float) -> list[float]:
    """Copy memory larger than the caches."""
    return _time_commands([[sys.executable, "-c", MEMORY_SCRIPT, str(int(40 * size))]])


def measure_disk(size: float) -> list[float]:
    """Write a file with an fsync after each megabyte."""
    with tempfile.TemporaryDirectory(dir="/var/tmp" if os.path.isdir("/var/tmp") else None) as directory:  # noqa: PTH112
        return _time_commands([[sys.executable, "-c", DISK_SCRIPT, str(int(40 * size)), str(Path(directory, "file"))]])


@dataclass(frozen=True, slots=True)
class Workload:
    """One of the owner's workloads."""

    measure: Callable[[float], list[float]]
    level: float
    """The quantile to compare, between 0 and 1."""
    slices: int = 1
    """Splits each pair into shorter pairs, so that rare external noise affects both sides equally."""


WORKLOADS = {
    "CPU": Workload(measure_cpu, 0.5),
    "p99 wake-up latency": Workload(measure_latency, 0.99, slices=10),
    "memory copy": Workload(measure_memory, 0.5),
    "disk write": Workload(measure_disk, 0.5),
}


def _time_commands(commands: list[list[str]]) -> list[float]:
    start_time = time.perf_counter()
    for process in [subprocess.Popen(command) for command in commands]:
        if process.wait():
            raise RuntimeError("The owner's workload exited with an error.")
    return [time.perf_counter() - start_time]


# Measurements


@contextlib.contextmanager
def busy_node(isolation: Isolation, display: str) -> Iterator[int]:
    """Yield the PID of an agent whose tasks load every core that they may use."""
    import dask

    import computemesh

    environment = {"DASK_COMPUTEMESH__AGENT__CGROUPS": str(isolation.cgroup), "DISPLAY": display}
    with desktop_node(POLICY, **environment) as (home, agent):
        client = computemesh.connect(home=home).client
        cores = os.cpu_count() or 1
        idle = len(descendant_pids(agent))
        with dask.annotate(mesh={"executor": "process"}):
            tasks = [client.submit(burn_cpu, pure=False) for _ in range(cores)]
        wait_for(lambda: len(descendant_pids(agent)) >= idle + cores)
        if isolation.reserve_core:
            press_key(display)
            wait_for(lambda: all(len(os.sched_getaffinity(process)) < cores for process in descendant_pids(agent)))
        if not isolation.low_priority:
            reset_priorities(agent)
        try:
            yield agent
        finally:
            for task in tasks:
                task.cancel()
            client.close()


def reset_priorities(agent: int) -> None:
    """Restore the normal priority of the worker and its tasks. Requires root."""
    for process in list(walk_tree(agent))[1:]:
        for thread in os.listdir(f"/proc/{process}/task"):  # noqa: PTH208
            os.sched_setscheduler(int(thread), os.SCHED_OTHER, os.sched_param(0))
            os.setpriority(os.PRIO_PROCESS, int(thread), 0)
        Path(f"/proc/{process}/autogroup").write_text("0", "ascii")


def measure_pairs(agent: int, pairs: int, size: float, before_pair: Callable[[], None]) -> dict[str, list[Pair]]:
    """Return each workload's durations with and without load."""
    samples: dict[str, list[Pair]] = {name: [] for name in WORKLOADS}
    worker = descendant_pids(agent)[0]
    for number in range(pairs):
        for name, workload in WORKLOADS.items():
            for index in range(number * workload.slices, (number + 1) * workload.slices):
                before_pair()
                durations = {}
                for loaded in (index % 2 == 0, index % 2 == 1):
                    if not loaded:
                        suspend_trees([worker])
                    try:
                        durations[loaded] = workload.measure(size / workload.slices)
                    finally:
                        resume_tree(worker)
                samples[name].append((durations[True], durations[False]))
    return samples


def slowdown(pairs: Sequence[Pair], level: float) -> float:
    """Return the ratio of the loaded to the baseline quantile, over all pairs."""
    loaded, baseline = (sorted(chain.from_iterable(pair[side] for pair in pairs)) for side in (0, 1))
    return quantile(loaded, level) / quantile(baseline, level)


def quantile(ordered: Sequence[float], level: float) -> float:
    """Return a quantile of sorted values, with linear interpolation."""
    position = level * (len(ordered) - 1)
    low = int(position)
    return ordered[low] + (position - low) * (ordered[min(low + 1, len(ordered) - 1)] - ordered[low])


def confidence_interval(pairs: Sequence[Pair], level: float, random: Random) -> tuple[float, float]:
    """Return the 95 % confidence interval of the slowdown, using a percentile bootstrap."""
    resampled = sorted(slowdown(random.choices(pairs, k=len(pairs)), level) for _ in range(400))
    return quantile(resampled, 0.025), quantile(resampled, 0.975)


def supported_modes() -> list[Isolation]:
    """Return the isolation modes that this machine supports, strongest first."""
    cgroup, _ = create_cgroup(f"computemesh-benchmark-{os.getpid()}", CgroupLimits(False, None, 1 << 30, 1000))
    if cgroup is not None:
        cgroup.remove()
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    return [
        isolation
        for isolation in ISOLATION_MODES
        if (cgroup is not None or not isolation.cgroup) and (is_root or isolation.low_priority)
    ]


def run(quick: bool) -> list[Result]:
    pairs, size = (1, 0.1) if quick else (20, 1.0)
    samples: dict[str, dict[str, list[Pair]]] = {}
    modes = supported_modes()
    with virtual_display() as display:
        for isolation in modes[:1] if quick else modes:
            with busy_node(isolation, display) as agent:
                before_pair = partial(press_key, display) if isolation.reserve_core else lambda: None
                samples[isolation.name] = measure_pairs(agent, pairs, size, before_pair)
    best = next(iter(samples))
    return [_make_result(name, best, samples, pairs) for name in WORKLOADS]


def _make_result(name: str, best: str, samples: dict[str, dict[str, list[Pair]]], pairs: int) -> Result:
    level = WORKLOADS[name].level
    detail: dict[str, object] = {"pairs": pairs * WORKLOADS[name].slices}
    for isolation, by_workload in samples.items():
        low, high = confidence_interval(by_workload[name], level, Random(0))
        detail[f"with {isolation}"] = (
            f"{slowdown(by_workload[name], level):.3f} (95 % interval {low:.3f} to {high:.3f})"
        )
    return Result(
        name=f"owner's slowdown, {name}",
        value=slowdown(samples[best][name], level),
        unit="",
        spread=min_max([slowdown([pair], level) for pair in samples[best][name]]),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"the same workload with all tasks suspended (isolation: {best})",
        detail=detail,
    )
