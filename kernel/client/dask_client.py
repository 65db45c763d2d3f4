"""The Dask client that mesh connections use."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
import warnings
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

from distributed import Client
from distributed.client import SourceCode
from distributed.protocol.serialize import ToPickle

from computemesh.exceptions import ClusterStartError, RequestRejectedError, TaskInterruptedError
from computemesh.kernel.client import dask_compat
from computemesh.kernel.client.dashboard import client_html, dashboard_url
from computemesh.kernel.client.job_labels import DefinitionReporter, current_job_label
from computemesh.kernel.client.session import ClusterSession
from computemesh.kernel.display.cell_progress import watch_client
from computemesh.kernel.serialization.modules import wrap_graph
from computemesh.protocol.dask_extensions import SET_ENV_VARS_OP
from computemesh.runtime.env_vars import EnvVars
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.utils.formatting import format_count

RECONNECT_TIMEOUT = 30.0
"""Seconds to wait for a restarting scheduler."""
SCHEDULER_TIMEOUT = 10.0
"""Minimum seconds to wait for a scheduler that the driver reports as running."""
STOP_POLL_INTERVAL = 1.0
"""Seconds between checks whether the cluster of a disconnected client was stopped."""


def _call_in_new_context(handler: Callable[[Any], object], event: object) -> object:
    return contextvars.Context().run(handler, event)


class MeshClient(Client):
    """A Dask client that labels jobs, pickles local modules by value and records when it was disconnected.

    With a `session`, it also installs added packages before it submits a graph, and explains long waits.
    """

    disconnected_at: float | None = None
    loss_reason = ""
    """Why the connection to the scheduler was lost, if that is known, and what to do next."""

    def __init__(self, *args: Any, session: ClusterSession | None = None, **kwargs: Any) -> None:
        if hasattr(self, "_session"):
            return  # `redirect` has made ``Client()`` return this existing client.
        self._session = session
        self._stop_reason = ""
        self._sent_env_vars: dict[str, str | None] = {}
        self._definitions = DefinitionReporter()
        previous = dask_compat.get_default_client()
        super().__init__(*args, **kwargs)  # type: ignore[no-untyped-call]
        dask_compat.inherit_default_config(previous, self)
        # The first connection should fail fast, but a restarting scheduler needs more time.
        dask_compat.set_reconnect_timeout(self, RECONNECT_TIMEOUT)

    def subscribe_topic(self, topic: str, handler: Callable[[Any], object]) -> None:
        """Subscribe to a topic. Printed events and warnings appear under the current cell.

        With the context of the client's event loop, they would appear under the cell that has created the client.
        """
        if topic in ("print", "warn"):
            handler = partial(_call_in_new_context, handler)
        super().subscribe_topic(topic, handler)  # type: ignore[no-untyped-call]

    @property
    def dashboard_link(self) -> str | None:
        """Link to the dashboard.

        Returns
        -------
        str or None
            On a mesh, a new link that signs one browser in as you, once and within ten minutes. On another Dask
            cluster, the link to Dask's dashboard. None if there is no dashboard, and inside a task.

        Raises
        ------
        DriverError
            If the driver is unreachable or rejects your certificate.

        Examples
        --------
        >>> webbrowser.open(mesh.connect().client.dashboard_link)  # doctest: +SKIP
        """
        if self._session is not None:
            return self._session.driver.sign_in_url()
        link: str | None = None
        with suppress(KeyError):
            link = super().dashboard_link
        return link

    def restart(self, *args: Any, **kwargs: Any) -> Any:
        """Restart all workers and discard all tasks, like `distributed.Client.restart`.

        This affects every kernel that shares the cluster. If other clients are connected, a warning says so.
        """
        if self._session is not None and (others := self._session.try_refresh().clients - 1) > 0:
            warnings.warn(
                f"Cluster {self._session.info.id} has {format_count(others, 'other client')}. The restart also "
                "discards their tasks and results. To work independently, use `mesh.MeshCluster` with a new name.",
                stacklevel=2,
            )
        return super().restart(*args, **kwargs)

    def shutdown(self) -> Any:
        """Stop the cluster and close this client. This affects every kernel that shares the cluster."""
        # Dask would call `close` on the cluster, which only disconnects from a `MeshCluster`.
        return getattr(self.cluster, "shutdown", super().shutdown)()

    def explain_stop(self) -> str:
        """Return why this client's cluster was stopped, or an empty string if it was not. This asks the driver."""
        if self._session is not None and not self._stop_reason:
            self._stop_reason = self._session.explain_stop(self.security.cluster)
        return self._stop_reason

    def send_env_vars(self, force: Collection[str] = ()) -> None:
        """Send the session's variables that have changed, and those in `force`, which another kernel may have set."""
        if self._session is None:
            return
        values = self._session.env_vars.collect()
        sent = self._sent_env_vars
        changed = {name: value for name, value in values.items() if name in force or sent.get(name, False) != value}
        if changed and not dask_compat.call_scheduler(self, SET_ENV_VARS_OP, variables=ToPickle(EnvVars(changed))):
            raise RequestRejectedError("The scheduler is too old to set environment variables. Upgrade the driver.")
        self._sent_env_vars = values

    def sync(self, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a coroutine function on the client's event loop, and explain a long wait of the main thread."""
        if self.status == "closed" and self.loss_reason:  # Dask would report that its event loop is closed.
            raise TaskInterruptedError(self.loss_reason)
        if self._session is None or threading.current_thread() is not threading.main_thread():
            return super().sync(func, *args, **kwargs)  # type: ignore[no-untyped-call]
        self._session.update_environment()  # `run`, `scatter` and plugins also send code and objects.
        with self._session.waiting():
            return super().sync(func, *args, **kwargs)  # type: ignore[no-untyped-call]

    def _repr_html_(self) -> str:
        if self._session is None:
            return str(super()._repr_html_())  # type: ignore[no-untyped-call]
        identity = self._session.identity
        info = self.scheduler_info() if self.status == "running" else {}
        return client_html(identity.name, self.security.cluster, self.status, dashboard_url(identity), info)

    def _graph_to_futures(self, expr: Any, *args: Any, **kwargs: Any) -> Any:
        if self._session is not None and not self.asynchronous:  # An installation would block the event loop.
            self._session.update_environment()
            self.send_env_vars()
            expr = dask_compat.materialize_parquet_reads(expr)
        return super()._graph_to_futures(wrap_graph(expr), *args, **kwargs)  # type: ignore[no-untyped-call]

    def _get_computation_code(  # type: ignore[override]  # Dask calls this static method only on instances.
        self, stacklevel: int | None = None, nframes: int = 1
    ) -> tuple[SourceCode, ...]:
        """Add the job label to each graph. Dask passes `stacklevel` only for performance reports."""
        if stacklevel is not None:
            return Client._get_computation_code(stacklevel + 1, nframes)
        return (*current_job_label(), *self._definitions.take_new(), *Client._get_computation_code(None, nframes))

    async def _reconnect(self) -> None:
        self.disconnected_at, self._sent_env_vars = time.time(), {}
        self.loss_reason = dask_compat.get_loss_reason(self)
        if self.loss_reason:
            dask_compat.cancel_futures(self, self.loss_reason)
        if self._session is not None:
            self._stop_watcher = asyncio.create_task(self._close_if_stopped())
        # Bypass Dask's decorator, which logs a traceback whenever a new client cancels this attempt.
        await getattr(Client._reconnect, "__wrapped__", Client._reconnect)(self)

    async def _close_if_stopped(self) -> None:
        """End the attempt to reconnect if the scheduler will not return."""
        while self.status == "connecting":
            if await asyncio.to_thread(self.explain_stop) and self.status == "connecting":
                await self._close(fast=True)
                return
            await asyncio.sleep(STOP_POLL_INTERVAL)


def connect_to_cluster(security: ClusterSecurity, session: ClusterSession | None = None, **kwargs: Any) -> MeshClient:
    """Connect to the scheduler of a running cluster. Raise `ClusterStartError` if it does not respond."""
    address, timeout = security.scheduler_address, max(SCHEDULER_TIMEOUT, session.timeout if session else 0.0)
    try:
        client = MeshClient(address, session=session, security=security, timeout=timeout, **kwargs)
    except OSError as error:
        raise ClusterStartError(
            f"The scheduler of cluster {security.cluster} at {address} did not respond within {timeout:g} s ({error}). "
            "Check whether a firewall blocks the port."
        ) from None
    if session is not None:
        watch_client(client)
    return client
