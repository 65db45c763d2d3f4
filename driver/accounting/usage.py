"""Stores the available and used resources of each node per hour, and the core time of each user.

Durations come from the agent's monotonic clock. The wall clock only selects the hour.

Each sample counts exactly once. An agent retains its samples until the driver confirms that they are on disk, and
resends them after a reconnect. A sample is identified by its sequence number and by the agent's *incarnation*, a number
that increases with each agent start.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from operator import add

import msgspec
import sqlalchemy as sa
from msgspec.structs import astuple

from computemesh.driver.state import schema
from computemesh.driver.state.store import StateStore, upsert
from computemesh.models.node import NodeInfo, Sample
from computemesh.security.credentials import NAME_PATTERN

HOUR = 3600
MAX_SAMPLE_AGE = 900.0
"""Seconds by which a sample's timestamp may lag the driver's clock and still be trusted."""
MAX_USERS_PER_SAMPLE = 256
FLUSH_BATCH_SIZE = 250
"""Nodes per transaction. The event loop's writes wait for at most one transaction of a flush."""


# Each sample creates a key and several sums. A struct is much faster to create than a frozen dataclass.
class UsageKey(msgspec.Struct, frozen=True, gc=False):
    """The primary key of a usage row."""

    hour: int
    """Unix time of the start of the hour."""
    node: str
    site: str
    pools: str
    """Comma-separated names."""
    gpu: str
    """GPU model, or an empty string."""


class Usage(msgspec.Struct, frozen=True, gc=False):
    """Resource time in node-seconds (`available`), core-seconds and GPU-seconds."""

    available: float = 0.0
    cores_available: float = 0.0
    cores_used: float = 0.0
    gpus_available: float = 0.0
    gpus_used: float = 0.0

    def __add__(self, other: Usage) -> Usage:
        return Usage(*map(add, astuple(self), astuple(other)))


_USAGE_FIELDS, _KEY_FIELDS = Usage.__struct_fields__, UsageKey.__struct_fields__
_SUMS = [sa.func.sum(schema.usage.c[name]) for name in _USAGE_FIELDS]


def compute_usage(sample: Sample, info: NodeInfo) -> Usage:
    """Return the usage during one sample. `cpu_mesh` is a percentage of all CPUs, not only of the shared cores."""
    if not sample.available or sample.seconds <= 0:
        return Usage()
    seconds, cpus = min(sample.seconds, HOUR), info.cpus or info.cores
    gpus = len(info.gpus)
    return Usage(
        available=seconds,
        cores_available=info.cores * seconds,
        cores_used=min(info.cores, max(0.0, sample.cpu_mesh) / 100 * cpus) * seconds,
        gpus_available=gpus * seconds,
        gpus_used=sum(min(100.0, gpu.load) / 100 for gpu in sample.gpus[:gpus]) * seconds,
    )


def split_by_user(sample: Sample, cores_used: float) -> dict[str, float]:
    """Divide the core-seconds of a sample among its users. The parts add up to at most `cores_used`.

    The agent is not trusted. Invalid names, percentages that are not positive and excess entries are ignored.
    """
    percentages: dict[str, float] = defaultdict(float)
    for name, percent in sample.user_cpu[:MAX_USERS_PER_SAMPLE]:
        if percent > 0 and NAME_PATTERN.fullmatch(name):
            percentages[name] += min(percent, 100.0)
    total = max(sum(percentages.values()), sample.cpu_mesh)
    return {name: cores_used * percent / total for name, percent in percentages.items() if cores_used > 0}


