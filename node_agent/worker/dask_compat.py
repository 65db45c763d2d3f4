"""Every patch of Dask, and every use of its private names, in the worker and in task processes."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import sys
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, Protocol

import distributed.metrics
import distributed.worker
from dask._task_spec import Task, TaskRef
from dask.typing import Key
from distributed import Worker
from distributed.batched import BatchedSend
from distributed.comm import Comm, connect
from distributed.shuffle._disk import DiskShardsBuffer
from distributed.shuffle._exceptions import ShuffleClosedError
from distributed.sizeof import safe_sizeof
from distributed.versions import get_versions
from distributed.worker_state_machine import StateMachineEvent, UnpauseEvent

from computemesh.security.unpickling import install_unpickler, unpickle_error_handler

CONNECTION_LOST_REASONS = frozenset({"worker-handle-scheduler-connection-broken", "worker-heartbeat-missing"})
"""The reasons that Dask passes to ``Worker.close`` when a worker loses its scheduler."""


class Execute(Protocol):
    """The signature of ``Worker.execute``."""

    def __call__(self, key: Key, *, stimulus_id: str) -> Coroutine[Any, Any, StateMachineEvent]:
        """Run a task and return the event that describes its outcome."""


def get_event_loop(worker: Worker) -> asyncio.AbstractEventLoop:
    """Return the asyncio loop that the worker's Tornado loop wraps."""
    return worker.loop.asyncio_loop  # type: ignore[attr-defined, no-any-return]


def wrap_execute(
    worker: Worker, wrapper: Callable[[Execute, Key, str], Coroutine[Any, Any, StateMachineEvent]]
) -> None:
    """Run every task through ``wrapper(execute, key, stimulus_id)``. The wrapper that was added last runs first."""
    execute = worker.execute
    worker.execute = lambda key, *, stimulus_id: wrapper(execute, key, stimulus_id)  # type: ignore[method-assign]


def on_free_keys(worker: Worker, callback: Callable[[Collection[Key]], None]) -> None:
    """Call `callback` with the keys that the scheduler releases, before the worker handles them."""
    original = worker.stream_handlers["free-keys"]

    def free_keys(keys: Collection[Key], stimulus_id: str) -> None:
        callback(keys)
        original(keys=keys, stimulus_id=stimulus_id)

    worker.stream_handlers["free-keys"] = free_keys


def replace_on_scatter(worker: Worker) -> None:
    """Let scattered data replace an existing value. Dask would keep the value, even if only the mesh holds it."""
    original, state = worker.update_data, worker.state

    def update_data(data: dict[Key, object], stimulus_id: str | None = None) -> dict[str, Any]:
        for key, value in data.items():
            if key in worker.data:
                worker.data[key], ts, nbytes = value, state.tasks[key], safe_sizeof(value)
                state.nbytes += nbytes - ts.get_nbytes()
                ts.nbytes, ts.type = nbytes, type(value)
        return original(data, stimulus_id)

    worker.update_data = worker.handlers["update_data"] = update_data  # type: ignore[method-assign]


def disable_http_server(worker: Worker) -> None:
    """Prevent the unencrypted HTTP server that Dask starts even if the dashboard is disabled."""
    worker.start_http_server = lambda *_, **__: None  # type: ignore[method-assign]


def limit_running_tasks(worker: Worker, slots: int) -> None:
    """Let a registered worker start a task only while fewer than `slots` are running. Its thread pool is unchanged."""
    worker.state.nthreads = slots
    if worker.state.running:
        # This event makes the state machine start the ready tasks.
        worker.handle_stimulus(UnpauseEvent(stimulus_id=f"mesh-slots-{time.time()}"))


def on_registered(worker: Worker, callback: Callable[[], None]) -> None:
    """Call `callback` when the worker has registered, before it receives any task."""
    original = worker.handle_scheduler

    async def handle_scheduler(comm: Comm) -> None:
        callback()
        await original(comm)

    worker.handle_scheduler = handle_scheduler  # type: ignore[method-assign]


def intercept_close(worker: Worker) -> asyncio.Future[str]:
    """Return a future that receives the reason when Dask first tries to close the worker.

    After a lost connection the worker stays open. Dask would cancel its tasks and wait up to 30 s for their threads.
    Each call replaces the future of the previous one.
    """
    original: Callable[..., Coroutine[Any, Any, object]] = partial(type(worker).close, worker)
    closing: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def close(*args: Any, reason: str = "", **kwargs: Any) -> object:
        if not closing.done():
            closing.set_result(reason)
        kwargs["executor_wait"] = False  # The process exits afterward, which ends the threads.
        return None if reason in CONNECTION_LOST_REASONS else await original(*args, reason=reason, **kwargs)

    worker.close = close  # type: ignore[assignment, method-assign]
    worker.handlers["terminate"] = worker.stream_handlers["close"] = close
    return closing


