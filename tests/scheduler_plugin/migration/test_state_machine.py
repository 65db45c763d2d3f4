"""The migration state machine under node failures and delayed messages."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.models.node import HarvestState, Health
from computemesh.placement.filters import EligibilityLimits
from computemesh.scheduler_plugin.migration.state_machine import (
    MigrationAction,
    MigrationEvent,
    MigrationPhase,
    can_post_copy,
    get_eviction_reason,
    transition,
)
from tests.scheduler_plugin.real_mesh import node


@dataclass
class MigrationModel:
    """Two copies of a process and the scheduler's state machine. Messages are delayed but stay in order."""

    source: str = "running"
    target: str = "none"
    phase: MigrationPhase | None = MigrationPhase.TRANSFER
    primary: str = "source"
    restarted: bool = False
    ended: bool = False
    post_copy: bool = False
    missing_pages: bool = False
    to_source: deque[str] = field(default_factory=lambda: deque(["start"]))
    to_target: deque[str] = field(default_factory=deque)
    to_scheduler: deque[MigrationEvent] = field(default_factory=deque)

    def handle(self, event: MigrationEvent) -> None:
        if self.phase is None:
            if event is MigrationEvent.ARRIVED:
                self.to_target.append("end")
            return
        self.phase, actions = transition(self.phase, event)
        for action in actions:
            match action:
                case MigrationAction.PROMOTE_TARGET:
                    self.primary = "target"
                    self.to_target.append("adopt")
                case MigrationAction.DEMOTE_TARGET:
                    self.primary = "source"
                case MigrationAction.RESUME_SOURCE:
                    self.to_source.append("resume")
                case MigrationAction.KILL_SOURCE:
                    self.to_source.append("end")
                case MigrationAction.KILL_TARGET:
                    self.to_target.append("end")

    def step_source(self) -> None:
        command = self.to_source.popleft() if self.to_source else ""
        if self.source in ("dead", "done"):
            return
        if command == "start":
            self.source = "frozen"
            self.to_target.append("process")
        elif command == "resume":
            self.source = "running"
        elif command == "end":
            self.source = "dead"

    def step_target(self) -> None:
        command = self.to_target.popleft() if self.to_target else ""
        if self.target == "dead":
            return
        if command == "process":
            self.target = "frozen"
            self.to_scheduler.append(MigrationEvent.ARRIVED)
        elif command == "adopt" and self.target == "frozen":
            self.target, self.missing_pages = "running", self.post_copy
            if not self.post_copy:
                self.to_scheduler.append(MigrationEvent.RESUMED)
        elif command == "end":
            self.target = "dead"

    def finish_post_copy(self) -> None:
        """Deliver the remaining pages. The target's copy dies if the source cannot provide them."""
        if self.missing_pages and self.target == "running":
            self.missing_pages = False
            if self.source == "frozen":
                self.to_scheduler.append(MigrationEvent.RESUMED)
            else:
                self.kill_target()

    def kill_source(self) -> None:
        if self.source != "dead":
            self.source = "dead"
            self.handle(MigrationEvent.SOURCE_LOST)
            if self.primary == "source" and not self.ended:
                self.restarted = True

    def suspend_source(self) -> None:
        """Remove the source's worker, while its copy of the process survives."""
        if self.source != "dead" and self.phase is not None:
            self.handle(MigrationEvent.SOURCE_LOST)
            self.restarted = self.restarted or self.primary == "source"

    def kill_target(self) -> None:
        if self.target != "dead":
            self.target = "dead"
            # After the migration, the source's attempt is cancelled even if its agent has not received that message.
            last_copy = self.primary == "target" and (self.phase is None or self.source == "dead")
            self.primary = "source"
            self.handle(MigrationEvent.FAILED)
            if last_copy and not self.ended:
                self.restarted = True

    def step_scheduler(self) -> None:
        if self.to_scheduler:
            self.handle(self.to_scheduler.popleft())

    def time_out(self) -> None:
        if self.phase in (MigrationPhase.TRANSFER, MigrationPhase.TRANSFER_ORPHANED):
            self.handle(MigrationEvent.FAILED)

    def finish_task(self) -> None:
        if not self.ended and "running" in (self.source if self.primary == "source" else self.target):
            self.ended = True
            self.handle(MigrationEvent.TASK_ENDED)


STEPS: list[Callable[[MigrationModel], None]] = [
    MigrationModel.step_source,
    MigrationModel.step_target,
    MigrationModel.finish_post_copy,
    MigrationModel.step_scheduler,
    MigrationModel.kill_source,
    MigrationModel.suspend_source,
    MigrationModel.kill_target,
    MigrationModel.time_out,
    MigrationModel.finish_task,
]
NORMAL_STEPS = STEPS[:4]


@settings(max_examples=600, deadline=None)
@given(st.booleans(), st.lists(st.sampled_from([*STEPS, *NORMAL_STEPS, *NORMAL_STEPS]), max_size=14))
def test_one_copy_runs_and_none_stays_frozen(post_copy: bool, steps: list[Callable[[MigrationModel], None]]) -> None:
    model = MigrationModel(post_copy=post_copy)
    for step in steps:
        step(model)
        assert [model.source, model.target].count("running") <= 1
    for _ in range(8):
        for step in NORMAL_STEPS:
            step(model)
            assert [model.source, model.target].count("running") <= 1
        model.time_out()
    assert "frozen" not in (model.source, model.target)
    if not model.ended and not model.restarted:
        assert "running" in (model.source, model.target), "the task is not lost"
    assert model.phase is None


@pytest.mark.parametrize(
    ("fields", "drained", "reason"),
    [
        ({}, False, ""),
        ({}, True, "a is being drained"),
        ({"draining": True}, False, "a is being drained"),
        ({"harvest": HarvestState.SUSPENDED}, False, "a was reclaimed by its owner"),
        ({"harvest": HarvestState.EVICTING}, False, "a was reclaimed by its owner"),
        ({"sample": {"battery": 30.0, "charging": False}}, False, "a runs on battery at 30 %"),
        ({"sample": {"battery": 30.0, "charging": True}}, False, ""),
    ],
)
def test_eviction_reason(fields: dict[str, Any], drained: bool, reason: str) -> None:
    assert get_eviction_reason(node("a", **fields), drained, EligibilityLimits()) == reason


@pytest.mark.parametrize(
    ("fields", "post_copy"),
    [
        ({}, True),
        ({"draining": True}, True),
        ({"harvest": HarvestState.SUSPENDED}, False),
        ({"health": Health.SUSPECTED}, False),
        ({"sample": {"battery": 30.0, "charging": False}}, False),
    ],
)
def test_can_post_copy(fields: dict[str, Any], post_copy: bool) -> None:
    assert can_post_copy(node("a", **fields), EligibilityLimits()) == post_copy
