"""Prints what the runs of a cell send, in the thread of the cell that waits for them."""

from __future__ import annotations

import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Protocol

from computemesh.kernel.client import dask_compat
from computemesh.kernel.display.deduplicate import DuplicateAttemptBuffer, OffsetDeduplicator
from computemesh.kernel.display.progress import Progress
from computemesh.runtime.output import output_topic

# All that the runs of a cell have printed, kept in the notebook's process, so that not showing it loses nothing.


MAX_LOG_CHARACTERS = 20_000_000
"""Kept of one cell; what comes later is counted and dropped."""


class RunOutput(str):
    """Printed text that shows itself as text."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


class OutputLog:
    """Text by run; lines that were rewritten by carriage returns are kept in their last form."""

    def __init__(self) -> None:
        self._lines: defaultdict[int, list[str]] = defaultdict(list)
        self._partial: dict[tuple[int, str], str] = {}
        self._size = 0
        self.dropped = 0

    def add(self, index: int, stream: str, text: str) -> None:
        """Take what a run printed."""
        *lines, rest = (self._partial.get((index, stream), "") + text).split("\n")
        self._partial[index, stream] = rest.rsplit("\r", 1)[-1] if len(rest) > 10_000 else rest
        for line in lines:
            if self._size > MAX_LOG_CHARACTERS:
                self.dropped += 1
                continue
            last = apply_carriage_returns(line)
            self._lines[index].append(last)
            self._size += len(last) + 1

    def get_text(self, index: int | None, nodes: Mapping[int, str]) -> RunOutput:
        """Return one run's text, or that of all with a heading each.

        Raises:
            IndexError: no run of that number has printed or started.
        """
        if index is not None:
            if index not in nodes and index not in self._lines:
                raise IndexError(f"run {index} has not started: runs are counted from 0")
            return RunOutput("\n".join(self._get_lines(index)))
        indices = sorted({*nodes, *self._lines})
        if len(indices) == 1:
            return RunOutput("\n".join(self._get_lines(indices[0])))
        parts = [f"--- run {run} on {nodes.get(run, '?')}\n" + "\n".join(self._get_lines(run)) for run in indices]
        if self.dropped:
            parts.append(f"--- {self.dropped} later lines were not kept")
        return RunOutput("\n".join(parts))

    def _get_lines(self, index: int) -> list[str]:
        partial_lines = [
            apply_carriage_returns(rest) for (run, _), rest in self._partial.items() if run == index and rest
        ]
        return [*self._lines[index], *partial_lines]


def apply_carriage_returns(line: str) -> str:
    """Return what a terminal would show of a line that carriage returns have rewritten."""
    return line.rstrip("\r").rsplit("\r", 1)[-1]


_NESTED_BAR = re.compile(r"\n([^\n]*)\x1b\[A")
"""A nested progress bar: one line down, written, and up again."""


class Renderer(Protocol):
    """Where a cell's output appears."""

    def text(self, stream: str, text: str) -> None:
        """Print to ``stdout`` or ``stderr``."""

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Show a rich output."""

    def widget(self, message: Mapping[str, Any]) -> None:
        """Tell the page what a widget on a node says."""

    def clear(self, wait: bool) -> None:
        """Clear the cell's output."""

    def progress(self, progress: Progress) -> None:
        """Show how far the cell is; called again and again."""

    def finished(self, text: str) -> None:
        """Replace the progress by its last word."""

    def stopped(self, text: str) -> None:
        """Say what an interrupt cost."""


