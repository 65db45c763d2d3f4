"""The mesh of one chaos run. Each node has its own network namespace, disk and wall clock.

Without network namespaces, all processes use the loopback address, and network and disk faults are unavailable.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from pathlib import Path

import psutil

from computemesh.testing import DRIVER, MeshHarness, is_alive
from computemesh.testing.clock import OffsetClock
from computemesh.testing.network import VirtualNetwork

NODE_MEMORY = 1_000_000_000
"""Memory limit of each node, in bytes."""
NODE_DISK = "160m"
"""Size of each node's tmpfs."""
SETTINGS = {
    "DASK_DISTRIBUTED__SCHEDULER__VALIDATE": "True",
    "DASK_DISTRIBUTED__WORKER__VALIDATE": "True",
    # Injected faults kill workers more often than Dask normally allows for one task.
    "DASK_DISTRIBUTED__SCHEDULER__ALLOWED_FAILURES": "1000",
    # Faults and the check for recovery need a worker on every node, whatever the workloads demand.
    "DASK_COMPUTEMESH__CLUSTERS__WARM_WORKERS": "1000",
}


class ChaosMesh(MeshHarness):
    """A driver and `count` nodes. With a `network`, each runs on its own virtual host."""

    node_options = ("--dedicated", "--threads", "2", "--memory", f"{NODE_MEMORY / 1e9:g}GB")

    def __init__(self, directory: Path, count: int, network: VirtualNetwork | None) -> None:
        self.nodes = [f"n{number}" for number in range(1, count + 1)]
        super().__init__(
            directory, hosts=network.add_lan(DRIVER, *self.nodes) if network else None, environment=SETTINGS
        )
        self.driver_lock = threading.Lock()
        """Held from killing the driver until its replacement runs."""
        self.clocks = {name: OffsetClock(directory / "clocks" / name) for name in self.nodes}
        if network is not None:
            for name in self.nodes:
                self.get_home(name).mkdir()
                _run("mount", "-t", "tmpfs", "-o", f"size={NODE_DISK},mode=755", "mesh-chaos", str(self.get_home(name)))
                self._cleanup.callback(self._unmount, name)

    def start_node(self, name: str, /, *options: str, **environment: str) -> subprocess.Popen[bytes]:
        """Start an agent with the node's own clock."""
        return super().start_node(name, *options, **self.clocks[name].environment, **environment)

    def tree(self, name: str) -> list[psutil.Process]:
        """Return all processes of a host. Its network namespace also reveals processes that left the tree."""
        if name not in self.hosts:
            return super().tree(name)
        namespace = self.hosts[name].namespace_inode
        return [
            process
            for process in psutil.process_iter()
            if _network_namespace(process.pid) == namespace and is_alive(process)
        ]

    def _unmount(self, name: str) -> None:
        self.kill(name)
        logs = self.get_home(name) / "logs"
        if logs.is_dir():  # The logs would disappear with the tmpfs.
            shutil.copytree(logs, self.directory / "logs" / name, dirs_exist_ok=True)
        _run("umount", "-l", str(self.get_home(name)))


def _network_namespace(pid: int) -> int:
    try:
        return os.stat(f"/proc/{pid}/ns/net").st_ino  # noqa: PTH116 - called often, for every process
    except OSError:
        return 0


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=20)
