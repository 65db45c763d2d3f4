"""Fetches task output from workers for the dashboard's task page."""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from dask.typing import Key
from distributed.scheduler import Scheduler

from computemesh.runtime.output import MAX_LOG_CHARACTERS, parse_log_event
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_SOURCES = 10_000
MAX_CACHED_LOGS = 100
"""Fetched logs are cached, so that they remain readable after their worker leaves."""
MAX_ATTEMPTS = 5
"""Number of recent attempts to show per task."""
MAX_OLD_LOG_CHARACTERS = 2_000
"""Limit for each attempt except the last."""
MAX_PREFETCHES = 10
"""If many tasks fail together, a few logs are enough to show the cause."""
FETCH_TIMEOUT = 2.0
ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
OVERWRITTEN_TEXT = re.compile(r"[^\n]*\r(?=[^\r\n])")
"""Text before a carriage return, as written by progress bars."""


class LogStatus(Enum):
    """Availability of a log on its worker."""

    AVAILABLE = "available"
    UNREACHABLE = "unreachable"
    EVICTED = "evicted"
    """The worker discarded the log to store newer ones."""
    LOST = "lost"
    """The worker has left."""


@dataclass(frozen=True, slots=True)
class AttemptLog:
    """The output of one attempt."""

    node: str
    text: str
    """The end of the output. It comes from the cache unless the log is `AVAILABLE`."""
    state: LogStatus = LogStatus.AVAILABLE


@dataclass(frozen=True, slots=True)
class LogSource:
    """The worker that stores the output of an attempt."""

    key: Key
    node: str
    address: str


def strip_terminal_codes(text: str) -> str:
    """Remove ANSI escape sequences and overwritten text."""
    return OVERWRITTEN_TEXT.sub("", ANSI_ESCAPE.sub("", text))


def format_logs(logs: Sequence[AttemptLog]) -> str:
    """Join the logs of a task's attempts, oldest first. If there are several, each gets a heading."""
    sections = []
    for number, log in enumerate(logs, 1):
        limit = MAX_LOG_CHARACTERS if number == len(logs) else MAX_OLD_LOG_CHARACTERS
        text = strip_terminal_codes(log.text)[-limit:]
        lines = [f"[{log.node}, {number} of {len(logs)}]\n"] if len(logs) > 1 else []
        lines += [text, "\n" if text and not text.endswith("\n") and number < len(logs) else ""]
        if notice := _describe_gap(log):
            lines += ["\n" if text and not text.endswith("\n") else "", f"[{notice}]\n"]
        sections.append("".join(lines))
    return "".join(sections)


def _describe_gap(log: AttemptLog) -> str:
    subject = "Any further output" if log.text else "The output"
    match log.state:
        case LogStatus.AVAILABLE:
            return ""
        case LogStatus.UNREACHABLE:
            return f"{subject} is unavailable: {log.node} is not responding"
        case LogStatus.EVICTED:
            return f"{subject} is no longer stored on {log.node}"
        case LogStatus.LOST:
            return f"{subject} was lost with the worker of {log.node}"


class TaskLogFetcher:
    """Tracks which attempts have output, and fetches it on request."""

    def __init__(self, scheduler: Scheduler, duplicates: DuplicateAttempts) -> None:
        self._scheduler, self._duplicates = scheduler, duplicates
        self._sources: OrderedDict[int, LogSource] = OrderedDict()
        """By run ID, oldest first."""
        self._cache: OrderedDict[int, str] = OrderedDict()
        self._prefetches: set[asyncio.Future[AttemptLog]] = set()

    def register_source(self, message: object) -> None:
        """Handle a worker's event that an attempt has written its first output."""
        key, run_id = parse_log_event(message) or ("", -1)
        ts = self._scheduler.tasks.get(key)
        if ts is None or run_id in self._sources:
            return
        addresses = {active_id: address for address, active_id in self._duplicates.get_run_ids(ts).items()}
        ws = self._scheduler.workers.get(addresses.get(run_id, ""))
        if ws is not None:
            self._sources[run_id] = LogSource(key, str(ws.name), ws.address)
            if len(self._sources) > MAX_SOURCES:
                self._sources.popitem(last=False)

    def prefetch(self, run_id: int) -> None:
        """Cache the log of a failed attempt, because its node may leave before a user opens it."""
        source = self._sources.get(run_id)
        if source is not None and len(self._prefetches) < MAX_PREFETCHES:
            future = asyncio.ensure_future(self._fetch_attempt(run_id, source))
            self._prefetches.add(future)
            future.add_done_callback(self._prefetches.discard)

    async def fetch(self, key: Key) -> str:
        """Return the recent output of a task."""
        sources = [(run_id, source) for run_id, source in self._sources.items() if source.key == key]
        return format_logs(
            await asyncio.gather(*(self._fetch_attempt(run_id, source) for run_id, source in sources[-MAX_ATTEMPTS:]))
        )

    async def _fetch_attempt(self, run_id: int, source: LogSource) -> AttemptLog:
        cached = self._cache.get(run_id, "")
        if source.address not in self._scheduler.workers:
            return AttemptLog(source.node, cached, LogStatus.LOST)
        try:
            async with asyncio.timeout(FETCH_TIMEOUT):
                response = await self._scheduler.rpc(source.address).mesh_task_log(key=source.key, run=run_id)
        except Exception as error:  # a network error or a closing worker
            logger.info("Cannot fetch the output of %s from %s: %r", source.key, source.node, error)
            return AttemptLog(source.node, cached, LogStatus.UNREACHABLE)
        if not response:
            return AttemptLog(source.node, cached, LogStatus.EVICTED)
        self._cache[run_id] = text = str(response["text"])
        self._cache.move_to_end(run_id)
        if len(self._cache) > MAX_CACHED_LOGS:
            self._cache.popitem(last=False)
        return AttemptLog(source.node, text)
