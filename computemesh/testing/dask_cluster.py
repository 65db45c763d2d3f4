"""Dask clusters on the loopback interface, for tests and benchmarks that need no driver.

The operating system chooses every port. No dashboard is started.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass

import dask
from distributed import Client, LocalCluster, Scheduler, SchedulerPlugin, Security, Worker, WorkerPlugin
from distributed.deploy import Cluster

HOST = "127.0.0.1"

TEST_CONFIG: Mapping[str, object] = {
    "distributed.scheduler.validate": True,
    "distributed.worker.validate": True,
    "distributed.admin.tick.limit": "60s",
    # An in-process worker would react to the memory use of the whole test process.
    "distributed.worker.memory.target": False,
    "distributed.worker.memory.spill": False,
    "distributed.worker.memory.pause": False,
    "distributed.worker.memory.terminate": False,
    "distributed.worker.profile.enabled": False,
    "distributed.scheduler.http.routes": [],
    "distributed.worker.http.routes": [],
}
"""Dask configuration for tests: state validation on; memory management, profiler and HTTP routes off."""


@dataclass
class InProcessCluster:
    """A scheduler, a client and workers in the running event loop. Create one with `in_process_cluster`.

    Attributes
    ----------
    scheduler : distributed.Scheduler
    client : distributed.Client
        An asynchronous client.
    workers : dict of str to distributed.Worker
        The latest worker of each name.
    """

    scheduler: Scheduler
    client: Client
    workers: dict[str, Worker]
    _stack: AsyncExitStack

    async def add_worker(
        self, name: str, nthreads: int = 2, plugins: Iterable[WorkerPlugin] = (), **options: object
    ) -> Worker:
        """Start a worker that closes with the cluster.

        Parameters
        ----------
        name : str
            The worker's name.
        nthreads : int, default 2
            The number of task threads.
        plugins : iterable of distributed.WorkerPlugin, optional
            Set up before the worker registers. The worker uses these instances, not copies.
        **options
            Passed to `distributed.Worker`.

        Returns
        -------
        distributed.Worker
            The registered worker.
        """
        options = {"host": HOST, **options}
        worker = Worker(self.scheduler.address, name=name, nthreads=nthreads, plugins=tuple(plugins), **options)  # type: ignore[arg-type]
        return await self.start_worker(worker)

    async def start_worker(self, worker: Worker) -> Worker:
        """Like `add_worker`, for a worker that the caller has constructed."""
        await self._stack.enter_async_context(worker)
        self.workers[str(worker.name)] = worker
        return worker


@asynccontextmanager
async def in_process_cluster(
    workers: Mapping[str, int] | None = None,
    *,
    plugins: Iterable[SchedulerPlugin] = (),
    config: Mapping[str, object] = TEST_CONFIG,
    security: Security | None = None,
    client_security: Security | None = None,
    set_as_default: bool = True,
    inproc: bool = False,
) -> AsyncIterator[InProcessCluster]:
    """Run a Dask cluster in the current event loop.

    If `config` enables validation, the scheduler's state is also validated at the end of the block.

    Parameters
    ----------
    workers : mapping of str to int, optional
        The number of threads by worker name. Use `InProcessCluster.add_worker` for workers with plugins or TLS.
    plugins : iterable of distributed.SchedulerPlugin, optional
        Registered before the client and the workers connect. The scheduler uses these instances, not copies.
    config : mapping, default `TEST_CONFIG`
        Dask configuration that applies within the block.
    security, client_security : distributed.Security, optional
        TLS credentials of the scheduler and of the client. The default is plain TCP.
    set_as_default : bool, default True
        Whether the client becomes Dask's default client.
    inproc : bool, default False
        Whether the scheduler uses in-memory queues instead of sockets, for many simulated workers.

    Yields
    ------
    InProcessCluster

    Examples
    --------
    >>> async def example():
    ...     async with in_process_cluster({"a": 2}) as cluster:
    ...         return await cluster.client.submit(abs, -1)
    """
    async with AsyncExitStack() as stack:
        stack.enter_context(dask.config.set(dict(config)))
        scheduler = Scheduler(
            host=None if inproc else HOST,
            port=0,
            protocol="inproc" if inproc else "tcp" if security is None else "tls",
            security=security,
            dashboard=False,
            dashboard_address=f"{HOST}:0",
        )
        await stack.enter_async_context(scheduler)
        for plugin in plugins:
            await scheduler.register_scheduler_plugin(plugin, idempotent=False)
        client = Client(scheduler.address, security=client_security, asynchronous=True, set_as_default=set_as_default)
        cluster = InProcessCluster(scheduler, await stack.enter_async_context(client), {}, stack)
        for name, nthreads in (workers or {}).items():
            await cluster.add_worker(name, nthreads)
        yield cluster
        if scheduler.validate:
            scheduler.validate_state()


class _FixedSizeCluster(LocalCluster):
    """A `LocalCluster` that never gives up on a worker that has died."""

    def _update_worker_status(self, op: str, msg: object) -> None:
        # `SpecCluster` closes a nanny if its worker is absent 15 s after a loss, even if that is due to a later loss.
        Cluster._update_worker_status(self, op, msg)


@contextmanager
def process_cluster(
    n_workers: int,
    nthreads: int = 1,
    *,
    plugins: Iterable[SchedulerPlugin | WorkerPlugin] = (),
    config: Mapping[str, object] = TEST_CONFIG,
) -> Iterator[LocalCluster]:
    """Run a Dask cluster with one process per worker, and the scheduler in a background thread.

    Parameters
    ----------
    n_workers : int
        The number of workers. A worker that dies is restarted.
    nthreads : int, default 1
        The number of task threads per worker.
    plugins : iterable of distributed.SchedulerPlugin or distributed.WorkerPlugin, optional
        Serialized and registered in this order.
    config : mapping, default `TEST_CONFIG`
        Dask configuration of the workers. In this process it applies only during startup, so that a long-lived
        cluster does not affect other tests.

    Yields
    ------
    distributed.LocalCluster

    Examples
    --------
    >>> with process_cluster(2) as cluster, Client(cluster) as client:  # doctest: +SKIP
    ...     client.submit(abs, -1).result()
    1
    """
    with dask.config.set(dict(config)):
        cluster = _FixedSizeCluster(  # type: ignore[no-untyped-call]
            n_workers=n_workers,
            threads_per_worker=nthreads,
            processes=True,
            protocol="tcp",
            host=HOST,
            dashboard_address=f"{HOST}:0",
            scheduler_kwargs={"dashboard": False},
            silence_logs=logging.CRITICAL,
        )
    with cluster:
        with Client(cluster, set_as_default=False) as client:
            for plugin in plugins:
                client.register_plugin(plugin)
        yield cluster
