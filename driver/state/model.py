"""The durable cluster state, derived from journal records.

Every change that must survive a restart is a record. `ClusterState.apply` handles records both at run time and during
replay at startup.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from computemesh.driver.state.errors import IncompatibleSchemaError
from computemesh.driver.state.event_kinds import KNOWN_KINDS, STATE_CHANGES
from computemesh.models.api_keys import ApiKeyInfo
from computemesh.models.clusters import ClusterOptions
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.libraries import NamedEnvironment, Rollout
from computemesh.models.node import RELIABILITY_HALF_LIFE, NodeInfo, Reliability
from computemesh.models.quota import QuotaOverrides
from computemesh.models.workspace import WorkspaceSpec
from computemesh.protocol.codec import from_builtins, to_builtins
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Peer, Role

SCHEMA_VERSION = 1
"""Version of the journal and snapshot format. Increase it when a stored kind, key or field changes."""
MAX_SESSIONS_PER_USER = 20
"""Beyond this limit, a new browser session replaces the user's oldest."""
LOCAL_ADMIN = "admin"
RESERVED_NAMES = frozenset({"driver", "scheduler", LOCAL_ADMIN})
"""Names of the identities that the driver creates on its own machine."""


@dataclass(frozen=True, slots=True)
class JournalRecord:
    """A journal entry, shown by ``mesh events``."""

    sequence: int
    time: float
    """Seconds since the epoch."""
    kind: str
    text: str
    """Human-readable description."""
    node: str = ""
    data: dict[str, Any] = field(default_factory=dict)
    actor: str = ""
    """The user or node that caused the event. Empty if the driver acted on its own."""
    source: str = ""
    """The IP address of the request that caused the event."""


@dataclass(frozen=True, slots=True)
class Token:
    """An enrollment token, without its secret."""

    identifier: str
    digest: str
    """SHA-256 of the secret."""
    role: Role
    expires: float
    """Seconds since the epoch."""
    uses: int = 1
    """Remaining uses."""
    name: str = ""
    """The user or node that the token is bound to. If empty, a node chooses its name."""
    networks: tuple[str, ...] = ()
    """Allowed source networks, such as ``10.0.0.0/8``. Empty allows all."""
    pools: tuple[str, ...] = ()
    """Pools assigned to a node that joins with this token."""


@dataclass(frozen=True, slots=True)
class ApiKey:
    """A stored API key."""

    info: ApiKeyInfo
    digest: str
    """SHA-256 of the secret."""
    address: str
    """The address group from which the key was created."""


@dataclass(frozen=True, slots=True)
class Session:
    """A browser session. `expires` is in seconds since the epoch."""

    peer: Peer
    expires: float


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """Metadata of an issued certificate."""

    role: Role
    name: str
    expires: float
    digest: str = ""
    """See `certificate_digest`. A certificate without a digest is rejected."""
    generation: int = 1
    """The number of the CA that issued it. Each rotation creates the next one."""
    tracked: bool = True
    """Whether its holder must connect to replace it after a rotation.

    False if it was renewed, if it only backs a browser session, or if a driver maintains it on its own machine.
    """


@dataclass(frozen=True, slots=True)
class EnrolledNode:
    """A member of the mesh, online or offline."""

    name: str
    enrolled_at: float
    address: str = ""
    pools: tuple[str, ...] = ()
    """Pools assigned by the node's token or by an administrator."""
    site: str = ""
    """Site set by an administrator. It overrides the owner's setting and the site rules."""
    info: NodeInfo | None = None
    """The latest inventory from the agent. None until the agent first connects."""
    cordoned: bool = False
    draining: bool = False
    reliability: Reliability = field(default_factory=Reliability)  # decaying counts of clean exits and failures
    reliability_updated_at: float = 0.0


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """A user's Dask cluster. Times are in seconds since the epoch."""

    id: str
    user: str
    name: str
    environment: EnvironmentSpec
    options: ClusterOptions
    created_at: float
    revoked_nodes: dict[str, float] = field(default_factory=dict)
    """The nodes that were removed from the mesh since the cluster started, with the time of the removal."""
    workspace: WorkspaceSpec | None = None
    driver: str = ""
    """The API address of the driver that runs the scheduler."""
    authority: str = field(default="", repr=False)
    """The cluster's CA, encrypted with the drivers' secret."""
    scheduler_starts: int = 0
    scheduler_restarted_at: float = 0.0