class LiveOutput:
    """Turns messages into output; with several runs each line says which node it came from, and each run has a cap."""

    def __init__(
        self,
        renderer: Renderer,
        prefixed: bool,
        max_lines: int = -1,
        max_characters: int = 64_000,
        format_filename: Callable[[str], str] = str,
        job_variable: str = "_mesh",
    ) -> None:
        self._renderer = renderer
        self._prefixed = prefixed
        self._max_lines = max_lines
        self._max_characters = max_characters
        self._format_filename = format_filename
        self._job_variable = job_variable
        self._partial: dict[tuple[int, str], str] = defaultdict(str)
        self._received: dict[int, int] = defaultdict(int)
        self._shown: dict[int, tuple[int, int]] = {}
        self._seen_notices: set[tuple[Any, ...]] = set()
        self._duplicates = DuplicateAttemptBuffer()
        self._deduplicator = OffsetDeduplicator()
        self.log = OutputLog()
        self.nodes: dict[int, str] = {}
        """Where each run that has started runs."""
        self._migrated_to: dict[int, str] = {}
        """Where those are that have moved since."""
        self.bars: dict[int, str] = {}
        """How far a run says that it is, or the line that it is rewriting now, such as a progress bar."""
        self.truncated: set[int] = set()
        self.restarted: set[int] = set()

    def count_received(self, index: int, node: str) -> int:
        """Return how many messages of a run's execution on `node` have come."""
        buffered = self._duplicates.count_received(index, node) if node != self.nodes.get(index) else None
        return self._received[index] if buffered is None else buffered

    def accept_attempt(self, index: int, node: str) -> None:
        """The execution on `node` counts: show what it alone has said, if it was a shadow."""
        if node != self.nodes.get(index) and self._duplicates.count_received(index, node) is not None:
            self.nodes[index] = node
            for message in self._duplicates.pop_unseen(index, node):
                self._show(message)

    def show(self, message: Mapping[str, Any]) -> None:
        """Take one message."""
        if "task_key" in message:
            self._show_note(message["text"])
            return
        if "duplicate_node" in message:
            self._duplicates.add(message)
            return
        unseen = self._deduplicator.trim(message)
        if unseen is None:
            self._count(message)
            return
        self._duplicates.record_shown(unseen)
        self._show(unseen)

    def _show(self, message: Mapping[str, Any]) -> None:
        index, kind = message["index"], message["kind"]
        if "position" in message:
            self._migrated_to[index] = message["position"][2]
        if kind == "start":
            self._handle_start(index, message["node"])
        self._count(message)
        if kind == "text":
            self.log.add(index, message["stream"], message["text"])
            self._show_text(index, message["stream"], message["text"])
        elif kind == "display":
            self.display(index, message)
        elif kind == "widget":
            self._renderer.widget(message)
        elif kind == "clear":
            # The cell's output is that of all its runs; one of several cannot take the others' away.
            self._renderer.clear(message["wait"]) if not self._prefixed else None
        elif kind == "progress":
            self.bars[index] = message["text"]
        elif kind == "warning":
            self._show_warning(message)
        elif kind == "note":
            self._show_note(message["text"])

    def _show_note(self, text: str) -> None:
        if ("note", text) not in self._seen_notices:
            self._seen_notices.add(("note", text))
            self._renderer.text("stderr", f"{text}\n")

    def _count(self, message: Mapping[str, Any]) -> None:
        """Note how many messages of a run have come; one that went on from an image counts on from there."""
        index = message["index"]
        self._received[index] = message.get("number", self._received[index]) + 1

    def show_deferred(self, index: int, message: Mapping[str, Any]) -> None:
        """Show what was too large to come before the result."""
        if message["kind"] == "widget":
            self._renderer.widget(message)
        else:
            self.display(index, message)

    def display(self, index: int, message: Mapping[str, Any]) -> None:
        """Show one rich output of a run."""
        self.flush(index)
        display_id = message.get("display_id")
        update = bool(message.get("update"))
        if self._prefixed:
            # The same cell's runs use the same ids, each for a display of its own.
            display_id = f"{display_id}-run-{index}-{id(self)}" if display_id else display_id
            if not update:
                self._renderer.text("stdout", f"[{self._get_node(index)}]\n")
        self._renderer.display(message["data"], message["metadata"], display_id, update)

    def flush(self, index: int) -> None:
        """Print what a run has left without an end of line."""
        self.bars.pop(index, None)
        for (run, stream), text in list(self._partial.items()):
            if run == index and text:
                self._partial[run, stream] = ""
                if apply_carriage_returns(text).strip() or "\r" not in text:
                    self._show_lines(index, stream, [text])

    def _get_node(self, index: int) -> str:
        return self._migrated_to.get(index) or self.nodes.get(index, "?")

    def _handle_start(self, index: int, node: str) -> None:
        if index in self.nodes:
            # What an earlier execution printed cannot be taken back; say that it starts over.
            self.restarted.add(index)
            self._received[index] = 0
            self._duplicates.reset(index)
            self._deduplicator.reset(index)
            self.flush(index)
            self._renderer.text("stderr", f"[{node}] run {index} starts again; it was on {self.nodes[index]}\n")
        self.nodes[index] = node

    def _show_text(self, index: int, stream: str, text: str) -> None:
        if not self._prefixed:
            self._renderer.text(stream, text)
            return
        combined = self._partial[index, stream] + text
        if "\x1b[A" in combined:
            combined = _NESTED_BAR.sub(r"\r\1", combined)
        *lines, rest = combined.split("\n")
        if "\r" in rest:
            # Only the last form of a line that is rewritten again and again is of use.
            self.bars[index] = apply_carriage_returns(rest)
            rest = f"\r{apply_carriage_returns(rest)}"
        elif lines:
            self.bars.pop(index, None)
        self._partial[index, stream] = rest
        if lines:
            self._show_lines(index, stream, lines)

    def _show_lines(self, index: int, stream: str, lines: list[str]) -> None:
        """Print whole lines of a run, as far as its cap allows."""
        if index in self.truncated:
            return
        count, characters = self._shown.get(index, (0, 0))
        prefix = f"[{self._get_node(index)}] "
        text = []
        for line in lines:
            if self._max_lines >= 0 and (count >= self._max_lines or characters >= self._max_characters):
                self.truncated.add(index)
                break
            shown = apply_carriage_returns(line)
            text.append(f"{prefix}{shown}\n")
            count, characters = count + 1, characters + len(shown) + 1
        self._shown[index] = count, characters
        if text:
            self._renderer.text(stream, "".join(text))
        if index in self.truncated:
            self._renderer.text(
                "stderr",
                f"{prefix}… more than {count} lines of run {index}: `{self._job_variable}.output({index})` has all, "
                "`--show-all` shows all\n",
            )

    def _show_warning(self, message: Mapping[str, Any]) -> None:
        key = ("warning", message["category"], message["text"], message["file"], message["line"])
        if key in self._seen_notices:
            return
        self._seen_notices.add(key)
        source = f"\n  {message['source']}" if message["source"] else ""
        title = self._format_filename(message["file"])
        location = f"{title}:{message['line']}" if title == message["file"] else f"{title}, line {message['line']}"
        self._renderer.text("stderr", f"{location}: {message['category']}: {message['text']}{source}\n")


