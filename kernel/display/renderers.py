"""Where a cell's output appears: a notebook's cell, or a terminal."""

from __future__ import annotations

import base64
import json
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from computemesh.kernel.display.progress import Progress, format_bars, format_progress_html, format_progress_text
from computemesh.kernel.display.stream import Renderer

# Shows widgets that live on nodes: says to the page, through this notebook's kernel, what they say there.


_comms: dict[str, Any] = {}
"""By their ids, for as long as the kernel runs: widgets outlive their cells."""


def forward_comm_message(message: Mapping[str, Any]) -> None:
    """Pass one message of a widget on; see `node_widgets`."""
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
    """Prints and displays in the running cell of a notebook.

    Progress is an updated display rather than a widget: it survives saving, nbconvert and papermill.
    """

    def __init__(self) -> None:
        self._progress_id = ""

    def text(self, stream: str, text: str) -> None:
        """Print."""
        _print(stream, text)

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Show a rich output."""
        from IPython.display import publish_display_data

        transient = {"display_id": display_id} if display_id else None
        publish_display_data(dict(data), dict(metadata), transient=transient, update=update)

    def widget(self, message: Mapping[str, Any]) -> None:
        """Tell the page what a widget on a node says."""
        forward_comm_message(message)

    def clear(self, wait: bool) -> None:
        """Clear the cell's output."""
        from IPython.display import clear_output

        clear_output(wait)

    def progress(self, progress: Progress) -> None:
        """Show or renew the progress line."""
        plain = "\n".join([format_progress_text(progress), *format_bars(progress)])
        self._show({"text/html": format_progress_html(progress), "text/plain": plain})

    def finished(self, text: str) -> None:
        """Replace the progress line by its last word."""
        from html import escape

        self._show({"text/html": f"<div role='status'><small>{escape(text)}</small></div>", "text/plain": text})

    def stopped(self, text: str) -> None:
        """Say what an interrupt cost, in place of the progress line if there is one."""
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
    """Prints on a terminal or into a log; rich output shows as its text."""

    def __init__(self) -> None:
        self._progress_visible = False

    def text(self, stream: str, text: str) -> None:
        """Print."""
        self._erase_progress()
        _print(stream, text)

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Print the text form."""
        self.text("stdout", f"{data.get('text/plain', '<rich output>')}\n")

    def widget(self, message: Mapping[str, Any]) -> None:
        """Do nothing: a terminal shows a widget's text."""

    def clear(self, wait: bool) -> None:
        """Do nothing: a log keeps what it has."""

    def progress(self, progress: Progress) -> None:
        """Rewrite one line, on a terminal only."""
        if sys.stderr.isatty():
            sys.stderr.write(f"\r\x1b[2K{format_progress_text(progress)}")
            sys.stderr.flush()
            self._progress_visible = True

    def finished(self, text: str) -> None:
        """Print the last word."""
        if self._progress_visible:
            sys.stderr.write(f"\r\x1b[2K{text}\n")
            sys.stderr.flush()
            self._progress_visible = False

    def stopped(self, text: str) -> None:
        """Say what an interrupt cost."""
        self.text("stderr", text + "\n")

    def _erase_progress(self) -> None:
        if self._progress_visible:
            sys.stderr.write("\r\x1b[2K")
            self._progress_visible = False


def _print(stream: str, text: str) -> None:
    file = sys.stderr if stream == "stderr" else sys.stdout
    file.write(text)
    file.flush()


def create_renderer() -> Renderer:
    """Return the screen of this process: the notebook's cell when there is a kernel, else the terminal."""
    module = sys.modules.get("IPython")
    shell = module.get_ipython() if module is not None else None
    return NotebookRenderer() if shell is not None and hasattr(shell, "kernel") else TerminalRenderer()


# The screen of a cell that no longer runs: what its job says appears under it, whatever other cells run meanwhile.


