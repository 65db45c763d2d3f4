"""Run the Dask scheduler of one cluster, with mutual TLS and the ComputeMesh plugin.

The driver starts this process. It survives a driver crash, and exits if no new driver connects in time. The exit code
is 0 after a requested shutdown, which includes `Client.shutdown`.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import logging
import os
import signal
import socket
import sys
import tempfile
from pathlib import Path

import dask
from distributed import Scheduler
from distributed.comm.tcp import TLSListener

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.net.routed_connections import accept_routed_connections
from computemesh.protocol.scheduler import ConfigureScheduler
from computemesh.runtime.cluster import add_package_directory
from computemesh.scheduler_plugin.compat.restore import use_unique_run_ids
from computemesh.scheduler_plugin.compat.versions import ignore_python_patch_version
from computemesh.scheduler_plugin.diagnostics.dashboard import DaskDashboardServer
from computemesh.scheduler_plugin.plugin import MeshPlugin
from computemesh.scheduler_plugin.server.clients import ClientConnections
from computemesh.scheduler_plugin.server.datasets import DurableDatasets
from computemesh.scheduler_plugin.server.driver_connection import LOG_FORMAT, DriverLink
from computemesh.scheduler_plugin.server.env_vars import ClusterEnvVars
from computemesh.scheduler_plugin.server.failover import SchedulerFailover
from computemesh.scheduler_plugin.server.fire_and_forget import FireAndForgetBatches
from computemesh.scheduler_plugin.server.garbage_collection import collect_when_idle
from computemesh.scheduler_plugin.server.gather import gather
from computemesh.scheduler_plugin.server.workspace_relay import WorkspaceRelay, is_workspace_connection
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.utils.time import install_steady_clock

logger = logging.getLogger("computemesh.scheduler_plugin")

SCHEDULER_CONFIG = {
    "distributed.scheduler.http.routes": [],  # No HTTP port serves them, and their imports slow down the start.
    # One host runs the schedulers of all users. With Dask's defaults, each wakes up 150 times per second when idle.
    "distributed.admin.tick.interval": "200ms",
    "distributed.worker.profile.interval": "100ms",
}


class ClusterScheduler(Scheduler):
    """A scheduler that peers reach through the driver's router. Its own listener is on the loopback interface."""

    def __init__(self, security: ClusterSecurity, store: Path) -> None:
        self._advertised_address = security.scheduler_address
        grace_period = config.get_seconds("clusters.client-grace-period")
        # The driver restarts a scheduler whose files exceed its memory limit.
        store_limit = config.get_bytes("clusters.scheduler-memory") // 2
        self.workspace = WorkspaceRelay(security, lambda node: node in self.aliases, grace_period, store, store_limit)
        with dask.config.set(SCHEDULER_CONFIG):
            super().__init__(protocol="tls", host="127.0.0.1", port=0, security=security, dashboard=False, preload=[])

    @property
    def address(self) -> str:
        """The address of the router, because libraries pass this address to workers."""
        return self._advertised_address

    def start_http_server(self, *_: object, **__: object) -> None:
        """Do not open the unencrypted HTTP port, which Dask opens even if the dashboard is disabled."""

    def accept(self, connection: socket.socket, peer: tuple[object, ...]) -> None:
        """Serve a connection as if the scheduler's TLS listener had accepted it."""
        listener = self.listener
        if is_workspace_connection(connection):
            self.workspace.accept(connection)
        elif isinstance(listener, TLSListener) and listener.tcp_server is not None:
            listener.tcp_server._handle_connection(connection, peer)
        else:
            connection.close()


class ClusterSettings:
    """Applies the driver's `ConfigureScheduler` messages. The credentials are stored in `directory`."""

    def __init__(self, directory: Path, link: DriverLink, first: ConfigureScheduler) -> None:
        self._directory, self._current = directory, first
        save_cluster_credentials(directory, first.credentials)
        self.security = ClusterSecurity(directory, lambda kind, peer, text: link.report(kind, text, peer, {}))
        self.security.verifier.revoke(first.revoked_nodes)

    def update(self, message: ConfigureScheduler) -> None:
        """Apply renewed credentials, revocations and added packages."""
        previous, self._current = self._current, message
        self.security.verifier.revoke(message.revoked_nodes)
        if message.credentials != previous.credentials:
            save_cluster_credentials(self._directory, message.credentials)
        if message.environment != previous.environment:
            importlib.invalidate_caches()


