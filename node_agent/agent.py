"""The daemon behind ``mesh join``. `create_agent` assembles its components, and `Agent` runs them."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from computemesh._version import __version__
from computemesh.environments.builder import default_directory
from computemesh.environments.transfer import download_wheel
from computemesh.models.node import HarvestState, NodeInfo, Sample
from computemesh.net import wake_on_lan
from computemesh.net.leader import get_drivers
from computemesh.node_agent.allocations.manager import AllocationHooks, AllocationManager
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.availability.controller import AvailabilityConfig, AvailabilityController, current_time
from computemesh.node_agent.availability.enforcer import PolicyEnforcer
from computemesh.node_agent.batch.manager import BatchHooks, describe_support
from computemesh.node_agent.connection.client import Outbox
from computemesh.node_agent.connection.reconnect import NetworkChangeMonitor, SleepDetector
from computemesh.node_agent.connection.session import DriverSession
from computemesh.node_agent.control_server import ControlHandler, ControlServer, find_shared_socket
from computemesh.node_agent.deploy.upgrade import AgentUpgrader
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.migration.integration import MigrationIntegration
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.monitor.activity import ActivityMonitor, get_desktop, min_input_age
from computemesh.node_agent.monitor.gpu import GpuMonitor
from computemesh.node_agent.monitor.inventory import list_interfaces, make_wake_on_lan_info
from computemesh.node_agent.monitor.processes import ProcessExplorer
from computemesh.node_agent.monitor.sampler import Sampler
from computemesh.node_agent.platforms.linux.cgroups import cgroup_name
from computemesh.node_agent.platforms.processes import KILL, become_subreaper, kill_children, list_children
from computemesh.node_agent.resources.benchmark import MatmulBenchmark
from computemesh.node_agent.resources.capacity import Capacity, apply_policy
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.status import StatusSnapshot
from computemesh.node_agent.workspace.support import WorkspaceSupport
from computemesh.protocol import agent as messages
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.batch import BatchCommand
from computemesh.protocol.inference import ProbePeers, SetModels
from computemesh.sandbox.layers import Sandbox
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

PRESENCE_TIMEOUT = 60.0
"""Seconds after the last input during which the owner counts as present, regardless of the policy."""
KILL_TIMEOUT = 5.0
"""Seconds to wait for the remaining child processes at shutdown."""


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """The settings that are fixed when the agent starts. Durations are in seconds."""

    home: Path
    identity: Identity
    info: NodeInfo
    capacity: Capacity
    """The maximum, which the owner's policy can reduce."""
    total_memory: int
    sandbox: Sandbox
    dedicated: bool  # Whether the machine has no interactive owner to yield to.
    sample_interval: float
    idle_after: float
    """Default time without input after which the node becomes available."""
    displays: tuple[str, ...] | None = None
    """The X displays to watch for input, or None for all."""
    initial_events: tuple[NodeEvent, ...] = ()  # Sent to the driver on connecting, such as the result of an upgrade.
    self_test: bool = False
    """Whether to start no worker and exit as soon as the driver accepts the node."""
    sandboxed: bool = True
    """Whether the sandbox hides the owner's files, or the owner has chosen to share the machine without that."""
    matmul_benchmark: bool = False


