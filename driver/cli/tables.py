"""Formats the driver's API responses for the terminal."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from computemesh.models.api_keys import ApiKeyInfo
from computemesh.models.clusters import AllocationState, ClusterInfo
from computemesh.models.drivers import DriverInfo, DriverRole
from computemesh.models.libraries import LibraryOverview, LibraryState, NamedEnvironment, NodeLibrary
from computemesh.models.quota import DEFAULT_USER
from computemesh.utils.formatting import (
    ATTEMPT_COLUMNS,
    SCORE_COMPONENTS,
    escape_control_characters,
    format_attempt,
    format_count,
    format_recovery,
    format_size,
    format_timestamp,
)

_HEALTH_STYLE = {"alive": "green", "suspected": "yellow", "dead": "red"}
_DRIVER_STYLE = {DriverRole.LEADER: "green", DriverRole.OFFLINE: "red"}
_LIBRARY_STYLE = {LibraryState.READY: "green", LibraryState.FAILED: "red"}


def _create_console() -> Console:
    # Avoid wrapping rows when the output is piped to another program.
    return Console() if sys.stdout.isatty() else Console(width=400)


def _create_table(*columns: str) -> Table:
    return Table(*columns, box=None, pad_edge=False, header_style="bold")


def _create_text(text: str, style: str = "") -> Text:
    """Wrap text from a scheduler or worker, which runs user code."""
    return Text("\n".join(map(escape_control_characters, text.splitlines())), style)


def show_nodes(nodes: Iterable[Mapping[str, Any]]) -> None:
    """Print the table of ``mesh nodes``."""
    columns = ("CORES", "RAM", "DEVICE", "GFLOP/S", "OWNER CPU", "MESH CPU", "USERS", "SITE", "SCORE", "UNSCHEDULABLE")
    table = _create_table("NODE", "HEALTH", "STATE", *columns)
    table.columns[0].no_wrap = True
    rows = list(nodes)
    for node in rows:
        info, sample = node["info"], node["sample"] or {}
        mesh_cpu = sample.get("cpu_mesh", 0.0)
        table.add_row(
            info["name"],
            Text(node["health"], _HEALTH_STYLE[node["health"]]),
            # `harvest` is the node's sharing state (see `HarvestState`).
            "-" if node["health"] == "dead" else "cordoned" if node["cordoned"] else node["harvest"],
            f"{info['cores']:g}",
            format_size(info["ram"]),
            info.get("device", "-") + (f" x{len(info['gpus'])}" if len(info["gpus"]) > 1 else ""),
            _format_gflops(node) or "-",
            f"{max(0.0, sample.get('cpu', 0.0) - mesh_cpu):.0f} %",
            f"{mesh_cpu:.0f} %",
            _format_slots_by_user(node["allocations"]),
            info["site"] or "-",
            f"{node['score']['total']:.2f}",
            "; ".join(node["unschedulable_reasons"]),
        )
    console = _create_console()
    if not rows:
        console.print("No node has joined yet. Run `mesh token create` to get a join command.")
        return
    console.print(table)


def _format_gflops(node: Mapping[str, Any]) -> str:
    """Format the matmul speed, with the measured device if it is not the node's."""
    if (speed := node.get("matmul")) is None:
        return ""
    number = f"{speed['gflops']:.{0 if speed['gflops'] >= 10 else 1}f}"
    return number if speed["device"] == node["info"]["device"] else f"{number} ({speed['device']})"


def show_environments(environments: Sequence[NamedEnvironment]) -> None:
    """Print the table of ``mesh env list``."""
    table = _create_table("NAME", "PYTHON", "PACKAGES", "SHARED", "CREATED")
    for item in environments:
        shared = f"by {item.user}" if item.shared else "-"
        table.add_row(
            item.name, item.spec.python, str(len(item.spec.packages)), shared, format_timestamp(item.created_at)
        )
    _create_console().print(table if environments else "There are no environments. Run `mesh env create NAME FILE`.")