def stop_networking(worker: Worker) -> None:
    """Stop the worker's periodic callbacks, scheduler stream and listeners. Running tasks continue."""
    for callback in worker.periodic_callbacks.values():
        callback.stop()
    worker.batched_stream.abort()
    worker._stop_listeners()


def disconnect(worker: Worker) -> None:
    """Stop the worker's heartbeats and its stream to the scheduler. Other workers can still fetch its results."""
    for name in ("heartbeat", "keep-alive"):
        worker.periodic_callbacks[name].stop()
    worker.batched_stream.abort()


def fail_shuffles(worker: Worker) -> None:
    """End the worker's P2P shuffle runs, which only their scheduler could complete."""
    if (plugin := worker.extensions.get("shuffle")) is not None:
        runs = plugin.shuffle_runs
        for shuffle_id, run in list(runs._active_runs.items()):
            runs.fail(shuffle_id, run.run_id, "The scheduler was restarted.")
        runs._stale_run_ids.clear()


async def register_again(
    worker: Worker, nthreads: int, get_extra: Callable[[], Mapping[str, object]]
) -> tuple[Comm, dict[str, bytes]]:
    """Register a worker that has tasks, which Dask does not allow. Return the stream and the scheduler's plugins.

    The worker's new ``batched_stream`` exists when `get_extra` is called, and buffers messages until this returns.
    """
    comm = await connect(worker.scheduler.address, **worker.connection_args)
    try:
        # Dask asserts that a heartbeat has collected these after each `get_metrics`.
        spans = worker.extensions["spans"]
        spans.heartbeat()
        metrics, extra = await worker.get_metrics(), await worker.get_startup_information()
        spans.heartbeat()
        versions = get_versions()
        worker.batched_stream = BatchedSend(interval="2ms", loop=worker.loop)
        message = {
            "op": "register-worker",
            "reply": False,
            "extra": {**extra, **get_extra()},
            "address": worker.contact_address,
            "status": worker.status.name,
            "nthreads": nthreads,
            "name": worker.name,
            "now": distributed.metrics.time(),
            "resources": worker.state.total_resources,
            "memory_limit": worker.memory_manager.memory_limit,
            "local_directory": worker.local_directory,
            "services": worker.service_ports,
            "nanny": worker.nanny,
            "pid": os.getpid(),
            "versions": versions,
            "metrics": metrics,
            "stimulus_id": f"worker-connect-{time.time()}",
            "server_id": worker.id,
        }
        await comm.write(message, serializers=["msgpack"])
        response = await comm.read(deserializers=["msgpack"])
    except BaseException:
        comm.abort()
        raise
    if response["status"] != "OK":
        comm.abort()
        raise ConnectionRefusedError(response.get("message"))
    worker.batched_stream.start(comm)
    return comm, response["worker-plugins"]


async def resume(worker: Worker, comm: Comm, plugins: Mapping[str, bytes]) -> None:
    """Add the missing plugins after `register_again`, and start to handle the scheduler's messages."""
    for name in [name for name in plugins if name not in worker.plugins]:
        await worker.plugin_add(name=name, plugin=plugins[name])
    for name in ("heartbeat", "keep-alive"):
        worker.periodic_callbacks[name].start()
    worker.loop.add_callback(worker.handle_scheduler, comm)


def redirect_events(source: Worker, target: Worker) -> None:
    """Send the events that are logged on `source` through `target`."""
    source.log_event = target.log_event  # type: ignore[method-assign]


def get_work_directory(worker: Worker) -> object:
    """Return the handle of the worker's directory. Dask deletes the directory with the last reference to it."""
    return worker._workdir


def get_execution(worker: Worker, key: Key) -> asyncio.Task[StateMachineEvent]:
    """Return the asyncio task that runs ``Worker.execute`` for `key`."""
    return {task.get_name(): task for task in worker._async_instructions}[f"execute({key!r})"]


def get_comm_sockets() -> list[socket.socket]:
    """Return the sockets of all Dask connections in this process."""
    streams = [getattr(comm, "stream", None) for comm in Comm._instances]
    return [stream.socket for stream in streams if stream and stream.socket]


@dataclass(frozen=True)
class _FailingCall:
    """Replaces a task that could not be deserialized."""

    error_type: type[Exception]
    message: str

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise self.error_type(self.message)


