"""The notebook's connection to a mesh: found, opened, kept and, where there is none, replaced by local threads."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from distributed import Client, Future, default_client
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
from computemesh.kernel.serialization.modules import wrap_graph
from computemesh.models.jobs import CELL_FILENAME_PREFIX
from computemesh.security.credentials import Identity, find_identity, home_directory
from computemesh.security.delegation import delegated_identity, in_task, request_delegated_identity

# Which cell or notebook sends work: on the mesh's screens its first line, or its path, is what the job is called.


LONGEST = 120
"""Characters of a line that are sent."""
Cell = tuple[SourceCode, ...]
"""As Dask's clients tell it with a graph; empty outside of notebooks."""
_told: ContextVar[Cell | None] = ContextVar("told", default=None)


def current_job_label() -> Cell:
    """Return the cell that runs, or the one that `sent_by` names."""
    if (told := _told.get()) is not None:
        return told
    module = sys.modules.get("IPython")
    shell: Any = module.get_ipython() if module is not None else None
    # What IPython keeps as the input of the cell that runs; Dask reads it there too.
    text = str(getattr(getattr(shell, "history_manager", None), "_i00", ""))
    first = text.lstrip()[:LONGEST].partition("\n")[0].rstrip()
    return make_job_label(shell.execution_count, first) if first else ()


def make_job_label(cell: object, title: str) -> Cell:
    """Return a cell by its number, or a whole notebook by its run."""
    return (SourceCode(title[:LONGEST], 0, 0, f"{CELL_FILENAME_PREFIX}{cell}"),)


@contextmanager
def use_job_label(cell: Cell) -> Iterator[None]:
    """Let what is sent here be `cell`'s: threads go on with its work while other cells run."""
    before = _told.set(cell)
    try:
        yield
    finally:
        _told.reset(before)


# A task in a worker's thread that itself uses the mesh: on a plain Dask cluster it may, as with Dask's own client.


_state = threading.local()


def own_of_thread_task() -> Mesh | None:
    """Return the mesh as the task of this thread may use it; None outside such a task.

    The task's slot is given to others from then on: it may wait for them.

    Raises:
        InvalidRequirementError: it runs on a node of a mesh, whose worker serves many users and lends none of them its name.
    """
    import distributed

    from computemesh.security.dask_tls import MeshSecurity

    try:
        worker = distributed.get_worker()
    except ValueError:
        # Outside a task, and in a capsule, which asks for a right of its own.
        return None
    if isinstance(worker.security, MeshSecurity):
        raise InvalidRequirementError(
            "This task runs in a thread of its node, where it cannot use the mesh itself: give it a process of its "
            'own, with @mesh.task(executor="process")'
        )
    key = worker.get_current_task()
    if getattr(_state, "key", None) != key:
        _state.mesh, _state.key = Mesh(distributed.get_client(), owned=False), key
        distributed.secede()
    found: Mesh = _state.mesh
    return found


RECONNECT_SECONDS = 30.0
"""How long work waits for a scheduler that is being restarted."""
NO_MESH_SECONDS = 30.0
"""How long a failed search for a mesh is remembered, so that each cell does not wait anew."""
SUBMITTED_WITHIN = 2.0
"""Seconds that a task which was just submitted may take until the scheduler knows it: questions overtake it."""


class MeshClient(Client):
    """Dask's client, which remembers when its scheduler went away."""

    disconnected_at: float | None = None

    def __init__(self, *args: Any, identity: Identity | None = None, **kwargs: Any) -> None:
        self._mesh_identity = identity
        super().__init__(*args, **kwargs)  # type: ignore[no-untyped-call]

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
    def _get_computation_code(stacklevel: int | None = None, nframes: int = 1) -> Any:
        """Tell with each graph which cell sends it; called by Dask, for its reports with a `stacklevel`."""
        if stacklevel is not None:
            return Client._get_computation_code(stacklevel + 1, nframes)
        return (*current_job_label(), *Client._get_computation_code(None, nframes))

    async def _reconnect(self) -> None:
        self.disconnected_at = time.time()
        # Dask's own is wrapped to print a traceback when it is called off, as it is each time a new client takes over.
        await getattr(Client._reconnect, "__wrapped__", Client._reconnect)(self)


