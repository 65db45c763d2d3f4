"""Stores the available and used resources of each node per hour.

Durations come from the agent's monotonic clock. The wall clock only selects the hour.

Each sample counts exactly once. An agent retains its samples until the driver confirms that they are on disk, and
resends them after a reconnect. A sample is identified by its sequence number and by the agent's *incarnation*, a number
that increases with each agent start.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, fields, replace
from operator import add, attrgetter
from pathlib import Path

from computemesh.driver.state.database import IncompatibleSchemaError, open_database
from computemesh.exceptions import ConfigurationError
from computemesh.models.node import NodeInfo, Sample

HOUR = 3600
MAX_SAMPLE_AGE = 900.0
"""Seconds by which a sample's timestamp may lag the driver's clock and still be trusted."""

SCHEMA_VERSION = 2
_SCHEMA = """
CREATE TABLE usage (
    hour INTEGER NOT NULL,
    node TEXT NOT NULL,
    site TEXT NOT NULL,
    pools TEXT NOT NULL,
    gpu TEXT NOT NULL,
    available REAL NOT NULL,
    cores_available REAL NOT NULL,
    cores_used REAL NOT NULL,
    gpus_available REAL NOT NULL,
    gpus_used REAL NOT NULL,
    PRIMARY KEY (hour, node, site, pools, gpu)
) WITHOUT ROWID;
CREATE TABLE last_samples (
    node TEXT PRIMARY KEY,
    incarnation INTEGER NOT NULL,
    sequence INTEGER NOT NULL
) WITHOUT ROWID;
"""
_SUMS = "SUM(available), SUM(cores_available), SUM(cores_used), SUM(gpus_available), SUM(gpus_used)"


@dataclass(frozen=True, slots=True)
class UsageKey:
    """The primary key of a usage row."""

    hour: int
    """Unix time of the start of the hour."""
    node: str
    site: str
    pools: str
    """Comma-separated names."""
    gpu: str
    """GPU model, or an empty string."""


@dataclass(frozen=True, slots=True)
class Usage:
    """Resource time in node-seconds (`available`), core-seconds and GPU-seconds."""

    available: float = 0.0
    cores_available: float = 0.0
    cores_used: float = 0.0
    gpus_available: float = 0.0
    gpus_used: float = 0.0

    def __add__(self, other: Usage) -> Usage:
        return Usage(*map(add, _usage_values(self), _usage_values(other)))


# These run for every sample, and `dataclasses.astuple` is fifty times slower.
_usage_values = attrgetter(*(field.name for field in fields(Usage)))
_key_values = attrgetter(*(field.name for field in fields(UsageKey)))


def compute_usage(sample: Sample, info: NodeInfo) -> Usage:
    """Return the usage during one sample. `cpu_mesh` is a percentage of all CPUs, not only of the shared cores."""
    if not sample.available or sample.seconds <= 0:
        return Usage()
    seconds, cpus = sample.seconds, info.cpus or info.cores
    gpus = len(info.gpus)
    return Usage(
        available=seconds,
        cores_available=info.cores * seconds,
        cores_used=min(info.cores, sample.cpu_mesh / 100 * cpus) * seconds,
        gpus_available=gpus * seconds,
        gpus_used=sum(min(100.0, gpu.load) / 100 for gpu in sample.gpus[:gpus]) * seconds,
    )


def build_usage_key(sample: Sample, info: NodeInfo, now: float) -> UsageKey:
    """Return the row key for a sample. An implausible timestamp is replaced with the driver's time `now`."""
    timestamp = sample.time if now - MAX_SAMPLE_AGE <= sample.time <= now else now
    gpu = info.gpus[0].name if info.gpus else ""
    return UsageKey(int(timestamp // HOUR) * HOUR, info.name, info.site, ",".join(info.pools), gpu)


class UsageStore:
    """Accumulates samples in memory, and flushes them to SQLite."""

    def __init__(self, file: Path) -> None:
        try:
            self._file, self._database = file, open_database(file, _SCHEMA, SCHEMA_VERSION)
        except IncompatibleSchemaError as error:
            raise IncompatibleSchemaError(
                f"The usage store {file} was written by another version of ComputeMesh ({error}). Run that version, "
                f"or move {file}* to another directory to start with an empty usage history."
            ) from None
        except (sqlite3.Error, OSError) as error:
            raise ConfigurationError(
                f"Cannot open the usage store {file} ({error}). Restore it from a backup, "
                "or move it to another directory to start with an empty usage history."
            ) from None
        self._last_samples: dict[str, tuple[int, int]] = {
            node: (incarnation, sequence)
            for node, incarnation, sequence in self._database.execute("SELECT * FROM last_samples")
        }
        sums = self._database.execute(f"SELECT {_SUMS} FROM usage").fetchone()  # noqa: S608 - constant
        self.total = Usage(*(amount or 0.0 for amount in sums))
        """The sum of stored and pending usage."""
        self._pending: dict[UsageKey, Usage] = defaultdict(Usage)
        self._changed: set[str] = set()
        self._received: dict[str, int] = {}  # number of each node's last heartbeat
        self._persisted: dict[str, int] = {}  # the same, as of the last flush

    def reset_sequence(self, node: str) -> None:
        """Forget a node's heartbeat sequence, which restarts with each connection."""
        self._received.pop(node, None)
        self._persisted.pop(node, None)

    def add_samples(
        self, info: NodeInfo, incarnation: int, sequence: int, samples: Iterable[Sample], now: float
    ) -> None:
        """Add the samples of heartbeat number `sequence`, skipping duplicates."""
        last_sample = self._last_samples.get(info.name, (0, 0))
        for sample in samples:
            if sample.sequence and (incarnation, sample.sequence) <= last_sample:
                continue
            last_sample = max(last_sample, (incarnation, sample.sequence))
            amount = compute_usage(sample, info)
            if amount.available:
                key = build_usage_key(sample, info, now)
                self._pending[key] = self._pending[key] + amount
                self.total = self.total + amount
        self._last_samples[info.name] = last_sample
        self._changed.add(info.name)
        self._received[info.name] = sequence

    def flush(self) -> None:
        """Write pending usage in one transaction."""
        if not self._changed:
            return
        with self._database:
            self._database.executemany(
                "INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET "
                "available = available + excluded.available, "
                "cores_available = cores_available + excluded.cores_available, "
                "cores_used = cores_used + excluded.cores_used, "
                "gpus_available = gpus_available + excluded.gpus_available, "
                "gpus_used = gpus_used + excluded.gpus_used",
                [(*_key_values(key), *_usage_values(amount)) for key, amount in self._pending.items()],
            )
            self._database.executemany(
                "INSERT OR REPLACE INTO last_samples VALUES (?, ?, ?)",
                [(node, *self._last_samples[node]) for node in self._changed],
            )
        self._pending.clear()
        self._changed.clear()
        self._persisted = dict(self._received)

    def persisted_sequence(self, node: str) -> int:
        """Return the number of the node's last heartbeat whose samples are on disk."""
        return self._persisted.get(node, 0)

    def rows(self, since: float = 0.0, by: str = "node") -> list[tuple[UsageKey, Usage]]:
        """Return the usage since a Unix time, aggregated for a summary by node, pool, site or day.

        A large mesh has a million rows per month, so the key's hour and node are cleared unless `by` needs them. This
        method can run in another thread. It may then miss rows that are being flushed.
        """
        hour = "hour" if by == "day" else "0"
        node = "node" if by == "node" else "''"
        query = (
            f"SELECT {hour}, {node}, site, pools, gpu, {_SUMS} FROM usage WHERE hour >= ? "  # noqa: S608 - constant
            "GROUP BY 1, 2, 3, 4, 5"
        )
        with closing(sqlite3.connect(self._file)) as database:
            stored = [(UsageKey(*row[:5]), Usage(*row[5:])) for row in database.execute(query, (since,))]
        pending = [(key, amount) for key, amount in list(self._pending.items()) if key.hour >= since]
        return stored + [
            (replace(key, hour=key.hour if by == "day" else 0, node=key.node if by == "node" else ""), amount)
            for key, amount in pending
        ]

    def prune(self, before: float) -> None:
        """Delete the hours that started before a Unix time."""
        with self._database:
            self._database.execute("DELETE FROM usage WHERE hour < ?", (before,))

    def close(self) -> None:
        """Flush and close the database."""
        self.flush()
        self._database.close()
