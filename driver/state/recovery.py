"""Detects a lost, damaged or outdated journal at startup, and recovers from it on the administrator's request."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Collection
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa
from cryptography import x509
from sqlalchemy.exc import SQLAlchemyError

from computemesh.driver.state import schema
from computemesh.driver.state.errors import StoreUnavailableError, UnusableJournalError, unusable_journal_error
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.model import LOCAL_ADMIN, RESERVED_NAMES, ClusterState
from computemesh.driver.state.store import StateStore, get_cause, insert_missing
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.security.certificates import certificate_digest, fingerprint
from computemesh.security.credentials import load_identity

JOURNAL_FILE = Path("driver", "journal.sqlite")
"""The file of the state store, which holds the journal and the usage history."""
HEAD_FILE = Path("journal.head")
"""Identifies the journal's last state change. Outside ``driver/``, so that restoring a backup does not roll it back."""


def open_journal(home: Path, store: StateStore | None = None, expected_term: int | None = None) -> Journal:
    """Verify the journal, start a term, and return the journal. Call this before the CA of a new mesh is created.

    Parameters
    ----------
    home : Path
        The driver's home directory.
    store : StateStore, optional
        By default, the SQLite file in `home`. Closing the journal closes the store. Use a new object for each term, so
        that the threads of an earlier term cannot write.
    expected_term : int, optional
        See `StateStore.start_term`.

    Raises
    ------
    ConfigurationError
        If the journal is incompatible, belongs to another mesh, or is missing, damaged or outdated.
    StoreUnavailableError
        If the database is unavailable, or another driver has started a term after `expected_term`.
    """
    if store is not None and store.shared:
        check_home(home, store)
        store.start_term(expected_term)
        journal = Journal(store)
        journal.verify()
        return journal
    existing = has_authority(home)
    if store is None and existing and not (home / JOURNAL_FILE).exists():
        raise unusable_journal_error(home / JOURNAL_FILE, "it is missing")
    journal = Journal(store or StateStore(home / JOURNAL_FILE), head=home / HEAD_FILE)
    try:
        # A journal with certificates belongs to an existing mesh, even if the CA's files are missing.
        if journal.replay(ClusterState()).certificates or existing:
            journal.check_head(home / HEAD_FILE)
            journal.store.start_term(expected_term)
        else:
            journal.store.start_term(expected_term)
            journal.reset_head(home / HEAD_FILE)
    except ComputeMeshError:
        journal.close()
        raise
    return journal


def check_home(home: Path, store: StateStore) -> None:
    """Raise `ConfigurationError` unless `home` and the shared `store` hold the same mesh, or are both new.

    This only reads, so a driver can call it before it campaigns.
    """
    pins, records, started = set[str](), 0, store.read_term() > 0
    if started:
        with store.read() as connection:
            pins = set(connection.scalars(sa.select(schema.authorities.c.pin)))
            records = connection.execute(sa.select(schema.leader.c.last_sequence)).scalar_one()
    directory = home / "driver"
    if not has_authority(home):
        if pins or records:
            raise ConfigurationError(
                f"The database {store.name} holds a mesh, but {home} does not have its CA. To add this machine as a "
                "driver, run `mesh drivers add` on a driver of that mesh. For a new mesh, use an empty database."
            )
    elif not pins and not records:
        # A first start can be interrupted after it has created the CA.
        if not started or (directory / "identity.json").exists():
            raise ConfigurationError(
                f"{home} belongs to an existing mesh, but the database {store.name} is empty. Starting with it would "
                "lose all nodes, users and jobs. Check the URL, or copy the state there with `mesh state move`."
            )
    elif pins.isdisjoint(_read_pins(directory)) and not _has_issued_identity(store, directory):
        raise ConfigurationError(
            f"The database {store.name} holds another mesh than {home}: their CAs differ. Check the URL and --home."
        )


def register_authority(store: StateStore, pin: str) -> None:
    """Record that the CA with the fingerprint `pin` belongs to the mesh in `store`."""
    with store.write() as connection:
        insert_missing(connection, schema.authorities, [{"pin": pin}])


def _read_pins(directory: Path) -> set[str]:
    with suppress(OSError, ValueError):
        return set(map(fingerprint, x509.load_pem_x509_certificates((directory / "authority.crt").read_bytes())))
    return set()


def _has_issued_identity(store: StateStore, directory: Path) -> bool:
    """Return whether the journal lists the driver's certificate. An earlier version did not register its CA."""
    try:
        digest = certificate_digest(load_identity(directory).certificate.read_bytes())
    except (OSError, ValueError, ComputeMeshError):
        return False
    return any(issued.digest == digest for issued in Journal(store).replay(ClusterState()).certificates.values())


def has_authority(home: Path) -> bool:
    """Return whether `home` has the CA of a mesh."""
    return any((home / "driver").glob("authority.*"))


