"""A complete mesh on this machine, for trying ComputeMesh and for testing code that uses it."""

from __future__ import annotations

import atexit
import itertools
import os
import sys
import time
from collections.abc import Generator, Iterable
from html import escape
from pathlib import Path
from typing import Self

from dask.system import CPU_COUNT
from dask.utils import parse_bytes
from distributed import Client, Status
from distributed.system import MEMORY_LIMIT
from distributed.utils import NoOpAwaitable

import computemesh
from computemesh import config
from computemesh.exceptions import ClusterStartError, ConfigurationError, DriverError
from computemesh.sandbox.scheduler import ISOLATING_LAYERS
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.testing import MeshHarness
from computemesh.utils.formatting import format_count

CONNECT_TIMEOUT = 30.0
DRAIN_TIMEOUT = 600.0
MIN_NODE_MEMORY_MB = 256
UNSANDBOXED_NOTICE = (
    "This machine has no sandbox that isolates files. Tasks on this LocalMesh can read and change your files, "
    "as on a Dask LocalCluster."
)
SETTINGS = {
    # A file in the working directory must not shadow a module of the driver or an agent.
    "PYTHONSAFEPATH": "1",
    # An agent that accepts migrations listens on all interfaces.
    "DASK_COMPUTEMESH__AGENT__MIGRATION": "False",
    # The mesh listens on the loopback address and runs only this user's code, as a LocalCluster does.
    "DASK_COMPUTEMESH__AGENT__ALLOW_UNSANDBOXED": "True",
    "DASK_COMPUTEMESH__CLUSTERS__ALLOW_UNSANDBOXED": "True",
    # No other driver will adopt the schedulers.
    "DASK_COMPUTEMESH__DRIVER__SCHEDULER_ORPHAN_TIMEOUT": "0",
    # Workers stay on all nodes until the mesh is closed.
    "DASK_COMPUTEMESH__CLUSTERS__WARM_WORKERS": "1000",
    "DASK_COMPUTEMESH__CLUSTERS__IDLE_TIMEOUT": "3650 days",
}


