"""A real mesh on one machine: a driver and node agents, started through the command line and connected by TLS."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import psutil

from computemesh.exceptions import ComputeMeshError, DriverError
from computemesh.models.drivers import DriverInfo, DriverRole
from computemesh.net.address import DEFAULT_PORT
from computemesh.net.api_client import DriverClient, DriverStatus, enroll, with_driver_address
from computemesh.net.connection import Connection
from computemesh.net.leader import Effect, get_drivers
from computemesh.protocol.codec import from_builtins
from computemesh.security.credentials import Identity, load_identity
from computemesh.testing.processes import ProcessExitedError, ProcessGroup, command_line
from computemesh.testing.waiting import DEFAULT_TIMEOUT, wait_for
from computemesh.utils.directories import remove_tree

if TYPE_CHECKING:
    from distributed import Client

    from computemesh.testing.network import Host

T = TypeVar("T")

DRIVER = "driver"
"""Name of the driver's process."""

SETTINGS = {
    "DASK_COMPUTEMESH__DRIVER__ANNOUNCE": "False",
    # All nodes and users enroll from one address.
    "DASK_COMPUTEMESH__DRIVER__ENROLLMENTS_PER_MINUTE": "1000",
    "DASK_COMPUTEMESH__DRIVER__TOKEN_LOCKOUT__ATTEMPTS": "0",
    # Workers with a low priority starve while anything else uses this machine.
    "DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY": "False",
    # The nodes share one machine, so they would measure each other's load.
    "DASK_COMPUTEMESH__AGENT__MATMUL_BENCHMARK": "False",
    # All users of this mesh are the same person, so it may run on a machine without a sandbox.
    "DASK_COMPUTEMESH__AGENT__ALLOW_UNSANDBOXED": "True",
    "DASK_COMPUTEMESH__CLUSTERS__ALLOW_UNSANDBOXED": "True",
}


def run_cli(*arguments: str, timeout: float = DEFAULT_TIMEOUT) -> subprocess.CompletedProcess[str]:
    """Run ``mesh ARGUMENTS`` and return its exit status and output. `timeout` is in seconds."""
    command = [sys.executable, "-m", "computemesh", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)


