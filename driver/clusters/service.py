"""Starts, finds and stops the users' clusters."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import logging
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from computemesh import config
from computemesh._version import __version__
from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.clusters.cluster import Cluster, ClusterContext
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state.errors import NotLeaderError, StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterRecord, DriverRecord
from computemesh.environments.compatibility import merge_environments, validate_environment
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import ClusterOptions, ClusterRequest
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.workspace import find_spec_problem
from computemesh.protocol.codec import to_builtins
from computemesh.sandbox.scheduler import SchedulerSandbox
from computemesh.security.certificates import Peer, Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE
from computemesh.utils.formatting import format_count
from computemesh.versions import within_version_skew

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
"""Seconds between checks of the schedulers' resource usage, their drivers and idle clusters."""
CONNECT_GRACE_PERIOD = 30.0
"""Seconds after its last use before an idle cluster may be replaced. Its client may still be connecting."""
MAX_WORKERS = 1_000_000
MIN_PRIORITY = -1_000_000
MAX_POOLS = 100
MAX_STOP_REASONS = 1000


class ClusterService:
    """Owns all clusters. Invalid requests raise `RequestRejectedError`."""

    def __init__(self, context: ClusterContext, wheels: WheelStore) -> None:
        self.context, self._wheels = context, wheels
        self._state = context.events.state
        self._clusters: dict[str, Cluster] = {}
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._cleanups: set[asyncio.Task[None]] = set()
        self._ended: dict[str, str] = {}
        """Why each cluster must be stopped whose `Cluster.run` has ended."""
        self._stop_reasons: dict[str, tuple[str, str]] = {}
        """The user and the reason for each recently stopped cluster."""
        self._closed = False
        """Whether `stop_all` or `detach` was called. Nothing would stop a cluster that starts later."""
        self._stopped_scheduler_starts = -sum(record.scheduler_starts for record in self._state.clusters.values())

    @property
    def sandbox(self) -> SchedulerSandbox:
        """The sandbox from which those of the schedulers are derived."""
        return self.context.hosts.own.sandboxes.template

    @property
    def scheduler_starts(self) -> int:
        """Number of scheduler starts since the driver started."""
        return self._stopped_scheduler_starts + sum(cluster.scheduler_starts for cluster in self._clusters.values())

    def list(self, user: str | None = None) -> builtins.list[Cluster]:
        """Return the clusters of `user` or of all users, oldest first."""
        return [cluster for cluster in self._clusters.values() if user in (None, cluster.user)]

    def find(self, cluster: str) -> Cluster | None:
        """Return the cluster with this ID, if it exists."""
        return self._clusters.get(cluster)

    def get(self, cluster: str, peer: Peer) -> Cluster:
        """Return a cluster of `peer`. An administrator can get any cluster."""
        found = self._clusters.get(cluster)
        if found is not None and (peer.role is Role.ADMIN or found.user == peer.name):
            return found
        user, reason = self._stop_reasons.get(cluster, ("", ""))
        if user == peer.name:
            raise RequestRejectedError(f"Cluster {cluster} was stopped: {reason}.", 404)
        raise RequestRejectedError(f"You have no cluster {cluster!r}. Run `mesh clusters list`.", 404)

    def has_allocation(self, node: str, user: str) -> bool:
        """Return whether a cluster of `user` has an allocation on `node`."""
        return any(node in cluster.allocations for cluster in self.list(user))

    async def request_all(
        self, method: str, argument: str = "", timeout: float = 10.0, user: str | None = None, node: str = ""
    ) -> builtins.list[tuple[Cluster, dict[str, Any]]]:
        """Send a request to the running schedulers of `user` or of all users. Omit the schedulers that fail."""

        async def ask(cluster: Cluster) -> tuple[Cluster, dict[str, Any]] | None:
            with contextlib.suppress(RequestRejectedError):
                return cluster, await cluster.request(method, argument, timeout, node=node)
            return None

        responses = await asyncio.gather(*(ask(cluster) for cluster in self.list(user) if cluster.running))
        return [response for response in responses if response is not None]

    def start(self, user: str, request: ClusterRequest) -> Cluster:
        """Return the cluster of `user` that matches `request`, or start a new one."""
        if self._closed:
            raise RequestRejectedError("The driver is stopping. Try again when a driver is running.", 503)
        _check_request(request)
        if request.options is not None:
            self._check_options(user, request.options)
        if missing := self._wheels.missing(user, request.environment):
            names = ", ".join(package.name for package in missing)
            raise RequestRejectedError(f"The driver lacks the wheels of {names}. Upload them first.", 428)
        key = request.name, request.workspace
        candidates = [cluster for cluster in self.list(user) if (cluster.record.name, cluster.record.workspace) == key]
        for cluster in sorted(candidates, key=lambda candidate: candidate.id != request.cluster):
            environment = merge_environments(cluster.requested_environment, request.environment)
            if environment is None or (cluster.id != request.cluster and not _suits_new_client(cluster, request)):
                continue
            if cluster.failed:
                self.stop(cluster, "it had failed, and was replaced")
                continue
            if request.options is not None:
                self.configure(cluster, request.options)
            cluster.request_environment(environment)
            return cluster
        return self._create(user, request)

    def configure(self, cluster: Cluster, options: ClusterOptions) -> None:
        """Replace the options of a cluster."""
        self._check_options(cluster.user, options)
        if options != cluster.record.options:
            cluster.record_event("cluster-updated", f"Cluster {cluster.id} was resized", options=to_builtins(options))
            self.context.changed.set()

    def stop(self, cluster: Cluster, reason: str) -> None:
        """Remove a cluster at once. Its processes are stopped in the background."""
        if cluster.id not in self._clusters:
            return
        record_stop(self.context.events, cluster.record, reason)
        del self._clusters[cluster.id]
        self._ended.pop(cluster.id, None)
        self._stopped_scheduler_starts += cluster.scheduler_starts
        self._stop_reasons[cluster.id] = cluster.user, reason
        if len(self._stop_reasons) > MAX_STOP_REASONS:
            del self._stop_reasons[next(iter(self._stop_reasons))]
        self.context.changed.set()
        cleanup = asyncio.create_task(_clean_up(cluster, self._runs.pop(cluster.id)))
        self._cleanups.add(cleanup)
        cleanup.add_done_callback(self._cleanups.discard)

    def revoke(self, name: str) -> None:
        """Stop the clusters of a revoked user. If `name` was a node, make all clusters reject its certificates."""
        for cluster in self.list(name):
            cluster.supervisor.kill("revoked credentials")
            self._runs[cluster.id].cancel()
            self._ended[cluster.id] = "its user was revoked"  # If the next write fails, `check` repeats it.
        for cluster in self.list(name):
            self.stop(cluster, self._ended[cluster.id])
        for cluster in self.list():
            if name in cluster.record.revoked_nodes:
                cluster.allocations.pop(name, None)
                cluster.reconfigure()

    async def restore(self) -> None:
        """Adopt or restart the clusters of the previous leader."""
        hosts = self.context.hosts
        present = hosts.own.list_clusters()
        for record in tuple(self._state.clusters.values()):
            if record.id in present and hosts.is_lost(record.driver):  # This driver has a new address.
                self._record_move(record, hosts.own_address)
            try:
                cluster = self._launch(self._state.clusters[record.id])
            except ValueError:
                record_stop(self.context.events, record, "the driver cannot decrypt its certificate authority")
                continue
            if self._state.get_role(record.user, time.time()) is None:
                self.stop(cluster, "its user is no longer in the mesh")
        own = {record.id for record in self._state.clusters.values() if record.driver == hosts.own_address}
        await asyncio.gather(*(hosts.own.remove(name, graceful=False) for name in present if name not in own))

    async def stop_all(self, reason: str) -> None:
        """Stop all clusters, and wait for their schedulers to exit. No cluster can start afterward."""
        for cluster in self.list():
            self.stop(cluster, reason)
        self._closed = True
        await asyncio.gather(*self._cleanups)

    async def detach(self) -> None:
        """Disconnect from all schedulers. They keep running for the next leader."""
        self._closed = True
        tasks = [*self._runs.values(), *self._cleanups]
        for task in self._runs.values():
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def check(self) -> None:
        """Renew certificates, stop idle clusters, and move the schedulers of lost drivers."""
        now, idle_timeout = time.monotonic(), config.get_seconds("clusters.idle-timeout")
        for cluster in self.list():
            if cluster.in_use:
                cluster.used_at = now
            if now - cluster.configured_at > cluster.certificate_lifetime / 2:
                cluster.configure_scheduler()
            # The next check tries again.
            with contextlib.suppress(StoreUnavailableError, NotLeaderError):
                if cluster.id in self._ended:
                    self.stop(cluster, self._ended[cluster.id])
                elif now - cluster.used_at > idle_timeout:
                    self.stop(cluster, f"it was idle for {idle_timeout:g} s")
                elif not cluster.failed and self.context.hosts.is_lost(cluster.record.driver):
                    self._move(cluster)

    def _choose_driver(self, user: str) -> str | None:
        drivers, unsandboxed = self.context.hosts.list_responsive(), config.get("clusters.allow-unsandboxed")
        return choose_driver(user, drivers, self._state.clusters.values(), unsandboxed)

    def _move(self, cluster: Cluster) -> None:
        if (driver := self._choose_driver(cluster.user)) is not None:
            self._record_move(cluster.record, driver)
            previous = self._runs[cluster.id]
            previous.cancel()
            self._runs[cluster.id] = asyncio.create_task(self._run_cluster(cluster, after=previous))

    def _record_move(self, record: ClusterRecord, driver: str) -> None:
        text = f"The scheduler of cluster {record.id} moved from driver {record.driver} to {driver}"
        self.context.events.record("scheduler-moved", text, cluster=record.id, user=record.user, driver=driver)

    def _create(self, user: str, request: ClusterRequest) -> Cluster:
        if (driver := self._choose_driver(user)) is None:
            raise RequestRejectedError(
                "Another user has a cluster, and the driver's machine cannot isolate schedulers from each other. Ask "
                "your administrator to install bubblewrap there, or to set computemesh.clusters.allow-unsandboxed.",
                409,
            )
        self._make_room(user)
        prefix = user.replace(".", "-")[:20]  # the ID is a DNS label, and part of socket paths
        name = f"{prefix}-{secrets.token_hex(4)}"
        record = ClusterRecord(
            name,
            user,
            request.name,
            request.environment,
            request.options or ClusterOptions(),
            time.time(),
            workspace=request.workspace,
            driver=driver,
            authority=self.context.secret.encrypt(ClusterAuthority.create(name).to_pem(), name),
        )
        text = f"{user} started cluster {record.id} with Python {record.environment.python}"
        self.context.events.record("cluster-started", text, cluster=record.id, user=user, record=to_builtins(record))
        return self._launch(record)

    def _launch(self, record: ClusterRecord) -> Cluster:
        cluster = self._clusters[record.id] = Cluster(record, self.context)
        self._runs[record.id] = asyncio.create_task(self._run_cluster(cluster))
        return cluster

    async def _run_cluster(self, cluster: Cluster, after: asyncio.Task[None] | None = None) -> None:
        if after is not None:
            await asyncio.wait({after})
        try:
            await cluster.run()
        except Exception:
            logger.exception("Unexpected error in cluster %s", cluster.id)
            self._ended[cluster.id] = "the driver had an internal error"
        else:
            if not cluster.failed:
                self._ended[cluster.id] = "a client shut it down"
        self.check()

    def _make_room(self, user: str) -> None:
        """Stop an idle cluster if `user` has as many clusters as their quota allows."""
        limit, existing = get_quotas(self._state).get(user).max_clusters, self.list(user)
        excess, now = len(existing) + 1 - limit, time.monotonic()
        idle = [
            cluster
            for cluster in sorted(existing, key=lambda cluster: cluster.used_at)
            if cluster.failed or (not cluster.in_use and now - cluster.used_at > CONNECT_GRACE_PERIOD)
        ]
        if excess > len(idle):
            raise RequestRejectedError(
                f"Your quota allows {format_count(limit, 'cluster')}, and you have {len(existing)}. "
                "Stop one with `mesh clusters stop`, or ask your administrator to raise the quota.",
                409,
            )
        for cluster in idle[: max(0, excess)]:
            self.stop(cluster, "it was idle, and its user needed another cluster")

    def _check_options(self, user: str, options: ClusterOptions) -> None:
        maximum = MAX_WORKERS if options.maximum is None else options.maximum
        if not 0 <= options.minimum <= maximum <= MAX_WORKERS:
            raise RequestRejectedError(
                f"Invalid cluster size: minimum={options.minimum}, maximum={options.maximum}. "
                f"Use 0 <= minimum <= maximum <= {MAX_WORKERS}."
            )
        if len(options.pools) > MAX_POOLS or not all(0 < len(pool) < 64 for pool in options.pools):
            raise RequestRejectedError(f"Invalid pools {options.pools!r:.200}. Run `mesh pools` to list pools.")
        cap = get_quotas(self._state).get(user).max_priority
        if options.priority < MIN_PRIORITY:
            raise RequestRejectedError(f"Invalid priority {options.priority}. Use at least {MIN_PRIORITY}.")
        if options.priority > cap:
            raise RequestRejectedError(
                f"Your quota allows priorities up to {cap}, but you requested {options.priority}. "
                "Use a lower priority, or ask your administrator to raise the quota.",
                403,
            )


