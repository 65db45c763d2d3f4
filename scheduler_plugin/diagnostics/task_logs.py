"""What tasks have printed, asked of the workers that keep it, for whoever opens a task's page."""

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
from computemesh.scheduler_plugin.server.auth import ClientUsers

logger = logging.getLogger("computemesh.scheduler_plugin")

REMEMBERED = 10_000
"""Executions that have printed, of which it is known where and for whom."""
SHOWN = 100
"""Those whose text is kept here as it was shown last: their machines may go."""
EXECUTIONS = 5
"""Newest of one task that are shown."""
EARLIER = 2_000
"""Characters that are shown of each but the newest."""
SAVED_AT_ONCE = 10
"""Of many tasks that fail together a few tell why."""
ANSWER_SECONDS = 2.0
CONTROLS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
REWRITTEN = re.compile(r"[^\n]*\r(?=[^\r\n])")
"""What a progress bar has written over."""


class LogStatus(Enum):
    """What became of the text of an execution."""

    THERE = "there"
    SILENT = "silent"
    """Its worker does not answer just now."""
    FORGOTTEN = "forgotten"
    """Its worker has made room for what others printed."""
    GONE = "gone"
    """It went with its worker."""


@dataclass(frozen=True, slots=True)
class AttemptLog:
    """What is known of the text of one execution."""

    node: str
    text: str
    """Its end; where it is not `THERE`, as it was shown last."""
    state: LogStatus = LogStatus.THERE


@dataclass(frozen=True, slots=True)
class LogSource:
    """An execution that has printed."""

    key: Key
    node: str
    address: str
    """Its worker's."""
    users: frozenset[str]
    """For whom it ran when it began to print: a key may be another's later."""


def plain(text: str) -> str:
    """Return text for a terminal as it would stand there in the end, without colours."""
    return REWRITTEN.sub("", CONTROLS.sub("", text))


def page_of(parts: Sequence[AttemptLog]) -> str:
    """Return what a task's page shows of its executions, the oldest first; several stand under their nodes."""
    found = []
    for number, part in enumerate(parts, 1):
        text = plain(part.text)[-(MAX_LOG_CHARACTERS if number == len(parts) else EARLIER) :]
        lines = [f"[{part.node}, {number} of {len(parts)}]\n"] if len(parts) > 1 else []
        lines += [text, "\n" if text and not text.endswith("\n") and number < len(parts) else ""]
        if said := _missing(part):
            lines += ["\n" if text and not text.endswith("\n") else "", f"[{said}]\n"]
        found.append("".join(lines))
    return "".join(found)


def _missing(part: AttemptLog) -> str:
    else_ = " else" if part.text else ""
    match part.state:
        case LogStatus.THERE:
            return ""
        case LogStatus.SILENT:
            return f"{part.node} does not answer just now; what{else_} it printed is there"
        case LogStatus.FORGOTTEN:
            return f"What{else_} it printed on {part.node} is not kept any more"
        case LogStatus.GONE:
            return f"What{else_} it printed went with the worker of {part.node}"


class TaskLogFetcher:
    """The executions of one scheduler that have printed."""

    def __init__(self, scheduler: Scheduler, people: ClientUsers, shadows: DuplicateAttempts) -> None:
        self._scheduler, self._people, self._shadows = scheduler, people, shadows
        self._printers: OrderedDict[int, LogSource] = OrderedDict()
        """By Dask's number of the execution, the oldest first."""
        self._shown: OrderedDict[int, str] = OrderedDict()
        self._saving: set[asyncio.Future[AttemptLog]] = set()

    def register_source(self, message: object) -> None:
        """A worker says that an execution has begun to print."""
        key, run = parse_log_event(message) or ("", -1)
        ts = self._scheduler.tasks.get(key)
        if ts is None or run in self._printers:
            return
        # Only an execution that goes on is taken up: a user could name another's that has ended under the same key.
        address = next((address for address, number in self._shadows.get_run_ids(ts).items() if number == run), "")
        ws = self._scheduler.workers.get(address)
        if ws is not None:
            self._printers[run] = LogSource(key, str(ws.name), ws.address, self._people.find_direct_users(ts))
            if len(self._printers) > REMEMBERED:
                self._printers.popitem(last=False)

    def prefetch(self, run: int) -> None:
        """An execution has raised: its text is fetched now, for its machine may be gone when somebody wants it."""
        printer = self._printers.get(run)
        if printer is not None and len(self._saving) < SAVED_AT_ONCE:
            saving = asyncio.ensure_future(self._part(run, printer))
            self._saving.add(saving)
            saving.add_done_callback(self._saving.discard)

    async def page(self, key: Key, user: str) -> str:
        """Return what `user`, empty for an administrator, may read of what the newest executions of a task printed."""
        printers = [
            (run, each)
            for run, each in self._printers.items()
            if each.key == key and (not user or user in each.users)
        ]  # fmt: skip
        return page_of(await asyncio.gather(*(self._part(run, each) for run, each in printers[-EXECUTIONS:])))

    async def _part(self, run: int, printer: LogSource) -> AttemptLog:
        shown = self._shown.get(run, "")
        if printer.address not in self._scheduler.workers:
            return AttemptLog(printer.node, shown, LogStatus.GONE)
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                answer = await self._scheduler.rpc(printer.address).mesh_task_log(key=printer.key, run=run)
        except Exception as failure:  # of the network, or of a worker that is just leaving: the page says so
            logger.info("%s does not say what %s has printed: %r", printer.node, printer.key, failure)
            return AttemptLog(printer.node, shown, LogStatus.SILENT)
        if not answer:
            return AttemptLog(printer.node, shown, LogStatus.FORGOTTEN)
        self._shown[run] = text = str(answer["text"])
        self._shown.move_to_end(run)
        if len(self._shown) > SHOWN:
            self._shown.popitem(last=False)
        return AttemptLog(printer.node, text)
