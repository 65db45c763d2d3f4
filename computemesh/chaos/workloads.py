"""Work with known answers. Each answer names every task that counted, so that none counts twice or not at all.

The functions here run on the nodes, whose ComputeMesh is the same; each notes its start in a journal.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import reduce
from importlib.util import find_spec
from operator import add
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class WorkloadRound:
    """One round of a workload under way."""

    future: Any
    """A Dask future of the answer."""
    expected: Any
    tasks: int
    """How many of them note their start."""


@dataclass(frozen=True, slots=True)
class Workload:
    """One kind of work. `begin` starts a round; it is given a client, and a journal of the round's own."""

    name: str
    description: str
    submit: Callable[[Any, str], WorkloadRound]
    required_modules: tuple[str, ...] = ()
    """Modules."""

    @property
    def missing_modules(self) -> str:
        """What of it is not installed; empty when all is."""
        return " and ".join(name for name in self.required_modules if find_spec(name) is None)


def record_start(journal: str, task: int) -> None:
    """Write down that a task begins; several machines' users write there."""
    line = f"{task} {os.environ.get('COMPUTEMESH_NODE', '?')}\n"
    with open(journal, "ab", buffering=0) as file:  # noqa: PTH123 - quicker, and it counts here
        file.write(line.encode())


def count_starts(journal: Path) -> Counter[str]:
    """Return how often each task has begun."""
    return Counter(line.split()[0] for line in journal.read_text("ascii", errors="replace").splitlines() if line)


# ---------------------------------------------------------------- map and reduce

PARTS, PART_SECONDS = 24, 0.15


def count_part(journal: str, number: int) -> Counter[int]:
    """Say that this part was counted."""
    record_start(journal, number)
    time.sleep(PART_SECONDS)
    return Counter([number])


def merge_counts(parts: Iterable[Counter[int]]) -> Counter[int]:
    """Add up."""
    return reduce(add, parts, Counter())


def map_reduce(client: Any, journal: str) -> WorkloadRound:
    """Count parts on all nodes, add up by sixes, then all."""
    parts = client.map(count_part, [journal] * PARTS, range(PARTS), pure=False)
    groups = [client.submit(merge_counts, parts[first : first + 6], pure=False) for first in range(0, PARTS, 6)]
    return WorkloadRound(client.submit(merge_counts, groups, pure=False), Counter(range(PARTS)), PARTS)


# ---------------------------------------------------------------- a join of dataframes

ROWS, PARTITIONS = 4_000, 6


def make_partition(number: int, journal: str, first_task: int, factor: int) -> Any:
    """Return one piece of a table."""
    import pandas as pd

    record_start(journal, first_task + number)
    keys = range(number, ROWS, PARTITIONS)
    return pd.DataFrame({"key": list(keys), f"x{factor}": [factor * key for key in keys]})


def join(client: Any, journal: str) -> WorkloadRound:
    """Join two tables whose rows lie in other pieces, and add up."""
    import dask.dataframe as dd

    left = dd.from_map(make_partition, range(PARTITIONS), journal=journal, first_task=0, factor=2)
    right = dd.from_map(make_partition, range(PARTITIONS), journal=journal, first_task=PARTITIONS, factor=3)
    # An index that is cut otherwise, so that every row has to travel.
    joined = left.merge(right.assign(key=ROWS - 1 - right["key"]), on="key", broadcast=False)
    product = (joined["x2"] * joined["x3"]).sum()
    expected = sum(2 * key * 3 * (ROWS - 1 - key) for key in range(ROWS))
    return WorkloadRound(client.compute(product), expected, 2 * PARTITIONS)


# ---------------------------------------------------------------- a tree of delayed calls

LEAVES = 32


def leaf(journal: str, number: int) -> tuple[int, ...]:
    """Say that this leaf was there."""
    record_start(journal, number)
    time.sleep(0.05)
    return (number,)


def branch(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    """Join two branches."""
    time.sleep(0.02)
    return left + right


def tree(client: Any, journal: str) -> WorkloadRound:
    """Join leaves by twos up to the root."""
    import dask

    level = [dask.delayed(leaf, pure=False)(journal, number) for number in range(LEAVES)]
    while len(level) > 1:
        level = [dask.delayed(branch, pure=False)(*level[first : first + 2]) for first in range(0, len(level), 2)]
    return WorkloadRound(client.compute(level[0]), tuple(range(LEAVES)), LEAVES)


# ---------------------------------------------------------------- long loops with checkpoints

LOOPS, ITEMS, ITEM_SECONDS = 2, 150, 0.08


def checkpointed_loop(journal: str, number: int) -> list[int]:
    """Go over the items, wherever the run before this one has left off."""
    import computemesh as mesh

    record_start(journal, number)
    done: list[int] = []
    for item in mesh.resume(range(ITEMS), every="0.5 s"):
        time.sleep(ITEM_SECONDS)
        done.append(item)
    return done


def loops(client: Any, journal: str) -> WorkloadRound:
    """Run loops that take many times longer than the pause between two faults."""
    import dask

    with dask.annotate(mesh={"checkpoint": True}):
        futures = [client.submit(checkpointed_loop, journal, number, pure=False) for number in range(LOOPS)]
    return WorkloadRound(client.submit(list, futures, pure=False), [list(range(ITEMS))] * LOOPS, LOOPS)


# ---------------------------------------------------------------- long tasks that know nothing of all this

MIGRATING_TASKS, STEPS = 2, 120


def slow_sum(journal: str, number: int) -> tuple[int, int]:
    """Add up for a while, wherever this process is."""
    record_start(journal, number)
    total = 0
    for step in range(STEPS):
        time.sleep(ITEM_SECONDS)
        total += step
    return number, total


def migration(client: Any, journal: str) -> WorkloadRound:
    """Run tasks that move while they run, and go on from images of them when their machine is gone."""
    import dask

    with dask.annotate(executor="process", mesh={"migrate": True, "checkpoint": "4 s"}):
        futures = [client.submit(slow_sum, journal, number, pure=False) for number in range(MIGRATING_TASKS)]
    expected = [(number, sum(range(STEPS))) for number in range(MIGRATING_TASKS)]
    return WorkloadRound(client.submit(list, futures, pure=False), expected, MIGRATING_TASKS)


WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("map-reduce", "parts counted on all nodes, then added up", map_reduce),
        Workload("join", "two dask dataframes joined by a shuffle", join, ("dask.dataframe", "pandas", "pyarrow")),
        Workload("tree", "a tree of dask.delayed calls", tree),
        Workload("loops", "long loops over mesh.resume, with checkpoints", loops),
        Workload("journeys", "long tasks that move from node to node while they run", migration),
    )
}
