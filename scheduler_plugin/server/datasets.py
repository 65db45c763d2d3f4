"""Keeps published datasets in the driver's storage, and resumes them on a new scheduler. Named jobs are datasets.

A dataset is published only after the driver has stored it. A release takes effect at once, and is stored as soon as
possible. Until then, the workers keep a note of it for the next scheduler.
"""

from __future__ import annotations

import asyncio
import errno
import heapq
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from dask.typing import Key
from distributed.diagnostics.plugin import SchedulerUploadFile
from distributed.protocol.serialize import ToPickle

from computemesh import config
from computemesh.exceptions import RequestRejectedError, SerializationError
from computemesh.protocol.cluster_storage import EndReason, StoredEntry
from computemesh.protocol.dask_extensions import (
    CHECK_STORAGE_OP,
    MAX_FORGOTTEN_KEYS,
    NOTE_FORGOTTEN_OP,
    NOTE_RELEASES_OP,
    RECALL_OP,
)
from computemesh.protocol.failover import GENERATIONS_FIELD, GraphGenerations
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.datasets import StoredGraph, extract_graph, hold_or_fail
from computemesh.scheduler_plugin.compat.restore import next_run_id
from computemesh.scheduler_plugin.diagnostics.named_jobs import cancel_named_job, describe_named_jobs
from computemesh.scheduler_plugin.recovery.adoption import Adoption
from computemesh.scheduler_plugin.recovery.generations import supports_failover
from computemesh.scheduler_plugin.recovery.graphs import Graph
from computemesh.scheduler_plugin.server import stored_state
from computemesh.scheduler_plugin.server.env_vars import CONFIRMATION_TIMEOUT, ClusterEnvVars
from computemesh.scheduler_plugin.server.staging_area import StagedFiles, StagingArea
from computemesh.scheduler_plugin.server.storage_client import (
    RETRY_INTERVAL,
    StorageClient,
    deserialize,
    is_temporary,
    serialize,
    split_frames,
)
from computemesh.scheduler_plugin.server.stored_state import (
    FILES_ENTRY,
    SETTINGS_ENTRY,
    Dataset,
    DatasetStatus,
    Packs,
    Settings,
)
from computemesh.storage.content import StoreFullError
from computemesh.utils.formatting import format_names

logger = logging.getLogger("computemesh.scheduler_plugin")

CHECK_INTERVAL = 1.0
"""Seconds between checks for expiry, progress and unsaved changes."""
PUBLISH_TIMEOUT = 10.0
"""Seconds for which a submission waits for an unavailable driver. This covers a change of leader."""
RELEASE_TIMEOUT = 2.0
"""Seconds for which a release waits for the driver, before it relies on the workers."""
NOTE_COPIES = 8
"""The number of workers that get a note of forgotten keys."""
STABLE_UPTIME = 60.0
"""Seconds after its resumption from which a dataset is not blamed for the end of its scheduler."""
ISOLATION_PERIOD = 5.0
"""Seconds for which a dataset with blame runs before the next one is resumed, unless it makes progress."""


