"""Scheduler RPC handlers that describe nodes and placements, and that signal task processes.

A *constraint class* groups the tasks with the same options. `WorkerInfo` defines a worker's `penalty` and
`slowness`.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterable
from typing import Any

from dask.typing import Key
from dask.utils import key_split

from computemesh.models.requirements import NO_REQUIREMENT
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS
from computemesh.placement.scoring import NodeScore
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.dask_extensions import SIGNAL_TASK_OP
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.diagnostics.dashboard import render_dask_metrics
from computemesh.scheduler_plugin.diagnostics.explain import (
    PlacementHistory,
    PlacementRecord,
    explain_placement,
    explain_unschedulable,
    format_requirement,
    get_exclusion_reasons,
    score_to_dict,
)
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import (
    BlockedTask,
    ConstraintClass,
    ConstraintIndex,
)
from computemesh.scheduler_plugin.placement.queue import summarize_demand
from computemesh.scheduler_plugin.recovery.checkpoints import describe_progress
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

SIGNALS = ("interrupt", "kill")


class SchedulerQueries:
    """Handles queries from clients and from the driver."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        placements: PlacementHistory,
        failures: FailureLog,
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._placements, self._failures = placements, failures
        self.before_signal: Hook[Key] = Hook()
        """Called for each task before a signal is sent to it."""
        adapter.add_handlers(
            {
                "mesh_why": self.explain,
                "mesh_nodes": self.nodes,
                "mesh_tasks": self.tasks,
                "mesh_signal_tasks": self.signal_tasks,
            }
        )

    def metrics(self) -> str:
        """Return Dask's metrics in Prometheus format."""
        return render_dask_metrics(self._scheduler)

    def placements(self, count: int) -> list[dict[str, Any]]:
        """Return the last `count` placements, oldest first."""
        rows = [
            {"key": str(key), "prefix": key_split(key), "node": node, "time": timestamp}
            for key, (node, _, _, timestamp, _) in self._placements.newest(count)
        ]
        return rows[::-1]

    def explain(self, key: Key) -> dict[str, Any]:
        """Explain the placement of a task. The ``message`` field summarizes the result."""
        key = self.parse_key(key)
        ts = self._scheduler.tasks.get(key)
        placement = self._placements.get(key)
        state = ts.state if ts is not None else ("forgotten" if placement is not None else "unknown")
        constraint = self._constraints.by_key.get(key)
        if isinstance(constraint, BlockedTask):
            text = f"{key} {constraint}"
            return {"key": str(key), "state": state, "requirement": {}, "chosen": None, "eligible": [],
                    "excluded": [], "message": text}  # fmt: skip
        requirement = constraint.options.requirement if constraint is not None else None
        eligible, excluded, possible = self._classify_nodes(constraint)
        progress = describe_progress(ts)
        details = "; ".join(filter(None, (progress, self._failures.describe(key))))
        return {
            "key": str(key),
            "state": state,
            "progress": progress,
            "requirement": constraint.options.to_display_dict() if constraint is not None else {},
            "chosen": None if placement is None else _describe_placement(placement),
            "eligible": eligible,
            "excluded": excluded,
            "message": explain_placement(
                str(key),
                state,
                requirement or NO_REQUIREMENT,
                "" if state in ("no-worker", "queued", "waiting") else self._placements.get_node(key),
                len(eligible),
                len(excluded),
                possible,
                self._registry.nodes.values(),
            )
            + (f"; {details}" if details else ""),
        }

    def parse_key(self, key: Key) -> Key:
        """Convert a key from JSON or the command line to a Dask key, which can be a tuple."""
        if isinstance(key, list):
            key = tuple(key)
        if key in self._scheduler.tasks or not (isinstance(key, str) and key.startswith("(")):
            return key
        try:
            parsed: Key = ast.literal_eval(key)
            hash(parsed)  # rejects tuples that contain a list
        except (ValueError, SyntaxError, TypeError):
            return key
        return parsed

    def _classify_nodes(
        self, constraint: ConstraintClass | None
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]], bool]:
        """Return the eligible nodes (best first), the excluded nodes, and whether any node could ever run the task."""
        options = constraint.options if constraint is not None else DEFAULT_TASK_OPTIONS
        requirement = options.requirement
        eligible: list[tuple[float, dict[str, Any]]] = []
        excluded: list[dict[str, Any]] = []
        possible = False
        for info in self._registry.workers.values():
            # A node is `capable` if it could run the task once it is idle and available.
            reasons, capable = get_exclusion_reasons(requirement, info.node, info.unschedulable_reasons, info.free)
            if violation := self._registry.check_allowlist(options, info.node):
                reasons.append(violation)
                capable = False
            if (
                constraint is not None
                and info.worker not in self._constraints.get_eligible_workers(constraint)
                and capable
            ):
                reasons.append("has no process executor")  # the other conditions were checked above
                capable = False
            possible = possible or capable
            if not reasons and info.worker.status.name != "running":
                reasons.append(f"its worker is {info.worker.status.name}")
            if reasons:
                excluded.append({"node": info.name, "reasons": reasons})
            else:
                weighted_score = info.score.order if info.score is not None else 1.0
                row = {
                    "node": info.name,
                    "weighted_score": round(weighted_score, 4),
                    "scores": score_to_dict(info.score),
                }
                eligible.append((-weighted_score, {**row, "penalty": round(info.penalty, 4)}))
        with_worker = {info.name for info in self._registry.workers.values()}
        excluded.extend(
            {"node": name, "reasons": ["has no worker"]} for name in self._registry.nodes if name not in with_worker
        )
        possible = possible or (constraint is not None and self._constraints.is_satisfiable(constraint))
        return [row for _, row in sorted(eligible, key=lambda pair: pair[0])], excluded, possible

    def nodes(self) -> list[dict[str, Any]]:
        """Return the score, capacity and reservations of each worker."""
        return [self._describe_worker(info) for info in self._registry.workers.values()]

    def _describe_worker(self, info: WorkerInfo) -> dict[str, Any]:
        ws = info.worker
        return {
            "node": info.name,
            "address": info.address,
            "status": ws.status.name,
            "known": info.node is not None,
            "unschedulable_reasons": list(info.unschedulable_reasons),
            "score": score_to_dict(info.score),
            "penalty": round(info.penalty, 4),
            "slowness": round(info.slowness, 4),
            "threads": ws.nthreads,
            "processing": len(ws.processing),
            "executors": list(info.executors),
            "free": to_builtins(info.free),
            "reservations": {
                str(key): reservation.requirement.to_spec() for key, reservation in info.reservations.items()
            },
        }

    def tasks(self) -> dict[str, Any]:
        """Return the number of tasks in each state, and the requirements that no node meets."""
        states: Counter[str] = Counter()
        for group in self._scheduler.task_groups.values():
            states.update(group.states)
        unschedulable = [
            {
                "requirement": constraint.options.to_display_dict(),
                "description": format_requirement(constraint.options.requirement),
                "tasks": constraint.task_count,
                "message": explain_unschedulable(constraint.options.requirement, self._registry.nodes.values()),
            }
            for constraint in self._constraints.get_classes()
            if constraint.reported  # as unschedulable
        ]
        return {"states": {name: count for name, count in states.items() if count}, "unschedulable": unschedulable}

    def demand(self) -> list[dict[str, Any]]:
        """Return the number of tasks waiting for a node, by constraint class."""
        return summarize_demand(self._scheduler, self._constraints, self._registry.user)

    def running(self) -> dict[str, Any]:
        """Return the number of running tasks per node, and the number of tasks waiting for a node.

        The dashboard polls this every second, so it does not iterate over tasks.
        """
        running: Counter[str] = Counter()
        for info in self._registry.workers.values():
            # `executing` comes from the last heartbeat, and can include tasks that have finished since.
            running[info.name] += min(len(info.worker.executing), len(info.worker.processing))
        waiting = len(self._scheduler.queued) + len(self._scheduler.unrunnable)
        return {"running": {name: count for name, count in running.items() if count}, "waiting": waiting}

    def signal_tasks(self, keys: Iterable[Key], action: str) -> list[Key]:
        """Interrupt or kill task processes. Return the keys for which a signal was sent.

        Workers without the process executor are skipped, because an unknown operation closes a Dask worker.
        """
        if action not in SIGNALS:
            raise ValueError(f"Invalid signal {action!r}. Use {' or '.join(SIGNALS)}.")
        sent = []
        for key in keys:
            self.before_signal(key)
            ts = self._scheduler.tasks.get(key)
            ws = ts.processing_on if ts is not None else None
            info = self._registry.workers.get(ws.address) if ws is not None else None
            if info is not None and "process" in info.executors:
                self._scheduler.worker_send(info.address, {"op": SIGNAL_TASK_OP, "key": key, "action": action})
                sent.append(key)
        return sent


def _describe_placement(placement: PlacementRecord) -> dict[str, Any]:
    node, scores, penalty, timestamp, compared = placement
    return {
        "node": node,
        "scores": score_to_dict(NodeScore(*scores) if scores else None),
        "penalty": round(penalty, 4),
        "time": timestamp,
        "compared": compared,  # The number of candidate workers.
    }
