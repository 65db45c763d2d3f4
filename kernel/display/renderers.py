"""Implementations of `Renderer` for notebooks and terminals, and self-refreshing displays.

Progress uses updatable HTML displays instead of widgets. JupyterLab does not save widget state by default, so a widget
would leave an error message in the saved notebook.
"""

from __future__ import annotations

import base64
import json
import logging
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from html import escape
from typing import TYPE_CHECKING, Any, TypeVar

from computemesh.kernel.display.progress import (
    RECONNECTING,
    Progress,
    format_bars,
    format_progress_html,
    format_progress_text,
)
from computemesh.kernel.display.stream import Renderer
from computemesh.kernel.remote.context import get_shell

if TYPE_CHECKING:
    from comm.base_comm import BaseComm

logger = logging.getLogger(__name__)

T = TypeVar("T")
REFRESH_INTERVAL = 1.0  # seconds
ERASE_LINE = "\r\x1b[2K"

_comms: dict[str, BaseComm] = {}
"""Open comms by ID. They are global because widgets outlive their cells."""
_latest_display_ids: dict[str, str] = {}
"""ID of the most recent live display of each group."""


def forward_comm_message(message: Mapping[str, Any]) -> None:
    """Forward a remote widget's comm message to the frontend through the local kernel."""
    import comm

    comm_id, data = message["comm"], json.loads(message["data"])
    kwargs = {"metadata": message["metadata"], "buffers": [base64.b64decode(buffer) for buffer in message["buffers"]]}
    if message["msg_type"] == "comm_open":
        _comms[comm_id] = comm.create_comm(target_name=message["target"], data=data, comm_id=comm_id, **kwargs)
    elif message["msg_type"] == "comm_close":
        closed = _comms.pop(comm_id, None)
        if closed is not None:
            closed.close(data, **kwargs)
    elif comm_id in _comms:
        _comms[comm_id].send(data, **kwargs)


class NotebookRenderer:
    """Renderer for the currently executing notebook cell."""

    def __init__(self) -> None:
        self._progress_id = ""

    def text(self, stream: str, text: str) -> None:
        """Write text to stdout or stderr."""
        _print(stream, text)

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Publish a MIME bundle."""
        from IPython.display import publish_display_data

        transient = {"display_id": display_id} if display_id else None
        publish_display_data(dict(data), dict(metadata), transient=transient, update=update)

    def widget(self, message: Mapping[str, Any]) -> None:
        """Forward a comm message to the frontend."""
        forward_comm_message(message)

    def clear(self, wait: bool) -> None:
        """Clear the output area."""
        from IPython.display import clear_output

        clear_output(wait)

    def progress(self, progress: Progress) -> None:
        """Create or update the progress display."""
        plain = "\n".join([format_progress_text(progress), *format_bars(progress)])
        self._show({"text/html": format_progress_html(progress), "text/plain": plain})

    def finished(self, text: str) -> None:
        """Replace the progress display with a summary."""
        self._show({"text/html": f"<div role='status'><small>{escape(text)}</small></div>", "text/plain": text})

    def stopped(self, text: str) -> None:
        """Report an interrupt, in the progress display if one exists."""
        if self._progress_id:
            self.finished(text)
        else:
            self.text("stderr", text + "\n")

    def _show(self, data: dict[str, Any]) -> None:
        update = bool(self._progress_id)
        if not update:
            self._progress_id = uuid.uuid4().hex
        self.display(data, {}, self._progress_id, update)


class TerminalRenderer:
    """Renderer for a terminal or log file."""

    def __init__(self) -> None:
        self._progress_visible = False
        self._note = ""

    def text(self, stream: str, text: str) -> None:
        """Write text to stdout or stderr."""
        self._erase_progress()
        _print(stream, text)

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Print the ``text/plain`` representation."""
        self.text("stdout", f"{data.get('text/plain', '<rich output>')}\n")

    def widget(self, message: Mapping[str, Any]) -> None:
        """Ignore the message: terminals have no widgets."""

    def clear(self, wait: bool) -> None:
        """Ignore the request and keep earlier output."""

    def progress(self, progress: Progress) -> None:
        """Overwrite the progress line if stderr is a terminal. A log gets only one line for each outage."""
        if sys.stderr.isatty():
            sys.stderr.write(ERASE_LINE + format_progress_text(progress))
            sys.stderr.flush()
            self._progress_visible = True
        elif progress.note == RECONNECTING != self._note:
            self.text("stderr", f"{RECONNECTING}\n")
        self._note = progress.note

    def finished(self, text: str) -> None:
        """Replace a visible progress line with a summary."""
        if self._progress_visible:
            sys.stderr.write(f"{ERASE_LINE}{text}\n")
            sys.stderr.flush()
            self._progress_visible = False

    def stopped(self, text: str) -> None:
        """Report an interrupt."""
        self.text("stderr", text + "\n")

    def _erase_progress(self) -> None:
        if self._progress_visible:
            sys.stderr.write(ERASE_LINE)
            self._progress_visible = False