class MeshHarness(ProcessGroup):
    """Controls the processes of one mesh. Nothing runs until `start_driver` is called.

    Parameters
    ----------
    directory, hosts, environment
        See `ProcessGroup`. The driver listens on the loopback address unless `hosts` has an entry ``"driver"``.
    writable : iterable of Path, optional
        Directories that tasks may read and write. By default, the new directory `shared`.

    Attributes
    ----------
    shared : Path
        Directory through which a test exchanges files with its tasks.
    node_options : tuple of str
        Options of ``mesh join`` for every node.
    client_host : str
        The entry of `hosts` from which `api`, `login` and `dask_client` connect.

    Examples
    --------
    >>> with MeshHarness() as cluster:  # doctest: +SKIP
    ...     cluster.start_driver()
    ...     cluster.start_nodes("desk", "rack")
    ...     cluster.kill("desk")
    ...     wait_for(lambda: cluster.events("node-dead"))
    """

    node_options: tuple[str, ...] = ("--dedicated", "--threads", "1", "--memory", "1GB")
    client_host = DRIVER

    def __init__(
        self,
        directory: Path | None = None,
        *,
        hosts: Mapping[str, Host] | None = None,
        environment: Mapping[str, str] | None = None,
        writable: Iterable[Path] | None = None,
    ) -> None:
        super().__init__(directory, hosts=hosts, environment={**SETTINGS, **(environment or {})})
        self.shared = self.directory / "shared"
        if writable is None:
            self.shared.mkdir(exist_ok=True)
            self.shared.chmod(0o777)  # Tasks may run under another user ID.
            writable = [self.shared]
        self.environment["DASK_COMPUTEMESH__AGENT__TASK_LIMITS__WRITE"] = repr([str(path) for path in writable])
        self.drivers: dict[str, tuple[int, int]] = {}
        """The API port and the scheduler port of each driver."""
        self.port, self.scheduler_port = self._reserve_ports(DRIVER)
        self._api: _PollingClient | None = None
        self._cleanup.callback(self._close_api)

    def get_home(self, name: str) -> Path:
        """Return the home directory of a node, a user or the driver."""
        return self.directory / name

    @property
    def home(self) -> Path:
        """The driver's home directory. It also holds the administrator's identity."""
        return self.get_home(DRIVER)

    @property
    def address(self) -> str:
        """The driver's address, as ``host:port``."""
        return self.get_address(DRIVER)

    def get_address(self, driver: str) -> str:
        """Return the address of one of `drivers`, as ``host:port``."""
        port = self.port if driver == DRIVER else self.drivers[driver][0]
        return f"{self.hosts[driver].address if driver in self.hosts else '127.0.0.1'}:{port}"

    def _reserve_ports(self, name: str) -> tuple[int, int]:
        own_host = name in self.hosts
        self.drivers[name] = (
            (DEFAULT_PORT, DEFAULT_PORT + 1) if own_host else (self.reserve_port(), self.reserve_port())
        )
        return self.drivers[name]

    @property
    def api(self) -> DriverClient:
        """A client of the driver's HTTP API, with the administrator's identity."""
        if self._api is None:
            identity = load_identity(self.home / "admin")
            if self.client_host != DRIVER:  # The identity has the loopback address.
                identity = with_driver_address(identity, self.address)
            self._api = _PollingClient(identity, self)
        return self._api

    def _close_api(self) -> None:
        if self._api is not None:
            self._api.close()

    def start_cli(self, name: str, /, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        """Run ``mesh ARGUMENTS`` in the background as process `name`."""
        return self.start(name, "computemesh", *arguments, **environment)

    def start_driver(self, *options: str, **environment: str) -> None:
        """Start or restart the driver with these options of ``mesh up``, and wait until it responds."""
        self.drivers[DRIVER] = self.port, self.scheduler_port
        self.launch_driver(DRIVER, *options, **environment)

        def status() -> DriverStatus:
            self.check_running(DRIVER)
            return self.api.status()

        wait_for(status, "the driver to start")
        self.tree(DRIVER)  # The router outlives a killed driver, so record it for `close`.

    def launch_driver(self, name: str, /, *options: str, **environment: str) -> None:
        """Start or restart one of `drivers` with these options of ``mesh up``. Does not wait for it."""
        host = ("--advertise", self.hosts[name].address) if name in self.hosts else ("--host", "127.0.0.1")
        ports = ("--port", str(self.drivers[name][0]), "--scheduler-port", str(self.drivers[name][1]))
        self.start_cli(name, "up", "--home", str(self.get_home(name)), *host, *ports, *options, **environment)

    def add_drivers(self, *names: str) -> None:
        """Start further drivers, and wait for them. The first driver needs ``--state`` and ``--storage``."""
        bundle = self.directory / "driver.bundle"
        added = self.call_on(DRIVER, lambda: run_cli("drivers", "add", str(bundle), "--home", str(self.home)))
        if added.returncode:
            raise ProcessExitedError(f"`mesh drivers add` failed: {added.stderr}")
        for name in names:
            self._reserve_ports(name)
            self.launch_driver(name, "--bundle", str(bundle))
        self.wait_for_drivers(*names)
        bundle.unlink()

    def list_drivers(self) -> dict[str, DriverInfo]:
        """Return the result of ``mesh drivers list``, by process name."""
        names = {self.get_address(name): name for name in self.drivers}
        return {names[row.address]: row for row in from_builtins(self.api.get("/v1/drivers"), list[DriverInfo])}

    def wait_for_drivers(self, *names: str) -> None:
        """Wait until each of these drivers is the leader or a follower."""

        def is_online(name: str) -> bool:
            self.check_running(name)
            return (row := self.list_drivers().get(name)) is not None and row.role is not DriverRole.OFFLINE

        for name in names:
            wait_for(partial(is_online, name), f"driver {name} to be online")
            self.tree(name)  # The router outlives a killed driver, so record it for `close`.

    def find_leader(self) -> str:
        """Return the process name of the leader, waiting for an election if necessary."""
        drivers: dict[str, DriverInfo] = wait_for(self.list_drivers, "a leader")
        return next(name for name, row in drivers.items() if row.role is DriverRole.LEADER)

    def token(self, role: str = "node", name: str = "") -> dict[str, str]:
        """Create a single-use token. The result has the keys ``token``, ``ca``, ``identifier`` and ``install``."""
        created = self.api.post("/v1/tokens", {"role": role, "name": name, "lifetime": 3600})
        return {**created, "ca": self.api.status().mesh}

    def login(self, name: str, home: Path | None = None) -> Identity:
        """Enroll an ordinary user in `home`, by default ``get_home(name)``, and return the user's identity."""
        token, directory = self.token("user", name), (home or self.get_home(name)) / "user"
        return self.call_on(self.client_host, lambda: enroll(self.address, token["ca"], token["token"], directory))

    def enroll_node(self, name: str) -> Identity:
        """Enroll a node before `start_node`, so that other accounts cannot read its token in the process list."""
        token, directory = self.token(), self.get_home(name) / "node"
        return self.call_on(name, lambda: enroll(self.address, token["ca"], token["token"], directory, name))

    def start_node(self, name: str, /, *options: str, **environment: str) -> subprocess.Popen[bytes]:
        """Start or restart an agent with these options of ``mesh join``. Does not wait for the node."""
        home = self.get_home(name)
        enrollment: tuple[str, ...] = ()
        if not (home / "node" / "identity.json").exists():
            token = self.token()
            enrollment = (self.address, "--token", token["token"], "--ca", token["ca"], "--name", name)
        arguments = (*enrollment, *self.node_options, "--plain-logs", "--home", str(home), *options)
        return self.start_cli(name, "join", *arguments, **environment)

    def start_nodes(self, *names: str) -> None:
        """Start agents, and wait until their nodes accept tasks."""
        for name in names:
            self.start_node(name)
        self.wait_for_nodes(*names)

    def node(self, name: str) -> dict[str, Any]:
        """Return a node's entry of ``mesh nodes --json``. Raises `KeyError` if the driver does not know the node."""
        return {node["info"]["name"]: node for node in self.api.nodes()}[name]

    def is_schedulable(self, name: str) -> bool:
        """Return whether a node can get allocations. Raises `ProcessExitedError` if its agent has exited."""
        self.check_running(name)
        return any(node["info"]["name"] == name and not node["unschedulable_reasons"] for node in self.api.nodes())

    def wait_for_nodes(self, *names: str, timeout: float = DEFAULT_TIMEOUT) -> None:
        """Wait up to `timeout` seconds for each node to be schedulable. Workers start only for clusters."""
        for name in names:
            wait_for(partial(self.is_schedulable, name), f"node {name} to be schedulable", timeout)

    def worker_address(self, name: str, user: str = "") -> str:
        """Return the address of a worker of `user` or of any user. Empty if the node has none or is unschedulable."""
        if not self.is_schedulable(name):
            return ""
        allocations = [allocation for allocation in self.node(name)["allocations"] if user in ("", allocation["user"])]
        return next((str(allocation["worker"]) for allocation in allocations if allocation["worker"]), "")

    def wait_for_workers(self, *names: str, user: str = "", timeout: float = DEFAULT_TIMEOUT) -> list[str]:
        """Wait up to `timeout` seconds for a worker on each node, and return the workers' addresses."""
        return [wait_for(partial(self.worker_address, name, user), f"a worker on {name}", timeout) for name in names]

    def events(self, kind: str = "") -> list[dict[str, Any]]:
        """Return the recorded events of one kind, or all events, oldest first."""
        return [event for event in self.api.get("/v1/events?count=10000") if kind in ("", event["kind"])]

    def dask_client(self, identity: Identity | None = None, wait: bool = True, set_as_default: bool = True) -> Client:
        """Return a new Dask client of a user's cluster, by default the administrator's.

        With `wait`, wait for a worker on each schedulable node that accepts all tasks of this user.
        """
        from distributed import Client

        import computemesh

        user = identity or self.api.identity
        cluster = self.call_on(
            self.client_host, lambda: computemesh.MeshCluster(identity=user, timeout=DEFAULT_TIMEOUT)
        )
        self._cleanup.callback(cluster.close)
        client = self.call_on(self.client_host, lambda: Client(cluster, timeout=30, set_as_default=set_as_default))
        self.tree(DRIVER)  # The scheduler outlives a killed driver, so record it for `close`.
        if wait:
            names = [node["info"]["name"] for node in self.api.nodes() if _accepts_all_tasks(node, user.name)]
            self.wait_for_workers(*self.processes.keys() & names, user=user.name)
        return client

    def scheduler_process(self, user: str = "") -> psutil.Process:
        """Return the outermost process of a scheduler of `user` or of any user, waiting for it if necessary."""

        def find() -> psutil.Process | None:
            for cluster in self.api.clusters():
                if user in ("", cluster.user):
                    driver = next((name for name in self.drivers if self.get_address(name) == cluster.driver), DRIVER)
                    state = self.get_home(driver) / "driver" / "clusters" / cluster.id / "scheduler.json"
                    with contextlib.suppress(FileNotFoundError, psutil.NoSuchProcess):
                        return psutil.Process(json.loads(state.read_bytes())["pid"])
            return None

        process: psutil.Process = wait_for(find, "a scheduler")
        for name in self.drivers:
            self.tree(name)
        return process

    def worker_process(self, name: str) -> psutil.Process:
        """Return the outermost process of a node's worker, waiting for it if necessary."""
        return self._find(name, "computemesh.node_agent.worker")

    def _find(self, name: str, module: str) -> psutil.Process:
        return wait_for(lambda: [process for process in self.tree(name) if module in command_line(process)], module)[0]

    def shut_down(self) -> None:
        """Stop the agents before the driver, so that they can deregister."""
        self.terminate(self.processes.keys() - self.drivers.keys())
        if len(self.drivers) == 1 and DRIVER in self.processes and self.processes[DRIVER].poll() is None:
            self.signal_tree(DRIVER, signal.SIGCONT)
            with contextlib.suppress(ComputeMeshError):  # Unlike SIGTERM, this also closes the clients.
                self.api.post("/v1/shutdown", {})
        self.terminate(self.drivers)
        for name in self.drivers:
            self.kill(name)
            if (self.get_home(name) / "driver").exists():
                _remove_leftovers(self.get_home(name))


def _remove_leftovers(home: Path) -> None:
    """Remove the temporary files of a killed driver and its schedulers."""
    for file in (home / "driver").glob("clusters/*/scheduler.json"):
        with contextlib.suppress(OSError, ValueError):
            remove_tree(Path(json.loads(file.read_bytes())["work"]))
    with contextlib.suppress(OSError):
        remove_tree((home / "driver" / "sockets").readlink())


def _accepts_all_tasks(node: Mapping[str, Any], user: str) -> bool:
    allowlist = node["task_allowlist"]
    unrestricted = allowlist["pools"] is None and allowlist["executors"] is None
    return not node["unschedulable_reasons"] and unrestricted and user in (allowlist["users"] or [user])


class _PollingClient(DriverClient):
    """Connects from the client's host, and reuses one connection for reads: the TLS handshake dominates their cost."""

    def __init__(self, identity: Identity, group: MeshHarness) -> None:
        super().__init__(identity, timeout=30, rediscover=False)
        self._group = group
        self._lock = threading.RLock()
        self._connection: Connection | None = None

    def _call(self, exchange: Callable[[Connection], T], effect: Effect, timeout: float | None = None) -> T:
        return self._group.call_on(self._group.client_host, partial(super()._call, exchange, effect, timeout))

    def get(self, path: str) -> Any:
        drivers = get_drivers(self.identity)

        def read(connection: Connection) -> Any:
            self._connection = connection
            connection.send("GET", path)
            response = connection.read_json()
            drivers.set_addresses(connection.drivers)
            return response

        with self._lock:
            if drivers.has_followers:  # Only a new connection notices another leader.
                self.close()
            if self._connection is not None:
                try:
                    return read(self._connection)
                except DriverError:  # The connection may be stale. A new one gives the error that any client gets.
                    self.close()
            return self._call(read, Effect.NONE)

    def close(self) -> None:
        with self._lock:
            if self._connection is not None:
                self._connection.close()
                self._connection = None
