"""The mesh of one chaos run. Each node has its own network namespace, disk and wall clock.

Each driver, PostgreSQL, etcd and the clients also have their own network namespaces.
Without network namespaces, all processes use the loopback address, and network and disk faults are unavailable.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil

from computemesh.chaos.schedule import FAILOVER_TIMEOUT
from computemesh.exceptions import DriverError
from computemesh.models.clusters import ClusterPhase
from computemesh.models.drivers import DriverRole
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import Identity
from computemesh.testing import DRIVER, MeshHarness, is_alive, run_cli
from computemesh.testing.clock import OffsetClock
from computemesh.testing.network import VirtualNetwork
from computemesh.testing.services import EtcdServer, PostgresServer

CLIENT, DATABASE, ETCD = "client", "database", "etcd"
"""Names of hosts."""
DASK_USER, JOB_USER = "alice", "bob"
"""The user whose Dask client stays connected, and the user who submits named jobs and batch jobs."""
LOOKUP_TIMEOUT = 3.0
"""Seconds for which a fault looks for the current role of a driver."""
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
    """One or more drivers and `count` nodes. With a `network`, each runs on its own virtual host.

    Several drivers need a `network`. They elect their leader in PostgreSQL, or else in `etcd`.
    """

    node_options: tuple[str, ...] = ("--dedicated", "--threads", "2", "--memory", f"{NODE_MEMORY / 1e9:g}GB")

    def __init__(
        self, directory: Path, count: int, network: VirtualNetwork | None, drivers: int = 1, etcd: bool = False
    ) -> None:
        self.nodes = [f"n{number}" for number in range(1, count + 1)]
        self._followers = [f"{DRIVER}{number}" for number in range(2, drivers + 1)]
        others = [*self._followers, CLIENT, *[DATABASE] * (drivers > 1), *[ETCD] * etcd]
        super().__init__(
            directory, hosts=network.add_lan(DRIVER, *self.nodes, *others) if network else None, environment=SETTINGS
        )
        self.locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """By the name of a driver or a server. Held during a fault, until the process runs again."""
        self.database: PostgresServer | None = None
        self.servers: dict[str, PostgresServer | EtcdServer] = {}
        self.users: dict[str, Identity] = {}
        self._leader = DRIVER
        self._scheduler_hosts: dict[str, str] = {}
        if self._followers:
            # Two clusters and batch tasks share each node.
            self.node_options = (*self.node_options, "--threads", "4")
            self.environment["DASK_COMPUTEMESH__DRIVER__FAILOVER_TIMEOUT"] = f"{FAILOVER_TIMEOUT} s"
        self.clocks = {name: OffsetClock(directory / "clocks" / name) for name in self.nodes}
        if network is not None:
            self.client_host = CLIENT
            for name in self.nodes:
                self.get_home(name).mkdir()
                _run("mount", "-t", "tmpfs", "-o", f"size={NODE_DISK},mode=755", "mesh-chaos", str(self.get_home(name)))
                self._cleanup.callback(self._unmount, name)

    def start_all(self) -> None:
        """Start the servers, the drivers and the nodes, and log the users in."""
        if self._followers:
            host = self.hosts[DATABASE]
            self.database = self._cleanup.enter_context(PostgresServer(host.address, host.command))
            self.servers[DATABASE] = self.database
            options = ["--state", self.database.url, "--storage", str(self.directory / "storage")]
            if ETCD in self.hosts:
                host = self.hosts[ETCD]
                self.servers[ETCD] = self._cleanup.enter_context(EtcdServer(host.address, host.command))
                options += ["--election", self.servers[ETCD].url]
            self.start_driver(*options)
            self.add_drivers(*self._followers)
        else:
            self.start_driver()
        self.users = {name: self.login(name) for name in [DASK_USER, *[JOB_USER] * bool(self._followers)]}
        self.start_nodes(*self.nodes)

    def stop_all(self) -> subprocess.CompletedProcess[str]:
        """Stop the agents, and run ``mesh down``. Unlike `shut_down`, this kills no process."""
        self.terminate(self.nodes)
        return self.call_on(DRIVER, lambda: run_cli("down", "--yes", "--home", str(self.home)))

    def locate_leader(self) -> str:
        """Return the name of the leader. If there is none, return the last known one."""
        self._update_roles()
        return self._leader

    def locate_scheduler(self, user: str) -> tuple[str, str]:
        """Return the last known driver of the scheduler of `user`, and the user. `DASK_USER` is the fallback."""
        self._update_roles()
        user = user if user in self._scheduler_hosts else DASK_USER
        return self._scheduler_hosts.get(user, DRIVER), user

    def _update_roles(self) -> None:
        api = DriverClient(self.api.identity, LOOKUP_TIMEOUT, rediscover=False)
        names = {self.get_address(name): name for name in self.drivers}
        with suppress(DriverError):
            clusters = self.call_on(self.client_host, api.clusters)
            self._scheduler_hosts = {cluster.user: names.get(cluster.driver, DRIVER) for cluster in clusters}
            self._leader = names.get(api.identity.leader, DRIVER)

    def check_recovered(self) -> bool:
        """Return True if all drivers, schedulers and nodes work and the leader accepts a write.

        Raises
        ------
        DriverError
            If one of them does not work.
        ProcessExitedError
            If a driver or an agent has exited.
        """
        for name in self.drivers:
            self.check_running(name)
        problems = [f"{name} is offline" for name, row in self.list_drivers().items() if row.role is DriverRole.OFFLINE]
        problems += [
            f"the cluster of {cluster.user} is {cluster.phase}"
            for cluster in self.api.clusters()
            if cluster.phase is not ClusterPhase.RUNNING
        ]
        problems += [f"{name} has no worker" for name in self.nodes if not self.worker_address(name)]
        if problems:
            raise DriverError(", ".join(problems))
        self.token()
        self._update_roles()
        return True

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
