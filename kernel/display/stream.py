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
from computemesh.kernel.display.deduplicate import Asides, SaidAgain
from computemesh.kernel.display.progress import Progress
from computemesh.runtime.output import output_topic

# All that the runs of a cell have printed, kept in the notebook's process, so that not showing it loses nothing.


KEPT_CHARACTERS = 20_000_000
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
        self._kept = 0
        self.dropped = 0

    def add(self, index: int, stream: str, text: str) -> None:
        """Take what a run printed."""
        *lines, rest = (self._partial.get((index, stream), "") + text).split("\n")
        self._partial[index, stream] = rest.rsplit("\r", 1)[-1] if len(rest) > 10_000 else rest
        for line in lines:
            if self._kept > KEPT_CHARACTERS:
                self.dropped += 1
                continue
            last = last_form(line)
            self._lines[index].append(last)
            self._kept += len(last) + 1

    def text(self, index: int | None, nodes: Mapping[int, str]) -> RunOutput:
        """Return one run's text, or that of all with a heading each.

        Raises:
            IndexError: no run of that number has printed or started.
        """
        if index is not None:
            if index not in nodes and index not in self._lines:
                raise IndexError(f"run {index} has not started: runs are counted from 0")
            return RunOutput("\n".join(self._of(index)))
        indices = sorted({*nodes, *self._lines})
        if len(indices) == 1:
            return RunOutput("\n".join(self._of(indices[0])))
        parts = [f"--- run {each} on {nodes.get(each, '?')}\n" + "\n".join(self._of(each)) for each in indices]
        if self.dropped:
            parts.append(f"--- {self.dropped} later lines were not kept")
        return RunOutput("\n".join(parts))

    def _of(self, index: int) -> list[str]:
        rests = [last_form(rest) for (run, _), rest in self._partial.items() if run == index and rest]
        return [*self._lines[index], *rests]


def last_form(line: str) -> str:
    """Return what a terminal would show of a line that carriage returns have rewritten."""
    return line.rstrip("\r").rsplit("\r", 1)[-1]


_LOWER_BAR = re.compile(r"\n([^\n]*)\x1b\[A")
"""A nested progress bar: one line down, written, and up again."""


