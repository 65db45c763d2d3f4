"""Progress display for the functions that wait for a batch job."""

from __future__ import annotations

import time
from collections.abc import Callable

from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.results import escape_text, format_counts
from computemesh.kernel.display.map_progress import create_progress_renderer
from computemesh.kernel.display.progress import Progress, format_elapsed
from computemesh.models.batch import JobInfo


def show_job_progress(job: BatchJob, on_interrupt: Callable[[], str]) -> None:
    """Display progress until a job has finished. After a `KeyboardInterrupt`, display the result of `on_interrupt`."""
    renderer, start = create_progress_renderer(), time.monotonic()

    def update(info: JobInfo, reason: str) -> None:
        counts = info.counts
        running = dict.fromkeys(range(counts.running), "the mesh")
        seconds = time.monotonic() - start
        renderer.progress(Progress(counts.total, counts.finished, counts.failed, running, seconds, escape_text(reason)))

    try:
        counts = job.wait(progress=update).counts
    except KeyboardInterrupt:
        renderer.finished(on_interrupt())
        raise
    renderer.finished(f"{job.id}: {format_counts(counts)} in {format_elapsed(time.monotonic() - start)}")
