"""Redirection of stdout, stderr and rich output to a run's `OutputSink`."""

from __future__ import annotations

import base64
import builtins
import codecs
import ctypes
import functools
import importlib
import io
import json
import linecache
import os
import select
import sys
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, TextIO

from computemesh.kernel.remote.context import in_own_process
from computemesh.kernel.remote.mime import WIDGET_MIME_TYPE, format_mime
from computemesh.runtime.checkpoints import format_progress
from computemesh.utils.import_hooks import when_imported

_DISPLAY_MODULE = "IPython.core.display_functions"


@functools.cache
def patch_ipython() -> None:
    """Patch IPython's display functions on import. Without a shell, the originals only print text."""
    when_imported(_DISPLAY_MODULE, _replace_display_functions)


@functools.cache
def patch_tqdm() -> None:
    """Make ``tqdm.notebook`` use text bars, because its widgets need a local kernel."""
    when_imported("tqdm.notebook", _use_text_bars)


def _use_text_bars() -> None:
    module, plain = sys.modules["tqdm.notebook"], importlib.import_module("tqdm.std")
    for name in ("tqdm", "tqdm_notebook"):
        setattr(module, name, plain.tqdm)
    for name in ("trange", "tnrange"):
        setattr(module, name, plain.trange)


def _replace_display_functions() -> None:
    module = sys.modules[_DISPLAY_MODULE]
    if getattr(module.display, "of_mesh", False):
        return

    def publish(data: Any, metadata: Any = None, *, transient: Any = None, **kwargs: Any) -> Any:
        return display(data, raw=True, metadata=metadata, transient=transient, update=bool(kwargs.get("update")))

    def update_display(value: Any, *, display_id: str, **kwargs: Any) -> Any:
        return display(value, display_id=display_id, update=True, **kwargs)

    def clear_output(wait: bool = False) -> None:
        sink = current_sink()
        if sink is not None:
            sink.clear(wait)

    replacements: dict[str, Callable[..., Any]] = {
        "display": display,
        "publish_display_data": publish,
        "update_display": update_display,
        "clear_output": clear_output,
    }
    for name, replacement in replacements.items():
        original = getattr(module, name)
        wrapper = _dispatch_on_sink(original, replacement)
        for holder in (module, sys.modules.get("IPython.display"), sys.modules.get("IPython.core.display")):
            if holder is not None and getattr(holder, name, None) is original:
                setattr(holder, name, wrapper)