class DurableDatasets:
    """Replaces the handlers of Dask's datasets. `run` restores them, and then keeps the driver's copy up to date."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        storage: StorageClient,
        staging: StagingArea,
        variables: ClusterEnvVars,
        adoption: Adoption,
    ) -> None:
        self._scheduler, self._storage = adapter.scheduler, storage
        self._staging, self._variables, self._adoption = staging, variables, adoption
        self._published = self._scheduler.extensions["publish"].datasets
        self._datasets: dict[str, Dataset] = {}  # By Dask's client ID.
        self._last_number = self._publishing = 0
        self.restored = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

        # The differences from the driver's copy.
        self._changed: set[Dataset] = set()
        self._deleted: dict[str, EndReason] = {}
        self._files_version, self._stored_files_version = 1, 0
        self._packs: Packs = {}
        self._stored_settings: Settings | None = None
        self._has_shared_entries = False
        self._write_lock, self._wake = asyncio.Lock(), asyncio.Event()

        # The state of a restore.
        self._previous_settings = Settings()
        self._noted_releases: dict[str, list[Key] | None] = {}
        """The cancelled keys by entry, or None for a released dataset, as last sent to the workers."""
        self._recalled_releases: list[tuple[str, list[Key] | None]] = []
        self._recalled_forgotten: set[tuple[Key, int]] = set()
        self._resume_lock = asyncio.Lock()
        self._early_cancellations: set[Key] = set()

        staging.backup = self
        adoption.awaits_datasets = lambda: not self.restored.is_set()
        variables.after_change = self._resume_with_variables
        adapter.override_datasets(
            self._put, self._delete, self.wait_until_restored, self._on_keys_released, self._on_cancel
        )
        adapter.add_handlers({CHECK_STORAGE_OP: self._check_storage})
        adoption.inventory_received.connect(lambda ws, _: self._start(self._recall(ws.address), "recall"))

    async def run(self) -> None:
        """Restore the datasets, and then store changes until cancelled."""
        if entries := await self._storage.list_entries():
            await self._restore(entries)
        self.restored.set()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL):
                    await self._wake.wait()
            self._wake.clear()
            for dataset in list(self._datasets.values()):
                if dataset.job is not None and dataset.job.expires_at <= time.time():
                    self._remove(dataset, "expired")
            await self.save_releases()
            with suppress(RequestRejectedError):
                await self._save_shared()

    async def wait_until_restored(self) -> None:
        """Wait until the datasets of the previous scheduler are published again."""
        await self.restored.wait()

    # Batches of fire-and-forget tasks

    @property
    def batches(self) -> list[Dataset]:
        """The stored batches."""
        return [dataset for dataset in self._datasets.values() if dataset.status.is_batch]

    async def add_batch(self, keys: Sequence[Key]) -> None:
        """Store and hold `keys` without publishing them, or raise `RequestRejectedError` or `SerializationError`."""
        await self._put([f"fire-and-forget-{secrets.token_hex(12)}"], [keys], [None], False, is_batch=True)

    def remove_batch(self, batch: Dataset) -> None:
        """Release the keys of a batch, and delete it soon."""
        if self._is_current(batch):
            self._remove(batch, "")

    # Requests of clients and of the driver

    async def describe_jobs(self, name: str) -> dict[str, Any]:
        """Like `describe_named_jobs`, but also report whether further jobs may still be restored."""
        return {**describe_named_jobs(self._scheduler, name), "restoring": not self.restored.is_set()}

    async def cancel_job(self, name: str) -> dict[str, Any]:
        """Like `cancel_named_job`, but return only when the next scheduler would know of it."""
        before = cancel_named_job(self._scheduler, name)
        await self.save_releases()
        return before

    async def _check_storage(self) -> None:
        await self._retry("Cannot submit the job", lambda: self._storage.write({}, {}))

    async def _put(
        self,
        names: Sequence[Key],
        keys: Sequence[Sequence[Key]],
        data: Sequence[object],
        override: bool,
        is_batch: bool = False,
    ) -> None:
        new = []
        for name, own_keys, own_data in zip(names, keys, data, strict=True):
            graph = extract_graph(self._scheduler, own_keys, self._adoption.generations.get)
            generations = {key: graph.generations[key] for key in own_keys if key in graph.generations}
            status = DatasetStatus(0, is_batch=is_batch, created_at=next_run_id())
            try:
                frames = await asyncio.to_thread(serialize, graph)
            except Exception as error:
                raise SerializationError(f"Cannot store the graph of {name!r}: {error}") from None
            new.append((Dataset("", status, name, own_keys, own_data, generations), frames))

        async def publish() -> None:
            for name in names:
                if name in self._published and not override:
                    raise KeyError(f"Dataset {name} already exists")
            await self._write_shared()
            entries, stored = {}, stored_state.list_blocks(self._datasets.values())
            for dataset, frames in new:
                self._last_number += 1
                dataset.entry, dataset.status.number = f"dataset-{secrets.token_hex(12)}", self._last_number
                dataset.description = await self._storage.upload(split_frames(dataset.serialize_description()), stored)
                dataset.graph = await self._storage.upload(split_frames(frames), stored)
                entries[dataset.entry] = await dataset.build_entry(self._storage)
            try:
                await self._storage.write(entries, {})
            except BaseException:
                self._deleted |= dict.fromkeys(entries, "")  # The driver may have written them.
                raise
            for dataset, _ in new:
                current = self._adoption.generations.get_by_key(dataset.keys)  # A key may have been used again.
                dataset.cancelled = {key for key in dataset.keys if current.get(key, 0) != dataset.generations.get(key)}
                self._scheduler.client_desires_keys(dataset.wanted, dataset.client)
                self._add(dataset)
                if dataset.cancelled:
                    self._changed.add(dataset)

        self._publishing += 1
        try:
            await self._retry(f"Cannot keep {', '.join(dataset.label for dataset, _ in new)}", publish)
        finally:
            self._publishing -= 1
            self._wake.set()
        await self.save_releases()

    async def _retry(self, failure: str, write: Callable[[], Awaitable[None]]) -> None:
        deadline = time.monotonic() + PUBLISH_TIMEOUT
        while True:
            try:
                async with self._write_lock:
                    return await write()
            except RequestRejectedError as error:
                if not is_temporary(error) or time.monotonic() > deadline:
                    advice = " Try again when `mesh status` works." if is_temporary(error) else ""
                    text = f"{failure}, because the driver must store it first. {error}{advice}"
                    raise RequestRejectedError(text, error.status) from None
            await asyncio.sleep(RETRY_INTERVAL)

    async def _delete(self, names: Sequence[Key]) -> None:
        for dataset in [dataset for dataset in self._datasets.values() if dataset.name in names]:
            job = dataset.job
            self._remove(dataset, "expired" if job is not None and job.expires_at <= time.time() else "released")
        await self.save_releases()

    def _add(self, dataset: Dataset) -> None:
        """Publish a dataset in place of an older one. The caller holds its keys."""
        for old in [old for old in self._datasets.values() if old.identity == dataset.identity]:
            self._remove(old, "", keep=set(dataset.wanted) if old.client == dataset.client else ())
        self._datasets[dataset.client] = dataset
        self._scheduler.client_desires_keys((), dataset.client)  # This registers the client.
        if not dataset.status.is_batch:
            self._published[dataset.name] = {"data": dataset.data, "keys": dataset.keys}

    def _remove(self, dataset: Dataset, reason: EndReason, keep: Collection[Key] = ()) -> None:
        del self._datasets[dataset.client]
        self._changed.discard(dataset)
        self._deleted[dataset.entry] = reason
        self._scheduler.client_releases_keys([key for key in dataset.keys if key not in keep], dataset.client)
        if dataset.status.is_batch:
            del self._scheduler.clients[dataset.client]
        else:
            del self._published[dataset.name]
        self._wake.set()

    def _on_keys_released(self, keys: Collection[Key], client: str) -> None:
        """Record a cancellation, or `Client.restart`."""
        if (dataset := self._datasets.get(client)) is not None:
            dataset.cancelled.update(keys)
            self._changed.add(dataset)
            self._wake.set()
        is_loaded = bool(self._datasets) or self.restored.is_set()
        if is_loaded and (self._changed or self._deleted or self._publishing):
            generations = self._adoption.generations.get_by_key(keys)
            asyncio.get_running_loop().call_soon(self._note_forgotten, generations, next_run_id())

    def _note_forgotten(self, released: Mapping[Key, int], run_id: int) -> None:
        """Tell the workers which results a release has deleted, while the stored datasets may still list their keys.

        Otherwise the next scheduler could run these tasks again, or mix a stored graph with new uses of its keys.
        """
        scheduler, datasets = self._scheduler, self._datasets.values()
        current = self._adoption.generations.get_by_key(released)
        deleted = (
            key for key in released if current.get(key) != released[key] or scheduler.tasks[key].state == "released"
        )
        # A dataset that is not resumed yet does not hold its keys.
        unwanted = (key for key in deleted if not any(dataset.wants(key) for dataset in datasets))
        if keys := list(islice(unwanted, MAX_FORGOTTEN_KEYS)):
            workers = filter(supports_failover, scheduler.workers.values())
            for ws in heapq.nlargest(NOTE_COPIES, workers, key=lambda ws: ws.last_seen):
                scheduler.worker_send(ws.address, {"op": NOTE_FORGOTTEN_OP, "keys": keys, "run_id": run_id})

    def _on_cancel(self, keys: Collection[Key]) -> None:
        if not self.restored.is_set():  # The datasets do not hold their keys yet.
            self._early_cancellations.update(keys)

    # Writing

    def on_files_changed(self) -> None:
        """Store the staged files soon."""
        self._files_version += 1
        self._wake.set()

    async def try_save_files(self) -> bool:
        """Store the staged files. Return False after a temporary failure, and raise `OSError` after any other."""
        version = self._files_version
        try:
            async with self._write_lock:
                if self._stored_files_version < version:  # Concurrent tasks share one write.
                    await self._write_shared()
        except RequestRejectedError as error:
            if is_temporary(error):
                return False
            logger.warning("Cannot store the output files of a job: %s", error)
            raise OSError(errno.EDQUOT, str(error)) from None
        return True

    async def save_releases(self) -> None:
        """Store the changed and deleted datasets. If that fails or takes long, tell the workers instead."""
        if not self._changed and not self._deleted:
            return
        if not self._tasks_named("write-datasets"):
            self._start(self._write_datasets(), "write-datasets")
        await asyncio.wait(self._tasks_named("write-datasets"), timeout=RELEASE_TIMEOUT)
        releases: dict[str, list[Key] | None] = {item.entry: list(item.cancelled) for item in self._changed}
        releases |= dict.fromkeys(self._deleted)
        if releases and releases != self._noted_releases:
            await self._ask_workers({"op": NOTE_RELEASES_OP, "releases": ToPickle(releases)})
            self._noted_releases = releases

    async def _write_datasets(self) -> None:
        async with self._write_lock:
            with suppress(RequestRejectedError):  # `run` tries again.
                while self._changed or self._deleted:
                    versions = {dataset: _get_version(dataset) for dataset in self._changed}
                    entries = {dataset.entry: await dataset.build_entry(self._storage) for dataset in versions}
                    deleted = dict(self._deleted)
                    await self._storage.write({name: entries[name] for name in entries.keys() - deleted}, deleted)
                    self._changed -= {item for item, version in versions.items() if version == _get_version(item)}
                    for name in deleted:
                        del self._deleted[name]

    async def _save_shared(self) -> None:
        async with self._write_lock:
            await self._write_shared()

    async def _write_shared(self) -> None:
        """Store the settings and the staged files while there are datasets, and delete them otherwise."""
        if not self._datasets and not self._publishing:
            if self._has_shared_entries and not self._deleted:
                self._stored_files_version, self._packs, self._stored_settings = 0, {}, None
                await self._storage.write({}, {FILES_ENTRY: "", SETTINGS_ENTRY: ""})
                self._has_shared_entries = False
            return
        if (settings := self._get_settings()) != self._stored_settings:
            self._has_shared_entries, self._stored_settings = True, None
            blocks = await self._storage.upload(split_frames(serialize(settings)))
            await self._storage.write({SETTINGS_ENTRY: StoredEntry(blocks)}, {})
            self._stored_settings = settings
        if (version := self._files_version) != self._stored_files_version:
            try:
                entry, packs = await stored_state.upload_files(self._storage, self._staging, self._packs)
            except FileNotFoundError:  # A newer snapshot has displaced a block.
                raise RequestRejectedError("The staged files have changed.", 409) from None
            # After a failure, the driver has either the old entry or the new one.
            self._packs = {pack: members for pack, members in packs.items() if pack in self._packs}
            await self._storage.write({FILES_ENTRY: entry}, {})
            self._stored_files_version, self._packs = version, packs

    def _get_settings(self) -> Settings:
        values, plugins = self._variables.values, self._scheduler.plugins
        names = {name for name, value in values.items() if value is not None} | self._get_missing_variables()
        modules = {name: plugin for name, plugin in plugins.items() if isinstance(plugin, SchedulerUploadFile)}
        return Settings(frozenset(names), dict(self._scheduler.worker_plugins), modules)

    # Restoring

    async def _recall(self, worker: str) -> None:
        """Get a worker's state from the previous scheduler, and send it the restored plugins that it lacks."""
        for reply in (await self._ask_workers({"op": RECALL_OP}, [worker], timeout=None)).values():
            self._recalled_releases += reply["releases"].items()
            self._recalled_forgotten.update(reply["forgotten"])
            self._apply_recalled_releases()
            for name, plugin in self._previous_settings.worker_plugins.items():
                if name not in reply["plugins"] and name in self._scheduler.worker_plugins:
                    await self._ask_workers({"op": "plugin-add", "plugin": plugin, "name": name}, [worker], None)
            await self._variables.recover(reply["variables"])

    def _apply_recalled_releases(self) -> None:
        by_entry = {dataset.entry: dataset for dataset in self._datasets.values()}
        for entry, cancelled in self._recalled_releases:
            if (dataset := by_entry.get(entry)) is None or not self._is_current(dataset):
                continue
            if cancelled is None:
                self._remove(dataset, "released")
            elif not dataset.cancelled.issuperset(cancelled):
                self._scheduler.client_releases_keys(cancelled, dataset.client)
        generations = self._adoption.generations
        for dataset in self._datasets.values():
            notes = ((key, run_id) for key, run_id in self._recalled_forgotten if dataset.wants(key))
            if keys := [key for key, run_id in notes if generations.is_current(run_id, dataset.status.created_at)]:
                self._scheduler.client_releases_keys(keys, dataset.client)

    async def _restore(self, entries: dict[str, StoredEntry]) -> None:
        self._has_shared_entries = True
        datasets = await self._load(entries)
        for worker in self._scheduler.workers:
            self._start(self._recall(worker), "recall")
        await self._adoption.wait_for_workers()
        if recalls := self._tasks_named("recall"):
            await asyncio.wait(recalls, timeout=CONFIRMATION_TIMEOUT)
        self._changed.update(dataset for dataset in datasets if dataset.status.phase != "stable")
        assign_blame([dataset.status for dataset in datasets])
        for dataset in datasets:
            self._add(dataset)
        self._apply_recalled_releases()
        async with self._resume_lock:
            for dataset in datasets:
                await self._resume(dataset)
        for dataset in filter(self._is_current, datasets):
            if keys := self._early_cancellations.intersection(dataset.wanted):
                self._scheduler.stimulus_cancel(keys, dataset.client, force=True, reason="cancelled", msg="")

    async def _load(self, entries: dict[str, StoredEntry]) -> list[Dataset]:
        """Restore the staged files and the settings. Return the current datasets, oldest first."""
        datasets, names = [], entries.keys() - {FILES_ENTRY, SETTINGS_ENTRY}
        try:
            if FILES_ENTRY in entries:
                self._packs = await stored_state.restore_files(self._storage, self._staging, entries[FILES_ENTRY])
                self._stored_files_version = self._files_version
            if SETTINGS_ENTRY in entries:
                self._previous_settings = deserialize(await self._storage.read(entries[SETTINGS_ENTRY].blocks))
        except (RequestRejectedError, StoreFullError, OSError):
            logger.exception("Cannot restore the files of the named jobs")
            self._staging.restore(StagedFiles(None, {}, {}))
            self._deleted, names = dict.fromkeys(names, "unreadable"), set()
        for name, plugin in self._previous_settings.worker_plugins.items():
            self._scheduler.worker_plugins.setdefault(name, plugin)
        for name in names:
            try:
                datasets.append(await Dataset.load(self._storage, name, entries[name]))
            except RequestRejectedError:
                logger.exception("Cannot restore %s", entries[name].job or "a dataset")
                self._deleted[name] = "unreadable"
        datasets.sort(key=lambda dataset: dataset.status.number)
        newest, current = {dataset.identity: dataset for dataset in datasets}, []
        for dataset in datasets:
            self._last_number = dataset.status.number
            if newest[dataset.identity] is not dataset:
                self._deleted[dataset.entry] = ""
            elif dataset.job is not None and dataset.job.expires_at <= time.time():
                self._deleted[dataset.entry] = "expired"
            else:
                current.append(dataset)
        return current

    def _get_missing_variables(self) -> frozenset[str]:
        return self._previous_settings.variables.difference(self._variables.values)

    async def _resume_with_variables(self) -> None:
        if not any(dataset.lacks_variables for dataset in self._datasets.values()):
            return
        async with self._resume_lock:
            for dataset in list(self._datasets.values()):
                if dataset.lacks_variables and not self._get_missing_variables():
                    await self._resume(dataset)

    async def _resume(self, dataset: Dataset) -> None:
        """Submit the graph of a dataset. If that is impossible, keep its results and fail its other keys."""
        missing = self._get_missing_variables()
        if dataset.status.blame >= 2 * config.get("clusters.max-scheduler-restarts"):
            self._fail(
                dataset,
                "the scheduler kept crashing without any progress (see clusters.max-scheduler-restarts). Run "
                "`mesh clusters logs` to see why. If it ran out of memory, use fewer tasks or smaller arguments.",
            )
        elif missing:
            names = format_names(sorted(missing))
            problem = f"no worker has kept the environment variables {names}. Call `mesh.set_env_vars` to continue."
            self._fail(dataset, problem)
            dataset.lacks_variables = True
            logger.warning("Cannot resume %s yet, because %s", dataset.label, problem)
        else:
            try:
                await self._submit(dataset)
            except Exception as error:  # Unpickling runs user code.
                logger.exception("Cannot resume %s", dataset.label)
                self._fail(dataset, f"its graph cannot be loaded ({type(error).__name__}: {error}). Submit it again.")
                self._set_stable(dataset)
            dataset.lacks_variables = False

    def _fail(self, dataset: Dataset, problem: str) -> None:
        text = f"The scheduler was restarted, and {dataset.label} was not resumed, because {problem}"
        if self._is_current(dataset):
            self._adoption.claim(dataset.generations)
            hold_or_fail(self._scheduler, dataset.wanted, dataset.client, text)

    def _is_current(self, dataset: Dataset) -> bool:
        return self._datasets.get(dataset.client) is dataset

    async def _submit(self, dataset: Dataset) -> None:
        data, status = await self._storage.read(dataset.graph), dataset.status
        if not self._is_current(dataset):
            return
        status.phase = "loading"
        self._changed.add(dataset)
        await self._write_datasets()  # The next scheduler must know which graph has ended this one.
        for name, module in self._previous_settings.modules.items():
            await self._scheduler.register_scheduler_plugin(module, name, idempotent=True)
        graph: StoredGraph = await asyncio.to_thread(deserialize, data)
        if not self._is_current(dataset):
            return
        message = {
            "keys": dataset.wanted,
            "span_metadata": {"collections": []},
            "internal_priority": graph.order,
            GENERATIONS_FIELD: GraphGenerations(next_run_id(), graph.generations),
        }
        graphs = [Graph(message, graph.tasks, graph.annotations)]
        await self._adoption.restore(dataset.client, graphs, dataset.wanted, dataset.generations)
        if not self._is_current(dataset):
            if dataset.client not in self._datasets:
                self._scheduler.client_releases_keys(dataset.keys, dataset.client)
            return
        if dataset.cancelled:  # This includes the keys that were cancelled in the meantime.
            self._scheduler.client_releases_keys(list(dataset.cancelled), dataset.client)
        tasks = map(self._scheduler.tasks.get, graph.tasks)
        unfinished = [ts.key for ts in tasks if ts is not None and ts.state not in ("memory", "erred", "released")]
        if not unfinished or (status.blame > 1 and await self._wait_for_progress(unfinished, ISOLATION_PERIOD)):
            self._set_stable(dataset)
            return
        status.phase = "resumed"
        self._changed.add(dataset)

        async def stabilize() -> None:
            await self._wait_for_progress(unfinished, STABLE_UPTIME, CHECK_INTERVAL / 4)
            self._set_stable(dataset)

        self._start(stabilize())

    async def _wait_for_progress(self, keys: Sequence[Key], timeout: float, interval: float = 0.1) -> bool:
        """Return whether one of the tasks succeeds, or all of them end, within `timeout` seconds."""
        deadline, tasks = time.monotonic() + timeout, self._scheduler.tasks
        while time.monotonic() < deadline:
            await asyncio.sleep(max(interval, len(keys) / 20_000))
            states = {tasks[key].state for key in keys if key in tasks}
            if "memory" in states or states <= {"erred", "released"}:
                return True
        return False

    def _set_stable(self, dataset: Dataset) -> None:
        if self._is_current(dataset):
            dataset.status.phase, dataset.status.blame = "stable", 0
            self._changed.add(dataset)
            self._wake.set()

    async def _ask_workers(
        self, message: dict[str, object], workers: list[str] | None = None, timeout: float | None = CONFIRMATION_TIMEOUT
    ) -> dict[str, Any]:
        """Return the responses by address. A suspended worker does not respond."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await self._scheduler.broadcast(msg=message, workers=workers, on_error="ignore")
        return {}

    def _start(self, coroutine: Coroutine[None, None, None], name: str = "") -> None:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _tasks_named(self, name: str) -> list[asyncio.Task[None]]:
        return [task for task in self._tasks if task.get_name() == name and not task.done()]


def _get_version(dataset: Dataset) -> tuple[object, ...]:
    return len(dataset.cancelled), dataset.status.phase, dataset.status.blame


def assign_blame(statuses: Sequence[DatasetStatus]) -> None:
    """Blame the end of a scheduler on the dataset that it was loading, or else half on each one that was not stable."""
    loading = [status for status in statuses if status.phase == "loading"]
    for status in loading or [status for status in statuses if status.phase == "resumed"]:
        status.blame += 2 if loading else 1
    for status in statuses:
        status.phase = "stable"