@dataclass(kw_only=True)
class Agent:
    """Samples the machine, routes the driver's messages to the components, and shuts them down in order."""

    config: AgentConfig
    session: DriverSession
    controller: AvailabilityController  # Decides whether the node is available for tasks.
    enforcer: PolicyEnforcer  # Carries out the controller's decisions.
    resources: ResourceManager
    allocations: AllocationManager
    migration: MigrationIntegration
    accounting: ProcessAccounting
    benchmark: MatmulBenchmark
    sampler: Sampler
    explorer: ProcessExplorer  # Lists and throttles processes for the dashboard.
    network_monitor: NetworkChangeMonitor
    upgrader: AgentUpgrader
    worker_log: OutputLog
    get_input_age: Callable[[], float | None]  # Returns the seconds since the owner's last input, if known.
    show_status: Callable[[StatusSnapshot], None]  # Updates the terminal's status line.

    def __post_init__(self) -> None:
        self._stop = asyncio.Event()
        self._leaving = False

    async def run(self) -> None:
        """Run until SIGTERM, SIGINT, an upgrade or ``mesh leave``.

        Raises
        ------
        DriverError
            If the driver rejects this node permanently.
        """
        become_subreaper()
        self._install_signal_handlers()
        handler = ControlHandler(self.controller, self.enforcer.update, self._leave, self._describe)
        control = ControlServer(self.config.home / "node", handler.handle, find_shared_socket())
        await control.start()
        connection = asyncio.create_task(self.session.run(self._make_heartbeat, self._handle_message))
        loops = [
            self._supervise(),
            self._monitor(),
            self.session.reconnector.renew_certificates(),
            self.network_monitor.watch(self._handle_network_change, self.allocations.check_addresses),
        ]
        if not self.config.dedicated:
            loops.append(self.enforcer.poll_input(self.get_input_age))
        if not self.config.self_test:
            loops += [self.enforcer.run(), self.allocations.library.run(), self.allocations.models.run()]
        if self.config.matmul_benchmark:
            loops.append(self.benchmark.run())
        stopped = asyncio.create_task(self._stop.wait())
        tasks: list[asyncio.Task[object]] = [connection, *(asyncio.create_task(loop) for loop in loops), stopped]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if stopped in done:
                logger.info("Shutting down")
                await self.session.sync()
                await self.session.connection.leave(self._get_stop_reason(), permanent=self._leaving)
                connection.cancel()
            await self.allocations.stop()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await control.stop()
            if sys.platform != "win32":
                kill_children(KILL_TIMEOUT)
            self.worker_log.close()
        for task in done:
            if not task.cancelled():
                task.result()

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM):
            if sys.platform == "win32":
                signal.signal(signum, lambda *_: loop.call_soon_threadsafe(self._stop.set))
            else:
                loop.add_signal_handler(signum, self._stop.set)

    def _leave(self) -> None:
        self._leaving = True
        self._stop.set()

    def _get_stop_reason(self) -> str:
        if self.config.self_test:
            return f"version {__version__} passed its self-test"
        if self.upgrader.successor is not None:
            return "the agent is upgrading"
        return "the owner removed it from the mesh" if self._leaving else "the agent was stopped"

    async def _supervise(self) -> None:
        async with self.migration.serve():
            try:
                await self.resources.enforce_disk_limit()
            finally:
                await self.allocations.close()

    async def _monitor(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time()
        sleep_detector = SleepDetector(self.config.sample_interval)
        while True:
            if slept := sleep_detector.poll():
                logger.info("The machine slept for %.0f s. Reconnecting.", slept)
                self.session.reconnector.handle_system_resume()
                self.network_monitor.invalidate()
            sample = self._take_sample()
            self.session.outbox.add_sample(sample)
            recent_input = sample.input_age is not None and sample.input_age < PRESENCE_TIMEOUT
            self.resources.enforce(self.sampler.members, owner_present=recent_input and not self.config.dedicated)
            self._kill_orphans()
            self.explorer.update(self.sampler.members)
            self.enforcer.update(sample)
            self.show_status(self._make_status(sample))
            deadline = max(deadline + self.config.sample_interval, loop.time())
            await asyncio.sleep(deadline - loop.time())

    def _take_sample(self) -> Sample:
        sample, cores = self.sampler.sample(), self.resources.capacity.cpu.total_cores
        used = self.resources.share_cpu(sample.seconds)
        user_cpu = tuple((user, min(100.0, 100 * used[user] / cores)) for user in sorted(used))
        return replace(sample, available=self.enforcer.state is HarvestState.AVAILABLE, user_cpu=user_cpu)

    def _kill_orphans(self) -> None:
        """Kill the processes that tasks left behind. The agent is a subreaper, so they have become its children."""
        # A starting worker and the migration self-test are untracked children too.
        if sys.platform == "win32" or self.resources.starting or not self.migration.manager.started:
            return
        for pid in list_children(os.getpid()):
            if not self.accounting.is_tracked(pid):
                with log_and_suppress(OSError):
                    os.kill(pid, KILL)
                    os.waitpid(pid, os.WNOHANG)

    def _handle_network_change(self) -> None:
        self.session.reconnector.handle_network_change()
        self.enforcer.refresh_interfaces()

    def _handle_message(self, message: Message) -> None:
        if isinstance(message, messages.Welcome):
            self._handle_message(message.allowlist)
            self.controller.set_admin_rules(message.rules)
            self.migration.manager.resend_statuses()
            self.allocations.library.resend()
            self.allocations.models.resend()
            self.allocations.batch.handle_connect()
            if self.config.self_test:
                self._stop.set()
        elif isinstance(message, messages.PolicyUpdate):
            self.controller.set_admin_rules(message.rules)
        elif isinstance(message, AllowlistUpdate):
            self.migration.manager.update_allowlist(message)
            self.allocations.models.groups.peers.update_allowlist(message)
        elif isinstance(message, messages.ConfigureAllocation):
            self.allocations.configure(message)
        elif isinstance(message, messages.SetAllocations):
            self.allocations.set_slots(message)
            self.migration.manager.remove_clusters(message.stopped)
        elif isinstance(message, BatchCommand):
            self.allocations.batch.handle_message(message)
        elif isinstance(message, messages.SetLibrary):
            self.allocations.library.configure(message)
        elif isinstance(message, SetModels):
            self.allocations.models.configure(message)
        elif isinstance(message, ProbePeers):
            self.allocations.models.handle_probe(message)
        elif isinstance(message, messages.MigrationCommand):
            self.migration.manager.handle_message(message)
        elif isinstance(message, messages.ProcessCommand):
            self.explorer.handle_command(message)
        elif isinstance(message, messages.PrepareUpgrade):
            self._upgrade = asyncio.create_task(self.upgrader.prepare(message))
        elif isinstance(message, messages.ApplyUpgrade) and self.upgrader.apply():
            self._stop.set()
        elif isinstance(message, messages.WakePeer):
            with log_and_suppress(OSError, ValueError):
                wake_on_lan.send(message.interface)

    def _make_heartbeat(self, sequence: int) -> messages.Heartbeat:
        return messages.Heartbeat(
            sequence=sequence,
            samples=self.session.outbox.pop_samples(sequence),
            harvest=self.enforcer.state,
            reason=self.controller.explain(),
            task_allowlist=self.enforcer.task_allowlist,
            network=self.session.network,
            allocations=self.allocations.describe(),
            migration_address=self.migration.address,
            matmul=self.benchmark.speed,
            leases=self.allocations.batch.leases,
        )

    def _make_status(self, sample: Sample) -> StatusSnapshot:
        return StatusSnapshot(
            name=self.config.identity.name,
            driver=get_drivers(self.session.reconnector.identity).leader,
            connected=self.session.reconnector.connected,
            users=tuple(sorted({item.user for item in self.allocations}.union(self.allocations.batch.allocations))),
            state=self.enforcer.state,
            tasks=self.allocations.running_tasks,
            cpu_mesh=sample.cpu_mesh,
            round_trip=self.session.network.round_trip,
            unschedulable_reasons=self.session.connection.unschedulable_reasons,
            blocked_reason="" if self.config.sandboxed else self.controller.explain(),
        )

    def _describe(self) -> dict[str, object]:
        """Return the agent's part of the response to a local control request."""
        expects_migration = self.controller.policy.migratable and any(
            item.supervisor.address for item in self.allocations
        )
        return {
            "name": self.config.identity.name,
            "driver": get_drivers(self.session.reconnector.identity).leader,
            "connected": self.session.reconnector.connected,
            "tasks": self.allocations.running_tasks,
            "allocations": [{**asdict(item.describe()), "user": item.user} for item in self.allocations],
            "batch_tasks": [
                {
                    "user": item.task.user,
                    "job": item.task.job,
                    "index": item.task.index,
                    "image": item.image,
                    "model": item.model,
                }
                for item in self.allocations.batch.attempts
            ],
            "pid": os.getpid(),
            "migration_policy_unmet": expects_migration and not self.migration.address,
        }


def create_agent(
    config: AgentConfig, gpus: GpuMonitor, random: Random, show_status: Callable[[StatusSnapshot], None]
) -> Agent:
    """Create an agent and its components. `show_status` is called after each sample."""
    identity, dedicated = config.identity, config.dedicated
    desktop = get_desktop(config.displays)
    outbox, accounting, input_sources = Outbox(config.initial_events), ProcessAccounting(), desktop.open_input_sources()

    def report(kind: str, text: str) -> None:
        outbox.add_event(NodeEvent(kind=kind, text=text))

    defaults = {"idle_after": config.idle_after}
    availability = AvailabilityConfig(config.home / "node", dedicated, desktop.is_present, defaults, config.sandboxed)
    controller = AvailabilityController(availability, current_time, report)
    get_capacity = partial(apply_policy, config.capacity, config.info, total_memory=config.total_memory)
    capacity, info = get_capacity(controller.policy)
    info = replace(info, wake_on_lan=make_wake_on_lan_info(controller.policy, controller.paused, list_interfaces()))
    info = replace(info, batch=describe_support(controller.policy))
    session = DriverSession(identity, info, outbox, random)
    send = session.connection.send

    resources = ResourceManager(
        identity.name, cgroup_name(os.getpid()), config.sandbox, capacity, dedicated, accounting, session.report
    )
    worker_log = OutputLog(config.home / "logs" / "worker.log")
    hooks = AllocationHooks(
        report=session.report,
        send_heartbeat=session.connection.send_heartbeat,
        fetch_wheel=lambda user, package, file: download_wheel(session.reconnector.identity, user, package, file),
        worker_log=worker_log,
        report_library=send,
    )
    sandboxes = SandboxFactory(config.sandbox, config.home / "node" / "user-ids.json")
    environments = default_directory(config.home)
    workspaces = WorkspaceSupport(resources.node, config.home)
    batch = BatchHooks(
        send,
        lambda: session.connection.info,
        lambda: session.reconnector.identity,
        config.home / "images",
        config.home / "models",
    )
    allocations = AllocationManager(resources, sandboxes, environments, info.cuda, hooks, random, workspaces, batch)
    migration = MigrationIntegration(identity, resources, allocations, environments, send, random)
    activity = ActivityMonitor(
        [] if dedicated else [*desktop.open_activity_sources(), resources.bandwidth.detect_owner_traffic]
    )
    enforcer = PolicyEnforcer(controller, activity, get_capacity, resources, allocations, session)
    benchmark = MatmulBenchmark(
        config.home / "node" / "matmul.json",
        lambda: (resources.capacity, session.connection.info),
        lambda: enforcer.state is HarvestState.AVAILABLE and not allocations.running_tasks,
        accounting,
    )
    return Agent(
        config=config,
        session=session,
        controller=controller,
        enforcer=enforcer,
        resources=resources,
        allocations=allocations,
        migration=migration,
        accounting=accounting,
        benchmark=benchmark,
        sampler=Sampler(accounting, gpus, input_sources, config.home),
        explorer=ProcessExplorer(allocations, send, enforcer.set_remote_pause),
        network_monitor=NetworkChangeMonitor(),
        upgrader=AgentUpgrader(identity, dedicated, accounting, report),
        worker_log=worker_log,
        get_input_age=partial(min_input_age, input_sources),
        show_status=show_status,
    )
