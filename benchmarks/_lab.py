"""A driver with many simulated nodes, for the dashboard's benchmark."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from computemesh.testing import DRIVER, MeshHarness, wait_for


@contextlib.contextmanager
def crowd(nodes: int) -> Iterator[tuple[Path, int]]:
    """Give the home and the process of a driver that knows so many nodes."""
    with MeshHarness() as cluster:
        arguments = (cluster.home, cluster.port, cluster.scheduler_port, nodes)
        process = cluster.start(DRIVER, "benchmarks._simulated_driver", *map(str, arguments))
        wait_for(lambda: "ready" in cluster.log(DRIVER), "the driver to start")
        yield cluster.home, process.pid