class Screen(Protocol):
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
        screen: Screen,
        prefixed: bool,
        cap_lines: int = -1,
        cap_characters: int = 64_000,
        title_of: Callable[[str], str] = str,
        handle: str = "_mesh",
    ) -> None:
        self._screen = screen
        self._prefixed = prefixed
        self._cap_lines = cap_lines
        self._cap_characters = cap_characters
        self._title_of = title_of
        self._handle = handle
        self._partial: dict[tuple[int, str], str] = defaultdict(str)
        self._received: dict[int, int] = defaultdict(int)
        self._shown: dict[int, tuple[int, int]] = {}
        self._said: set[tuple[Any, ...]] = set()
        self._asides = Asides()
        self._again = SaidAgain()
        self.log = OutputLog()
        self.nodes: dict[int, str] = {}
        """Where each run that has started runs."""
        self._moved: dict[int, str] = {}
        """Where those are that have moved since."""
        self.bars: dict[int, str] = {}
        """How far a run says that it is, or the line that it is rewriting now, such as a progress bar."""
        self.capped: set[int] = set()
        self.restarted: set[int] = set()

    def received(self, index: int, node: str) -> int:
        """Return how many messages of a run's execution on `node` have come."""
        aside = self._asides.received(index, node) if node != self.nodes.get(index) else None
        return self._received[index] if aside is None else aside

    def ended(self, index: int, node: str) -> None:
        """The execution on `node` counts: show what it alone has said, if it was a shadow."""
        if node != self.nodes.get(index) and self._asides.received(index, node) is not None:
            self.nodes[index] = node
            for message in self._asides.news(index, node):
                self._show(message)

    def show(self, message: Mapping[str, Any]) -> None:
        """Take one message."""
        if "of" in message:
            self._note(message["text"])
            return
        if "shadow" in message:
            self._asides.take(message)
            return
        new = self._again.new_part(message)
        if new is None:
            self._count(message)
            return
        self._asides.shown(new)
        self._show(new)

    def _show(self, message: Mapping[str, Any]) -> None:
        index, kind = message["index"], message["kind"]
        if "place" in message:
            self._moved[index] = message["place"][2]
        if kind == "start":
            self._start(index, message["node"])
        self._count(message)
        if kind == "text":
            self.log.add(index, message["stream"], message["text"])
            self._text(index, message["stream"], message["text"])
        elif kind == "display":
            self.display(index, message)
        elif kind == "widget":
            self._screen.widget(message)
        elif kind == "clear":
            # The cell's output is that of all its runs; one of several cannot take the others' away.
            self._screen.clear(message["wait"]) if not self._prefixed else None
        elif kind == "progress":
            self.bars[index] = message["text"]
        elif kind == "warning":
            self._warning(message)
        elif kind == "note":
            self._note(message["text"])

    def _note(self, text: str) -> None:
        if ("note", text) not in self._said:
            self._said.add(("note", text))
            self._screen.text("stderr", f"{text}\n")

    def _count(self, message: Mapping[str, Any]) -> None:
        """Note how many messages of a run have come; one that went on from an image counts on from there."""
        index = message["index"]
        self._received[index] = message.get("number", self._received[index]) + 1

    def late(self, index: int, message: Mapping[str, Any]) -> None:
        """Show what was too large to come before the result."""
        if message["kind"] == "widget":
            self._screen.widget(message)
        else:
            self.display(index, message)

    def display(self, index: int, message: Mapping[str, Any]) -> None:
        """Show one rich output of a run."""
        self.finish(index)
        identity = message.get("display_id")
        update = bool(message.get("update"))
        if self._prefixed:
            # The same cell's runs use the same ids, each for a display of its own.
            identity = f"{identity}-run-{index}-{id(self)}" if identity else identity
            if not update:
                self._screen.text("stdout", f"[{self._where(index)}]\n")
        self._screen.display(message["data"], message["metadata"], identity, update)

    def finish(self, index: int) -> None:
        """Print what a run has left without an end of line."""
        self.bars.pop(index, None)
        for (of, stream), text in list(self._partial.items()):
            if of == index and text:
                self._partial[of, stream] = ""
                if last_form(text).strip() or "\r" not in text:
                    self._lines(index, stream, [text])

    def _where(self, index: int) -> str:
        return self._moved.get(index) or self.nodes.get(index, "?")

    def _start(self, index: int, node: str) -> None:
        if index in self.nodes:
            # What an earlier execution printed cannot be taken back; say that it starts over.
            self.restarted.add(index)
            self._received[index] = 0
            self._asides.begins(index)
            self._again.begins(index)
            self.finish(index)
            self._screen.text("stderr", f"[{node}] run {index} starts again; it was on {self.nodes[index]}\n")
        self.nodes[index] = node

    def _text(self, index: int, stream: str, text: str) -> None:
        if not self._prefixed:
            self._screen.text(stream, text)
            return
        whole = self._partial[index, stream] + text
        if "\x1b[A" in whole:
            whole = _LOWER_BAR.sub(r"\r\1", whole)
        *lines, rest = whole.split("\n")
        if "\r" in rest:
            # Only the last form of a line that is rewritten again and again is of use.
            self.bars[index] = last_form(rest)
            rest = f"\r{last_form(rest)}"
        elif lines:
            self.bars.pop(index, None)
        self._partial[index, stream] = rest
        if lines:
            self._lines(index, stream, lines)

    def _lines(self, index: int, stream: str, lines: list[str]) -> None:
        """Print whole lines of a run, as far as its cap allows."""
        if index in self.capped:
            return
        count, characters = self._shown.get(index, (0, 0))
        prefix = f"[{self._where(index)}] "
        text = []
        for line in lines:
            if self._cap_lines >= 0 and (count >= self._cap_lines or characters >= self._cap_characters):
                self.capped.add(index)
                break
            shown = last_form(line)
            text.append(f"{prefix}{shown}\n")
            count, characters = count + 1, characters + len(shown) + 1
        self._shown[index] = count, characters
        if text:
            self._screen.text(stream, "".join(text))
        if index in self.capped:
            self._screen.text(
                "stderr",
                f"{prefix}… more than {count} lines of run {index}: `{self._handle}.output({index})` has all, "
                "`--show-all` shows all\n",
            )

    def _warning(self, message: Mapping[str, Any]) -> None:
        key = ("warning", message["category"], message["text"], message["file"], message["line"])
        if key in self._said:
            return
        self._said.add(key)
        source = f"\n  {message['source']}" if message["source"] else ""
        title = self._title_of(message["file"])
        where = f"{title}:{message['line']}" if title == message["file"] else f"{title}, line {message['line']}"
        self._screen.text("stderr", f"{where}: {message['category']}: {message['text']}{source}\n")


# Brings the live output of cells from Dask's event stream to the cell that waits for it.


class OutputRouter:
    """Sorts one client's output messages by run.

    There is one topic for each client, however many cells it runs: the scheduler keeps a bounded number of a topic's
    events, but never forgets a topic. Messages are only queued here; the cell's own thread prints them, so that
    nothing appears under another cell.
    """

    def __init__(self) -> None:
        self._queues: dict[str, SimpleQueue[dict[str, Any]]] = {}
        self._places: dict[str, dict[str, int]] = {}
        """Up to where each run's capsules that may move were heard: after a move some of it comes again."""
        self._lock = threading.Lock()

    @contextmanager
    def listening(self, client: Any, run: str) -> Iterator[SimpleQueue[dict[str, Any]]]:
        """Yield the queue that `run`'s messages come to."""
        queue: SimpleQueue[dict[str, Any]] = SimpleQueue()
        with self._lock:
            self._queues[run], self._places[run] = queue, {}
        # Said anew for each run, since a restarted scheduler knows no subscriptions; it costs one small message.
        dask_compat.remove_event_handler(client, topic_of(client))
        client.subscribe_topic(topic_of(client), self.receive)
        try:
            yield queue
        finally:
            with self._lock:
                self._queues.pop(run, None)
                self._places.pop(run, None)

    def receive(self, event: tuple[float, Any]) -> None:
        """Take one event from Dask; called in its event loop."""
        message = event[1]
        run = message.get("run", "") if isinstance(message, dict) else ""
        if not run and "of" in message:
            # The scheduler speaks of a task, whose key names the run.
            run = next((run for run in list(self._queues) if run in message["of"]), "")
        queue, places = self._queues.get(run), self._places.get(run)
        if queue is None or places is None:
            return
        if "place" in message:
            capsule, place, _ = message["place"]
            if place <= places.get(capsule, 0):
                return
            places[capsule] = place
        queue.put(message)


def topic_of(client: Any) -> str:
    """Return the topic of a client's output."""
    return output_topic(client.id)
