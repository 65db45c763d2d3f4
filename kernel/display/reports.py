"""What ``mesh.nodes()`` returns: the nodes as a list that shows itself as a table, in text and in HTML."""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from html import escape
from typing import Any, SupportsIndex, overload

from computemesh.kernel.remote.context import format_worker_name
from computemesh.placement.filters import format_size
from computemesh.security.credentials import Identity
from computemesh.utils.formatting import COLUMNS, format_attempt


@dataclass(frozen=True, slots=True)
class NodeRow:
    """One node as a person sees it; None means that nobody knows."""

    name: str
    state: str
    """In words: ``takes tasks``, or why it does not."""
    available: bool
    cores: float
    ram: int
    """Bytes lent to the mesh."""
    gpus: tuple[str, ...] = ()
    load: float | None = None
    """CPU in percent of the machine."""
    score: float | None = None
    """NodeScore, 0…1."""
    site: str = ""
    worker: str = ""
    """Address of its Dask worker; empty while it has none."""
    pools: tuple[str, ...] = ()
    vram: int = 0
    """Bytes of memory of its largest GPU."""
    os: str = ""


REFRESH_DURATION = 120.0
"""For which the newest table of nodes in a notebook follows them."""
NODE_COLUMNS = ("node", "site", "state", "cores", "RAM", "GPU", "load", "score")


def _format_node(row: NodeRow) -> tuple[str, ...]:
    """Return `row` as the texts of a table."""
    return (
        row.name,
        row.site or "-",
        row.state,
        f"{row.cores:g}",
        format_size(row.ram) if row.ram else "-",
        ", ".join(row.gpus) or "-",
        "-" if row.load is None else f"{row.load:.0f} %",
        "-" if row.score is None else f"{row.score:.2f}",
    )


class NodeList(tuple[NodeRow, ...]):
    """Nodes, in order of their names; index it by number or by a node's name."""

    refresh: Callable[[], NodeList] | None = None
    """Asks for them anew, for the output that shows them."""

    def __new__(cls, rows: Iterable[NodeRow]) -> NodeList:  # noqa: D102 - what the class is, it makes
        return super().__new__(cls, sorted(rows, key=lambda row: row.name))

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names."""
        return tuple(row.name for row in self)

    @overload
    def __getitem__(self, key: SupportsIndex | str) -> NodeRow: ...
    @overload
    def __getitem__(self, key: slice) -> tuple[NodeRow, ...]: ...
    def __getitem__(self, key: SupportsIndex | str | slice) -> NodeRow | tuple[NodeRow, ...]:
        """Return one node by number or name, or several by a slice."""
        if isinstance(key, str):
            for row in self:
                if row.name == key:
                    return row
            raise KeyError(f"No node is called {key!r}: there are {', '.join(self.names) or 'none'}")
        return super().__getitem__(key)

    def __reduce__(self) -> tuple[Any, ...]:
        return NodeList, (tuple(self),)

    def _ipython_display_(self) -> None:
        from computemesh.kernel.display.renderers import show_live

        if self.refresh is None:
            raise NotImplementedError
        show_live(self, self.refresh, lambda _: True, REFRESH_DURATION, "nodes")

    def __repr__(self) -> str:
        if not self:
            return "No node has joined the mesh yet."
        table = [NODE_COLUMNS, *(_format_node(row) for row in self)]
        widths = [max(len(line[column]) for line in table) for column in range(len(NODE_COLUMNS))]
        lines = ["  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)) for line in table]
        return "\n".join(line.rstrip() for line in lines)

    def _repr_html_(self) -> str:
        if not self:
            return "<p>No node has joined the mesh yet.</p>"
        head = "".join(f"<th style='text-align:left'>{escape(title)}</th>" for title in NODE_COLUMNS)
        return f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(map(_format_node_html, self))}</tbody></table>"


def _format_node_html(row: NodeRow) -> str:
    # A dot beside words, not colour alone: the state must be readable without seeing colours.
    color = "var(--jp-success-color1, #2e7d32)" if row.available else "var(--jp-warn-color1, #b26a00)"
    texts = [escape(text) for text in _format_node(row)]
    texts[2] = f"<span style='color:{color}'>●</span> {texts[2]}"
    return "<tr>" + "".join(f"<td style='text-align:left'>{text}</td>" for text in texts) + "</tr>"


def rows_from_driver(nodes: Iterable[Mapping[str, Any]]) -> list[NodeRow]:
    """Read what the driver answers: the fields of `Node`, with ``score`` and ``gates``."""
    return [_row_from_driver(node) for node in nodes]


def fetch_nodes(identity: Identity) -> NodeList:
    """Ask the driver for its nodes."""
    from computemesh.net.api_client import DriverClient

    return NodeList(rows_from_driver(DriverClient(identity).nodes()))


def _row_from_driver(node: Mapping[str, Any]) -> NodeRow:
    info, sample = node["info"], node.get("sample") or {}
    reasons, score = list(node.get("unschedulable_reasons") or ()), node.get("score") or {}
    if not node.get("worker"):
        reasons.append("has no worker yet")
    return NodeRow(
        name=info["name"],
        state="; ".join(reasons) if reasons else "takes tasks",
        available=not reasons,
        cores=float(info.get("cores", 1)),
        ram=int(info.get("ram", 0)),
        gpus=tuple(f"{gpu['name']} ({format_size(gpu['vram'])})" for gpu in info.get("gpus") or ()),
        load=sample.get("cpu"),
        score=score.get("total"),
        site=info.get("site", ""),
        worker=node.get("worker", ""),
        pools=tuple(info.get("pools") or ()),
        vram=max((int(gpu["vram"]) for gpu in info.get("gpus") or ()), default=0),
        os=str(info.get("os", "")),
    )


def rows_from_plugin(workers: Iterable[Mapping[str, Any]], info: Mapping[str, Any]) -> list[NodeRow]:
    """Read what the plugin answers, together with what Dask knows of the same workers."""
    dask_rows = {row.worker: row for row in rows_from_dask(info)}
    rows = []
    for worker in workers:
        reasons = list(worker.get("unschedulable_reasons") or ())
        row = dask_rows.get(worker["address"]) or NodeRow(worker["node"], "", False, float(worker.get("threads", 1)), 0)
        rows.append(
            replace(
                row,
                name=str(worker["node"]),
                state="; ".join(reasons) or row.state or "takes tasks",
                available=not reasons and row.available,
                score=(worker.get("score") or {}).get("total"),
                worker=worker["address"],
            )
        )
    return rows


def rows_from_dask(info: Mapping[str, Any], local: bool = False) -> list[NodeRow]:
    """Read Dask's own `scheduler_info`, where there is no plugin."""
    return [
        NodeRow(
            name=(platform.node() or "this machine") if local else format_worker_name(worker.get("name", address)),
            state="local threads, no mesh" if local else _DASK_STATES.get(worker.get("status", "running"), "paused"),
            available=worker.get("status", "running") == "running",
            cores=float(worker.get("nthreads", 1)),
            ram=int(worker.get("memory_limit") or 0),
            load=(worker.get("metrics") or {}).get("cpu"),
            worker=address,
        )
        for address, worker in info["workers"].items()
    ]