def show_node_libraries(nodes: Sequence[NodeLibrary]) -> None:
    """Print the state of each node's library, and the number of nodes in each state."""
    table = _create_table("NODE", "PYTHON", "CUDA", "STATE", "SIZE", "DETAILS")
    for node in nodes:
        state, size = Text(node.state, _LIBRARY_STYLE.get(node.state, "yellow")), format_size(node.size)
        table.add_row(node.name, _create_text(node.python), node.cuda or "-", state, size, _create_text(node.message))
    _create_console().print(table, _format_states(Counter(node.state for node in nodes)))


def show_libraries(overview: LibraryOverview) -> None:
    """Print the tables of ``mesh env status``."""
    console = _create_console()
    rollouts = _create_table("REQUIREMENT", "TARGET", "PROGRESS")
    for item in overview.rollouts:
        rollouts.add_row(_create_text(item.rollout.requirement), item.rollout.target, _format_states(item.counts))
    console.print(rollouts if overview.rollouts else "No libraries are installed. See `mesh env install --help`.")
    packages = _create_table("PACKAGE", "VERSION", "SIZE", "NODES", "REQUIRES")
    for usage in overview.packages:
        package = usage.package
        cells = package.name, package.version, format_size(package.size), len(usage.nodes), ", ".join(package.requires)
        packages.add_row(*(_create_text(str(cell)) for cell in cells))
    environments = _create_table("ENVIRONMENT", "KIND", "PYTHON", "PACKAGES")
    for environment in overview.environments:
        environments.add_row(environment.name, environment.kind, environment.python, str(len(environment.packages)))
    for table in (packages, environments):
        if table.row_count:
            console.print("", table)
    if overview.nodes:
        console.print()
        show_node_libraries(overview.nodes)
    if overview.conflicts:
        console.print("", Text("CONFLICTS", "bold"), *map(_create_text, overview.conflicts), sep="\n")


def _format_states(counts: Mapping[LibraryState, int]) -> str:
    return ", ".join(f"{counts[state]} {state}" for state in reversed(LibraryState) if counts.get(state)) or "no nodes"


def _format_slots_by_user(allocations: Iterable[Mapping[str, Any]]) -> str:
    slots: Counter[str] = Counter()
    for allocation in allocations:
        slots[allocation["user"]] += allocation["slots"]
    return ", ".join(f"{user} ({count})" for user, count in slots.most_common() if count) or "-"


def _format_batch_task(task: Mapping[str, Any]) -> str:
    image = f" in the image {task['image']}" if task.get("image") else ""
    return f"{task['user']}: task {task['index']} of {task['job']} ({task['executor']}){image}"


def _format_allocation(allocation: Mapping[str, Any]) -> str:
    slots = f"{allocation['running']} running, {format_count(allocation['slots'], 'slot')}"
    parts = (allocation["state"], slots, allocation["worker"], allocation["error"] or allocation["progress"])
    return escape_control_characters(
        f"{allocation['user']} ({allocation['cluster']}): {', '.join(filter(None, parts))}"
    )


def show_clusters(clusters: Sequence[ClusterInfo]) -> None:
    """Print the table of ``mesh clusters list``, and below it each cluster's problems."""
    console = _create_console()
    if not clusters:
        console.print("No cluster is running. `mesh.connect()` or a `%%mesh` cell starts one.", highlight=False)
        return
    table = _create_table("ID", "USER", "NAME", "PHASE", "WORKERS", "SLOTS", "DEMAND", "CLIENTS", "PYTHON", "AGE")
    table.columns[0].no_wrap = True
    notes: list[str] = []
    for cluster in clusters:
        allocations = cluster.allocations.values()
        running = sum(allocation.state is AllocationState.RUNNING for allocation in allocations)
        workers = running if running == len(allocations) else f"{running} of {len(allocations)}"
        age = format_hours(max(0.0, time.time() - cluster.created_at) / 3600)
        row = (cluster.id, cluster.user, cluster.name or "-", cluster.phase, workers, cluster.slots, cluster.demand)
        table.add_row(
            *(Text(escape_control_characters(str(cell))) for cell in (*row, cluster.clients, cluster.python, age))
        )
        nodes_by_reason: dict[str, list[str]] = {}
        for node, reason in sorted(cluster.failed_nodes.items()):
            nodes_by_reason.setdefault(reason, []).append(node)
        failures = [f"Failed on {', '.join(nodes)}: {reason}" for reason, nodes in nodes_by_reason.items()]
        texts = (cluster.error, cluster.progress, cluster.waiting_reason, *failures)
        # Indentation keeps a multi-line reason from imitating the note of another cluster.
        notes += (
            f"{cluster.id}: " + "\n    ".join(map(escape_control_characters, text.splitlines()))
            for text in texts
            if text
        )
    console.print(table)
    if notes:
        console.print("\n" + "\n".join(notes), markup=False, highlight=False, emoji=False)


