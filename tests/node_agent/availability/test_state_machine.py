"""State transitions and their explanations, in simulated time."""

from __future__ import annotations

import datetime as dt
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import GpuSample, HarvestState, Sample
from computemesh.node_agent.availability.reasons import explain_status
from computemesh.node_agent.availability.state_machine import (
    AvailabilityStatus,
    Cause,
    Latch,
    Observation,
    Timestamp,
    decide,
)
from computemesh.policy.model import Policy
from computemesh.policy.schedule import parse_calendar

START = dt.datetime.fromisoformat("2026-12-01 12:00+00:00")
POLICY = Policy(idle_after=300, resume_after=30, evict_after=60)
QUIET = Sample(0.0, ram_free=8 * 10**9, disk_free=10**11)


class Machine:
    """Runs the state machine with a simulated clock."""

    def __init__(self, policy: Policy = POLICY, **observation: object) -> None:
        self.policy = policy
        self.observation = Observation(QUIET, input_age=1e9, **observation)  # type: ignore[arg-type]
        self.seconds = 1000.0
        self.status = AvailabilityStatus(since=self.seconds)
        self.states: list[HarvestState] = []

    @property
    def timestamp(self) -> Timestamp:
        return Timestamp(self.seconds, START + dt.timedelta(seconds=self.seconds - 1000))

    def update(self, **changes: object) -> HarvestState:
        """Change the observation and return the new state."""
        sample_fields = set(Sample.__dataclass_fields__) - {"input_age"}
        sample = {name: changes.pop(name) for name in list(changes) if name in sample_fields}
        self.observation = replace(self.observation, sample=replace(self.observation.sample, **sample), **changes)
        self.status = decide(self.policy, self.observation, self.status, self.timestamp)
        if not self.states or self.states[-1] is not self.status.state:
            self.states.append(self.status.state)
        return self.status.state

    def advance(self, seconds: float, **changes: object) -> HarvestState:
        """Advance the clock, updating the state every second."""
        age = changes.get("input_age", self.observation.input_age)
        if changes:
            self.update(**changes)
        end = self.seconds + seconds
        while self.seconds < end:
            step = min(1.0, end - self.seconds)
            self.seconds += step
            age = age + step if age is not None else None
            self.update(input_age=age)
        return self.status.state

    def press_key(self) -> HarvestState:
        """Simulate user input."""
        return self.update(input_age=0.0)

    def explain(self, paused_until: dt.datetime | None = None) -> str:
        return explain_status(self.policy, self.observation, self.status, self.timestamp, paused_until)


def available_machine(policy: Policy = POLICY, **observation: object) -> Machine:
    machine = Machine(policy, **observation)
    assert machine.update() is HarvestState.AVAILABLE
    return machine


def test_available_after_idle_time():
    machine = Machine()
    assert machine.press_key() is HarvestState.IN_USE
    assert machine.advance(299) is HarvestState.IN_USE
    assert machine.advance(1) is HarvestState.AVAILABLE


def test_suspend_and_resume():
    machine = available_machine()
    assert machine.press_key() is HarvestState.SUSPENDED
    assert machine.advance(29) is HarvestState.SUSPENDED
    assert machine.advance(1) is HarvestState.AVAILABLE
    assert HarvestState.EVICTING not in machine.states


def test_continued_input_evicts():
    machine = available_machine()
    for _ in range(60):
        machine.press_key()
        machine.advance(1)
    assert machine.status.state is HarvestState.EVICTING
    assert machine.advance(100) is HarvestState.EVICTING, "the worker has not exited yet"
    assert machine.update(evicted=True, input_age=100.0) is HarvestState.IN_USE
    assert machine.advance(199) is HarvestState.IN_USE
    assert machine.advance(1) is HarvestState.AVAILABLE


def test_suspend_delay():
    machine = available_machine(replace(POLICY, suspend_after=5))
    machine.press_key()
    assert machine.advance(29) is HarvestState.AVAILABLE
    for _ in range(5):
        machine.press_key()
        assert machine.advance(1) in (HarvestState.AVAILABLE, HarvestState.SUSPENDED)
    machine.press_key()
    machine.advance(1)
    assert machine.status.state is HarvestState.SUSPENDED


@pytest.mark.parametrize(("desktop", "state"), [(True, HarvestState.IN_USE), (False, HarvestState.AVAILABLE)])
def test_unknown_input_age(desktop, state):
    machine = Machine(desktop=desktop)
    assert machine.update(input_age=None) is state