_DASK_STATES = {"running": "takes tasks", "paused": "is paused", "closing_gracefully": "is leaving"}


# What ``mesh.executions()`` returns: all executions of one task, as a list that shows itself as a table.


@dataclass(frozen=True, slots=True)
class Execution:
    """One execution of a task. Times in seconds, moments since the epoch, memory in bytes; None: not measured."""

    node: str
    start_time: float
    seconds: float | None
    cpu: float | None
    """Of tasks in a process of their own."""
    peak_memory: int | None
    """Likewise, most memory that it used."""
    outcome: str
    """One of succeeded, matched, mismatch, superseded, erred, migrated, cancelled, lost, running or assigned."""
    reason: str
    """The cause, where it raised or was lost."""
    time_lost: float
    """Time lost: what had to be run again."""
    recovery_node: str
    """Where the task went on after it was lost."""
    recovery_delay: float
    recovery: str
    """How it went on, in words."""
    checkpoint: float | None
    """When the checkpoint was saved that it went on from."""


_EXECUTION_FIELDS = frozenset(field.name for field in fields(Execution))


class Executions(tuple[Execution, ...]):
    """The executions of one task, the oldest first."""

    key: str
    message: str
    """Where the task is, in a sentence."""
    time_lost: float
    """Time lost in all, in seconds."""

    def __new__(cls, rows: Iterable[Execution], key: str, message: str, time_lost: float = 0.0) -> Executions:  # noqa: D102
        self = super().__new__(cls, rows)
        self.key, self.message, self.time_lost = key, message, time_lost
        return self

    def _format_rows(self) -> list[tuple[str, ...]]:
        return [format_attempt({name: getattr(entry, name) for name in _EXECUTION_FIELDS}) for entry in self]

    def _format_time_lost(self) -> str:
        return f"{self.time_lost:.1f} s lost in all" if self.time_lost else ""

    def __repr__(self) -> str:
        table = [COLUMNS, *self._format_rows()] if self else []
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        lines = ["  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)) for line in table]
        return "\n".join(filter(None, (self.message, *(line.rstrip() for line in lines), self._format_time_lost())))

    def _repr_html_(self) -> str:
        html = f"<p>{escape(self.message)}</p>"
        if self:
            lines = [_format_html_row("th", COLUMNS), *(_format_html_row("td", row) for row in self._format_rows())]
            html += f"<table>{''.join(lines)}</table>"
        return html + (f"<p>{self._format_time_lost()}</p>" if self.time_lost else "")


def _format_html_row(tag: str, texts: Iterable[str]) -> str:
    return "<tr>" + "".join(f"<{tag} style='text-align:left'>{escape(text)}</{tag}>" for text in texts) + "</tr>"


def parse_executions(response: Mapping[str, Any]) -> Executions:
    """Read the plugin's answer; what a newer one says besides is passed over."""
    rows = [Execution(**{name: row[name] for name in _EXECUTION_FIELDS}) for row in response["attempts"]]
    return Executions(rows, str(response["key"]), str(response["message"]), float(response["time_lost"]))


# What ``mesh.why()`` returns: why a task runs where it does, or why it does not run.


SCORE_COMPONENTS = ("cpu", "memory", "gpu", "reliability", "network", "battery", "idleness")


@dataclass(frozen=True, slots=True)
class Candidate:
    """A node that could have run the task."""

    node: str
    weighted_score: float
    """What candidates are ordered by: NodeScore × (0.8 + 0.1 battery + 0.1 idleness)."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """The score's parts and their ``total``, the NodeScore; each in 0…1."""


@dataclass(frozen=True, slots=True, repr=False)
class Placement:
    """The explanation of one task's placement; shows itself as text and as a table."""

    key: str
    message: str
    chosen: str = ""
    """The node that got the task; empty while none has."""
    eligible: tuple[Candidate, ...] = ()
    excluded: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The other nodes, and why they could not get it."""

    def __repr__(self) -> str:
        lines = [self.message]
        width = max((len(candidate.node) for candidate in self.eligible), default=0)
        for candidate in self.eligible:
            mark = "→" if candidate.node == self.chosen else " "
            scores = "  ".join(
                f"{name} {candidate.scores[name]:.2f}" for name in SCORE_COMPONENTS if name in candidate.scores
            )
            lines.append(f"{mark} {candidate.node:<{width}}  {candidate.weighted_score:.2f}   {scores}")
        lines += [f"  {node}: {'; '.join(reasons)}" for node, reasons in self.excluded.items()]
        return "\n".join(lines)

    def _repr_html_(self) -> str:
        html = f"<p>{escape(self.message)}</p>"
        if self.eligible:
            titles = ("", "node", "order", "score", *SCORE_COMPONENTS)
            head = "".join(f"<th>{escape(title)}</th>" for title in titles)
            html += f"<table><tr>{head}</tr>{''.join(self._format_candidate(entry) for entry in self.eligible)}</table>"
        if self.excluded:
            items = (
                f"<li>{escape(node)}: {escape('; '.join(reasons))}</li>" for node, reasons in self.excluded.items()
            )
            html += f"<ul>{''.join(items)}</ul>"
        return html

    def _format_candidate(self, candidate: Candidate) -> str:
        numbers = [candidate.weighted_score, *(candidate.scores.get(name) for name in ("total", *SCORE_COMPONENTS))]
        texts = [
            "→" if candidate.node == self.chosen else "",
            escape(candidate.node),
            *("" if number is None else f"{number:.2f}" for number in numbers),
        ]
        return "<tr>" + "".join(f"<td>{text}</td>" for text in texts) + "</tr>"


def placement_from_plugin(key: str, response: Mapping[str, Any]) -> Placement:
    """Read the plugin's answer."""
    return Placement(
        key=key,
        message=str(response.get("message") or f"Nothing is known about {key}"),
        chosen=str((response.get("chosen") or {}).get("node", "")),
        eligible=tuple(
            Candidate(str(entry["node"]), float(entry.get("weighted_score", 0.0)), dict(entry.get("scores") or {}))
            for entry in response.get("eligible") or ()
        ),
        excluded={str(entry["node"]): tuple(entry["reasons"]) for entry in response.get("excluded") or ()},
    )


def placement_from_dask(key: str, holders: Sequence[str], info: Mapping[str, Any]) -> Placement:
    """Say what plain Dask knows, where there is no plugin."""
    names = [format_worker_name(info["workers"].get(holder, {}).get("name", holder)) for holder in holders]
    if names:
        message = f"{key} ran on {', '.join(names)}, chosen by Dask alone: this scheduler has no ComputeMesh plugin"
    else:
        message = f"{key} has no result yet or is unknown; this scheduler has no ComputeMesh plugin to explain it"
    return Placement(key, message, names[0] if names else "")