# Brings the live output of cells from Dask's event stream to the cell that waits for it.


class OutputRouter:
    """Sorts one client's output messages by run.

    There is one topic for each client, however many cells it runs: the scheduler keeps a bounded number of a topic's
    events, but never forgets a topic. Messages are only queued here; the cell's own thread prints them, so that
    nothing appears under another cell.
    """

    def __init__(self) -> None:
        self._queues: dict[str, SimpleQueue[dict[str, Any]]] = {}
        self._positions: dict[str, dict[str, int]] = {}
        """Up to where each run's capsules that may move were heard: after a move some of it comes again."""
        self._lock = threading.Lock()

    @contextmanager
    def subscribe(self, client: Any, run: str) -> Iterator[SimpleQueue[dict[str, Any]]]:
        """Yield the queue that `run`'s messages come to."""
        queue: SimpleQueue[dict[str, Any]] = SimpleQueue()
        with self._lock:
            self._queues[run], self._positions[run] = queue, {}
        # Said anew for each run, since a restarted scheduler knows no subscriptions; it costs one small message.
        dask_compat.remove_event_handler(client, get_output_topic(client))
        client.subscribe_topic(get_output_topic(client), self.receive)
        try:
            yield queue
        finally:
            with self._lock:
                self._queues.pop(run, None)
                self._positions.pop(run, None)

    def receive(self, event: tuple[float, Any]) -> None:
        """Take one event from Dask; called in its event loop."""
        message = event[1]
        run = message.get("run", "") if isinstance(message, dict) else ""
        if not run and "task_key" in message:
            # The scheduler speaks of a task, whose key names the run.
            run = next((run for run in list(self._queues) if run in message["task_key"]), "")
        queue, positions = self._queues.get(run), self._positions.get(run)
        if queue is None or positions is None:
            return
        if "position" in message:
            process_id, position, _ = message["position"]
            if position <= positions.get(process_id, 0):
                return
            positions[process_id] = position
        queue.put(message)


def get_output_topic(client: Any) -> str:
    """Return the topic of a client's output."""
    return output_topic(client.id)
