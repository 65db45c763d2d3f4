"""Replacements for ``display``, warnings, widgets and tqdm that send their output to the current sink.

A *run* is one execution of a cell. Its *sink* (`OutputSink`) sends its output to the client.
"""

from __future__ import annotations

import base64
import builtins
import functools
import importlib
import linecache
import os
import sys
import warnings
from collections.abc import Callable, Container
from typing import Any, TextIO

from computemesh.kernel.remote.mime import format_mime
from computemesh.kernel.remote.sink import current_sink
from computemesh.utils.import_hooks import when_imported

_DISPLAY_MODULE = "IPython.core.display_functions"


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
    **_: object,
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

    def display(self, value: object, **kwargs: Any) -> None:
        """Create another display with this ID."""
        display(value, display_id=self.display_id, **kwargs)

    def update(self, value: object, **kwargs: Any) -> None:
        """Update the displays with this ID."""
        display(value, display_id=self.display_id, update=True, **kwargs)


def create_cell_builtins() -> dict[str, Any]:
    """Return the builtins for a cell, with `display` added and interactive functions disabled."""
    return {**vars(builtins), "display": display, "input": _no_input, "breakpoint": _no_breakpoint}


def _no_input(*_: object) -> str:
    raise RuntimeError("input() cannot read input on a node. Call it in a separate cell without %%mesh.")


def _no_breakpoint(*_: object, **__: object) -> None:
    raise RuntimeError("breakpoint() is not supported on a node. Remove %%mesh to debug the cell locally.")


@functools.cache
def patch_ipython() -> None:
    """Patch IPython's display functions on import. Without a shell, the originals only print text."""
    when_imported(_DISPLAY_MODULE, _replace_display_functions)


def _replace_display_functions() -> None:
    module = sys.modules[_DISPLAY_MODULE]
    if getattr(module.display, "_mesh_patched", False):
        return

    def publish(data: Any, metadata: Any = None, *, transient: Any = None, **kwargs: Any) -> Any:
        return display(data, raw=True, metadata=metadata, transient=transient, update=bool(kwargs.get("update")))

    def update_display(value: object, *, display_id: str, **kwargs: Any) -> Any:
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

    wrapper._mesh_patched = True  # type: ignore[attr-defined]
    return wrapper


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


def patch_warnings() -> None:
    """Send warnings as structured messages, so that the client can deduplicate them across runs."""
    original: Any = warnings.showwarning
    if getattr(original, "_mesh_patched", False):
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

    show._mesh_patched = True  # type: ignore[attr-defined]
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
