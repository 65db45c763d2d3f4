"""Plans that divide the layers of a language model among nodes."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

MICRO_BATCH = 128
"""Tokens of a prompt that llama.cpp computes at once. Its buffers grow with this number."""


class PlanState(StrEnum):
    """The state of a plan."""

    PLANNED = "planned"  # The plan was only shown.
    INFEASIBLE = "infeasible"  # No group of nodes can hold the model.
    STARTING = "starting"  # The members are waiting for slots, or are loading their layers.
    SERVING = "serving"
    WAITING = "waiting"  # The group has lost a member, and the driver is looking for a new plan.
    REPLACED = "replaced"  # The group has lost a member, and a newer plan took its place.
    FAILED = "failed"
    STOPPED = "stopped"

    @property
    def active(self) -> bool:
        """Whether the driver keeps the model served. Each model has at most one active plan."""
        return self in (PlanState.STARTING, PlanState.SERVING, PlanState.WAITING)


@dataclass(frozen=True, slots=True)
class Member:
    """One node's part of a model. Sizes are in bytes."""

    node: str
    first_layer: int
    """Counts from 0."""
    layers: int
    """The number of layers. Only the head can have none."""
    memory: int
    """The estimated need."""
    free_memory: int
    round_trip: float = 0.0
    """The measured seconds from the head to this node and back."""
    job: str = ""
    """The job that holds the node's slot and memory, once the plan is executed."""


class PlanRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/plans`` and ``POST /v1/plans/serve``."""

    model: str
    split: bool = True
    """Whether the plan may have more than one node."""
    min_nodes: Annotated[int, Meta(ge=1, le=1000)] = 1
    pool: Annotated[str, Meta(max_length=200)] = ""
    """Restricts the members."""


class StopRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/plans/stop``."""

    model: str


@dataclass(frozen=True, slots=True)
class Plan:
    """One entry of ``GET /v1/plans``. All users can read it."""

    id: str
    model: str
    user: str
    created_at: float
    """Seconds since the epoch."""
    state: PlanState
    request: PlanRequest
    digest: str = ""
    context: int = 0
    memory: int = 0
    """The bytes that the model would need on a single node. 0 if unknown."""
    members: tuple[Member, ...] = ()
    """In the order of their layers. The first one is the *head*, which has the model's file and takes the requests."""
    problem: str = ""
    """Why no plan exists, or why no new one does."""
    reason: str = ""
    """Why the group has ended."""
    paid: bool = False
    """Whether this plan or one that it replaces has served. Only the first one is charged."""
    failures: int = 0
    """The number of directly preceding plans that ended before they served."""
    private_problem: str = ""
    """The user's quota or credit error. The API puts it in `problem` for that user and for administrators."""


@dataclass(frozen=True, slots=True)
class MemberTask:
    """The payload of the task that runs one member of a plan."""

    plan: str
    digest: str
    context: int
    members: tuple[Member, ...]
    addresses: tuple[str, ...]
    """For each member, the address of its agent. See `computemesh.protocol.inference.ProbePeers`."""
    system: str = ""
    """The model's default system message."""
