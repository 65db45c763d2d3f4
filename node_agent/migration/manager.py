"""Migrate task processes to and from other agents.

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
import socket
import threading
import time
from asyncio import Future
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from random import Random
from typing import Any
from weakref import WeakSet

from computemesh import config
from computemesh.net.address import format_address
from computemesh.node_agent.migration import MigrationError, NotMigratableError, TransferRejectedError, self_test
from computemesh.node_agent.migration.helper.protocol import Inspection
from computemesh.node_agent.migration.postcopy.transport import relay_pages
from computemesh.node_agent.migration.registry import AgentHooks, ManagedProcess, ProcessRegistry, check_alive
from computemesh.node_agent.migration.snapshots.manager import SnapshotManager
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream, get_port, listen
from computemesh.node_agent.platforms.processes import kill_tree, walk_tree
from computemesh.protocol.agent import (
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

ANNOUNCEMENT_TIMEOUT = 5.0
"""Seconds that an incoming transfer waits for its announcement, which is the driver's `PrepareMigration`."""
ANNOUNCEMENT_TTL = 300.0
MAX_UNSENT_STATUSES = 100
SMALL_PROCESS_SIZE = 128 << 20
"""Bytes. Post-copy of a smaller process is fast enough even for a source that is about to leave."""
MAX_INCOMING_CONNECTIONS = 32


