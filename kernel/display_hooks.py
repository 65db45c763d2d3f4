"""Lets code that imports IPython's ``display`` on a node reach the notebook.

Without a shell IPython's ``display`` only prints. Its functions are replaced, once IPython is there, by ones that
ask whether a cell is running in this thread; outside cells they do what they always did.
"""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any

from computemesh.when_imported import when_imported

_MODULE = "IPython.core.display_functions"


@functools.cache
def watch_ipython() -> None:
    """Replace IPython's display functions in this process now, or as soon as somebody imports them."""
    when_imported(_MODULE, _replace)


@functools.cache
def watch_tqdm() -> None:
    """Let ``tqdm.notebook`` draw its bars as text in this process: its widgets would need a kernel beside them.

    The notebook shows such bars live. Not for the notebook's own process, where widgets work.
    """
    when_imported("tqdm.notebook", _draw_as_text)


def _draw_as_text() -> None:
    module, plain = sys.modules["tqdm.notebook"], importlib.import_module("tqdm.std")
    for name in ("tqdm", "tqdm_notebook"):
        setattr(module, name, plain.tqdm)
    for name in ("trange", "tnrange"):
        setattr(module, name, plain.trange)


def _replace() -> None:
    module = sys.modules[_MODULE]
    if getattr(module.display, "of_mesh", False):
        return
    from . import node_display, node_output

    def publish(data: Any, metadata: Any = None, *, transient: Any = None, **extra: Any) -> Any:
        return node_display.display(
            data, raw=True, metadata=metadata, transient=transient, update=bool(extra.get("update"))
        )

    def update_display(value: Any, *, display_id: str, **extra: Any) -> Any:
        return node_display.display(value, display_id=display_id, update=True, **extra)

    def clear_output(wait: bool = False) -> None:
        sink = node_output.current_sink()
        if sink is not None:
            sink.clear(wait)

    replacements: dict[str, Callable[..., Any]] = {
        "display": node_display.display,
        "publish_display_data": publish,
        "update_display": update_display,
        "clear_output": clear_output,
    }
    for name, ours in replacements.items():
        stock = getattr(module, name)
        chosen = _either(stock, ours)
        for holder in (module, sys.modules.get("IPython.display"), sys.modules.get("IPython.core.display")):
            if holder is not None and getattr(holder, name, None) is stock:
                setattr(holder, name, chosen)


def _either(stock: Callable[..., Any], ours: Callable[..., Any]) -> Callable[..., Any]:
    from .node_output import current_sink

    @functools.wraps(stock)
    def chosen(*args: Any, **kwargs: Any) -> Any:
        return (stock if current_sink() is None else ours)(*args, **kwargs)

    chosen.of_mesh = True  # type: ignore[attr-defined]
    return chosen
