"""Common workloads on a real mesh, against a stock `LocalCluster` of the same size that also uses TLS.

Both clusters run at the same time. Each round times one workload on both, and the order alternates between rounds.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import dask.datasets
from distributed import Client, LocalCluster

import computemesh
from benchmarks._mesh import time_call
from benchmarks._workloads import has_no_tasks, reduce_array, run_no_ops
from benchmarks.result import Direction, Result, median, min_max
from computemesh.testing import wait_for
from computemesh.testing.harness import MeshHarness

NODES = ("desk", "rack")
CELL = "import pandas, sklearn.linear_model"
CELL_GOAL = 0.050  # seconds
RATIO_GOAL = 1.1

Workload = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Timings:
    """The seconds that a workload took in each round."""

    stock: list[float]
    mesh: list[float]

    @property
    def ratios(self) -> list[float]:
        return [mesh / stock for stock, mesh in zip(self.stock, self.mesh, strict=True)]

    def __str__(self) -> str:
        return f"stock Dask {median(self.stock):.3g} s, mesh {median(self.mesh):.3g} s"


@dataclass(frozen=True, slots=True)
class Clusters:
    """Clients of both clusters."""

    stock: Client
    mesh: Client

    def compare(self, on_stock: Workload, on_mesh: Workload, rounds: int) -> Timings:
        """Time both workloads in `rounds` rounds, after one round that warms them up."""
        timings = Timings([], [])
        sides = [(self.stock, on_stock, timings.stock), (self.mesh, on_mesh, timings.mesh)]
        for number in range(rounds + 1):
            for client, workload, seconds in sides if number % 2 else reversed(sides):
                elapsed = time_call(workload)
                if number:
                    seconds.append(elapsed)
                # Releasing the tasks would otherwise slow down the other cluster.
                wait_for(partial(has_no_tasks, client), "the tasks to be released")
        return timings

    def compare_same(self, workload: Callable[[Client], object], rounds: int) -> Timings:
        """Time the same Dask code on both clusters."""
        return self.compare(partial(workload, self.stock), partial(workload, self.mesh), rounds)


@contextlib.contextmanager
def _start_clusters() -> Iterator[Clusters]:
    with contextlib.ExitStack() as stack:
        harness = stack.enter_context(MeshHarness())
        harness.node_options = ("--dedicated", "--threads", "1", "--memory", "2GB")
        harness.start_driver()
        harness.start_nodes(*NODES)
        mesh = stack.enter_context(harness.dask_client(harness.login("alice"), set_as_default=False))
        stack.enter_context(computemesh.connect(client=mesh))
        local = LocalCluster(
            n_workers=len(NODES), threads_per_worker=1, memory_limit="2GB", security=True, dashboard_address=None
        )
        stack.enter_context(local)
        yield Clusters(stack.enter_context(Client(local, set_as_default=False)), mesh)


def _round_trip(client: Client) -> None:
    client.submit(abs, -1, pure=False).result()


def _shuffle(client: Client, days: int) -> None:
    frame = dask.datasets.timeseries("2000-01-01", f"2000-01-{1 + days:02}", dtypes={"id": int, "x": float})
    with client.as_current():  # Dask chooses the shuffle method by the current client.
        client.compute(frame.shuffle("id", shuffle_method="p2p").map_partitions(len).sum()).result()


def _measure_cell(clusters: Clusters, rounds: int) -> Result:
    clusters.stock.run(exec, CELL, {})
    computemesh.run(CELL, "--each")
    timings = clusters.compare(
        lambda: clusters.stock.submit(exec, CELL, {}, pure=False).result(), lambda: computemesh.run(CELL), rounds
    )
    extra = [mesh - stock for stock, mesh in zip(timings.stock, timings.mesh, strict=True)]
    name = "repeated cell that imports pandas and scikit-learn, above stock Dask"
    return Result(name, median(extra), "s", min_max(extra), CELL_GOAL, Direction.AT_MOST, str(timings))


def _summarize(name: str, timings: Timings, in_processes: Timings | None = None) -> Result:
    detail: dict[str, object] = {}
    if in_processes is not None:
        detail["with the mesh's own functions, in task processes"] = (
            f"{median(in_processes.ratios):.3g} x ({in_processes})"
        )
    ratios = timings.ratios
    return Result(name, median(ratios), "x", min_max(ratios), RATIO_GOAL, Direction.AT_MOST, str(timings), detail)


def run(quick: bool) -> list[Result]:
    """The goals apply to unchanged Dask code. `computemesh.submit` and `computemesh.map` are reported beside it."""
    short_rounds, rounds, tasks, size, days = (4, 1, 200, 800, 2) if quick else (60, 4, 3000, 12_000, 30)
    with _start_clusters() as clusters:
        results = [
            _summarize(
                "round trip of one task",
                clusters.compare_same(_round_trip, short_rounds),
                clusters.compare(
                    partial(_round_trip, clusters.stock), lambda: computemesh.submit(abs, -1).result(), short_rounds
                ),
            ),
            _summarize(
                f"{tasks} no-op tasks",
                clusters.compare_same(partial(run_no_ops, tasks=tasks), rounds),
                clusters.compare(
                    partial(run_no_ops, clusters.stock, tasks),
                    lambda: computemesh.gather(computemesh.map(abs, range(tasks))),
                    rounds // 2 or 1,
                ),
            ),
            _summarize("array reduction", clusters.compare_same(partial(reduce_array, size=size), rounds)),
            _summarize("dataframe shuffle", clusters.compare_same(partial(_shuffle, days=days), rounds)),
        ]
        return [*results, _measure_cell(clusters, short_rounds)]
