"""One user's cluster: its environment, scheduler, certificates and allocations."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import ssl
import tempfile
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import msgspec

from computemesh import config
from computemesh.driver.auth.secret import MeshSecret
from computemesh.driver.auth.tokens import RateLimiter
from computemesh.driver.clusters.host import HostUnreachableError, LocalHost, SchedulerHost, SchedulerStartError
from computemesh.driver.clusters.migration_relay import MigrationRelay
from computemesh.driver.clusters.node_views import NodeOverlay, NodeViews
from computemesh.driver.clusters.storage import ClusterStorage
from computemesh.driver.clusters.supervisor import SchedulerCallbacks, SchedulerSupervisor
from computemesh.driver.nodes.reachability import probe_worker
from computemesh.driver.nodes.registry import ConnectedAgents
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.errors import NotLeaderError, StoreUnavailableError
from computemesh.driver.state.event_kinds import resolve_scheduler_kind
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterRecord, DriverRecord
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.exceptions import ComputeMeshError
from computemesh.models.clusters import (
    AllocationState,
    AllocationStatus,
    ClusterCredentials,
    ClusterInfo,
    ClusterPhase,
)
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.node import HarvestState, Health, Node
from computemesh.net.address import format_address, parse_address
from computemesh.protocol.base import Message
from computemesh.protocol.cluster_storage import StorageRequest
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.scheduler import (
    AllocationNotice,
    ConfigureScheduler,
    DemandReport,
    SchedulerEvent,
    SchedulerRequest,
    SchedulerStarted,
    TransferRequest,
    WorkerUpdate,
)
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.credentials import write_private

logger = logging.getLogger(__name__)

MAX_LOG_LINES, MAX_LINE_LENGTH = 1000, 2000
MAX_LINES_PER_MESSAGE = 50
MAX_EVENTS_PER_MINUTE = 600
"""Limit for the journal records that one cluster's scheduler and workers can cause."""
MAX_COUNT, MAX_GROUPS = 10**7, 256
MAX_EVENT_SIZE = 2**14
"""Characters."""
HOST_RETRY_INTERVAL = 0.5
"""Seconds between attempts to reach the driver that runs a scheduler."""
MAX_START_RETRIES, START_RETRY_INTERVAL = 20, 15.0
"""The limit and the interval in seconds of the retries for a scheduler that has run before."""


class HostDirectory(Protocol):
    """The drivers that can run schedulers. Each is identified by its API address."""

    @property
    def shared(self) -> bool:
        """Whether the mesh can have other drivers."""

    @property
    def lease_expired(self) -> bool:
        """Whether another driver may have become the leader."""

    @property
    def own(self) -> LocalHost:
        """The leader's scheduler host."""

    @property
    def own_address(self) -> str:
        """The leader's API address."""

    def get_host(self, address: str) -> SchedulerHost:
        """Return a driver's scheduler host. Raise `HostUnreachableError` if the driver is unknown."""

    def get_router(self, address: str) -> str:
        """Return the ``host:port`` through which a driver's schedulers are reached."""

    def list_responsive(self) -> list[DriverRecord]:
        """Return the drivers that can start a scheduler now. The leader is always one of them."""

    def is_lost(self, address: str) -> bool:
        """Return whether the schedulers of a driver must restart elsewhere."""


@dataclass(frozen=True)
class ClusterContext:
    """The settings and services that all clusters share."""

    hosts: HostDirectory
    secret: MeshSecret
    log: logging.Logger
    """Receives the output of all schedulers."""
    events: EventLog
    nodes: NodeService
    connections: ConnectedAgents
    storage: ClusterStorage
    get_libraries: Callable[[str, str], Mapping[str, Mapping[str, str]]]
    """Takes a cluster and its Python version, and returns the versions of the libraries by node."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the allocator must run again."""


@dataclass
class Allocation:
    """The driver's record of a cluster's share of one node. Times are monotonic."""

    slots: int = 0
    needed_at: float = field(default_factory=time.monotonic)
    """When the cluster last had a use for this worker."""
    configured_at: float = -math.inf
    """When the agent was last sent the configuration and a new certificate."""
    unreachable: str = ""
    """Why the driver cannot connect to the worker, or empty if it can."""
    speed: float = 0.0  # see `Node.speed`


@dataclass(frozen=True)
class NodeFailure:
    """Why a node cannot run a cluster's worker, and the monotonic time of the failure."""

    reason: str
    time: float


