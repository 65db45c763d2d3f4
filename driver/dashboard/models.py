"""The language models in the dashboard. All users get the same totals and plans, without prompts or answers."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, cast, get_args

from computemesh.driver.catalog.service import CatalogService
from computemesh.driver.inference.plans import PlanService
from computemesh.driver.jobs.model_usage import RequestCounts, count_requests, list_usage
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.catalog import Download, ModelDetails, ModelPlacement, ModelState, ModelSummary, Rule
from computemesh.models.inference import ModelUsage
from computemesh.models.plans import Member, Plan, PlanState

USAGE_HOURS = 24
MAX_PLANS = 3
"""Plans to show for each model."""
MIN_REFRESH_INTERVAL = 0.5
MAX_DUTY_CYCLE = 0.1
"""The fraction of time for building snapshots. One snapshot examines every pair of a model and a node."""

Availability = Literal["failed", "installing", "loaded", "ready", "waiting", "unavailable"]
_ORDER = get_args(Availability)


@dataclass(frozen=True, slots=True)
class ModelNodeRow:
    """A model on one node. See `ModelPlacement` for `received` and `message`."""

    node: str
    state: Availability
    received: int
    message: str
    tokens_per_second: float | None


@dataclass(frozen=True, slots=True)
class PlanRow:
    """A `Plan` without its user and its jobs."""

    id: str
    created_at: float
    state: PlanState
    members: tuple[Member, ...]
    message: str
    """Why the group has ended, and why no plan exists."""


@dataclass(frozen=True, slots=True)
class ModelRow:
    """A model with its totals over all nodes. See `ModelSummary`."""

    name: str
    size: int
    context: int
    allowed: tuple[Rule, ...]
    details: ModelDetails | None
    download: Download | None
    nodes: dict[Availability, int]
    requests: RequestCounts
    tokens_per_second: float | None
    plans: list[PlanRow]
    """The active plan, if any, and then the newest ones."""


@dataclass(frozen=True, slots=True)
class ModelSnapshot:
    """The models, and the nodes of each model by its name."""

    models: list[ModelRow]
    nodes: dict[str, list[ModelNodeRow]]


class ModelOverview:
    """Builds one snapshot for all viewers."""

    def __init__(self, catalog: CatalogService, jobs: JobService, plans: PlanService) -> None:
        self._catalog, self._jobs, self._plans = catalog, jobs, plans
        self._snapshot, self._expires_at = ModelSnapshot([], {}), -math.inf
        self._lock = asyncio.Lock()

    async def list_models(self) -> list[ModelRow]:
        """Return the models. The size of the result does not depend on the number of nodes."""
        return (await self._get_snapshot()).models

    async def list_nodes(self, model: str) -> list[ModelNodeRow]:
        """Return the nodes that have a model or should install it. Raise `RequestRejectedError` if it is unknown."""
        if (nodes := (await self._get_snapshot()).nodes.get(model)) is None:
            raise RequestRejectedError(f"The mesh has no model {model!r:.100}. Run `mesh models list`.", 404)
        return nodes

    async def _get_snapshot(self) -> ModelSnapshot:
        async with self._lock:
            if (start := time.monotonic()) >= self._expires_at:
                summaries, plans = await self._catalog.list_models_in_thread(), await self._plans.list_plans()
                usage = await self._jobs.read(partial(list_usage, since=time.time() - 3600 * USAGE_HOURS, by="node"))
                requests = count_requests(self._jobs.dispatcher.queue.state.jobs.values(), usage)
                self._snapshot = await asyncio.to_thread(build_snapshot, summaries, requests, usage, plans)
                self._expires_at = start + max(MIN_REFRESH_INTERVAL, (time.monotonic() - start) / MAX_DUTY_CYCLE)
            return self._snapshot


def build_snapshot(
    summaries: Iterable[ModelSummary],
    requests: dict[str, RequestCounts],
    usage: Iterable[ModelUsage],
    plans: Sequence[Plan],
) -> ModelSnapshot:
    """Combine the catalog with each model's requests, the `usage` by node and the plans. Failed nodes come first."""
    used: defaultdict[str, dict[str, ModelUsage]] = defaultdict(dict)
    for item in usage:
        used[item.model][item.node] = item
    snapshot = ModelSnapshot([], {})
    for model in summaries:
        speeds = {node: compute_speed([item]) for node, item in used[model.name].items()}
        nodes = [
            ModelNodeRow(item.node, classify(item), item.received, item.message, speeds.get(item.node))
            for item in model.nodes
        ]
        snapshot.nodes[model.name] = sorted(nodes, key=lambda row: (_ORDER.index(row.state), row.node))
        fields = (model.name, model.size, model.context, model.allowed, model.details, model.download)
        states, counts = dict(Counter(row.state for row in nodes)), requests.get(model.name, RequestCounts())
        speed = compute_speed(list(used[model.name].values()))
        snapshot.models.append(ModelRow(*fields, states, counts, speed, select_plans(plans, model.name)))
    return snapshot


def select_plans(plans: Iterable[Plan], model: str) -> list[PlanRow]:
    """Return a model's active plan and its newest other ones."""
    rows = []
    own = (plan for plan in plans if plan.model == model)
    for plan in sorted(own, key=lambda plan: (not plan.state.active, -plan.created_at))[:MAX_PLANS]:
        reason = "" if plan.state is PlanState.STOPPED else plan.reason  # The reason for a stop names a user.
        members = tuple(replace(member, job="") for member in plan.members)
        rows.append(PlanRow(plan.id, plan.created_at, plan.state, members, f"{reason} {plan.problem}".strip()))
    return rows


def classify(placement: ModelPlacement) -> Availability:
    """Return the state to show. A node that has the model but takes no requests, for any reason, is unavailable."""
    if placement.state is not ModelState.READY:
        return cast("Availability", placement.state.value)
    return "unavailable" if placement.message else "loaded" if placement.loaded else "ready"


def compute_speed(usage: Sequence[ModelUsage]) -> float | None:
    """Return the tokens per second with which an answer was generated on average, or None if none was."""
    seconds = sum(item.generation_seconds for item in usage)
    return round(sum(item.completion_tokens for item in usage) / max(seconds, 1e-3), 1) if seconds else None
