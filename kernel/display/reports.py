"""Result objects of `mesh.nodes`, `mesh.executions` and `mesh.why`, with text and HTML representations."""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from html import escape
from typing import Any, SupportsIndex, overload

from computemesh.kernel.remote.context import format_worker_name
from computemesh.models.clusters import AllocationState, ClusterInfo
from computemesh.security.credentials import Identity
from computemesh.utils.formatting import ATTEMPT_COLUMNS, SCORE_COMPONENTS, format_attempt, format_size

REFRESH_DURATION = 120.0
"""Seconds for which a notebook keeps its latest node table up to date."""
NODE_COLUMNS = ("node", "site", "state", "cores", "RAM", "GPU", "load", "score")
_DASK_STATES = {"running": "available", "paused": "is paused", "closing_gracefully": "is leaving"}


@dataclass(frozen=True, slots=True)
class NodeOverview:
    """Status and resources of one node.

    Attributes
    ----------
    name : str
        Node name.
    state : str
        ``"available"``, or the reasons why the node is unschedulable.
    available : bool
        Whether the node currently accepts tasks.
    cores : float
        Number of CPU cores offered to the mesh.
    ram : int
        Memory offered to the mesh in bytes, or 0 if unknown.
    gpus : tuple of str
        Model and memory size of each GPU.
    load : float or None
        CPU utilization in percent, if known.
    score : float or None
        Node score from 0 to 1, if known. Placement prefers higher scores.
    site : str
        Site that the node belongs to.
    worker : str
        Address of your cluster's Dask worker on the node. Empty until the cluster needs the node.
    pools : tuple of str
        Pools that the node belongs to.
    vram : int
        Memory of the largest GPU in bytes.
    os : str
        Operating system.
    accepts_migrations : bool
        Whether running tasks can migrate to the node. Known only on a mesh.
    """

    name: str
    state: str
    available: bool
    cores: float
    ram: int
    gpus: tuple[str, ...] = ()
    load: float | None = None
    score: float | None = None
    site: str = ""
    worker: str = ""
    pools: tuple[str, ...] = ()
    vram: int = 0
    os: str = ""
    accepts_migrations: bool = False


def _format_node(row: NodeOverview) -> tuple[str, ...]:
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


class NodeList(tuple[NodeOverview, ...]):
    """Tuple of `NodeOverview` sorted by name, as returned by `mesh.nodes`.

    It can be indexed by position or node name. A notebook displays it as a table that refreshes for two minutes.

    Examples
    --------
    >>> mesh.nodes()["desktop"].cores  # doctest: +SKIP
    8.0
    """

    refresh: Callable[[], NodeList] | None = None
    """Callback that fetches the current list for the live display."""

    def __new__(cls, rows: Iterable[NodeOverview]) -> NodeList:  # noqa: D102
        return super().__new__(cls, sorted(rows, key=lambda row: row.name))

    @property
    def names(self) -> tuple[str, ...]:
        """Names of all nodes."""
        return tuple(row.name for row in self)

    @overload
    def __getitem__(self, key: SupportsIndex | str) -> NodeOverview: ...
    @overload
    def __getitem__(self, key: slice) -> tuple[NodeOverview, ...]: ...
    def __getitem__(self, key: SupportsIndex | str | slice) -> NodeOverview | tuple[NodeOverview, ...]:
        if isinstance(key, str):
            for row in self:
                if row.name == key:
                    return row
            raise KeyError(f"Unknown node {key!r}. Known nodes: {', '.join(self.names) or 'none'}.")
        return super().__getitem__(key)

    def __reduce__(self) -> tuple[Any, ...]:
        return NodeList, (tuple(self),)

    def _ipython_display_(self) -> None:
        from computemesh.kernel.display.renderers import show_live

        if self.refresh is None:
            raise NotImplementedError  # IPython then falls back to `_repr_html_`.
        show_live(self, self.refresh, lambda _: True, REFRESH_DURATION, "nodes")

    def __repr__(self) -> str:
        if not self:
            return "No node has joined the mesh yet."
        return format_table([NODE_COLUMNS, *map(_format_node, self)])

    def _repr_html_(self) -> str:
        if not self:
            return "<p>No node has joined the mesh yet.</p>"
        head, body = format_html_row("th", NODE_COLUMNS), "".join(map(_format_node_html, self))
        return f"<table><thead>{head}</thead><tbody>{body}</tbody></table>"


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as left-aligned columns of plain text."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def _format_node_html(row: NodeOverview) -> str:
    # The state is also spelled out, so that it does not depend on color vision.
    color = "var(--jp-success-color1, #2e7d32)" if row.available else "var(--jp-warn-color1, #b26a00)"
    texts = [escape(text) for text in _format_node(row)]
    state_column = NODE_COLUMNS.index("state")
    texts[state_column] = f"<span style='color:{color}'>●</span> {texts[state_column]}"
    return "<tr>" + "".join(f"<td style='text-align:left'>{text}</td>" for text in texts) + "</tr>"


