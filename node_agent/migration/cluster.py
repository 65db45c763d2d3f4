"""Migrate the task processes of one cluster to and from other agents.

The cluster's user controls its scheduler and its workers, and thus every name, ID and address in their requests.

Two copies of a process never run at the same time. Until the handoff (see `transfer.protocol`), the source resumes its
copy after any failure. After the handoff, both copies stay suspended until the scheduler chooses one.

See `computemesh.node_agent.migration` for the terms *helper*, *manifest*, *adopt* and *post-copy*.
The *handoff* is the message with which the source gives up the right to resume its copy.
A copy is `held` while a migration or snapshot keeps it suspended. It is `arrived` from its restore until its adoption.
`registry.ManagedProcess` describes the other fields of a copy.
The *nonce* is a random value from the target. The signature of a dump covers it, which prevents replays.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from asyncio import Future
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from computemesh import config
from computemesh.node_agent.migration import MigrationError, NotMigratableError, TransferRejectedError
from computemesh.node_agent.migration.container.mounts import PROCESS_NAME_PATTERN
from computemesh.node_agent.migration.helper.protocol import Inspection
from computemesh.node_agent.migration.postcopy.transport import relay_pages
from computemesh.node_agent.migration.registry import ManagedProcess, NodeHooks, ProcessRegistry, check_alive
from computemesh.node_agent.migration.snapshots.manager import SnapshotManager
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.processes import kill_tree, walk_tree
from computemesh.protocol.agent import (
    MigrationCommand,
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.worker import (
    AdoptProcess,
    ProcessExited,
    ProcessRequest,
    ProcessStarted,
    SignalProcess,
    StartProcess,
)
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

ANNOUNCEMENT_TIMEOUT = 5.0
"""Seconds that an incoming transfer waits for its announcement, which is the driver's `PrepareMigration`."""
MAX_ANNOUNCEMENTS = 1024
MAX_UNSENT_STATUSES = 100
SMALL_PROCESS_SIZE = 128 << 20
"""Bytes. Post-copy of a smaller process is fast enough even for a source that is about to leave."""


