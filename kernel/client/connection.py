"""Connections to a mesh, and the process-wide default connection with its fallback to local threads."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from html import escape
from typing import Any, Protocol, Self

from dask.system import CPU_COUNT
from dask.typing import Key
from distributed import Client, Future, Status, default_client, get_client, get_worker, secede

from computemesh import config
from computemesh.exceptions import (
    AuthenticationError,
    ConfigurationError,
    DriverError,
    DriverUnreachableError,
    InvalidRequirementError,
    NotConnectedError,
    RequestRejectedError,
)
from computemesh.kernel.client import dask_compat
from computemesh.kernel.client.cluster import MeshCluster
from computemesh.kernel.client.dask_client import RECONNECT_TIMEOUT, MeshClient, connect_to_cluster
from computemesh.kernel.client.upload_cache import UploadCache
from computemesh.kernel.client.uploads import Uploads
from computemesh.kernel.display.cluster import count_workers, describe_wait
from computemesh.kernel.display.reports import (
    NodeList,
    Placement,
    fetch_nodes,
    placement_from_dask,
    placement_from_plugin,
    rows_from_dask,
    rows_from_plugin,
)
from computemesh.kernel.display.stream import OutputRouter
from computemesh.kernel.remote.context import get_shell
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE, get_task_security, secede_task
from computemesh.security.credentials import Identity
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.formatting import format_count

CONNECT_RETRY_INTERVAL = 30.0
"""Seconds between implicit connection attempts, so that not every cell waits for an unreachable mesh."""
SUBMISSION_TIMEOUT = 2.0
"""Seconds to wait for a new task to reach the scheduler. RPCs can overtake the batched stream that carries it."""
NODE_CACHE_DURATION = 2.0
"""Seconds for which `Mesh.count_slots` reuses the list of nodes."""

_thread_state = threading.local()
_lock = threading.RLock()
_current: Mesh | None = None
_task_mesh: Mesh | None = None  # Only in task processes.
_last_failure: tuple[float, Exception] | None = None  # Monotonic time and error of the last implicit `connect`.
_local_warning: int | None = None


class _HasKey(Protocol):
    @property
    def key(self) -> Key: ...


TaskReference = Key | _HasKey
"""A task's key, its future, or a job."""