async def serve(
    link_socket: socket.socket,  # the driver connects here
    connections_socket: socket.socket,  # the router connects here
    plots_socket: socket.socket | None,  # serves Dask's plots to the driver
    directory: Path,
) -> None:
    """Run the scheduler until it is closed, receives SIGINT, or loses its driver permanently.

    Raises
    ------
    ComputeMeshError
        If the credentials are invalid or the installed Dask version is unsupported.
    OSError
        If no driver connects.
    """
    install_steady_clock()
    ignore_python_patch_version()
    add_package_directory(directory / "packages")
    link = DriverLink(link_socket)
    configuration = await link.open()
    use_unique_run_ids(configuration.previous_starts)
    settings = ClusterSettings(directory, link, configuration)
    link.configured.connect(settings.update)
    plugin = MeshPlugin(monitor_workers=False, user=configuration.user)
    scheduler = ClusterScheduler(settings.security, directory / "staged")
    if plots_socket is not None:
        link.list_plots = DaskDashboardServer(scheduler, plots_socket).list_plots
    async with scheduler:
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        plugin.recovery.adoption.expect(configuration.nodes, is_restart=configuration.previous_starts > 0)
        ReconnectHandler(plugin.adapter, plugin.lifecycle.reattachment.can_reattach_any)  # registers itself
        ClientConnections(plugin.adapter, config.get_seconds("clusters.client-grace-period"))
        SchedulerFailover(plugin.adapter, plugin.recovery.adoption)
        variables = ClusterEnvVars(plugin.adapter)
        datasets = DurableDatasets(
            plugin.adapter, link.storage, scheduler.workspace.staging, variables, plugin.recovery.adoption
        )
        batches = FireAndForgetBatches(
            plugin.adapter, datasets, plugin.recovery.adoption, plugin.allocation.reporter.set_fire_and_forget_tasks
        )
        link.handlers |= {"named-jobs": datasets.describe_jobs, "cancel-named-job": datasets.cancel_job}
        if configuration.previous_starts:
            scheduler.workspace.expect_clients(lambda: plugin.recovery.adoption.holding)
        plugin.adapter.override_gather(gather)
        link.attach(plugin)
        stop_accepting = accept_routed_connections(connections_socket, scheduler.accept)
        jobs = (
            _serve_driver(link),
            datasets.run(),
            batches.run(),
            scheduler.finished(),  # type: ignore[no-untyped-call]
            _wait_for_signal(),
            collect_when_idle(),
        )
        done, pending = await asyncio.wait(map(asyncio.create_task, jobs), return_when=asyncio.FIRST_COMPLETED)
        stop_accepting()
        for task in pending:
            task.cancel()
        for task in done:
            task.result()
        logger.info("Stopping the scheduler: shutdown was requested")


async def _serve_driver(link: DriverLink) -> None:
    await link.run()
    # Closing the scheduler would close its workers and clients. They keep their work for the next driver's scheduler.
    # Status 0 would tell the next leader that a client has shut the cluster down.
    os._exit(1)


async def _wait_for_signal() -> None:
    received = asyncio.Event()
    loop = asyncio.get_running_loop()
    # Only the driver sends SIGINT. A machine that shuts down sends SIGTERM, which must leave the workers running.
    loop.add_signal_handler(signal.SIGINT, received.set)
    loop.add_signal_handler(signal.SIGTERM, os._exit, 128 + signal.SIGTERM)  # Process 1 has no default action.
    await received.wait()


def _inherit(descriptor: str) -> socket.socket:
    listener = socket.socket(fileno=int(descriptor))
    listener.set_inheritable(False)
    return listener


def main(argv: list[str] | None = None) -> int:
    """Run the scheduler and return the exit code."""
    parser = argparse.ArgumentParser(prog="computemesh.scheduler_plugin.server", description=__doc__)
    parser.add_argument("--link-fd", required=True, help="listening socket that the driver connects to")
    parser.add_argument("--connections-fd", required=True, help="listening socket that receives routed connections")
    parser.add_argument("--plots-fd", help="listening socket for Dask's plots")
    args = parser.parse_args(argv)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format=LOG_FORMAT)
    try:
        config.apply_log_level()
        plots = None if args.plots_fd is None else _inherit(args.plots_fd)
        with tempfile.TemporaryDirectory(prefix="credentials-") as directory:
            asyncio.run(serve(_inherit(args.link_fd), _inherit(args.connections_fd), plots, Path(directory)))
    except (ComputeMeshError, OSError) as error:
        logger.error("Cannot start the scheduler: %s", error)  # noqa: TRY400 - no traceback
        return 1
    return 0


if __name__ == "__main__":
    exit_code = main()
    logging.shutdown()
    os._exit(exit_code)  # A normal exit would wait for the threads that the user's code has started.
