"""The Dask cluster object for a user's own scheduler and workers on a mesh."""

from __future__ import annotations

import math
import os
import time
import weakref
from collections.abc import Generator, Iterable
from dataclasses import replace
from typing import Any, Self

from dask.utils import parse_timedelta
from distributed import Client, Status, rpc
from distributed.deploy import Cluster
from distributed.exceptions import WorkerStartTimeoutError
from distributed.objects import SchedulerInfo
from distributed.protocol.serialize import ToPickle
from distributed.utils import Log, Logs, NoOpAwaitable

from computemesh import config
from computemesh.exceptions import ClusterStartError, ConfigurationError, NotConnectedError, RequestRejectedError
from computemesh.kernel.client.dashboard import dashboard_url
from computemesh.kernel.client.dask_client import MeshClient, connect_to_cluster
from computemesh.kernel.client.session import ClusterSession
from computemesh.kernel.display.cluster import (
    StatusLine,
    count_workers,
    describe_wait,
    format_cluster_html,
    format_scaling,
)
from computemesh.models.clusters import ClusterInfo, ClusterOptions
from computemesh.models.environment import EnvironmentSpec
from computemesh.protocol.dask_extensions import SET_ENV_VARS_OP
from computemesh.runtime.cluster import get_task_security
from computemesh.runtime.env_vars import EnvVars
from computemesh.security.credentials import Identity, find_identity
from computemesh.security.dask_tls import ClusterSecurity

WIDGET_REFRESH_INTERVAL = 2.0  # seconds
NEW_CLUSTER_AGE = 1.0
"""Seconds after the start in which a client connects without first asking whether the cluster still exists."""


