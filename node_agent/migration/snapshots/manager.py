"""Take, replicate and restore snapshots at the scheduler's request.

Taking and replicating snapshots is cancelled as soon as the owner needs the machine.

The helper is the root process that runs CRIU for an agent.
A *snapshot* is a stored CRIU dump of a task process. Its *manifest* lists the requirements for restoring it.
A snapshot's ID is the `transfer_id` of its request. A process has a `transfer_id` only while it migrates.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from socket import socketpair
from typing import BinaryIO, cast
from weakref import WeakValueDictionary

import msgspec

from computemesh import config
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container import mounts
from computemesh.node_agent.migration.registry import AllocationHooks, ManagedProcess, ProcessRegistry
from computemesh.node_agent.migration.snapshots import replication
from computemesh.node_agent.migration.snapshots.store import SnapshotStore, validate_id
from computemesh.node_agent.migration.snapshots.writer import BeginSnapshot, StoreFiles, StoreMemory
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.protocol.agent import MigrationStatus, PruneSnapshots, StartMigration, TakeSnapshot
from computemesh.protocol.channel import Channel, ChannelError, PipeTransport
from computemesh.utils.directories import measure_size
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MAX_FREE_DISK_FRACTION = 0.5
NODE_IN_USE = "the node is in use by its owner"


class WriterProcess:
    """A snapshot writer subprocess. `produce` makes the helper write the snapshot to a file descriptor."""

    def __init__(self, produce: Callable[[int], None]) -> None:
        writer_end, helper_end = socketpair()
        self.stream_fd = writer_end.fileno()
        with writer_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "computemesh.node_agent.migration.snapshots.writer"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=[self.stream_fd],
            )
        self.pid = self._process.pid
        transport = PipeTransport(cast(BinaryIO, self._process.stdout), cast(BinaryIO, self._process.stdin))
        self._channel = Channel(transport, None, "snapshot writer")
        self._threads = ThreadPoolExecutor(2, "snapshot")
        self._threads.submit(self._channel.read_responses)
        self._producer = self._threads.submit(relay.call_helper, produce, helper_end)

    def request(self, message: BeginSnapshot | StoreFiles | StoreMemory) -> dict[str, int | float]:
        """Run one step and return its statistics. On failure, wait for the helper and raise `MigrationError`."""
        try:
            return self._channel.request(message).decode(dict[str, int | float])
        except ChannelError as error:
            self.kill()
            helper_error = self._producer.exception()
            # If the helper failed first, the writer saw only a closed stream.
            if helper_error is not None and relay.HELPER_PEER.name in str(error):
                raise helper_error from None
            raise MigrationError(str(error)) from None

    def kill(self) -> None:
        """Cancel the snapshot."""
        self._process.kill()

    def close(self) -> None:
        """Kill the writer, and wait for it and for the helper's request."""
        with contextlib.suppress(BrokenPipeError), self._process:
            self.kill()
            self._threads.shutdown()