def build_usage_key(sample: Sample, info: NodeInfo, now: float) -> UsageKey:
    """Return the row key for a sample. An implausible timestamp is replaced with the driver's time `now`."""
    timestamp = sample.time if now - MAX_SAMPLE_AGE <= sample.time <= now else now
    gpu = info.gpus[0].name if info.gpus else ""
    return UsageKey(int(timestamp // HOUR) * HOUR, info.name, info.site, ",".join(info.pools), gpu)


@dataclass(slots=True)
class _Heartbeats:
    """Heartbeat numbers of one connection."""

    received: int = 0
    persisted: int = 0


@dataclass(slots=True)
class _Pending:
    """The usage of one node that is not on disk yet."""

    usage: dict[UsageKey, Usage] = field(default_factory=lambda: defaultdict(Usage))
    users: dict[tuple[int, str], float] = field(default_factory=lambda: defaultdict(float))
    """Core-seconds by hour and user."""

    def merge(self, other: _Pending) -> None:
        for key, amount in other.usage.items():
            self.usage[key] += amount
        for hour_and_user, cores in other.users.items():
            self.users[hour_and_user] += cores


class UsageStore:
    """Accumulates samples in memory, and flushes them to the state store.

    `flush`, `prune`, `rows` and `user_rows` block. Call them in a thread.

    Parameters
    ----------
    store : StateStore
        The database.
    get_users : callable
        Returns the names of the mesh's users. Other names are not stored, so a node cannot add rows without limit. It
        is called in the thread of `flush`.
    """

    def __init__(self, store: StateStore, get_users: Callable[[], Collection[str]]) -> None:
        self._store, self._get_users = store, get_users
        with store.read() as connection:
            self._last_samples: dict[str, tuple[int, int]] = {
                row.node: (row.incarnation, row.sequence) for row in connection.execute(sa.select(schema.last_samples))
            }
            sums = connection.execute(sa.select(*_SUMS)).one()
        self.total = Usage(*(amount or 0.0 for amount in sums))
        """The sum of stored and pending usage."""
        self._pending: dict[str, _Pending] = defaultdict(_Pending)
        self._heartbeats: dict[str, _Heartbeats] = defaultdict(_Heartbeats)
        self._lock = threading.Lock()  # protects the dictionaries, and is never held during I/O
        self._flush_lock = threading.Lock()

    def reset_sequence(self, node: str) -> None:
        """Forget a node's heartbeat sequence, which restarts with each connection."""
        with self._lock:
            self._heartbeats.pop(node, None)

    def add_samples(
        self, info: NodeInfo, incarnation: int, sequence: int, samples: Iterable[Sample], now: float
    ) -> None:
        """Add the samples of heartbeat number `sequence`, skipping duplicates."""
        with self._lock:
            pending = self._pending[info.name]
            last_sample = self._last_samples.setdefault(info.name, (0, 0))
            for sample in samples:
                if sample.sequence and (incarnation, sample.sequence) <= last_sample:
                    continue
                last_sample = max(last_sample, (incarnation, sample.sequence))
                amount = compute_usage(sample, info)
                if amount.available:
                    key = build_usage_key(sample, info, now)
                    pending.usage[key] += amount
                    self.total += amount
                    for user, cores in split_by_user(sample, amount.cores_used).items():
                        pending.users[key.hour, user] += cores
            self._last_samples[info.name] = last_sample
            self._heartbeats[info.name].received = sequence

    def flush(self) -> None:
        """Write pending usage. If a write fails, its usage stays pending."""
        with self._flush_lock:
            with self._lock:
                nodes = list(self._pending)
            users = self._get_users() if nodes else ()
            for start in range(0, len(nodes), FLUSH_BATCH_SIZE):
                self._flush_nodes(nodes[start : start + FLUSH_BATCH_SIZE], users)

    def _flush_nodes(self, nodes: list[str], users: Collection[str]) -> None:
        with self._lock:
            batch = {node: self._pending.pop(node) for node in nodes}
            last_samples = {node: self._last_samples[node] for node in nodes}
            # A node that reconnects during the write gets a new object, which this flush does not acknowledge.
            heartbeats = [(self._heartbeats[node], self._heartbeats[node].received) for node in nodes]
        combined = _Pending()
        for pending in batch.values():
            pending.users = defaultdict(float, {key: cores for key, cores in pending.users.items() if key[1] in users})
            combined.merge(pending)
        try:
            self._write(combined, last_samples)
        except BaseException:
            with self._lock:
                for node, pending in batch.items():
                    self._pending[node].merge(pending)
            raise
        for numbers, received in heartbeats:
            numbers.persisted = received

    def _write(self, pending: _Pending, last_samples: dict[str, tuple[int, int]]) -> None:
        usage_rows = [
            dict(zip(_KEY_FIELDS + _USAGE_FIELDS, astuple(key) + astuple(amount), strict=True))
            for key, amount in pending.usage.items()
        ]
        user_rows = [{"hour": hour, "name": name, "cores_used": cores} for (hour, name), cores in pending.users.items()]
        sample_rows = [
            {"node": node, "incarnation": incarnation, "sequence": sequence}
            for node, (incarnation, sequence) in last_samples.items()
        ]
        with self._store.write() as connection:
            upsert(connection, schema.usage, usage_rows, accumulate=True)
            upsert(connection, schema.user_usage, user_rows, accumulate=True)
            upsert(connection, schema.last_samples, sample_rows)

    def persisted_sequence(self, node: str) -> int:
        """Return the number of the node's last heartbeat whose samples are on disk."""
        numbers = self._heartbeats.get(node)
        return numbers.persisted if numbers else 0

    def rows(self, since: float = 0.0, by: str = "node") -> list[tuple[UsageKey, Usage]]:
        """Return the flushed usage since a Unix time, aggregated for a summary by node, pool, site or day.

        A large mesh has a million rows per month, so the key's hour and node are cleared unless `by` needs them.
        """
        columns = schema.usage.c
        hour, node = [columns.hour] if by == "day" else [], [columns.node] if by == "node" else []
        groups = [*hour, *node, columns.site, columns.pools, columns.gpu]
        query = sa.select(*groups, *_SUMS).where(columns.hour >= since).group_by(*groups).order_by(*groups)
        with self._store.read() as connection:
            return [
                (
                    UsageKey(row.hour if hour else 0, row.node if node else "", row.site, row.pools, row.gpu),
                    Usage(*row[len(groups) :]),
                )
                for row in connection.execute(query)
            ]

    def user_rows(self, since: float = 0.0) -> dict[str, float]:
        """Return the flushed core-seconds of each user since a Unix time."""
        columns = schema.user_usage.c
        query = sa.select(columns.name, sa.func.sum(columns.cores_used)).where(columns.hour >= since)
        with self._store.read() as connection:
            return {row[0]: row[1] for row in connection.execute(query.group_by(columns.name))}

    def prune(self, before: float) -> None:
        """Delete the hours that started before a Unix time."""
        for table in (schema.user_usage, schema.usage):
            self._store.delete(table, table.c.hour < before)
