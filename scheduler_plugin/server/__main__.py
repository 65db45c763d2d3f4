"""The scheduler process: ``python -m computemesh.scheduler_plugin.server --link-fd … --listen … --identity …``.

A Dask scheduler with the mesh's TLS, the role guard and the plugin in it. It outlives a driver that dies, for the next
one to go on with it, and ends by itself when none comes.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

import dask
from distributed import Scheduler

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.scheduler_plugin.plugin import MeshPlugin
from computemesh.scheduler_plugin.server.auth import DelegationHandler
from computemesh.scheduler_plugin.server.dashboard import DaskDashboardServer
from computemesh.scheduler_plugin.server.driver_connection import LOG_FORMAT, Link
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.security.allowlist import Allowlist
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity
from computemesh.security.dask_authorization import RpcAuthorizer
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.utils.time import install_steady_clock

logger = logging.getLogger("computemesh.scheduler_plugin")

# Python's search for garbage with cycles, done while nobody waits for the scheduler.  What a scheduler makes for a
# task goes by itself when the task is forgotten, and has hardly any cycles. Python's own search would go through
# these objects once while they live, which is some percent of all that a short task costs.


MOST = 500_000, 10, 10
"""Python's thresholds here: so many new objects are looked through at once if no pause comes. That takes a tenth of a
second, as long as others wait."""
WORTH = 20_000
"""New objects for which a pause is used."""
BUSY = 0.2
"""Share of a core above which a second is no pause."""


def generation(counts: tuple[int, int, int], spent: float) -> int | None:
    """Return which generation to look through after a second with `spent` CPU seconds; None: none.

    `counts` are those of `gc.get_count`; an older generation has its turn as often as Python would give it one.
    """
    if spent > BUSY or counts[0] < WORTH:
        return None
    return 2 if counts[2] > MOST[2] else 1 if counts[1] > MOST[1] else 0


async def collect_in_pauses() -> None:
    """Look for garbage once a second where there is a pause, and never through what is there already."""
    gc.freeze()
    gc.set_threshold(*MOST)
    before = time.process_time()
    while True:
        await asyncio.sleep(1)
        now = time.process_time()
        found = generation(gc.get_count(), now - before)
        if found is not None:
            gc.collect(found)
        before = time.process_time()


class SchedulerWithoutHttp(Scheduler):
    """Dask's scheduler without its plain HTTP port, which it opens even when its dashboard is off."""

    def start_http_server(self, *_: Any, **__: Any) -> None:
        """Open nothing; called by Dask."""


async def serve(
    link_socket: socket.socket,
    listen: str,
    identity_folder: Path,
    plots_socket: socket.socket | None = None,
    dashboard: int | None = None,
) -> None:
    """Run the scheduler until it is told to end, or has no driver any more.

    Raises:
        ComputeMeshError: the identity cannot be used, or the Dask installed is another one.
        OSError: the address cannot be listened on, or no driver connects.
    """
    install_steady_clock()
    plugin = MeshPlugin(monitor_workers=False)
    guard = RpcAuthorizer("scheduler", lambda kind, node, text: link.report(kind, text, node, {}))
    verifier = PeerVerifier(Allowlist(), guard.report, unpickle_from=(Role.USER, Role.ADMIN))
    security = MeshSecurity(load_identity(identity_folder), verifier)
    link = Link(plugin, verifier.update)
    await link.open(link_socket)
    protocol, _, where = listen.partition("://")
    host, _, port = where.rpartition(":")
    kind = SchedulerWithoutHttp if dashboard is None else Scheduler
    scheduler = kind(
        protocol=protocol,
        host=host.strip("[]") or None,
        port=int(port),
        security=security,
        dashboard=dashboard is not None,
        dashboard_address=f"127.0.0.1:{dashboard or 0}",
        preload=[],
    )
    delegating = DelegationHandler(scheduler, plugin.users, link.delegate)
    guard.on_client = delegating.on_client
    guard.install(scheduler)
    plots = None if plots_socket is None else DaskDashboardServer(scheduler, plots_socket)
    if plots is not None:
        link.plots = plots.names
    async with scheduler:
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        plugin.adapter.add_handlers({"mesh_delegate": delegating.delegate})
        ReconnectHandler(plugin.adapter, plugin.lifecycle.reattachment.can_reattach_any)
        collecting = asyncio.create_task(collect_in_pauses())
        link.started(scheduler.address)
        ending = asyncio.create_task(_until_told())
        conversing = asyncio.create_task(link.run())
        try:
            await asyncio.wait({conversing, ending}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            ending.cancel()
            conversing.cancel()
            collecting.cancel()
        logger.info("The driver has ended the scheduler, or no other has come after it")


async def _until_told() -> None:
    told = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, told.set)
    await told.wait()


def main(arguments: list[str] | None = None) -> int:
    """Read the command line and serve; 0 when the driver has gone, 1 when it could not serve."""
    parser = argparse.ArgumentParser(prog="computemesh.scheduler_plugin.server", description=__doc__)
    parser.add_argument("--link-fd", type=int, required=True, help="listening socket that the driver connects to")
    parser.add_argument("--listen", required=True, help="where to listen, such as tls://0.0.0.0:8791")
    parser.add_argument("--identity", type=Path, required=True, help="folder of the scheduler's identity")
    parser.add_argument("--plots-fd", type=int, help="listening socket for Dask's plots")
    parser.add_argument("--local-directory", type=Path, help="folder for Dask's temporary files")
    parser.add_argument(
        "--dashboard",
        type=int,
        help="port of Dask's own pages, on loopback only; off by default",
    )
    given = parser.parse_args(arguments)
    logging.basicConfig(
        stream=sys.stderr,
        level=logging.INFO,
        format=LOG_FORMAT,
    )
    config.apply_log_level()
    if given.local_directory is not None:
        dask.config.set(temporary_directory=str(given.local_directory))
    try:
        link = socket.socket(fileno=given.link_fd)
        plots = None if given.plots_fd is None else socket.socket(fileno=given.plots_fd)
        asyncio.run(serve(link, given.listen, given.identity, plots, given.dashboard))
    except (ComputeMeshError, OSError) as error:
        logger.error("The scheduler cannot serve at %s: %s", given.listen, error)  # noqa: TRY400 - one plain line
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