def show_drivers(drivers: Sequence[DriverInfo]) -> None:
    """Print the table of ``mesh drivers list``."""
    table = _create_table("ADDRESS", "ROLE", "TERM", "VERSION", "SCHEDULERS")
    for driver in drivers:
        role = Text(driver.role, _DRIVER_STYLE.get(driver.role, ""))
        table.add_row(Text(driver.address), role, str(driver.term or "-"), Text(driver.version), str(driver.schedulers))
    _create_console().print(table)


def show_quotas(quotas: Sequence[Mapping[str, Any]]) -> None:
    """Print the table of ``mesh quota list``."""
    table = _create_table("USER", "WEIGHT", "SLOTS", "DEMAND", "MEMORY", "GPUS", "CLUSTERS", "MAX PRIORITY")
    for entry in quotas:
        is_default = entry["user"] == DEFAULT_USER
        limits = {}
        for name, value in entry["quota"].items():
            formatter = {"max_memory": format_size, "weight": "{:g}".format}.get(name, str)
            limits[name] = ("unlimited" if value is None else formatter(value)) + "*" * (name in entry["overrides"])
        table.add_row(
            "(default)" if is_default else entry["user"],
            limits["weight"],
            limits["max_slots"] if is_default else f"{entry['slots']} of {limits['max_slots']}",
            "-" if is_default else str(entry["demand"]),
            limits["max_memory"],
            limits["max_gpus"],
            limits["max_clusters"] if is_default else f"{entry['clusters']} of {limits['max_clusters']}",
            limits["max_priority"],
        )
    console = _create_console()
    console.print(table)
    if any(entry["overrides"] for entry in quotas):
        console.print("* set by an administrator; other values are inherited", highlight=False)


def show_pools(pools: Iterable[Mapping[str, Any]]) -> None:
    """Print the table of ``mesh pools``."""
    table = _create_table("POOL", "NODES", "AVAILABLE", "CORES", "RAM", "GPU", "RULE")
    rows = list(pools)
    for pool in rows:
        table.add_row(
            pool["pool"],
            str(pool["nodes"]),
            str(pool["available"]),
            f"{pool['cores']:g}",
            format_size(pool["ram"]),
            str(pool["gpus"]),
            Text(pool["rule"] or "(assigned manually)"),
        )
    console = _create_console()
    if not rows:
        console.print("There are no pools. Set computemesh.pools, or join nodes with --pool.")
        return
    console.print(table)


def show_savings(savings: Mapping[str, Any]) -> None:
    """Print the table of ``mesh savings``."""
    by, currency = str(savings["by"]), savings["currency"]
    formats: dict[str, tuple[str, Callable[[float], str]]] = {
        "hours": ("TIME AVAILABLE", format_hours),
        "core_hours_available": ("CORE HOURS", "{:.2f}".format),
        "core_hours_used": ("CORE HOURS USED", "{:.2f}".format),
        "utilization": ("UTILIZATION", lambda fraction: f"{100 * fraction:.0f} %"),
        "gpu_hours_used": ("GPU HOURS USED", "{:.2f}".format),
        "saved": (f"SAVED {currency}", "{:.2f}".format),
    }
    columns = {key: column for key, column in formats.items() if key in savings["total"]}  # users have no capacity
    table = _create_table(by.upper(), *(title for title, _ in columns.values()))
    for row in [*savings["rows"], {by: "total", **savings["total"]}]:
        cells = (format_value(row[key]) for key, (_, format_value) in columns.items())
        table.add_row(row[by], *cells, style="bold" if row[by] == "total" else "")
    _create_console().print(table)


