"""Takes images of this machine's movable capsules, keeps copies of others' images, and has tasks go on from them.

When, where to and from which is the scheduler's to say. Never while the machine's owner is there: what was begun then
is given up at once.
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
from typing import Any, BinaryIO, cast
from weakref import WeakValueDictionary

import msgspec

from computemesh import config
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container import mounts
from computemesh.node_agent.migration.registry import AgentHooks, ManagedProcess, ProcessRegistry
from computemesh.node_agent.migration.snapshots import replication
from computemesh.node_agent.migration.snapshots.store import SnapshotStore, validate_id
from computemesh.node_agent.migration.snapshots.writer import BeginSnapshot, StoreFiles, StoreMemory
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.protocol.agent import MigrationStatus, PruneSnapshots, StartMigration, TakeSnapshot
from computemesh.protocol.channel import Channel, ChannelError, PipeTransport
from computemesh.sandbox.scratch import directory_size

logger = logging.getLogger("computemesh.node_agent")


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

    def request(self, message: BeginSnapshot | StoreFiles | StoreMemory) -> dict[str, Any]:
        """Run one step and return its statistics. On failure, wait for the helper and raise `MigrationError`."""
        try:
            return self._channel.request(message).decode(dict[str, Any])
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


MAX_FREE_DISK_FRACTION = 0.5
"""The part of the disk's free room that images leave."""
NODE_IN_USE = "the owner of its machine is back"