class Mesh:
    """A connection to a mesh, to any Dask cluster, or to threads of this process.

    Made by `connect`; ``client`` is the Dask client behind it, for all that Dask can do.
    """

    def __init__(
        self,
        client: Any,
        *,
        identity: Identity | None = None,
        address: str = "",
        local: bool = False,
        owned: bool = True,
    ) -> None:
        self.identity = identity
        self.local = local
        self._address = address
        self._owned = owned
        self._pid = os.getpid()
        self._client = client
        self._lock = threading.Lock()
        self._renewal: CertificateRenewer | None = None
        self._without_plugin = ""
        self.warned_no_migration = False
        """Whether the user knows that running tasks cannot move."""
        self.outputs = OutputRouter()
        self.upload_cache = UploadCache()
        self.uploads: Any = Uploads()
        if identity is not None:
            self._renewal = _renewal_of(identity)
            self._renewal.start()

    @property
    def client(self) -> Any:
        """The Dask client, reconnected if its scheduler was restarted.

        Raises:
            DriverError: the mesh cannot be reached any more.
        """
        if self._pid != os.getpid():
            # The client's event loop thread does not exist after a fork, so every call would hang.
            raise RequestRejectedError(
                "A forked child process cannot use the mesh connection. Make this call in the parent."
            )
        with self._lock:
            deadline = time.monotonic() + RECONNECT_SECONDS
            # With a driver to ask, a new client is open before Dask's has waited for its old address long enough.
            while self.identity is None and self._client.status == "connecting" and time.monotonic() < deadline:
                time.sleep(0.05)
            if self._client.status != "running":
                self._reopen()
            return self._client

    @property
    def disconnected_at(self) -> float | None:
        """When the scheduler last went away (seconds since the epoch), None if it never did."""
        return getattr(self._client, "disconnected_at", None)

    @property
    def closed(self) -> bool:
        """Whether the connection has been closed and nothing can reopen it."""
        gone = self._client.status not in {"running", "connecting"}
        return gone and self.identity is None and not self._address

    def nodes(self) -> NodeList:
        """Return the mesh's nodes, as a list that shows itself as a table, live for a while in a notebook."""
        found = self._nodes()
        found.refresh = self._nodes
        return found

    def _nodes(self) -> NodeList:
        if self.identity is not None:
            return fetch_nodes(self.identity)
        answer = self.call_plugin("mesh_nodes")
        info = self.client.scheduler_info(n_workers=-1)
        if answer is not None:
            return NodeList(rows_from_plugin(answer, info))
        return NodeList(rows_from_dask(info, self.local))

    def _owner_of(self, task: object) -> Mesh:
        """Return the connection that `task` was submitted on. A future can belong to another cluster."""
        client = task.client if isinstance(task, Future) else None
        if client is None or client is self._client or client.status != "running":
            return self
        return Mesh(client, owned=False)

    def query_task(self, task: Any, question: str) -> Any:
        """Ask the plugin about the task of a key, future or job; None where there is no plugin."""
        if isinstance(task, list):
            raise InvalidRequirementError(
                f"This asks about one task, and was given a list of {len(task)}: give one, such as x[0]"
            )
        key, deadline = str(getattr(task, "key", task)), time.monotonic() + SUBMITTED_WITHIN
        owner = self._owner_of(task)
        while _on_its_way(task, answer := owner.call_plugin(question, key=key)) and time.monotonic() < deadline:
            time.sleep(0.02)
        return answer

    def why(self, task: Any) -> Placement:
        """Explain where the task of a key, future or job runs, or why it does not."""
        answer, key = self.query_task(task, "mesh_why"), str(getattr(task, "key", task))
        if answer is not None:
            return placement_from_plugin(key, answer)
        owner = self._owner_of(task)
        if owner.local:
            return Placement(key, f"{key} runs on threads of this process: there is no mesh")
        client = owner.client
        holders = client.sync(client.scheduler.who_has, keys=[getattr(task, "key", task)])
        info = client.scheduler_info(n_workers=-1)
        return placement_from_dask(key, [where for place in holders.values() for where in place], info)

    def call_plugin(self, question: str, **arguments: Any) -> Any:
        """Ask the plugin in the scheduler; None where there is no plugin."""
        client = self.client
        scheduler = client.scheduler.address
        if self._without_plugin == scheduler:
            return None

        async def asked() -> Any:
            return await getattr(client.scheduler, question)(**arguments)

        answer = client.sync(asked)
        if answer is None:
            # Dask answers an unknown question with None and logs it; one such line is enough.
            self._without_plugin = scheduler
        return answer

    def close(self) -> None:
        """Close the connection; what others opened stays open."""
        if self._renewal is not None:
            self._renewal.stop()
        self.upload_cache.clear()
        # `Client.shutdown` of a `LocalMesh` calls this on the client's event loop, and then closes the client itself.
        if self._owned and self._client.status != "closing":
            self._client.close()
        self.identity, self._address = None, ""

    def _reopen(self) -> None:
        if self.identity is None:
            if self.local:
                self._client = _local_client()
                return
            if self._address:
                disconnected_at = self.disconnected_at
                self._client = _open_address(self._address, RECONNECT_SECONDS)
                self._client.disconnected_at = disconnected_at
                return
            raise NotConnectedError(
                "The connection to this Dask cluster was closed: connect again with `mesh.connect(...)`"
            )
        if self._renewal is not None:
            self._renewal.stop()
        old, disconnected_at = self._client, self.disconnected_at
        self._client = _open(self.identity, RECONNECT_SECONDS)
        self._client.disconnected_at, self._client.cluster = disconnected_at, old.cluster
        dask_compat.inherit_default_config(old, self._client)
        # Its futures are lost already and say so; closing waits for a scheduler that is gone, so not here.
        threading.Thread(target=_closed, args=(old,), name="computemesh-close", daemon=True).start()
        self._renewal = _renewal_of(self.identity)
        self._renewal.start()

    def _where(self) -> str:
        if self.local:
            return "threads of this process (no mesh)"
        address = self._client.scheduler.address if self._client.scheduler else "closed"
        return f"{self.identity.driver}, scheduler {address}" if self.identity else address

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._client.status != "running":
            return f"<Mesh: {self._client.status}>"
        workers = self._client.scheduler_info(n_workers=-1)["workers"].values()
        slots = sum(worker["nthreads"] for worker in workers)
        return f"<Mesh: {self._where()}, {len(workers)} node{'s' * (len(workers) != 1)}, {slots} slots>"

    def _repr_html_(self) -> str:
        from html import escape

        try:
            table = self.nodes()._repr_html_()
        except DriverError as error:
            table = f"<p>{escape(str(error))}</p>"
        return f"<p><b>Mesh</b> · {escape(self._where())}</p>{table}"


