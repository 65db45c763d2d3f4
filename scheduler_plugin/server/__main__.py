"""Run a Dask scheduler with mutual TLS, RPC authorization and the ComputeMesh plugin.

The driver starts this process. It survives a driver crash, and exits if no new driver connects in time.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import signal
import socket
import sys
from pathlib import Path

import dask
from distributed import Scheduler

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.scheduler_plugin.diagnostics.dashboard import DaskDashboardServer
from computemesh.scheduler_plugin.plugin import MeshPlugin
from computemesh.scheduler_plugin.server.driver_connection import LOG_FORMAT, DriverLink
from computemesh.scheduler_plugin.server.garbage_collection import collect_when_idle
from computemesh.scheduler_plugin.users import DelegationHandler
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.security.allowlist import Allowlist
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity
from computemesh.security.dask_authorization import RpcAuthorizer
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.utils.time import install_steady_clock

logger = logging.getLogger("computemesh.scheduler_plugin")


class SchedulerWithoutHttp(Scheduler):
    """A scheduler without the unencrypted HTTP port, which Dask opens even if the dashboard is disabled."""

    def start_http_server(self, *_: object, **__: object) -> None:
        """Do nothing."""


async def serve(
    link_socket: socket.socket,  # the driver connects here
    listen: str,
    identity_directory: Path,
    plots_socket: socket.socket | None = None,  # serves Dask's plots to the driver
    dashboard: int | None = None,  # loopback port of the Dask dashboard
) -> None:
    """Run the scheduler until it receives SIGTERM or SIGINT, or loses its driver permanently.

    Raises
    ------
    ComputeMeshError
        If the credentials are invalid or the installed Dask version is unsupported.
    OSError
        If the address cannot be bound or no driver connects.
    """
    install_steady_clock()
    plugin = MeshPlugin(monitor_workers=False)
    authorizer = RpcAuthorizer("scheduler", lambda kind, node, text: link.report(kind, text, node, {}))
    verifier = PeerVerifier(Allowlist(), authorizer.report, unpickle_from=(Role.USER, Role.ADMIN))
    security = MeshSecurity(load_identity(identity_directory), verifier)
    link = DriverLink(plugin, verifier.update)
    await link.open(link_socket)
    protocol, _, location = listen.partition("://")
    host, _, port = location.rpartition(":")
    scheduler_class = SchedulerWithoutHttp if dashboard is None else Scheduler
    scheduler = scheduler_class(
        protocol=protocol,
        host=host.strip("[]") or None,
        port=int(port),
        security=security,
        dashboard=dashboard is not None,
        dashboard_address=f"127.0.0.1:{dashboard or 0}",
        preload=[],
    )
    delegation = DelegationHandler(scheduler, plugin.users, link.delegate)
    authorizer.on_client = delegation.on_client
    authorizer.install(scheduler)
    if plots_socket is not None:
        link.list_plots = DaskDashboardServer(scheduler, plots_socket).list_plots
    async with scheduler:
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        plugin.adapter.add_handlers({"mesh_delegate": delegation.delegate})
        ReconnectHandler(plugin.adapter, plugin.lifecycle.reattachment.can_reattach_any)  # registers itself
        gc_task = asyncio.create_task(collect_when_idle())
        link.on_scheduler_started(scheduler.address)
        signal_task = asyncio.create_task(_wait_for_signal())
        link_task = asyncio.create_task(link.run())
        try:
            await asyncio.wait({link_task, signal_task}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            signal_task.cancel()
            link_task.cancel()
            gc_task.cancel()
        logger.info("Stopping the scheduler: shutdown was requested or no driver reconnected")


async def _wait_for_signal() -> None:
    received = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, received.set)
    await received.wait()


def main(argv: list[str] | None = None) -> int:
    """Run the scheduler and return the exit code."""
    parser = argparse.ArgumentParser(prog="computemesh.scheduler_plugin.server", description=__doc__)
    parser.add_argument("--link-fd", type=int, required=True, help="listening socket that the driver connects to")
    parser.add_argument("--listen", required=True, help="address to listen on, such as tls://0.0.0.0:8791")
    parser.add_argument("--identity", type=Path, required=True, help="directory with the scheduler's credentials")
    parser.add_argument("--plots-fd", type=int, help="listening socket for Dask's plots")
    parser.add_argument("--local-directory", type=Path, help="directory for Dask's temporary files")
    parser.add_argument("--dashboard", type=int, help="loopback port for the Dask dashboard (default: disabled)")
    args = parser.parse_args(argv)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format=LOG_FORMAT)
    config.apply_log_level()
    if args.local_directory is not None:
        dask.config.set(temporary_directory=str(args.local_directory))
    try:
        link = socket.socket(fileno=args.link_fd)
        plots = None if args.plots_fd is None else socket.socket(fileno=args.plots_fd)
        asyncio.run(serve(link, args.listen, args.identity, plots, args.dashboard))
    except (ComputeMeshError, OSError) as error:
        logger.error("Cannot start the scheduler at %s: %s", args.listen, error)  # noqa: TRY400 - no traceback
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