class MeshCluster(Cluster):
    """Start or reuse your Dask cluster on a mesh.

    The cluster has its own scheduler and workers, which run with the Python version and packages of this interpreter.
    Your other processes share it if they use the same name and a compatible environment. It is adaptive by default.
    `computemesh.connect` creates a cluster implicitly, so you need this class only to choose a name, a size or pools.

    Parameters
    ----------
    name : str, optional
        Use different names to get separate clusters.
    home : path-like, optional
        Directory of the credentials that ``mesh login`` saved. The default is ``$COMPUTEMESH_HOME`` or the platform's
        configuration directory.
    identity : Identity, optional
        Credentials to use instead of those in `home`.
    n_workers : int, optional
        A fixed number of workers, as for `scale`. Each worker runs on a different node.
    priority : int, default 0
        Clusters with a higher priority get slots first. Your quota sets the highest allowed value.
    pools : iterable of str, optional
        Use only the nodes that an administrator has assigned to one of these pools.
    environment : str or EnvironmentSpec, optional
        The packages to use instead of this interpreter's. A string names an environment from ``mesh env create``, and
        is also the default for `name`. The default is ``environments.name``.
    timeout : float, optional
        Seconds to wait for the driver to respond. The default is ``notebook.connect-timeout``. It does not limit the
        time to build the environment.

    Raises
    ------
    NotConnectedError
        If there are no credentials.
    ClusterStartError
        If the environment cannot be built, or the scheduler does not start.
    DriverError
        If the mesh is unreachable, rejects the credentials, or refuses the cluster because of a quota.
    ConfigurationError
        If a parameter is invalid, or the named environment has another Python version than this interpreter.

    Notes
    -----
    If you give none of `n_workers`, `priority` and `pools`, a running cluster keeps its options. Otherwise all of its
    options are replaced.

    Examples
    --------
    >>> with mesh.MeshCluster("training", n_workers=2) as cluster:  # doctest: +SKIP
    ...     cluster.get_client().submit(pow, 2, 10).result()
    1024
    """

    def __init__(
        self,
        name: str = "",
        *,
        home: str | os.PathLike[str] | None = None,
        identity: Identity | None = None,
        n_workers: int | None = None,
        priority: int = 0,
        pools: Iterable[str] = (),
        environment: str | EnvironmentSpec | None = None,
        timeout: float | None = None,
    ) -> None:
        config.validate()
        options = _parse_options(n_workers, priority, pools)
        if not isinstance(name, str):
            raise ConfigurationError(f"Invalid name={name!r}. Use a string, and pass a size as n_workers=.")
        if home is not None and identity is not None:
            raise ConfigurationError("Pass either home or identity to MeshCluster, not both.")
        if home is None and identity is None and get_task_security() is not None:
            raise NotConnectedError("A task cannot start a cluster. Call `mesh.connect()` to use the task's cluster.")
        timeout = config.get_seconds("notebook.connect-timeout") if timeout is None else float(timeout)
        if not isinstance(environment, str | EnvironmentSpec | None):
            raise ConfigurationError(f"Invalid environment={environment!r}. Use a name from `mesh env list`.")
        environment = config.get("environments.name") if environment is None else environment
        if isinstance(environment, str):
            name = name or environment  # Otherwise the packages could be merged into the default cluster.
        self._session = ClusterSession(
            identity or find_identity(home),
            name,
            None if options == ClusterOptions() else options,
            environment or None,
            timeout,
        )
        super().__init__(name=name, quiet=True)  # type: ignore[no-untyped-call]
        self._clients: weakref.WeakSet[MeshClient] = weakref.WeakSet()
        self._client: MeshClient | None = None
        self._other_clients: dict[str, MeshClient] = {}  # By the ID of another cluster of this user.
        self._dashboard_url = ""
        self._next_widget_refresh = 0.0
        self._pid, self._created_at = os.getpid(), time.monotonic()
        self._loop_runner.start()
        self.status = Status.running
        self.send_env_vars()

    @property
    def id(self) -> str:
        """The ID by which ``mesh clusters`` lists the cluster. It changes if a stopped cluster is replaced."""
        return self._session.info.id

    @property
    def identity(self) -> Identity:
        """Your credentials for the driver."""
        return self._session.identity

    @property
    def security(self) -> ClusterSecurity:
        """Dask's TLS configuration. All clusters of a mesh have the same address, and this selects the cluster."""
        return self._session.security

    @property
    def scheduler_address(self) -> str:
        """The scheduler's address. A client also needs `security`."""
        return self.security.scheduler_address

    @property
    def session(self) -> ClusterSession:
        """The state that the clients of this object share.

        :meta private:
        """
        return self._session

    @property
    def dashboard_link(self) -> str:
        """A new link that signs one browser in to the dashboard, once and within ten minutes. Empty after `close`."""
        return self._session.driver.sign_in_url() if self.status == Status.running else ""

    @property
    def scheduler_info(self) -> dict[str, Any]:
        """The scheduler's description of itself and of all workers."""
        if self.status == Status.running and not self.called_from_running_loop:
            self._scheduler_info: dict[str, Any] = SchedulerInfo(self._call_scheduler("identity", n_workers=-1))
        return self._scheduler_info

    @scheduler_info.setter
    def scheduler_info(self, value: dict[str, Any]) -> None:
        self._scheduler_info = value

    @property
    def workers(self) -> dict[str, str]:
        """The address of each worker, by the name of its node."""
        return {node: status.worker for node, status in self.describe().allocations.items() if status.worker}

    def describe(self) -> ClusterInfo:
        """Fetch the cluster's state from the driver.

        Returns
        -------
        ClusterInfo
            The fields of ``mesh clusters list --json``.

        Examples
        --------
        >>> cluster.describe().waiting_reason  # doctest: +SKIP
        ''
        """
        return self._session.refresh()

    def get_client(self) -> Client:
        """Return a Dask client for this cluster. A new client becomes Dask's default client.

        Returns
        -------
        distributed.Client
            The same client, until it is closed or loses its connection. If the cluster was stopped, this method starts
            a new one.

        Examples
        --------
        >>> cluster.get_client().submit(pow, 2, 10).result()  # doctest: +SKIP
        1024
        """
        if self._client is None or self._client.status != "running":
            self._client = self.create_client(restart=self._client is not None)
        return self._client

    def create_client(self, restart: bool = False) -> MeshClient:
        """Return a new client. With `restart`, first wait for the scheduler, and replace a stopped cluster.

        :meta private:
        """
        self._check_open()
        is_new = time.monotonic() - self._created_at < NEW_CLUSTER_AGE
        if restart or (not is_new and self._session.explain_stop(self.id)):
            self._session.start()
        client = connect_to_cluster(self.security, self._session)
        client.cluster = self
        self._clients.add(client)
        client.send_env_vars()
        self._session.wait_for_first_workers()
        self._session.share_workspace()
        return client

    def send_env_vars(self) -> None:
        """Send the session's environment variables, for clients that do not send them with their graphs.

        :meta private:
        """
        if values := self._session.env_vars.collect():
            self._call_scheduler(SET_ENV_VARS_OP, variables=ToPickle(EnvVars(values)))

    def get_other_client(self, security: ClusterSecurity) -> MeshClient:
        """Return a client of another cluster of this user. It is closed with this object.

        :meta private:
        """
        client = self._other_clients.get(security.cluster)
        if client is None or client.status != "running":
            client = self._other_clients[security.cluster] = connect_to_cluster(security, set_as_default=False)
            self._clients.add(client)
        return client

    def scale(self, n: int) -> None:
        """Request a fixed number of workers, and return without waiting for them.

        Parameters
        ----------
        n : int
            The number of workers. You get fewer if the mesh has fewer nodes or if your quota is lower.

        Examples
        --------
        >>> cluster.scale(4)  # doctest: +SKIP
        """
        self._resize(_check_count("n", n), n)

    def adapt(self, minimum: int = 0, maximum: float | None = None) -> None:  # type: ignore[override]
        """Let the number of workers follow the number of tasks.

        Parameters
        ----------
        minimum : int, default 0
            Number of workers to keep even without tasks.
        maximum : int, optional
            Largest number of workers. By default, there is no limit.

        Examples
        --------
        >>> cluster.adapt(minimum=1, maximum=10)  # doctest: +SKIP
        """
        _check_count("minimum", minimum)
        self._resize(minimum, None if maximum in (None, math.inf) else _check_count("maximum", maximum, minimum))

    def _resize(self, minimum: int, maximum: int | None) -> None:
        self._check_open()
        try:
            options = self.describe().options
        except RequestRejectedError as error:
            if error.status != 404:
                raise
            self._session.start()
            options = self._session.info.options
        self._session.configure(replace(options, minimum=minimum, maximum=maximum))

    def wait_for_workers(self, n_workers: int, timeout: float | None = None) -> None:
        """Wait until the cluster has a number of workers. An adaptive cluster without tasks may never reach it.

        Parameters
        ----------
        n_workers : int
            The number of workers.
        timeout : float, optional
            Seconds to wait. By default, there is no limit.

        Raises
        ------
        distributed.exceptions.WorkerStartTimeoutError
            If `timeout` expires. It is a `TimeoutError`.
        ClusterStartError
            If too few nodes remain, because the others could not build the environment.

        Examples
        --------
        >>> cluster.scale(2)  # doctest: +SKIP
        >>> cluster.wait_for_workers(2)  # doctest: +SKIP
        """
        _check_count("n_workers", n_workers, minimum=1)
        self._check_open()
        start, seconds = time.monotonic(), parse_timedelta(timeout) if timeout else math.inf
        with StatusLine() as line:
            while (count := count_workers(info := self.describe())) < n_workers:
                if info.failed_nodes and len(self._session.driver.nodes()) - len(info.failed_nodes) < n_workers:
                    node, reason = next(iter(info.failed_nodes.items()))
                    raise ClusterStartError(
                        f"Cluster {info.id} cannot get {n_workers} workers. Node {node} could not build the "
                        f"environment: {reason}"
                    )
                elapsed = time.monotonic() - start
                if elapsed > seconds:
                    raise WorkerStartTimeoutError(count, n_workers, seconds)
                line.show(describe_wait(info) or f"Waiting for workers: {count} of {n_workers}")
                time.sleep(min(1.0, 0.05 + elapsed / 20))
        self._session.report_failed_nodes()

    def get_logs(self, cluster: bool = True, scheduler: bool = True, workers: bool | Iterable[str] = True) -> Logs:
        """Return recent log lines.

        Parameters
        ----------
        cluster : bool, default True
            Include the output of the scheduler's process and of its environment build.
        scheduler : bool, default True
            Include the log of Dask's scheduler.
        workers : bool or iterable of str, default True
            Include the logs of all workers, or of the workers with these addresses.

        Returns
        -------
        dict of str to str
            Logs by source.

        Examples
        --------
        >>> print(cluster.get_logs(workers=False)["Scheduler"])  # doctest: +SKIP
        """
        self._check_open()
        logs = Logs()
        if cluster:
            logs["Cluster"] = Log("\n".join(self._session.driver.cluster_logs(self.id)))
        records = {"Scheduler": self._call_scheduler("get_logs")} if scheduler else {}
        if workers:
            records |= self._call_scheduler("worker_logs", workers=None if workers is True else list(workers))
        logs.update({source: Log("\n".join(line for _, line in lines)) for source, lines in records.items()})
        return logs

    def _call_scheduler(self, operation: str, **kwargs: object) -> Any:
        async def call() -> object:
            arguments = self.security.get_connection_args("client")
            async with rpc(self.scheduler_address, connection_args=arguments) as scheduler:
                return await getattr(scheduler, operation)(**kwargs)

        return self.sync(call)  # type: ignore[no-untyped-call]

    def close(self, timeout: float | None = None) -> NoOpAwaitable:
        """Disconnect, and close the clients from `get_client`.

        The cluster keeps running, because your other processes may share it. The driver stops it when it is idle.

        Parameters
        ----------
        timeout : float, optional
            Ignored. It exists for compatibility with other Dask clusters.

        Examples
        --------
        >>> cluster.close()  # doctest: +SKIP
        """
        if self.status == Status.running and os.getpid() == self._pid:
            self.status = Status.closed
            try:
                for client in list(self._clients):
                    # `Client.shutdown` calls this method on the client's event loop, and then closes the client itself.
                    if client.status != "closing":
                        client.close()  # type: ignore[no-untyped-call]
            finally:
                self._session.close()
                for callback in self.periodic_callbacks.values():
                    self._loop_runner.loop.add_callback(callback.stop)
                self._loop_runner.stop()
        return NoOpAwaitable()  # `Client.shutdown` awaits the result.

    def shutdown(self) -> None:
        """Stop the cluster for all processes that share it, and `close` this object. Tasks and results are lost.

        Examples
        --------
        >>> cluster.shutdown()  # doctest: +SKIP
        """
        self.close()
        try:
            self._session.driver.stop_cluster(self.id)
        except RequestRejectedError as error:
            if error.status != 404:
                raise

    def _check_open(self) -> None:
        if self.status != Status.running:
            raise NotConnectedError("This MeshCluster is closed. Create a new one.")

    def _describe_for_display(self) -> ClusterInfo:
        if self.status == Status.running and not self.called_from_running_loop:
            return self._session.try_refresh()
        if self.status == Status.running and time.monotonic() >= self._next_widget_refresh:
            # The widget is updated on an event loop that clients can share, so it must not block.
            self._next_widget_refresh = time.monotonic() + WIDGET_REFRESH_INTERVAL
            self._loop_runner.loop.run_in_executor(None, self._session.try_refresh)
        return self._session.info

    def _scaling_status(self) -> str:
        info = self._session.info
        return f"<p>Scaling: {format_scaling(info.options)}<br>Workers: {count_workers(info)}</p>"

    def _repr_html_(self, cluster_status: str | None = None) -> str:
        self._dashboard_url = self._dashboard_url or dashboard_url(self.identity)
        return format_cluster_html(self._describe_for_display(), self.status.name, self._dashboard_url)

    def __repr__(self) -> str:
        if self.status != Status.running:
            return f"MeshCluster({self.id}, {self.status.name})"
        info = self._describe_for_display()
        name = f", name={info.name!r}" if info.name else ""
        return f"MeshCluster({info.id}{name}, workers={count_workers(info)}, slots={info.slots})"

    def __await__(self) -> Generator[None, None, Self]:
        # `Client(cluster)` awaits the cluster.
        yield from ()
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __del__(self, *_: object) -> None:
        # Unlike other Dask clusters, this one is meant to outlive the process, so there is nothing to warn about.
        if getattr(self, "status", None) == Status.running:
            self._session.close()

    def __eq__(self, other: object) -> bool:
        return self is other  # Dask compares names, which are not unique among users and environments.

    def __hash__(self) -> int:
        return id(self)


def _parse_options(n_workers: int | None, priority: int, pools: Iterable[str]) -> ClusterOptions:
    if isinstance(priority, bool) or not isinstance(priority, int):
        raise ConfigurationError(f"Invalid priority={priority!r}. Use an integer.")
    names = (pools,) if isinstance(pools, str) else tuple(pools)
    if not all(isinstance(name, str) and name for name in names):
        raise ConfigurationError(f"Invalid pools={pools!r}. Use a list of pool names.")
    minimum = 0 if n_workers is None else _check_count("n_workers", n_workers)
    return ClusterOptions(minimum, n_workers, priority, names)


def _check_count(name: str, value: object, minimum: int = 0) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"Invalid {name}={value!r}. Use an integer of at least {minimum}.")
    return value