def fetch_nodes(identity: Identity, cluster: ClusterInfo | None = None) -> NodeList:
    """Fetch the node list from the driver, with the workers of `cluster`."""
    from computemesh.net.api_client import DriverClient

    cluster = cluster or ClusterInfo("", identity.name)
    return NodeList(row_from_driver(node, cluster) for node in DriverClient(identity).nodes())


def row_from_driver(node: Mapping[str, Any], cluster: ClusterInfo) -> NodeOverview:
    """Convert an entry of ``mesh nodes --json``. A node is available if it has or can get a worker of `cluster`."""
    info, sample = node["info"], node.get("sample") or {}
    reasons, score = list(node.get("unschedulable_reasons") or ()), node.get("score") or {}
    allocation = cluster.allocations.get(info["name"])
    if info["name"] in cluster.failed_nodes:
        reasons.append("could not build your environment")
    if cluster.options.pools and not set(cluster.options.pools) & set(info.get("pools") or ()):
        reasons.append("is not in your cluster's pools")
    users = node["task_allowlist"]["users"]
    if users is not None and cluster.user not in users:
        reasons.append("does not accept your tasks")
    is_building = allocation is not None and allocation.state is AllocationState.BUILDING
    return NodeOverview(
        name=info["name"],
        state="; ".join(reasons) or ("building your environment" if is_building else "available"),
        available=not reasons,
        cores=float(info.get("cores", 1)),
        ram=int(info.get("ram", 0)),
        gpus=tuple(f"{gpu['name']} ({format_size(gpu['vram'])})" for gpu in info.get("gpus") or ()),
        load=sample.get("cpu"),
        score=score.get("total"),
        site=info.get("site", ""),
        worker=allocation.worker if allocation else "",
        pools=tuple(info.get("pools") or ()),
        vram=max((int(gpu["vram"]) for gpu in info.get("gpus") or ()), default=0),
        os=str(info.get("os", "")),
        accepts_migrations=bool(node.get("accepts_migrations")),
    )


def rows_from_plugin(workers: Iterable[Mapping[str, Any]], info: Mapping[str, Any]) -> list[NodeOverview]:
    """Combine the scheduler plugin's worker list with ``Client.scheduler_info()``."""
    dask_rows = {row.worker: row for row in rows_from_dask(info)}
    rows = []
    for worker in workers:
        reasons = list(worker.get("unschedulable_reasons") or ())
        row = dask_rows.get(worker["address"]) or NodeOverview(
            worker["node"], state="", available=False, cores=float(worker.get("threads", 1)), ram=0
        )
        rows.append(
            replace(
                row,
                name=str(worker["node"]),
                state="; ".join(reasons) or row.state or "available",
                available=not reasons and row.available,
                score=(worker.get("score") or {}).get("total"),
                worker=worker["address"],
            )
        )
    return rows


