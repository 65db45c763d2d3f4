"""Prints the catalog, and the progress of an installation. All text from nodes is escaped."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import click

from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.kernel.batch.terminal import LOG_INTERVAL, print_table
from computemesh.models.catalog import UNREPORTED_PROBLEM, ModelPlacement, ModelState, ModelSummary, Rule, Target
from computemesh.models.inference import ModelUsage, normalize_name
from computemesh.net.model_client import ModelClient
from computemesh.utils.formatting import escape_control_characters, format_count, format_names, format_size

POLL_INTERVAL = 0.5
REPORT_TIMEOUT = 15.0
"""Seconds to wait for a node's first report. An old agent sends none."""

Bars = Mapping[str, tuple[int, int]]
"""The received and the total bytes, by label."""


def fetch_models(client: ModelClient, target: Target) -> list[ModelSummary]:
    """Return the models. For a pool or a node, return only its models, with only its nodes."""
    found = client.list_models()
    if target == Target():
        return found
    if not (nodes := _fetch_nodes(client, target)):
        raise ConfigurationError(f"The mesh has no {target}{' with nodes' if target.pool else ''}. Run `mesh nodes`.")
    return [item for item in (_restrict(item, nodes) for item in found) if item.nodes]


def _fetch_nodes(client: ModelClient, target: Target) -> dict[str, bool]:
    """Return whether each node of the target is schedulable."""
    return {
        node["info"]["name"]: not node["unschedulable_reasons"]
        for node in client.driver.nodes()
        if target.node in ("", node["info"]["name"]) and target.pool in ("", *node["info"]["pools"])
    }


def _restrict(model: ModelSummary, nodes: Collection[str]) -> ModelSummary:
    return replace(model, nodes=tuple(item for item in model.nodes if item.node in nodes))


def select_model(models: Sequence[ModelSummary], name: str, target: Target) -> ModelSummary:
    """Return the model with a name. Raise `ConfigurationError` if there is none."""
    name = normalize_name(name)
    if (found := next((item for item in models if item.name == name), None)) is None:
        owner = "mesh" if target == Target() else target
        raise ConfigurationError(f"The {owner} has no model {name}. Run `mesh models list`.")
    return found


def format_rules(rules: Sequence[Rule]) -> str:
    """Format rules, such as ``all nodes, except node desk``."""
    return ", ".join(f"{'' if rule.include else 'except '}{rule.target}" for rule in rules) or "no"


def describe_availability(model: ModelSummary) -> str:
    """Summarize a model's state on the driver and the nodes, such as ``2 ready, 1 installing``."""
    counts = Counter(_describe_state(item) for item in model.nodes)
    parts = [f"{count} {state}" for state, count in counts.most_common()]
    if (download := model.download) is not None:
        parts.append("download failed" if download.error else f"downloading ({download.received / download.size:.0%})")
    return ", ".join(parts)


def _describe_state(item: ModelPlacement) -> str:
    """Call a node ready only if it takes requests now."""
    return "installed" if item.state is ModelState.READY and item.message else item.state.value


def show_models(models: Sequence[ModelSummary]) -> None:
    """Print the table of ``mesh models list``."""
    if not models:
        click.echo("There are no models. An administrator can run `mesh models pull` or `mesh models import`.")
        return
    rows = (
        (
            *(item.name, item.digest[:12], format_size(item.size or (item.download.size if item.download else 0))),
            *(item.context, format_rules(item.allowed), describe_availability(item)),
        )
        for item in models
    )
    print_table(("MODEL", "DIGEST", "SIZE", "CONTEXT", "ALLOWED", "NODES"), rows)


def show_model(model: ModelSummary) -> None:
    """Print the properties of a model, and its state on each node."""
    details, download = model.details, model.download
    fields = {
        "model": model.name,
        "digest": model.digest,
        "origin": model.origin,
        "size": model.size and format_size(model.size),
        "architecture": details and f"{details.architecture} {details.quantization}, {details.parameters:,} parameters",
        "capabilities": details and ", ".join(details.capabilities),
        "context": format_count(model.context, "token"),
        "allowed": format_rules(model.allowed),
        "download": download and (download.error or _format_bytes(download.received, download.size)),
    }
    for label, text in fields.items():
        if text:
            click.echo(f"{label:<13} {escape_control_characters(str(text))}")
    if model.nodes:
        click.echo()
        rows = (
            (item.node, _describe_state(item), "yes" if item.loaded else "no", item.message) for item in model.nodes
        )
        print_table(("NODE", "STATE", "LOADED", "REASON"), rows)


def show_usage(usage: Sequence[ModelUsage]) -> None:
    """Print the table of ``mesh models usage``."""
    if not usage:
        click.echo("There were no requests in this period.")
        return
    rows = (
        (
            *(item.model, item.user, item.succeeded, item.failed, item.prompt_tokens, item.completion_tokens),
            round(item.completion_tokens / item.generation_seconds, 1) if item.generation_seconds else None,
        )
        for item in usage
    )
    print_table(("MODEL", "USER", "SUCCEEDED", "FAILED", "PROMPT TOKENS", "ANSWER TOKENS", "TOKENS/S"), rows)


