"""What may be asked of the scheduler: why a task is where it is, the nodes, and signals to running capsules."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterable
from typing import Any

from dask.typing import Key
from dask.utils import key_split

from computemesh.models.requirements import NO_REQUIREMENT
from computemesh.placement.scoring import NodeScore
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.dask_extensions import SIGNAL_TASK_OP
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.diagnostics.explain import (
    PlacementHistory,
    PlacementRecord,
    asked_in_words,
    parts_of,
    reasons_against,
    sentence,
    unschedulable_sentence,
)
from computemesh.scheduler_plugin.diagnostics.failures import FailureLog
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import (
    BlockedTask,
    ConstraintClass,
    ConstraintIndex,
    check_allowlist,
)
from computemesh.scheduler_plugin.placement.queue import summarize_demand
from computemesh.scheduler_plugin.recovery.checkpoints import describe_progress
from computemesh.scheduler_plugin.server.dashboard import render_dask_metrics
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

SIGNALS = ("interrupt", "kill")


class SchedulerQueries:
    """Scheduler handlers ``mesh_why``, ``mesh_nodes``, ``mesh_tasks`` and ``mesh_capsule_signal``."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        placements: PlacementHistory,
        losses: FailureLog,
    ) -> None:
        self._scheduler, self._roster, self._needs = adapter.scheduler, roster, needs
        self._placements, self._losses = placements, losses
        self.before_signal: Hook[Key] = Hook()
        """Told of each task that is about to be signalled."""
        adapter.add_handlers(
            {
                "mesh_why": self.why,
                "mesh_nodes": self.nodes,
                "mesh_tasks": self.tasks,
                "mesh_capsule_signal": self.signal_tasks,
                "mesh_delegate": _no_rights,  # `DelegationHandler` replaces this if there is a driver.
            }
        )

    def metrics(self) -> str:
        """Return Dask's own metrics for Prometheus."""
        return render_dask_metrics(self._scheduler)

    def placements(self, count: int) -> list[dict[str, Any]]:
        """Return the newest `count` placements that are remembered, oldest first."""
        found = [
            {"key": str(key), "prefix": key_split(key), "node": node, "time": when}
            for key, (node, _, _, when, _) in self._placements.newest(count)
        ]
        return found[::-1]

    def why(self, key: Key) -> dict[str, Any]:
        """Explain one task's placement; see `sentence` in the answer first."""
        key = self.known(key)
        ts = self._scheduler.tasks.get(key)
        placed = self._placements.get(key)
        state = ts.state if ts is not None else ("forgotten" if placed is not None else "unknown")
        need = self._needs.by_key.get(key)
        if isinstance(need, BlockedTask):
            text = f"{key} {need}"
            return {"key": str(key), "state": state, "requirement": {}, "chosen": None, "eligible": [],
                    "excluded": [], "message": text}  # fmt: skip
        requirement = need.options.requirement if need is not None else None
        eligible, excluded, possible = self._candidates(need)
        progress = describe_progress(ts)
        more = "; ".join(filter(None, (progress, self._losses.in_words(key))))
        return {
            "key": str(key),
            "state": state,
            "progress": progress,
            "requirement": need.options.to_display_dict() if need is not None else {},
            "chosen": None if placed is None else _chosen(placed),
            "eligible": eligible,
            "excluded": excluded,
            "message": sentence(
                str(key),
                state,
                requirement or NO_REQUIREMENT,
                placed[0] if placed is not None and state not in ("no-worker", "queued", "waiting") else "",
                len(eligible),
                len(excluded),
                possible,
                self._roster.nodes.values(),
            )
            + (f"; {more}" if more else ""),
        }

    def known(self, key: Key) -> Key:
        """A person types a key as text; Dask's may be a tuple."""
        if isinstance(key, list):
            key = tuple(key)
        if key in self._scheduler.tasks or not (isinstance(key, str) and key.startswith("(")):
            return key
        try:
            read: Key = ast.literal_eval(key)
            hash(read)
        except (ValueError, SyntaxError, TypeError):
            return key
        return read

    def _candidates(self, need: ConstraintClass | None) -> tuple[list[dict[str, Any]], list[dict[str, Any]], bool]:
        requirement = need.options.requirement if need is not None else NO_REQUIREMENT
        eligible: list[tuple[float, dict[str, Any]]] = []
        excluded: list[dict[str, Any]] = []
        possible = False
        for place in self._roster.workers.values():
            reasons, could = reasons_against(requirement, place.node, place.unschedulable_reasons, place.free)
            if terms := check_allowlist(need, place.node):
                reasons.append(terms)
                could = False
            if need is not None and place.worker not in self._needs.get_eligible_workers(need) and could:
                reasons.append("has no capsules")
                could = False
            possible = possible or could
            if not reasons and place.worker.status.name != "running":
                reasons.append(f"its worker is {place.worker.status.name}")
            if reasons:
                excluded.append({"node": place.name, "reasons": reasons})
            else:
                order = place.score.order if place.score is not None else 1.0
                about = {
                    "node": place.name,
                    "weighted_score": round(order, 4),
                    "scores": parts_of(place.score),
                }
                eligible.append((-order, {**about, "penalty": round(place.penalty, 4)}))
        standing = {place.name for place in self._roster.workers.values()}
        excluded.extend(
            {"node": name, "reasons": ["has no worker"]} for name in self._roster.nodes if name not in standing
        )
        possible = possible or (need is not None and self._needs.is_satisfiable(need))
        return (
            [entry for _, entry in sorted(eligible, key=lambda pair: pair[0])],
            excluded,
            possible,
        )

    def nodes(self) -> list[dict[str, Any]]:
        """Return every worker with what is known of its node."""
        return [self._about(place) for place in self._roster.workers.values()]

    def _about(self, place: WorkerInfo) -> dict[str, Any]:
        ws = place.worker
        return {
            "node": place.name,
            "address": place.address,
            "status": ws.status.name,
            "known": place.node is not None,
            "unschedulable_reasons": list(place.unschedulable_reasons),
            "score": parts_of(place.score),
            "penalty": round(place.penalty, 4),
            "slowness": round(place.slowness, 4),
            "threads": ws.nthreads,
            "processing": len(ws.processing),
            "executors": list(place.executors),
            "free": to_builtins(place.free),
            "reservations": {str(key): hold.requirement.to_spec() for key, hold in place.reservations.items()},
        }

    def tasks(self) -> dict[str, Any]:
        """Return how many tasks are in each state, and what can run nowhere."""
        states: Counter[str] = Counter()
        for group in self._scheduler.task_groups.values():
            states.update(group.states)
        unschedulable = [
            {
                "requirement": need.options.to_display_dict(),
                "description": asked_in_words(need.options.requirement),
                "tasks": need.task_count,
                "message": unschedulable_sentence(need.options.requirement, self._roster.nodes.values()),
            }
            for need in self._needs.get_classes()
            if need.reported
        ]
        return {
            "states": {name: count for name, count in states.items() if count},
            "unschedulable": unschedulable,
        }

    def demand(self) -> list[dict[str, Any]]:
        """Return what waits for a machine, by kind."""
        return summarize_demand(self._scheduler, self._needs)

    def running(self) -> dict[str, Any]:
        """Return how many tasks run, by node, and how many wait for a free or fitting node.

        Cheap on purpose: screens have it asked once a second. What runs is known from the workers' heartbeats.
        """
        running: Counter[str] = Counter()
        for place in self._roster.workers.values():
            # A heartbeat is up to seconds old: what has ended since is not in `processing` any more.
            running[place.name] += min(len(place.worker.executing), len(place.worker.processing))
        waiting = len(self._scheduler.queued) + len(self._scheduler.unrunnable)
        return {"running": {name: count for name, count in running.items() if count}, "waiting": waiting}

    def signal_tasks(self, keys: Iterable[Key], how: str) -> list[Key]:
        """Pass a signal on to the capsules that run `keys`; return the keys that it was sent for.

        Only workers that advertise capsules are sent anything: an unknown operation ends a Dask worker.
        """
        if how not in SIGNALS:
            raise ValueError(f"how={how!r} is not usable: give {' or '.join(SIGNALS)}")
        sent = []
        for key in keys:
            self.before_signal(key)
            ts = self._scheduler.tasks.get(key)
            ws = ts.processing_on if ts is not None else None
            place = self._roster.workers.get(ws.address) if ws is not None else None
            if place is not None and "process" in place.executors:
                self._scheduler.worker_send(place.address, {"op": SIGNAL_TASK_OP, "key": key, "how": how})
                sent.append(key)
        return sent


def _no_rights(key: Key, request: str) -> dict[str, Any]:
    return {"error": "this scheduler does not issue credentials to tasks"}


def _chosen(placed: PlacementRecord) -> dict[str, Any]:
    node, parts, penalty, when, compared = placed
    return {
        "node": node,
        "scores": parts_of(NodeScore(*parts) if parts else None),
        "penalty": round(penalty, 4),
        "time": when,
        "compared": compared,
    }