def rows_from_dask(info: Mapping[str, Any], local: bool = False) -> list[NodeOverview]:
    """Convert ``Client.scheduler_info()`` of a cluster without the plugin."""
    return [
        NodeOverview(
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


@dataclass(frozen=True, slots=True)
class Execution:
    """One attempt to run a task.

    Attributes
    ----------
    node : str
        Node that ran the attempt.
    start_time : float
        Unix timestamp of the start.
    seconds : float or None
        Wall-clock duration, if measured.
    cpu : float or None
        CPU time in seconds. Measured only on the process executor.
    peak_memory : int or None
        Peak memory use in bytes. Measured only on the process executor.
    outcome : str
        One of succeeded, matched, mismatch, superseded, erred, migrated, cancelled, lost, running or assigned.
    reason : str
        Cause of the failure, if the attempt erred or was lost.
    time_lost : float
        Seconds of work that had to be repeated.
    recovery_node : str
        Node on which the task continued after this attempt was lost.
    recovery_delay : float
        Seconds until the task continued.
    recovery : str
        Description of how the task was recovered.
    checkpoint : float or None
        Unix timestamp of the checkpoint that the task resumed from.
    """

    node: str
    start_time: float
    seconds: float | None
    cpu: float | None
    peak_memory: int | None
    outcome: str
    reason: str
    time_lost: float
    recovery_node: str
    recovery_delay: float
    recovery: str
    checkpoint: float | None


_EXECUTION_FIELDS = frozenset(field.name for field in fields(Execution))


class Executions(tuple[Execution, ...]):
    """Tuple of a task's attempts (`Execution`), oldest first, as returned by `mesh.executions`.

    Attributes
    ----------
    key : str
        Task key.
    message : str
        Summary of the task's current state.
    time_lost : float
        Total seconds of work that had to be repeated.

    Examples
    --------
    >>> [attempt.outcome for attempt in mesh.executions(future)]  # doctest: +SKIP
    ['lost', 'succeeded']
    """

    key: str
    message: str
    time_lost: float

    def __new__(cls, rows: Iterable[Execution], key: str, message: str, time_lost: float = 0.0) -> Executions:  # noqa: D102
        self = super().__new__(cls, rows)
        self.key, self.message, self.time_lost = key, message, time_lost
        return self

    def _format_rows(self) -> list[tuple[str, ...]]:
        return [format_attempt({name: getattr(entry, name) for name in _EXECUTION_FIELDS}) for entry in self]

    def _format_time_lost(self) -> str:
        return f"{self.time_lost:.1f} s lost in total" if self.time_lost else ""

    def __repr__(self) -> str:
        table = format_table([ATTEMPT_COLUMNS, *self._format_rows()]) if self else ""
        return "\n".join(filter(None, (self.message, table, self._format_time_lost())))

    def _repr_html_(self) -> str:
        html = f"<p>{escape(self.message)}</p>"
        if self:
            lines = [
                format_html_row("th", ATTEMPT_COLUMNS),
                *(format_html_row("td", row) for row in self._format_rows()),
            ]
            html += f"<table>{''.join(lines)}</table>"
        return html + (f"<p>{self._format_time_lost()}</p>" if self.time_lost else "")


def format_html_row(tag: str, texts: Iterable[str]) -> str:
    """Format an HTML table row. `tag` is ``th`` or ``td``."""
    return "<tr>" + "".join(f"<{tag} style='text-align:left'>{escape(text)}</{tag}>" for text in texts) + "</tr>"


def parse_executions(response: Mapping[str, Any]) -> Executions:
    """Convert the plugin's task report. Unknown fields from newer versions are ignored."""
    rows = [Execution(**{name: row[name] for name in _EXECUTION_FIELDS}) for row in response["attempts"]]
    return Executions(rows, str(response["key"]), str(response["message"]), float(response["time_lost"]))


@dataclass(frozen=True, slots=True)
class Candidate:
    """A node that was eligible to run a task.

    Attributes
    ----------
    node : str
        Node name.
    weighted_score : float
        Value by which candidates are ranked: ``total * (0.8 + 0.1 * battery + 0.1 * idleness)``.
    scores : mapping of str to float
        Components of the node score and their ``total``, each from 0 to 1.
    """

    node: str
    weighted_score: float
    scores: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, repr=False)
class Placement:
    """Explanation of a task's placement, as returned by `mesh.why`.

    Attributes
    ----------
    key : str
        Task key.
    message : str
        Summary of where the task runs, or why it is waiting.
    chosen : str
        Name of the selected node. Empty if the task is unassigned.
    eligible : tuple of Candidate
        Nodes that could run the task.
    excluded : mapping of str to tuple of str
        Reasons why each other node was excluded.

    Examples
    --------
    >>> mesh.why(future).chosen  # doctest: +SKIP
    'desktop'
    """

    key: str
    message: str
    chosen: str = ""
    eligible: tuple[Candidate, ...] = ()
    excluded: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def __repr__(self) -> str:
        lines = [self.message]
        width = max((len(candidate.node) for candidate in self.eligible), default=0)
        for candidate in self.eligible:
            mark = "→" if candidate.node == self.chosen else " "
            scores = "  ".join(
                f"{name} {candidate.scores[name]:.2f}" for name in SCORE_COMPONENTS if name in candidate.scores
            )
            lines.append(f"{mark} {candidate.node:<{width}}  weighted score {candidate.weighted_score:.2f}   {scores}")
        lines += [f"  {node}: {'; '.join(reasons)}" for node, reasons in self.excluded.items()]
        return "\n".join(lines)

    def _repr_html_(self) -> str:
        html = f"<p>{escape(self.message)}</p>"
        if self.eligible:
            titles = ("", "node", "weighted score", "score", *SCORE_COMPONENTS)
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
    """Convert the plugin's placement explanation."""
    return Placement(
        key=key,
        message=str(response.get("message") or f"No placement information for {key}"),
        chosen=str((response.get("chosen") or {}).get("node", "")),
        eligible=tuple(
            Candidate(str(entry["node"]), float(entry.get("weighted_score", 0.0)), dict(entry.get("scores") or {}))
            for entry in response.get("eligible") or ()
        ),
        excluded={str(entry["node"]): tuple(entry["reasons"]) for entry in response.get("excluded") or ()},
    )


def placement_from_dask(key: str, holders: Sequence[str], info: Mapping[str, Any]) -> Placement:
    """Describe a task's placement on a cluster without the plugin."""
    names = [format_worker_name(info["workers"].get(holder, {}).get("name", holder)) for holder in holders]
    if names:
        message = f"{key} ran on {', '.join(names)}. Dask placed it, because this scheduler has no ComputeMesh plugin."
    else:
        message = f"{key} is unfinished or unknown. Details are unavailable: this scheduler has no ComputeMesh plugin."
    return Placement(key, message, names[0] if names else "")