@dataclass(frozen=True, slots=True)
class DriverRecord:
    """One driver process. Addresses have the form ``host:port``."""

    address: str
    """The API address, which identifies the driver."""
    router: str
    """The address of its scheduler port."""
    version: str
    isolating: bool = True
    """Whether its sandbox isolates schedulers from each other."""


class ClusterState:
    """The durable state of the whole mesh, such as its nodes, certificates, quotas and Dask clusters."""

    def __init__(self) -> None:
        self.nodes: dict[str, EnrolledNode] = {}
        self.tokens: dict[str, Token] = {}
        self.api_keys: dict[str, ApiKey] = {}
        self.certificates: dict[int, CertificateInfo] = {}
        self.revoked_serials: set[int] = set()
        self.authority_version = 0
        """The number of CA rotations and retirements."""
        self.sessions: dict[str, Session] = {}
        """Browser sessions by cookie hash."""
        self.clusters: dict[str, ClusterRecord] = {}
        self.allocations: dict[str, set[str]] = {}
        """The nodes on which each cluster has an allocation."""
        self.quotas: dict[str, QuotaOverrides] = {}
        """The quota fields that administrators have set, by user. The default is stored under ``*``."""
        self.environments: dict[str, dict[str, NamedEnvironment]] = {}
        """Named environments by owner and name. The shared ones are stored under ``*``."""
        self.rollouts: tuple[Rollout, ...] = ()
        self.admin_policy = ""
        """The text of the administrator's policy file."""
        self.admin_policy_sequence = 0
        """The record that set `admin_policy`."""
        self.drivers: dict[str, DriverRecord] = {}
        """The drivers that share the state store, by API address."""

    def apply(self, record: JournalRecord) -> None:
        """Apply a record. Raise `IncompatibleSchemaError` for an unknown kind, since it could be a revocation."""
        if record.kind not in KNOWN_KINDS:
            raise IncompatibleSchemaError(f"record {record.sequence} has the unknown kind {record.kind!r}")
        if record.kind in STATE_CHANGES:
            getattr(self, "_on_" + record.kind.replace("-", "_"))(record)

    def get_role(self, name: str, now: float) -> Role | None:
        """Return the role of `name`, or None if it has no valid certificate."""
        for serial, issued in self.certificates.items():
            if issued.name == name and issued.expires > now and serial not in self.revoked_serials:
                return issued.role
        return None

    def get_serials(self, name: str) -> tuple[int, ...]:
        """Return the unrevoked serial numbers of `name`, including expired ones, whose connections can be open."""
        return tuple(
            serial
            for serial, issued in self.certificates.items()
            if issued.name == name and serial not in self.revoked_serials
        )

    def get_unused_tokens(self, name: str) -> tuple[str, ...]:
        """Return the identifiers of the unused tokens that are bound to `name`."""
        return tuple(key for key, token in self.tokens.items() if name and token.name == name and token.uses > 0)

    def allowlist(self, role: Role | None = None) -> AllowlistUpdate:
        """Return the certificates that were issued and not revoked, optionally of one role. TLS checks expiry."""
        valid = {
            issued.digest: issued.name
            for serial, issued in self.certificates.items()
            if issued.digest and serial not in self.revoked_serials and role in (None, issued.role)
        }
        return AllowlistUpdate(valid=valid, revoked=tuple(self.revoked_serials))

    def snapshot(self) -> dict[str, Any]:
        """Return the state as JSON-serializable data."""
        return {
            "version": SCHEMA_VERSION,
            "nodes": [to_builtins(node) for node in self.nodes.values()],
            "tokens": [to_builtins(token) for token in self.tokens.values()],
            "api_keys": to_builtins(self.api_keys),
            "certificates": [[str(serial), to_builtins(issued)] for serial, issued in self.certificates.items()],
            "revoked_serials": [str(serial) for serial in self.revoked_serials],
            "authority_version": self.authority_version,
            "sessions": to_builtins(self.sessions),
            "clusters": to_builtins(self.clusters),
            "allocations": {cluster: sorted(nodes) for cluster, nodes in self.allocations.items()},
            "quotas": {user: dict(overrides) for user, overrides in self.quotas.items()},
            "environments": to_builtins(self.environments),
            "rollouts": [to_builtins(rollout) for rollout in self.rollouts],
            "admin_policy": [self.admin_policy, self.admin_policy_sequence],
            "drivers": to_builtins(self.drivers),
        }

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Replace the state with the contents of `snapshot`."""
        if (version := snapshot.get("version", 0)) != SCHEMA_VERSION:
            raise IncompatibleSchemaError(f"its snapshot has schema version {version}, expected {SCHEMA_VERSION}")
        self.nodes = {node["name"]: from_builtins(node, EnrolledNode) for node in snapshot["nodes"]}
        self.tokens = {token["identifier"]: from_builtins(token, Token) for token in snapshot["tokens"]}
        self.api_keys = from_builtins(snapshot.get("api_keys", {}), dict[str, ApiKey])
        self.certificates = {
            int(serial): from_builtins(issued, CertificateInfo) for serial, issued in snapshot["certificates"]
        }
        self.revoked_serials = {int(serial) for serial in snapshot["revoked_serials"]}
        self.authority_version = snapshot.get("authority_version", 0)
        self.sessions = {digest: from_builtins(session, Session) for digest, session in snapshot["sessions"].items()}
        self.clusters = from_builtins(snapshot.get("clusters", {}), dict[str, ClusterRecord])
        self.allocations = from_builtins(snapshot.get("allocations", {}), dict[str, set[str]])
        self.quotas = {user: dict(overrides) for user, overrides in snapshot.get("quotas", {}).items()}
        self.environments = from_builtins(snapshot.get("environments", {}), dict[str, dict[str, NamedEnvironment]])
        self.rollouts = from_builtins(snapshot.get("rollouts", ()), tuple[Rollout, ...])
        self.admin_policy, self.admin_policy_sequence = snapshot.get("admin_policy", ("", 0))
        self.drivers = from_builtins(snapshot.get("drivers", {}), dict[str, DriverRecord])

    # One handler for each kind in STATE_CHANGES.

    def _on_token_created(self, record: JournalRecord) -> None:
        token = from_builtins(record.data["token"], Token)
        # Drop tokens one day after they expire, to bound the state.
        self.tokens = {key: other for key, other in self.tokens.items() if other.expires > record.time - 86400}
        self.tokens[token.identifier] = token

    def _on_token_used(self, record: JournalRecord) -> None:
        token = self.tokens.get(record.data["identifier"])
        if token is not None:
            self.tokens[token.identifier] = replace(token, uses=token.uses - 1)

    def _on_token_revoked(self, record: JournalRecord) -> None:
        self.tokens.pop(record.data["identifier"], None)

    def _on_api_key_created(self, record: JournalRecord) -> None:
        key = ApiKey(from_builtins(record.data["info"], ApiKeyInfo), record.data["digest"], record.data["address"])
        self._drop_api_keys(lambda old: old.expires_at is not None and old.expires_at <= record.time)
        self.api_keys[key.info.id] = key

    def _on_api_key_revoked(self, record: JournalRecord) -> None:
        self.api_keys.pop(record.data["identifier"], None)

    def _on_api_keys_used(self, record: JournalRecord) -> None:
        for identifier, used_at in record.data["times"].items():
            if (key := self.api_keys.get(identifier)) is not None:
                self.api_keys[identifier] = replace(key, info=replace(key.info, last_used_at=used_at))

    def _drop_api_keys(self, matches: Callable[[ApiKeyInfo], bool]) -> None:
        self.api_keys = {identifier: key for identifier, key in self.api_keys.items() if not matches(key.info)}

    def _on_certificate_issued(self, record: JournalRecord) -> None:
        issued = CertificateInfo(
            Role(record.data["role"]),
            record.data["name"],
            record.data["expires"],
            record.data.get("digest", ""),
            record.data.get("generation", 1),
            record.data.get("tracked", True),
        )
        # A name without a valid certificate can pass to another person.
        self._drop_api_keys(lambda key: key.user == issued.name and self.get_role(key.user, record.time) is None)
        self.certificates = {serial: old for serial, old in self.certificates.items() if old.expires > record.time}
        self.certificates[int(record.data["serial"])] = issued
        for serial, old in self.certificates.items():
            if old.digest == record.data.get("replaces"):
                self.certificates[serial] = replace(old, tracked=False)

    def _on_ca_rotated(self, record: JournalRecord) -> None:
        self.authority_version = record.data["version"]

    def _on_ca_retired(self, record: JournalRecord) -> None:
        self.authority_version = record.data["version"]
        # The old certificates end as if they had expired. A revocation would also close their open connections.
        # Browser sessions use no key, and need only the entry.
        sessions = {session.peer.serial for session in self.sessions.values() if session.expires > record.time}
        self.certificates = {
            serial: issued if issued.generation >= record.data["generation"] else replace(issued, tracked=False)
            for serial, issued in self.certificates.items()
            if issued.generation >= record.data["generation"] or serial in sessions
        }

    def _on_certificates_revoked(self, record: JournalRecord) -> None:
        self.revoked_serials &= set(self.certificates)  # forgets the certificates that have expired
        self.revoked_serials |= {int(serial) for serial in record.data["serials"]}

    def _on_session_created(self, record: JournalRecord) -> None:
        session = from_builtins(record.data["session"], Session)
        self.sessions = {key: old for key, old in self.sessions.items() if old.expires > record.time}
        user_sessions = [key for key, old in self.sessions.items() if old.peer.name == session.peer.name]
        for key in user_sessions[: max(0, len(user_sessions) + 1 - MAX_SESSIONS_PER_USER)]:
            del self.sessions[key]
        self.sessions[record.data["digest"]] = session

    def _on_admin_policy_updated(self, record: JournalRecord) -> None:
        if "policy" in record.data:  # Earlier versions kept the policy only in its file.
            self.admin_policy, self.admin_policy_sequence = record.data["policy"], record.sequence

    def _on_quota_updated(self, record: JournalRecord) -> None:
        if overrides := record.data["overrides"]:
            self.quotas[record.data["user"]] = dict(overrides)
        else:
            self.quotas.pop(record.data["user"], None)

    def _on_environment_created(self, record: JournalRecord) -> None:
        environment = from_builtins(record.data["record"], NamedEnvironment)
        self.environments.setdefault(record.data["owner"], {})[environment.name] = environment

    def _on_environment_removed(self, record: JournalRecord) -> None:
        self.environments.get(record.data["owner"], {}).pop(record.data["environment"], None)

    def _on_library_installed(self, record: JournalRecord) -> None:
        added = from_builtins(record.data["rollouts"], tuple[Rollout, ...])
        rollouts = {rollout.key: rollout for rollout in (*self.rollouts, *added)}
        self.rollouts = tuple(rollouts[key] for key in sorted(rollouts))

    def _on_library_uninstalled(self, record: JournalRecord) -> None:
        keys = {rollout.key for rollout in from_builtins(record.data["rollouts"], tuple[Rollout, ...])}
        self.rollouts = tuple(rollout for rollout in self.rollouts if rollout.key not in keys)

    def _on_node_enrolled(self, record: JournalRecord) -> None:
        previous = self.nodes.get(record.node)
        self.nodes[record.node] = EnrolledNode(
            record.node,
            record.time,
            record.data.get("address", ""),
            tuple(record.data.get("pools", ())),
            previous.site if previous else "",
            reliability=previous.reliability if previous else Reliability(),
            reliability_updated_at=previous.reliability_updated_at if previous else 0.0,
        )

    def _on_node_removed(self, record: JournalRecord) -> None:
        self.nodes.pop(record.node, None)
        self.rollouts = tuple(rollout for rollout in self.rollouts if rollout.node != record.node)
        for cluster in self.clusters.values():
            cluster.revoked_nodes[record.node] = record.time
            self.allocations[cluster.id].discard(record.node)

    def _on_cluster_started(self, record: JournalRecord) -> None:
        cluster = from_builtins(record.data["record"], ClusterRecord)
        self.clusters[cluster.id], self.allocations[cluster.id] = cluster, set()

    def _on_cluster_updated(self, record: JournalRecord) -> None:
        if (cluster := self.clusters.get(record.data["cluster"])) is not None:
            names = "environment", "options", "driver", "scheduler_starts", "scheduler_restarted_at"
            changes = {name: record.data[name] for name in names if name in record.data}
            self.clusters[cluster.id] = from_builtins({**to_builtins(cluster), **changes}, ClusterRecord)

    _on_scheduler_started = _on_scheduler_moved = _on_cluster_updated

    def _on_driver_joined(self, record: JournalRecord) -> None:
        driver = from_builtins(record.data["record"], DriverRecord)
        self.drivers[driver.address] = driver

    def _on_driver_removed(self, record: JournalRecord) -> None:
        self.drivers.pop(record.data["address"], None)

    def _on_cluster_stopped(self, record: JournalRecord) -> None:
        self.clusters.pop(record.data["cluster"], None)
        self.allocations.pop(record.data["cluster"], None)

    def _on_allocation_started(self, record: JournalRecord) -> None:
        self.allocations.get(record.data["cluster"], set()).add(record.node)

    def _on_allocation_ended(self, record: JournalRecord) -> None:
        self.allocations.get(record.data["cluster"], set()).discard(record.node)

    def _on_node_info_updated(self, record: JournalRecord) -> None:
        self._update_node(record.node, info=from_builtins(record.data["info"], NodeInfo))

    def _on_node_labeled(self, record: JournalRecord) -> None:
        self._update_node(record.node, site=record.data["site"], pools=tuple(record.data["pools"]))

    def _on_node_cordoned(self, record: JournalRecord) -> None:
        self._update_node(record.node, cordoned=True, draining=False)

    def _on_node_draining(self, record: JournalRecord) -> None:
        self._update_node(record.node, cordoned=True, draining=True)

    def _on_node_drained(self, record: JournalRecord) -> None:
        self._update_node(record.node, cordoned=True, draining=False)

    def _on_node_uncordoned(self, record: JournalRecord) -> None:
        self._update_node(record.node, cordoned=False, draining=False)

    def _on_node_availability_ended(self, record: JournalRecord) -> None:
        self._update_reliability(record, success=bool(record.data["graceful"]))

    def _update_reliability(self, record: JournalRecord, success: bool) -> None:
        node = self.nodes.get(record.node)
        if node is None:
            return
        elapsed = max(0.0, record.time - node.reliability_updated_at) if node.reliability_updated_at else 0.0
        decay = 0.5 ** (elapsed / RELIABILITY_HALF_LIFE)
        reliability = Reliability(
            clean_exits=node.reliability.clean_exits * decay + success,
            failures=node.reliability.failures * decay + (not success),
        )
        self._update_node(record.node, reliability=reliability, reliability_updated_at=record.time)

    def _update_node(self, name: str, **changes: Any) -> None:
        if name in self.nodes:
            self.nodes[name] = replace(self.nodes[name], **changes)