def choose_driver(
    user: str, drivers: Sequence[DriverRecord], clusters: Iterable[ClusterRecord], allow_unsandboxed: bool
) -> str | None:
    """Return the address of the driver with the fewest schedulers that may run one of `user`, if there is any."""
    load, has_other_users = Counter[str](), set()
    for cluster in clusters:
        load[cluster.driver] += 1
        if cluster.user != user:
            has_other_users.add(cluster.driver)
    eligible = [
        driver.address
        for driver in drivers
        if driver.isolating or allow_unsandboxed or driver.address not in has_other_users
    ]
    return min(eligible, key=lambda address: (load[address], address), default=None)


def record_stop(events: EventLog, record: ClusterRecord, reason: str) -> None:
    """Remove a cluster and its allocations from the durable state."""
    scope = {"cluster": record.id, "user": record.user}
    with events.transaction():
        for node in sorted(events.state.allocations.get(record.id, ())):
            text = f"Cluster {record.id} left {node}: it was stopped"
            events.record("allocation-ended", text, node, actor=record.user, **scope)
        events.record("cluster-stopped", f"Cluster {record.id} of {record.user} was stopped: {reason}", **scope)


def _suits_new_client(cluster: Cluster, request: ClusterRequest) -> bool:
    """Return whether a client that has not used `cluster` before may share it, if their versions are compatible."""
    existing = {package.name: package for package in cluster.requested_environment.packages}
    requested = {package.name: package for package in request.environment.packages}
    # The source of an editable project has changed. Tasks that import it would silently run the previous code.
    if any(existing.get(name, package).sha256 != package.sha256 for name, package in requested.items()):
        return False
    # The user may have removed the package that nodes cannot install.
    has_errors = cluster.failed_nodes or any(cluster.get_status(node).error for node in cluster.allocations)
    return not (has_errors and existing.keys() - requested.keys())


async def _clean_up(cluster: Cluster, run: asyncio.Task[None]) -> None:
    run.cancel()
    await asyncio.wait({run})
    await cluster.close()


def _check_request(request: ClusterRequest) -> None:
    if request.name and not NAME_PATTERN.fullmatch(request.name):
        raise RequestRejectedError(f"Invalid cluster name {request.name!r:.100}: {NAME_RULE}.")
    if request.workspace is not None and (problem := find_spec_problem(request.workspace)):
        raise RequestRejectedError(f"Invalid workspace: {problem}.")
    validate_environment(request.environment)
    _check_version(request.environment)


def _check_version(environment: EnvironmentSpec) -> None:
    """The scheduler and the workers run the environment's ComputeMesh, which must understand this driver."""
    version = next((package.version for package in environment.packages if package.name == "computemesh"), None)
    if version is None or not within_version_skew(version, __version__):
        found = "no computemesh" if version is None else f"computemesh {version}"
        raise RequestRejectedError(
            f"Your environment has {found}, but the driver has {__version__}. Install the driver's version.", 426
        )