class BackgroundNotebookRenderer:
    """Sends a notebook's messages with the header of the cell that made it."""

    def __init__(self, shell: Any) -> None:
        self._kernel = shell.kernel
        self._parent = shell.kernel.get_parent()
        self.on_progress: Callable[[Progress | None], None] | None = None

    def text(self, stream: str, text: str) -> None:
        """Print."""
        self._send("stream", {"name": stream, "text": text}, f"stream.{stream}")

    def display(
        self, data: Mapping[str, Any], metadata: Mapping[str, Any], display_id: str | None, update: bool
    ) -> None:
        """Show a rich output."""
        content = {
            "data": dict(data),
            "metadata": dict(metadata),
            "transient": {"display_id": display_id} if display_id else {},
        }
        kind = "update_display_data" if update else "display_data"
        self._send(kind, content, "display_data")

    def widget(self, message: Mapping[str, Any]) -> None:
        """Tell the page what a widget on a node says."""
        forward_comm_message(message)

    def clear(self, wait: bool) -> None:
        """Clear the cell's output."""
        self._send("clear_output", {"wait": wait}, "display_data")

    def progress(self, progress: Progress) -> None:
        """Renew the handle, which shows it."""
        if self.on_progress is not None:
            self.on_progress(progress)

    def finished(self, text: str) -> None:
        """Renew the handle."""
        if self.on_progress is not None:
            self.on_progress(None)

    def stopped(self, text: str) -> None:
        """Say what stopping cost."""
        self.text("stderr", text + "\n")

    def _send(self, kind: str, content: dict[str, Any], topic: str) -> None:
        kernel = self._kernel
        kernel.session.send(kernel.iopub_socket, kind, content, parent=self._parent, ident=topic.encode())


class BackgroundTerminalRenderer(TerminalRenderer):
    """A terminal for a job behind other work: it prints what the runs say, and no progress."""

    on_progress: Callable[[Progress | None], None] | None = None

    def progress(self, progress: Progress) -> None:
        """Say nothing: the handle tells."""


def create_background_renderer() -> BackgroundNotebookRenderer | BackgroundTerminalRenderer:
    """Return the screen for a job that other cells run beside."""
    module = sys.modules.get("IPython")
    shell = module.get_ipython() if module is not None else None
    return (
        BackgroundNotebookRenderer(shell)
        if shell is not None and hasattr(shell, "kernel")
        else BackgroundTerminalRenderer()
    )


# Outputs that follow what they show: the nodes, a job, a future.  Each is HTML under an id, replaced while it
# changes, so that a saved notebook shows the last of it. A widget would leave an error there: JupyterLab keeps no
# widget's state unless it is told to (docs/decisions/0021).


T = TypeVar("T")
REFRESH_INTERVAL = 1.0
_latest_display_ids: dict[str, str] = {}
"""The id of the one output of each kind that is renewed."""


def show_live(
    value: T, refresh: Callable[[], T], is_active: Callable[[T], bool], duration: float, group: str = ""
) -> None:
    """Show `value` in the running cell of a notebook, and what `again` returns in its place, once a second at most.

    Called as ``_ipython_display_``.

    Args:
        value: shows itself by `repr` and ``_repr_html_``.
        again: called in a thread of its own.
        going: whether a value may still change; the last one is shown too.
        seconds: after which the output stays as it is.
        only: of all outputs that are called so the newest alone is renewed.

    Raises:
        NotImplementedError: there is no notebook; IPython then shows `value` as any other.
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
                # Asked before it is drawn: what ends between the two is drawn as ended.
                active, bundle = is_active(latest), _to_mime_bundle(latest)
            except Exception:  # the mesh has gone, say: the output stays, and whoever asks anew hears why
                return
            if bundle != shown:
                renderer.display(bundle, {}, display_id, True)
                shown = bundle
            if not active:
                return
            # A list of many jobs is many questions: no more than a tenth of the time goes into them.
            interval = max(REFRESH_INTERVAL, 9 * (time.monotonic() - start))

    threading.Thread(target=refresh_loop, name="computemesh-live", daemon=True).start()


def _to_mime_bundle(value: Any) -> dict[str, Any]:
    return {"text/plain": repr(value), "text/html": value._repr_html_()}