def _print(stream: str, text: str) -> None:
    file = sys.stderr if stream == "stderr" else sys.stdout
    file.write(text)
    file.flush()


def create_renderer() -> Renderer:
    """Create a renderer for the current notebook cell, or for the terminal outside a Jupyter kernel."""
    return NotebookRenderer() if in_kernel() else TerminalRenderer()


def in_kernel() -> bool:
    """Return whether this process is a Jupyter kernel."""
    return hasattr(get_shell(), "kernel")


class BackgroundNotebookRenderer:
    """Renderer that keeps writing to the cell that created it, by reusing that cell's parent header."""

    def __init__(self, shell: Any) -> None:
        self._kernel = shell.kernel
        self._parent = shell.kernel.get_parent()
        self.on_progress: Callable[[Progress | None], None] | None = None  # receives None when the job finishes

    def text(self, stream: str, text: str) -> None:
        """Send a stream message."""
        self._send("stream", {"name": stream, "text": text}, f"stream.{stream}")

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Send a MIME bundle."""
        content = {
            "data": dict(data),
            "metadata": dict(metadata),
            "transient": {"display_id": display_id} if display_id else {},
        }
        kind = "update_display_data" if update else "display_data"
        self._send(kind, content, "display_data")

    def widget(self, message: Mapping[str, Any]) -> None:
        """Forward a comm message to the frontend."""
        forward_comm_message(message)

    def clear(self, wait: bool) -> None:
        """Clear the output area."""
        self._send("clear_output", {"wait": wait}, "display_data")

    def progress(self, progress: Progress) -> None:
        """Notify the job handle, which displays the progress."""
        if self.on_progress is not None:
            self.on_progress(progress)

    def finished(self, text: str) -> None:
        """Notify the job handle."""
        if self.on_progress is not None:
            self.on_progress(None)

    def stopped(self, text: str) -> None:
        """Report a cancellation."""
        self.text("stderr", text + "\n")

    def _send(self, kind: str, content: dict[str, Any], topic: str) -> None:
        kernel = self._kernel
        kernel.session.send(kernel.iopub_socket, kind, content, parent=self._parent, ident=topic.encode())


class BackgroundTerminalRenderer(TerminalRenderer):
    """Terminal renderer for a background job. It prints output but no progress."""

    on_progress: Callable[[Progress | None], None] | None = None

    def progress(self, progress: Progress) -> None:
        """Ignore the update: the job handle's repr includes the progress."""


def create_background_renderer() -> BackgroundNotebookRenderer | BackgroundTerminalRenderer:
    """Create a renderer for output that arrives while other cells execute."""
    return BackgroundNotebookRenderer(get_shell()) if in_kernel() else BackgroundTerminalRenderer()


def show_live(
    value: T, refresh: Callable[[], T], is_active: Callable[[T], bool], duration: float, group: str = ""
) -> None:
    """Display `value` in the current cell and keep it up to date. Used to implement ``_ipython_display_``.

    Parameters
    ----------
    value : object
        Initial value. It must implement ``_repr_html_``.
    refresh : callable
        Returns the current value. Called from a background thread, at most once per second.
    is_active : callable
        Returns whether a value can still change. Updates stop after the first inactive value.
    duration : float
        Seconds after which updates stop.
    group : str, optional
        Only the most recent display of a group is updated.

    Raises
    ------
    NotImplementedError
        Outside a Jupyter kernel. IPython then falls back to its normal formatters.
    """
    renderer = create_background_renderer()
    if not isinstance(renderer, BackgroundNotebookRenderer):
        raise NotImplementedError
    from IPython.display import publish_display_data

    display_id = uuid.uuid4().hex
    _latest_display_ids[group or display_id] = display_id
    active = is_active(value)
    first = _to_mime_bundle(value)
    publish_display_data(first, {}, transient={"display_id": display_id})
    if not active:
        return

    def refresh_loop() -> None:
        shown, interval = first, REFRESH_INTERVAL
        deadline = time.monotonic() + duration
        while time.monotonic() < deadline:
            time.sleep(interval)
            if _latest_display_ids.get(group or display_id) != display_id:
                return
            start = time.monotonic()
            try:
                latest = refresh()
                # Check before rendering, so that the last update always shows the final state.
                active, bundle = is_active(latest), _to_mime_bundle(latest)
            except Exception:
                logger.debug("Stopped refreshing a live display", exc_info=True)
                return
            if bundle != shown:
                renderer.display(bundle, {}, display_id, update=True)
                shown = bundle
            if not active:
                return
            # Spend at most 10% of the time refreshing. A long job list takes many requests.
            interval = max(REFRESH_INTERVAL, 9 * (time.monotonic() - start))

    threading.Thread(target=refresh_loop, name="computemesh-live", daemon=True).start()


def _to_mime_bundle(value: Any) -> dict[str, Any]:
    return {"text/plain": repr(value), "text/html": value._repr_html_()}
