"""A progress line under a notebook cell that waits for Dask, as in ``compute``, ``gather`` or ``as_completed``.

A thread samples the main thread's stack while a cell runs. Dask calls therefore do no additional work.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
import traceback
import uuid
import weakref
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING

import msgspec

from computemesh import config
from computemesh.kernel.client import dask_compat
from computemesh.kernel.client.job_labels import get_cell_number
from computemesh.kernel.display.progress import Progress, format_progress_html, format_progress_text
from computemesh.kernel.display.renderers import BackgroundNotebookRenderer, in_kernel
from computemesh.kernel.remote.context import get_shell
from computemesh.models.jobs import ClientProgress

if TYPE_CHECKING:
    from distributed import Client
    from IPython.core.interactiveshell import InteractiveShell

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.4  # seconds
REQUEST_TIMEOUT = 5.0  # seconds
MODULES_WITH_PROGRESS = (
    "computemesh.kernel.magics.cell",
    "computemesh.kernel.magics.handle",
    "computemesh.kernel.notebook.",
    "computemesh.kernel.display.map_progress",
    "distributed.diagnostics.progressbar",
)
"""Prefixes of the modules that display their own progress."""

_clients: weakref.WeakSet[Client] = weakref.WeakSet()
_line: ProgressLine | None = None


def watch_client(client: Client) -> None:
    """Show the progress of `client` in this and all later cells. This does nothing outside a Jupyter kernel."""
    shell = get_shell()
    if shell is None or not in_kernel():
        return
    _clients.add(client)
    if _start_line not in shell.events.callbacks["pre_run_cell"]:
        shell.events.register("pre_run_cell", _start_line)
        shell.events.register("post_run_cell", _close_line)
        _start_line()


def _start_line(_info: object = None) -> None:
    global _line  # A kernel runs one cell at a time.
    _close_line()
    if (shell := get_shell()) is not None and _clients:
        _line = ProgressLine(shell)


def _close_line(_result: object = None) -> None:
    if _line is not None:
        _line.close()


def is_waiting_for_dask(modules: Collection[str]) -> bool:
    """Return whether a stack with frames of these modules is in a Dask call that displays no progress."""
    in_dask = any(name.startswith("distributed.") for name in modules)
    return in_dask and not any(name.startswith(MODULES_WITH_PROGRESS) for name in modules)


def _list_main_thread_modules() -> set[str]:
    top = sys._current_frames().get(threading.main_thread().ident or 0)
    return {str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(top)} if top else set()


class ProgressLine:
    """The progress line of one cell. It appears once the cell has waited for ``notebook.progress-after``."""

    def __init__(self, shell: InteractiveShell) -> None:
        self._renderer, self._cell = BackgroundNotebookRenderer(shell), str(get_cell_number(shell))
        self._display_id = ""
        self._visible = False
        self._lock, self._closed = threading.Lock(), threading.Event()
        threading.Thread(target=self._run, name="computemesh-progress", daemon=True).start()

    def close(self) -> None:
        """Remove the line. This does not wait for the scheduler."""
        self._closed.set()
        self._show(None)

    def _run(self) -> None:
        since: float | None = None
        while not self._closed.wait(POLL_INTERVAL):
            waiting = is_waiting_for_dask(_list_main_thread_modules())
            if not waiting and not self._visible:
                since = None
                continue
            since = since or time.monotonic() - POLL_INTERVAL / 2
            seconds = time.monotonic() - since
            if 0 <= config.get_seconds("notebook.progress-after") <= seconds:
                progress = self._fetch(seconds)
                # The line remains while a loop over `as_completed` processes a result.
                self._show(progress if progress and (waiting or progress.done < progress.total) else None)

    def _fetch(self, seconds: float) -> Progress | None:
        reports = [report for client in list(_clients) if (report := _request(client, self._cell)) and report.total]
        if not reports:
            return None
        report = max(reports, key=lambda report: report.total - report.done)
        running = dict(enumerate(Counter(report.running).elements()))
        return Progress(report.total, report.done, report.failed, running, seconds, stage=report.stage)

    def _show(self, progress: Progress | None) -> None:
        with self._lock:
            if progress is not None and not self._closed.is_set():
                text, html = format_progress_text(progress), format_progress_html(progress)
            elif self._visible:
                text = html = ""  # Jupyter has no message that deletes one output.
            else:
                return
            update, self._visible = bool(self._display_id), bool(text)
            self._display_id = self._display_id or uuid.uuid4().hex
            self._renderer.display({"text/plain": text, "text/html": html}, {}, self._display_id, update)


def _request(client: Client, cell: str) -> ClientProgress | None:
    """Return the progress of a client's jobs, or None if its scheduler does not respond."""
    if client.status != "running":
        return None
    try:
        response = dask_compat.poll_scheduler(client, "mesh_progress", REQUEST_TIMEOUT, client=client.id, cell=cell)
        return msgspec.convert(response, ClientProgress)
    except Exception:  # The call that the cell waits for reports connection errors.
        logger.debug("Cannot fetch the progress of cell %s", cell, exc_info=True)
        return None