def test_dedicated_node():
    machine = available_machine(dedicated=True)
    assert machine.update(input_age=0.0, cpu=100.0, battery=5.0, charging=False) is HarvestState.AVAILABLE
    assert machine.update(paused=True) is HarvestState.EVICTING
    assert machine.update(evicted=True) is HarvestState.BLOCKED_BY_POLICY
    assert machine.update(paused=False) is HarvestState.AVAILABLE


def test_activity_suspends():
    machine = available_machine()
    assert machine.update(activity="a presentation runs") is HarvestState.SUSPENDED
    assert machine.explain().startswith("Tasks are suspended and will be evicted in 60 s")
    assert "a presentation runs" in machine.explain()


def test_pause_evicts_immediately():
    machine = available_machine()
    assert machine.update(paused=True) is HarvestState.EVICTING
    assert machine.status.grace == 0
    machine.update(evicted=True)
    assert machine.advance(10_000) is HarvestState.BLOCKED_BY_POLICY
    suspended = available_machine()
    suspended.press_key()
    assert suspended.update(paused=True) is HarvestState.EVICTING


CAUSES = {
    Cause.LOAD: ({"cpu": 40.0}, {"cpu": 10.0}, 2),
    Cause.BATTERY: ({"battery": 50.0, "charging": False}, {"battery": 50.0, "charging": True}, 0),
    Cause.TEMPERATURE: ({"temperature": 95.0}, {"temperature": 60.0}, 0),
    Cause.MEMORY: ({"ram_free": 10**8}, {"ram_free": 4 * 10**9}, 2),
    Cause.DISK: ({"disk_free": 10**9}, {"disk_free": 10**11}, 0),
}


@pytest.mark.parametrize("cause", list(CAUSES))
def test_resource_pressure_suspends_then_evicts(cause):
    bad, good, delay = CAUSES[cause]
    machine = available_machine()
    machine.advance(delay, **bad)
    assert machine.status.state is HarvestState.SUSPENDED
    assert machine.status.causes == (cause,)
    assert machine.advance(60) is HarvestState.EVICTING
    assert machine.update(evicted=True) is HarvestState.BLOCKED_BY_POLICY
    machine.advance(61, evicted=False, **good)
    assert machine.status.state is HarvestState.AVAILABLE


def test_only_on_charger():
    machine = available_machine(replace(POLICY, only_on_charger=True))
    assert machine.update(battery=100.0, charging=False) is HarvestState.SUSPENDED
    assert "the policy requires AC power" in machine.explain()


def test_reserved_vram():
    machine = available_machine(replace(POLICY, reserved_vram=2e9))
    machine.advance(2, gpus=(GpuSample(10**9, 5.0),))
    assert machine.status.causes == (Cause.VRAM,)


def test_calendar_end_has_grace_period():
    machine = available_machine(replace(POLICY, calendar=parse_calendar("daily 10:00-12:01", zone="UTC")))
    assert machine.advance(59) is HarvestState.AVAILABLE
    assert machine.advance(1) is HarvestState.EVICTING
    assert machine.status.grace == 60
    machine.press_key()
    assert machine.status.grace == 0, "input ends the grace period"
    for bad, _, delay in CAUSES.values():
        other = available_machine(replace(POLICY, calendar=parse_calendar("daily 10:00-12:01", zone="UTC")))
        other.advance(61)
        other.advance(delay, **bad)
        assert other.status.grace == 0, "resource pressure ends the grace period"


def test_metered_network():
    machine = available_machine()
    assert machine.update(metered=True) is HarvestState.EVICTING
    assert machine.status.grace == 60
    assert available_machine(replace(POLICY, allow_metered=True)).update(metered=True) is HarvestState.AVAILABLE
    assert available_machine().update(network_allowed=False) is HarvestState.EVICTING
    assert available_machine().update(metered=None) is HarvestState.AVAILABLE


def test_explain_state():
    machine = Machine()
    machine.press_key()
    machine.advance(40)
    assert machine.explain().startswith("Unavailable: used 40 s ago; available again at ")
    closed = Machine(replace(POLICY, calendar=parse_calendar("daily 18:00-20:00", zone="UTC")))
    closed.update()
    assert (
        closed.explain()
        == f"Unavailable: outside the sharing calendar (daily 18:00-20:00); available again at {local_time(18)}."
    )
    assert available_machine(dedicated=True).explain() == "Available: this is a dedicated node."
    assert available_machine().explain() == "Available: the machine is idle."


def local_time(hour: int, minute: int = 0, second: int | None = None) -> str:
    """Format a UTC time on the simulated day in the local time zone."""
    local = START.replace(hour=hour, minute=minute, second=second or 0).astimezone()
    return f"{local:%H:%M}" if second is None else f"{local:%H:%M:%S}"


EVENING = replace(POLICY, calendar=parse_calendar("daily 18:00-20:00", zone="UTC"))