def report_installation(client: ModelClient, name: str, target: Target, wait: bool) -> None:
    """Wait for the nodes that can install a model now, and print the outcome. Exit with status 130 on Ctrl-C.

    Raises
    ------
    ComputeMeshError
        If the download or an installation has failed, or no node can run the model.
    """
    name = normalize_name(name)
    advice = f"The installation continues. Check it with `mesh models list {name}`."
    if not wait:
        click.echo(f"The driver has accepted {name}. {advice}")
        return
    try:
        model, schedulable = _wait_for_nodes(client, name, target)
    except KeyboardInterrupt:
        click.echo(f"\nDetached. {advice}", err=True)
        sys.exit(130)
    for line in describe_outcome(model):
        click.echo(escape_control_characters(line))
    if error := explain_failure(model, schedulable):
        raise ComputeMeshError(error)


def list_awaited(model: ModelSummary, schedulable: Collection[str], unreported: bool) -> list[ModelPlacement]:
    """Return the nodes that are installing a model or are about to. `unreported` includes those without a report."""
    return [
        item
        for item in model.nodes
        if item.state in (ModelState.INSTALLING, ModelState.WAITING)
        and item.node in schedulable
        and (unreported or item.message != UNREPORTED_PROBLEM)
    ]


def describe_outcome(model: ModelSummary) -> list[str]:
    """Return one sentence for each group of nodes with the same outcome."""
    groups: dict[tuple[ModelState, str], list[str]] = {}
    for item in sorted(model.nodes, key=lambda item: (bool(item.message), item.node)):
        groups.setdefault((item.state, item.message), []).append(item.node)
    lines = []
    for (state, message), nodes in groups.items():
        names, reason = format_names(nodes, 10), f"{'The' if len(nodes) == 1 else 'Each'} node {message}."
        if state is ModelState.READY:
            lines.append(f"Installed on {names}. {reason}" if message else f"{model.name} is ready on {names}.")
        else:
            verb = {ModelState.FAILED: "Failed", ModelState.UNAVAILABLE: "Unavailable"}.get(state, "Deferred")
            lines.append(f"{verb} on {names}. {reason}")
    return lines or [f"The driver has {model.name}. Nodes install it when they join."]


def explain_failure(model: ModelSummary, schedulable: Collection[str]) -> str:
    """Return why a finished installation counts as failed. A node that is offline or in use is no failure."""
    if failed := [item.node for item in model.nodes if item.state is ModelState.FAILED]:
        return f"The installation failed on {format_names(failed)}. Repeat the command to try again."
    unable = [
        item.state is ModelState.UNAVAILABLE or (item.message and item.node in schedulable) for item in model.nodes
    ]
    if unable and all(unable):
        return f"No node can run {model.name}. It stays in the catalog, and nodes install it when they are able to."
    return ""


def _wait_for_nodes(client: ModelClient, name: str, target: Target) -> tuple[ModelSummary, set[str]]:
    deadline = time.monotonic() + REPORT_TIMEOUT
    with _show_bars() as show:
        while True:
            nodes = _fetch_nodes(client, target)
            model = _restrict(select_model(client.list_models(), name, Target()), nodes)
            schedulable = {node for node, value in nodes.items() if value}
            if model.download is not None:
                if model.download.error:
                    raise ComputeMeshError(escape_control_characters(model.download.error))
                show({"Downloading to the driver": (model.download.received, model.download.size)})
            elif awaited := list_awaited(model, schedulable, time.monotonic() < deadline):
                show({f"Installing on {item.node}": (item.received, model.size) for item in awaited})
            else:
                return model, schedulable
            time.sleep(POLL_INTERVAL)


@contextmanager
def _show_bars() -> Iterator[Callable[[Bars], None]]:
    """Yield a function that replaces the progress bars. Without a terminal, it prints a line every `LOG_INTERVAL`."""
    if not sys.stderr.isatty():
        due = time.monotonic() + LOG_INTERVAL

        def log(bars: Bars) -> None:
            nonlocal due
            if time.monotonic() > due:
                due = time.monotonic() + LOG_INTERVAL
                click.echo(format_names([f"{key}: {_format_bytes(*sizes)}" for key, sizes in bars.items()]), err=True)

        yield log
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, SpinnerColumn, TaskID, TextColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn())
    tasks: dict[str, TaskID] = {}
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:

        def draw(bars: Bars) -> None:
            for label in tasks.keys() - bars.keys():
                progress.remove_task(tasks.pop(label))
            for label, (received, size) in bars.items():
                if label not in tasks:
                    tasks[label] = progress.add_task(label, total=size)
                # The spinner of a complete bar stops, but Ollama still has to create the model.
                progress.update(tasks[label], completed=min(received, size - 1))

        yield draw


def _format_bytes(received: int, size: int) -> str:
    return f"{format_size(received)} of {format_size(size)}"
