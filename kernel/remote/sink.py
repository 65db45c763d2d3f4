"""Buffering and sending of the output of a *run*, which is one execution of a cell.

Each message is a Dask event with the keys ``run`` (submission ID), ``index`` (run index), ``number`` (sequence number)
and ``kind``: start, text, display, widget, clear, warning, note or progress. The process executor adds
``duplicate_node`` for duplicate attempts, and ``position`` (process ID, message counter, node) for migratable
processes.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import groupby
from typing import Any

from computemesh.kernel.remote.mime import WIDGET_MIME_TYPE, format_mime
from computemesh.runtime.checkpoints import format_progress

BATCH_SECONDS = 0.05
BATCH_CHARACTERS = 16_000
"""Maximum text per message. It bounds scheduler memory, which holds the last 1000 events of a topic."""
MAX_MESSAGE_BYTES = 64_000
"""Larger displays are deferred and returned with the result."""

_sink: ContextVar[OutputSink | None] = ContextVar("computemesh_sink", default=None)
_process_sink: OutputSink | None = None


class OutputSink:
    """Thread-safe buffer that sends the output of one run to the client in batches."""

    def __init__(
        self, emit: Callable[[str, Mapping[str, Any]], None], topic: str, submission_id: str, index: int, node: str
    ) -> None:
        self._emit = emit  # takes a topic and a message, and publishes them as a Dask event
        self._node = node
        self.pid = os.getpid()
        self._topic = topic
        self._header = {"run": submission_id, "index": index}
        self._lock = threading.RLock()
        self._pending: list[tuple[str, str]] = []
        self._characters = 0
        self._timer: threading.Timer | None = None
        self._sent_at = 0.0
        self._start_sent = False
        self._figures_before: frozenset[int] = _open_figures()
        self.sent = 0
        self._offsets: Counter[str] = Counter()
        """Characters sent per stream, and number of displays. The client deduplicates by these offsets."""
        self.deferred: list[dict[str, Any]] = []
        self._widget_updates: dict[str, dict[str, Any]] = {}
        """Pending state updates by comm ID."""
        self._defer_widgets = False
        """Set once a widget message is deferred. Later ones are deferred too, to preserve their order."""

    def start(self) -> None:
        """Send the start message, unless it has been sent already."""
        with self._lock:
            if not self._start_sent:
                self._start_sent = True
                self._put({"kind": "start", "node": self._node})

    def send(self, message: dict[str, Any]) -> None:
        """Flush buffered output, then send `message`."""
        with self._lock:
            self._flush()
            self._put(message)

    def text(self, stream: str, text: str) -> None:
        """Buffer text for at most `BATCH_SECONDS`."""
        with self._lock:
            self._pending.append((stream, text))
            self._characters += len(text)
            now = time.monotonic()
            if self._characters >= BATCH_CHARACTERS or (now - self._sent_at >= BATCH_SECONDS and "\n" in text):
                self._flush()
            else:
                self._flush_soon()

    def flush(self) -> None:
        """Send all buffered output."""
        with self._lock:
            self._flush()

    def display(
        self, data: dict[str, Any], metadata: dict[str, Any], display_id: str | None = None, update: bool = False
    ) -> None:
        """Send a MIME bundle, or defer it if it is too large."""
        message: dict[str, Any] = {"kind": "display", "data": data, "metadata": metadata}
        if display_id:
            message |= {"display_id": display_id, "update": update}
        if _estimate_size(data) > MAX_MESSAGE_BYTES or (self._defer_widgets and WIDGET_MIME_TYPE in data):
            with self._lock:
                self.deferred.append(message)
        else:
            self.send({**message, "offset": self._offsets["display"]})
            self._offsets["display"] += 1

    def widget(self, message: dict[str, Any]) -> None:
        """Send a comm message, merging state updates that occur in quick succession."""
        with self._lock:
            data = message["data"]
            if message["msg_type"] != "comm_msg" or data.get("method") != "update" or message["buffers"]:
                self._flush()
                self._send_widget(message)
                return
            previous = self._widget_updates.get(message["comm"])
            if previous is not None:
                data["state"] = {**previous["data"]["state"], **data["state"]}
            self._widget_updates[message["comm"]] = message
            self._flush_soon()

    def _send_widget(self, message: dict[str, Any]) -> None:
        encoded = {**message, "data": json.dumps(message["data"], default=str)}
        size = len(encoded["data"]) + sum(map(len, encoded["buffers"]))
        self._defer_widgets = self._defer_widgets or size > MAX_MESSAGE_BYTES
        if self._defer_widgets:
            self.deferred.append(encoded)
        else:
            self._put(encoded)

    def clear(self, wait: bool) -> None:
        """Ask the client to clear the output area."""
        self.send({"kind": "clear", "wait": wait})

    def note(self, text: str) -> None:
        """Send a notice that the client shows once per cell."""
        self.send({"kind": "note", "text": text})

    def progress(self, done: float, total: float) -> None:
        """Report the run's progress."""
        self.send({"kind": "progress", "text": format_progress(done, total)})

    def show_figures(self) -> None:
        """Display and close the open matplotlib figures that this run created."""
        pyplot = sys.modules.get("matplotlib.pyplot")
        if pyplot is None:
            return
        for number in sorted(_open_figures() - self._figures_before):
            figure = pyplot.figure(number)
            self.display(*format_mime(figure))
            pyplot.close(figure)

    def _flush_soon(self) -> None:
        if self._timer is None:
            self._timer = threading.Timer(BATCH_SECONDS, self.flush)
            self._timer.daemon = True
            self._timer.name = "computemesh-flush"
            self._timer.start()

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        updates, self._widget_updates = self._widget_updates, {}
        for message in updates.values():
            self._send_widget(message)
        if not self._pending:
            return
        pending, self._pending, self._characters = self._pending, [], 0
        for stream, writes in groupby(pending, key=lambda write: write[0]):
            text = "".join(piece for _, piece in writes)
            for start in range(0, len(text), BATCH_CHARACTERS):
                part = text[start : start + BATCH_CHARACTERS]
                self._put({"kind": "text", "stream": stream, "text": part, "offset": self._offsets[stream]})
                self._offsets[stream] += len(part)
        self._sent_at = time.monotonic()

    def _put(self, message: dict[str, Any]) -> None:
        self.start()
        self._emit(self._topic, {**self._header, "number": self.sent, **message})
        self.sent += 1


def current_sink() -> OutputSink | None:
    """Return the sink of the current run, if any.

    Forked children get None, because their messages would corrupt the parent's connection. The parent captures their
    output from the file descriptors.
    """
    sink = _sink.get() or _process_sink
    return sink if sink is None or sink.pid == os.getpid() else None


@contextmanager
def use_sink(sink: OutputSink, all_threads: bool) -> Iterator[None]:
    """Make `sink` the current sink of this thread, or of the whole process."""
    global _process_sink
    token = _sink.set(sink)
    if all_threads:
        _process_sink = sink
    try:
        yield
    finally:
        if all_threads:
            _process_sink = None
        _sink.reset(token)


def _estimate_size(data: Mapping[str, Any]) -> int:
    """Return the approximate bytes of a MIME bundle. A JSON value counts as 1 kB, to avoid serializing it."""
    return sum(len(value) if isinstance(value, str | bytes) else 1000 for value in data.values())


def _open_figures() -> frozenset[int]:
    pyplot = sys.modules.get("matplotlib.pyplot")
    return frozenset(pyplot.get_fignums()) if pyplot is not None else frozenset()
