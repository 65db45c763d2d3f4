"""Client-side handling of the output that a cell's runs stream as Dask events.

`OutputRouter` queues the messages per cell. `LiveOutput` deduplicates, logs and renders them. `remote.sink` describes
the message format.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``. A *duplicate* attempt executes the same run
on another node at the same time. Its output is shown only if it finishes first.
"""

from __future__ import annotations

import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Protocol

from computemesh.kernel.client import dask_compat
from computemesh.kernel.display.deduplicate import DuplicateAttemptBuffer, OffsetDeduplicator
from computemesh.kernel.display.progress import Progress
from computemesh.runtime.output import output_topic

if TYPE_CHECKING:
    from distributed import Client


MAX_LOG_CHARACTERS = 20_000_000
"""Log size limit per cell. Later lines are counted and dropped."""
_NESTED_BAR = re.compile(r"\n([^\n]*)\x1b\[A")
"""Update of a nested tqdm bar: newline, text, cursor up."""


class RunOutput(str):
    """String whose repr is its content, so that notebooks display it without quotes or escapes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


class CellOutputLog:
    """Printed text of each run, including lines that were truncated in the display."""

    def __init__(self) -> None:
        self._lines: defaultdict[int, list[str]] = defaultdict(list)
        self._partial: dict[tuple[int, str], str] = {}
        self._size = 0
        self.dropped = 0

    def add(self, index: int, stream: str, text: str) -> None:
        """Append text to the log of a run."""
        *lines, rest = (self._partial.get((index, stream), "") + text).split("\n")
        # A progress bar never ends its line, so drop its overwritten text when the line gets long.
        self._partial[index, stream] = rest.rsplit("\r", 1)[-1] if len(rest) > 10_000 else rest
        for line in lines:
            if self._size > MAX_LOG_CHARACTERS:
                self.dropped += 1
                continue
            last = apply_carriage_returns(line)
            self._lines[index].append(last)
            self._size += len(last) + 1

    def get_text(self, index: int | None, nodes: Mapping[int, str]) -> RunOutput:
        """Return the output of one run, or of all runs with headings if `index` is None."""
        if index is not None:
            if index not in nodes and index not in self._lines:
                raise IndexError(f"Run {index} has not started. Run indices start at 0.")
            return RunOutput("\n".join(self._get_lines(index)))
        indices = sorted({*nodes, *self._lines})
        if len(indices) == 1:
            return RunOutput("\n".join(self._get_lines(indices[0])))
        parts = [f"--- run {run} on {nodes.get(run, '?')}\n" + "\n".join(self._get_lines(run)) for run in indices]
        if self.dropped:
            parts.append(f"--- {self.dropped} more lines were dropped")
        return RunOutput("\n".join(parts))

    def _get_lines(self, index: int) -> list[str]:
        partial_lines = [
            apply_carriage_returns(rest) for (run, _), rest in self._partial.items() if run == index and rest
        ]
        return [*self._lines[index], *partial_lines]


def apply_carriage_returns(line: str) -> str:
    """Return the final content of a line that was overwritten with carriage returns."""
    return line.rstrip("\r").rsplit("\r", 1)[-1]


class Renderer(Protocol):
    """Destination of a cell's output."""

    def text(self, stream: str, text: str) -> None:
        """Write text to ``stdout`` or ``stderr``."""

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Display a MIME bundle, or update an existing display."""

    def widget(self, message: Mapping[str, Any]) -> None:
        """Forward a widget's comm message to the frontend."""

    def clear(self, wait: bool) -> None:
        """Clear the output area."""

    def progress(self, progress: Progress) -> None:
        """Create or update the progress display."""

    def finished(self, text: str) -> None:
        """Replace the progress display with a summary."""

    def stopped(self, text: str) -> None:
        """Report an interrupt or cancellation."""