def _on_its_way(task: Any, answer: Any) -> bool:
    """Return whether the scheduler does not know `task`, a future, yet."""
    return bool(answer) and answer.get("state") == "unknown" and getattr(task, "status", None) == "pending"


def _renewal_of(identity: Identity) -> CertificateRenewer:
    return CertificateRenewer(identity, request_delegated_identity if identity.delegated and in_task() else None)


_lock = threading.RLock()
_current: Mesh | None = None
_failed: tuple[float, Exception] | None = None
_said_local = False


def connect(
    address: str | None = None,
    *,
    home: str | os.PathLike[str] | None = None,
    client: Any = None,
    timeout: float | None = None,
) -> Mesh:
    """Connect this process to a mesh and make it the default for all that follows.

    Args:
        address: a Dask scheduler of your own, such as ``tcp://10.0.0.5:8786``; by default the mesh that
            ``mesh login`` or ``mesh up`` made known on this machine.
        home: where ComputeMesh keeps its files; by default ``$COMPUTEMESH_HOME`` or the platform's config folder.
        client: an open `distributed.Client` to use.
        timeout: seconds to wait for an answer (``notebook.connect-timeout``).

    Raises:
        NotConnectedError: no mesh is known here; says how to log in.
        DriverError: it does not answer, or does not let us in.
    """
    global _current, _failed
    if address is None and client is None and home is None and (own := own_of_thread_task()) is not None:
        return own
    config.validate()
    wait = config.get_seconds("notebook.connect-timeout") if timeout is None else float(timeout)
    with _lock:
        if client is not None:
            if address is not None:
                raise ConfigurationError("connect() takes an address or a client, not both")
            found = Mesh(client, owned=False)
        elif address is not None:
            found = Mesh(_open_address(address, wait), address=address)
        else:
            identity = delegated_identity() if home is None and in_task() else find_identity(home_directory(home))
            found = Mesh(_open(identity, wait), identity=identity)
        if _current is not None and _current._client is not found._client:
            dask_compat.inherit_default_config(_current._client, found._client)
            _current.close()
        _current, _failed = found, None
        return found


