"""Starts, finds and stops the users' clusters."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import logging
import secrets
import shutil
import time
from pathlib import Path
from typing import Any

from computemesh import config
from computemesh._version import __version__
from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.clusters.cluster import Cluster, ClusterContext
from computemesh.driver.clusters.limits import find_violations
from computemesh.driver.clusters.process import SchedulerProcess
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state.model import ClusterRecord
from computemesh.environments.compatibility import merge_environments, validate_environment
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import ClusterOptions, ClusterRequest
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.workspace import find_spec_problem
from computemesh.protocol.codec import to_builtins
from computemesh.sandbox.scheduler import SchedulerSandbox
from computemesh.security.certificates import Peer, Role
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE
from computemesh.utils.formatting import format_count
from computemesh.versions import within_version_skew

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
"""Seconds between checks of the schedulers' resource usage and of idle clusters."""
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
        context.directory.mkdir(mode=0o700, exist_ok=True)
        self._state = context.events.state
        self._clusters: dict[str, Cluster] = {}
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._cleanups: dict[asyncio.Task[None], Cluster] = {}
        self._stop_reasons: dict[str, tuple[str, str]] = {}
        """The user and the reason for each recently stopped cluster."""
        self._stopped_scheduler_starts = 0

    @property
    def sandbox(self) -> SchedulerSandbox:
        """The sandbox from which those of the schedulers are derived."""
        return self.context.sandboxes.template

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
        if self._clusters.pop(cluster.id, None) is None:
            return
        self._stopped_scheduler_starts += cluster.scheduler_starts
        self._stop_reasons[cluster.id] = cluster.user, reason
        if len(self._stop_reasons) > MAX_STOP_REASONS:
            del self._stop_reasons[next(iter(self._stop_reasons))]
        self.context.changed.set()
        cleanup = asyncio.create_task(_clean_up(cluster, self._runs.pop(cluster.id)))
        self._cleanups[cleanup] = cluster
        cleanup.add_done_callback(self._cleanups.pop)
        # This comes last, so that the scheduler is stopped even if the journal cannot be written.
        with self.context.events.transaction():
            for node in cluster.allocations:
                text = f"Cluster {cluster.id} left {node}: it was stopped"
                cluster.record_event("allocation-ended", text, node, actor=cluster.user)
            cluster.record_event("cluster-stopped", f"Cluster {cluster.id} of {cluster.user} was stopped: {reason}")

    def revoke(self, name: str) -> None:
        """Stop the clusters of a revoked user. If `name` was a node, make all clusters reject its certificates."""
        for cluster in self.list(name):
            cluster.supervisor.kill("revoked credentials")
            self.stop(cluster, "its user was revoked")
        for cluster in self.list():
            if name in cluster.record.revoked_nodes:
                cluster.allocations.pop(name, None)
                cluster.reconfigure()

    async def restore(self) -> None:
        """Adopt or restart the clusters of a driver that crashed."""
        for directory in self.context.directory.glob("*"):
            if directory.name not in self._state.clusters:  # the crash interrupted its removal
                if (process := SchedulerProcess.find(directory / "scheduler.json")) is not None:
                    await process.stop(grace=0)
                shutil.rmtree(directory, ignore_errors=True)
        for record in tuple(self._state.clusters.values()):
            cluster = self._launch(record)
            if self._state.get_role(record.user, time.time()) is None:
                self.stop(cluster, "its user is no longer in the mesh")

    async def stop_all(self) -> None:
        """Stop all clusters, and wait for their schedulers to exit."""
        for cluster in self.list():
            self.stop(cluster, "the driver was stopped")
        await asyncio.gather(*self._cleanups)
        await self.context.builder.close()

    async def check(self) -> None:
        """Enforce the schedulers' limits, renew certificates and stop idle clusters."""
        try:
            self._check_clusters(config.get_seconds("clusters.idle-timeout"))
        finally:
            await self._enforce_limits()

    def _check_clusters(self, idle_timeout: float) -> None:
        now = time.monotonic()
        for cluster in self.list():
            if cluster.in_use:
                cluster.used_at = now
            if now - cluster.used_at > idle_timeout:
                self.stop(cluster, f"it was idle for {idle_timeout:g} s")
            elif now - cluster.configured_at > cluster.certificate_lifetime / 2:
                cluster.configure_scheduler()

    async def _enforce_limits(self) -> None:
        limit = config.get_bytes("clusters.scheduler-memory")
        clusters = (*self.list(), *self._cleanups.values())  # A stopped scheduler has some seconds to exit.
        processes = {cluster: process for cluster in clusters if (process := cluster.supervisor.process)}
        if not processes:
            return
        sandboxes = {process.state.pid: Path(process.state.work) for process in processes.values()}
        violations = await asyncio.to_thread(find_violations, sandboxes, limit)
        for cluster, process in processes.items():
            if process.state.pid in violations and cluster.supervisor.process is process:
                cluster.supervisor.kill(f"{violations[process.state.pid]},")

    def _create(self, user: str, request: ClusterRequest) -> Cluster:
        self._check_isolation(user)
        self._make_room(user)
        prefix = user.replace(".", "-")[:20]  # the ID is a DNS label, and part of socket paths
        record = ClusterRecord(
            f"{prefix}-{secrets.token_hex(4)}",
            user,
            request.name,
            request.environment,
            request.options or ClusterOptions(),
            time.time(),
            workspace=request.workspace,
        )
        text = f"{user} started cluster {record.id} with Python {record.environment.python}"
        self.context.events.record("cluster-started", text, cluster=record.id, user=user, record=to_builtins(record))
        return self._launch(record)

    def _launch(self, record: ClusterRecord) -> Cluster:
        cluster = self._clusters[record.id] = Cluster(record, self.context)
        self._runs[record.id] = asyncio.create_task(self._run_cluster(cluster))
        return cluster

    async def _run_cluster(self, cluster: Cluster) -> None:
        try:
            await cluster.run()
        except Exception:
            logger.exception("Unexpected error in cluster %s", cluster.id)
            self.stop(cluster, "the driver had an internal error")
        if not cluster.failed:
            self.stop(cluster, "a client shut it down")

    def _check_isolation(self, user: str) -> None:
        others = any(cluster.user != user for cluster in self.list())
        if others and not self.context.sandboxes.isolating and not config.get("clusters.allow-unsandboxed"):
            raise RequestRejectedError(
                "Another user has a cluster, and the driver's machine cannot isolate schedulers from each other. Ask "
                "your administrator to install bubblewrap there, or to set computemesh.clusters.allow-unsandboxed.",
                409,
            )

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
