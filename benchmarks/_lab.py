"""Start a driver with many simulated nodes for the dashboard benchmark."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from computemesh.testing import DRIVER, MeshHarness, wait_for


@contextlib.contextmanager
def simulated_driver(nodes: int) -> Iterator[tuple[Path, int]]:
    """Run a driver with `nodes` simulated nodes. Yield its home directory and process ID."""
    with MeshHarness() as cluster:
        arguments = (cluster.home, cluster.port, cluster.scheduler_port, nodes)
        process = cluster.start(DRIVER, "benchmarks._simulated_driver", *map(str, arguments))
        wait_for(lambda: "ready" in cluster.log(DRIVER), "the driver to start")
        yield cluster.home, process.pid