@dataclass(frozen=True)
class RecoveryPlan:
    """The changes that a recovery makes."""

    unreadable: bool = False
    """Whether the journal is replaced by an empty one."""
    retained: tuple[str, ...] = ()
    """Role and name of each holder that keeps its access."""
    revoked_serials: tuple[int, ...] = ()
    revoked_tokens: tuple[str, ...] = ()
    removed_nodes: tuple[str, ...] = ()
    revoked_api_keys: tuple[str, ...] = ()

    def describe(self) -> str:
        """Return the plan as text for the administrator."""
        lines = ["The journal cannot be read. It will be moved to driver/damaged-journal-*."] if self.unreadable else []
        if self.retained:
            lines.append("These nodes and users will have access, even if you revoked them since this state was saved:")
            lines.extend(f"  {holder}" for holder in self.retained)
            lines.append("To exclude one, run this command with --revoke NAME.")
        else:
            lines.append("No node or user will have access. Each needs a new token.")
        lines.append("All tokens and API keys will be revoked. The certificates on this machine will be replaced.")
        return "\n".join(lines)


def plan_recovery(home: Path, revoke: Collection[str] = (), url: str = "") -> RecoveryPlan:
    """Return the plan to recover the journal in `home` or at `url`, and to revoke the names in `revoke`.

    Raises
    ------
    ConfigurationError
        If `home` has no mesh, the journal is incompatible, or a name in `revoke` is not in a readable journal.
    """
    if not has_authority(home):
        raise ConfigurationError(f"{home / 'driver'} has no CA. Restore it from a backup, or use another --home.")
    try:
        with closing(StateStore(url or home / JOURNAL_FILE, migrate=not url)) as store:
            if url:
                check_home(home, store)
            state = Journal(store).replay(ClusterState())
    except UnusableJournalError:  # An incompatible journal is intact, and another version can still use it.
        if url:
            raise ConfigurationError("The journal is damaged. Run `mesh restore` with an empty database.") from None
        return RecoveryPlan(unreadable=True)
    if unknown := set(revoke) - {issued.name for issued in state.certificates.values()} - set(state.nodes):
        raise ConfigurationError(
            f"The journal does not contain {', '.join(sorted(unknown))}. Check the spelling, or omit the name. "
            "A name that is not in the journal has no access."
        )
    # The missing records may have revoked copies of the driver's own certificates, or used up any token.
    excluded, valid = RESERVED_NAMES.union(revoke), state.allowlist().valid
    retained = {
        serial: issued
        for serial, issued in state.certificates.items()
        if issued.digest in valid and issued.name not in excluded and issued.expires > time.time()
    }
    return RecoveryPlan(
        retained=tuple(sorted({f"{issued.role} {issued.name}" for issued in retained.values()})),
        revoked_serials=tuple(state.certificates.keys() - retained.keys()),
        revoked_tokens=tuple(state.tokens),
        removed_nodes=tuple(name for name in state.nodes if name in revoke),
        revoked_api_keys=tuple(state.api_keys),
    )


def apply_recovery(home: Path, plan: RecoveryPlan, url: str = "", command: str = "mesh recover") -> None:
    """Apply `plan`. The head file is written last, so the driver refuses to start after an interrupted recovery.

    Raises
    ------
    ConfigurationError
        The files in `home` cannot be written.
    """
    try:
        (home / HEAD_FILE).unlink(missing_ok=True)
        if plan.unreadable:
            archive = Path(tempfile.mkdtemp(prefix="damaged-journal-", dir=home / "driver"))
            for file in list(home.glob(f"{JOURNAL_FILE}*")):
                file.rename(archive / file.name)
        with closing(StateStore(url or home / JOURNAL_FILE)) as store:
            store.start_term()
            journal = Journal(store)
            events = EventLog(journal)
            with events.transaction():
                _record_plan(events, plan, command)
            journal.reset_head(home / HEAD_FILE)
    except (OSError, SQLAlchemyError, StoreUnavailableError) as error:
        raise ConfigurationError(
            f"Cannot write to {home} ({get_cause(error)}). Fix this and run `{command}` again."
        ) from None


def _record_plan(events: EventLog, plan: RecoveryPlan, command: str) -> None:
    def record(kind: str, text: str, node: str = "", **data: object) -> None:
        events.record(kind, f"{text} by `{command}`", node, actor=LOCAL_ADMIN, **data)

    record(
        "certificates-revoked", "Certificates were revoked", serials=[str(serial) for serial in plan.revoked_serials]
    )
    for identifier in plan.revoked_tokens:
        record("token-revoked", f"Token {identifier} was revoked", identifier=identifier)
    for identifier in plan.revoked_api_keys:
        record("api-key-revoked", f"API key {identifier} was revoked", identifier=identifier)
    for name in plan.removed_nodes:
        record("node-removed", f"{name} was removed", name)
    record("journal-recovered", "The journal was recovered", retained=plan.retained)