class LiveOutput:
    """Output state of one cell, which passes incoming messages to a `Renderer`.

    Cells with several runs set `prefixed`. Each line then starts with its node name, and each run is truncated after
    `max_lines` or `max_characters`. A negative `max_lines` disables both limits.
    """

    def __init__(
        self,
        renderer: Renderer,
        prefixed: bool,
        max_lines: int = -1,
        max_characters: int = 64_000,
        format_filename: Callable[[str], str] = str,  # returns a label such as "Cell In[3]"
        job_variable: str = "_mesh",  # the job handle to mention when output is truncated
    ) -> None:
        self._renderer = renderer
        self._prefixed = prefixed
        self._max_lines = max_lines
        self._max_characters = max_characters
        self._format_filename = format_filename
        self._job_variable = job_variable
        self._partial: dict[tuple[int, str], str] = defaultdict(str)
        self._received: dict[int, int] = defaultdict(int)
        self._shown: dict[int, tuple[int, int]] = {}  # (lines, characters) by run index
        self._seen_notices: set[tuple[Any, ...]] = set()
        self._duplicates = DuplicateAttemptBuffer()
        self._deduplicator = OffsetDeduplicator()
        self.log = CellOutputLog()
        self.nodes: dict[int, str] = {}
        """Node of each started run, by run index."""
        self._migrated_to: dict[int, str] = {}
        self.bars: dict[int, str] = {}
        """Reported progress or current progress bar line, by run index."""
        self.truncated: set[int] = set()

    def count_received(self, index: int, node: str) -> int:
        """Return the number of messages received from a run's attempt on `node`."""
        buffered = self._duplicates.count_received(index, node) if node != self.nodes.get(index) else None
        return self._received[index] if buffered is None else buffered

    def accept_attempt(self, index: int, node: str) -> None:
        """Accept the attempt on `node` as the result. If it was a duplicate, show its buffered output."""
        if node != self.nodes.get(index) and self._duplicates.count_received(index, node) is not None:
            self.nodes[index] = node
            for message in self._duplicates.pop_unseen(index, node):
                self._show(message)

    def show(self, message: Mapping[str, Any]) -> None:
        """Handle one output message."""
        if "task_key" in message:  # A notice from the scheduler.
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
            _process_id, _position, self._migrated_to[index] = message["position"]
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
            # All runs share one output area, so one of several runs must not clear it.
            if not self._prefixed:
                self._renderer.clear(message["wait"])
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
        # Prefer the sender's sequence number, which rewinds when a run is restored from a snapshot.
        index = message["index"]
        self._received[index] = message.get("number", self._received[index]) + 1

    def show_deferred(self, index: int, message: Mapping[str, Any]) -> None:
        """Show a message that was too large to stream and arrived with the result."""
        if message["kind"] == "widget":
            self._renderer.widget(message)
        else:
            self.display(index, message)

    def display(self, index: int, message: Mapping[str, Any]) -> None:
        """Show a display message."""
        self.flush(index)
        display_id = message.get("display_id")
        update = bool(message.get("update"))
        if self._prefixed:
            # Runs execute the same code and may use the same display ID.
            display_id = f"{display_id}-run-{index}-{id(self)}" if display_id else display_id
            if not update:
                self._renderer.text("stdout", f"[{self._get_node(index)}]\n")
        self._renderer.display(message["data"], message["metadata"], display_id, update)

    def flush(self, index: int) -> None:
        """Print a run's unterminated lines and remove its progress bar."""
        self.bars.pop(index, None)
        for (run, stream), text in list(self._partial.items()):
            if run == index and text:
                self._partial[run, stream] = ""
                if apply_carriage_returns(text).strip() or "\r" not in text:  # Skip an erased progress bar.
                    self._show_lines(index, stream, [text])

    def _get_node(self, index: int) -> str:
        return self._migrated_to.get(index) or self.nodes.get(index, "?")

    def _handle_start(self, index: int, node: str) -> None:
        if index in self.nodes:
            # The output of the previous attempt stays visible, so mark the restart.
            self._received[index] = 0
            self._duplicates.reset(index)
            self._deduplicator.reset(index)
            self.flush(index)
            self._renderer.text("stderr", f"[{node}] Run {index} restarted (previously on {self.nodes[index]}).\n")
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
            # Treat a line that is being overwritten as a progress bar.
            self.bars[index] = apply_carriage_returns(rest)
            rest = f"\r{apply_carriage_returns(rest)}"
        elif lines:
            self.bars.pop(index, None)
        self._partial[index, stream] = rest
        if lines:
            self._show_lines(index, stream, lines)

    def _show_lines(self, index: int, stream: str, lines: list[str]) -> None:
        """Print complete lines until the run reaches its output limit."""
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
                f"{prefix}Output of run {index} was truncated after {count} lines. "
                f"Use `{self._job_variable}.output({index})` or `--show-all` to see all of it.\n",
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


class OutputRouter:
    """Dispatcher of a client's output events to one queue per submitted cell or notebook.

    All cells of a client share one topic, because the scheduler never deletes topics. Messages are only queued here.
    The thread that waits for a cell prints them, so they cannot appear under another cell.
    """

    def __init__(self) -> None:
        self._queues: dict[str, SimpleQueue[dict[str, Any]]] = {}
        self._positions: dict[str, dict[str, int]] = {}
        """Last message counter of each worker and migratable process. Messages repeat after a failover or migration."""
        self._lock = threading.Lock()

    @contextmanager
    def subscribe(self, client: Client, submission_id: str) -> Iterator[SimpleQueue[dict[str, Any]]]:
        """Yield a queue that receives the messages of one submission."""
        queue: SimpleQueue[dict[str, Any]] = SimpleQueue()
        with self._lock:
            self._queues[submission_id], self._positions[submission_id] = queue, {}
        # Subscribe every time, because a restarted scheduler has lost its subscriptions.
        dask_compat.remove_event_handler(client, get_output_topic(client))
        client.subscribe_topic(get_output_topic(client), self.receive)
        try:
            yield queue
        finally:
            with self._lock:
                self._queues.pop(submission_id, None)
                self._positions.pop(submission_id, None)

    def receive(self, event: tuple[float, Any]) -> None:
        """Queue one Dask event. Called on the client's event loop."""
        message = event[1]
        submission_id = message.get("run", "") if isinstance(message, dict) else ""
        if not submission_id and "task_key" in message:
            # Notices from the scheduler have only a task key, which contains the submission ID.
            submission_id = next((known for known in list(self._queues) if known in message["task_key"]), "")
        queue, positions = self._queues.get(submission_id), self._positions.get(submission_id)
        if queue is None or positions is None:
            return
        if "sequence" in message:  # A worker repeats its recent messages for a new scheduler.
            worker_id, number = message["sequence"]
            if number <= positions.get(worker_id, 0):
                return
            positions[worker_id] = number
        if "position" in message:
            process_id, position, _ = message["position"]
            if position <= positions.get(process_id, 0):
                return
            positions[process_id] = position
        queue.put(message)


def get_output_topic(client: Client) -> str:
    """Return the Dask event topic that carries the output for `client`."""
    return output_topic(client.id)
