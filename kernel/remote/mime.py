"""How a value shows itself, by MIME type; needs no IPython, whose import would cost a cell a third of a second."""

from __future__ import annotations

import base64
import io
import sys
from typing import Any

WIDGET_MIME_TYPE = "application/vnd.jupyter.widget-view+json"
WIDGET_ERROR = (
    "Widgets live in the process that makes them: one that the notebook is to hold is made there, of data from here"
)

_REPR_METHODS = (
    ("_repr_html_", "text/html"),
    ("_repr_markdown_", "text/markdown"),
    ("_repr_svg_", "image/svg+xml"),
    ("_repr_png_", "image/png"),
    ("_repr_jpeg_", "image/jpeg"),
    ("_repr_latex_", "text/latex"),
    ("_repr_json_", "application/json"),
    ("_repr_javascript_", "application/javascript"),
)


def format_mime(value: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return how `value` shows, as data and metadata by MIME type; needs no IPython."""
    data: dict[str, Any] = {}
    metadata: dict[str, Any] = {}
    repr_bundle = getattr(value, "_repr_mimebundle_", None)
    if repr_bundle is not None and not isinstance(value, type):
        bundle = repr_bundle(include=None, exclude=None)
        if isinstance(bundle, tuple):
            data, metadata = dict(bundle[0]), dict(bundle[1])
        elif bundle:
            data = dict(bundle)
    for method, mime in _REPR_METHODS:
        if mime in data or isinstance(value, type):
            continue
        content = _call_repr(value, method)
        if isinstance(content, tuple):
            content, metadata[mime] = content
        if content is not None:
            data[mime] = base64.b64encode(content).decode() if isinstance(content, bytes) else content
    if not data and _is_figure(value):
        data["image/png"] = _figure_png(value)
    data.setdefault("text/plain", repr(value))
    return data, metadata


def _call_repr(value: Any, method: str) -> Any:
    try:
        function = getattr(value, method, None)
        return function() if callable(function) else None
    except Exception:  # as IPython does: a broken repr leaves the others
        return None


def safe_mime_bundle(value: Any) -> dict[str, Any]:
    """Return the data of `mime_of`, or a plain note when `value` cannot even be shown."""
    try:
        return format_mime(value)[0]
    except Exception as error:  # a user's repr may raise anything
        return {"text/plain": f"<{type(value).__name__} whose repr failed: {error}>"}


def is_widget(value: Any) -> bool:
    """Return whether `value` is a Jupyter widget, which lives in the process that made it."""
    return any(base.__module__.startswith("ipywidgets.") for base in type(value).__mro__)


def _is_figure(value: Any) -> bool:
    figures = sys.modules.get("matplotlib.figure")
    return figures is not None and isinstance(value, figures.Figure)


def _figure_png(figure: Any) -> str:
    # savefig goes through a canvas of its own kind whatever backend is chosen.
    file = io.BytesIO()
    figure.savefig(file, format="png", bbox_inches="tight")
    return base64.b64encode(file.getvalue()).decode()
