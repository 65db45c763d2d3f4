"""Ends the work that a stopped driver has left running."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from computemesh.driver.clusters.host import STOP_GRACE_PERIOD
from computemesh.driver.clusters.process import SchedulerProcess
from computemesh.driver.clusters.router_process import ROUTER_FILE, stop_router
from computemesh.driver.clusters.service import record_stop
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterRecord
from computemesh.driver.state.recovery import open_journal


def stop_clusters(home: Path, confirm: Callable[[list[ClusterRecord]], None]) -> None:
    """Remove all clusters from the SQLite store in `home`, unless `confirm` raises. The caller must lock `home`."""
    with contextlib.closing(EventLog(open_journal(home))) as events:
        clusters = list(events.state.clusters.values())
        confirm(clusters)
        for record in clusters:
            record_stop(events, record, "an administrator ran `mesh down`")


async def stop_processes(home: Path, graceful: bool) -> None:
    """Stop the schedulers and the router of `home`. The caller must lock `home`."""

    async def stop(file: Path) -> None:
        if (process := SchedulerProcess.find(file)) is not None:
            await process.stop(STOP_GRACE_PERIOD if graceful else 0)
            await process.remove()

    directory = home / "driver"
    await asyncio.gather(*map(stop, directory.glob("clusters/*/scheduler.json")))
    await stop_router(directory / ROUTER_FILE)
    if (sockets := find_socket_directory(directory)) is not None:
        shutil.rmtree(sockets, ignore_errors=True)


def find_socket_directory(directory: Path) -> Path | None:
    """Return the directory of the schedulers' sockets that a symlink in the driver's `directory` names, if any."""
    with contextlib.suppress(OSError):
        target = (directory / "sockets").readlink()
        if target.lstat().st_uid == os.getuid():
            return target
    return None