class Mesh:
    """A connection to a mesh, to another Dask cluster or to local threads, as returned by `connect`.

    Attributes
    ----------
    cluster : MeshCluster or None
        Your cluster. None if this is not a connection to a mesh, and inside a task.
    local : bool
        Whether tasks run on threads of this process because no mesh was found.

    Examples
    --------
    >>> with mesh.connect() as connection:  # doctest: +SKIP
    ...     connection.client.submit(pow, 2, 10).result()
    1024
    """

    def __init__(
        self,
        client: Client,
        *,
        address: str = "",
        local: bool = False,
        owned: bool = True,
        owns_cluster: bool = False,
    ) -> None:
        self.cluster = client.cluster if isinstance(client.cluster, MeshCluster) else None
        self.local = local
        self._address = address
        self._owned = owned  # Whether `close` also closes the client.
        self._owns_cluster = owns_cluster
        self._pid = os.getpid()
        self._client = client
        self._lock = threading.Lock()
        self._cached_slots = (0.0, 0)  # Monotonic expiration time and count.
        self._scheduler_without_plugin = ""
        self.warned_no_migration = False
        self.outputs = OutputRouter()
        self.upload_cache = UploadCache()
        self.uploads = Uploads()

    @property
    def identity(self) -> Identity | None:
        """Your credentials for the driver, or None if there is no `cluster`."""
        return None if self.cluster is None else self.cluster.identity

    @property
    def client(self) -> Client:
        """The Dask client. Access reconnects, replaces a stopped cluster, and raises `DriverError` if that fails."""
        if self._pid != os.getpid():
            # The client's event loop thread does not exist after a fork, so every call would hang.
            raise RequestRejectedError(
                "A forked child process cannot use the mesh connection. Make this call in the parent."
            )
        with self._lock:
            deadline = time.monotonic() + RECONNECT_TIMEOUT
            # Only external clusters wait for Dask to reconnect. On a mesh, the driver knows when to connect.
            while self.cluster is None and self._client.status == "connecting" and time.monotonic() < deadline:
                time.sleep(0.05)
            if self._client.status != "running":
                self._reconnect()
            return self._client

    @property
    def closed(self) -> bool:
        """Whether the connection is permanently closed."""
        if self.cluster is not None and self._owned:
            return bool(self.cluster.status != Status.running)
        return self._client.status not in {"running", "connecting"} and not self._address

    @property
    def reconnecting(self) -> bool:
        """Whether the connection is interrupted. Calls wait until it is resumed or the grace period has ended."""
        return self.cluster is not None and self.cluster.session.reconnecting

    def update_environment(self) -> None:
        """Install the packages that were added to this interpreter on the cluster, and wait for that.

        :meta private:
        """
        if self.cluster is not None:
            self.cluster.session.update_environment()

    def explain_wait(self) -> str:
        """Return the build or the lack of slots that delays new tasks, if any, and report failed nodes.

        :meta private:
        """
        if self.cluster is None:
            return ""
        info = self.cluster.session.try_refresh()
        self.cluster.session.report_failed_nodes()
        return describe_wait(info)

    def count_slots(self) -> int:
        """Return how many tasks can run at once, at least 1. On a mesh, this includes nodes without a worker yet.

        :meta private:
        """
        if self.cluster is not None and time.monotonic() >= self._cached_slots[0]:
            with log_and_suppress(DriverError):
                cores = sorted((max(1, int(row.cores)) for row in self._fetch_nodes() if row.available), reverse=True)
                slots = sum(cores[: self.cluster.session.info.options.maximum])
                self._cached_slots = (time.monotonic() + NODE_CACHE_DURATION, slots)
        return max(1, self._cached_slots[1], sum(self.client.nthreads().values()))

    def nodes(self) -> NodeList:
        """List the nodes, like `computemesh.nodes`.

        Returns
        -------
        NodeList

        Examples
        --------
        >>> mesh.connect().nodes().names  # doctest: +SKIP
        ('node-1', 'node-2')
        """
        nodes = self._fetch_nodes()
        nodes.refresh = self._fetch_nodes
        return nodes

    def _fetch_nodes(self) -> NodeList:
        if self.cluster is not None:
            return fetch_nodes(self.cluster.identity, self.cluster.session.try_refresh())
        response = self.call_plugin("mesh_nodes")
        info = self.client.scheduler_info(n_workers=-1)
        if response is not None:
            return NodeList(rows_from_plugin(response, info))
        return NodeList(rows_from_dask(info, self.local))

    def _get_connection(self, task: object) -> Mesh:
        """Return the connection that `task` was submitted on. A future can belong to another cluster."""
        client = task.client if isinstance(task, Future) else None
        if client is None or client is self._client or client.status != "running":
            return self
        return Mesh(client, owned=False)

    def query_task(self, task: TaskReference, operation: str) -> Any:
        """Like `call_plugin`, but for one task, which may not have reached the scheduler yet.

        :meta private:
        """
        if isinstance(task, list):
            raise InvalidRequirementError(
                f"Expected one task, but got a list of {len(task)}. Pass a single item, such as futures[0]."
            )
        key, deadline = str(getattr(task, "key", task)), time.monotonic() + SUBMISSION_TIMEOUT
        connection = self._get_connection(task)
        while True:
            response = connection.call_plugin(operation, key=key)
            if not _is_in_flight(task, response) or time.monotonic() >= deadline:
                return response
            time.sleep(0.02)

    def why(self, task: TaskReference) -> Placement:
        """Explain a task's placement, like `computemesh.why`.

        Parameters
        ----------
        task : Future, Job or Key
            The task. A job stands for its first task.

        Returns
        -------
        Placement

        Examples
        --------
        >>> connection = mesh.connect()  # doctest: +SKIP
        >>> connection.why(mesh.submit(pow, 2, 10)).chosen  # doctest: +SKIP
        'node-1'
        """
        response, key = self.query_task(task, "mesh_why"), str(getattr(task, "key", task))
        if response is not None:
            return placement_from_plugin(key, response)
        connection = self._get_connection(task)
        if connection.local:
            return Placement(key, f"{key} runs on local threads, because no mesh is connected.")
        client = connection.client
        who_has = dask_compat.call_scheduler(client, "who_has", keys=[getattr(task, "key", task)])
        info = client.scheduler_info(n_workers=-1)
        return placement_from_dask(key, [address for addresses in who_has.values() for address in addresses], info)

    def call_plugin(self, operation: str, **kwargs: object) -> Any:
        """Call an RPC handler of the scheduler plugin. Return None if the scheduler has no plugin.

        :meta private:
        """
        client = self.client
        scheduler = dask_compat.get_scheduler_address(client)
        if self._scheduler_without_plugin == scheduler:
            return None
        response = dask_compat.call_scheduler(client, operation, **kwargs)
        if response is None:
            # Dask logs a warning for each unknown operation, so do not call it again.
            self._scheduler_without_plugin = scheduler
        return response

    def close(self) -> None:
        """Close the connection. A client or cluster that was passed to `connect` stays open.

        Examples
        --------
        >>> connection = mesh.connect()  # doctest: +SKIP
        >>> connection.close()  # doctest: +SKIP
        """
        self.upload_cache.clear()
        # `Client.shutdown` of a `LocalMesh` calls this on the client's event loop, and then closes the client itself.
        if self._owned and self._client.status != "closing":
            self._client.close()
        if self.cluster is not None and self._owns_cluster:
            self.cluster.close()
        self.cluster, self._address = None, ""

    def _reconnect(self) -> None:
        old = self._client
        if self.local:
            self._client = _start_local_client()
        elif self._address:
            security = old.security if isinstance(old.security, ClusterSecurity) else None
            self._client = (
                _connect_task(security) if security else _connect_to_address(self._address, RECONNECT_TIMEOUT)
            )
        elif self.cluster is not None and self._owned:
            self._client = self.cluster.create_client(restart=True)
            self._client.cluster = old.cluster  # This can be a `LocalMesh`.
            # Closing waits for the unreachable scheduler, so do it in the background.
            threading.Thread(target=_close_stale_client, args=(old,), name="computemesh-close", daemon=True).start()
        else:
            raise NotConnectedError("The connection is closed. Call `mesh.connect()` to open a new one.")

    def _describe_address(self) -> str:
        if self.local:
            return "local threads (no mesh)"
        if self.cluster is not None:
            return f"{self.cluster.identity.driver}, cluster {self.cluster.id}"
        return dask_compat.get_scheduler_address(self._client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._client.status != "running":
            return f"<Mesh: {self._client.status}>"
        if self.reconnecting:
            return f"<Mesh: {self._describe_address()}, reconnecting>"
        if self.cluster is not None:
            info = self.cluster.session.try_refresh()
            size = f"{format_count(count_workers(info), 'worker')}, {format_count(info.slots, 'slot')}"
            return f"<Mesh: {self._describe_address()}, {size}>"
        workers = self._client.scheduler_info(n_workers=-1)["workers"].values()
        slots = sum(worker["nthreads"] for worker in workers)
        return f"<Mesh: {self._describe_address()}, {format_count(len(workers), 'node')}, {slots} slots>"

    def _repr_html_(self) -> str:
        try:
            table = self.nodes()._repr_html_()
        except DriverError as error:
            table = f"<p>{escape(str(error))}</p>"
        return f"<p><b>Mesh</b> · {escape(self._describe_address())}</p>{table}"


def _is_in_flight(task: TaskReference, response: dict[str, object] | None) -> bool:
    return response is not None and response.get("state") == "unknown" and getattr(task, "status", None) == "pending"


def connect(
    address: str | MeshCluster | None = None,
    *,
    home: str | os.PathLike[str] | None = None,
    client: Client | None = None,
    environment: str | None = None,
    timeout: float | None = None,
) -> Mesh:
    """Connect to a mesh and make it the default for this process.

    This starts your cluster or reuses the running one, and closes the previous default connection. Other functions
    connect implicitly if necessary, and use local threads if they find no mesh. Inside a task, this returns a
    connection to the task's cluster.

    Parameters
    ----------
    address : str or MeshCluster, optional
        A cluster, or the address of an external Dask scheduler, such as ``"tcp://10.0.0.5:8786"``. By default, use the
        credentials saved by ``mesh login`` or ``mesh up``.
    home : path-like, optional
        Directory of those credentials. The default is ``$COMPUTEMESH_HOME`` or the platform's configuration directory.
    client : distributed.Client, optional
        An existing client to use instead of `address`.
    environment : str, optional
        The name of an environment from ``mesh env create``, to use instead of this interpreter's packages. The default
        is ``environments.name``. It cannot be combined with `address` or `client`.
    timeout : float, optional
        Seconds to wait for a response. The default is ``notebook.connect-timeout``.

    Returns
    -------
    Mesh

    Raises
    ------
    NotConnectedError
        If there are no credentials.
    ClusterStartError
        If your environment cannot be built on the mesh, or the scheduler does not start.
    DriverError
        If the mesh is unreachable, rejects the credentials, or refuses the cluster because of a quota.
    ConfigurationError
        If the configuration is invalid, or both `address` and `client` are given.

    Examples
    --------
    >>> client = mesh.connect().client  # doctest: +SKIP
    """
    global _current, _last_failure
    if all(value is None for value in (address, client, home, environment)) and (mesh := _get_task_mesh()) is not None:
        return mesh
    if environment is not None and (address is not None or client is not None):
        raise ConfigurationError("An existing cluster keeps its environment. Pass only `environment` to connect().")
    config.validate()
    timeout = config.get_seconds("notebook.connect-timeout") if timeout is None else float(timeout)
    with _lock:
        if client is not None:
            if address is not None:
                raise ConfigurationError("Pass either an address or a client to connect(), not both.")
            mesh = Mesh(client, owned=False)
        elif isinstance(address, MeshCluster):
            # The previous connection must not close the cluster if it has created it.
            inherited = _current is not None and _current.cluster is address and _current._owns_cluster
            mesh = Mesh(address.create_client(), owns_cluster=inherited)
            if _current is not None and inherited:
                _current._owns_cluster = False
        elif address is not None:
            mesh = Mesh(_connect_to_address(address, timeout), address=address)
        else:
            cluster = MeshCluster(home=home, environment=environment, timeout=timeout)
            try:
                mesh = Mesh(cluster.create_client(), owns_cluster=True)
            except BaseException:
                cluster.close()
                raise
        if _current is not None and _current._client is not mesh._client:
            if client is not None and not _current.closed:
                dask_compat.inherit_default_config(_current._client, client)
            if not (_current.local and _current._client.futures):  # Closing would cancel these futures.
                _current.close()
        _current, _last_failure = mesh, None
        return mesh


def get_mesh() -> Mesh:
    """Return the result of `find_mesh`, or fall back to local threads."""
    global _current
    with _lock:
        mesh = find_mesh()
        if mesh is None:
            _current = mesh = Mesh(_start_local_client(), local=True)
        return mesh


def find_mesh(adopt: bool = True) -> Mesh | None:
    """Return the current connection, use Dask's default client, or connect with the saved credentials.

    If there is no mesh to reach, print the reason, and return None or the connection to local threads.
    If a mesh cannot start the cluster, raise.
    Without `adopt`, ignore the clients that the user has created.
    """
    global _current, _last_failure
    if (mesh := _get_task_mesh()) is not None:
        return mesh
    with _lock:
        existing = _get_external_client() if adopt else None
        if _current is not None and not _current.closed and not _current.local and (adopt or _current._owned):
            return _current
        if existing is not None:
            _current = Mesh(existing, owned=False)
            return _current
        if _last_failure is None or time.monotonic() - _last_failure[0] > CONNECT_RETRY_INTERVAL:
            try:
                return connect()
            except (NotConnectedError, DriverUnreachableError, AuthenticationError) as error:
                _last_failure = (time.monotonic(), error)
        _warn_local(_last_failure[1])
        return _current if _current is not None and _current.local and not _current.closed else None


def get_open_mesh() -> Mesh | None:
    """Return the connection that `find_mesh` would return without connecting. Local threads do not count."""
    if (mesh := _get_task_mesh()) is not None:
        return mesh
    with _lock:
        if _current is not None and not _current.closed and not _current.local:
            return _current
        return None if _get_external_client() is None else find_mesh()


def disconnect() -> None:
    """Close the default connection and clear any recorded connection failure."""
    global _current, _last_failure, _local_warning
    with _lock:
        if _current is not None:
            _current.close()
        _current, _last_failure, _local_warning = None, None, None


def _get_task_mesh() -> Mesh | None:
    """Return the connection to the cluster that runs this task, or None outside a task.

    The task gives up its slot, so that it can wait for its subtasks.
    """
    global _task_mesh
    try:
        worker = get_worker()
    except ValueError:
        if not os.environ.get(CREDENTIALS_VARIABLE):
            return None
        # This is a task process, or a process that a task has started, such as a notebook's kernel.
        secede_task()
        with _lock:
            if _task_mesh is None or _task_mesh.closed or _task_mesh._pid != os.getpid():
                security = get_task_security()
                if security is not None:
                    _task_mesh = Mesh(_connect_task(security), address=security.scheduler_address)
            return _task_mesh
    key = worker.get_current_task()
    if getattr(_thread_state, "key", None) != key:
        _thread_state.mesh, _thread_state.key = Mesh(get_client(), owned=False), key
        secede()
    mesh: Mesh = _thread_state.mesh
    return mesh


def _get_external_client() -> Client | None:
    """Return Dask's default client, unless it is asynchronous or belongs to the current connection."""
    try:
        client = default_client()
    except ValueError:
        return None
    is_current = _current is not None and client is _current._client
    return None if is_current or client.asynchronous else client


def _warn_local(error: Exception) -> None:
    """Say that work runs locally: once without a login, and otherwise once per cell, or each second in a script."""
    global _local_warning
    if isinstance(error, NotConnectedError):
        period = -1
    else:
        period = int(time.monotonic()) if (shell := get_shell()) is None else shell.execution_count
    if period != _local_warning:
        _local_warning = period
        print(f"No mesh is available. Running on local threads. {error}", file=sys.stderr)


def _start_local_client() -> Client:
    return Client(
        processes=False,
        n_workers=1,
        threads_per_worker=CPU_COUNT,
        dashboard_address="127.0.0.1:0",
        silence_logs=logging.CRITICAL,
        set_as_default=False,
    )


def _connect_to_address(address: str, timeout: float) -> MeshClient:
    try:
        return MeshClient(address, timeout=timeout)
    except (OSError, ValueError) as error:
        raise DriverUnreachableError(
            f"Cannot connect to a Dask scheduler at {address} within {timeout:g} s ({error}). "
            "Check the address and that the scheduler is running."
        ) from None


def _connect_task(security: ClusterSecurity) -> MeshClient:
    # The name tells the scheduler that this client must not keep the cluster running.
    # As in a worker's thread, results do not pass through the scheduler.
    return connect_to_cluster(security, name="worker-task", direct_to_workers=True)


def _close_stale_client(client: Client) -> None:
    with log_and_suppress(OSError):
        client.close(timeout=2)
