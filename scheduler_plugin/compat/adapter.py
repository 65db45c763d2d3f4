"""The plugin's interface to the internals of one Dask scheduler.

`SchedulerPlugin` hooks only observe. The plugin also has to choose workers and to intercept messages, so the adapter
patches the scheduler. Each name is patched once, in one of two ways:

- An *override* replaces a decision. It is installed without a wrapper, because Dask calls it for every task.
- An *event* is passed to an ordered list of `SchedulerListeners`, in addition to Dask's own handler.

`stealing` and `shuffle` adapt those two extensions through the same `PatchSet`.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from dask._task_spec import GraphNode
from dask.typing import Key
from distributed import SchedulerPlugin
from distributed.active_memory_manager import ActiveMemoryManagerExtension
from distributed.client import SourceCode
from distributed.comm import Comm
from distributed.scheduler import Recs, Scheduler, TaskState, WorkerState

from computemesh.scheduler_plugin.compat.patches import PatchSet
from computemesh.scheduler_plugin.hooks import DeferredHook

WorkerMessage = dict[str, Any]
"""A message from a worker, without its ``op``."""
MessageFilter = Callable[[WorkerMessage], bool | None]
"""Returns True to consume a message. Later filters and Dask then do not receive it."""
ReplicaSelector = Callable[[TaskState, set[WorkerState] | None, set[WorkerState]], WorkerState | None]
"""Chooses the worker that gains or drops a replica, given the candidates and the workers with a pending change."""
ReplicaOverride = Callable[[ReplicaSelector, TaskState, set[WorkerState] | None, set[WorkerState]], WorkerState | None]
"""A `ReplicaSelector` that receives Dask's own selector as its first argument."""


class PlacementOverrides(Protocol):
    """Replacements for the `Scheduler` methods with the same names."""

    def valid_workers(self, ts: TaskState) -> set[WorkerState] | None: ...
    def is_rootish(self, ts: TaskState) -> bool: ...
    def worker_objective(self, ts: TaskState, ws: WorkerState) -> tuple[float, ...]: ...
    def decide_worker_non_rootish(self, ts: TaskState) -> WorkerState | None: ...
    def decide_worker_rootish_queuing_enabled(self) -> WorkerState | None: ...
    def decide_worker_rootish_queuing_disabled(self, ts: TaskState) -> WorkerState | None: ...
    def stimulus_queue_slots_maybe_opened(self, *, stimulus_id: str) -> None: ...


class OriginalMethods:
    """The scheduler's methods from before patching, to which overrides delegate."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.valid_workers = scheduler.valid_workers
        self.is_rootish = scheduler.is_rootish
        self.worker_objective = scheduler.worker_objective
        self.decide_worker_non_rootish = scheduler.decide_worker_non_rootish
        self.decide_worker_rootish_queuing_enabled = scheduler.decide_worker_rootish_queuing_enabled
        self.decide_worker_rootish_queuing_disabled = scheduler.decide_worker_rootish_queuing_disabled
        self.stimulus_queue_slots_maybe_opened = scheduler.stimulus_queue_slots_maybe_opened
        self.check_idle_saturated = scheduler.check_idle_saturated
        self.bulk_schedule = scheduler.bulk_schedule_unrunnable_after_adding_worker
        self.add_replica = scheduler.add_replica
        self.handle_task_finished = scheduler.stream_handlers["task-finished"]
        self.rebalance = scheduler.handlers["rebalance"]
        self.identity = scheduler.handlers["identity"]
        self.restart_workers = scheduler.handlers["restart_workers"]


@dataclass(slots=True)
class WorkerRemoval:
    """A worker that Dask is about to remove."""

    worker: WorkerState
    expected: bool
    """A listener sets this to keep Dask from counting the removal against the worker's tasks."""


@dataclass(frozen=True, kw_only=True)
class SchedulerListeners:
    """The listeners for each event, in calling order."""

    before_worker_removal: Sequence[Callable[[WorkerRemoval], None]]
    before_task_finished: Sequence[MessageFilter]
    before_task_erred: Sequence[MessageFilter]
    before_reschedule: Sequence[MessageFilter]
    before_secession: Sequence[MessageFilter]
    before_new_tasks: Sequence[Callable[[dict[Key, GraphNode]], None]]
    """Called with the tasks that a graph defines."""
    before_scatter: Sequence[Callable[[Mapping[Key, Collection[str]]], None]]
    """Called with the workers that have received each key."""
    before_replication: Sequence[Callable[[str, Collection[Key]], Awaitable[None]]]
    """Awaited with a worker's address and the keys that a broadcast or a rebalance copies to it."""
    before_replica_released: Sequence[MessageFilter]
    after_replica_added: Sequence[Callable[[TaskState, WorkerState], None]]
    """Called when a worker has received a value that it has not computed."""
    before_graph: Sequence[Callable[[tuple[SourceCode, ...]], None]]
    """Called with the client code that submitted the graph, which Dask does not pass to plugins."""
    before_status_report: Sequence[Callable[[str, str], None]]
    """Called with a worker's address and the status that the worker reports."""
    after_heartbeat: Sequence[Callable[[WorkerState], None]]
    after_who_has_request: Sequence[Callable[[Collection[Key], str, str], None]]
    """Called with the requested keys, the worker's address and the stimulus ID."""