def _defer_error(error: Exception, node: str) -> _FailingCall:
    if isinstance(error, ModuleNotFoundError):
        advice = "Install it there, or require it with @mesh.task(packages=...)."
        return _FailingCall(ModuleNotFoundError, f"{error} on node {node}. {advice}")
    # The constructor of another exception type may need more than a message.
    return _FailingCall(RuntimeError, f"Node {node} cannot deserialize this task: {type(error).__name__}: {error}")


def isolate_deserialization_errors(worker: Worker) -> None:
    """Fail only the affected task if it cannot be deserialized.

    Dask would close the scheduler connection and lose all running tasks, and then do the same on the next worker.
    """
    install_unpickler()
    original_handle, original_compute = worker.handle_scheduler, worker.stream_handlers["compute-task"]

    async def handle_scheduler(comm: Comm) -> None:
        unpickle_error_handler.set(partial(_defer_error, node=str(worker.name)))
        await original_handle(comm)

    def compute_task(*, key: Key, run_spec: object, **kwargs: object) -> object:
        run_spec = Task(key, run_spec) if isinstance(run_spec, _FailingCall) else run_spec
        return original_compute(key=key, run_spec=run_spec, **kwargs)

    worker.handle_scheduler = handle_scheduler  # type: ignore[method-assign]
    worker.stream_handlers["compute-task"] = compute_task


def on_shuffle_disk_full(retire: Callable[[], None]) -> None:
    """Call `retire` when a shuffle in this process runs out of disk space.

    ENOSPC would fail the whole shuffle. It is replaced by the error of a closing worker, after which Dask restarts the
    shuffle on the remaining workers.
    """
    original = DiskShardsBuffer._write_frames

    def write_frames(buffer: DiskShardsBuffer, frames: Iterable[bytes], name: str) -> None:
        try:
            original(buffer, frames, name)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            retire()
            raise ShuffleClosedError("The worker is closing because the disk is full.") from error

    DiskShardsBuffer._write_frames = write_frames  # type: ignore[assignment, method-assign]


def make_task(key: Key, function: Callable[..., object], dependencies: Iterable[Key]) -> Task:
    """Return a task that calls `function` with the values of `dependencies`."""
    return Task(key, function, *map(TaskRef, dependencies))


def execute_task(task: Task, data: Mapping[Key, object], time_delay: float) -> dict[str, Any]:
    """Run a task as a worker thread would, and return Dask's ``task-finished`` or ``task-erred`` message."""
    return distributed.worker._run_task_simple(task, data, time_delay)  # type: ignore[arg-type, return-value]


def wrap_task_calls(wrapper: Callable[[Callable[[], object]], object]) -> None:
    """Run each synchronous task of this process as ``wrapper(task)``. An error of the wrapper fails the task."""
    original: Callable[..., object] = distributed.worker._run_task_simple

    def run_task(task: Callable[[object], object], data: object, time_delay: float) -> object:
        return original(lambda data: wrapper(partial(task, data)), data, time_delay)

    distributed.worker._run_task_simple = run_task  # type: ignore[assignment]


class _NoWorker:
    """Replaces the context variable that `distributed.get_worker` reads."""

    def get(self) -> NoReturn:
        # Dask raises and catches ValueError where there is no worker.
        raise ValueError(
            "get_worker() is not available because this task runs in its own process. "
            "Use get_client(), mesh.submit or mesh.map to submit tasks."
        )


def patch_task_process(connect: Callable[[], object], secede: Callable[[], None]) -> None:
    """Make Dask's functions for tasks work without a worker, and make `get_worker` explain why there is none.

    `connect` returns the process's client. `secede` frees the task's slot.
    """

    def get_client(*_: object, **__: object) -> object:
        client = connect()
        secede()
        return client

    @contextmanager
    def worker_client(*_: object, **__: object) -> Iterator[object]:
        yield get_client()

    distributed.worker._worker_cvar = _NoWorker()  # type: ignore[assignment]
    replacements = {"get_client": get_client, "worker_client": worker_client, "secede": secede}
    for module in (distributed, distributed.worker, sys.modules["distributed.worker_client"]):
        for name in replacements.keys() & vars(module).keys():
            setattr(module, name, replacements[name])
    for module in (distributed, sys.modules["distributed.threadpoolexecutor"]):
        setattr(module, "rejoin", lambda: None)  # noqa: B010 - a seceded task never gets its slot back
    # As in a worker's thread, waiting for a lock or a queue keeps the slot.
    for name in ("actor", "event", "queues", "semaphore", "variable"):
        setattr(sys.modules[f"distributed.{name}"], "get_client", lambda *_, **__: connect())  # noqa: B010
