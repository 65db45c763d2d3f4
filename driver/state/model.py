"""The driver's books: what is true, as a fold over the journal's records.

Every fact that must survive a restart is a record; `Books.apply` is the only place that changes the books, and it is
the same at run time and when a driver reads its journal again.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from computemesh.driver.auth.sessions import Session
from computemesh.driver.auth.tokens import Token
from computemesh.driver.state.database import IncompatibleSchemaError
from computemesh.driver.state.event_kinds import KNOWN_KINDS, STATE_CHANGES
from computemesh.models.node import RELIABILITY_HALF_LIFE, NodeInfo, Reliability
from computemesh.protocol.codec import from_builtins, to_builtins
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role

SCHEMA_VERSION = 1
MAX_SESSIONS_PER_USER = 20
"""In which one person can be signed in: the next one ends the oldest."""


@dataclass(frozen=True, slots=True)
class JournalRecord:
    """One entry of the journal, which is also what `mesh events` shows."""

    sequence: int
    time: float
    """Wall clock, seconds since the epoch."""
    kind: str
    text: str
    """In words."""
    node: str = ""
    data: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """A certificate that the CA signed."""

    role: Role
    name: str
    expires: float
    delegated: bool = False
    """It was lent to a task and cannot be renewed."""
    digest: str = ""
    """See `certificate_digest`. Empty in records of older versions, whose certificates are refused."""
    node: str = ""
    """The node that has the key of a delegated certificate."""

    @property
    def holders(self) -> set[str]:
        """The names whose revocation includes this certificate."""
        return {self.name, self.node} - {""}


@dataclass(frozen=True, slots=True)
class EnrolledNode:
    """A node that belongs to the mesh, whether it is here now or not."""

    name: str
    enrolled_at: float
    address: str = ""
    pools: tuple[str, ...] = ()
    """Those of its token, or that an administrator gave it since."""
    site: str = ""
    """Where it stands, as an administrator says; empty: its owner or the rules say it."""
    facts: NodeInfo | None = None
    """As it last said."""
    cordoned: bool = False
    draining: bool = False
    reliability: Reliability = field(default_factory=Reliability)
    reliability_updated_at: float = 0.0


def _handler_name(kind: str) -> str:
    return "_on_" + kind.replace("-", "_")


class ClusterState:
    """What the journal's records add up to."""

    def __init__(self) -> None:
        self.nodes: dict[str, EnrolledNode] = {}
        self.tokens: dict[str, Token] = {}
        self.certificates: dict[int, CertificateInfo] = {}
        self.revoked_serials: set[int] = set()
        self.sessions: dict[str, Session] = {}
        """Who is signed in with a browser, by its cookie's hash."""

    def apply(self, record: JournalRecord) -> None:
        """Take one record in; a kind that changes nothing is merely an event."""
        if record.kind not in KNOWN_KINDS:
            raise IncompatibleSchemaError(f"record {record.sequence} has the unknown kind {record.kind!r}")
        if record.kind in STATE_CHANGES:
            getattr(self, _handler_name(record.kind))(record)

    def get_role(self, name: str, now: float) -> Role | None:
        """Return the role of whoever holds a certificate of this name that still counts."""
        for serial, issued in self.certificates.items():
            if issued.name == name and issued.expires > now and serial not in self.revoked_serials:
                return issued.role
        return None

    def get_serials(self, name: str) -> tuple[int, ...]:
        """Return the unrevoked certificates of a name. Expired ones count, because their connections can be open."""
        return tuple(
            serial
            for serial, issued in self.certificates.items()
            if name in issued.holders and serial not in self.revoked_serials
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

    def allowlist_update(self, record: JournalRecord) -> AllowlistUpdate | None:
        """Return the change of the allowlist that an applied record caused, if any."""
        if record.kind not in ("certificate-issued", "certificates-revoked"):
            return None
        # The scheduler's certificate is renewed every few days. A complete list then drops the expired entries.
        if record.kind == "certificates-revoked" or record.data["role"] == Role.SCHEDULER:
            return self.allowlist()
        return AllowlistUpdate(valid={record.data["digest"]: record.data["name"]}, incremental=True)

    def snapshot(self) -> dict[str, Any]:
        """Return all of it as plain data."""
        return {
            "version": SCHEMA_VERSION,
            "nodes": [to_builtins(node) for node in self.nodes.values()],
            "tokens": [to_builtins(token) for token in self.tokens.values()],
            "certificates": [[str(serial), to_builtins(issued)] for serial, issued in self.certificates.items()],
            "revoked_serials": [str(serial) for serial in self.revoked_serials],
            "sessions": to_builtins(self.sessions),
        }

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Become what `snapshot` says."""
        if (version := snapshot.get("version", 0)) != SCHEMA_VERSION:
            raise IncompatibleSchemaError(f"its snapshot has schema version {version}, expected {SCHEMA_VERSION}")
        self.nodes = {node["name"]: from_builtins(node, EnrolledNode) for node in snapshot["nodes"]}
        self.tokens = {token["identifier"]: from_builtins(token, Token) for token in snapshot["tokens"]}
        self.certificates = {
            int(serial): from_builtins(issued, CertificateInfo) for serial, issued in snapshot["certificates"]
        }
        self.revoked_serials = {int(serial) for serial in snapshot["revoked_serials"]}
        self.sessions = {digest: from_builtins(each, Session) for digest, each in snapshot["sessions"].items()}

    # ------------------------------------------------------------ one method a kind of record

    def _on_token_created(self, record: JournalRecord) -> None:
        token = from_builtins(record.data["token"], Token)
        # Dead tokens are of no more use than unknown ones; forgetting them here bounds the books.
        self.tokens = {key: kept for key, kept in self.tokens.items() if kept.expires > record.time - 86400}
        self.tokens[token.identifier] = token

    def _on_token_used(self, record: JournalRecord) -> None:
        token = self.tokens.get(record.data["identifier"])
        if token is not None:
            self.tokens[token.identifier] = replace(token, uses=token.uses - 1)

    def _on_token_revoked(self, record: JournalRecord) -> None:
        self.tokens.pop(record.data["identifier"], None)

    def _on_certificate_issued(self, record: JournalRecord) -> None:
        issued = CertificateInfo(
            Role(record.data["role"]),
            record.data["name"],
            record.data["expires"],
            bool(record.data.get("delegated")),
            record.data.get("digest", ""),
            record.data.get("delegated_to", ""),
        )
        self.certificates = {serial: old for serial, old in self.certificates.items() if old.expires > record.time}
        self.certificates[int(record.data["serial"])] = issued

    def _on_certificates_revoked(self, record: JournalRecord) -> None:
        self.revoked_serials &= set(self.certificates)
        self.revoked_serials |= {int(serial) for serial in record.data["serials"]}

    def _on_session_created(self, record: JournalRecord) -> None:
        new = from_builtins(record.data["session"], Session)
        self.sessions = {key: old for key, old in self.sessions.items() if old.expires > record.time}
        own = [key for key, old in self.sessions.items() if old.peer.name == new.peer.name]
        for key in own[: max(0, len(own) + 1 - MAX_SESSIONS_PER_USER)]:
            del self.sessions[key]
        self.sessions[record.data["digest"]] = new

    def _on_node_enrolled(self, record: JournalRecord) -> None:
        known = self.nodes.get(record.node)
        self.nodes[record.node] = EnrolledNode(
            record.node,
            record.time,
            record.data.get("address", ""),
            tuple(record.data.get("pools", ())),
            known.site if known else "",
            reliability=known.reliability if known else Reliability(),
            reliability_updated_at=known.reliability_updated_at if known else 0.0,
        )

    def _on_node_removed(self, record: JournalRecord) -> None:
        self.nodes.pop(record.node, None)

    def _on_node_info_updated(self, record: JournalRecord) -> None:
        self._update_node(record.node, facts=from_builtins(record.data["info"], NodeInfo))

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
        self._update_reliability(record, kept=bool(record.data["graceful"]))

    def _on_quorum_mismatch(self, record: JournalRecord) -> None:
        # A wrong result is worth as little as one that never came.
        self._update_reliability(record, kept=False)

    def _update_reliability(self, record: JournalRecord, kept: bool) -> None:
        node = self.nodes.get(record.node)
        if node is None:
            return
        since = max(0.0, record.time - node.reliability_updated_at) if node.reliability_updated_at else 0.0
        faded = 0.5 ** (since / RELIABILITY_HALF_LIFE)
        loans = Reliability(
            clean_exits=node.reliability.clean_exits * faded + kept,
            failures=node.reliability.failures * faded + (not kept),
        )
        self._update_node(record.node, reliability=loans, reliability_updated_at=record.time)

    def _update_node(self, name: str, **changes: Any) -> None:
        if name in self.nodes:
            self.nodes[name] = replace(self.nodes[name], **changes)
