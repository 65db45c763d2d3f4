"""What a worker still runs when its scheduler has given it up: the machine slept, and the task is as it was.

Dask's worker ends then, with all that it runs. Here another one takes its place in the same process, and says at its
registration what there is. What is still wanted is sent to it like any task; but instead of beginning it, it waits for
the run that goes on, and its result counts as that of the new execution. So nothing counts that nobody has asked for
again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from typing import Any

from computemesh.net.address import parse_address
from computemesh.node_agent.worker.task_logs import Printing
from computemesh.protocol.dask_extensions import DUPLICATE_ANNOTATION, RUNNING_TASKS_KEY

logger = logging.getLogger("computemesh.node_agent")

ENDED_SECONDS = 10.0
"""A result that is younger may not have reached the scheduler before the connection broke."""
REFUSED_SECONDS = 1.0
"""Within which a machine that is there says that nobody listens."""
ANSWER_SECONDS = 2.0
WANTED_SECONDS = 60.0
"""How long a run waits for the scheduler to want it again; what waits for other results comes a little later."""


@dataclass(frozen=True, slots=True)
class Kept:
    """One run that outlives its worker."""

    ended: asyncio.Future[Any]
    """Gives Dask's event of its end."""
    began: float
    """In Dask's clock."""
    number: int
    """Dask's, of the execution that it was."""


class KeptRuns:
    """The runs of one process that no worker answers for. `end` ends that of a key, if it has a process of its own."""

    def __init__(self, end: Callable[[Any], None]) -> None:
        self._end = end
        self._runs: dict[Any, Kept] = {}
        self._threads: dict[int, Any] = {}
        """Keys of those that run in threads of this process."""
        self._before: Any = None
        """The worker that began them, by which threads speak."""
        self._folders: list[Any] = []
        """What checkpoints may lie in: Dask removes a worker's folder with its last reference."""
        self._clearing: set[asyncio.Task[None]] = set()

    @property
    def waits(self) -> bool:
        """Whether there is a run that nobody has asked for yet."""
        return bool(self._runs)

    # ------------------------------------------------------------ the worker that was given up

    async def take_from(self, worker: Any) -> bool:
        """Have a worker whose connection broke do nothing more but what it runs; return whether that is worth it."""
        if not (runs := _runs_of(worker)) or not await _is_wanted(worker, list(runs)):
            return False
        runs = _runs_of(worker)
        from distributed.worker_state_machine import FreeKeysEvent

        for callback in worker.periodic_callbacks.values():
            callback.stop()
        worker.batched_stream.abort()
        worker._stop_listeners()
        # One that has just begun has yet to take its data.
        await asyncio.sleep(0)
        tasks = worker.state.tasks
        needed = {each.key for key in runs for each in (tasks[key], *tasks[key].dependencies)}
        others = [key for key in tasks if key not in needed]
        worker.handle_stimulus(FreeKeysEvent(keys=others, stimulus_id=f"mesh-kept-{time.time()}"))
        worker.plugins.clear()
        self._runs = runs
        self._folders.append(worker._workdir)
        self._before = worker
        self._threads = {thread: key for thread, key in worker.active_threads.items() if key in runs}
        clearing = asyncio.create_task(_clear(worker, [run.ended for run in runs.values()]))
        self._clearing.add(clearing)
        clearing.add_done_callback(self._clearing.discard)
        return True

    # ------------------------------------------------------------ the worker that takes its place

    def give_to(self, worker: Any) -> None:
        """Have a worker that is not registered yet answer for the runs."""
        if not self._runs:
            return
        worker.startup_information[RUNNING_TASKS_KEY] = lambda _worker: list(self._runs)
        worker.active_threads.update(self._threads)
        self._before.log_event = worker.log_event
        execute, free_keys = worker.execute, worker.stream_handlers["free-keys"]

        async def go_on(key: Any, *, stimulus_id: str) -> Any:
            run = self._runs.pop(key, None)
            if run is None:
                return await execute(key, stimulus_id=stimulus_id)
            _speaks_as(worker, key, run)
            return await _end_of(worker, key, run)

        def let_go(keys: Any, stimulus_id: str) -> None:
            self._drop(keys)
            free_keys(keys=keys, stimulus_id=stimulus_id)

        worker.execute, worker.stream_handlers["free-keys"] = go_on, let_go

    def registered(self, worker: Any) -> None:
        """The scheduler knows of the runs now: what it does not ask for within `WANTED_SECONDS` is ended."""
        if self._runs:
            asyncio.get_running_loop().call_later(WANTED_SECONDS, self._drop_unwanted, worker, list(self._runs))

    def _drop_unwanted(self, worker: Any, keys: list[Any]) -> None:
        self._drop([key for key in keys if key not in worker.state.tasks])

    def _drop(self, keys: Any) -> None:
        for key in keys:
            if self._runs.pop(key, None) is not None:
                logger.info("nobody wants the interrupted run of %s any more", key)
                self._end(key)


