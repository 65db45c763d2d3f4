"""Text and HTML formatting of a cell's progress.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape

MAX_BARS = 12
RECONNECTING = "Reconnecting to the cluster. Your tasks keep running."
MAX_NAMED_NODES = 6


@dataclass(frozen=True, slots=True)
class Progress:
    """The current progress of a cell's runs, or of the tasks of `mesh.map` or a Dask call."""

    total: int
    done: int
    failed: int
    running: Mapping[int, str]
    """Node of each active run, by run index."""
    seconds: float
    note: str = ""
    """Reason why no run has started or why no progress is reported, if any."""
    bars: Mapping[int, str] = field(default_factory=dict)
    """Reported progress or current progress bar line, by run index."""
    stage: str = ""
    """Task prefix that identifies the runs in the JupyterLab panel."""

    @property
    def waiting(self) -> int:
        """Number of runs that have not started."""
        return self.total - self.done - len(self.running)


def format_progress_text(progress: Progress) -> str:
    """Format one line, such as ``3 of 8 done, 2 running on server ×2, 3 waiting, 4.0 s``."""
    parts = []
    if progress.total > 1:
        parts.append(f"{progress.done} of {progress.total} done")
    if progress.failed:
        parts.append(f"{progress.failed} failed")
    if progress.running:
        counts = sorted(Counter(progress.running.values()).items())
        nodes = ", ".join(node if count == 1 else f"{node} ×{count}" for node, count in counts)
        nodes = nodes if len(counts) <= MAX_NAMED_NODES else f"{len(counts)} nodes"
        parts.append(f"running on {nodes}" if progress.total == 1 else f"{len(progress.running)} running on {nodes}")
    if progress.waiting:
        parts.append("waiting for a node" if progress.total == 1 else f"{progress.waiting} waiting")
    if progress.total == 1:
        parts += progress.bars.values()
    text = ", ".join([*parts, format_elapsed(progress.seconds)])
    return f"{text}. {progress.note}" if progress.note else text


def format_progress_html(progress: Progress) -> str:
    """Format a progress bar as static HTML, which a saved notebook can still display."""
    bar = ""
    if progress.total > 1:
        bar = f"<progress max='{progress.total}' value='{progress.done}' style='width:16em'></progress> "
    text = "\n".join(format_bars(progress))
    bars = f"<pre style='margin:0'>{escape(text)}</pre>" if text else ""
    status = f"{bar}<small>{escape(format_progress_text(progress))}</small>{format_panel_link(progress.stage)}"
    return f"<div role='status'>{status}{bars}</div>"


def format_panel_link(stage: str) -> str:
    """Format a button that opens `stage` in the JupyterLab panel. Only the extension's CSS makes it visible."""
    if not stage:
        return ""
    arguments = escape(json.dumps({"stage": stage}), quote=True)
    return (
        f' <button hidden class="jp-Mesh-jump" data-commandlinker-command="computemesh:show" '
        f'data-commandlinker-args="{arguments}">Show in Mesh panel</button>'
    )


def format_bars(progress: Progress) -> list[str]:
    """Format up to `MAX_BARS` per-run progress bars. A single run's bar is part of the status line instead."""
    if progress.total == 1:
        return []
    bars = sorted(progress.bars.items())
    lines = [f"[{progress.running.get(index, '?')}] {text}" for index, text in bars[:MAX_BARS]]
    return [*lines, f"and {len(bars) - MAX_BARS} more"] if len(bars) > MAX_BARS else lines


def format_summary(total: int, seconds: float, per_node: Mapping[str, int]) -> str:
    """Format the final line, such as ``8 runs in 4.2 s: 3 on desktop, 5 on server``."""
    nodes = ", ".join(f"{count} on {node}" for node, count in sorted(per_node.items()))
    if total == 1:
        return f"ran on {next(iter(per_node), 'a node')} in {format_elapsed(seconds)}"
    return f"{total} runs in {format_elapsed(seconds)}: {nodes}"


def format_elapsed(seconds: float) -> str:
    """Format a duration, such as ``4.2 s`` or ``3 min 05 s``."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    if seconds < 100:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest:02d} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60:02d} min"


def format_interrupted(stopped: Sequence[int], killed: Sequence[int], cancelled: int, total: int) -> str:
    """Summarize an interrupted cell, given the runs that stopped, were killed, or were cancelled before starting."""
    if total == 1:
        if killed:
            return "Interrupted. The cell did not stop in time and was killed. Its variables were discarded."
        if stopped:
            return "Interrupted. The variables that the cell assigned were discarded."
        return "Interrupted before the cell started."
    finished = total - len(stopped) - len(killed) - cancelled
    parts = []
    if stopped or killed:
        parts.append(f"{len(stopped) + len(killed)} stopped while running")
    if cancelled:
        parts.append(f"{cancelled} cancelled before starting")
    if finished:
        parts.append(f"{finished} already finished")
    return f"Interrupted: {', '.join(parts)}. The results of all {total} runs were discarded."
