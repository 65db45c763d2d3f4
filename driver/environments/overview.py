"""Selects the requirements of each node, and summarizes the nodes' libraries. These functions are pure."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from packaging.requirements import Requirement

from computemesh.models.libraries import (
    EnvironmentSummary,
    InstalledPackage,
    LibraryOverview,
    LibraryState,
    NodeLibrary,
    PackageUsage,
    Rollout,
    RolloutProgress,
)
from computemesh.models.node import Health, Node
from computemesh.protocol.agent import LibraryReport, SetLibrary
from computemesh.utils.formatting import format_count

MAX_CONFLICTS = 200


def select_rollouts(rollouts: Iterable[Rollout], node: str, pools: Collection[str]) -> list[Rollout]:
    """Return the rollouts that apply to a node.

    For each package, a rollout to the node overrides those to its pools, which override the one to all nodes.
    """
    matching = [item for item in rollouts if item.node in ("", node) and (not item.pool or item.pool in pools)]
    ranks: dict[str, int] = {}
    for item in matching:
        ranks[item.name] = max(_rank(item), ranks.get(item.name, 0))
    return [item for item in matching if _rank(item) == ranks[item.name]]


def _rank(rollout: Rollout) -> int:
    return 2 if rollout.node else 1 if rollout.pool else 0


def build_request(selected: Collection[Rollout]) -> SetLibrary:
    """Return the message for a node with the `selected` rollouts."""
    requirements = tuple(sorted({item.requirement for item in selected}))
    return SetLibrary(requirements=requirements, revision=max((item.revision for item in selected), default=0))


def build_overview(
    rollouts: Sequence[Rollout],
    nodes: Iterable[Node],
    reports: Mapping[str, LibraryReport],
    environments: Sequence[EnvironmentSummary],
) -> LibraryOverview:
    """Summarize the libraries for a user who has `environments`."""
    counts = {rollout: Counter[LibraryState]() for rollout in rollouts}
    packages: dict[tuple[str, str], InstalledPackage] = {}
    holders: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    rows, pythons = [], Counter[str]()
    for node in nodes:
        selected, report = select_rollouts(rollouts, node.name, node.info.pools), reports.get(node.name)
        rows.append(_describe_node(node, build_request(selected), report))
        for rollout in selected:
            satisfied = report is not None and rollout.requirement in report.satisfied
            counts[rollout][LibraryState.READY if satisfied else rows[-1].state] += 1
        if report is not None and report.packages:
            pythons[report.python] += 1
            for package in report.packages:
                packages.setdefault((package.name, package.version), package)
                holders[package.name, package.version].append(node.name)
    usages = [PackageUsage(package, tuple(holders[key])) for key, package in sorted(packages.items())]
    conflicts = list(_find_version_differences(usages))
    for environment in environments:
        conflicts += _find_conflicts(environment, usages, pythons)
    return LibraryOverview(
        rollouts=tuple(RolloutProgress(rollout, dict(count)) for rollout, count in counts.items()),
        nodes=tuple(sorted(rows, key=lambda row: (list(LibraryState).index(row.state), row.name))),
        packages=tuple(usages),
        conflicts=tuple(dict.fromkeys(conflicts))[:MAX_CONFLICTS],
        environments=tuple(environments),
    )


def _describe_node(node: Node, request: SetLibrary, report: LibraryReport | None) -> NodeLibrary:
    state: LibraryState
    if report is not None and report.request == request and report.state in (LibraryState.READY, LibraryState.FAILED):
        state, message = report.state, report.message
    elif not request.requirements and not (report and report.packages):
        state, message = LibraryState.READY, ""
    elif node.health is Health.DEAD:
        state, message = LibraryState.OFFLINE, "The node is updated when it connects."
    elif report is None:
        state, message = LibraryState.WAITING, "The agent has not reported a library. It may need `mesh upgrade`."
    elif report.request == request:
        state, message = report.state, report.message
    else:
        state, message = LibraryState.INSTALLING, ""
    cuda = "{}.{}".format(*node.info.cuda) if any(node.info.cuda) else ""
    size = sum(package.size for package in report.packages) if report else 0
    return NodeLibrary(node.name, node.info.python, cuda, state, message, request.requirements, size)


def _find_version_differences(usages: Iterable[PackageUsage]) -> Iterator[str]:
    versions = defaultdict(list)
    for usage in usages:
        versions[usage.package.name].append(f"{usage.package.version} on {_name_nodes(usage.nodes)}")
    for name, places in versions.items():
        if len(places) > 1:
            yield f"Nodes have different versions of {name}: {', '.join(places)}."


def _find_conflicts(
    environment: EnvironmentSummary, usages: Iterable[PackageUsage], pythons: Mapping[str, int]
) -> Iterator[str]:
    subject = f"{'Cluster' if environment.kind == 'cluster' else 'Environment'} {environment.name}"
    for python, count in sorted(pythons.items()):
        if python != environment.python:
            yield (
                f"{subject} uses Python {environment.python}, so it cannot import the libraries of "
                f"{format_count(count, 'node')} with Python {python}."
            )
    for usage in usages if environment.python in pythons else ():
        package = usage.package
        if (own := environment.packages.get(package.name)) is None:
            for text in package.requires:
                with contextlib.suppress(ValueError):  # A node has reported the text.
                    required = Requirement(text)
                    version = environment.packages.get(required.name)
                    if version and not required.specifier.contains(version, prereleases=True):
                        yield (
                            f"{subject} has {required.name} {version}, but the library {package.name} "
                            f"{package.version} requires {text}."
                        )
        elif own != package.version:
            yield f"{subject} has {package.name} {own}, which hides {package.version} on {_name_nodes(usage.nodes)}."


def _name_nodes(nodes: Sequence[str]) -> str:
    return nodes[0] if len(nodes) == 1 else format_count(len(nodes), "node")