class LocalMesh:
    """Start a driver and several nodes on this machine, like Dask's ``LocalCluster``.

    The driver and each node agent are separate processes. They listen only on the loopback address, use TLS with a new
    certificate authority, and use the sandbox if this machine has one. They stop when the mesh is closed or this Python
    process exits. Each node runs one worker of your cluster. An existing login to another mesh is not changed. Live
    migration is disabled.

    Parameters
    ----------
    n_nodes : int, default 3
        Number of nodes. They are named ``node-1``, ``node-2``, and so on.
    threads_per_node : int, default 1
        Number of tasks that each node runs at the same time.
    memory_limit : str or int, default "2GB"
        Memory of each node, in bytes or as text with a unit. ``"auto"`` splits this machine's memory evenly among
        the initial nodes, or by their share of the CPU cores if `n_nodes` is 0.
    shared_directories : iterable of path-like, optional
        Existing directories that tasks may read and write, by absolute path. The sandbox hides your other files.

    Attributes
    ----------
    home : Path
        Home directory of an ordinary user of this mesh. Pass it as ``--home`` to ``mesh`` commands.
    admin_home : Path
        Home directory of the administrator. It also holds the driver's logs.

    Raises
    ------
    ConfigurationError
        If a parameter is invalid.
    computemesh.testing.ProcessExitedError
        If the driver or an agent fails to start. The message includes the end of its log.

    Examples
    --------
    >>> import computemesh as mesh
    >>> with mesh.LocalMesh(n_nodes=2) as cluster:  # doctest: +SKIP
    ...     client = cluster.get_client()
    ...     mesh.gather(mesh.map(abs, [-1, -2]))
    [1, 2]
    """

    def __init__(
        self,
        n_nodes: int = 3,
        *,
        threads_per_node: int = 1,
        memory_limit: str | int = "2GB",
        shared_directories: Iterable[str | os.PathLike[str]] = (),
    ) -> None:
        config.validate()
        _check_count("n_nodes", n_nodes, minimum=0)
        _check_count("threads_per_node", threads_per_node, minimum=1)
        auto_memory_share = 1 / n_nodes if n_nodes else min(1, threads_per_node / CPU_COUNT)
        memory, writable = _parse_memory(memory_limit, auto_memory_share), _resolve_directories(shared_directories)
        self.status = Status.starting
        self._nodes: list[str] = []
        self._numbers = itertools.count(1)
        self._connection: computemesh.Mesh | None = None
        self._cluster: computemesh.MeshCluster | None = None
        self._sandbox: str | None = None  # Empty if there is none. None until a node has started.
        self._pid = os.getpid()
        self._harness = MeshHarness(writable=writable, environment=SETTINGS)  # Starts and stops the processes.
        self._harness.node_options = ("--dedicated", "--threads", str(threads_per_node), "--memory", f"{memory}B")
        self.home, self.admin_home = self._harness.get_home("local"), self._harness.home
        atexit.register(self.close)
        try:
            self._harness.start_driver()
            self._cluster = computemesh.MeshCluster(identity=self._harness.login("local"), timeout=CONNECT_TIMEOUT)
            self.scheduler_address = self._cluster.scheduler_address
            self.status = Status.running
            self.scale(n_nodes)
        except BaseException:
            self.close()
            raise

    @property
    def security(self) -> ClusterSecurity:
        """Dask's TLS configuration for ``Client(cluster)``."""
        return self._get_cluster().security

    @property
    def nodes(self) -> list[str]:
        """Names of the nodes whose agents are running."""
        return [name for name in self._nodes if self._harness.processes[name].poll() is None]

    @property
    def dashboard_link(self) -> str:
        """A new link that signs one browser in to the dashboard, once and within ten minutes. Empty after `close`."""
        if self.status != Status.running:
            return ""  # Dask reads this property to display a closed client.
        return self._get_cluster().dashboard_link

    def get_client(self) -> Client:
        """Make this mesh the default for Dask, ``mesh.submit`` and ``%%mesh``.

        Like `computemesh.connect`, this closes an earlier connection to another mesh.

        Returns
        -------
        distributed.Client
            A client with an ordinary user's permissions. Its ``cluster`` is this object. `close` closes it.

        Examples
        --------
        >>> cluster.get_client().submit(pow, 2, 10).result()  # doctest: +SKIP
        1024
        """
        cluster = self._get_cluster()
        if self._connection is None or self._connection.closed:
            self._connection = computemesh.connect(cluster)
            self._connection.client.cluster = self
        return self._connection.client

    def scale(self, n: int) -> None:
        """Start or stop nodes, and wait until the change is complete.

        Parameters
        ----------
        n : int
            The new number of nodes. The newest nodes stop first. If any node remains, they are drained: their running
            tasks finish and their results are copied.

        Raises
        ------
        RequestRejectedError
            If a node is not drained within ten minutes. That node keeps running, but accepts no new tasks.
        computemesh.testing.ProcessExitedError
            If an agent fails to start. No node is added.

        Examples
        --------
        >>> cluster.scale(4)  # doctest: +SKIP
        """
        cluster = self._get_cluster()
        _check_count("n", n, minimum=0)
        self._nodes = self.nodes  # Forget the nodes whose agents have exited.
        while len(self._nodes) > n:
            if n:
                # Scattered data cannot be recomputed, so results move to the remaining nodes first.
                drain = f"/v1/nodes/{self._nodes[-1]}/drain"
                self._harness.api.post(drain, {"timeout": DRAIN_TIMEOUT}, timeout=DRAIN_TIMEOUT + CONNECT_TIMEOUT)
            self._harness.stop(self._nodes.pop())
        added = [f"node-{next(self._numbers)}" for _ in range(n - len(self._nodes))]
        try:
            for name in added:
                self._harness.enroll_node(name)
            cluster.adapt(minimum=n)
            self._harness.start_nodes(*added)
            if added:
                self._wait_for_workers(cluster, added)
        except BaseException:
            self._harness.terminate(added)
            raise
        self._nodes += added
        if added and self._sandbox is None:
            sandbox = self._harness.node(added[0])["info"]["sandbox"].partition(" ")[0]
            isolated = sandbox in ISOLATING_LAYERS and self._harness.api.status().scheduler_sandbox in ISOLATING_LAYERS
            self._sandbox = sandbox if isolated else ""
            if not isolated:
                print(UNSANDBOXED_NOTICE, file=sys.stderr)

    def _wait_for_workers(self, cluster: computemesh.MeshCluster, nodes: list[str]) -> None:
        # Workers of killed nodes are listed for some more seconds, so counting workers is not enough.
        while missing := set(nodes) - cluster.workers.keys():
            failed_nodes = cluster.describe().failed_nodes
            for name in missing:
                self._harness.check_running(name)
                if name in failed_nodes:
                    raise ClusterStartError(f"Node {name} cannot start a worker: {failed_nodes[name]}")
            time.sleep(0.05)

    def kill_node(self, name: str) -> None:
        """Kill all processes of a node without notice, to test how a computation handles the failure.

        Parameters
        ----------
        name : str
            One of `nodes`.

        Raises
        ------
        ConfigurationError
            If no running node has this name.

        Examples
        --------
        >>> cluster.kill_node("node-1")  # doctest: +SKIP
        """
        if name not in self.nodes:
            raise ConfigurationError(f"No running node is named {name!r}. Choose one of {self.nodes}.")
        self._nodes.remove(name)
        self._harness.kill(name)

    def close(self) -> NoOpAwaitable:
        """Stop all processes and remove their files. A second call does nothing.

        Examples
        --------
        >>> cluster.close()  # doctest: +SKIP
        """
        # A forked child inherits the exit handler, but does not own the mesh.
        if os.getpid() == self._pid:
            self.status = Status.closed
            atexit.unregister(self.close)
            self._nodes.clear()
            try:
                if self._connection is not None:
                    self._connection.close()
                if self._cluster is not None:
                    self._cluster.close()
            finally:
                self._harness.close()
        return NoOpAwaitable()  # `Client.shutdown` awaits the result.

    def _get_cluster(self) -> computemesh.MeshCluster:
        if self.status != Status.running or self._cluster is None:
            raise ConfigurationError("This LocalMesh is closed. Create a new one.")
        return self._cluster

    def __await__(self) -> Generator[None, None, Self]:
        # `Client(cluster)` awaits the cluster.
        yield from ()
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self.status != Status.running:
            return f"<LocalMesh: {self.status.name}>"
        nodes = self.nodes
        summary = f"{self._harness.address}, {format_count(len(nodes), 'node')}"
        try:
            self._harness.api.status()
            if nodes:
                summary += f", sandbox: {self._sandbox}" if self._sandbox else ", unsandboxed"
        except DriverError:
            summary += ", driver unreachable"
        return f"<LocalMesh: {summary}>"

    def _repr_html_(self) -> str:
        return f"<code>{escape(repr(self))}</code>"


def _check_count(name: str, value: object, minimum: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"Invalid {name}={value!r}. Use an integer of at least {minimum}.")


def _parse_memory(value: str | int, share: float) -> int:
    try:
        size = int(MEMORY_LIMIT * share if value == "auto" else parse_bytes(value))
    except (AttributeError, ValueError):
        size = 0
    if size < MIN_NODE_MEMORY_MB * 10**6:
        raise ConfigurationError(
            f"Invalid memory_limit={value!r}. Use a size of at least {MIN_NODE_MEMORY_MB}MB, such as '2GB'."
        )
    return size


def _resolve_directories(values: Iterable[str | os.PathLike[str]]) -> list[Path]:
    paths = [Path(path).expanduser().resolve() for path in ([values] if isinstance(values, str | Path) else values)]
    for path in paths:
        if not path.is_dir():
            raise ConfigurationError(f"The shared directory {path} does not exist. Create it first.")
    return paths