def _dispatch_on_sink(original: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return (original if current_sink() is None else replacement)(*args, **kwargs)

    wrapper.of_mesh = True  # type: ignore[attr-defined]
    return wrapper


_READ_SIZE = 65_536
_LINE_BUFFERED = 1


class DescriptorCapture:
    """Capture of file descriptors 1 and 2 that calls ``on_text(stream_name, text)``."""

    def __init__(self, on_text: Callable[[str, str], None]) -> None:
        self._on_text = on_text
        self._lock = threading.RLock()
        self._saved: dict[int, int] = {}
        self._pipes: dict[int, str] = {}
        self._decoders: dict[str, codecs.IncrementalDecoder] = {}
        self._wake = os.pipe()
        self._reader = threading.Thread(target=self._read, name="cell-descriptors", daemon=True)

    def start(self) -> None:
        """Redirect both descriptors to pipes and start reading."""
        for descriptor, stream in ((1, "stdout"), (2, "stderr")):
            self._saved[descriptor] = os.dup(descriptor)
            read, write = os.pipe()
            os.set_blocking(read, False)
            os.dup2(write, descriptor)
            os.close(write)
            self._pipes[read] = stream
            self._decoders[stream] = codecs.getincrementaldecoder("utf-8")("replace")
        _line_buffer_c()
        self._reader.start()

    def drain(self) -> None:
        """Forward pending output synchronously. Call this before writing Python output to preserve the order."""
        with self._lock:
            for pipe, stream in self._pipes.items():
                while data := _read_available(pipe):
                    self._on_text(stream, self._decoders[stream].decode(data))

    def flush(self) -> None:
        """Flush the C stdio buffers and forward pending output."""
        _flush_c()
        self.drain()

    def stop(self) -> None:
        """Restore the descriptors and forward the remaining output."""
        _flush_c()
        for descriptor, saved in self._saved.items():
            os.dup2(saved, descriptor)
            os.close(saved)
        os.write(self._wake[1], b".")
        self._reader.join(5.0)
        self.drain()
        # Do not wait for EOF: a leftover subprocess may hold the write ends until the task process exits.
        for pipe in (*self._pipes, *self._wake):
            os.close(pipe)
        self._pipes = {}

    def _read(self) -> None:
        while True:
            ready, _, _ = select.select([*self._pipes, self._wake[0]], [], [])
            if self._wake[0] in ready:
                return
            self.drain()


def _read_available(pipe: int) -> bytes:
    try:
        return os.read(pipe, _READ_SIZE)
    except BlockingIOError:
        return b""


def _line_buffer_c() -> None:
    """Make C's stdout line-buffered. It is block-buffered by default when writing to a pipe."""
    with suppress(OSError, AttributeError, ValueError):
        _libc().setvbuf(ctypes.c_void_p.in_dll(_libc(), "stdout"), None, _LINE_BUFFERED, 1024)


def _flush_c() -> None:
    with suppress(OSError, AttributeError):
        _libc().fflush(None)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def patch_warnings() -> None:
    """Send warnings as structured messages, so that the client can deduplicate them across runs."""
    original: Any = warnings.showwarning
    if getattr(original, "of_mesh", False):
        return

    def show(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:

        sink = current_sink()
        if sink is None or file is not None:
            original(message, category, filename, lineno, file, line)
            return
        source = linecache.getline(filename, lineno) if line is None else line
        sink.send(
            {
                "kind": "warning",
                "category": category.__name__,
                "text": str(message),
                "file": filename,
                "line": lineno,
                "source": source.strip(),
            }
        )

    show.of_mesh = True  # type: ignore[attr-defined]
    warnings.showwarning = show


@functools.cache
def patch_widgets() -> None:
    """Send the comm messages of Jupyter widgets with the run's output.

    The client's kernel forwards them to the frontend. User interaction is not sent back to the node.
    """
    when_imported("comm", _replace_comms)


def _replace_comms() -> None:

    comm: Any = sys.modules["comm"]
    original = comm.create_comm

    class NodeComm(comm.BaseComm):
        """Comm that publishes to the current sink."""

        def publish_msg(
            self, msg_type: str, data: Any = None, metadata: Any = None, buffers: Any = None, **keys: Any
        ) -> None:
            sink = current_sink()
            if sink is not None:
                sink.widget(
                    {
                        "kind": "widget",
                        "msg_type": msg_type,
                        "comm": self.comm_id,
                        "target": keys.get("target_name") or self.target_name,
                        "data": data or {},
                        "metadata": metadata or {},
                        "buffers": [base64.b64encode(buffer).decode() for buffer in buffers or ()],
                    }
                )

    def create_comm(*args: Any, **kwargs: Any) -> Any:
        return (original if current_sink() is None else NodeComm)(*args, **kwargs)

    comm.create_comm = create_comm


BATCH_SECONDS = 0.05
BATCH_CHARACTERS = 16_000
"""Maximum text per message. It bounds scheduler memory, which holds the last 1000 events of a topic."""
MAX_MESSAGE_BYTES = 64_000
"""Larger displays are deferred and returned with the result."""

_sink: ContextVar[OutputSink | None] = ContextVar("computemesh_sink", default=None)
_process_sink: OutputSink | None = None
_process_descriptors: DescriptorCapture | None = None


class OutputSink:
    """Thread-safe buffer that sends the output of one run to the client in batches."""

    def __init__(
        self, emit: Callable[[str, Mapping[str, Any]], None], topic: str, run: str, index: int, node: str
    ) -> None:
        self._emit = emit
        self._node = node
        self.pid = os.getpid()
        self._topic = topic
        self._header = {"run": run, "index": index}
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
            self._send_start()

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
        for stream, text in _merge_adjacent(pending):
            for start in range(0, len(text), BATCH_CHARACTERS):
                part = text[start : start + BATCH_CHARACTERS]
                self._put({"kind": "text", "stream": stream, "text": part, "offset": self._offsets[stream]})
                self._offsets[stream] += len(part)
        self._sent_at = time.monotonic()

    def _send_start(self) -> None:
        if not self._start_sent:
            self._start_sent = True
            self._put({"kind": "start", "node": self._node})

    def _put(self, message: dict[str, Any]) -> None:
        self._send_start()
        self._emit(self._topic, {**self._header, "number": self.sent, **message})
        self.sent += 1


def _merge_adjacent(pending: list[tuple[str, str]]) -> list[tuple[str, str]]:
    merged: list[tuple[str, list[str]]] = []
    for stream, text in pending:
        if merged and merged[-1][0] == stream:
            merged[-1][1].append(text)
        else:
            merged.append((stream, [text]))
    return [(stream, "".join(pieces)) for stream, pieces in merged]


def _estimate_size(data: Mapping[str, Any]) -> int:
    return sum(len(value) if isinstance(value, str | bytes) else 1000 for value in data.values())


def _open_figures() -> frozenset[int]:
    pyplot = sys.modules.get("matplotlib.pyplot")
    return frozenset(pyplot.get_fignums()) if pyplot is not None else frozenset()


class _SinkStream(io.TextIOBase):
    """Replacement for ``sys.stdout`` or ``sys.stderr`` that writes to the current sink, if there is one."""

    def __init__(self, name: str, original: Any) -> None:
        self._name = name
        self._partial_line = ""
        self.original = original

    def write(self, text: str) -> int:
        sink = current_sink()
        if sink is None:
            self._write_original(text)
        elif text:
            if _process_descriptors is not None:
                _process_descriptors.drain()
            sink.text(self._name, str(text))
        return len(text)

    def flush(self) -> None:
        if current_sink() is None:
            rest, self._partial_line = self._partial_line, ""
            self.original.write(rest)
            self.original.flush()

    def _write_original(self, text: str) -> None:
        """Write to the original stream. Forked children share the capture pipe, so they write whole lines."""
        if _process_descriptors is None:
            self.original.write(text)
            return
        lines, end, rest = (self._partial_line + text).rpartition("\n")
        self._partial_line = rest
        if end:
            self.original.write(lines + end)
            self.original.flush()

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return False

    def fileno(self) -> int:
        return int(self.original.fileno())

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return "utf-8"

    @property
    def buffer(self) -> Any:
        return self.original.buffer


_captures = 0
_captures_lock = threading.Lock()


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


@contextmanager
def shared_capture() -> Iterator[None]:
    """Capture the file descriptors once for all runs of a chunk."""
    global _process_descriptors
    if not in_own_process():
        yield
        return
    # Set the variables before the process state is saved, or every run would appear to change the environment.
    _configure_plotting(own_process=True)
    _process_descriptors = DescriptorCapture(_write_to_process_sink)
    _process_descriptors.start()
    stop = threading.Event()
    threading.Thread(target=_report_starts, args=(stop,), name="computemesh-starts", daemon=True).start()
    try:
        yield
    finally:
        stop.set()
        _process_descriptors.stop()
        _process_descriptors = None


def _report_starts(stop: threading.Event) -> None:
    """Periodically report the current run as started. Most runs of a chunk are too short to need the message."""
    while not stop.wait(BATCH_SECONDS):
        sink = current_sink()
        if sink is not None:
            sink.start()


def _write_to_process_sink(stream: str, text: str) -> None:
    sink = current_sink()
    if sink is not None:
        sink.text(stream, text)


@contextmanager
def capture_output(sink: OutputSink) -> Iterator[None]:
    """Redirect printed and displayed output to `sink`.

    A task process captures all threads, C libraries and subprocesses. A worker thread captures only its own output.
    """
    global _process_descriptors
    own_process = in_own_process()
    shared = _process_descriptors
    with use_sink(sink, all_threads=own_process):
        if own_process and shared is None:
            _process_descriptors = DescriptorCapture(sink.text)
            _process_descriptors.start()
        _replace_streams()
        _configure_plotting(own_process)
        patch_ipython()
        # Without a mesh, cells run in the notebook's own process, where widgets already work.
        if get_shell() is None:
            patch_tqdm()
            patch_widgets()
        patch_warnings()
        try:
            yield
        finally:
            if _process_descriptors is not None and own_process:
                _flush_original_streams()
                if shared is None:
                    _process_descriptors.stop()
                    _process_descriptors = None
                else:
                    _process_descriptors.flush()
            _restore_streams()


def _flush_original_streams() -> None:
    """Flush output that bypassed `_SinkStream`, such as writes to ``sys.stdout.buffer``."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            (stream.original if isinstance(stream, _SinkStream) else stream).flush()


def _replace_streams() -> None:
    global _captures  # concurrent runs share sys.stdout and sys.stderr
    with _captures_lock:
        _captures += 1
        if _captures == 1:
            sys.stdout = _SinkStream("stdout", sys.stdout)
            sys.stderr = _SinkStream("stderr", sys.stderr)


def _restore_streams() -> None:
    global _captures
    with _captures_lock:
        _captures -= 1
        if _captures == 0:
            if isinstance(sys.stdout, _SinkStream):
                sys.stdout = sys.stdout.original
            if isinstance(sys.stderr, _SinkStream):
                sys.stderr = sys.stderr.original


def _configure_plotting(own_process: bool) -> None:
    """Select plotting backends that display in the notebook, unless a shared process already has one."""
    if own_process or ("matplotlib.pyplot" not in sys.modules and get_shell() is None):
        os.environ["MPLBACKEND"] = "module://computemesh.kernel.remote.mpl_backend"
    if "plotly" not in sys.modules:
        # By default, `fig.show()` would try to open a browser on the node.
        os.environ.setdefault("PLOTLY_RENDERER", "plotly_mimetype")


def display(
    *values: Any,
    include: Container[str] | None = None,
    exclude: Container[str] | None = None,
    metadata: dict[str, Any] | None = None,
    transient: dict[str, Any] | None = None,
    display_id: str | bool | None = None,
    raw: bool = False,
    clear: bool = False,
    update: bool = False,
    **_: Any,
) -> DisplayHandle | None:
    """Display objects in the client's notebook. The parameters are those of ``IPython.display.display``."""
    sink = current_sink()
    if sink is None:
        # A forked child can send only text.
        print(*values)
        return None
    if clear:
        sink.clear(wait=True)
    resolved_id = None
    if display_id is not None:
        resolved_id = os.urandom(8).hex() if display_id is True else str(display_id)
    elif transient:
        resolved_id = transient.get("display_id")
    for value in values:
        data, value_metadata = (dict(value), {}) if raw else format_mime(value)
        if include:
            data = {mime: content for mime, content in data.items() if mime in include}
        if exclude:
            data = {mime: content for mime, content in data.items() if mime not in exclude}
        sink.display(data, {**value_metadata, **(metadata or {})}, resolved_id, update)
    return DisplayHandle(resolved_id) if resolved_id and not update else None


class DisplayHandle:
    """Counterpart of ``IPython.display.DisplayHandle`` on a node."""

    def __init__(self, display_id: str) -> None:
        self.display_id = display_id

    def display(self, value: Any, **kwargs: Any) -> None:
        """Create another display with this ID."""
        display(value, display_id=self.display_id, **kwargs)

    def update(self, value: Any, **kwargs: Any) -> None:
        """Update the displays with this ID."""
        display(value, display_id=self.display_id, update=True, **kwargs)


def create_cell_builtins() -> dict[str, Any]:
    """Return the builtins for a cell, with `display` added and interactive functions disabled."""
    return {**vars(builtins), "display": display, "input": _no_input, "breakpoint": _no_breakpoint}


def _no_input(*_: Any) -> str:
    raise RuntimeError("input() cannot read input on a node. Call it in a separate cell without %%mesh.")


def _no_breakpoint(*_: Any, **__: Any) -> None:
    raise RuntimeError("breakpoint() is not supported on a node. Remove %%mesh to debug the cell locally.")
