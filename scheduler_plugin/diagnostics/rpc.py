"""Scheduler RPC handlers that describe nodes and placements, and that signal task processes.

A *constraint class* groups the tasks with the same options. `WorkerInfo` defines a worker's `penalty` and
`slowness`.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed.scheduler import TaskState

from computemesh.models.node import Node
from computemesh.models.requirements import NO_REQUIREMENT, Requirement
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS
from computemesh.placement.scoring import NodeScore
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.dask_extensions import MIGRATABLE_EXECUTOR, SIGNAL_TASK_OP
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
from computemesh.scheduler_plugin.placement.resources import compute_free_resources
from computemesh.scheduler_plugin.recovery.checkpoints import describe_progress
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

NOT_ALLOCATED = "is not allocated to this cluster yet"
"""The reason for a node that can run a task once the driver grants slots on it."""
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
        get_waiting_reason: Callable[[], str],  # why the cluster has fewer slots than it needs
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._placements, self._failures = placements, failures
        self._get_waiting_reason = get_waiting_reason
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
        unallocated = sum(row["reasons"] == [NOT_ALLOCATED] for row in excluded)
        waiting_reason = self._get_waiting_reason() if ts is not None and possible and self._is_waiting(ts) else ""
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
                unallocated,
                len(excluded) - unallocated,
                possible,
                self._registry.nodes.values(),
            )
            + (f"; {details}" if details else "")
            + (f". {waiting_reason}" if waiting_reason else ""),
        }

    def _is_waiting(self, ts: TaskState) -> bool:
        ws = ts.processing_on
        if ws is None:
            return ts.state in ("waiting", "queued", "no-worker")
        return ts not in ws.executing and (len(ws.processing) > ws.nthreads or ws in self._registry.without_slots)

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
            if capable and not info.unschedulable_reasons and _needs_more_slots(info, requirement):
                reasons = [NOT_ALLOCATED]
            elif (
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
        for node in self._get_nodes_without_worker():
            unschedulable = self._registry.get_unschedulable_reasons(node.name)
            reasons, _ = get_exclusion_reasons(requirement, node, unschedulable, compute_free_resources(node.info))
            if violation := self._registry.check_allowlist(options, node):
                reasons.append(violation)
            missing = "has no worker" if node.slots is None else NOT_ALLOCATED
            excluded.append({"node": node.name, "reasons": reasons or [missing]})
            possible = possible or self._registry.can_run(options, node)
        possible = possible or (constraint is not None and self._constraints.is_satisfiable(constraint))
        return [row for _, row in sorted(eligible, key=lambda pair: pair[0])], excluded, possible

    def _get_nodes_without_worker(self) -> list[Node]:
        with_worker = {info.name for info in self._registry.workers.values()}
        return [node for name, node in self._registry.nodes.items() if name not in with_worker]

    def nodes(self) -> list[dict[str, Any]]:
        """Return the score, capacity and reservations of each worker, and of each node that could get a worker."""
        unallocated = [node for node in self._get_nodes_without_worker() if node.slots is not None]
        return [*map(self._describe_worker, self._registry.workers.values()), *map(self._describe_node, unallocated)]

    def _describe_node(self, node: Node) -> dict[str, Any]:
        return {
            "node": node.name,
            "address": "",
            "status": "unallocated",
            "known": True,
            "unschedulable_reasons": list(self._registry.get_unschedulable_reasons(node.name)),
            "score": {},
            "penalty": 0.0,
            "slowness": 1.0,
            "threads": 0,
            "processing": 0,
            "executors": ["process", MIGRATABLE_EXECUTOR] if node.accepts_migrations else ["process"],
            "free": to_builtins(compute_free_resources(node.info)),
            "reservations": {},
        }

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


def _needs_more_slots(info: WorkerInfo, requirement: Requirement) -> bool:
    return not info.has_slots or info.worker.nthreads < min(info.max_threads, requirement.cpu)


def _describe_placement(placement: PlacementRecord) -> dict[str, Any]:
    node, scores, penalty, timestamp, compared = placement
    return {
        "node": node,
        "scores": score_to_dict(NodeScore(*scores) if scores else None),
        "penalty": round(penalty, 4),
        "time": timestamp,
        "compared": compared,  # The number of candidate workers.
    }