class SnapshotManager:
    """Manages the snapshots of one cluster, in a subdirectory of `root`. Call its methods on the event loop.

    All clusters share the quota of `root`.
    `connect` opens a stream to another agent and blocks. `send_status` reports to the driver.
    """

    def __init__(
        self,
        cluster: str,
        root: Path,
        registry: ProcessRegistry,
        connect: Callable[[str], RecordStream],
        send_status: Callable[[MigrationStatus], None],
    ) -> None:
        self._cluster, self._root, self._directory, self._registry = cluster, root, root / cluster, registry
        self._connect, self._send_status = connect, send_status
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Serializes the operations on each process's snapshots."""
        self._stores: dict[str, SnapshotStore] = {}
        """Stores for the snapshots taken on this node, by process name."""
        self._writers: dict[str, WriterProcess] = {}
        self._transfers: dict[RecordStream, str] = {}
        """The process name of each running replication."""

    def handle_message(self, request: TakeSnapshot | PruneSnapshots | StartMigration) -> None:
        """Start a command from the driver in the background."""
        match request:
            case TakeSnapshot():
                self._registry.create_task(self._save(request))
            case StartMigration():
                self._registry.create_task(self._restore(request))
            case PruneSnapshots(name=name, keep=keep):
                for process_name in [name] if name else self.list_process_names():
                    self._registry.create_task(self._prune(process_name, keep))

    def report_inventory(self) -> None:
        """Report the stored snapshots after a reconnect, so that the scheduler can prune obsolete ones."""
        for name in self.list_process_names():
            self._report("", "inventory", name=name)

    def cancel(self, name: str = "") -> None:
        """Cancel the running snapshot and replications of a process, or of all processes by default."""
        for process_name in self._writers:
            if name in (process_name, ""):
                self.cancel_write(process_name)
        for stream, process_name in self._transfers.items():
            if name in (process_name, ""):
                stream.shutdown()

    def cancel_write(self, name: str) -> None:
        """Cancel the running snapshot of a process, if any."""
        if name in self._writers:
            self._writers[name].kill()

    def delete_all(self) -> None:
        """Delete all snapshots after `cancel`. Blocks."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _get_lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())

    def list_process_names(self) -> list[str]:
        """Return the names of the processes that have snapshots."""
        with contextlib.suppress(OSError):
            return [path.name for path in self._directory.iterdir()]
        return []

    def _get_free_space(self) -> int:
        """Return the bytes available for new snapshots. Blocks."""
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        free = shutil.disk_usage(self._root).free * MAX_FREE_DISK_FRACTION
        remaining_quota = config.get_bytes("checkpoints.snapshot-quota") - measure_size(self._root)
        return max(0, min(remaining_quota, int(free)))

    def _report(self, transfer_id: str, phase: str, text: str = "", /, **data: object) -> None:
        self._send_status(
            MigrationStatus(cluster=self._cluster, transfer_id=transfer_id, phase=phase, text=text, data=data)
        )

    def _report_failure(self, transfer_id: str, name: str, error: Exception) -> None:
        reason = str(error) or type(error).__name__
        level = logging.INFO if isinstance(error, MigrationError) else logging.ERROR
        logger.log(level, "Snapshot operation for process %s failed: %s", name, reason)
        self._report(transfer_id, "failed", reason)

    async def _save(self, request: TakeSnapshot) -> None:
        try:
            mounts.validate_name(request.name)
            async with self._get_lock(request.name):
                directory = self._directory / request.name / validate_id(request.transfer_id)
                # A store is named after its first snapshot, and also holds the later ones.
                store = self._stores.setdefault(request.name, SnapshotStore(directory))
                statistics = await self._take_snapshot(request, store)
                self._report(request.transfer_id, "saved", name=request.name, **statistics)
                if request.destination:
                    await self._replicate(request, store)
        except Exception as error:  # The task continues without a new snapshot.
            self._report_failure(request.transfer_id, request.name, error)

    async def _take_snapshot(self, request: TakeSnapshot, store: SnapshotStore) -> dict[str, int | float]:
        registry, allocation = self._registry, self._registry.allocation
        process = registry.processes.get(request.name)
        if process is None or allocation is None or process.transfer_id:
            raise MigrationError("the process has exited or is migrating")
        async with process.image_lock:
            helper = registry.get_helper()
            inspection, manifest_fd = await registry.run_in_thread(helper.inspect, request.name)
            with protocol.closing_fd(manifest_fd):
                try:
                    if inspection.memory > (free := await registry.run_in_thread(allocation.get_free_memory)):
                        required = inspection.memory >> 20
                        raise MigrationError(
                            f"a snapshot needs {required} MiB of memory, but {free >> 20} MiB are free"
                        )
                    quota = await registry.run_in_thread(self._get_free_space)
                    manifest = await registry.run_in_thread(relay.read_manifest, manifest_fd, allocation.list_packages)
                    if registry.suspended or process.transfer_id:
                        raise MigrationError(NODE_IN_USE if registry.suspended else "the process is migrating")
                    process.needs_gpu_restore = inspection.uses_gpu
                    writer = WriterProcess(partial(helper.snapshot, request.name, request.transfer_id))
                    encoded, dedicated = msgspec.json.encode(manifest).decode(), allocation.container.dedicated
                    begin = BeginSnapshot(
                        request.transfer_id, str(store.directory), writer.stream_fd, quota, dedicated, encoded
                    )
                    return await self._run_writer(writer, begin, process, store, allocation)
                finally:
                    with log_and_suppress(MigrationError):
                        await registry.run_in_thread(helper.release, request.name)

    async def _run_writer(
        self,
        writer: WriterProcess,
        begin: BeginSnapshot,
        process: ManagedProcess,
        store: SnapshotStore,
        allocation: AllocationHooks,
    ) -> dict[str, int | float]:
        registry = self._registry
        self._writers[process.name] = writer
        allocation.track(writer.pid)
        allocation.apply_limits(writer.pid)
        complete = False
        try:
            await registry.run_in_thread(writer.request, begin)
            downtime = await self._dump(writer, process)
            statistics = await registry.run_in_thread(writer.request, StoreMemory())
            complete = True
        finally:
            del self._writers[process.name]
            await registry.run_in_thread(writer.close)
            allocation.untrack(writer.pid)
            if not complete:
                await registry.run_in_thread(store.trim)
        return {**statistics, "downtime": downtime}

    async def _dump(self, writer: WriterProcess, process: ManagedProcess) -> float:
        """Capture the memory and files while the task is suspended, and return the downtime in seconds."""
        start_time = time.monotonic()
        process.held = True  # Keeps the process suspended until `release_hold`.
        try:
            await self._registry.run_in_thread(writer.request, StoreFiles())
            if not process.held:
                raise MigrationError("a migration resumed the process during the snapshot")
        finally:
            self._registry.release_hold(process)
        return time.monotonic() - start_time

    async def _replicate(self, request: TakeSnapshot, store: SnapshotStore) -> None:
        """Copy the snapshot to the target, which reports it to the driver."""
        if self._registry.suspended:
            raise MigrationError(NODE_IN_USE)
        run_in_thread = self._registry.run_in_thread
        stream = await run_in_thread(self._connect, request.destination)
        self._transfers[stream] = request.name
        try:
            offer = TransferOffer(self._cluster, request.name, request.transfer_id)
            await run_in_thread(replication.send_replica, stream, offer, store, request.transfer_id)
        finally:
            del self._transfers[stream]
            stream.close()

    async def receive_replica(self, stream: RecordStream, offer: TransferOffer) -> None:
        """Store a snapshot from another agent. Raise `MigrationError` if the node is in use or out of space."""
        if self._registry.suspended:
            raise MigrationError(NODE_IN_USE)
        run_in_thread, directory = self._registry.run_in_thread, self._directory / offer.name
        self._transfers[stream] = offer.name
        try:
            async with self._get_lock(offer.name):
                quota = await run_in_thread(self._get_free_space)
                snapshot_id = validate_id(offer.transfer_id)
                size = await run_in_thread(replication.receive_replica, stream, directory, snapshot_id, quota)
        finally:
            del self._transfers[stream]
        self._report(offer.transfer_id, "replicated", name=offer.name, bytes=size)
        await run_in_thread(stream.send_message)

    async def _prune(self, name: str, keep: tuple[str, ...]) -> None:
        mounts.validate_name(name)
        if not keep:
            self.cancel(name)
        async with self._get_lock(name):
            await self._registry.run_in_thread(_prune_stores, self._directory / name, keep)
            if name in self._stores and not self._stores[name].directory.exists():
                # Start a new store. Reusing block numbers would conflict with replicas of the old one.
                del self._stores[name]

    async def _restore(self, request: StartMigration) -> None:
        """Migrate a process from the first intact snapshot in `request`. The target may be this node."""
        run_in_thread = self._registry.run_in_thread
        try:
            mounts.validate_name(request.name)
            async with self._get_lock(request.name):
                directory = self._directory / request.name
                store, snapshot_id = await run_in_thread(_find_intact_snapshot, directory, request.snapshots)
                stream = await run_in_thread(self._connect, request.destination)
                try:
                    offer = TransferOffer(self._cluster, request.name, request.transfer_id)
                    await run_in_thread(replication.send_for_restore, stream, offer, store, snapshot_id)
                finally:
                    stream.close()
        except Exception as error:  # The scheduler waits for an outcome.
            self._report_failure(request.transfer_id, request.name, error)


def _list_stores(directory: Path) -> list[SnapshotStore]:
    with contextlib.suppress(OSError):
        return [SnapshotStore(path) for path in directory.iterdir()]
    return []


def _prune_stores(directory: Path, snapshot_ids: tuple[str, ...]) -> None:
    for store in _list_stores(directory):
        store.prune(snapshot_ids)
    with contextlib.suppress(OSError):  # The directory is not empty.
        directory.rmdir()


def _find_intact_snapshot(directory: Path, snapshot_ids: tuple[str, ...]) -> tuple[SnapshotStore, str]:
    reason = "the snapshots are no longer on this node"
    for snapshot_id in snapshot_ids:
        for store in _list_stores(directory):
            if snapshot_id in store.list_snapshots():
                try:
                    store.verify(snapshot_id)
                except MigrationError as error:
                    logger.warning("Skipping a snapshot of process %s: %s", directory.name, error)
                    reason = str(error)
                else:
                    return store, snapshot_id
    raise MigrationError(reason)
