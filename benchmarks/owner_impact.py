"""What an owner feels of a machine whose every core is busy for the mesh, by each means this machine has against it.

A real driver and a real agent, its worker in its sandbox, a busy capsule for each core. The owner's own work is done
in pairs, alternating: beside the busy node, and with all of it frozen as when its owner is back. Four kinds: computing
on every core, answering at once after a sleep (99th percentile), copying memory, and writing to the disk. An owner who
touches the keyboard now and then has a core left free; the same without that is told beside it.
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
from typing import Any

from benchmarks._desktop import below, desktop_node, press_a_key, screen
from benchmarks.result import Direction, Result, spread_of
from computemesh.node_agent.platforms.linux.cgroups import Wanted, make_group
from computemesh.node_agent.platforms.processes import freeze, thaw, tree_of
from computemesh.testing import wait_for

GOAL = 1.03
POLICY = 'idle-after = "0 s"\nowner-cpu-threshold = "100 %"\nreserved-disk = "0 B"\nreserved-memory = "0 B"\n'
Pair = tuple[list[float], list[float]]
"""What a work took beside the busy node, and without."""


@dataclass(frozen=True, slots=True)
class Means:
    """What keeps the mesh from the owner's way."""

    name: str
    group: bool = False
    core_free: bool = False
    priority: bool = True


KINDS = (
    Means("a control group and a core left free", group=True, core_free=True),
    Means("low priority and a core left free", core_free=True),
    Means("a control group alone", group=True),
    Means("nothing", priority=False),
)


def busy() -> None:
    """Compute for ever, in memory too.

    In memory that it keeps: whoever takes and gives back pages all the time makes the kernel work, which no priority of
    his bounds, and in a virtual machine its host too (measured here: a 99th percentile 1.3 to 1.6 times as long).
    """
    block, other = bytearray(8 << 20), bytes(8 << 20)
    while True:
        block[:] = other
        sum(range(100_000))


# ---------------------------------------------------------------- the owner's work; each returns the seconds it took

COMPUTING = "import sys\nfor _ in range(int(sys.argv[1])): sum(range(100_000))"
SLEEPING = """
import sys, time
answers = []
for _ in range(int(sys.argv[1])):
    due = time.perf_counter() + 0.002
    time.sleep(0.002)
    sum(range(20_000))
    answers.append(time.perf_counter() - due)
print(*answers)
"""
COPYING = """
import sys, numpy
one, other = numpy.ones(1 << 23), numpy.empty(1 << 23)
for _ in range(int(sys.argv[1])): numpy.copyto(other, one)
"""
WRITING = """
import os, sys
with open(sys.argv[2], "wb") as file:
    for _ in range(int(sys.argv[1])):
        file.write(os.urandom(1 << 20)); file.flush(); os.fsync(file.fileno())
os.unlink(sys.argv[2])
"""


def computing(size: float) -> list[float]:
    """Compute on every core."""
    return _seconds([[sys.executable, "-c", COMPUTING, str(int(250 * size))]] * (os.cpu_count() or 1))


def answering(size: float) -> list[float]:
    """Sleep and compute a little, again and again; how long each answer took."""
    ran = subprocess.run(
        [sys.executable, "-c", SLEEPING, str(int(700 * size))], capture_output=True, text=True, check=True
    )
    return [float(answer) for answer in ran.stdout.split()]


def copying(size: float) -> list[float]:
    """Copy memory larger than the caches."""
    return _seconds([[sys.executable, "-c", COPYING, str(int(40 * size))]])


def writing(size: float) -> list[float]:
    """Write to the disk and wait for it."""
    with tempfile.TemporaryDirectory(dir="/var/tmp" if os.path.isdir("/var/tmp") else None) as folder:  # noqa: PTH112
        return _seconds([[sys.executable, "-c", WRITING, str(int(40 * size)), str(Path(folder, "file"))]])


@dataclass(frozen=True, slots=True)
class Work:
    """One kind of work of the owner's."""

    do: Callable[[float], list[float]]
    part: float
    """The part of the measurements, of all pairs together, that the figure is not below."""
    turns: int = 1
    """Into how many pairs one is cut: the rarest moments are other machines' doing, and must fall on both sides."""


WORK = {
    "computing on every core": Work(computing, 0.5),
    "answering after a sleep, p99": Work(answering, 0.99, turns=10),
    "copying memory": Work(copying, 0.5),
    "writing to the disk": Work(writing, 0.5),
}


def _seconds(commands: list[list[str]]) -> list[float]:
    begun = time.perf_counter()
    for process in [subprocess.Popen(command) for command in commands]:
        if process.wait():
            raise RuntimeError("the owner's own work failed")
    return [time.perf_counter() - begun]


# ---------------------------------------------------------------- the mesh beside it