class SnapshotManager:
    """The images on one machine, in `folder`; what was there before is gone. Its methods are called on the loop.

    `connect` speaks to the agent at an address, and blocks; `tell` reaches the driver.
    """

    def __init__(
        self,
        directory: Path,
        registry: ProcessRegistry,
        agent: AgentHooks,
        connect: Callable[[str], RecordStream],
        send_status: Callable[[MigrationStatus], None],
    ) -> None:
        self._directory, self._registry, self._agent = directory, registry, agent
        self._connect, self._send_status = connect, send_status
        shutil.rmtree(directory, ignore_errors=True)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By capsule: one thing at a time happens to its images."""
        self._stores: dict[str, SnapshotStore] = {}
        """Where images lie that were taken here, by capsule."""
        self._writers: dict[str, WriterProcess] = {}
        self._transfers: dict[RecordStream, str] = {}
        """Conversations about copies, and of which capsule they are."""

    def handle_message(self, request: TakeSnapshot | PruneSnapshots | StartMigration) -> None:
        """Do what the driver says."""
        match request:
            case TakeSnapshot():
                self._registry.create_task(self._save(request))
            case StartMigration():
                self._registry.create_task(self._restore(request))
            case PruneSnapshots(name=name, keep=keep):
                for process_name in [name] if name else self._list_process_names():
                    self._registry.create_task(self._prune(process_name, keep))

    def report_inventory(self) -> None:
        """Ask the driver, which was away, whether what is kept here is still wanted."""
        for name in self._list_process_names():
            self._report("", "inventory", name=name)

    def cancel(self, name: str = "") -> None:
        """Give up what is being done for images of a capsule; without a name, for all."""
        for process_name in self._writers:
            if name in (process_name, ""):
                self.cancel_write(process_name)
        for stream, process_name in self._transfers.items():
            if name in (process_name, ""):
                stream.shutdown()

    def cancel_write(self, name: str) -> None:
        """Give up the image that is being taken of a capsule, if one is: it is to move."""
        if name in self._writers:
            self._writers[name].kill()

    def close(self) -> None:
        """Leave nothing behind."""
        self.cancel()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _get_lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())

    def _list_process_names(self) -> list[str]:
        with contextlib.suppress(OSError):
            return [path.name for path in self._directory.iterdir()]
        return []

    def _get_free_space(self) -> int:
        """Return how many bytes images may still take here; blocks."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        free = shutil.disk_usage(self._directory).free * MAX_FREE_DISK_FRACTION
        return max(
            0, min(config.get_bytes("checkpoints.snapshot-quota") - directory_size(str(self._directory)), int(free))
        )

    def _report(self, transfer_id: str, phase: str, text: str = "", **data: Any) -> None:
        self._send_status(MigrationStatus(transfer_id=transfer_id, phase=phase, text=text, data=data))

    def _report_failure(self, transfer_id: str, name: str, error: Exception) -> None:
        reason = str(error) or type(error).__name__
        logger.log(
            logging.INFO if isinstance(error, MigrationError) else logging.ERROR, "no image of %s: %s", name, reason
        )
        self._report(transfer_id, "failed", reason)

    # ------------------------------------------------------------ taking one

    async def _save(self, request: TakeSnapshot) -> None:
        try:
            mounts.validate_name(request.name)
            async with self._get_lock(request.name):
                store = self._stores.setdefault(
                    request.name, SnapshotStore(self._directory / request.name / validate_id(request.transfer_id))
                )
                self._report(
                    request.transfer_id, "saved", name=request.name, **await self._take_snapshot(request, store)
                )
                if request.destination:
                    await self._replicate(request, store)
        except Exception as error:  # whatever it is, the task goes on
            self._report_failure(request.transfer_id, request.name, error)

    async def _take_snapshot(self, request: TakeSnapshot, store: SnapshotStore) -> dict[str, Any]:
        """Take an image; return figures."""
        registry, container = self._registry, self._agent.get_container()
        process = registry.processes.get(request.name)
        if process is None or container is None or process.transfer_id:
            raise MigrationError("it has ended, or is on its way to another machine")
        async with process.image_lock:
            helper = registry.get_helper()
            inspection, manifest_fd = await registry.run_in_thread(helper.inspect, request.name)
            with protocol.closing_fd(manifest_fd):
                try:
                    if inspection.memory > (free_memory := await registry.run_in_thread(self._agent.get_free_memory)):
                        raise MigrationError(
                            f"a snapshot needs {inspection.memory >> 20} MB of memory, but {free_memory >> 20} MB are free"
                        )
                    quota = await registry.run_in_thread(self._get_free_space)
                    manifest = await registry.run_in_thread(relay.read_manifest, manifest_fd)
                    if registry.suspended or process.transfer_id:
                        raise MigrationError(NODE_IN_USE)
                    process.needs_gpu_restore = inspection.uses_gpu
                    writer = WriterProcess(partial(helper.snapshot, request.name, request.transfer_id))
                    encoded = msgspec.json.encode(manifest).decode()
                    begin = BeginSnapshot(
                        request.transfer_id, str(store.directory), writer.stream_fd, quota, container.dedicated, encoded
                    )
                    return await self._run_writer(writer, begin, process, store)
                finally:
                    with contextlib.suppress(MigrationError):
                        await registry.run_in_thread(helper.release, request.name)

    async def _run_writer(
        self, writer: WriterProcess, begin: BeginSnapshot, process: ManagedProcess, store: SnapshotStore
    ) -> dict[str, Any]:
        registry = self._registry
        self._writers[process.name] = writer
        self._agent.track(writer.pid)
        self._agent.apply_limits(writer.pid)
        complete = False
        try:
            await registry.run_in_thread(writer.request, begin)
            downtime = await self._dump(writer, process)
            statistics = await registry.run_in_thread(writer.request, StoreMemory())
            complete = True
        finally:
            del self._writers[process.name]
            await registry.run_in_thread(writer.close)
            self._agent.untrack(writer.pid)
            if not complete:
                await registry.run_in_thread(store.trim)
        return {**statistics, "downtime": downtime}

    async def _dump(self, writer: WriterProcess, process: ManagedProcess) -> float:
        """Save what must be of one moment; return for how many seconds the task stood still for it."""
        start_time = time.monotonic()
        process.held = True
        try:
            await self._registry.run_in_thread(writer.request, StoreFiles())
            if not process.held:
                raise MigrationError("a move let it go on while it was saved")
        finally:
            self._registry.release_hold(process)
        return time.monotonic() - start_time

    async def _replicate(self, request: TakeSnapshot, store: SnapshotStore) -> None:
        """Have the agent that was named keep the image too; that one tells the driver."""
        if self._registry.suspended:
            raise MigrationError(NODE_IN_USE)
        run_in_thread = self._registry.run_in_thread
        stream = await run_in_thread(self._connect, request.destination)
        self._transfers[stream] = request.name
        try:
            offer = TransferOffer(request.name, request.transfer_id)
            await run_in_thread(replication.send_replica, stream, offer, store, request.transfer_id)
        finally:
            del self._transfers[stream]
            stream.close()

    # ------------------------------------------------------------ others'

    async def receive_replica(self, stream: RecordStream, offer: TransferOffer) -> None:
        """Keep an image that another agent sends.

        Raises:
            MigrationError: there is no room, or the owner is there.
        """
        if self._registry.suspended:
            raise MigrationError("its owner is there")
        run_in_thread, directory = self._registry.run_in_thread, self._directory / offer.name
        self._transfers[stream] = offer.name
        try:
            async with self._get_lock(offer.name):
                quota = await run_in_thread(self._get_free_space)
                statistics = await run_in_thread(
                    replication.receive_replica, stream, directory, validate_id(offer.transfer_id), quota
                )
        finally:
            del self._transfers[stream]
        self._report(offer.transfer_id, "replicated", name=offer.name, **statistics)
        await run_in_thread(stream.send_message)

    async def _prune(self, name: str, keep: tuple[str, ...]) -> None:
        """Remove what is of no use any more."""
        mounts.validate_name(name)
        if not keep:
            self.cancel(name)
        async with self._get_lock(name):
            await self._registry.run_in_thread(_prune_stores, self._directory / name, keep)
            if name in self._stores and not self._stores[name].directory.exists():
                # The next one begins with blocks of its own: a copy of this shelf may still be somewhere.
                del self._stores[name]

    # ------------------------------------------------------------ going on

    async def _restore(self, request: StartMigration) -> None:
        """Send a task to another agent, or to this one, from the first of its images here that is whole."""
        run_in_thread = self._registry.run_in_thread
        try:
            mounts.validate_name(request.name)
            async with self._get_lock(request.name):
                store, snapshot_id = await run_in_thread(
                    _find_intact_snapshot, self._directory / request.name, request.snapshots
                )
                stream = await run_in_thread(self._connect, request.destination)
                try:
                    offer = TransferOffer(request.name, request.transfer_id)
                    await run_in_thread(replication.send_for_restore, stream, offer, store, snapshot_id)
                finally:
                    stream.close()
        except Exception as error:  # somebody waits for it
            self._report_failure(request.transfer_id, request.name, error)


def _list_stores(directory: Path) -> list[SnapshotStore]:
    with contextlib.suppress(OSError):
        return [SnapshotStore(path) for path in directory.iterdir()]
    return []


def _prune_stores(directory: Path, snapshot_ids: tuple[str, ...]) -> None:
    for store in _list_stores(directory):
        store.prune(snapshot_ids)
    with contextlib.suppress(OSError):  # there is one left
        directory.rmdir()


def _find_intact_snapshot(directory: Path, snapshot_ids: tuple[str, ...]) -> tuple[SnapshotStore, str]:
    """Return the first of these images that is whole, and where it lies.

    Raises:
        MigrationError: none of them is.
    """
    reason = "its images are not here any more"
    for snapshot_id in snapshot_ids:
        for store in _list_stores(directory):
            if snapshot_id in store.list_snapshots():
                try:
                    store.verify(snapshot_id)
                except MigrationError as error:
                    logger.warning("%s: %s", directory.name, error)
                    reason = str(error)
                else:
                    return store, snapshot_id
    raise MigrationError(reason)
