"""Text and HTML that describe a user's cluster, and a status line for the time in which it is not ready."""

from __future__ import annotations

import sys
import time
import uuid
from html import escape

from computemesh.kernel.display.renderers import ERASE_LINE, BackgroundNotebookRenderer, create_background_renderer
from computemesh.kernel.display.reports import format_html_row
from computemesh.models.clusters import AllocationState, ClusterInfo, ClusterOptions
from computemesh.utils.formatting import format_count

STATUS_DELAY = 2.0
"""Seconds before a status line appears, so that quick operations print nothing."""
LOG_INTERVAL = 10.0
"""Minimum seconds between status lines if stderr is not a terminal."""
MAX_NODE_ROWS = 20


class StatusLine:
    """One updating line in the current cell or terminal. Any thread can update it, and it disappears on exit."""

    def __init__(self, delay: float = STATUS_DELAY) -> None:
        self._renderer = create_background_renderer()
        self._display_id = uuid.uuid4().hex
        self._not_before = time.monotonic() + delay
        self._text = ""
        self._displayed = False

    def show(self, text: str) -> None:
        """Replace the text. An empty text hides the line."""
        if text == self._text or (text and time.monotonic() < self._not_before):
            return
        self._text = text
        if isinstance(self._renderer, BackgroundNotebookRenderer):
            html = f"<div role='status'><small>{escape(text)}</small></div>" if text else ""
            self._renderer.display({"text/plain": text, "text/html": html}, {}, self._display_id, self._displayed)
            self._displayed = True
        elif sys.stderr.isatty():
            print(ERASE_LINE + text, end="", file=sys.stderr, flush=True)
        elif text:
            self._not_before = time.monotonic() + LOG_INTERVAL
            print(text, file=sys.stderr, flush=True)

    def __enter__(self) -> StatusLine:
        return self

    def __exit__(self, *_: object) -> None:
        self.show("")


def describe_wait(info: ClusterInfo) -> str:
    """Return what the cluster's tasks are waiting for, or an empty string if it is neither a build nor slots."""
    builds = sorted((node, status.progress) for node, status in info.allocations.items() if status.progress)
    if not builds:
        return info.waiting_reason
    node, step = builds[0]
    others = f" and {format_count(len(builds) - 1, 'other node')}" if len(builds) > 1 else ""
    return f"Building the environment on {node}{others}: {step}. {info.waiting_reason}".rstrip()


def count_workers(info: ClusterInfo) -> int:
    """Return the number of workers that are registered with the scheduler and are not being stopped."""
    return sum(status.state is AllocationState.RUNNING for status in info.allocations.values())


def format_scaling(options: ClusterOptions) -> str:
    """Format a cluster's size limits, such as ``adaptive, 1 to 4 workers``."""
    if options.minimum == options.maximum:
        return f"fixed, {format_count(options.minimum, 'worker')}"
    if options.maximum is not None:
        return f"adaptive, {options.minimum} to {format_count(options.maximum, 'worker')}"
    return f"adaptive, at least {format_count(options.minimum, 'worker')}" if options.minimum else "adaptive"


def format_cluster_html(info: ClusterInfo, status: str, dashboard: str) -> str:
    """Render a cluster and its nodes. Notebooks save the URL `dashboard`, so it must not contain a secret."""
    summary = {
        "Cluster": f"{info.name} ({info.id})" if info.name else info.id,
        "User": info.user,
        "Status": status,
        "Scaling": format_scaling(info.options),
        "Workers": str(count_workers(info)),
        "Slots": str(info.slots),
        "Waiting": info.waiting_reason,
    }
    rows = {name: escape(value) for name, value in summary.items() if value}
    rows["Dashboard"] = f'<a href="{escape(dashboard)}" target="_blank" rel="noopener">{escape(dashboard)}</a>'
    body = "".join(
        f'<tr><th scope="row">{name}</th><td style="text-align: left">{value}</td></tr>' for name, value in rows.items()
    )
    return f"<p><b>MeshCluster</b></p><table>{body}</table>{_format_nodes_html(info)}"


def _format_nodes_html(info: ClusterInfo) -> str:
    nodes = {
        node: (status.state.value, str(status.slots), str(status.running), status.error or status.progress)
        for node, status in info.allocations.items()
    }
    nodes |= {node: ("failed", "0", "0", reason) for node, reason in info.failed_nodes.items()}
    if not nodes:
        return ""
    head = format_html_row("th", ("node", "state", "slots", "running", ""))
    body = "".join(format_html_row("td", (node, *nodes[node])) for node in sorted(nodes)[:MAX_NODE_ROWS])
    more = f"<p>and {len(nodes) - MAX_NODE_ROWS} more</p>" if len(nodes) > MAX_NODE_ROWS else ""
    return f"<table><thead>{head}</thead><tbody>{body}</tbody></table>{more}"
