"""Workloads with known results. Every task contributes to the result, so a lost or duplicated task is detected.

Tasks also record each start in a shared file, `start_log`, from which the runner counts retries.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pandas as pd
    from distributed import Client, Future

# Size of one round of each workload
PARTS, PARTS_PER_GROUP, PART_SECONDS = 24, 6, 0.15  # map-reduce
ROWS, PARTITIONS = 4_000, 6  # join
LEAVES = 32  # tree
LOOPS, ITEMS, ITEM_SECONDS = 2, 150, 0.08  # loops
MIGRATING_TASKS, STEPS = 2, 120  # migration


@dataclass(frozen=True, slots=True)
class WorkloadRound:
    """One submission ("round") of a workload, with its expected result."""

    future: Future[Any]
    expected: object
    tasks: int
    """Number of tasks that record their start."""


@dataclass(frozen=True, slots=True)
class Workload:
    """A named workload. `submit` takes a client and the path of an empty start log, and starts one round."""

    name: str
    submit: Callable[[Client, str], WorkloadRound] | None = None
    """None for the workloads of `computemesh.chaos.api_workloads`, which need several drivers."""
    required_modules: tuple[str, ...] = ()

    @property
    def missing_modules(self) -> str:
        """The required modules that are not installed, or an empty string."""
        return " and ".join(name for name in self.required_modules if find_spec(name) is None)


def record_start(start_log: str, task: int) -> None:
    """Record a task start with one atomic append, because all nodes share the file."""
    line = f"{task} {os.environ.get('COMPUTEMESH_NODE', '?')}\n"
    with open(start_log, "ab", buffering=0) as file:  # noqa: PTH123 - faster than Path.open
        file.write(line.encode())


def count_starts(start_log: Path) -> Counter[str]:
    """Return the number of starts per task."""
    return Counter(line.split()[0] for line in start_log.read_text("ascii", errors="replace").splitlines() if line)


def count_part(start_log: str, number: int) -> Counter[int]:
    """Return a counter that contains `number` once."""
    record_start(start_log, number)
    time.sleep(PART_SECONDS)
    return Counter([number])


def merge_counts(parts: Iterable[Counter[int]]) -> Counter[int]:
    """Sum the counters."""
    return sum(parts, Counter())


def map_reduce(client: Client, start_log: str) -> WorkloadRound:
    """Map over the parts, then reduce in two levels."""
    parts = client.map(count_part, [start_log] * PARTS, range(PARTS), pure=False)
    starts = range(0, PARTS, PARTS_PER_GROUP)
    groups = [client.submit(merge_counts, parts[start : start + PARTS_PER_GROUP], pure=False) for start in starts]
    return WorkloadRound(client.submit(merge_counts, groups, pure=False), Counter(range(PARTS)), PARTS)


def make_partition(number: int, start_log: str, first_task: int, factor: int) -> pd.DataFrame:
    """Return a partition with a column of `factor` times the key. `first_task` offsets its ID in the start log."""
    import pandas as pd

    record_start(start_log, first_task + number)
    keys = range(number, ROWS, PARTITIONS)
    return pd.DataFrame({"key": list(keys), f"x{factor}": [factor * key for key in keys]})


def join(client: Client, start_log: str) -> WorkloadRound:
    """Join two DataFrames with a shuffle, and sum the products of their columns."""
    import dask.dataframe as dd

    left = dd.from_map(make_partition, range(PARTITIONS), start_log=start_log, first_task=0, factor=2)
    right = dd.from_map(make_partition, range(PARTITIONS), start_log=start_log, first_task=PARTITIONS, factor=3)
    # Reversed keys put matching rows in different partitions.
    joined = left.merge(right.assign(key=ROWS - 1 - right["key"]), on="key", broadcast=False)
    product = (joined["x2"] * joined["x3"]).sum()
    expected = sum(2 * key * 3 * (ROWS - 1 - key) for key in range(ROWS))
    return WorkloadRound(client.compute(product), expected, 2 * PARTITIONS)


def leaf(start_log: str, number: int) -> tuple[int, ...]:
    """Return `number` in a tuple."""
    record_start(start_log, number)
    time.sleep(0.05)
    return (number,)


def branch(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    """Concatenate the results of two subtrees."""
    time.sleep(0.02)
    return left + right


def tree(client: Client, start_log: str) -> WorkloadRound:
    """Reduce a binary tree of delayed calls."""
    import dask

    level = [dask.delayed(leaf, pure=False)(start_log, number) for number in range(LEAVES)]
    while len(level) > 1:
        level = [dask.delayed(branch, pure=False)(*level[first : first + 2]) for first in range(0, len(level), 2)]
    return WorkloadRound(client.compute(level[0]), tuple(range(LEAVES)), LEAVES)


def checkpointed_loop(start_log: str, number: int) -> list[int]:
    """Collect all items, resuming from the latest checkpoint."""
    import computemesh as mesh

    record_start(start_log, number)
    done: list[int] = []
    for item in mesh.resume(range(ITEMS), every="0.5 s"):
        time.sleep(ITEM_SECONDS)
        done.append(item)
    return done


def loops(client: Client, start_log: str) -> WorkloadRound:
    """Run checkpointed loops that are long enough to span several faults."""
    import dask

    with dask.annotate(mesh={"checkpoint": True}):
        futures = [client.submit(checkpointed_loop, start_log, number, pure=False) for number in range(LOOPS)]
    return WorkloadRound(client.submit(list, futures, pure=False), [list(range(ITEMS))] * LOOPS, LOOPS)


def slow_sum(start_log: str, number: int) -> tuple[int, int]:
    """Sum a range slowly, without using the checkpoint API."""
    record_start(start_log, number)
    total = 0
    for step in range(STEPS):
        time.sleep(ITEM_SECONDS)
        total += step
    return number, total


def migration(client: Client, start_log: str) -> WorkloadRound:
    """Run tasks that can be live-migrated, and restored from snapshots after a node failure."""
    import dask

    with dask.annotate(executor="process", mesh={"migrate": True, "checkpoint": "4 s"}):
        futures = [client.submit(slow_sum, start_log, number, pure=False) for number in range(MIGRATING_TASKS)]
    expected = [(number, sum(range(STEPS))) for number in range(MIGRATING_TASKS)]
    return WorkloadRound(client.submit(list, futures, pure=False), expected, MIGRATING_TASKS)


WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("map-reduce", map_reduce),
        Workload("join", join, ("dask.dataframe", "pandas", "pyarrow")),
        Workload("tree", tree),
        Workload("loops", loops),
        Workload("migration", migration),
        *map(Workload, ("named-job", "batch", "grants", "writes")),
    )
}


def list_workloads(drivers: int, default: bool = True) -> tuple[Workload, ...]:
    """Return the default workloads, or else all possible workloads, of a mesh with this number of drivers."""
    if drivers == 1:
        return tuple(workload for workload in WORKLOADS.values() if workload.submit is not None)
    expensive = ("join", "migration") if default else ()
    return tuple(workload for workload in WORKLOADS.values() if workload.name not in expensive)