def get_mesh() -> Mesh:
    """Return the mesh in use: as `known`, else threads of this process."""
    global _current
    with _lock:
        found = find_mesh()
        if found is None:
            _current = found = Mesh(_local_client(), local=True)
        return found


def find_mesh() -> Mesh | None:
    """Return the connected mesh, Dask's default client, or the mesh known on this machine.

    Where there is none, says so once, and why, and returns None; a failed search is remembered for a while.
    """
    global _current, _failed
    if (own := own_of_thread_task()) is not None:
        return own
    with _lock:
        existing = _default()
        if _current is not None and not _current.closed and (existing is None or not _current.local):
            return _current
        if existing is not None:
            _current = Mesh(existing, owned=False)
            return _current
        if _failed is None or time.monotonic() - _failed[0] > NO_MESH_SECONDS:
            try:
                return connect()
            except (NotConnectedError, DriverError) as error:
                if in_task():
                    # Local threads would hide that the task does not do what it was written for.
                    raise
                _failed = (time.monotonic(), error)
        _say_local(_failed[1])
        return None


def disconnect() -> None:
    """Close the mesh in use, if we opened it, and forget that none was found."""
    global _current, _failed, _said_local
    with _lock:
        if _current is not None:
            _current.close()
        _current, _failed, _said_local = None, None, False


def _default() -> Any:
    """Return a Dask client that somebody else has opened as the default; our local threads are none."""
    try:
        found = default_client()
    except ValueError:
        return None
    ours = _current is not None and found is _current._client
    return None if ours or found.asynchronous else found


def _say_local(error: Exception) -> None:
    global _said_local
    if not _said_local:
        _said_local = True
        print(f"No mesh, so this runs on local threads. {error}", file=sys.stderr)


def _local_client() -> Any:
    import logging

    from dask.system import CPU_COUNT

    return Client(
        processes=False,
        n_workers=1,
        threads_per_worker=CPU_COUNT,
        dashboard_address="127.0.0.1:0",
        silence_logs=logging.CRITICAL,
        set_as_default=False,
    )


def _open_address(address: str, wait: float) -> Any:
    try:
        return _patient(MeshClient(address, timeout=wait))
    except (OSError, ValueError) as error:
        raise DriverUnreachableError(
            f"No Dask scheduler answers at {address} within {wait:g} s ({error}): is it up and the address right?"
        ) from None


def _open(identity: Identity, wait: float) -> Any:
    from computemesh.net.api_client import DriverClient, local_versions
    from computemesh.security.dask_tls import client_security

    driver = DriverClient(identity, timeout=wait)
    deadline = time.monotonic() + wait
    status = driver.status()
    while not status.scheduler:
        if time.monotonic() > deadline:
            raise DriverUnreachableError(
                f"The driver at {identity.driver} is up, but its scheduler does not run yet: try again in a moment"
            )
        time.sleep(0.1)
        status = driver.status()
    ours = local_versions()
    for name in ("python", "distributed"):
        theirs = getattr(status.versions, name)
        if theirs != getattr(ours, name):
            remedy = (
                f"Use a Python {theirs} kernel"
                if name == "python"
                else f"Run `pip install {name}=={theirs}` and restart the kernel"
            )
            raise RequestRejectedError(
                f"This notebook has {name} {getattr(ours, name)}, but the mesh at {identity.driver} has {theirs}. "
                f"The versions must match. {remedy}."
            )
    try:
        security = client_security(driver.identity, status)
        return _patient(MeshClient(status.scheduler, identity=identity, security=security, timeout=wait))
    except OSError as error:
        raise DriverUnreachableError(
            f"The driver at {identity.driver} answers, but its scheduler at {status.scheduler} does not within "
            f"{wait:g} s ({error}): does a firewall block the port?"
        ) from None


def _closed(client: Any) -> None:
    with suppress(OSError, TimeoutError):
        client.close(timeout=2)


def _patient(client: Any) -> Any:
    # The first connection fails fast; a scheduler that is being restarted deserves more time.
    dask_compat.set_reconnect_timeout(client, RECONNECT_SECONDS)
    return client
