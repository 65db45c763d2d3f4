"""Redirection of stdout, stderr and rich output to a run's `OutputSink`.

A *run* is one execution of a cell. Its *sink* sends its output to the client. A *chunk* is several runs in one task.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, TextIO

from computemesh.kernel.remote.context import get_shell, in_own_process
from computemesh.kernel.remote.descriptors import DescriptorCapture
from computemesh.kernel.remote.hooks import patch_ipython, patch_tqdm, patch_warnings, patch_widgets
from computemesh.kernel.remote.sink import BATCH_SECONDS, OutputSink, current_sink, use_sink

_MATPLOTLIB_BACKEND = "module://computemesh.kernel.remote.mpl_backend"

_process_descriptors: DescriptorCapture | None = None
_capture_count = 0
_captures_lock = threading.Lock()


class _SinkStream(io.TextIOBase):
    """Replacement for ``sys.stdout`` or ``sys.stderr`` that writes to the current sink, if there is one."""

    def __init__(self, name: str, original: TextIO) -> None:
        self._name = name
        self._partial_line = ""
        self.original = original

    def write(self, text: str) -> int:
        sink = current_sink()
        if sink is None:
            self._write_original(text)
        elif text:
            if _process_descriptors is not None:
                _process_descriptors.drain()  # Earlier output of C code must appear first.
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
    def buffer(self) -> BinaryIO:
        return self.original.buffer


@contextmanager
def shared_capture() -> Iterator[None]:
    """Capture the file descriptors once for all loop items of a task. See `cell.run_chunk`."""
    global _process_descriptors
    if not in_own_process():
        yield
        return
    # Set the environment now. `run_chunk` saves it next, and every run would otherwise appear to change it.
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
    global _capture_count  # concurrent runs share sys.stdout and sys.stderr
    with _captures_lock:
        _capture_count += 1
        if _capture_count == 1:
            sys.stdout = _SinkStream("stdout", sys.stdout)
            sys.stderr = _SinkStream("stderr", sys.stderr)


def _restore_streams() -> None:
    global _capture_count
    with _captures_lock:
        _capture_count -= 1
        if _capture_count == 0:
            if isinstance(sys.stdout, _SinkStream):
                sys.stdout = sys.stdout.original
            if isinstance(sys.stderr, _SinkStream):
                sys.stderr = sys.stderr.original


def _configure_plotting(own_process: bool) -> None:
    """Select plotting backends that display in the notebook, unless a shared process already has one."""
    if own_process or ("matplotlib.pyplot" not in sys.modules and get_shell() is None):
        os.environ["MPLBACKEND"] = _MATPLOTLIB_BACKEND
    if own_process or "plotly" not in sys.modules:
        # By default, `fig.show()` would try to open a browser on the node.
        os.environ.setdefault("PLOTLY_RENDERER", "plotly_mimetype")
    # The libraries read these variables on import, which an earlier task in this process may have done.
    if own_process and "matplotlib" in sys.modules:
        sys.modules["matplotlib"].use(_MATPLOTLIB_BACKEND)
    if own_process and "plotly.io" in sys.modules:
        sys.modules["plotly.io"].renderers.default = os.environ["PLOTLY_RENDERER"]