class MigrationManager:
    """Handles an agent's migrations and snapshots. Call its methods on the agent's event loop."""

    def __init__(self, identity: Identity, agent: AgentHooks, random: Random) -> None:
        self._identity, self._agent = identity, agent
        self.registry = ProcessRegistry(agent, random)
        directory = identity.directory / "snapshots"
        self._snapshots = SnapshotManager(directory, self.registry, agent, self._connect, self._send_status)
        self._server: socket.socket | None = None
        self._started = asyncio.Event()
        self._announcements: dict[str, Future[PrepareMigration]] = {}
        self._transfers: dict[str, RecordStream] = {}
        """Open connections by transfer ID."""
        self._incoming_names: set[str] = set()
        self._unsent: list[MigrationStatus] = []
        self._connection_count = 0
        self.task_uid = 0
        self._allowlist = Allowlist()
        self._verified: WeakSet[RecordStream] = WeakSet()
        self._allowlist_lock = threading.Lock()
        """Outgoing connections are verified in threads."""

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Apply `update` and close the connections of revoked nodes."""
        with self._allowlist_lock:
            self._allowlist.apply(update)
            for stream in self._verified:
                if not self._allowlist.may_stay_connected(stream.peer):
                    stream.shutdown()

    def _verify(self, stream: RecordStream) -> None:
        with self._allowlist_lock:
            if not self._allowlist.may_connect(stream.peer):
                raise MigrationError(
                    f"the certificate of {stream.peer.name} was revoked or is not on the driver's allowlist"
                )
            self._verified.add(stream)

    async def start(self, run_self_test: Callable[[], self_test.MigrationSupport]) -> None:
        """Run the self-test, and listen for other agents if it passes."""
        try:
            support = await self.registry.run_in_thread(run_self_test)
        except MigrationError as error:
            logger.info("Migration is not available: %s", error)
        except Exception:
            logger.exception("Migration is not available because the self-test crashed")
        else:
            logger.info("Migration is available with CRIU %s", support.criu_version)
            self.registry.available, self.registry.privileged, self.task_uid = True, os.geteuid() == 0, support.task_uid
            self._server = listen()
            self._server.setblocking(False)
            context = self._identity.server_context((Role.NODE,))
            asyncio.get_running_loop().add_reader(self._server, self._accept, self._server, context)
        finally:
            self._started.set()

    @property
    def started(self) -> bool:
        """Whether the self-test has finished and its processes have exited."""
        return self._started.is_set()

    @property
    def unprivileged(self) -> bool:
        """Whether the agent lacks the privileges to signal migratable tasks or to add them to its cgroup."""
        return not self.registry.privileged

    async def is_supported(self) -> bool:
        """Wait for the self-test and return whether it passed."""
        await self._started.wait()
        return self.registry.available

    @property
    def address(self) -> str:
        """The ``host:port`` for incoming transfers, or an empty string while the node accepts none."""
        if self._server is None or self.registry.suspended or self._agent.get_container() is None:
            return ""
        return format_address(self._agent.get_host(), get_port(self._server))

    def handle_message(self, message: Message) -> None:
        """Handle a command from the driver or the worker."""
        match message:
            case PrepareMigration(transfer_id=transfer_id):
                if not (announcement := self._get_announcement(transfer_id)).done():
                    announcement.set_result(message)
            case TakeSnapshot() | PruneSnapshots():
                self._snapshots.handle_message(message)
            case StartMigration(snapshots=snapshots) if snapshots:  # Restore a process that has exited.
                self._snapshots.handle_message(message)
            case StartMigration():
                self.registry.create_task(self._migrate(message))
            case MigrationResolved(transfer_id=transfer_id, resume=resume):
                self.registry.create_task(self._resolve(transfer_id, resume))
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
            self._agent.send_to_driver(status)
        for process in self.registry.processes.values():
            if process.last_status:
                self._agent.send_to_driver(process.last_status)
        self._snapshots.report_inventory()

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
        self._snapshots.cancel()

    def resume(self) -> None:
        """Undo `suspend`."""
        self.registry.resume()

    def get_pid(self, name: str) -> int | None:
        """Return the PID of a container's init process."""
        return next((process.pid for process in self.registry.list_processes() if process.name == name), None)

    def kill(self, pid: int) -> None:
        """Kill a process tree, through the helper if the agent may not signal it."""
        for process in self.registry.list_processes() if self.unprivileged else ():
            if pid in walk_tree(process.pid):
                self.registry.kill(process)
                return
        kill_tree(pid)

    async def kill_all(self) -> None:
        """Kill all processes and abort all transfers after the worker has exited."""
        for stream in self._transfers.values():
            stream.shutdown()
        self._snapshots.cancel()
        await self.registry.kill_all()

    async def close(self) -> None:
        """Stop listening, kill all processes and delete the snapshots."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server)
            self._server.close()
            self._server = None
        await self.kill_all()
        self._snapshots.close()
        await self.registry.close()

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

    def _connect(self, address: str) -> RecordStream:
        """Connect to another agent and check its certificate. Runs in a thread."""
        stream = RecordStream.connect(address, self._identity.client_context((Role.NODE,)))
        try:
            self._verify(stream)
        except MigrationError:
            stream.close()
            raise
        stream.get_rate_limit = self._agent.get_rate_limit
        return stream

    async def _migrate(self, request: StartMigration) -> None:
        process = self.registry.processes.get(request.name)
        if process is None or process.transfer_id:
            self._report_failure(request.transfer_id, f"process {request.name} has exited or is already migrating")
            return
        process.transfer_id, process.last_status = request.transfer_id, None
        self._send_status(MigrationStatus(transfer_id=request.transfer_id, phase="started"))
        self._snapshots.cancel_write(request.name)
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
        self._send_status(MigrationStatus(transfer_id=transfer_id, phase="failed", text=reason, data=data))

    def _send_status(self, status: MigrationStatus) -> None:
        """Send a status to the driver, or queue it until the driver reconnects."""
        if not self._agent.send_to_driver(status):
            self._unsent = [*self._unsent[-MAX_UNSENT_STATUSES:], status]

    async def _send(self, process: ManagedProcess, request: StartMigration) -> None:
        """Transfer a process and hand it off. The local copy stays suspended until the scheduler decides."""
        registry, container, helper = self.registry, self._agent.get_container(), self.registry.get_helper()
        if container is None:
            raise MigrationError("the worker has exited")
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
                offer = TransferOffer(process.name, process.transfer_id, post_copy)
                manifest = await registry.run_in_thread(relay.read_manifest, manifest_fd)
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
            loop = asyncio.get_running_loop()
            self._announcements[transfer_id] = loop.create_future()
            loop.call_later(ANNOUNCEMENT_TTL, self._announcements.pop, transfer_id, None)
        return self._announcements[transfer_id]

    def _accept(self, server: socket.socket, context: MeshSSLContext) -> None:
        with log_and_suppress(OSError):
            sock, _ = server.accept()
            if self._connection_count >= MAX_INCOMING_CONNECTIONS:
                sock.close()
            else:
                sock.setblocking(True)
                self.registry.create_task(self._handle_connection(sock, context))

    async def _handle_connection(self, sock: socket.socket, context: MeshSSLContext) -> None:
        self._connection_count += 1
        try:
            stream = await self.registry.run_in_thread(RecordStream.handshake, sock, context, True)
            try:
                await self._handle_offer(stream)
            except Exception as error:  # The source needs a response to any error.
                reason = str(error) or type(error).__name__
                logger.info("Rejected a transfer from %s: %s", stream.peer.name, reason)
                with log_and_suppress(MigrationError):
                    await self.registry.run_in_thread(stream.reject, reason)
            finally:
                stream.close()
        except MigrationError as error:
            logger.info("An incoming migration connection failed: %s", error)
        finally:
            self._connection_count -= 1

    async def _handle_offer(self, stream: RecordStream) -> None:
        self._verify(stream)
        offer = await self.registry.run_in_thread(protocol.receive_offer, stream)
        if (await self._authorize(offer, stream.peer.name)).snapshot_only:  # Store the dump without restoring it.
            await self._snapshots.receive_replica(stream, offer)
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
        container, helper = self._agent.get_container(), registry.get_helper()
        if container is None or registry.suspended:
            raise MigrationError("the node is in use by its owner or is not shared")
        if manifest.memory > (free := await registry.run_in_thread(self._agent.get_free_memory)):
            raise MigrationError(f"the task needs {manifest.memory >> 20} MiB of memory, but {free >> 20} MiB are free")
        self._transfers[offer.transfer_id] = stream
        statistics: dict[str, Any] = {}
        post_copy = offer.post_copy
        pages: RecordStream | None = None
        page_relay: Future[None] | None = None
        try:
            with protocol.closing_fd(await registry.run_in_thread(helper.prepare, offer.name)) as manifest_fd:
                await registry.run_in_thread(relay.write_manifest, manifest_fd, manifest)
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
                self._agent.apply_limits(pid)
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
        del self._announcements[offer.transfer_id]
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
        process.last_status = MigrationStatus(transfer_id=process.transfer_id, phase=phase, data=statistics)
        if not self._agent.send_to_driver(process.last_status):
            raise MigrationError("there is no connection to the driver")

    def _adopt(self, name: str) -> None:
        """Resume a restored process now that the worker is ready to run its task."""
        process = self.registry.processes.get(name)
        if process is None or not process.held:
            exited = ProcessExited(name=name, code=1, text="the migrated process is not on this node")
            self._agent.send_to_worker(exited)
            return
        self.registry.finish_migration(process)
        self._agent.send_to_worker(ProcessStarted(name=name))
