"""Keeps the retries of a model job away from the nodes whose engines have failed."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

FIRST_DELAY, REPEATED_DELAY = 30.0, 120.0
"""Seconds for which a job avoids a node after a failure, and after another one without a success in between."""


@dataclass(frozen=True, slots=True)
class EngineFailures:
    """By job and node, the monotonic time until which the job prefers other nodes.

    A broken engine fails quickly and always has room, so it would otherwise use up the attempts of every task.
    """

    deadlines: Mapping[tuple[str, str], float] = field(default_factory=dict)

    def add(self, job: str, node: str, now: float, active: Container[str]) -> EngineFailures:
        """Return a copy with a new failure, and without the jobs that are not `active`."""
        previous = self.deadlines.get((job, node))
        # The requests that an engine runs at once fail together.
        deadline = now + FIRST_DELAY if previous is None else previous if now < previous else now + REPEATED_DELAY
        kept = {key: value for key, value in self.deadlines.items() if key[0] in active}
        return EngineFailures({**kept, (job, node): deadline})

    def remove(self, job: str, node: str) -> EngineFailures:
        """Return a copy without the failure of a node that has answered a request since."""
        return EngineFailures({key: value for key, value in self.deadlines.items() if key != (job, node)})

    def select(self, job: str, nodes: frozenset[str], now: float) -> frozenset[str]:
        """Return the `nodes` without a recent failure, or all of them if each has one."""
        return nodes - self.list_nodes(job, now) or nodes

    def list_nodes(self, job: str, now: float) -> frozenset[str]:
        """Return the nodes on which a job has failed recently."""
        return frozenset(node for (other, node), deadline in self.deadlines.items() if other == job and now < deadline)
