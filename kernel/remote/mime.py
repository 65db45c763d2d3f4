"""MIME bundles for rich display. This avoids IPython's formatters, which take about 0.3 s to import."""

from __future__ import annotations

import base64
import io
import sys
from typing import TYPE_CHECKING, Any, TypeGuard

if TYPE_CHECKING:
    from matplotlib.figure import Figure


WIDGET_MIME_TYPE = "application/vnd.jupyter.widget-view+json"
WIDGET_ERROR = "Widgets are not serializable. Return the data and create the widget in a local cell."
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


def format_mime(value: object) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the display data and metadata of `value`, both keyed by MIME type."""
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


def _call_repr(value: object, method: str) -> Any:
    try:
        function = getattr(value, method, None)
        return function() if callable(function) else None
    except Exception:  # as in IPython, fall back to the other representations
        return None


def safe_mime_bundle(value: object) -> dict[str, Any]:
    """Return the display data of `value`, or a placeholder if formatting fails."""
    try:
        return format_mime(value)[0]
    except Exception as error:
        return {"text/plain": f"<{type(value).__name__} whose repr failed: {error}>"}


def is_widget(value: object) -> bool:
    """Return whether `value` is an ipywidgets object, without importing ipywidgets."""
    return any(base.__module__.startswith("ipywidgets.") for base in type(value).__mro__)


def _is_figure(value: object) -> TypeGuard[Figure]:
    figures = sys.modules.get("matplotlib.figure")
    return figures is not None and isinstance(value, figures.Figure)


def _figure_png(figure: Figure) -> str:
    # savefig picks a canvas by format, so it works with any backend.
    file = io.BytesIO()
    figure.savefig(file, format="png", bbox_inches="tight")
    return base64.b64encode(file.getvalue()).decode()
