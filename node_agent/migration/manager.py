"""Route migration commands and incoming transfers to the cluster that they belong to.

Users choose process names and transfer IDs, so these mean something only within one cluster (see `cluster`). The
cluster's ID never comes from a user: the driver puts it in each command, and the source's agent puts it in each offer.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
import threading
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import ThreadPoolExecutor
from random import Random
from weakref import WeakSet

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.cluster import ClusterMigrations
from computemesh.node_agent.migration.container.mounts import validate_cluster
from computemesh.node_agent.migration.registry import NO_WORKER, NodeHooks
from computemesh.node_agent.migration.self_test import MigrationSupport
from computemesh.node_agent.migration.transfer import protocol
from computemesh.node_agent.migration.transfer.stream import RecordStream, get_port, listen
from computemesh.protocol.agent import MigrationCommand, MigrationStatus, StartMigration, TakeSnapshot
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MAX_INCOMING_CONNECTIONS = 32


class MigrationManager:
    """Handles an agent's migrations and snapshots. Call its methods on the agent's event loop."""

    def __init__(self, identity: Identity, node: NodeHooks, random: Random) -> None:
        self._identity, self._node, self._random = identity, node, random
        self._snapshots = identity.directory / "snapshots"
        shutil.rmtree(self._snapshots, ignore_errors=True)
        self.clusters: dict[str, ClusterMigrations] = {}
        """The clusters that have an allocation or snapshots on this node, by ID."""
        self.support: MigrationSupport | None = None
        """The result of the self-test, if it has passed."""
        self._server: socket.socket | None = None
        self._started = asyncio.Event()
        self._threads = ThreadPoolExecutor(MAX_INCOMING_CONNECTIONS, thread_name_prefix="migration")
        self._tasks: set[asyncio.Task[None]] = set()
        self._connection_count = 0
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

    async def start(self, run_self_test: Callable[[], MigrationSupport]) -> None:
        """Run the self-test, and listen for other agents if it passes."""
        loop = asyncio.get_running_loop()
        try:
            self.support = await loop.run_in_executor(self._threads, run_self_test)
        except MigrationError as error:
            logger.info("Migration is not available: %s", error)
        except Exception:
            logger.exception("Migration is not available because the self-test crashed")
        else:
            logger.info("Migration is available with CRIU %s", self.support.criu_version)
            self._server = listen()
            self._server.setblocking(False)
            loop.add_reader(self._server, self._accept, self._server, self._identity.server_context((Role.NODE,)))
        finally:
            self._started.set()

    @property
    def started(self) -> bool:
        """Whether the self-test has finished and its processes have exited."""
        return self._started.is_set()

    async def is_supported(self) -> bool:
        """Wait for the self-test and return whether it passed."""
        await self._started.wait()
        return self.support is not None

    @property
    def port(self) -> int:
        """The port for incoming transfers, or 0 if migration is unavailable."""
        return 0 if self._server is None else get_port(self._server)

    def add_cluster(self, cluster: str) -> ClusterMigrations:
        """Return the state of a cluster that has an allocation, creating it if necessary."""
        if cluster not in self.clusters:
            validate_cluster(cluster)
            self.clusters[cluster] = ClusterMigrations(
                cluster, self._snapshots, self._node, self._connect, self._random
            )
        return self.clusters[cluster]

    def remove_clusters(self, stopped: Collection[str]) -> None:
        """Kill the processes and delete the snapshots of the `stopped` clusters, and forget those that have neither."""
        for cluster, migrations in list(self.clusters.items()):
            if cluster in stopped:
                del self.clusters[cluster]
                self._create_task(migrations.close())
            elif migrations.registry.idle and not migrations.snapshots.list_process_names():
                del self.clusters[cluster]

    def handle_message(self, message: MigrationCommand) -> None:
        """Handle a command from the driver."""
        if (migrations := self.clusters.get(message.cluster)) is not None:
            migrations.handle_command(message)
        elif isinstance(message, StartMigration | TakeSnapshot):  # The scheduler waits for an outcome.
            text = f"this node has neither the process {message.name} nor a snapshot of it"
            self._node.send_to_driver(
                MigrationStatus(cluster=message.cluster, transfer_id=message.transfer_id, phase="failed", text=text)
            )

    def resend_statuses(self) -> None:
        """Send the statuses that the driver may have missed while it was disconnected."""
        for migrations in self.clusters.values():
            migrations.resend_statuses()

    async def close(self) -> None:
        """Stop listening, kill all processes and delete the snapshots."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server)
            self._server.close()
            self._server = None
        clusters, self.clusters = self.clusters, {}
        await asyncio.gather(*(migrations.close() for migrations in clusters.values()))
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)
        shutil.rmtree(self._snapshots, ignore_errors=True)

    def _create_task(self, coroutine: Coroutine[object, None, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _connect(self, address: str) -> RecordStream:
        """Connect to another agent and check its certificate. Runs in a thread."""
        stream = RecordStream.connect(address, self._identity.client_context((Role.NODE,)))
        try:
            self._verify(stream)
        except MigrationError:
            stream.close()
            raise
        stream.get_rate_limit = self._node.get_rate_limit
        return stream

    def _accept(self, server: socket.socket, context: MeshSSLContext) -> None:
        with log_and_suppress(OSError):
            sock, _ = server.accept()
            if self._connection_count >= MAX_INCOMING_CONNECTIONS:
                sock.close()
            else:
                sock.setblocking(True)
                self._create_task(self._handle_connection(sock, context))

    async def _handle_connection(self, sock: socket.socket, context: MeshSSLContext) -> None:
        loop = asyncio.get_running_loop()
        self._connection_count += 1
        try:
            stream = await loop.run_in_executor(self._threads, RecordStream.handshake, sock, context, True)
            try:
                await self._handle_offer(stream)
            except Exception as error:  # The source needs a response to any error.
                reason = str(error) or type(error).__name__
                logger.info("Rejected a transfer from %s: %s", stream.peer.name, reason)
                with log_and_suppress(MigrationError):
                    await loop.run_in_executor(self._threads, stream.reject, reason)
            finally:
                stream.close()
        except MigrationError as error:
            logger.info("An incoming migration connection failed: %s", error)
        finally:
            self._connection_count -= 1

    async def _handle_offer(self, stream: RecordStream) -> None:
        self._verify(stream)
        offer = await asyncio.get_running_loop().run_in_executor(self._threads, protocol.receive_offer, stream)
        if offer.cluster not in self.clusters:
            raise MigrationError(NO_WORKER)
        await self.clusters[offer.cluster].handle_offer(stream, offer)
