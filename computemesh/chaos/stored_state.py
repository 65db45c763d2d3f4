"""Compares the shared database after a chaos run with the responses that the clients received.

The checks read the tables with SQL, so they do not depend on a driver's view of its own state.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import pairwise
from pathlib import Path

import msgspec

from computemesh.models.batch import TaskState
from computemesh.models.credits import ISSUER_ACCOUNT, RESERVE_SUFFIX, TransferKind
from computemesh.testing.services import USER, PostgresServer

PRICE, PAYOUT = 10, 8
"""Credits for each batch task."""

# Only the journal has a column for the term, and the driver fills it. These triggers cover all tables
# except that of the lease, which all drivers write.
_RECORD_WRITERS = """
CREATE SCHEMA chaos;
CREATE TABLE chaos.writes (sequence bigserial, term bigint, address text);
CREATE FUNCTION chaos.record_write() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
    INSERT INTO chaos.writes (term, address) SELECT term, host(inet_client_addr()) FROM public.leader;
    RETURN NULL;
END $$;
SELECT format(
    'CREATE TRIGGER chaos AFTER INSERT OR UPDATE OR DELETE ON %I FOR EACH ROW EXECUTE FUNCTION chaos.record_write()',
    tablename
) FROM pg_tables WHERE schemaname = 'public' AND tablename <> 'election' \\gexec
"""
_QUERIES = {
    "records": """SELECT sequence, term, kind, text, coalesce(data::json #>> '{token,name}', '') AS token
        FROM records ORDER BY sequence""",
    "writers": "SELECT term, address FROM chaos.writes GROUP BY term, address ORDER BY min(sequence)",
    "tasks": """SELECT job, name, position, state, result FROM job_tasks JOIN jobs ON id = job
        ORDER BY number, position""",
    "transfers": "SELECT kind, source, destination, amount, job, task, note FROM credit_transfers ORDER BY sequence",
    "accounts": "SELECT name, balance FROM credit_accounts",
}


class Outcome(Enum):
    """The response to a write."""

    ACKNOWLEDGED = auto()
    REFUSED = auto()
    """The error stated that the request was not processed."""
    UNKNOWN = auto()


_ALLOWED_COUNTS = {Outcome.ACKNOWLEDGED: (1,), Outcome.REFUSED: (0,), Outcome.UNKNOWN: (0, 1)}


@dataclass(slots=True)
class History:
    """The responses that the clients received."""

    tokens: dict[str, Outcome] = field(default_factory=dict)
    """By the token's name."""
    grants: dict[str, Outcome] = field(default_factory=dict)
    """By the grant's note."""
    jobs: dict[str, Outcome] = field(default_factory=dict)
    """By the batch job's name."""
    results: dict[str, list[str]] = field(default_factory=dict)
    """The JSON results of each finished batch job, by its name."""

    def count_acknowledged(self) -> int:
        """Return the number of acknowledged writes of all kinds."""
        return [*self.tokens.values(), *self.grants.values(), *self.jobs.values()].count(Outcome.ACKNOWLEDGED)


@dataclass(frozen=True, slots=True)
class RecordRow:
    """A record of the journal. `token` is the name of the token that it creates, if any."""

    sequence: int
    term: int
    kind: str
    text: str = ""
    token: str = ""


@dataclass(frozen=True, slots=True)
class WriterRow:
    """An IP address from which PostgreSQL committed a write during a term."""

    term: int
    address: str


@dataclass(frozen=True, slots=True)
class TaskRow:
    """A batch task. `job` and `name` are the ID and the name of its job."""

    job: str
    name: str
    position: int
    state: str
    result: str


@dataclass(frozen=True, slots=True)
class TransferRow:
    """An entry of the ledger."""

    kind: str
    source: str
    destination: str
    amount: int
    job: str = ""
    task: int | None = None
    note: str = ""


@dataclass(frozen=True, slots=True)
class AccountRow:
    """The stored balance of an account."""

    name: str
    balance: int


@dataclass(slots=True)
class StoredState:
    """The contents of the database, in the order in which they were written."""

    records: list[RecordRow]
    writers: list[WriterRow]
    tasks: list[TaskRow]
    transfers: list[TransferRow]
    accounts: list[AccountRow]


def record_writers(database: PostgresServer) -> None:
    """Make PostgreSQL record the current term and the client's address with each later write."""
    database.execute(_RECORD_WRITERS, USER)


def read_state(database: PostgresServer, copy: Path) -> StoredState:
    """Read one snapshot of the database. Also save it as JSON in the file `copy`."""
    template = "'{}', (SELECT coalesce(json_agg(r), '[]') FROM ({}) r)"
    fields = (template.format(name, query) for name, query in _QUERIES.items())
    text = database.execute(f"SELECT json_build_object({', '.join(fields)})", USER)
    copy.write_text(text, "utf-8")
    return msgspec.json.decode(text, type=StoredState)


def find_violations(state: StoredState, history: History) -> list[str]:
    """Describe all violated invariants. All batch jobs must have finished."""
    return [*_check_writes(state, history), *_check_terms(state), *_check_tasks(state, history), *_check_ledger(state)]


def _check_writes(state: StoredState, history: History) -> Iterator[str]:
    tokens = Counter(record.token for record in state.records if record.kind == "token-created")
    grants = Counter(transfer.note for transfer in state.transfers if transfer.kind == TransferKind.GRANT)
    jobs = Counter(task.name for task in state.tasks if task.position == 0)
    for kind, outcomes, counts in (
        ("token", history.tokens, tokens),
        ("grant", history.grants, grants),
        ("job", history.jobs, jobs),
    ):
        for name, outcome in outcomes.items():
            if counts[name] not in _ALLOWED_COUNTS[outcome]:
                yield f"the {outcome.name.lower()} {kind} {name} is stored {counts[name]} times"


def _check_terms(state: StoredState) -> Iterator[str]:
    for previous, record in pairwise(state.records):
        if record.term < previous.term:
            yield f"record {record.sequence} has term {record.term}, but follows a record of term {previous.term}"
        if record.sequence != previous.sequence + 1:
            yield f"the journal has a gap between the records {previous.sequence} and {record.sequence}"
    for term, count in Counter(record.term for record in state.records if record.kind == "driver-started").items():
        if count > 1:
            yield f"term {term} was started {count} times"
    addresses: defaultdict[int, list[str]] = defaultdict(list)
    for writer in state.writers:
        addresses[writer.term].append(writer.address)
    for term, writers in addresses.items():
        if len(writers) > 1:
            yield f"the database accepted writes from {' and '.join(writers)} in term {term}"
    if unobserved := {record.term for record in state.records if record.term > state.records[0].term} - set(addresses):
        yield f"the triggers recorded no write in term {min(unobserved)}"


def _check_tasks(state: StoredState, history: History) -> Iterator[str]:
    payments: defaultdict[tuple[str, int | None], list[tuple[str, int]]] = defaultdict(list)
    for transfer in state.transfers:
        if transfer.kind in (TransferKind.PAYOUT, TransferKind.FEE):
            payments[transfer.job, transfer.task].append((transfer.kind, transfer.amount))
    results = defaultdict(list)
    for task in state.tasks:
        results[task.name].append(task.result)
        paid = sorted(payments.pop((task.job, task.position), []))
        if task.state != TaskState.SUCCEEDED:
            yield f"task {task.position} of {task.name} is {task.state}"
        elif paid != [(TransferKind.FEE, PRICE - PAYOUT), (TransferKind.PAYOUT, PAYOUT)]:
            yield f"task {task.position} of {task.name} has the payments {paid}"
    for job, position in payments:
        yield f"the unknown task {position} of {job} was paid"
    for name, received in history.results.items():
        if results[name] != received:
            yield f"the client received the results {received} of {name}, but {results[name]} are stored"


def _check_ledger(state: StoredState) -> Iterator[str]:
    sums: Counter[str] = Counter()
    for transfer in state.transfers:
        sums[transfer.source] -= transfer.amount
        sums[transfer.destination] += transfer.amount
    balances = Counter({account.name: account.balance for account in state.accounts})
    if total := balances.total():
        yield f"the balances add up to {total} instead of 0"
    for name in sorted({*sums, *balances}):
        if balances[name] != sums[name]:
            yield f"{name} has the balance {balances[name]}, but its transfers add up to {sums[name]}"
        if balances[name] < 0 and name != ISSUER_ACCOUNT:
            yield f"{name} has the negative balance {balances[name]}"
        if balances[name] > 0 and name.endswith(RESERVE_SUFFIX):
            yield f"{name} still holds {balances[name]} credits"
