"""Whether the machine is lent now: one pure decision from the policy, what the machine does, and what went before.

The states (after HTCondor's START, SUSPEND, CONTINUE and PREEMPT):

    owner       somebody uses the machine; nothing of the mesh runs
    idle        nobody uses it, and the policy does not let it be lent
    lending     tasks run
    suspended   tasks are frozen: the owner is back, or the machine needs its strength; they may go on in place
    evicting    tasks are given to other machines, until the agent says that all is given back

Loads, charge and temperature have two thresholds and a dwell time each, so that the state does not flap.
"""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass, field, replace
from enum import StrEnum

from computemesh.models.node import HarvestState, Sample
from computemesh.policy.model import Policy

LOAD_TRIGGER_DELAY, LOAD_CLEAR_DELAY = 1.0, 15.0
"""Seconds over the ceiling until others' load counts, and under the lower threshold until it does not."""
DEFAULT_CLEAR_DELAY = 60.0
"""The latter for what changes slowly: charge, temperature, free memory and disk."""
LOAD_CLEAR_FACTOR, TEMPERATURE_MARGIN, BATTERY_MARGIN, RESERVE_CLEAR_FACTOR = 0.7, 5.0, 5.0, 1.2
"""The second thresholds: part of the load ceiling, °C below, percent of charge above, times the room to keep."""


ACTIVE_INPUT_AGE = 2.0
"""Seconds since the last input up to which somebody who has come back is still there, for a suspend delay."""


class Cause(StrEnum):
    """Why a machine is not lent."""

    INPUT = "input"
    ACTIVITY = "busy"
    LOAD = "load"
    BATTERY = "battery"
    TEMPERATURE = "heat"
    MEMORY = "memory"
    DISK = "disk"
    VRAM = "vram"
    CALENDAR = "calendar"
    NETWORK = "network"
    PAUSE = "pause"


GRACEFUL_CAUSES = frozenset({Cause.CALENDAR, Cause.NETWORK})
"""Causes that hurt nobody at this moment: what runs may end within the grace period instead of being frozen."""


@dataclass(frozen=True, slots=True)
class Observation:
    """What the machine shows at one moment."""

    sample: Sample
    input_age: float | None = None
    """Seconds since the last input; None: nothing here can tell."""
    desktop: bool = False
    """Somebody may sit before it."""
    activity: str = ""
    """Other signs of use in words, such as a presentation or a video call."""
    metered: bool | None = None
    networks: frozenset[str] = frozenset()
    """Subnets' addresses and names of the networks that it is on, as the policy may name them."""
    network_known: bool = False
    network_allowed: bool = True
    paused: bool = False
    dedicated: bool = False
    evicted: bool = False
    """All that was lent has been given back."""


@dataclass(frozen=True, slots=True)
class Timestamp:
    """When: monotonic seconds for durations, wall clock for calendars."""

    seconds: float
    wall: dt.datetime


@dataclass(frozen=True, slots=True)
class Latch:
    """A condition with two thresholds: it turns when the opposite has held for its dwell time."""

    on: bool = False
    pending_since: float | None = None
    """Since when the opposite has held, in monotonic seconds."""

    def update(self, over: bool, under: bool, now: float, trigger_delay: float, clear_delay: float) -> Latch:
        """Return the latch after one look: `over` the upper threshold, or `under` the lower."""
        if (under if self.on else over) is False:
            return replace(self, pending_since=None) if self.pending_since is not None else self
        since = now if self.pending_since is None else self.pending_since
        if now - since >= (clear_delay if self.on else trigger_delay):
            return Latch(not self.on)
        return replace(self, pending_since=since)


@dataclass(frozen=True, slots=True)
class AvailabilityStatus:
    """How the machine stands, and what the decision remembers."""

    state: HarvestState = HarvestState.IN_USE
    since: float = 0.0
    """Monotonic seconds at which the state began."""
    causes: tuple[Cause, ...] = ()
    """Why it is not lent now, the weightiest first."""
    grace: float = 0.0
    """While evicting: seconds for which what runs may go on."""
    present_since: float | None = None
    """Since when somebody has been back, while lending."""
    latches: dict[Cause, Latch] = field(default_factory=dict)


def decide(policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp) -> AvailabilityStatus:
    """Return how the machine stands at `now`."""
    latches = _update_latches(policy, observation.sample, status.latches, now.seconds)
    causes = _find_causes(policy, observation, status.state, latches, now)
    updated = replace(status, latches=latches, causes=causes)
    policy_causes = [cause for cause in causes if cause not in (Cause.INPUT, Cause.ACTIVITY)]
    in_use = len(causes) > len(policy_causes)
    match status.state:
        case HarvestState.AVAILABLE:
            return _decide_while_available(policy, updated, now.seconds, observation.input_age if in_use else None)
        case HarvestState.SUSPENDED:
            if Cause.PAUSE in causes or now.seconds - status.since >= policy.evict_after:
                return _transition(updated, HarvestState.EVICTING, now.seconds)
            return updated if causes else _transition(updated, HarvestState.AVAILABLE, now.seconds)
        case HarvestState.EVICTING if not observation.evicted:
            # What was frozen is not thawed any more; what may end by itself is frozen when the machine needs it.
            return updated if all(cause in GRACEFUL_CAUSES for cause in causes) else replace(updated, grace=0.0)
    state = HarvestState.IN_USE if in_use else HarvestState.BLOCKED_BY_POLICY if causes else HarvestState.AVAILABLE
    return updated if state is status.state else _transition(updated, state, now.seconds)


