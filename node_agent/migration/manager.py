"""Sends this machine's movable capsules to other nodes' agents, and takes theirs.

A capsule that travels is at no moment alive twice. Its source stops it, sends it, and lets it go on by itself as long
as it has not told the target to speak. The target then says ``arrived`` to the scheduler, which alone decides which of
the two copies, both of them stopped, goes on.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from asyncio import Future
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any
from weakref import WeakSet

from computemesh import config
from computemesh.node_agent.migration import MigrationError, NotMigratableError, TransferRejectedError, self_test
from computemesh.node_agent.migration.helper.protocol import Inspection
from computemesh.node_agent.migration.postcopy.transport import relay_pages
from computemesh.node_agent.migration.registry import AgentHooks, ManagedProcess, ProcessRegistry, check_alive
from computemesh.node_agent.migration.snapshots.manager import SnapshotManager
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream, get_port, join_host_port, listen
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

logger = logging.getLogger("computemesh.node_agent")

ANNOUNCEMENT_TIMEOUT = 5.0
"""How long a capsule that comes waits for the driver to announce it."""
ANNOUNCEMENT_TTL = 300.0
"""After which an announced capsule no longer counts as such."""
MAX_UNSENT_STATUSES = 100
SMALL_PROCESS_SIZE = 128 << 20
"""Bytes of memory that have followed as soon as they could have been sent before: from a machine that may go, too."""
MAX_INCOMING_CONNECTIONS = 32
"""With other agents at once; further ones are turned away."""


class MigrationManager:
    """One agent's; all methods are called on its loop."""

    def __init__(self, identity: Identity, agent: AgentHooks, random: Random) -> None:
        self._identity, self._agent = identity, agent
        self.registry = ProcessRegistry(agent, random)
        self._snapshots = SnapshotManager(
            identity.directory / "images", self.registry, agent, self._connect, self._send_status
        )
        self._server: socket.socket | None = None
        self._started = asyncio.Event()
        self._announcements: dict[str, Future[PrepareMigration]] = {}
        """By the move's transfer_id."""
        self._transfers: dict[str, RecordStream] = {}
        """Conversations, by the move's transfer_id."""
        self._incoming: set[str] = set()
        """Names of capsules that come, until they are here or nothing is left of them."""
        self._unsent: list[MigrationStatus] = []
        """Words about moves that came to nothing, and about images, while there was no connection to the driver."""
        self._connection_count = 0
        self.task_uid = 0
        """Who capsules are."""
        self._allowlist = Allowlist()
        self._verified: WeakSet[RecordStream] = WeakSet()
        self._allowlist_lock = threading.Lock()
        """Outgoing connections are verified in threads."""

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Apply `update` and close the connections of revoked nodes."""
        with self._allowlist_lock:
            self._allowlist.apply(update)
            for stream in self._verified:
                if not self._allowlist.may_stay(stream.peer):
                    stream.shutdown()

    def _verify(self, stream: RecordStream) -> None:
        with self._allowlist_lock:
            if not self._allowlist.may_connect(stream.peer):
                raise MigrationError(
                    f"the certificate of {stream.peer.name} was revoked or is not on the driver's list"
                )
            self._verified.add(stream)

    async def start(self, run_self_test: Callable[[], self_test.MigrationSupport]) -> None:
        """Find out whether this machine can move tasks, and take those of others from now on if it can."""
        try:
            support = await self.registry.run_in_thread(run_self_test)
        except MigrationError as error:
            logger.info("running tasks cannot move to or from this machine: %s", error)
        except Exception:  # whatever is wrong with it, the agent does without
            logger.exception("running tasks cannot move to or from this machine")
        else:
            logger.info("running tasks can move to and from this machine, by CRIU %s", support.criu_version)
            self.registry.available, self.registry.privileged, self.task_uid = True, os.geteuid() == 0, support.task_uid
            self._server = listen()
            self._server.setblocking(False)
            context = self._identity.server_context((Role.NODE,))
            asyncio.get_running_loop().add_reader(self._server, self._accept, self._server, context)
        finally:
            self._started.set()

    @property
    def started(self) -> bool:
        """Whether that is known, and no process of the trial is left."""
        return self._started.is_set()

    @property
    def unprivileged(self) -> bool:
        """Whether the agent lacks the privileges to signal migratable tasks or to add them to its cgroup."""
        return not self.registry.privileged

    async def is_supported(self) -> bool:
        """Return whether this machine can move tasks, once that is known."""
        await self._started.wait()
        return self.registry.available

    @property
    def address(self) -> str:
        """Where other agents reach this one; empty while it takes no capsules."""
        if self._server is None or self.registry.suspended or self._agent.get_container() is None:
            return ""
        return join_host_port(self._agent.get_host(), get_port(self._server))

    def handle_message(self, message: Message) -> None:
        """Do what the driver or the worker says."""
        match message:
            case PrepareMigration(transfer_id=transfer_id):
                announcement = self._get_announcement(transfer_id)
                if not announcement.done():
                    announcement.set_result(message)
            case TakeSnapshot() | PruneSnapshots():
                self._snapshots.handle_message(message)
            case StartMigration(snapshots=snapshots) if snapshots:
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
        """The driver is there again, and may not have heard what was said last."""
        unsent, self._unsent = self._unsent, []
        for status in unsent:
            self._agent.send_to_driver(status)
        for process in self.registry.processes.values():
            if process.last_status:
                self._agent.send_to_driver(process.last_status)
        self._snapshots.report_inventory()

    async def wait_until_drained(self, idle_timeout: float, timeout: float) -> None:
        """Wait until all capsules have left: `order` seconds until they are told where to, `patience` in all."""
        start_time = last_activity = time.monotonic()
        while processes := self.registry.processes.values():
            now = time.monotonic()
            if any(candidate.transfer_id and not candidate.arrived for candidate in processes):
                # The scheduler sends the next ones when these have gone.
                last_activity = now
            if now - start_time > timeout or now - last_activity > idle_timeout:
                return
            await asyncio.sleep(0.05)

    def suspend(self) -> None:
        """Stop all capsules at once: the machine's owner is there."""
        self.registry.suspend()
        self._snapshots.cancel()

    def resume(self) -> None:
        """Let them go on."""
        self.registry.resume()

    def get_pid(self, name: str) -> int | None:
        """Return the first process of the capsule with this folder."""
        return next((process.pid for process in self.registry.list_processes() if process.name == name), None)

    def kill(self, pid: int) -> None:
        """End a process of ours and all below it, in a capsule or not."""
        for process in self.registry.list_processes() if self.unprivileged else ():
            if pid in walk_tree(process.pid):
                self.registry.kill(process)
                return
        kill_tree(pid)

    async def kill_all(self) -> None:
        """End all capsules and moves: their worker has ended."""
        for stream in self._transfers.values():
            stream.shutdown()
        self._snapshots.cancel()
        await self.registry.kill_all()

    async def close(self) -> None:
        """End for good."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server)
            self._server.close()
            self._server = None
        await self.kill_all()
        self._snapshots.close()
        await self.registry.close()

    async def _resolve(self, transfer_id: str, resume: bool) -> None:
        process = next(
            (candidate for candidate in self.registry.processes.values() if candidate.transfer_id == transfer_id), None
        )
        if transfer_id in self._transfers and (process is None or process.last_status is None):
            # It was called off: with the connection's end its source lets it go on, and its target ends it.
            self._transfers[transfer_id].shutdown()
        elif process is None:
            logger.info("nothing is left here of the move %s", transfer_id)
        elif resume:
            if transfer_id in self._transfers:
                self._transfers[transfer_id].shutdown()
            async with process.image_lock:  # CRIU may still hold its memory for the other copy
                self.registry.finish_migration(process)
        else:
            process.migrated = not process.arrived
            await self.registry.remove(process.name)

    # ------------------------------------------------------------ away from here

    def _connect(self, destination: str) -> RecordStream:
        """Speak to the agent at an address; blocks."""
        stream = RecordStream.connect(destination, self._identity.client_context((Role.NODE,)))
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
            self._report_failure(request.transfer_id, f"{request.name} has ended here, or is on its way already")
            return
        process.transfer_id, process.last_status = request.transfer_id, None
        self._send_status(MigrationStatus(transfer_id=request.transfer_id, phase="started"))
        self._snapshots.cancel_write(request.name)
        try:
            async with process.image_lock:
                await self._send(process, request)
        except Exception as error:  # whatever it is, the task must not stand still for it
            logger.log(
                logging.INFO if isinstance(error, MigrationError) else logging.ERROR,
                "%s stays here: %s",
                request.name,
                error,
            )
            fault = (
                "task"
                if isinstance(error, NotMigratableError)
                else "target"
                if isinstance(error, TransferRejectedError)
                else ""
            )
            fault = "" if process.held else fault
            self.registry.finish_migration(process)
            self._report_failure(request.transfer_id, str(error), fault)
        finally:
            self._transfers.pop(request.transfer_id, None)

    def _report_failure(self, transfer_id: str, reason: str, fault: str = "") -> None:
        self._send_status(
            MigrationStatus(
                transfer_id=transfer_id, phase="failed", text=reason, data={"fault": fault} if fault else {}
            )
        )

    def _send_status(self, status: MigrationStatus) -> None:
        """Tell the driver, now or when it is there again."""
        if not self._agent.send_to_driver(status):
            self._unsent = [*self._unsent[-MAX_UNSENT_STATUSES:], status]

    async def _send(self, process: ManagedProcess, request: StartMigration) -> None:
        """Send a capsule; when this returns it stands still here, and only the scheduler's word lets it go on."""
        registry, container, helper = self.registry, self._agent.get_container(), self.registry.get_helper()
        if container is None:
            raise MigrationError("its worker has ended")
        try:
            inspection, manifest_fd = await registry.run_in_thread(helper.inspect, process.name)
        except MigrationError as error:
            raise NotMigratableError(str(error)) from None
        process.needs_gpu_restore = inspection.uses_gpu
        post_copy = not process.post_copy_attempted and self._can_post_copy(inspection, request)
        with protocol.closing_fd(manifest_fd):
            try:
                stream = await registry.run_in_thread(self._connect, request.destination)
                self._transfers[process.transfer_id] = stream
                pages: RecordStream | None = None
                try:
                    offer = TransferOffer(process.name, process.transfer_id, post_copy)
                    manifest = await registry.run_in_thread(relay.read_manifest, manifest_fd)
                    acceptance = await registry.run_in_thread(protocol.send_offer, stream, offer, manifest)
                    post_copy = acceptance.get("post_copy") is True
                    process.post_copy_attempted, process.held = process.post_copy_attempted or post_copy, True
                    dump = partial(helper.send, process.name, str(acceptance["nonce"]), post_copy)
                    statistics, pages = await registry.run_in_thread(relay.send, stream, dump, post_copy)
                    self._report_phase(process, "sent", statistics)
                    if post_copy:
                        await registry.run_in_thread(protocol.hand_off_post_copy, stream, statistics, pages)
                    else:
                        await registry.run_in_thread(protocol.hand_off, stream, statistics)
                finally:
                    stream.close()
                    if pages is not None:
                        pages.close()
            finally:
                with contextlib.suppress(MigrationError):
                    await registry.run_in_thread(helper.release, process.name)

    def _can_post_copy(self, inspection: Inspection, request: StartMigration) -> bool:
        """Return whether the memory of a capsule that was examined may stay a while, and follow it."""
        if inspection.uses_gpu or not inspection.supports_post_copy or not config.get("agent.post-copy"):
            return False
        return request.post_copy or inspection.memory < SMALL_PROCESS_SIZE

    # ------------------------------------------------------------ from elsewhere to here

    def _get_announcement(self, transfer_id: str) -> Future[PrepareMigration]:
        if transfer_id not in self._announcements:
            loop = asyncio.get_running_loop()
            self._announcements[transfer_id] = loop.create_future()
            loop.call_later(ANNOUNCEMENT_TTL, self._announcements.pop, transfer_id, None)
        return self._announcements[transfer_id]

    def _accept(self, server: socket.socket, context: MeshSSLContext) -> None:
        with contextlib.suppress(OSError):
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
            except Exception as error:  # likewise
                reason = str(error) or type(error).__name__
                logger.info("a capsule from %s is not taken: %s", stream.peer.name, reason)
                with contextlib.suppress(MigrationError):
                    await self.registry.run_in_thread(stream.reject, reason)
            finally:
                stream.close()
        except MigrationError as error:
            logger.info("%s", error)
        finally:
            self._connection_count -= 1

    async def _handle_offer(self, stream: RecordStream) -> None:
        """Take a capsule from another agent, and tell the driver once that one says so."""
        self._verify(stream)
        registry = self.registry
        offer = await registry.run_in_thread(protocol.receive_offer, stream)
        if (await self._authorize(offer, stream.peer.name)).snapshot_only:
            await self._snapshots.receive_replica(stream, offer)
            return
        self._incoming.add(offer.name)
        try:
            await self._receive(stream, offer)
        finally:
            self._incoming.discard(offer.name)

    async def _receive(self, stream: RecordStream, offer: TransferOffer) -> None:
        registry = self.registry
        manifest = await registry.run_in_thread(protocol.receive_manifest, stream)
        container, helper = self._agent.get_container(), registry.get_helper()
        if container is None or registry.suspended:
            raise MigrationError("its owner is there, or it lends nothing")
        if manifest.memory > (free_memory := await registry.run_in_thread(self._agent.get_free_memory)):
            raise MigrationError(
                f"{free_memory >> 20} MB are left of the memory that it lends, of {manifest.memory >> 20}"
            )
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
            await process.image_lock.acquire()
            for pid in (process.pid, restored.fault_handler_pid):
                self._agent.apply_limits(pid)
            check_alive(process)
            if page_relay is None:
                statistics = await registry.run_in_thread(protocol.wait_for_handoff, stream)
            else:
                statistics["downtime"] += time.monotonic() - handoff_time
            self._report_phase(process, "arrived", statistics)
        except Exception as error:  # its source waits for an answer
            if registry.processes.pop(offer.name, None) is not None or statistics:
                # Its source may have left it to the scheduler already.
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
            with contextlib.suppress(MigrationError):  # else the source hears it from the scheduler
                await registry.run_in_thread(lambda: stream.send_message(spoken=True))
        else:
            await page_relay
        with contextlib.suppress(MigrationError):
            complete = await registry.run_in_thread(helper.release, offer.name)
            if process.awaiting_pages and complete:
                self._finish_post_copy(process, statistics)
        process.image_lock.release()

    def _finish_post_copy(self, process: ManagedProcess, statistics: dict[str, Any]) -> None:
        """All of a capsule's memory has followed it: it needs its source no more."""
        process.awaiting_pages = False
        try:
            self._report_phase(process, "arrived", statistics | {"post_copy": False})
        finally:
            if not process.held:
                process.transfer_id = ""

    async def _authorize(self, offer: TransferOffer, source: str) -> PrepareMigration:
        """Let no capsule in that the driver has not announced: an image is code, and says what it may do."""
        try:
            announcement = await asyncio.wait_for(
                asyncio.shield(self._get_announcement(offer.transfer_id)), ANNOUNCEMENT_TIMEOUT
            )
        except TimeoutError:
            raise MigrationError(f"the driver has not announced {offer.name}") from None
        if (announcement.source, announcement.name) != (source, offer.name):
            raise MigrationError(f"the driver has announced {announcement.name} from {announcement.source}")
        del self._announcements[offer.transfer_id]
        # It may come back before the copy that it left here is gone, or from elsewhere when its last source has failed.
        registry, deadline = self.registry, time.monotonic() + ANNOUNCEMENT_TIMEOUT
        while not announcement.snapshot_only and offer.name in (
            *registry.processes,
            *registry.removing,
            *self._incoming,
        ):
            previous = registry.processes.get(offer.name)
            if time.monotonic() > deadline or (previous is not None and not previous.migrated):
                raise MigrationError(f"{offer.name} is here already")
            await asyncio.sleep(0.01)
        return announcement

    def _report_phase(self, process: ManagedProcess, phase: str, statistics: dict[str, Any]) -> None:
        """Tell the driver how a move stands; it decides from then on, so it must hear it."""
        process.last_status = MigrationStatus(transfer_id=process.transfer_id, phase=phase, data=statistics)
        if not self._agent.send_to_driver(process.last_status):
            raise MigrationError("there is no connection to the driver")

    def _adopt(self, name: str) -> None:
        process = self.registry.processes.get(name)
        if process is None or not process.held:
            exited = ProcessExited(name=name, code=1, text="it is not here, or no longer")
            self._agent.send_to_worker(exited)
            return
        self.registry.finish_migration(process)
        self._agent.send_to_worker(ProcessStarted(name=name))
