"""Requeues a worker's pending tasks just before the worker is suspended, so that they start elsewhere at once.

The worker pauses and releases the tasks before it notifies the scheduler, so no task runs twice. The pause and the
``reschedule`` messages share one stream and arrive in that order. Call these functions on the worker's event loop.
"""

from __future__ import annotations

import asyncio
import time

from distributed import Worker
from distributed.core import Status
from distributed.worker_state_machine import FreeKeysEvent

FLUSH_INTERVAL = 0.003
"""Seconds. Longer than Dask's batching interval."""
PENDING_STATES = ("ready", "constrained", "waiting")


def pause_and_requeue(worker: Worker) -> int:
    """Pause `worker`, requeue the tasks that have not started, and return their number."""
    if worker.status is not Status.running:
        return 0
    stimulus_id = f"mesh-pause-{time.time()}"
    worker.status = Status.paused
    keys = [ts.key for ts in worker.state.tasks.values() if ts.state in PENDING_STATES]
    worker.handle_stimulus(FreeKeysEvent(keys=keys, stimulus_id=stimulus_id))
    for key in keys:
        # A key that another task depends on stays in the worker's state, but is no longer computed here.
        worker.batched_send({"op": "reschedule", "key": key, "stimulus_id": stimulus_id})
    return len(keys)


async def flush_messages(worker: Worker) -> None:
    """Wait until all messages to the scheduler are sent. A suspended worker could not send the rest."""
    stream = worker.batched_stream
    while stream.buffer or stream.comm is None:  # noqa: ASYNC110 - Dask has no event for this
        await asyncio.sleep(FLUSH_INTERVAL)
    # The last batch has left the buffer and is being written.
    connection = getattr(stream.comm, "stream", None)
    await asyncio.sleep(FLUSH_INTERVAL)
    while connection is not None and not connection.closed() and connection.writing():  # noqa: ASYNC110 - no event
        await asyncio.sleep(FLUSH_INTERVAL)


def resume_worker(worker: Worker) -> None:
    """Let a paused worker accept tasks again."""
    if worker.status is Status.paused:
        worker.status = Status.running