def test_explain_multiple_causes():
    machine = Machine(EVENING)
    machine.press_key()
    assert machine.explain() == (
        "Unavailable: used just now, and outside the sharing calendar (daily 18:00-20:00); "
        f"available again at {local_time(18)} if it stays idle."
    )
    paused = Machine(EVENING)
    paused.update(paused=True)
    assert paused.explain(START.replace(hour=14)) == (
        f"Unavailable: paused by its owner until {local_time(14)}, "
        "and outside the sharing calendar (daily 18:00-20:00); "
        f"available again at {local_time(18)}."
    )
    assert paused.explain(START.replace(hour=19)) == f"Unavailable: paused by its owner until {local_time(19)}."
    paused.press_key()
    assert paused.explain() == "Unavailable: paused by its owner until `mesh resume`."


def test_explain_conditions():
    machine = available_machine()
    machine.update(battery=50.0, charging=False)
    assert machine.explain().endswith(": on battery at 50 %; available again when plugged in or charged to 65 %.")
    machine.advance(2, cpu=80.0)
    assert machine.explain().endswith(
        ": the owner's programs use 80 % of the CPU (limit 30 %), and on battery at 50 %; "
        "available again when their CPU usage is below 21 % and when plugged in or charged to 65 %."
    )
    busy = available_machine()
    busy.update(activity="a call is active")
    assert busy.explain().endswith(": a call is active; available again when that ends.")


def test_explain_clear_delay():

    machine = Machine()
    machine.update(battery=50.0, charging=False)
    machine.update(charging=True)
    machine.advance(20)
    assert machine.explain() == f"Unavailable: recently on battery; available again at {local_time(12, 1, 0)}."


def test_explain_accounts_for_eviction():
    """The estimate uses `idle_after` if the eviction comes before `resume_after` expires."""
    machine = available_machine()
    machine.press_key()
    assert machine.explain().endswith(f"used just now; available again at {local_time(12, 0, 30)} if it stays idle.")
    machine.advance(29)
    machine.press_key()
    machine.advance(15)
    machine.press_key()
    assert machine.explain().endswith(f"used just now; available again at {local_time(12, 5)} if it stays idle.")


@given(st.lists(st.floats(20, 40), min_size=60, max_size=60))
def test_load_hysteresis(loads):
    machine = available_machine(replace(POLICY, evict_after=1e6))
    for load in loads:
        machine.advance(1, cpu=load)
    # Each return to the available state takes the clear delay of 15 s.
    assert machine.states.count(HarvestState.SUSPENDED) <= 60 / 15 + 1


@given(st.lists(st.floats(55, 66), min_size=50, max_size=50))
def test_battery_hysteresis(charges):
    machine = available_machine(replace(POLICY, evict_after=1e6))
    for charge in charges:
        machine.advance(1, battery=charge, charging=False)
    assert len(machine.states) <= 2


@given(st.lists(st.tuples(st.booleans(), st.booleans()), max_size=100), st.floats(0.5, 20), st.floats(0.5, 20))
def test_latch_debounces(readings, trigger_delay, clear_delay):
    latch, held = Latch(), 0.0
    for second, (over, under) in enumerate(readings):
        under = under and not over
        opposite = under if latch.on else over
        before = latch
        latch = latch.update(over, under, float(second), trigger_delay, clear_delay)
        held = held + 1 if opposite else 0
        if latch.on is not before.on:
            assert held - 1 >= (clear_delay if before.on else trigger_delay)
            held = 0


events = st.sampled_from(
    [
        {"input_age": 0.0}, {"input_age": 1e6}, {"cpu": 80.0}, {"cpu": 0.0}, {"battery": 10.0, "charging": False},
        {"battery": 90.0, "charging": True}, {"paused": True}, {"paused": False}, {"activity": "a call"},
        {"activity": ""},
        {"evicted": True}, {"evicted": False}, {"metered": True}, {"metered": False},
    ]
)  # fmt: skip


@given(st.lists(st.tuples(events, st.sampled_from([0, 1, 5, 31, 61, 301])), max_size=40))
def test_transition_invariants(history):
    machine = Machine()
    for change, seconds in history:
        before = machine.status.state
        state = machine.update(**change)
        causes = machine.status.causes
        assert not (state is HarvestState.AVAILABLE and causes)
        # An eviction always runs to completion.
        if before is HarvestState.EVICTING:
            assert state is not HarvestState.SUSPENDED
            assert machine.observation.evicted or state is HarvestState.EVICTING
        if state is HarvestState.IN_USE:
            assert {Cause.INPUT, Cause.ACTIVITY} & set(causes)
        machine.advance(seconds)