def _decide_while_available(policy: Policy, status: AvailabilityStatus, now: float, input_age: float | None) -> AvailabilityStatus:
    causes = status.causes
    if not causes:
        return replace(status, present_since=None)
    if Cause.PAUSE in causes:
        return _transition(status, HarvestState.EVICTING, now)
    if all(cause in GRACEFUL_CAUSES for cause in causes):
        return replace(_transition(status, HarvestState.EVICTING, now), grace=policy.evict_after)
    if causes == (Cause.INPUT,) and policy.suspend_after and input_age is not None:
        since = now if status.present_since is None else status.present_since
        if now - since < policy.suspend_after:
            return replace(status, present_since=since)
        if input_age > ACTIVE_INPUT_AGE:
            return replace(status, present_since=None)
    return _transition(status, HarvestState.SUSPENDED, now)


def _transition(status: AvailabilityStatus, state: HarvestState, now: float) -> AvailabilityStatus:
    return replace(status, state=state, since=now, grace=0.0, present_since=None)


def apply_policy_change(policy: Policy, sample: Sample, status: AvailabilityStatus) -> AvailabilityStatus:
    """Return how the machine stands when its policy has changed: what that allows now needs no dwell time."""
    checks = _check_thresholds(policy, sample)
    latches = {cause: latch if checks[cause][0] else Latch() for cause, latch in status.latches.items()}
    return replace(status, latches=latches)


def _update_latches(policy: Policy, sample: Sample, previous: dict[Cause, Latch], now: float) -> dict[Cause, Latch]:
    """Return the conditions with two thresholds as they are after one look."""
    return {
        cause: previous.get(cause, Latch()).update(over, under, now, trigger_delay, get_clear_delay(cause))
        for cause, (over, under, trigger_delay) in _check_thresholds(policy, sample).items()
    }


def _check_thresholds(policy: Policy, sample: Sample) -> dict[Cause, tuple[bool, bool, float]]:
    """Return whether each condition is over its upper threshold, or under its lower, and how long it takes to count.

    A fact that nobody knows turns nothing on.
    """
    low = sample.battery is not None and not sample.charging and sample.battery < policy.min_battery
    unplugged = policy.only_on_charger and sample.charging is False
    charged = sample.battery is None or bool(sample.charging) or sample.battery >= policy.min_battery + BATTERY_MARGIN
    temperature = sample.temperature
    vram = min((gpu.vram_free for gpu in sample.gpus), default=None)
    return {
        Cause.LOAD: (
            sample.cpu_owner >= policy.owner_cpu_threshold < 100,
            sample.cpu_owner < policy.owner_cpu_threshold * LOAD_CLEAR_FACTOR,
            LOAD_TRIGGER_DELAY,
        ),
        Cause.BATTERY: (low or unplugged, charged and not unplugged, 0.0),
        Cause.TEMPERATURE: (
            temperature is not None and temperature > policy.max_temperature,
            temperature is None or temperature < policy.max_temperature - TEMPERATURE_MARGIN,
            0.0,
        ),
        Cause.MEMORY: (*_check_reserve(sample.ram_free or None, policy.reserved_memory), LOAD_TRIGGER_DELAY),
        Cause.DISK: (*_check_reserve(sample.disk_free, policy.reserved_disk), 0.0),
        Cause.VRAM: (*_check_reserve(vram, policy.reserved_vram), LOAD_TRIGGER_DELAY),
    }


def get_clear_delay(cause: Cause) -> float:
    """Return for how many seconds a condition with two thresholds must be over until it counts no more."""
    return LOAD_CLEAR_DELAY if cause is Cause.LOAD else DEFAULT_CLEAR_DELAY


def _check_reserve(free: float | None, reserved: float) -> tuple[bool, bool]:
    if free is None or not reserved:
        return False, True
    return free < reserved, free >= reserved * RESERVE_CLEAR_FACTOR


def _find_causes(
    policy: Policy, observation: Observation, state: HarvestState, latches: dict[Cause, Latch], now: Timestamp
) -> tuple[Cause, ...]:
    if observation.dedicated:
        return (Cause.PAUSE,) if observation.paused else ()
    causes: list[Cause] = [Cause.PAUSE] if observation.paused else []
    if _has_recent_input(policy, observation, state):
        causes.append(Cause.INPUT)
    if observation.activity:
        causes.append(Cause.ACTIVITY)
    causes += [cause for cause, latch in latches.items() if latch.on]
    if not policy.calendar.is_open(now.wall):
        causes.append(Cause.CALENDAR)
    if (observation.metered and not policy.allow_metered) or not observation.network_allowed:
        causes.append(Cause.NETWORK)
    return tuple(causes)


def _has_recent_input(policy: Policy, observation: Observation, state: HarvestState) -> bool:
    """Return whether somebody is there; one who was away briefly finds everything as it was left."""
    if observation.input_age is None:
        return observation.desktop
    return observation.input_age < get_idle_threshold(policy, state)


def get_idle_threshold(policy: Policy, state: HarvestState) -> float:
    """Return for how many seconds after the last input the owner counts as present."""
    if state is HarvestState.SUSPENDED:
        return policy.resume_after
    return min(policy.resume_after, policy.idle_after) if state is HarvestState.AVAILABLE else policy.idle_after