class SchedulerAdapter:
    """Patches one scheduler until `close` is called."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.original = OriginalMethods(scheduler)
        self.patches = PatchSet()
        self.get_prefix_duration = scheduler._get_prefix_duration

    def close(self) -> None:
        """Undo all patches and run the `on_close` callbacks, in reverse order."""
        self.patches.close()

    def on_close(self, callback: Callable[[], object]) -> None:
        """Register a cleanup callback."""
        self.patches.callback(callback)

    def defer(self, callback: Callable[[], object]) -> DeferredHook:
        """Return a hook that schedules `callback`, as long as the adapter is open."""
        hook = DeferredHook()
        hook.connect(callback)
        self.on_close(hook.close)
        return hook

    def has_processing_tasks(self) -> bool:
        """Return whether any task occupies a worker, in constant time."""
        return bool(self.scheduler._task_prefix_count_global)

    def add_handlers(self, handlers: Mapping[str, Callable[..., object]], *, stream: bool = False) -> None:
        """Add RPC or stream handlers for ComputeMesh's own operations."""
        table = self.scheduler.stream_handlers if stream else self.scheduler.handlers
        table.update(handlers)
        for name in handlers:
            self.on_close(partial(table.pop, name, None))

    async def call_handler(self, operation: str, arguments: Mapping[str, Any]) -> object:
        """Handle an RPC as if a client had sent it."""
        return await _call(self.scheduler.handlers[operation], arguments)

    def wrap_handlers(
        self,
        prefix: str,
        wrapper: Callable[[str, Mapping[str, Any], Callable[[], Awaitable[object]]], Awaitable[object]],
    ) -> None:
        """Handle the RPCs whose names start with `prefix` as ``wrapper(operation, arguments, call_original)``."""

        def wrap(operation: str, original: Callable[..., object]) -> None:
            async def handle(**arguments: object) -> object:
                return await wrapper(operation, arguments, partial(_call, original, arguments))

            self.patches.patch_handler(self.scheduler.handlers, operation, handle)

        for operation, handler in list(self.scheduler.handlers.items()):
            if operation.startswith(prefix):
                wrap(operation, handler)

    def wrap_graph_handler(
        self, wrapper: Callable[[dict[str, Any], Callable[..., Awaitable[None]]], Awaitable[None]]
    ) -> None:
        """Handle each ``update-graph`` message as ``wrapper(message, original_handler)``."""
        original = self.scheduler.stream_handlers["update-graph"]

        async def handle(**message: object) -> None:
            await wrapper(message, original)

        self.patches.patch_handler(self.scheduler.stream_handlers, "update-graph", handle)

    def override_placement(
        self,
        policy: PlacementOverrides,
        check_idle_saturated: Callable[[WorkerState, float], None],
        bulk_schedule: Callable[[WorkerState], Recs],
    ) -> None:
        """Replace the methods that choose workers and count their free slots."""
        patch = partial(self.patches.patch_method, self.scheduler)
        patch("valid_workers", policy.valid_workers)
        patch("is_rootish", policy.is_rootish)
        patch("worker_objective", policy.worker_objective)
        patch("decide_worker_non_rootish", policy.decide_worker_non_rootish)
        patch("decide_worker_rootish_queuing_enabled", policy.decide_worker_rootish_queuing_enabled)
        patch("decide_worker_rootish_queuing_disabled", policy.decide_worker_rootish_queuing_disabled)
        patch("stimulus_queue_slots_maybe_opened", policy.stimulus_queue_slots_maybe_opened)
        patch("check_idle_saturated", check_idle_saturated)
        patch("bulk_schedule_unrunnable_after_adding_worker", bulk_schedule)

    def override_rebalance(
        self, rebalance: Callable[[Iterable[Key] | None, Iterable[str] | None, str | None], Awaitable[object]]
    ) -> None:
        """Replace the handler of `Client.rebalance`."""
        self.patches.patch_handler(self.scheduler.handlers, "rebalance", rebalance)

    def override_gather(
        self, gather: Callable[[Scheduler, Comm, Collection[Key], list[str] | None], Awaitable[object]]
    ) -> None:
        """Replace the handler of `Client.gather`. `Scheduler.gather` remains Dask's implementation."""

        async def handle(comm: Comm, keys: Collection[Key], serializers: list[str] | None = None) -> object:
            return await gather(self.scheduler, comm, keys, serializers)

        self.patches.patch_handler(self.scheduler.handlers, "gather", handle)

    def override_restart(
        self, restart_workers: Callable[..., Awaitable[object]], identity: Callable[[int], object]
    ) -> None:
        """Replace `Scheduler.restart_workers`, and the handler from which clients learn about nannies."""
        self.patches.patch_method(self.scheduler, "restart_workers", restart_workers)
        self.patches.patch_handler(self.scheduler.handlers, "restart_workers", restart_workers)
        self.patches.patch_handler(self.scheduler.handlers, "identity", identity)

    def override_datasets(
        self,
        put: Callable[[Sequence[Key], Sequence[Sequence[Key]], Sequence[object], bool], Awaitable[None]],
        delete: Callable[[Sequence[Key]], Awaitable[None]],
        before_request: Callable[[], Awaitable[None]],
        before_release: Callable[[Collection[Key], str], None],
        before_forced_cancel: Callable[[Collection[Key]], None],
    ) -> None:
        """Replace the handlers that change published datasets.

        `before_release` gets the keys and the client whenever the scheduler itself releases keys for a client.
        """
        scheduler, extension = self.scheduler, self.scheduler.extensions["publish"]
        original_release, original_cancel = scheduler.client_releases_keys, scheduler.stream_handlers["cancel-keys"]

        async def publish_put(
            names: Sequence[Key],
            keys: Sequence[Sequence[Key]],
            data: Sequence[object],
            override: bool,
            client: str,
            uid: bytes,
        ) -> None:
            await extension._sync_batched_send(client, uid)
            await before_request()
            await put(names, keys, data, override)

        async def publish_delete(names: Sequence[Key], client: str, uid: bytes) -> None:
            await extension._sync_batched_send(client, uid)
            await before_request()
            await delete(names)

        async def publish_list() -> object:
            await before_request()
            return extension.list()

        async def publish_get(names: Sequence[Key]) -> object:
            await before_request()
            return extension.get(names)

        def release_keys(keys: Collection[Key], client: str, stimulus_id: str | None = None) -> None:
            before_release(keys, client)
            original_release(keys, client, stimulus_id)

        def cancel_keys(keys: Collection[Key], force: bool, **details: object) -> None:
            if force:
                before_forced_cancel(keys)
            original_cancel(keys=keys, force=force, **details)

        self.patches.patch_handler(scheduler.stream_handlers, "cancel-keys", cancel_keys)
        for handler in (publish_put, publish_delete, publish_list, publish_get):
            self.patches.patch_handler(scheduler.handlers, handler.__name__, handler)
        self.patches.patch_method(scheduler, "client_releases_keys", release_keys)

    def observe_desired_keys(self, callback: Callable[[Collection[Key], str], None]) -> None:
        """Call `callback` with the keys and the client after each ``client-desires-keys`` message."""
        original = self.scheduler.stream_handlers["client-desires-keys"]

        def desire_keys(keys: Collection[Key], client: str) -> None:
            original(keys=keys, client=client)
            callback(keys, client)

        self.patches.patch_handler(self.scheduler.stream_handlers, "client-desires-keys", desire_keys)

    def override_replica_placement(self, find_recipient: ReplicaOverride, find_dropper: ReplicaOverride) -> None:
        """Replace the choices of the active memory manager, if the scheduler has one."""
        amm: ActiveMemoryManagerExtension | None = self.scheduler.extensions.get("amm")
        if amm is not None:
            self.patches.patch_method(amm, "_find_recipient", partial(find_recipient, amm._find_recipient))
            self.patches.patch_method(amm, "_find_dropper", partial(find_dropper, amm._find_dropper))

    def filter_registrations(self, admit: Callable[[WorkerMessage], Awaitable[str | None]]) -> None:
        """Await `admit` before each worker registers. If it returns a reason, reject the worker."""
        original = self.scheduler.handlers["register-worker"]

        async def register_worker(comm: Comm, **message: object) -> None:
            if reason := await admit(message):
                await comm.write({"status": "error", "message": reason, "time": time.time()})
            else:
                await original(comm, **message)

        self.patches.patch_handler(self.scheduler.handlers, "register-worker", register_worker)

    def close_on_removal(self, plugin: SchedulerPlugin, detach: Callable[[], None]) -> None:
        """Notify a plugin of its removal, which Dask does not do.

        A client's request awaits ``plugin.close``. The synchronous `Scheduler.remove_plugin` calls `detach`.
        """
        scheduler = self.scheduler
        original_remove = scheduler.remove_plugin
        original_unregister = scheduler.handlers["unregister_scheduler_plugin"]

        def remove_plugin(name: str | None = None) -> None:
            if name is not None and scheduler.plugins.get(name) is plugin:
                detach()
            original_remove(name)

        async def unregister(name: str) -> None:
            if scheduler.plugins.get(name) is plugin:
                await plugin.close()
            await original_unregister(name=name)

        self.patches.patch_method(scheduler, "remove_plugin", remove_plugin)
        self.patches.patch_handler(scheduler.handlers, "unregister_scheduler_plugin", unregister)

    def listen(self, listeners: SchedulerListeners) -> None:
        """Start passing events to `listeners`."""
        scheduler, patches = self.scheduler, self.patches
        original_remove = scheduler.remove_worker
        original_create = scheduler._create_taskstate_from_graph
        original_update, original_gather = scheduler.update_data, scheduler.gather_on_worker
        original_heartbeat = scheduler.handlers["heartbeat_worker"]
        original_status = scheduler.stream_handlers["worker-status-change"]
        original_who_has = scheduler.stream_handlers["request-refresh-who-has"]

        async def remove_worker(address: str, *, stimulus_id: str, expected: bool = False, close: bool = True) -> str:
            if (ws := scheduler.workers.get(scheduler.coerce_address(address))) is not None:
                removal = WorkerRemoval(ws, expected)
                for listener in listeners.before_worker_removal:
                    listener(removal)
                expected = removal.expected
            return await original_remove(address, stimulus_id=stimulus_id, expected=expected, close=close)

        def create_tasks(*, code: tuple[SourceCode, ...] = (), **graph: Any) -> object:
            for listener in listeners.before_graph:
                listener(code)
            for key_listener in listeners.before_new_tasks:
                key_listener(graph["dsk"])
            return original_create(code=code, **graph)

        def update_data(*, who_has: dict[Key, list[str]], **details: Any) -> None:
            for listener in listeners.before_scatter:
                listener(who_has)
            original_update(who_has=who_has, **details)

        async def gather_on_worker(worker_address: str, who_has: dict[Key, list[str]]) -> object:
            for listener in listeners.before_replication:
                await listener(worker_address, who_has)
            return await original_gather(worker_address, who_has)

        def add_replica(ts: TaskState, ws: WorkerState) -> None:
            self.original.add_replica(ts, ws)
            if ts.state == "memory":  # A task that has just finished is still "processing".
                for listener in listeners.after_replica_added:
                    listener(ts, ws)

        def handle_heartbeat(*, address: str, **message: object) -> object:
            reply = original_heartbeat(address=address, **message)
            if (ws := scheduler.workers.get(address)) is not None:
                for listener in listeners.after_heartbeat:
                    listener(ws)
            return reply

        def handle_status(status: str, worker: str, stimulus_id: str) -> None:
            for listener in listeners.before_status_report:
                listener(worker, status)
            original_status(status=status, worker=worker, stimulus_id=stimulus_id)

        def handle_who_has(keys: Collection[Key], worker: str, stimulus_id: str) -> None:
            original_who_has(keys=keys, worker=worker, stimulus_id=stimulus_id)
            for listener in listeners.after_who_has_request:
                listener(keys, worker, stimulus_id)

        patches.patch_method(scheduler, "remove_worker", remove_worker)
        patches.patch_method(scheduler, "_create_taskstate_from_graph", create_tasks)
        patches.patch_method(scheduler, "add_replica", add_replica)
        patches.patch_method(scheduler, "update_data", update_data)
        patches.patch_method(scheduler, "gather_on_worker", gather_on_worker)
        patches.patch_handler(scheduler.handlers, "update_data", update_data)
        patches.patch_handler(scheduler.handlers, "unregister", remove_worker)
        patches.patch_handler(scheduler.handlers, "heartbeat_worker", handle_heartbeat)
        patches.patch_handler(scheduler.stream_handlers, "worker-status-change", handle_status)
        patches.patch_handler(scheduler.stream_handlers, "request-refresh-who-has", handle_who_has)
        self._filter_stream("task-finished", listeners.before_task_finished)
        self._filter_stream("task-erred", listeners.before_task_erred)
        self._filter_stream("reschedule", listeners.before_reschedule)
        self._filter_stream("long-running", listeners.before_secession)
        self._filter_stream("release-worker-data", listeners.before_replica_released)

    def _filter_stream(self, op: str, filters: Sequence[MessageFilter]) -> None:
        original = self.scheduler.stream_handlers[op]

        def handle(**message: object) -> None:
            for consumes in filters:
                if consumes(message):
                    return
            original(**message)

        self.patches.patch_handler(self.scheduler.stream_handlers, op, handle)


async def _call(handler: Callable[..., object], arguments: Mapping[str, Any]) -> object:
    result = handler(**arguments)
    return await result if inspect.isawaitable(result) else result
