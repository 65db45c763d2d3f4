"""Groups failed attempts for the dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from computemesh.scheduler_plugin.diagnostics.failures import FailedAttempt

MAX_GROUPS = 40
MAX_EXAMPLES = 5
"""Attempts and node names per group."""


def group_failures(failures: Iterable[FailedAttempt]) -> dict[str, Any]:
    """Group attempts by job, task name, cause and origin. The attempts and the groups are sorted newest first.

    The origin of an exception is its source line, so messages that contain different values share a group. The origin
    of any other failure is its node.
    """
    groups: dict[tuple[str, ...], list[FailedAttempt]] = {}
    for failure in failures:
        origin = failure.error.location if failure.error else failure.node
        groups.setdefault((failure.job, failure.prefix, failure.cause, origin), []).append(failure)
    rows = [_describe_group(group) for group in list(groups.values())[:MAX_GROUPS]]
    return {"groups": rows, "omitted": len(groups) - len(rows)}


def _describe_group(failures: Sequence[FailedAttempt]) -> dict[str, Any]:
    newest, nodes = failures[0], sorted({failure.node for failure in failures})
    return {
        "job": newest.job,
        "location": newest.error.location if newest.error else "",
        "source": newest.error.source if newest.error else "",
        "count": len(failures),
        "nodes": nodes[:MAX_EXAMPLES],
        "node_count": len(nodes),
        "seconds": round(sum(failure.seconds for failure in failures), 3),
        "attempts": [
            {**failure.to_dict(), "message": failure.error.message if failure.error else ""}
            for failure in failures[:MAX_EXAMPLES]
        ],
    }