async def is_gone(scheduler: str) -> bool:
    """Return whether nobody listens at a scheduler's address: it has ended, and the next one knows of no run."""
    host, port = parse_address(scheduler.removeprefix("tls://"))
    try:
        async with asyncio.timeout(REFUSED_SECONDS):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return True
    except OSError:  # a timeout too: the network may be away, not the scheduler
        return False
    writer.close()
    return False


def _runs_of(worker: Any) -> dict[Any, Kept]:
    """Return what can go on without its worker; nothing where a task needs it, as one that waits for others does."""
    from distributed.core import Status
    from distributed.metrics import time as now

    state, shuffles = worker.state, worker.extensions.get("shuffle")
    if worker.status is not Status.running or state.long_running or state.actors:
        return {}
    if shuffles is not None and shuffles.heartbeat():
        return {}
    if any(ts.run_spec.is_coro for ts in state.executing):
        return {}
    named = {task.get_name(): task for task in worker._async_instructions}
    found = {
        ts.key: Kept(named[f"execute({ts.key!r})"], ts.start_time, ts.run_id)
        for ts in state.executing
        if ts.state == "executing"
    }
    for ts in state.tasks.values():
        spans = [span for span in ts.startstops if span["action"] == "compute"]
        if ts.state != "memory" or not spans or now() - spans[-1]["stop"] > ENDED_SECONDS:
            continue
        start, stop, value = spans[-1]["start"], spans[-1]["stop"], worker.data[ts.key]
        ended = asyncio.get_running_loop().create_future()
        ended.set_result(_event_of(ts, value, start, stop))
        found[ts.key] = Kept(ended, start, ts.run_id)
    return found


def _event_of(ts: Any, value: Any, start: float, stop: float) -> Any:
    from distributed.worker_state_machine import ExecuteSuccessEvent

    about = {"value": value, "type": type(value), "nbytes": ts.nbytes, "start": start, "stop": stop}
    return ExecuteSuccessEvent(key=ts.key, run_id=ts.run_id, stimulus_id="", **about)


async def _is_wanted(worker: Any, keys: list[Any]) -> bool:
    """Ask the scheduler whether any of these runs is of use; where it does not answer, its next word will tell."""
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return bool(await worker.scheduler.mesh_still_wanted(node=worker.name, keys=keys))
    except OSError:
        return True


def _speaks_as(worker: Any, key: Any, kept: Kept) -> None:
    """Have what goes on be the execution that is asked for now: what a shadow says is not shown twice."""
    capsules, ts = worker.executors.get("process"), worker.state.tasks[key]
    run = capsules.running.get(key) if capsules is not None else None
    if run is not None:
        run.number, run.shadow = ts.run_id, bool((ts.annotations or {}).get(DUPLICATE_ANNOTATION))
    if printing := worker.plugins.get(Printing.name):
        printing.goes_on(key, kept.number, ts.run_id)


async def _end_of(worker: Any, key: Any, run: Kept) -> Any:
    """Return what Dask's worker makes of the end of a run that it has not begun."""
    from distributed.worker_state_machine import ExecuteSuccessEvent, RescheduleEvent

    ts = worker.state.tasks[key]
    number, ts.start_time = ts.run_id, run.began
    worker.active_keys.add(key)
    try:
        event = await asyncio.shield(run.ended)
    finally:
        worker.active_keys.discard(key)
        for thread in [thread for thread, of in worker.active_threads.items() if of == key]:
            del worker.active_threads[thread]
    if not isinstance(event, ExecuteSuccessEvent):
        # It may have failed for want of the connection alone.
        return RescheduleEvent(key=key, stimulus_id=f"mesh-kept-{time.time()}")
    event = copy(event)
    event.run_id, event.stimulus_id = number, f"task-finished-{time.time()}"
    return event


async def _clear(worker: Any, runs: list[asyncio.Future[Any]]) -> None:
    """Let go of all that a worker has once its last run has ended."""
    from distributed.worker_state_machine import FreeKeysEvent

    await asyncio.wait(runs)
    # Dask takes note of the end in the loop's next turn.
    await asyncio.sleep(0)
    worker.handle_stimulus(FreeKeysEvent(keys=list(worker.state.tasks), stimulus_id=f"mesh-kept-{time.time()}"))
    worker.executors["default"].shutdown(wait=False)
    await worker.rpc.close()