def format_hours(hours: float) -> str:
    """Format hours as ``H:MM:SS``, such as ``1204:07:31``."""
    minutes, seconds = divmod(round(3600 * hours), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}"


def show_node(node: Mapping[str, Any]) -> None:
    """Print the details and recent events of a node."""
    info, sample, score = node["info"], node["sample"] or {}, node["score"]
    console = _create_console()
    table = Table(box=None, pad_edge=False, show_header=False)
    state = "; ".join(node["unschedulable_reasons"]) or "schedulable"
    gpus = ", ".join(f"{gpu['name']} ({format_size(gpu['vram'])})" for gpu in info["gpus"]) or "none"
    rows = {
        "state": f"{node['health']}, {node['harvest']}: {state}",
        "reason": node["harvest_reason"] or "-",
        "accepts": _format_allowlist(node["task_allowlist"]),
        "workers": "\n".join(map(_format_allocation, node["allocations"])) or "none",
        "batch jobs": _format_batch_support(info.get("batch")),
        "batch tasks": "\n".join(map(_format_batch_task, node.get("batch_tasks", ()))) or "none",
        "machine": f"{info['hostname']}, {info['system'] or info['os']}, {info['architecture']}, "
        f"Python {info['python']}" + (f", in a container ({info['container']})" if info["container"] else ""),
        "resources": f"{info['cores']:g} cores ({info['cpu_model']}), "
        f"{format_size(info['ram'])} RAM offered to the mesh, GPUs: {gpus}",
        "core speed": f"{info['core_speed']:.2f} million iterations/s",
        "device": info.get("device", "unknown"),
        "matmul GFLOP/s": _format_gflops(node) or "not measured",
        "site, pools": f"{info['site'] or '-'}, {', '.join(info['pools']) or '-'}",
        "load": f"{sample.get('cpu', 0):.0f} % CPU, {sample.get('cpu_mesh', 0):.0f} % used by the mesh, "
        f"{format_size(sample.get('ram_free', 0))} RAM free on the machine",
        "battery": "none" if sample.get("battery") is None else f"{sample['battery']:.0f} %",
        "last input": "unknown" if sample.get("input_age") is None else f"{sample['input_age']:.0f} s ago",
        "network": f"{node['network']['round_trip'] * 1000:.1f} ms, {node['network']['throughput'] / 1e6:.0f} Mbit/s",
        "score": f"{score['total']:.3f} ("
        + ", ".join(f"{component} {score[component]:.2f}" for component in SCORE_COMPONENTS)
        + ")",
        "priority": info.get("priority") or "unknown",
        "sandbox": info.get("sandbox") or "unknown",
        "packages": f"{len(info['packages'] or ())} installed",
    }
    for label, text in rows.items():
        table.add_row(Text(label, "bold"), Text(text))
    console.print(Text(info["name"], "bold"))
    console.print(table)
    for event in node["events"]:
        console.print(format_event(event), highlight=False, markup=False)


def _format_batch_support(support: Mapping[str, Any] | None) -> str:
    if support is None:
        return "not supported"
    parts = [", ".join(support["executors"]), f"images: {', '.join(support['images']) or 'none'}"]
    if support["max_tasks"] is not None:
        parts.append(f"at most {support['max_tasks']} at once")
    if support["timeout"] is not None:
        parts.append(f"timeout {support['timeout']:g} s")
    return escape_control_characters("; ".join(parts))


def _format_allowlist(allowlist: Mapping[str, Any]) -> str:
    fields = {name: allowlist.get(name) for name in ("users", "pools", "executors")}
    restrictions = [f"{name} {', '.join(names) or 'none'}" for name, names in fields.items() if names is not None]
    return f"only tasks of {'; '.join(restrictions)}" if restrictions else "any task"


def format_event(event: Mapping[str, Any]) -> str:
    """Format an event as a single line."""
    return escape_control_characters(f"{format_timestamp(event['time'])}  {event['kind']:<23}  {event['text']}")


