"""Progress display for ``mesh.map(..., progress=True)``."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Sequence
from queue import Empty, SimpleQueue
from typing import Any

from dask.utils import key_split
from distributed import Future

from computemesh.kernel.client import dask_compat
from computemesh.kernel.display.progress import Progress, format_elapsed, format_progress_text
from computemesh.kernel.display.renderers import TerminalRenderer, create_renderer
from computemesh.kernel.display.stream import Renderer
from computemesh.kernel.remote.context import format_worker_name
from computemesh.runtime.checkpoints import EXTENSION, format_progress

POLL_INTERVAL = 0.3
"""Seconds between progress updates."""
LOG_INTERVAL = 10.0
"""Seconds between progress lines if stderr is not a terminal."""


def show_progress(futures: Sequence[Future[Any]], title: str) -> None:
    """Display progress until all futures are done. An interrupt does not cancel them."""
    renderer = create_progress_renderer()
    completed: SimpleQueue[int] = SimpleQueue()
    for index, future in enumerate(futures):
        future.add_done_callback(lambda _future, index=index: completed.put(index))
    start = time.monotonic()
    done: set[int] = set()
    last_update = 0.0
    while len(done) < len(futures):
        done |= _drain_queue(completed)
        now = time.monotonic()
        if now - last_update >= POLL_INTERVAL and len(done) < len(futures):
            last_update = now
            renderer.progress(_fetch_progress(futures, done, now - start))
    failed = sum(future.status != "finished" for future in futures)
    renderer.finished(
        format_map_summary(title, len(futures), failed, time.monotonic() - start, _count_by_node(futures))
    )


def create_progress_renderer() -> Renderer | _LogRenderer:
    """Return the renderer for a notebook, a terminal or a log file."""
    renderer = create_renderer()
    return _LogRenderer() if isinstance(renderer, TerminalRenderer) and not sys.stderr.isatty() else renderer


class _LogRenderer:
    """Progress renderer for log files, in which lines cannot be overwritten."""

    def __init__(self) -> None:
        self._last_logged = 0.0

    def progress(self, progress: Progress) -> None:
        if progress.seconds - self._last_logged >= LOG_INTERVAL:
            self._last_logged = progress.seconds
            print(format_progress_text(progress), file=sys.stderr, flush=True)

    def finished(self, text: str) -> None:
        print(text, file=sys.stderr, flush=True)


def format_map_summary(title: str, total: int, failed: int, seconds: float, per_node: Counter[str]) -> str:
    """Format the final line, such as ``fit: 8 in 4.2 s: desktop 3, server 4; 1 failed``."""
    nodes = ", ".join(f"{node} {count}" for node, count in sorted(per_node.items()))
    text = f"{title}: {total} in {format_elapsed(seconds)}" + (f": {nodes}" if nodes else "")
    return f"{text}; {failed} failed" if failed else text


def _drain_queue(completed: SimpleQueue[int]) -> set[int]:
    indices: set[int] = set()
    try:
        indices.add(completed.get(timeout=POLL_INTERVAL))
        while True:
            indices.add(completed.get_nowait())
    except Empty:
        return indices


def _fetch_progress(futures: Sequence[Future[Any]], done: set[int], seconds: float) -> Progress:
    client = futures[0].client
    processing = client.processing()
    workers, slots = client.scheduler_info(n_workers=-1)["workers"], client.nthreads()
    running: dict[int, str] = {}
    bars: dict[int, str] = {}
    index_by_key = {future.key: index for index, future in enumerate(futures)}
    for worker, keys in processing.items():
        # Dask also lists tasks that are queued on the worker as processing.
        for key in list(keys)[: slots.get(worker, 1)]:
            index = index_by_key.get(key)
            if index is not None and index not in done:
                info = workers.get(worker, {})
                running[index] = format_worker_name(info.get("name", worker))
                reported = info.get("metrics", {}).get(EXTENSION, {}).get("progress", {}).get(str(key))
                if reported:
                    bars[index] = format_progress(*reported)
    failed = sum(futures[index].status != "finished" for index in done)
    return Progress(len(futures), len(done), failed, running, seconds, bars=bars, stage=key_split(futures[0].key))


def _count_by_node(futures: Sequence[Future[Any]]) -> Counter[str]:
    client = futures[0].client
    workers = client.scheduler_info(n_workers=-1)["workers"]
    names = {address: format_worker_name(worker.get("name", address)) for address, worker in workers.items()}
    finished = [future.key for future in futures if future.status == "finished"]
    holders = dask_compat.call_scheduler(client, "who_has", keys=finished) if finished else {}
    return Counter(names.get(addresses[0], str(addresses[0])) for addresses in holders.values() if addresses)
