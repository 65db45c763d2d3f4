"""Connections to a mesh, and the process-wide default connection with its fallback to local threads."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from html import escape
from typing import Any, Protocol, Self

from dask.system import CPU_COUNT
from dask.typing import Key
from distributed import Client, Future, default_client, get_client, get_worker, secede
from distributed.client import SourceCode

from computemesh import config
from computemesh.exceptions import (
    ConfigurationError,
    DriverError,
    DriverUnreachableError,
    InvalidRequirementError,
    NotConnectedError,
    RequestRejectedError,
)
from computemesh.kernel.client import dask_compat
from computemesh.kernel.client.dashboard import client_html, dashboard_url, sign_in_url
from computemesh.kernel.client.renewal import CertificateRenewer
from computemesh.kernel.client.upload_cache import UploadCache
from computemesh.kernel.client.uploads import Uploads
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
from computemesh.kernel.serialization.modules import wrap_graph
from computemesh.models.jobs import CELL_FILENAME_PREFIX
from computemesh.net.api_client import DriverClient, local_versions
from computemesh.security.credentials import Identity, find_identity, home_directory
from computemesh.security.dask_tls import MeshSecurity, client_security
from computemesh.security.delegation import delegated_identity, in_task, request_delegated_identity
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.formatting import format_count

RECONNECT_TIMEOUT = 30.0
"""Seconds to wait for a restarting scheduler."""
CONNECT_RETRY_INTERVAL = 30.0
"""Seconds between implicit connection attempts, so that not every cell waits for an unreachable mesh."""
SUBMISSION_TIMEOUT = 2.0
"""Seconds to wait for a new task to reach the scheduler. RPCs can overtake the batched stream that carries it."""
MAX_TITLE_LENGTH = 120

JobLabel = tuple[SourceCode, ...]
"""A job's ID and dashboard title, encoded as the source code that Dask sends with a graph. Empty outside notebooks."""

_job_label: ContextVar[JobLabel | None] = ContextVar("job_label", default=None)
_thread_state = threading.local()
_lock = threading.RLock()
_current: Mesh | None = None
_last_failure: tuple[float, Exception] | None = None  # Monotonic time and error of the last implicit `connect`.
_warned_local = False


class _HasKey(Protocol):
    @property
    def key(self) -> Key: ...


TaskReference = Key | _HasKey
"""A task's key, its future, or a job."""


def current_job_label() -> JobLabel:
    """Return the label set by `use_job_label`, or else the number and first line of the running cell."""
    if (label := _job_label.get()) is not None:
        return label
    shell = get_shell()
    # IPython stores the source of the running cell here. Dask reads the same attribute.
    text = str(getattr(getattr(shell, "history_manager", None), "_i00", ""))
    title = text.lstrip()[:MAX_TITLE_LENGTH].partition("\n")[0].rstrip()
    return make_job_label(shell.execution_count, title) if shell and title else ()


def make_job_label(cell_id: object, title: str) -> JobLabel:
    """Create a label from a cell's execution count or the ID of a notebook run."""
    return (SourceCode(title[:MAX_TITLE_LENGTH], 0, 0, f"{CELL_FILENAME_PREFIX}{cell_id}"),)


@contextmanager
def use_job_label(label: JobLabel) -> Iterator[None]:
    """Label the graphs submitted in this block. A background thread needs this while other cells run."""
    token = _job_label.set(label)
    try:
        yield
    finally:
        _job_label.reset(token)


class MeshClient(Client):
    """A Dask client that labels jobs, pickles local modules by value and records when it was disconnected."""

    disconnected_at: float | None = None

    def __init__(self, *args: Any, identity: Identity | None = None, **kwargs: Any) -> None:
        self._mesh_identity = identity
        super().__init__(*args, **kwargs)  # type: ignore[no-untyped-call]
        # The first connection should fail fast, but a restarting scheduler needs more time.
        dask_compat.set_reconnect_timeout(self, RECONNECT_TIMEOUT)

    @property
    def dashboard_link(self) -> str | None:
        """Link to the dashboard.

        Returns
        -------
        str or None
            On a mesh, a new link that signs one browser in as you, once and within ten minutes. On another Dask
            cluster, the link to Dask's dashboard, or None if there is no dashboard.

        Raises
        ------
        DriverError
            If the driver is unreachable or rejects your certificate.

        Examples
        --------
        >>> webbrowser.open(mesh.connect().client.dashboard_link)  # doctest: +SKIP
        """
        if self._mesh_identity is not None:
            return sign_in_url(self._mesh_identity)
        link: str | None = None
        with suppress(KeyError):
            link = super().dashboard_link
        return link

    def _repr_html_(self) -> str:
        identity = self._mesh_identity
        if identity is None:
            return str(super()._repr_html_())  # type: ignore[no-untyped-call]
        info = self.scheduler_info() if self.status == "running" else {}
        return client_html(identity.name, self.status, dashboard_url(identity), info)

    def _graph_to_futures(self, expr: Any, *args: Any, **kwargs: Any) -> Any:
        return super()._graph_to_futures(wrap_graph(expr), *args, **kwargs)  # type: ignore[no-untyped-call]

    @staticmethod
    def _get_computation_code(stacklevel: int | None = None, nframes: int = 1) -> tuple[SourceCode, ...]:
        """Add the job label to each graph. Dask passes `stacklevel` only for performance reports."""
        if stacklevel is not None:
            return Client._get_computation_code(stacklevel + 1, nframes)
        return (*current_job_label(), *Client._get_computation_code(None, nframes))

    async def _reconnect(self) -> None:
        self.disconnected_at = time.time()
        # Bypass Dask's decorator, which logs a traceback whenever a new client cancels this attempt.
        await getattr(Client._reconnect, "__wrapped__", Client._reconnect)(self)


