"""The driver itself: books, journal, registry and scheduler child put together, with one method an action.

No HTTP here: `http` and `agent_socket` call these methods, and so do the tests.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from computemesh import config
from computemesh.driver.accounting.savings import parse_prices, summarize
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.auth.ca import SignedCertificate
from computemesh.driver.auth.service import LOCAL_ADMIN, AuthConfig, AuthService
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.nodes.policy import AdminPolicy
from computemesh.driver.nodes.pools import match_pools, parse_pool_rules, pool_rows
from computemesh.driver.nodes.processes import ProcessService
from computemesh.driver.nodes.reachability import probe_until_reachable, probe_worker
from computemesh.driver.nodes.registry import (
    AgentConnection,
    ConnectedAgents,
    HealthChange,
    HeartbeatConfig,
    NodeRegistry,
    add_node_details,
    describe_nodes,
)
from computemesh.driver.nodes.sites import SiteResolver
from computemesh.driver.nodes.sites import parse_site_rules as site_rules
from computemesh.driver.nodes.wake_on_lan import WakeOnLan
from computemesh.driver.scheduler.migration_relay import MigrationRelay
from computemesh.driver.scheduler.supervisor import SchedulerConfig, SchedulerSupervisor
from computemesh.driver.state.event_kinds import resolve_scheduler_kind
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.sqlite import Journal
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Health, Node
from computemesh.net.api_client import DriverStatus, Versions, local_versions
from computemesh.placement import scoring
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons
from computemesh.protocol.agent import Heartbeat, Hello
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.scheduler import SchedulerEvent, SchedulerStarted, WorkerUpdate
from computemesh.security.certificates import Peer, Role
from computemesh.security.credentials import Identity
from computemesh.versions import check_versions

logger = logging.getLogger("computemesh.driver")
CHECK_SECONDS = 0.5
"""How often health is judged and changed nodes are told to the scheduler."""
RETURN_SECONDS = 20.0
"""In which agents have found a driver that was started again."""
RENEWAL_SECONDS = 3600.0
"""How often the age of the driver's own certificates is looked at."""


@dataclass(frozen=True)
class DriverSettings:
    """What a driver is made of."""

    identity: Identity
    rights: AuthConfig
    child: SchedulerConfig
    patience: HeartbeatConfig
    history: int
    """Samples kept per node."""
    ledger: Path
    owner_rules: Path
    """The administrator's policy file."""