class Cluster:
    """The runtime state of the cluster that `record` describes. `run` starts its scheduler.

    Raises `ValueError` if the cluster's CA cannot be decrypted.
    """

    def __init__(self, record: ClusterRecord, context: ClusterContext) -> None:
        self.id, self.user = record.id, record.user
        self._record, self._context = record, context
        self._authority = ClusterAuthority.from_pem(self.id, context.secret.decrypt(record.authority, self.id))
        self.certificate_lifetime = config.get_seconds("clusters.certificate-lifetime")
        self.supervisor = SchedulerSupervisor(
            self.id, SchedulerCallbacks(self.configure_scheduler, self._handle_message, self._handle_death, self._log)
        )
        self.allocations = {node: Allocation() for node in context.events.state.allocations.get(self.id, ())}
        self.visited_nodes = set(self.allocations)
        """The nodes that have or had an allocation, or that hold snapshots. The scheduler can address only these."""
        self.migrations = MigrationRelay(
            self.id,
            lambda node: context.nodes.registry.runtime(node).migration_address if node in self.allocations else "",
            context.connections.send,
            self.supervisor.send,
            self.visited_nodes.__contains__,
        )
        self.failed_nodes: dict[str, NodeFailure] = {}
        self.demand = DemandReport()
        self.usage = 0.0
        """Decayed slot-seconds."""
        self.notice = AllocationNotice()
        self.scheduler_starts = record.scheduler_starts
        self._scheduler_restarted_at = record.scheduler_restarted_at
        self._router = context.hosts.get_router(record.driver)
        self.requested_at = time.monotonic()
        """When a client last asked for this cluster."""
        self.used_at = time.monotonic()
        """When the cluster last had a client or work."""
        self.configured_at = time.monotonic()
        """When the scheduler was last sent a new certificate."""
        self.accepts_workers = record.scheduler_starts > 0
        """Whether the scheduler's environment is ready. Connections wait while the scheduler process starts."""
        self.working_environment = ""
        """Digest of the last environment in which a worker has run."""
        self.failed = False
        self.requested_environment = record.environment
        """Differs from the recorded environment until the scheduler has the added packages."""
        self._error = self._progress = ""
        self._probe_context: ssl.SSLContext | None = None
        self._views = NodeViews({})
        self._logs: deque[str] = deque(maxlen=MAX_LOG_LINES)
        self._event_limiter = RateLimiter(MAX_EVENTS_PER_MINUTE)
        self._environment_requested = asyncio.Event()
        self._settled = asyncio.Event()

    @property
    def record(self) -> ClusterRecord:
        """The durable state. A stopped cluster keeps its last state."""
        self._record = self._context.events.state.clusters.get(self.id, self._record)
        return self._record

    @property
    def running(self) -> bool:
        """Whether the scheduler accepts connections."""
        return self.supervisor.started

    @property
    def plots_socket(self) -> Path:
        """The Unix socket of the Dask dashboard."""
        return self._context.hosts.get_host(self.record.driver).get_sockets(self.id).plots

    @property
    def in_use(self) -> bool:
        """Whether the cluster is being built, has clients, or has work that must outlive its clients."""
        return bool(self.demand.clients or self.demand.retained or not (self.running or self.failed))

    def get_status(self, node: str) -> AllocationStatus:
        """Return the agent's last report on this cluster's allocation."""
        runtime = self._context.nodes.registry.runtime(node)
        status = runtime.allocations.get(self.id) or AllocationStatus(self.id)
        if runtime.health is not Health.ALIVE or runtime.harvest is not HarvestState.AVAILABLE:
            status = replace(status, state=AllocationState.SUSPENDED)
        allocation = self.allocations.get(node)
        if allocation is not None and allocation.unreachable:
            return replace(status, error=f"The worker cannot be reached: {allocation.unreachable}")
        return status

    def get_blocked_nodes(self) -> set[str]:
        """Return the nodes whose workers keep their results but must get no tasks.

        A worker that failed to install added packages is used only while no worker has them.
        """
        digest, statuses = self.record.environment.digest, {node: self.get_status(node) for node in self.allocations}
        blocked = {node for node, allocation in self.allocations.items() if allocation.unreachable}
        if any(status.environment == digest for status in statuses.values()):
            blocked |= {node for node, status in statuses.items() if status.error and status.environment != digest}
        return blocked

    def describe(self) -> ClusterInfo:
        """Return the current state for users."""
        record = self.record
        phase = ClusterPhase.RUNNING if self.running else ClusterPhase.STARTING
        return ClusterInfo(
            id=self.id,
            user=self.user,
            name=record.name,
            phase=ClusterPhase.FAILED if self.failed else phase,
            options=record.options,
            created_at=record.created_at,
            scheduler_starts=self.scheduler_starts,
            scheduler_restarted_at=self._scheduler_restarted_at,
            python=record.environment.python,
            environment=self.requested_environment.digest,
            scheduler_environment=record.environment.digest if self.accepts_workers else "",
            progress=self._progress,
            error=self._error,
            allocations={node: self.get_status(node) for node in sorted(self.allocations)},
            failed_nodes={node: failure.reason for node, failure in sorted(self.failed_nodes.items())},
            slots=sum(allocation.slots for allocation in self.allocations.values()),
            demand=sum(group.tasks * group.slots for group in self.demand.demand),
            clients=self.demand.clients,
            waiting_reason=self.notice.error or self.notice.waiting_reason,
            scheduler=self._get_scheduler_address() if self._context.hosts.shared else "",
            driver=record.driver,
            retained=self.demand.retained,
            fire_and_forget_tasks=self.demand.fire_and_forget_tasks,
        )

    def get_logs(self, count: int) -> list[str]:
        """Return the last lines from the scheduler and its environment builds."""
        return list(self._logs)[-count:] if count else []

    def issue_credentials(self, role: Role, name: str, host: str = "") -> ClusterCredentials:
        """Issue a certificate to a holder that reaches the driver at `host`, by default its advertised address."""
        return self._authority.issue(role, name, self._get_scheduler_address(host), self.certificate_lifetime)

    async def probe_worker(self, address: str) -> str:
        """Return why the driver cannot connect to a worker of this cluster, or an empty string."""
        if self._probe_context is None:
            credentials = self.issue_credentials(Role.DRIVER, "driver")
            with tempfile.TemporaryDirectory(dir=self._context.hosts.own.sockets) as directory:
                file = Path(directory, "probe.pem")
                write_private(file, (credentials.key + credentials.certificate + credentials.authority).encode())
                self._probe_context = MeshSSLContext.from_files(ssl.PROTOCOL_TLS_CLIENT, file, file, file)
        return await probe_worker(self._probe_context, address)

    async def request(
        self, method: str, argument: str = "", timeout: float = 10.0, seconds: float = 0, node: str = ""
    ) -> dict[str, Any]:
        """Send a `SchedulerRequest`, and wait up to `timeout` seconds for the response, which is untrusted.

        Raises
        ------
        RequestRejectedError
            If the scheduler is restarting, times out or returns an error.
        """
        request = SchedulerRequest(method=method, argument=argument, seconds=seconds, node=node)
        return await self.supervisor.request(request, timeout)

    def request_environment(self, environment: EnvironmentSpec) -> None:
        """Install added packages for the scheduler, and then on the nodes."""
        self.used_at = self.requested_at = time.monotonic()
        self._error = ""
        if self.notice.error:  # The cause, such as an unreachable index, may be gone.
            self.failed_nodes.clear()
            self.set_notice(AllocationNotice())
        self._context.changed.set()
        if environment != self.requested_environment:
            self.requested_environment = environment
            self._environment_requested.set()
            self._update_settled()

    async def wait_until_settled(self, timeout: float) -> None:
        """Wait up to `timeout` seconds while the scheduler is starting or packages are being installed for it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._settled.wait()

    async def run(self) -> None:
        """Build the environment and run the scheduler. Return after a client's shutdown, or a failure.

        Cancelling leaves the scheduler running.
        """
        failures, starts = 0, self.scheduler_starts
        while True:
            try:
                await self._run_on_host()
            except HostUnreachableError as error:
                self._progress = f"Waiting for the scheduler's driver. {error}"[:MAX_LINE_LENGTH]
                await asyncio.sleep(HOST_RETRY_INTERVAL)
                continue
            except (EnvironmentBuildError, OSError) as error:
                problem = f"The driver cannot build the environment for the scheduler: {error}"
            except SchedulerStartError as error:
                problem = "\n".join([f"The scheduler failed to start ({error}). Its log ends with:", *self.get_logs(5)])
            else:
                return
            failures, starts = 1 + failures * (starts == self.scheduler_starts), self.scheduler_starts
            # The environment has worked before, so the cause may be an outage. A failure would end the cluster's work.
            if not starts or failures > MAX_START_RETRIES:
                self._fail(problem)
                return
            self._report_progress(f"Retry {failures} of {MAX_START_RETRIES} in {START_RETRY_INTERVAL:g} s. {problem}")
            await asyncio.sleep(START_RETRY_INTERVAL)

    async def close(self) -> None:
        """Stop the scheduler and remove its files. `run` must have ended."""
        self._settled.set()
        # An unreachable driver removes them after its next heartbeat.
        with contextlib.suppress(HostUnreachableError):
            await self._context.hosts.get_host(self.record.driver).remove(self.id, graceful=True)

    def configure_scheduler(self) -> None:
        """Send the scheduler a new certificate, the revoked nodes and the digest of its environment."""
        self.configured_at, self._probe_context = time.monotonic(), None
        self.supervisor.send(
            ConfigureScheduler(
                user=self.user,
                credentials=self.issue_credentials(Role.SCHEDULER, self.id),
                revoked_nodes=self.record.revoked_nodes,
                environment=self.record.environment.digest,
                previous_starts=self.scheduler_starts,
                nodes=tuple(self.allocations),
            )
        )

    def reconfigure(self) -> None:
        """Send a changed environment or list of revoked nodes to the scheduler and the agents."""
        self.configure_scheduler()
        for allocation in self.allocations.values():
            allocation.configured_at = -math.inf
        self._context.changed.set()

    def set_notice(self, notice: AllocationNotice) -> None:
        """Tell the scheduler why the cluster lacks slots."""
        if notice != self.notice:
            self.notice = notice
            self.supervisor.send(notice)

    def sync_nodes(self, nodes: Iterable[Node], is_outside_pools: Callable[[str], bool]) -> None:
        """Send the scheduler the changes in its view of the nodes."""
        if not self.running or self.supervisor.congested:
            return
        digest = self.record.environment.digest
        overlays = {node: self._build_overlay(node, digest) for node in self.allocations}
        for node, failure in self.failed_nodes.items():
            overlays[node] = NodeOverlay(rejection_reason=f"cannot run your environment: {failure.reason}")
        if self.record.options.pools:
            outside = NodeOverlay(rejection_reason="is not in a pool of this cluster")
            overlays |= {node: outside for node in self._context.events.state.nodes if is_outside_pools(node)}
        self._views.set_libraries(self._context.get_libraries(self.id, self.record.environment.python))
        if (message := self._views.update(nodes, overlays, time.monotonic())) is not None:
            self.supervisor.send(message)

    def record_event(self, kind: str, text: str, node: str = "", **data: object) -> None:
        """Record an event that only the cluster's user and administrators can see."""
        self._context.events.record(kind, text, node, **{**data, "cluster": self.id, "user": self.user})

    def record_untrusted_event(self, kind: str, text: str, node: str, data: dict[str, object]) -> None:
        """Record an event from the scheduler or a worker, unless the cluster has caused too many or it is too large."""
        if len(text) + len(repr(data)) <= MAX_EVENT_SIZE and self._event_limiter.acquire("", time.monotonic()):
            known_node = node if node in self.visited_nodes and node in self._context.events.state.nodes else ""
            self.record_event(kind, text, known_node, **{**data, "actor": self.user})

    def _get_scheduler_address(self, host: str = "") -> str:
        # Another name for the leader would change with each election.
        if host and not self._context.hosts.shared:
            return "tls://" + format_address(host, parse_address(self._router)[1])
        return f"tls://{self._router}"

    async def _run_on_host(self) -> None:
        hosts, record = self._context.hosts, self.record
        if (router := hosts.get_router(record.driver)) != self._router:
            self._router = router
            self.reconfigure()
        host = hosts.get_host(record.driver)
        await host.prepare(self.id, self.user, record.environment, self._report_progress)
        self._progress, self.accepts_workers = "", True
        self._context.changed.set()
        updates = asyncio.create_task(self._install_packages(host))
        try:
            await self.supervisor.run(host)
        finally:
            updates.cancel()
            self._update_settled()

    def _build_overlay(self, node: str, digest: str) -> NodeOverlay:
        allocation, status = self.allocations[node], self.get_status(node)
        installing = bool(status.worker) and status.environment != digest and not status.error
        return NodeOverlay(
            worker=status.worker,
            slots=0 if installing else allocation.slots,  # a new task may need the added packages
            preempting=status.state is AllocationState.PREEMPTING,
            rejection_reason=f"cannot be reached: {allocation.unreachable}" if allocation.unreachable else "",
            speed=allocation.speed,
        )

    async def _install_packages(self, host: SchedulerHost) -> None:
        """Update the scheduler's environment. Nodes get only an environment that the driver could build."""
        if self.requested_environment != self.record.environment:
            self._environment_requested.set()  # The installation on the previous host was interrupted.
        while True:
            await self._environment_requested.wait()
            self._environment_requested.clear()
            environment = self.requested_environment
            try:
                await host.prepare(self.id, self.user, environment, self._report_progress)
                text = f"Packages were added to cluster {self.id}"
                self.record_event("cluster-updated", text, environment=to_builtins(environment))
            except Exception as error:  # Clients wait for the result, so no error may end this loop.
                if not isinstance(error, ComputeMeshError | OSError):
                    logger.exception("Unexpected error while adding packages to cluster %s", self.id)
                self._error = f"The driver cannot install the added packages for the scheduler: {error}"
                self.requested_environment = self.record.environment
                self._environment_requested.clear()
            else:
                self._views.set_packages(self._get_packages())
                self.failed_nodes.clear()
                self.reconfigure()
            self._progress = ""
            self._update_settled()

    def _get_packages(self) -> dict[str, str]:
        return {package.name: package.version for package in self.record.environment.packages}

    def _update_settled(self) -> None:
        if self.failed or (self.running and self.requested_environment == self.record.environment):
            self._settled.set()
        else:
            self._settled.clear()

    def _fail(self, error: str) -> None:
        self.failed, self.accepts_workers, self._error, self._progress = True, False, error, ""
        self.record_event("cluster-failed", f"Cluster {self.id} failed. {error}")
        self._update_settled()
        self._context.changed.set()

    def _report_progress(self, text: str) -> None:
        self._progress = text[:MAX_LINE_LENGTH]
        self._log(text)

    def _log(self, text: str) -> None:
        for line in text[: 10 * MAX_LINE_LENGTH].splitlines()[:MAX_LINES_PER_MESSAGE]:
            self._logs.append(line[:MAX_LINE_LENGTH])
            self._context.log.info("%s: %s", self.id, self._logs[-1])

    def _handle_message(self, message: Message) -> None:
        if isinstance(message, SchedulerStarted):
            self._handle_start(message)
        elif isinstance(message, DemandReport):
            self.demand, self.used_at = limit_demand(message, self._context.events.state.nodes), time.monotonic()
            self._context.changed.set()
        elif isinstance(message, SchedulerEvent):
            if kind := resolve_scheduler_kind(message.kind, message.data):
                self.record_untrusted_event(kind, message.text, message.node, message.data)
            else:
                logger.debug("Dropped an event that a scheduler may not report: %.80r", message.kind)
        elif isinstance(message, WorkerUpdate):
            if (allocation := self.allocations.get(message.node)) is not None:
                allocation.speed = message.speed or allocation.speed
        elif isinstance(message, TransferRequest):
            self.migrations.handle_scheduler_message(message)
        elif isinstance(message, StorageRequest):
            self._context.storage.handle(self.id, self.user, message, self.supervisor.send)

    def _handle_start(self, message: SchedulerStarted) -> None:
        self.scheduler_starts += not (message.orphaned and self.scheduler_starts)
        self.used_at = time.monotonic()
        self._views = NodeViews(self._get_packages(), adopted=message.orphaned)
        if not message.orphaned and self.scheduler_starts > 1:
            self._scheduler_restarted_at = time.time()
            self.migrations.reset(self.allocations)
        self.supervisor.send(self.notice)
        verb = "was adopted from the previous driver with its running tasks" if message.orphaned else "started"
        with contextlib.suppress(StoreUnavailableError, NotLeaderError):  # The next record has the complete count.
            self.record_event(
                "scheduler-started",
                f"The scheduler of cluster {self.id} {verb}",
                scheduler_starts=self.scheduler_starts,
                scheduler_restarted_at=self._scheduler_restarted_at,
            )
        self._update_settled()
        self._context.changed.set()

    def _handle_death(self, cause: str) -> None:
        self.demand = DemandReport()
        self._update_settled()
        text = f"The scheduler of cluster {self.id} exited with {cause} and will be restarted"
        self._log(text)
        self.record_event("scheduler-died", text)


def limit_demand(report: DemandReport, nodes: Collection[str]) -> DemandReport:
    """Return a scheduler's report with only these nodes, and with counts that are safe for arithmetic and JSON."""

    def select(names: Iterable[str]) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for name in names if name in nodes))

    def limit(count: int) -> int:
        return min(max(0, count), MAX_COUNT)

    demand = tuple(
        replace(group, tasks=limit(group.tasks), slots=limit(group.slots), nodes=group.nodes and select(group.nodes))
        for group in report.demand[:MAX_GROUPS]
    )
    busy = {node: limit(report.busy[node]) for node in select(report.busy)}
    return msgspec.structs.replace(
        report, demand=demand, busy=busy, data_nodes=select(report.data_nodes), clients=limit(report.clients)
    )