def show_audit(events: Sequence[Mapping[str, Any]]) -> None:
    """Print the table of ``mesh audit``."""
    if not events:
        _create_console().print("No events match.")
        return
    table = _create_table("TIME", "ACTOR", "SOURCE", "NODE", "KIND", "DESCRIPTION")
    for event in events:
        cells = (
            Text(escape_control_characters(event[key]) or "-") for key in ("actor", "source", "node", "kind", "text")
        )
        table.add_row(format_timestamp(event["time"]), *cells)
    _create_console().print(table)


def show_tokens(tokens: Iterable[Mapping[str, Any]]) -> None:
    """Print the tokens that are still valid."""
    valid = [token for token in tokens if token["uses"] > 0 and token["expires"] > time.time()]
    if not valid:
        _create_console().print("There are no valid tokens. Run `mesh token create` to create one.")
        return
    table = _create_table("ID", "ROLE", "NAME", "USES LEFT", "EXPIRES", "FROM", "POOLS")
    for token in valid:
        table.add_row(
            token["identifier"],
            token["role"],
            token["name"] or "-",
            str(token["uses"]),
            time.strftime("%Y-%m-%d %H:%M", time.localtime(token["expires"])),
            ", ".join(token["networks"]) or "anywhere",
            ", ".join(token["pools"]) or "-",
        )
    _create_console().print(table)


def show_api_keys(keys: Sequence[ApiKeyInfo]) -> None:
    """Print the table of ``mesh api-keys list``."""
    if not keys:
        _create_console().print("There are no valid API keys. Run `mesh api-keys create` to create one.")
        return
    table = _create_table("ID", "USER", "NAME", "POOL", "CREATED", "EXPIRES", "LAST USED")
    for key in keys:
        times = (key.created_at, key.expires_at, key.last_used_at)
        dates = ("never" if item is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(item)) for item in times)
        table.add_row(key.id, key.user, _create_text(key.name or "-"), _create_text(key.pool or "-"), *dates)
    _create_console().print(table)


def show_failures(failures: Sequence[Mapping[str, Any]]) -> None:
    """Print failed attempts and the total time lost."""
    console = _create_console()
    if not failures:
        console.print("No attempt has failed in the running clusters.")
        return
    table = _create_table("TIME", "USER", "TASK", "NODE", "CAUSE", "TIME LOST", "RECOVERY")
    for failure in failures:
        row = failure["key"], failure["node"], failure["cause"], f"{failure['seconds']:.1f} s", format_recovery(failure)
        table.add_row(format_timestamp(failure["time"]), Text(failure["user"]), *map(_create_text, row))
    console.print(table)
    seconds = sum(failure["seconds"] for failure in failures)
    console.print(f"Failed attempts: {len(failures)}, {seconds:.1f} s of work lost.", highlight=False)


def show_task(report: Mapping[str, Any]) -> None:
    """Print the state and attempts of a task."""
    console = _create_console()
    console.print(_create_text(report["message"]))
    if not report["attempts"]:
        return
    table = _create_table(*(title.upper() for title in ATTEMPT_COLUMNS))
    for attempt in report["attempts"]:
        table.add_row(*map(_create_text, format_attempt(attempt)))
    console.print(table)
    if report["time_lost"]:
        console.print(f"{report['time_lost']:.1f} s lost in total.", highlight=False)


def show_placement(explanation: Mapping[str, Any]) -> None:
    """Print the explanation of a placement."""
    console = _create_console()
    console.print(_create_text(explanation.get("message", "")))
    table = _create_table("NODE", "WEIGHTED", "SCORE", *(component.upper() for component in SCORE_COMPONENTS))
    chosen = (explanation.get("chosen") or {}).get("node")
    for node in explanation.get("eligible", ()):
        scores = node["scores"]
        table.add_row(
            _create_text(node["node"], "green" if node["node"] == chosen else ""),
            f"{node['weighted_score']:.3f}",
            f"{scores.get('total', 0.0):.3f}",
            *(f"{scores[component]:.2f}" for component in SCORE_COMPONENTS),
        )
    console.print(table)
    for node in explanation.get("excluded", ()):
        console.print(_create_text(f"{node['node']}: {'; '.join(node['reasons'])}"))
