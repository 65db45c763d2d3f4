"""Composes the driver's services and manages their lifetime."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Callable
from pathlib import Path

from computemesh import config
from computemesh.driver.accounting.savings import parse_prices
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.agents import AgentService
from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.auth.rotation import RotationService
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.auth.service import AuthConfig, AuthService
from computemesh.driver.catalog.service import CatalogService
from computemesh.driver.clusters.cluster import ClusterContext
from computemesh.driver.clusters.service import CHECK_INTERVAL, ClusterService
from computemesh.driver.clusters.storage import ClusterStorage
from computemesh.driver.dashboard.feed import Feed
from computemesh.driver.dashboard.models import ModelOverview
from computemesh.driver.dashboard.topics import TopicBuilder
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.deploy.rolling_upgrade import UpgradeService
from computemesh.driver.environments.libraries import LibraryService
from computemesh.driver.environments.named import NamedEnvironments, list_used_wheels
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.inference.plans import PLAN_CHECK_INTERVAL, PlanService
from computemesh.driver.inference.requests import InferenceService
from computemesh.driver.jobs.dispatcher import Dispatcher
from computemesh.driver.jobs.files import JobFileStore
from computemesh.driver.jobs.queries import list_used_files
from computemesh.driver.jobs.queue import JobQueue
from computemesh.driver.jobs.service import JobService
from computemesh.driver.leadership.membership import DriverService, LocalDriver
from computemesh.driver.nodes.policy import AdminPolicy
from computemesh.driver.nodes.processes import ProcessService
from computemesh.driver.nodes.registry import ConnectedAgents
from computemesh.driver.nodes.service import HEALTH_CHECK_INTERVAL, NodeService
from computemesh.driver.nodes.wake_on_lan import Demand, WakeOnLan, parse_demand
from computemesh.driver.state.errors import NotLeaderError, StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.recovery import register_authority
from computemesh.driver.state.storage import Storage
from computemesh.net.api_client import local_versions
from computemesh.security.credentials import load_identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MAINTENANCE_INTERVAL = 3600.0
REVOCATION_CHECK_INTERVAL = 2.0
USAGE_NODES_PER_SECOND, MAX_USAGE_PAUSE = 100, 60.0
SCHEDULER_LOGGER = "computemesh.scheduler_log"


class Driver:
    """The leader's services during one term, with their files in `directory`. `routes` exposes them over HTTPS.

    `storage` is the URL of the uploaded files, which `open_storage` has checked. Empty means `directory`.
    """

    def __init__(
        self, directory: Path, journal: Journal, auth: AuthConfig, local: LocalDriver, storage: str = ""
    ) -> None:
        self.versions = local_versions()
        self.store = journal.store
        self.events = events = EventLog(journal)
        register_authority(journal.store, auth.authority.pin)
        self.auth = AuthService(auth, events)
        self.rotation = RotationService(self.auth, events, journal.store, open_secret(directory))
        self.rotation.reconcile()
        self.identity = load_identity(directory)

        self.usage = UsageStore(journal.store, self.auth.get_user_names)
        self.prices = parse_prices(config.get("savings"))
        self._usage_retention = config.get_seconds("savings.retention")

        connections = ConnectedAgents()
        self.nodes = nodes = NodeService(events)
        self.processes = ProcessService(connections.send)
        self.policy = AdminPolicy(directory / "policy.toml", events)
        self._queue = JobQueue(journal.store, config.get_bytes("jobs.record-limit"))
        self.storage = Storage(directory, storage)
        self.wheels = WheelStore(self.storage, journal.store, self._list_used_wheels)
        self.environments = NamedEnvironments(events, self.wheels)
        self.libraries = LibraryService(events, nodes, connections.send)
        self.cluster_storage = ClusterStorage(self.storage, journal.store, events.state.clusters)
        self.drivers = DriverService(local, events, self.auth, connections.broadcast)
        context = ClusterContext(
            hosts=self.drivers,
            secret=open_secret(directory),
            log=logging.getLogger(SCHEDULER_LOGGER),
            events=events,
            nodes=nodes,
            connections=connections,
            storage=self.cluster_storage,
            get_libraries=self.libraries.get_importable,
        )
        self.clusters = ClusterService(context, self.wheels)
        files = JobFileStore(self.storage, journal.store, self._list_used_files)
        send, reallocate = connections.send, context.changed.set
        self.models = CatalogService(journal.store, self.storage, nodes, events, send, reallocate)
        dispatcher = Dispatcher(self._queue, files, self.models.catalog, nodes, events, send, reallocate)
        self.jobs = JobService(dispatcher, files, self.wheels, nodes, events)
        self.inference = InferenceService(self.jobs, self.models.catalog, nodes)
        self.plans = PlanService(self.jobs, nodes, events, send)
        self.allocations = AllocationService(self.clusters, dispatcher.shares, dispatcher.count_running)
        self.agents = AgentService(
            events,
            nodes,
            connections,
            self.clusters,
            self.allocations,
            self.processes,
            self.usage,
            self.policy,
            self.versions,
            self.libraries,
            dispatcher,
            self.models,
            self.plans.survey,
            auth.authority,
        )
        self.wake_on_lan = WakeOnLan(
            nodes.get_all,
            connections.send,
            lambda name: nodes.registry.runtime(name).address,
            self._fetch_demand,
            events.record,
        )

        # Each installation makes two requests: one for the script and one for the wheel.
        self.installer = InstallerService(self.identity, lambda: auth.authority.pin, 2 * auth.enrollments_per_minute)
        self.upgrades = UpgradeService(events, nodes, connections, self.allocations, self.installer)
        overview = ModelOverview(self.models, self.jobs, self.plans)
        self.topics = TopicBuilder(
            events,
            nodes,
            self.clusters,
            self.processes,
            self.usage,
            self.prices,
            self.jobs,
            overview,
            self.drivers.describe,
        )
        self.feed = Feed(lambda: nodes.cached, nodes.limits, self.topics.count_tasks, self.topics.build)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Restore the clusters of the previous term, and start the background tasks."""
        text = f"Driver {self.drivers.own_address} started term {self.events.term}, version {self.versions.computemesh}"
        self.events.record("driver-started", text)
        self.policy.reload()
        logger.info("Scheduler sandbox: %s", self.clusters.sandbox)
        await self.clusters.restore()
        await self.inference.discard_stale()
        coroutines = (
            repeat(HEALTH_CHECK_INTERVAL, self.nodes.check_health, self.libraries.sync),
            repeat(CHECK_INTERVAL, self.drivers.check, self.clusters.check),
            repeat(CHECK_INTERVAL, self.cluster_storage.collect),
            self.allocations.run(),
            self.jobs.dispatcher.run(),
            repeat(PLAN_CHECK_INTERVAL, self.plans.check),
            repeat(REVOCATION_CHECK_INTERVAL, self.jobs.cancel_revoked, self.models.sync),
            repeat(REVOCATION_CHECK_INTERVAL, self.auth.api_keys.end_invalid_requests),
            repeat(MAINTENANCE_INTERVAL, self.auth.api_keys.save_uses),
            repeat(MAINTENANCE_INTERVAL, self.jobs.prune, self.models.prune),
            repeat(MAINTENANCE_INTERVAL, self.wheels.collect, self.jobs.files.collect, self.models.files.collect),
            repeat(MAINTENANCE_INTERVAL, self.cluster_storage.files.collect),
            repeat(HEALTH_CHECK_INTERVAL, self.events.flush, self.agents.save_inventories),
            repeat(HEALTH_CHECK_INTERVAL, self._flush_usage_slowly),
            repeat(HEALTH_CHECK_INTERVAL, self.policy.reload, self.events.snapshot_if_due),
            repeat(MAINTENANCE_INTERVAL, self._prune_usage, self.events.compact, self.rotation.reconcile),
            repeat(HEALTH_CHECK_INTERVAL, self.wake_on_lan.run),  # This restarts the loop after an error.
            self.nodes.sites.poll_tags(),
        )
        self._tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]

    async def stop(self) -> None:
        """Stop the background tasks, and close the state store. The schedulers keep running."""
        for task in self._tasks:
            task.cancel()
        self.feed.stop()
        self.upgrades.stop()
        self.models.stop()
        self.plans.close()
        await self.clusters.detach()
        await self.cluster_storage.close()
        try:
            with log_and_suppress(StoreUnavailableError, NotLeaderError):
                self.auth.api_keys.save_uses()
                self.events.record("driver-stopped", f"Driver {self.drivers.own_address} ended term {self.events.term}")
                await self._flush_usage()
        finally:
            self.events.close()

    async def _flush_usage(self) -> None:
        await asyncio.to_thread(self.usage.flush)

    async def _flush_usage_slowly(self) -> None:
        # Each flush writes rows for every node. Agents keep their samples until they are on disk.
        await self._flush_usage()
        await asyncio.sleep(min(len(self.events.state.nodes) / USAGE_NODES_PER_SECOND, MAX_USAGE_PAUSE))

    async def _prune_usage(self) -> None:
        await asyncio.to_thread(self.usage.prune, time.time() - self._usage_retention)

    async def _fetch_demand(self) -> list[Demand]:
        responses = await self.clusters.request_all("demand")
        demands = [demand for cluster, response in responses for demand in parse_demand(cluster.user, response)]
        return [*demands, *self.jobs.list_demand()]

    def may_download_wheels(self, node: str, user: str) -> bool:
        """Return whether a node runs a worker or a batch task of `user`."""
        leases = self.jobs.dispatcher.list_leases(node)
        return self.clusters.has_allocation(node, user) or any(job.user == user for _, job in leases)

    def _list_used_wheels(self, user: str) -> set[str]:
        specs = [job.spec.environment for job in self._queue.state.jobs.values() if job.user == user]
        of_jobs = {package.sha256 for spec in specs if spec is not None for package in spec.packages}
        return list_used_wheels(self.events.state, user) | of_jobs

    def _list_used_files(self, user: str) -> set[str]:
        with self._queue.store.read() as connection:
            return list_used_files(connection, user)


async def repeat(interval: float, *callbacks: Callable[[], object]) -> None:
    """Run the callbacks in order every `interval` seconds. A failing callback does not affect the others."""
    while True:
        await asyncio.sleep(interval)
        for callback in callbacks:
            try:
                if inspect.isawaitable(result := callback()):
                    await result
            except StoreUnavailableError as error:  # The store logs an outage once.
                logger.debug("Periodic callback %s failed: %s", callback.__qualname__, error)
            except Exception:
                logger.exception("Periodic callback %s failed", callback.__qualname__)