class Driver:
    """One control plane.

    `renew_own` signs the driver's own certificates anew where due or denied; `wall` gives seconds since the epoch,
    `clock` monotonic seconds.
    """

    def __init__(
        self,
        settings: DriverSettings,
        journal: Journal,
        renew_own: Callable[[datetime.datetime, frozenset[str]], list[tuple[SignedCertificate, Role, str]]],
        wall: Callable[[], float] = time.time,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.settings = settings
        self._journal = journal
        self._wall, self._clock = wall, clock
        self._term = journal.start_term()
        self.books = ClusterState()
        self.rights = AuthService(settings.rights, self.books, self.record, renew_own, wall, clock)
        self.offer = InstallerService(
            settings.identity, settings.rights.authority.pin, 2 * settings.rights.enrol_per_minute
        )
        self.registry = NodeRegistry(settings.patience, settings.history)
        self.ledger = UsageStore(settings.ledger)
        self._ledger_kept, self._events_kept = (
            config.get_seconds("savings.retention"),
            config.get_seconds("driver.event-retention"),
        )
        self.prices = parse_prices(config.get("savings"))
        self.owner_rules = AdminPolicy(settings.owner_rules, self.record)
        self._versions = local_versions()
        self._listeners: set[Callable[[JournalRecord], None]] = set()
        self.agents = ConnectedAgents()
        self.processes = ProcessService(self.agents.send)
        self.child = SchedulerSupervisor(
            settings.child,
            self._on_scheduler_event,
            self._on_worker,
            self._on_child_started,
            self._on_child_died,
            self.rights.delegate,
        )
        self.moves = MigrationRelay(
            lambda name: self.registry.runtime(name).carrier, self.agents.send, self.child.send_migration_status
        )
        self.child.on_migration = self.moves.handle_scheduler_message
        self.follow(self._forward_certificate)
        self._scheduler_starts = 0
        self._scheduler_started = 0.0
        self._changed = True
        self._unheard: set[str] = set()
        """Nodes of which only the scheduler knows how they are: they have not spoken since the driver started."""
        self._rounds: list[asyncio.Task[None]] = []
        self._probes: set[asyncio.Task[None]] = set()
        self.limits = EligibilityLimits(config.get("placement.min-battery"), config.get("placement.max-temperature"))
        self.pool_rules = parse_pool_rules(config.get("pools"))
        self.wake_on_lan = WakeOnLan(self.nodes, self.agents.send, self.child.request, self.record)
        self.sites = SiteResolver(site_rules(config.get("sites")))
        self.weights = scoring.ScoreWeights(**config.get_section("scores"))
        self._read_journal()
        self._seen = self.nodes()

    def _read_journal(self) -> None:
        self._journal.replay(self.books)
        for name in self.books.nodes:
            self.registry.runtime(name)

    # ------------------------------------------------------------ life

    async def start(self) -> None:
        """Start the scheduler child and the health rounds."""
        self.record("driver-started", f"The driver started, version {self._versions.computemesh}, term {self._term}")
        self.rights.renew_own()
        self.owner_rules.reload()
        logger.info("Scheduler sandbox: %s", self.settings.child.sandbox)
        await self.child.start()
        self._rounds = [
            asyncio.create_task(each) for each in (self._go_round(), self.sites.poll_tags(), self.wake_on_lan.run())
        ]

    async def stop(self) -> None:
        """Stop in order; the journal is whole at any moment."""
        for task in (*self._rounds, *self._probes):
            task.cancel()
        await self.child.stop()
        self.record("driver-stopped", "The driver was stopped")
        self._journal.close()
        self.ledger.close()

    async def _go_round(self) -> None:
        renewal = self._clock() + RENEWAL_SECONDS
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            if self._clock() > renewal:
                renewal = self._clock() + RENEWAL_SECONDS
                self.ledger.prune(self._wall() - self._ledger_kept)
                self._save_snapshot()
                self._journal.prune(self._wall() - self._events_kept)
                self.rights.renew_own()
            self.ledger.flush()
            self.owner_rules.reload()
            for change in self.registry.check(self._clock(), CHECK_SECONDS):
                self._on_health(change)
            if self._changed:
                self._changed = False
                self._tell_nodes()
            if self._journal.snapshot_due():
                self._save_snapshot()

    def _save_snapshot(self) -> None:
        self._journal.save_snapshot(self._journal.last_sequence(), self.books.snapshot())

    def record(self, kind: str, text: str, node: str = "", **data: Any) -> JournalRecord:
        """Write one record, take it into the books, and tell whoever follows the events."""
        record = self._journal.append(self._term, self._wall(), kind, text, node, data)
        self.books.apply(record)
        if (update := self.books.allowlist_update(record)) is not None:
            self.child.send_allowlist(update)
        for listener in tuple(self._listeners):
            listener(record)
        return record

    def follow(self, listener: Callable[[JournalRecord], None]) -> Callable[[], None]:
        """Call `listener` with each new record; returns what ends that."""
        self._listeners.add(listener)
        return lambda: self._listeners.discard(listener)

    def events(self, count: int, node: str = "") -> list[JournalRecord]:
        """Return the newest `count` events, oldest first."""
        return self._journal.newest(count, node)

    # ------------------------------------------------------------ enrolment and rights

    def revoke(self, name: str, by: str) -> dict[str, Any]:
        """Turn all certificates of a node or person away from now on, and cut its connections.

        The administrator of the driver's own machine gets a new certificate there at once: only its copies are lost.

        Raises:
            Refused: nobody of that name holds a certificate that counts, or it is the caller's own.
        """
        if name == by and name != LOCAL_ADMIN:
            raise RequestRejectedError(
                f"You are {name}: revoking yourself would lock you out; ask another administrator", 409
            )
        serials = self.rights.revoke(name, by)
        if name in self.books.nodes:
            self._end_loan(name, kept=True)
            self.record("node-removed", f"{name} was removed from the mesh", name)
            self.registry.remove(name)
        self._changed = True
        self.agents.expel(name, "it was revoked by an administrator")
        return {"revoked": name, "certificates": len(serials)}

    # ------------------------------------------------------------ nodes

    def nodes(self) -> list[Node]:
        """Return all nodes as they are now, by name."""
        return [self._node(name) for name in sorted(self.books.nodes)]

    def lately(self) -> list[Node]:
        """Return all nodes as the last round found them, at most a moment ago: for screens, which ask all the time."""
        return self._seen

    def _node(self, name: str) -> Node:
        enrolled = self.books.nodes[name]
        if enrolled.facts is not None:
            address = self.registry.runtime(name).address or enrolled.address
            facts = enrolled.facts
            if enrolled.site and enrolled.site != facts.site:
                facts = replace(facts, site=enrolled.site)
            placed = self.sites.assign_site(facts, address)
            enrolled = enrolled if placed is enrolled.facts else replace(enrolled, facts=placed)
        if not self.pool_rules or enrolled.facts is None:
            return self.registry.node(enrolled)
        now = datetime.datetime.fromtimestamp(self._wall(), datetime.UTC)
        return self.registry.node(enrolled, match_pools(self.pool_rules, enrolled.facts, now))

    def pools(self) -> list[dict[str, Any]]:
        """Return a row a pool."""
        return pool_rows(self.pool_rules, self.nodes())

    def described(self) -> list[dict[str, Any]]:
        """Return all nodes as plain data with score parts and closed gates."""
        return describe_nodes(self.nodes(), self.weights, self.limits)

    def node(self, name: str) -> dict[str, Any]:
        """Return one node whole, with an hour of samples and its last events.

        Raises:
            Refused: no such node.
        """
        return add_node_details(
            self.about(name), self.books.nodes[name], self.registry.runtime(name), self.events(20, name)
        )

    def about(self, name: str) -> dict[str, Any]:
        """Return one node as plain data with its score's parts and why it gets no tasks.

        Raises:
            Refused: no such node.
        """
        self._known(name)
        return describe_nodes(self.nodes(), self.weights, self.limits, only=name)[0]

    def gates(self, name: str) -> tuple[str, ...]:
        """Return why the node gets no tasks now; empty when it gets some."""
        return unschedulable_reasons(self._node(name), self.limits)

    def cordon(self, name: str, by: str) -> None:
        """Give a node no more tasks; what runs there ends there."""
        self._known(name)
        self.record("node-cordoned", f"{name} was cordoned by {by}", name)
        self._changed = True

    def uncordon(self, name: str, by: str) -> None:
        """Undo `cordon`, and a drain."""
        self._known(name)
        self.record("node-uncordoned", f"{name} was uncordoned by {by}", name)
        self._changed = True

    async def empty(self, name: str, timeout: float) -> dict[str, Any]:
        """Have all work and results taken off a node whose gate is closed; return when they are.

        Raises:
            Refused: they are not within `timeout` seconds, or the scheduler is not there.
        """
        self._tell_nodes()
        answer = await self.child.request("drain", name, timeout + 10, seconds=timeout)
        if running := answer.get("running", 0):
            raise RequestRejectedError(
                f"{name} still runs {running} task{'s' * (running != 1)} after {timeout:g} s", 504
            )
        return answer

    def rules_for_agents(self) -> dict[str, dict[str, Any]]:
        """Return what owners' policies are read with: defaults, ceilings, and where the sites are."""
        subnets = self.sites.subnets()
        return {**self.owner_rules.rules, **({"sites": subnets} if subnets else {})}

    async def savings(self, since: float, by: str) -> dict[str, Any]:
        """Return what was harvested and saved since a time (seconds since the epoch), by node, pool, site or day."""
        return await asyncio.to_thread(lambda: summarize(self.ledger.rows(since, by), by, self.prices))

    async def metrics(self) -> bytes:
        """Return the mesh as Prometheus reads it, and what Dask tells of the scheduler while that answers."""
        from computemesh.driver.api.metrics import SCHEDULER_SECONDS, ClusterCollector, render_metrics

        try:
            dask = str((await self.child.request("metrics", timeout=SCHEDULER_SECONDS))["text"])
        except RequestRejectedError:
            dask = ""
        return render_metrics(ClusterCollector(self.nodes(), self.ledger.total, self._scheduler_starts)) + dask.encode()

    def _known(self, name: str) -> None:
        if name not in self.books.nodes:
            raise RequestRejectedError(f"No node is named {name!r}: `mesh nodes` shows them", 404)

    # ------------------------------------------------------------ what agents say

    def agent_hello(self, peer: Peer, hello: Hello, line: AgentConnection) -> bool:
        """Admit an agent's connection; return whether its worker can serve here.

        Raises:
            Refused: not in the books, too different a version, or an older incarnation than the one that is connected.
        """
        name, facts, incarnation = peer.name, hello.info, hello.incarnation
        if name not in self.books.nodes:
            raise RequestRejectedError(f"{name} is not in this mesh any more: join again with a new token", 403)
        if facts.name != name:
            raise RequestRejectedError(f"The certificate is {name}'s and may not speak for {facts.name}", 403)
        theirs = Versions(facts.computemesh, facts.distributed, facts.python, hello.version)
        differs = check_versions(theirs, self._versions)
        if differs.text and not differs.upgradable:
            raise RequestRejectedError(differs.text, 426)
        live = self.registry.runtime(name)
        if live.connected and incarnation < live.incarnation:
            raise RequestRejectedError(f"A newer agent of {name} is connected: stop one of the two", 409)
        if self.books.nodes[name].facts != facts:
            self.record("node-info-updated", f"{name} said what it is", name, info=to_builtins(facts))
        self.agents.add(name, line)
        self.ledger.reset_sequence(name)
        self.registry.mark_connected(name, incarnation, self._clock(), line.address)
        if differs.text:
            live.worker, live.refused = "", f"{differs.text}, or `mesh upgrade --node {name}`"
        self._changed = True
        return not differs.text

    def agent_beat(self, name: str, beat: Heartbeat) -> None:
        """Take one beat in."""
        live = self.registry.runtime(name)
        self._unheard.discard(name)
        if beat.worker != live.worker:
            live.refused = ""
        self.registry.record_heartbeat(name, self._clock(), beat)
        facts = self._node(name).info
        self.ledger.add_samples(facts, live.incarnation, beat.sequence, beat.samples, self._wall())
        self._changed = True

    def agent_gone(self, name: str, incarnation: int, line: AgentConnection, reason: str | None) -> None:
        """Take note that an agent's connection ended: by plan with a `reason`, else cut (None)."""
        if not self.agents.remove(name, line) or name not in self.books.nodes:
            return
        self._changed = True
        if reason is None:
            change = self.registry.mark_disconnected(name, incarnation)
            if change is not None:
                self._on_health(change)
            return
        self.registry.mark_left(name)
        self._end_loan(name, kept=True)
        self.record("node-left", f"{name} left: {reason}", name)

    def taken_back(self, name: str) -> None:
        """Its owner took a node out of the mesh: it is not to be woken any more."""
        facts = self.books.nodes[name].facts
        if facts is not None and facts.wake_on_lan is not None:
            self.record(
                "node-info-updated",
                f"{name} is not to be woken",
                name,
                info=to_builtins(replace(facts, wake_on_lan=None)),
            )

    def _on_health(self, change: HealthChange) -> None:
        self._changed = True
        node = change.node
        if change.after is Health.ALIVE:
            back = " again" if change.before is Health.SUSPECTED else ""
            self.record("node-alive", f"{node} is alive{back}", node)
            self.registry.runtime(node).in_availability_period = True
            return
        silent = f"after {change.heartbeat_age:.1f} s of silence" if change.heartbeat_age else "its connection was cut"
        self.record(f"node-{change.after}", f"{node} is {change.after}, {silent}", node)
        if change.after is Health.DEAD:
            self._end_loan(node, kept=False)

    def _end_loan(self, name: str, kept: bool) -> None:
        live = self.registry.runtime(name)
        if live.in_availability_period:
            live.in_availability_period = False
            self.record(
                "node-availability-ended",
                f"The loan of {name} ended {'by plan' if kept else 'without notice'}",
                name,
                graceful=kept,
            )

    # ------------------------------------------------------------ what the scheduler child says

    def status(self, host: str) -> DriverStatus:
        """Return where the scheduler is, as seen by somebody who reached the driver as `host`."""
        port = self.child.address.rpartition(":")[2]
        address = f"tls://{f'[{host}]' if ':' in host else host}:{port}" if self.child.started.is_set() else ""
        return DriverStatus(
            self.settings.rights.authority.pin,
            address,
            self._versions,
            self._scheduler_started,
            self._scheduler_starts,
            self.settings.child.sandbox.layer,
            tuple(self.books.allowlist(Role.SCHEDULER).valid),
        )

    def _on_child_started(self, child: SchedulerStarted) -> None:
        self._scheduler_starts += 1
        self._scheduler_started = child.started_at
        if child.orphaned:
            self._unheard = set(self.books.nodes)
            asyncio.get_running_loop().call_later(RETURN_SECONDS, self._all_heard)
        else:
            self.moves.reset(self.books.nodes)
        self.child.send_allowlist(self.books.allowlist())
        self._tell_nodes()
        goes_on = ", and has outlived the driver before with all that runs" if child.orphaned else ""
        self.record("scheduler-started", f"The scheduler listens at {self.child.address}{goes_on}")

    def _tell_nodes(self) -> None:
        """Tell the scheduler how the nodes are; one that knows them hears nothing of those that have yet to speak."""
        self._seen = self.nodes()
        self.child.send_nodes(node for node in self._seen if node.name not in self._unheard)

    def _all_heard(self) -> None:
        """Whoever has not spoken by now is gone."""
        self._unheard.clear()
        self._changed = True

    def _forward_certificate(self, record: JournalRecord) -> None:
        if record.kind == "certificate-issued" and record.data["role"] == Role.SCHEDULER:
            self.child.update_identity()

    def _on_child_died(self, how: str) -> None:
        self.record("scheduler-died", f"The scheduler ended with {how}; it is started again")

    def _on_scheduler_event(self, event: SchedulerEvent) -> None:
        if not resolve_scheduler_kind(event.kind, event.data):
            logger.warning("Dropped an event that the scheduler may not report: %.80r", event.kind)
            return
        self.record(event.kind, event.text, event.node, **event.data)

    def _on_worker(self, seen: WorkerUpdate) -> None:
        if seen.node not in self.books.nodes:
            return
        live = self.registry.runtime(seen.node)
        live.speed = seen.speed or live.speed
        address = "" if seen.removed else seen.address
        if address == live.registered_worker:
            return
        live.registered_worker = address
        self._changed = True
        if seen.removed:
            self.record("worker-left", f"The worker of {seen.node} left", seen.node)
            return
        self.record("worker-joined", f"The worker of {seen.node} registered as {seen.address}", seen.node)
        reached = probe_until_reachable(
            lambda: probe_worker(self.settings.identity, seen.address),
            lambda fault: self._probed(seen.node, seen.address, fault),
        )
        probe = asyncio.create_task(reached)
        self._probes.add(probe)
        probe.add_done_callback(self._probes.discard)

    def _probed(self, name: str, address: str, fault: str) -> bool:
        """Admit a node only while its worker can be reached: half-reachable laptops make Dask hang.

        Returns whether that is still its worker.
        """
        live = self.registry.runtime(name)
        is_news = bool(fault and not live.refused)
        if self.registry.record_probe(name, address, fault):
            self._changed = True
            if is_news:
                text = f"{name} gets no tasks: its worker at {address} does not answer ({fault})"
                self.record("worker-unreachable", text, name)
        return live.registered_worker == address
