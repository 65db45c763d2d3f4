"""ComputeMesh and stock Dask clusters on a virtual LAN.

Each host is a network namespace that runs real processes. This requires root on Linux.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from distributed import Client

from benchmarks._desktop import PRODUCTION_PRIORITY
from computemesh.testing import DRIVER, MeshHarness
from computemesh.testing.network import Host, virtual_network

T = TypeVar("T")
ROOT = Path(__file__).parents[1]


class Cluster(MeshHarness, ABC):
    """A cluster with one host for the scheduler and one for each node. `threads` applies per node."""

    def __init__(self, hosts: dict[str, Host], threads: int) -> None:
        # Workers import the benchmarks' task functions.
        super().__init__(hosts=hosts, environment={**PRODUCTION_PRIORITY, "PYTHONPATH": str(ROOT)})
        self.threads = threads

    @property
    def nodes(self) -> list[str]:
        return [name for name in self.hosts if name != DRIVER]

    @abstractmethod
    def start_scheduler(self) -> None:
        """Start the scheduler."""

    @abstractmethod
    def join(self, name: str) -> None:
        """Start a node for the first time."""

    @abstractmethod
    def resume_node(self, name: str) -> None:
        """Make a node available, as when its owner leaves."""

    @abstractmethod
    def reclaim_node(self, name: str) -> None:
        """Stop all tasks on a node, as when its owner returns."""

    @abstractmethod
    def client(self) -> Client:
        """Connect a client. Must be called on the driver's host."""

    def with_client(self, function: Callable[[Client], T]) -> T:
        """Wait for all workers, then call `function` with a client on the driver's host."""

        def call() -> T:
            with self.client() as client:
                client.wait_for_workers(len(self.nodes), timeout=60)
                return function(client)

        return self.hosts[DRIVER].call(call)


class MeshCluster(Cluster):
    """A driver with agents."""

    memory = "1GB"
    """The memory limit per node."""

    def start_scheduler(self) -> None:
        self.start_driver()

    def join(self, name: str) -> None:
        """Start an agent in its own pool, so that tasks can select the node by name."""
        self.start_node(name, "--pool", name, "--threads", str(self.threads), "--memory", self.memory)

    def resume_node(self, name: str) -> None:
        self._send_command(name, "resume")

    def reclaim_node(self, name: str) -> None:
        self._send_command(name, "pause")

    def client(self) -> Client:
        return self.dask_client()

    def _send_command(self, name: str, command: str) -> None:
        from computemesh.node_agent.control_server import send_command

        send_command(self.get_home(name) / "node", command)


class DaskCluster(Cluster):
    """A stock Dask scheduler with workers."""

    @property
    def address(self) -> str:
        return f"tcp://{self.hosts[DRIVER].address}:8786"

    def start_scheduler(self) -> None:
        # By default, Dask fails a task after four of its workers have died.
        lenient = {"DASK_DISTRIBUTED__SCHEDULER__ALLOWED_FAILURES": "1000"}
        self.start(DRIVER, "distributed.cli.dask_scheduler", "--port", "8786", "--no-dashboard", **lenient)

    def join(self, name: str) -> None:
        self.resume_node(name)

    def resume_node(self, name: str) -> None:
        self.start(
            name, "distributed.cli.dask_worker", self.address, "--name", name, "--nthreads", str(self.threads),
            "--no-nanny", "--no-dashboard", "--memory-limit", "1GB", "--local-directory", str(self.directory),
        )  # fmt: skip

    def reclaim_node(self, name: str) -> None:
        self.kill(name)

    def client(self) -> Client:
        return Client(self.address, timeout=60)


@contextlib.contextmanager
def start_cluster(cluster_type: type[Cluster], nodes: Sequence[str], threads: int) -> Iterator[Cluster]:
    """Start a cluster and all its nodes."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise SystemExit("This benchmark uses network namespaces. Run it as root on Linux.")
    with virtual_network() as network, cluster_type(network.add_lan(DRIVER, *nodes), threads) as cluster:
        cluster.start_scheduler()
        for name in nodes:
            cluster.join(name)
        yield cluster


def append_log(log: str, *fields: object) -> None:
    """Append the time, the PID and `fields` to a task log. All hosts share one clock."""
    with open(log, "ab", buffering=0) as file:  # noqa: PTH123
        file.write(" ".join(map(str, (time.time(), os.getpid(), *fields, "\n"))).encode())


def read_log(log: Path) -> list[list[str]]:
    """Return the records of a task log as ``[time, pid, *fields]``."""
    return [line.split() for line in log.read_text("ascii").splitlines()]


def create_log(directory: Path, name: str) -> Path:
    """Create a log that tasks can write under any user ID."""
    log = directory / name
    log.touch()
    log.chmod(0o666)
    return log