class ClusterMigrations:
    """The migratable processes, transfers and snapshots of one cluster. Call its methods on the agent's event loop.

    It outlives the cluster's allocation, because a node can supply a snapshot while it has no worker.

    Parameters
    ----------
    cluster
        The cluster's ID.
    snapshots
        The directory for the snapshots of all clusters.
    connect
        Opens a stream to another agent. Blocks.
    """

    def __init__(
        self, cluster: str, snapshots: Path, node: NodeHooks, connect: Callable[[str], RecordStream], random: Random
    ) -> None:
        self._cluster, self._node, self._connect = cluster, node, connect
        self.registry = ProcessRegistry(node, random)
        self.snapshots = SnapshotManager(cluster, snapshots, self.registry, connect, self._send_status)
        self._announcements: dict[str, Future[PrepareMigration]] = {}
        self._transfers: dict[str, RecordStream] = {}
        """Open connections by transfer ID."""
        self._incoming_names: set[str] = set()
        self._unsent: list[MigrationStatus] = []

    def handle_command(self, message: MigrationCommand) -> None:
        """Handle a command from the cluster's scheduler."""
        match message:
            case PrepareMigration(transfer_id=transfer_id):
                if not (announcement := self._get_announcement(transfer_id)).done():
                    announcement.set_result(message)
            case PruneSnapshots(name=""):  # The scheduler is new, and will not resolve its predecessor's migrations.
                self.snapshots.handle_message(message)
                for process in self.registry.processes.values():
                    if process.transfer_id:
                        self.registry.create_task(self._resolve(process.transfer_id, resume=not process.arrived))
            case TakeSnapshot() | PruneSnapshots():
                self.snapshots.handle_message(message)
            case StartMigration(snapshots=snapshots) if snapshots:  # Restore a process that has exited.
                self.snapshots.handle_message(message)
            case StartMigration():
                self.registry.create_task(self._migrate(message))
            case MigrationResolved(transfer_id=transfer_id, resume=resume):
                self.registry.create_task(self._resolve(transfer_id, resume))

    def handle_request(self, message: ProcessRequest) -> None:
        """Handle a request from the cluster's worker."""
        if not PROCESS_NAME_PATTERN.fullmatch(message.name):
            self.registry.send_to_worker(ProcessExited(name=message.name, code=1, text="invalid process name"))
            return
        match message:
            case StartProcess(name=name):
                self.registry.create_task(self.registry.start(name))
            case AdoptProcess(name=name):
                self._adopt(name)
            case SignalProcess(name=name, signal=signum):
                self.registry.signal(name, signum)

    def resend_statuses(self) -> None:
        """Send the statuses that the driver may have missed while it was disconnected."""
        unsent, self._unsent = self._unsent, []
        for status in unsent:
            self._node.send_to_driver(status)
        for process in self.registry.processes.values():
            if process.last_status:
                self._node.send_to_driver(process.last_status)
        self.snapshots.report_inventory()

    async def wait_until_drained(self, idle_timeout: float, timeout: float) -> None:
        """Wait up to `timeout` seconds for all processes to leave. Stop after `idle_timeout` without a migration."""
        start_time = last_activity = time.monotonic()
        while processes := self.registry.processes.values():
            now = time.monotonic()
            if any(process.transfer_id and not process.arrived for process in processes):
                last_activity = now
            if now - start_time > timeout or now - last_activity > idle_timeout:
                return
            await asyncio.sleep(0.05)

    def suspend(self) -> None:
        """Suspend all processes and cancel snapshots, because the owner needs the machine."""
        self.registry.suspend()
        self.snapshots.cancel()

    def resume(self) -> None:
        """Undo `suspend`."""
        self.registry.resume()

    def get_pid(self, name: str) -> int | None:
        """Return the PID of a container's init process."""
        return next((process.pid for process in self.registry.list_processes() if process.name == name), None)

    def kill(self, pid: int) -> None:
        """Kill a process tree, through the helper if the agent may not signal it."""
        for process in self.registry.list_processes() if not self.registry.privileged else ():
            if pid in walk_tree(process.pid):
                self.registry.kill(process)
                return
        kill_tree(pid)

    async def kill_all(self) -> None:
        """Kill all processes and abort all transfers after the worker has exited."""
        for stream in self._transfers.values():
            stream.shutdown()
        self.snapshots.cancel()
        await self.registry.kill_all()

    async def close(self) -> None:
        """Kill all processes and delete the snapshots."""
        await self.kill_all()
        await self.registry.close()
        await asyncio.to_thread(self.snapshots.delete_all)

    async def _resolve(self, transfer_id: str, resume: bool) -> None:
        """Apply the scheduler's decision to resume or discard the local copy."""
        process = next((p for p in self.registry.processes.values() if p.transfer_id == transfer_id), None)
        if transfer_id in self._transfers and (process is None or process.last_status is None):
            # Cancelled before the handoff. On disconnect, the source resumes and the target discards its copy.
            self._transfers[transfer_id].shutdown()
        elif process is None:
            logger.info("Migration %s has no process left on this node", transfer_id)
        elif resume:
            if transfer_id in self._transfers:
                self._transfers[transfer_id].shutdown()
            async with process.image_lock:  # CRIU may still be serving pages.
                self.registry.finish_migration(process)
        else:
            process.migrated = not process.arrived  # Discarding the source's copy means that the migration succeeded.
            await self.registry.remove(process.name)

    # Outgoing migrations

    async def _migrate(self, request: StartMigration) -> None:
        process = self.registry.processes.get(request.name)
        if process is None or process.transfer_id:
            self._report_failure(request.transfer_id, f"process {request.name} has exited or is already migrating")
            return
        process.transfer_id, process.last_status = request.transfer_id, None
        self._send_status(MigrationStatus(cluster=self._cluster, transfer_id=request.transfer_id, phase="started"))
        self.snapshots.cancel_write(request.name)
        try:
            async with process.image_lock:
                await self._send(process, request)
        except Exception as error:  # No error may leave the task suspended.
            level = logging.INFO if isinstance(error, MigrationError) else logging.ERROR
            logger.log(level, "Cannot migrate process %s: %s", request.name, error)
            # If the task was not suspended yet, tell the scheduler whether another target is worth trying.
            faults: dict[type[Exception], str] = {NotMigratableError: "task", TransferRejectedError: "target"}
            fault = "" if process.held else faults.get(type(error), "")
            self.registry.finish_migration(process)
            self._report_failure(request.transfer_id, str(error), fault)
        finally:
            self._transfers.pop(request.transfer_id, None)

    def _report_failure(self, transfer_id: str, reason: str, fault: str = "") -> None:
        data = {"fault": fault} if fault else {}
        self._send_status(
            MigrationStatus(cluster=self._cluster, transfer_id=transfer_id, phase="failed", text=reason, data=data)
        )

    def _send_status(self, status: MigrationStatus) -> None:
        """Send a status to the driver, or queue it until the driver reconnects."""
        if not self._node.send_to_driver(status):
            self._unsent = [*self._unsent[-MAX_UNSENT_STATUSES:], status]

    async def _send(self, process: ManagedProcess, request: StartMigration) -> None:
        """Transfer a process and hand it off. The local copy stays suspended until the scheduler decides."""
        registry, allocation, helper = self.registry, self.registry.get_allocation(), self.registry.get_helper()
        try:
            inspection, manifest_fd = await registry.run_in_thread(helper.inspect, process.name)
        except MigrationError as error:
            raise NotMigratableError(str(error)) from None
        process.needs_gpu_restore = inspection.uses_gpu
        post_copy = not process.post_copy_attempted and self._can_post_copy(inspection, request)
        try:
            with ExitStack() as stack:
                stack.callback(os.close, manifest_fd)
                stream = await registry.run_in_thread(self._connect, request.destination)
                stack.callback(stream.close)
                self._transfers[process.transfer_id] = stream
                offer = TransferOffer(self._cluster, process.name, process.transfer_id, post_copy)
                manifest = await registry.run_in_thread(relay.read_manifest, manifest_fd, allocation.list_packages)
                nonce = await registry.run_in_thread(protocol.send_offer, stream, offer, manifest)
                process.post_copy_attempted |= post_copy
                process.held = True  # Suspended by this migration. Nothing else may resume the process.
                dump = partial(helper.send, process.name, nonce, post_copy)
                statistics, pages = await registry.run_in_thread(relay.send, stream, dump, post_copy)
                stack.callback(pages.close)
                self._report_phase(process, "sent", statistics)
                if post_copy:
                    await registry.run_in_thread(protocol.hand_off_post_copy, stream, statistics, pages)
                else:
                    await registry.run_in_thread(protocol.hand_off, stream, statistics)
        finally:
            with log_and_suppress(MigrationError):
                await registry.run_in_thread(helper.release, process.name)

    def _can_post_copy(self, inspection: Inspection, request: StartMigration) -> bool:
        if inspection.uses_gpu or not inspection.supports_post_copy or not config.get("agent.post-copy"):
            return False
        # `request.post_copy` means that the source is expected to stay online until all memory is sent.
        return request.post_copy or inspection.memory < SMALL_PROCESS_SIZE

    # Incoming migrations

    def _get_announcement(self, transfer_id: str) -> Future[PrepareMigration]:
        if transfer_id not in self._announcements:
            if len(self._announcements) >= MAX_ANNOUNCEMENTS:
                del self._announcements[next(iter(self._announcements))]
            self._announcements[transfer_id] = asyncio.get_running_loop().create_future()
        return self._announcements[transfer_id]

    async def handle_offer(self, stream: RecordStream, offer: TransferOffer) -> None:
        """Receive a process or a snapshot replica of this cluster, or raise `MigrationError`."""
        self.registry.get_allocation()  # Without an allocation, the owner may not allow this user on the node.
        if (await self._authorize(offer, stream.peer.name)).snapshot_only:  # Store the dump without restoring it.
            await self.snapshots.receive_replica(stream, offer)
            return
        self._incoming_names.add(offer.name)
        try:
            await self._receive(stream, offer)
        finally:
            self._incoming_names.discard(offer.name)

    async def _receive(self, stream: RecordStream, offer: TransferOffer) -> None:
        """Receive and restore a process, and report it to the driver after the source's handoff."""
        registry = self.registry
        manifest = await registry.run_in_thread(protocol.receive_manifest, stream)
        allocation, helper = registry.get_allocation(), registry.get_helper()
        if registry.suspended:
            raise MigrationError("the node is in use by its owner or is not shared")
        if manifest.memory > (free := await registry.run_in_thread(allocation.get_free_memory)):
            raise MigrationError(f"the task needs {manifest.memory >> 20} MiB of memory, but {free >> 20} MiB are free")
        self._transfers[offer.transfer_id] = stream
        statistics: dict[str, Any] = {}
        post_copy = offer.post_copy
        pages: RecordStream | None = None
        page_relay: Future[None] | None = None
        try:
            with protocol.closing_fd(await registry.run_in_thread(helper.prepare, offer.name)) as manifest_fd:
                await registry.run_in_thread(relay.write_manifest, manifest_fd, manifest, allocation.list_packages)
            nonce = await registry.run_in_thread(helper.check, offer.name)
            receive = partial(helper.receive, offer.name, post_copy)
            pages = await registry.run_in_thread(relay.receive, stream, nonce, receive, post_copy)
            if post_copy:
                statistics, handoff_time = await registry.run_in_thread(stream.receive_message), time.monotonic()
                page_relay = asyncio.ensure_future(registry.run_in_thread(relay_pages, stream, pages))
            restored = await registry.run_in_thread(helper.restore, offer.name)
            process = registry.processes[offer.name] = ManagedProcess(
                offer.name, restored.pid, offer.transfer_id, held=True, arrived=True, awaiting_pages=post_copy
            )
            await process.image_lock.acquire()  # Until `helper.release` below has deleted the images.
            for pid in (process.pid, restored.fault_handler_pid):
                allocation.apply_limits(pid)
            check_alive(process)
            if page_relay is None:
                statistics = await registry.run_in_thread(protocol.wait_for_handoff, stream)
            else:
                statistics["downtime"] += time.monotonic() - handoff_time
            self._report_phase(process, "arrived", statistics)
        except Exception as error:
            # `statistics` arrives with the handoff. It is empty until then.
            if registry.processes.pop(offer.name, None) is not None or statistics:
                # After a handoff, the source waits for the scheduler, which must learn of the failure.
                self._report_failure(offer.transfer_id, str(error))
            await registry.remove(offer.name)
            if page_relay is not None:
                await page_relay
            elif pages is not None:
                pages.close()
            raise
        finally:
            self._transfers.pop(offer.transfer_id, None)
        if page_relay is None:
            with log_and_suppress(MigrationError):  # The scheduler also informs the source.
                await registry.run_in_thread(stream.send_message)
        else:
            await page_relay
        with log_and_suppress(MigrationError):
            complete = await registry.run_in_thread(helper.release, offer.name)
            if process.awaiting_pages and complete:
                self._finish_post_copy(process, statistics)
        process.image_lock.release()

    def _finish_post_copy(self, process: ManagedProcess, statistics: dict[str, object]) -> None:
        """Report that the process has all its pages and no longer depends on the source."""
        process.awaiting_pages = False
        try:
            self._report_phase(process, "arrived", statistics | {"post_copy": False})
        finally:
            if not process.held:
                process.transfer_id = ""

    async def _authorize(self, offer: TransferOffer, source: str) -> PrepareMigration:
        """Return the driver's announcement of an offer. Restoring runs code, so unannounced offers are rejected."""
        try:
            async with asyncio.timeout(ANNOUNCEMENT_TIMEOUT):
                announcement = await asyncio.shield(self._get_announcement(offer.transfer_id))
        except TimeoutError:
            raise MigrationError(f"the driver has not announced the transfer of {offer.name}") from None
        if (announcement.source, announcement.name) != (source, offer.name):
            raise MigrationError(
                f"node {source} is not authorized to send process {offer.name}, "
                f"because the driver announced {announcement.name} from {announcement.source} for this transfer"
            )
        self._announcements.pop(offer.transfer_id, None)
        if announcement.snapshot_only:
            return announcement
        # An earlier copy, or a failed transfer of the same process, may not be cleaned up yet.
        registry, deadline = self.registry, time.monotonic() + ANNOUNCEMENT_TIMEOUT
        while offer.name in (*registry.processes, *registry.removing, *self._incoming_names):
            previous = registry.processes.get(offer.name)
            if time.monotonic() > deadline or (previous is not None and not previous.migrated):
                raise MigrationError(f"process {offer.name} is already on this node")
            await asyncio.sleep(0.01)
        return announcement

    def _report_phase(self, process: ManagedProcess, phase: str, statistics: dict[str, object]) -> None:
        """Send a status that the scheduler must act on. The migration fails if the driver is disconnected."""
        process.last_status = MigrationStatus(
            cluster=self._cluster, transfer_id=process.transfer_id, phase=phase, data=statistics
        )
        if not self._node.send_to_driver(process.last_status):
            raise MigrationError("there is no connection to the driver")

    def _adopt(self, name: str) -> None:
        """Resume a restored process now that the worker is ready to run its task."""
        process = self.registry.processes.get(name)
        if process is None or not process.held:
            exited = ProcessExited(name=name, code=1, text="the migrated process is not on this node")
            self.registry.send_to_worker(exited)
            return
        self.registry.finish_migration(process)
        self.registry.send_to_worker(ProcessStarted(name=name))