@contextlib.contextmanager
def busy_node(means: Means, display: str) -> Iterator[int]:
    """Give the process of an agent whose worker keeps every core busy, or all but the one left to its owner."""
    import dask

    import computemesh

    surroundings = {"DASK_COMPUTEMESH__AGENT__CGROUPS": str(means.group), "DISPLAY": display}
    with desktop_node(POLICY, **surroundings) as (home, agent):
        client = computemesh.connect(home=home).client
        cores = os.cpu_count() or 1
        idle = len(below(agent))
        with dask.annotate(mesh={"executor": "process"}):
            tasks = [client.submit(busy, pure=False) for _ in range(cores)]
        wait_for(lambda: len(below(agent)) >= idle + cores)
        if means.core_free:
            press_a_key(display)
            wait_for(lambda: all(len(os.sched_getaffinity(process)) < cores for process in below(agent)))
        if not means.priority:
            undo_priorities(agent)
        try:
            yield agent
        finally:
            for task in tasks:
                task.cancel()
            client.close()


def undo_priorities(agent: int) -> None:
    """Take back what the worker and its tasks did to step back themselves; needs root."""
    for process in list(tree_of(agent))[1:]:
        for thread in os.listdir(f"/proc/{process}/task"):  # noqa: PTH208
            os.sched_setscheduler(int(thread), os.SCHED_OTHER, os.sched_param(0))
            os.setpriority(os.PRIO_PROCESS, int(thread), 0)
        Path(f"/proc/{process}/autogroup").write_text("0", "ascii")


def pairs_beside(agent: int, pairs: int, size: float, between: Callable[[], None]) -> dict[str, list[Pair]]:
    """Return for each kind of work what it took beside the busy node and without, pair by pair.

    `between` is called before each pair.
    """
    found: dict[str, list[Pair]] = {name: [] for name in WORK}
    worker = below(agent)[0]
    for number in range(pairs):
        for name, work in WORK.items():
            for turn in range(number * work.turns, (number + 1) * work.turns):
                between()
                took = {}
                for beside in (turn % 2 == 0, turn % 2 == 1):
                    if not beside:
                        freeze([worker])
                    try:
                        took[beside] = work.do(size / work.turns)
                    finally:
                        thaw(worker)
                found[name].append((took[True], took[False]))
    return found


def slowdown(pairs: Sequence[Pair], part: float) -> float:
    """Return how much longer it took beside the busy node, by the quantile `part` of all pairs together."""
    beside, without = (sorted(chain.from_iterable(pair[side] for pair in pairs)) for side in (0, 1))
    return quantile(beside, part) / quantile(without, part)


def quantile(ordered: Sequence[float], part: float) -> float:
    """Return the quantile `part` of values in order, between two of them in proportion."""
    place = part * (len(ordered) - 1)
    low = int(place)
    return ordered[low] + (place - low) * (ordered[min(low + 1, len(ordered) - 1)] - ordered[low])


def interval_of(pairs: Sequence[Pair], part: float, random: Random) -> tuple[float, float]:
    """Return the 95 % interval of the slowdown, by drawing the pairs anew (Efron's percentile bootstrap)."""
    drawn = sorted(slowdown(random.choices(pairs, k=len(pairs)), part) for _ in range(400))
    return quantile(drawn, 0.025), quantile(drawn, 0.975)


def means_here() -> list[Means]:
    """Return what can be had on this machine, the best first."""
    group, _ = make_group(f"computemesh-benchmark-{os.getpid()}", Wanted(False, None, 1 << 30, 1000))
    if group is not None:
        group.remove()
    undoable = hasattr(os, "geteuid") and os.geteuid() == 0
    return [means for means in KINDS if (group is not None or not means.group) and (undoable or means.priority)]


def run(quick: bool) -> list[Result]:
    """Measure."""
    pairs, size = (1, 0.1) if quick else (20, 1.0)
    found: dict[str, dict[str, list[Pair]]] = {}
    kinds = means_here()
    with screen() as display:
        for means in kinds[:1] if quick else kinds:
            with busy_node(means, display) as agent:
                stays = partial(press_a_key, display) if means.core_free else lambda: None
                found[means.name] = pairs_beside(agent, pairs, size, stays)
    best = next(iter(found))
    return [_result(name, best, found, pairs) for name in WORK]


def _result(name: str, best: str, found: dict[str, dict[str, list[Pair]]], pairs: int) -> Result:
    part = WORK[name].part
    detail: dict[str, Any] = {"pairs": pairs * WORK[name].turns}
    for means, of in found.items():
        low, high = interval_of(of[name], part, Random(0))
        detail[f"with {means}"] = f"{slowdown(of[name], part):.3f} (95 % interval {low:.3f} to {high:.3f})"
    return Result(
        name=f"owner's slowdown, {name}",
        figure=slowdown(found[best][name], part),
        unit="",
        spread=spread_of([slowdown([pair], part) for pair in found[best][name]]),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"the same with all of the mesh frozen; kept back by {best}",
        detail=detail,
    )