class Mesh:
    """A connection to a mesh, to another Dask cluster or to local threads, as returned by `connect`.

    Attributes
    ----------
    identity : Identity or None
        The user's credentials. None if this is not a connection to a mesh.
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
        identity: Identity | None = None,
        address: str = "",
        local: bool = False,
        owned: bool = True,
    ) -> None:
        self.identity = identity
        self.local = local
        self._address = address
        self._owned = owned  # Whether `close` also closes the client.
        self._pid = os.getpid()
        self._client = client
        self._lock = threading.Lock()
        self._renewer: CertificateRenewer | None = None
        self._scheduler_without_plugin = ""
        self.warned_no_migration = False
        self.outputs = OutputRouter()
        self.upload_cache = UploadCache()
        self.uploads = Uploads()
        if identity is not None:
            self._renewer = _create_renewer(identity)
            self._renewer.start()

    @property
    def client(self) -> Client:
        """The Dask client. Access reconnects after a scheduler restart, and raises `DriverError` if that fails."""
        if self._pid != os.getpid():
            # The client's event loop thread does not exist after a fork, so every call would hang.
            raise RequestRejectedError(
                "A forked child process cannot use the mesh connection. Make this call in the parent."
            )
        with self._lock:
            deadline = time.monotonic() + RECONNECT_TIMEOUT
            # Only external clusters wait for Dask to reconnect. On a mesh, asking the driver for the address is faster.
            while self.identity is None and self._client.status == "connecting" and time.monotonic() < deadline:
                time.sleep(0.05)
            if self._client.status != "running":
                self._reconnect()
            return self._client

    @property
    def disconnected_at(self) -> float | None:
        """When the scheduler connection was last lost, in seconds since the epoch, or None."""
        return getattr(self._client, "disconnected_at", None)

    @property
    def closed(self) -> bool:
        """Whether the connection is permanently closed."""
        disconnected = self._client.status not in {"running", "connecting"}
        return disconnected and self.identity is None and not self._address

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
        if self.identity is not None:
            return fetch_nodes(self.identity)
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
        """Close the connection. A client that was passed to `connect` stays open.

        Examples
        --------
        >>> connection = mesh.connect()  # doctest: +SKIP
        >>> connection.close()  # doctest: +SKIP
        """
        if self._renewer is not None:
            self._renewer.stop()
        self.upload_cache.clear()
        # `Client.shutdown` of a `LocalMesh` calls this on the client's event loop, and then closes the client itself.
        if self._owned and self._client.status != "closing":
            self._client.close()
        self.identity, self._address = None, ""

    def _reconnect(self) -> None:
        if self.identity is None:
            if self.local:
                self._client = _start_local_client()
                return
            if self._address:
                disconnected_at = self.disconnected_at
                self._client = _connect_to_address(self._address, RECONNECT_TIMEOUT)
                self._client.disconnected_at = disconnected_at
                return
            raise NotConnectedError("The connection is closed. Call `mesh.connect()` to open a new one.")
        if self._renewer is not None:
            self._renewer.stop()
        old, disconnected_at = self._client, self.disconnected_at
        self._client = _connect_to_mesh(self.identity, RECONNECT_TIMEOUT)
        self._client.disconnected_at, self._client.cluster = disconnected_at, old.cluster
        dask_compat.inherit_default_config(old, self._client)
        # Closing waits for the unreachable scheduler, so do it in the background.
        threading.Thread(target=_close_stale_client, args=(old,), name="computemesh-close", daemon=True).start()
        self._renewer = _create_renewer(self.identity)
        self._renewer.start()

    def _describe_address(self) -> str:
        if self.local:
            return "local threads (no mesh)"
        address = dask_compat.get_scheduler_address(self._client)
        return f"{self.identity.driver}, scheduler {address}" if self.identity else address

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._client.status != "running":
            return f"<Mesh: {self._client.status}>"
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


def _create_renewer(identity: Identity) -> CertificateRenewer:
    # A delegated identity is a short-lived certificate with which a task acts as its user.
    return CertificateRenewer(identity, request_delegated_identity if identity.delegated and in_task() else None)


def connect(
    address: str | None = None,
    *,
    home: str | os.PathLike[str] | None = None,
    client: Client | None = None,
    timeout: float | None = None,
) -> Mesh:
    """Connect to a mesh and make it the default for this process.

    This closes the previous default connection. Other functions connect implicitly if necessary, and use local threads
    if they find no mesh.

    Parameters
    ----------
    address : str, optional
        Address of an external Dask scheduler, such as ``"tcp://10.0.0.5:8786"``. By default, use the credentials saved
        by ``mesh login`` or ``mesh up``.
    home : path-like, optional
        Directory of those credentials. The default is ``$COMPUTEMESH_HOME`` or the platform's configuration directory.
    client : distributed.Client, optional
        An existing client to use instead of `address`.
    timeout : float, optional
        Seconds to wait for a response. The default is ``notebook.connect-timeout``.

    Returns
    -------
    Mesh

    Raises
    ------
    NotConnectedError
        If there are no credentials.
    DriverError
        If the mesh is unreachable, rejects the credentials, or has a different Python or Dask version.
    ConfigurationError
        If the configuration is invalid, or both `address` and `client` are given.

    Examples
    --------
    >>> client = mesh.connect().client  # doctest: +SKIP
    """
    global _current, _last_failure
    if address is None and client is None and home is None and (mesh := _get_worker_mesh()) is not None:
        return mesh
    config.validate()
    timeout = config.get_seconds("notebook.connect-timeout") if timeout is None else float(timeout)
    with _lock:
        if client is not None:
            if address is not None:
                raise ConfigurationError("Pass either an address or a client to connect(), not both.")
            mesh = Mesh(client, owned=False)
        elif address is not None:
            mesh = Mesh(_connect_to_address(address, timeout), address=address)
        else:
            identity = delegated_identity() if home is None and in_task() else find_identity(home_directory(home))
            mesh = Mesh(_connect_to_mesh(identity, timeout), identity=identity)
        if _current is not None and _current._client is not mesh._client:
            dask_compat.inherit_default_config(_current._client, mesh._client)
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


def find_mesh() -> Mesh | None:
    """Return the current connection, use Dask's default client, or connect with the saved credentials.

    If all three fail, print the reason once and return None.
    """
    global _current, _last_failure
    if (mesh := _get_worker_mesh()) is not None:
        return mesh
    with _lock:
        existing = _get_external_client()
        if _current is not None and not _current.closed and (existing is None or not _current.local):
            return _current
        if existing is not None:
            _current = Mesh(existing, owned=False)
            return _current
        if _last_failure is None or time.monotonic() - _last_failure[0] > CONNECT_RETRY_INTERVAL:
            try:
                return connect()
            except (NotConnectedError, DriverError) as error:
                if in_task():
                    # A fallback would hide that the subtasks do not run on the mesh.
                    raise
                _last_failure = (time.monotonic(), error)
        _warn_local(_last_failure[1])
        return None


def disconnect() -> None:
    """Close the default connection and clear any recorded connection failure."""
    global _current, _last_failure, _warned_local
    with _lock:
        if _current is not None:
            _current.close()
        _current, _last_failure, _warned_local = None, None, False


def _get_worker_mesh() -> Mesh | None:
    """Return the connection for a task in a worker thread, or None elsewhere.

    The task secedes from the thread pool, so that it can wait for its subtasks. Only external Dask workers allow this,
    because a mesh worker serves several users and must not share its credentials.
    """
    try:
        worker = get_worker()
    except ValueError:
        # This includes task processes, which connect with a delegated identity.
        return None
    if isinstance(worker.security, MeshSecurity):
        raise InvalidRequirementError(
            'A task in a worker thread cannot use the mesh. Decorate it with @mesh.task(executor="process").'
        )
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
    global _warned_local
    if not _warned_local:
        _warned_local = True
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


def _connect_to_mesh(identity: Identity, timeout: float) -> MeshClient:
    driver = DriverClient(identity, timeout=timeout)
    deadline = time.monotonic() + timeout
    status = driver.status()
    while not status.scheduler:
        if time.monotonic() > deadline:
            raise DriverUnreachableError(
                f"The driver at {identity.driver} has not started its scheduler yet. Try again shortly."
            )
        time.sleep(0.1)
        status = driver.status()
    local = local_versions()
    for name in ("python", "distributed"):
        remote = getattr(status.versions, name)
        if remote != getattr(local, name):
            remedy = (
                f"Use a Python {remote} kernel"
                if name == "python"
                else f"Run `pip install {name}=={remote}` and restart the kernel"
            )
            raise RequestRejectedError(
                f"This notebook has {name} {getattr(local, name)}, but the mesh at {identity.driver} has {remote}. "
                f"The versions must match. {remedy}."
            )
    try:
        security = client_security(driver.identity, status)
        return MeshClient(status.scheduler, identity=identity, security=security, timeout=timeout)
    except OSError as error:
        raise DriverUnreachableError(
            f"The driver at {identity.driver} is reachable, but its scheduler at {status.scheduler} did not respond "
            f"within {timeout:g} s ({error}). Check whether a firewall blocks the port."
        ) from None


def _close_stale_client(client: Client) -> None:
    with log_and_suppress(OSError):
        client.close(timeout=2)
