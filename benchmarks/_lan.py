"""Machines on one network, each with a cable of its own, and a cluster on them: the mesh's, or stock Dask's.

The machines are network namespaces, so only root on Linux can have them. Everything on them are real processes: the
driver and its scheduler, agents and their workers in their sandboxes; or `dask scheduler` and `dask worker`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from benchmarks._desktop import PRODUCTION_PRIORITY
from computemesh.testing import DRIVER, MeshHarness
from computemesh.testing.network import Host, virtual_network

Answer = TypeVar("Answer")
ROOT = Path(__file__).parents[1]


class Cluster(MeshHarness, ABC):
    """A cluster with one host for its scheduler and one for each node. `threads` is how many tasks a node runs."""

    def __init__(self, hosts: dict[str, Host], threads: int) -> None:
        # Workers import the benchmarks' task functions.
        super().__init__(hosts=hosts, environment={**PRODUCTION_PRIORITY, "PYTHONPATH": str(ROOT)})
        self.threads = threads

    @property
    def nodes(self) -> list[str]:
        """Their names."""
        return [name for name in self.hosts if name != DRIVER]

    @abstractmethod
    def up(self) -> None:
        """Start the scheduler."""

    @abstractmethod
    def join(self, name: str) -> None:
        """Start a node for the first time."""

    @abstractmethod
    def lend(self, name: str) -> None:
        """The owner of a node has gone: it may be used."""

    @abstractmethod
    def take_back(self, name: str) -> None:
        """The owner of a node is back: nothing may run there."""

    @abstractmethod
    def client(self) -> Any:
        """Return a client; called on the driver's host."""

    def with_client(self, act: Callable[[Any], Answer]) -> Answer:
        """Call `act` on the driver's host with a client, once all nodes are there."""

        def there() -> Answer:
            with self.client() as client:
                client.wait_for_workers(len(self.nodes), timeout=60)
                return act(client)

        return self.hosts[DRIVER].call(there)


class Mesh(Cluster):
    """A driver with agents."""

    memory = "1GB"
    """Of each node."""

    def up(self) -> None:
        """Start the driver."""
        self.start_driver()

    def join(self, name: str) -> None:
        """Start an agent; its node is a pool of its own, so that a task can ask for it by name."""
        self.start_node(name, "--pool", name, "--threads", str(self.threads), "--memory", self.memory)

    def lend(self, name: str) -> None:
        """End the owner's pause."""
        self._ask(name, "resume")

    def take_back(self, name: str) -> None:
        """Pause it, which ends all tasks at once."""
        self._ask(name, "pause")

    def client(self) -> Any:
        """Return the administrator's client."""
        return self.dask_client()

    def _ask(self, name: str, what: str) -> None:
        from computemesh.node_agent.control_server import send_command

        send_command(self.get_home(name) / "node", what)


class Stock(Cluster):
    """Dask's own scheduler and workers."""

    @property
    def address(self) -> str:
        """The scheduler's."""
        return f"tcp://{self.hosts[DRIVER].address}:8786"

    def up(self) -> None:
        """Start the scheduler."""
        # A worker that is killed blames its task; after four such deaths stock Dask would give the task up.
        lenient = {"DASK_DISTRIBUTED__SCHEDULER__ALLOWED_FAILURES": "1000"}
        self.start(DRIVER, "distributed.cli.dask_scheduler", "--port", "8786", "--no-dashboard", **lenient)

    def join(self, name: str) -> None:
        """Start a worker."""
        self.lend(name)

    def lend(self, name: str) -> None:
        """Start a worker."""
        self.start(
            name, "distributed.cli.dask_worker", self.address, "--name", name, "--nthreads", str(self.threads),
            "--no-nanny", "--no-dashboard", "--memory-limit", "1GB", "--local-directory", str(self.directory),
        )  # fmt: skip

    def take_back(self, name: str) -> None:
        """Kill the worker."""
        self.kill(name)

    def client(self) -> Any:
        """Return a client."""
        from distributed import Client

        return Client(self.address, timeout=60)


@contextlib.contextmanager
def cluster(kind: type[Cluster], nodes: Sequence[str], threads: int) -> Iterator[Cluster]:
    """Give a cluster whose nodes have all been started.

    Raises:
        SystemExit: this needs root on Linux.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        raise SystemExit("This benchmark makes machines with cables out of network namespaces: run it as root on Linux")
    with virtual_network() as wiring, kind(wiring.add_lan(DRIVER, *nodes), threads) as pool:
        pool.up()
        for name in nodes:
            pool.join(name)
        yield pool


def note(log: str, *words: object) -> None:
    """Write a line with the time and this process down, in a task; all machines here have one clock."""
    with open(log, "ab", buffering=0) as file:  # noqa: PTH123
        file.write(" ".join(map(str, (time.time(), os.getpid(), *words, "\n"))).encode())


def notes(log: Path) -> list[list[str]]:
    """Return what was written down, in words: when, in which process, and the rest."""
    return [line.split() for line in log.read_text("ascii").splitlines()]


def new_log(folder: Path, name: str) -> Path:
    """Return an empty log that tasks may write, whoever they are."""
    log = folder / name
    log.touch()
    log.chmod(0o666)
    return log
