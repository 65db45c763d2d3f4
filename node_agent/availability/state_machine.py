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

LOAD_RISES, LOAD_FALLS = 1.0, 15.0
"""Seconds over the ceiling until others' load counts, and under the lower threshold until it does not."""
SLOW_FALLS = 60.0
"""The latter for what changes slowly: charge, temperature, free memory and disk."""
LOAD_LOWER, HEAT_LOWER, CHARGE_UPPER, ROOM_UPPER = 0.7, 5.0, 5.0, 1.2
"""The second thresholds: part of the load ceiling, °C below, percent of charge above, times the room to keep."""


STILL_THERE = 2.0
"""Seconds since the last input up to which somebody who has come back is still there, for a suspend delay."""


class Cause(StrEnum):
    """Why a machine is not lent."""

    INPUT = "input"
    BUSY = "busy"
    LOAD = "load"
    BATTERY = "battery"
    HEAT = "heat"
    MEMORY = "memory"
    DISK = "disk"
    VRAM = "vram"
    CALENDAR = "calendar"
    NETWORK = "network"
    PAUSE = "pause"


GENTLE = frozenset({Cause.CALENDAR, Cause.NETWORK})
"""Causes that hurt nobody at this moment: what runs may end within the grace period instead of being frozen."""


@dataclass(frozen=True, slots=True)
class Signs:
    """What the machine shows at one moment."""

    sample: Sample
    input_age: float | None = None
    """Seconds since the last input; None: nothing here can tell."""
    desktop: bool = False
    """Somebody may sit before it."""
    in_use: str = ""
    """Other signs of use in words, such as a presentation or a video call."""
    metered: bool | None = None
    networks: frozenset[str] = frozenset()
    """Subnets' addresses and names of the networks that it is on, as the policy may name them."""
    network_known: bool = False
    network_allowed: bool = True
    paused: bool = False
    dedicated: bool = False
    cleared: bool = False
    """All that was lent has been given back."""


@dataclass(frozen=True, slots=True)
class Moment:
    """When: monotonic seconds for durations, wall clock for calendars."""

    seconds: float
    wall: dt.datetime


@dataclass(frozen=True, slots=True)
class Latch:
    """A condition with two thresholds: it turns when the opposite has held for its dwell time."""

    on: bool = False
    turning: float | None = None
    """Since when the opposite has held, in monotonic seconds."""

    def moved(self, over: bool, under: bool, now: float, rises: float, falls: float) -> Latch:
        """Return the latch after one look: `over` the upper threshold, or `under` the lower."""
        if (under if self.on else over) is False:
            return replace(self, turning=None) if self.turning is not None else self
        since = now if self.turning is None else self.turning
        if now - since >= (falls if self.on else rises):
            return Latch(not self.on)
        return replace(self, turning=since)


@dataclass(frozen=True, slots=True)
class Standing:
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


def decide(policy: Policy, signs: Signs, standing: Standing, now: Moment) -> Standing:
    """Return how the machine stands at `now`."""
    latches = _latches(policy, signs.sample, standing.latches, now.seconds)
    causes = _causes(policy, signs, standing.state, latches, now)
    found = replace(standing, latches=latches, causes=causes)
    forbidden = [cause for cause in causes if cause not in (Cause.INPUT, Cause.BUSY)]
    used = len(causes) > len(forbidden)
    match standing.state:
        case HarvestState.AVAILABLE:
            return _while_lending(policy, found, now.seconds, signs.input_age if used else None)
        case HarvestState.SUSPENDED:
            if Cause.PAUSE in causes or now.seconds - standing.since >= policy.evict_after:
                return _turned(found, HarvestState.EVICTING, now.seconds)
            return found if causes else _turned(found, HarvestState.AVAILABLE, now.seconds)
        case HarvestState.EVICTING if not signs.cleared:
            # What was frozen is not thawed any more; what may end by itself is frozen when the machine needs it.
            return found if all(cause in GENTLE for cause in causes) else replace(found, grace=0.0)
    state = HarvestState.IN_USE if used else HarvestState.BLOCKED_BY_POLICY if causes else HarvestState.AVAILABLE
    return found if state is standing.state else _turned(found, state, now.seconds)


def _while_lending(policy: Policy, found: Standing, now: float, input_age: float | None) -> Standing:
    causes = found.causes
    if not causes:
        return replace(found, present_since=None)
    if Cause.PAUSE in causes:
        return _turned(found, HarvestState.EVICTING, now)
    if all(cause in GENTLE for cause in causes):
        return replace(_turned(found, HarvestState.EVICTING, now), grace=policy.evict_after)
    if causes == (Cause.INPUT,) and policy.suspend_after and input_age is not None:
        since = now if found.present_since is None else found.present_since
        if now - since < policy.suspend_after:
            return replace(found, present_since=since)
        if input_age > STILL_THERE:
            return replace(found, present_since=None)
    return _turned(found, HarvestState.SUSPENDED, now)


def _turned(found: Standing, state: HarvestState, now: float) -> Standing:
    return replace(found, state=state, since=now, grace=0.0, present_since=None)


def judged_anew(policy: Policy, sample: Sample, standing: Standing) -> Standing:
    """Return how the machine stands when its policy has changed: what that allows now needs no dwell time."""
    looks = _looks(policy, sample)
    latches = {cause: latch if looks[cause][0] else Latch() for cause, latch in standing.latches.items()}
    return replace(standing, latches=latches)


def _latches(policy: Policy, sample: Sample, before: dict[Cause, Latch], now: float) -> dict[Cause, Latch]:
    """Return the conditions with two thresholds as they are after one look."""
    return {
        cause: before.get(cause, Latch()).moved(over, under, now, rises, falls_after(cause))
        for cause, (over, under, rises) in _looks(policy, sample).items()
    }


def _looks(policy: Policy, sample: Sample) -> dict[Cause, tuple[bool, bool, float]]:
    """Return whether each condition is over its upper threshold, or under its lower, and how long it takes to count.

    A fact that nobody knows turns nothing on.
    """
    low = sample.battery is not None and not sample.charging and sample.battery < policy.min_battery
    unplugged = policy.only_on_charger and sample.charging is False
    charged = sample.battery is None or bool(sample.charging) or sample.battery >= policy.min_battery + CHARGE_UPPER
    heat = sample.temperature
    vram = min((gpu.vram_free for gpu in sample.gpus), default=None)
    return {
        Cause.LOAD: (
            sample.cpu_owner >= policy.owner_cpu_threshold < 100,
            sample.cpu_owner < policy.owner_cpu_threshold * LOAD_LOWER,
            LOAD_RISES,
        ),
        Cause.BATTERY: (low or unplugged, charged and not unplugged, 0.0),
        Cause.HEAT: (
            heat is not None and heat > policy.max_temperature,
            heat is None or heat < policy.max_temperature - HEAT_LOWER,
            0.0,
        ),
        Cause.MEMORY: (*_scarce(sample.ram_free or None, policy.reserved_memory), LOAD_RISES),
        Cause.DISK: (*_scarce(sample.disk_free, policy.reserved_disk), 0.0),
        Cause.VRAM: (*_scarce(vram, policy.reserved_vram), LOAD_RISES),
    }


def falls_after(cause: Cause) -> float:
    """Return for how many seconds a condition with two thresholds must be over until it counts no more."""
    return LOAD_FALLS if cause is Cause.LOAD else SLOW_FALLS


def _scarce(free: float | None, keep: float) -> tuple[bool, bool]:
    if free is None or not keep:
        return False, True
    return free < keep, free >= keep * ROOM_UPPER


def _causes(
    policy: Policy, signs: Signs, state: HarvestState, latches: dict[Cause, Latch], now: Moment
) -> tuple[Cause, ...]:
    if signs.dedicated:
        return (Cause.PAUSE,) if signs.paused else ()
    found: list[Cause] = [Cause.PAUSE] if signs.paused else []
    if _recent_input(policy, signs, state):
        found.append(Cause.INPUT)
    if signs.in_use:
        found.append(Cause.BUSY)
    found += [cause for cause, latch in latches.items() if latch.on]
    if not policy.calendar.is_open(now.wall):
        found.append(Cause.CALENDAR)
    if (signs.metered and not policy.allow_metered) or not signs.network_allowed:
        found.append(Cause.NETWORK)
    return tuple(found)


def _recent_input(policy: Policy, signs: Signs, state: HarvestState) -> bool:
    """Return whether somebody is there; one who was away briefly finds everything as it was left."""
    if signs.input_age is None:
        return signs.desktop
    return signs.input_age < patience(policy, state)


def patience(policy: Policy, state: HarvestState) -> float:
    """Return for how many seconds after the last input the owner counts as present."""
    if state is HarvestState.SUSPENDED:
        return policy.resume_after
    return min(policy.resume_after, policy.idle_after) if state is HarvestState.AVAILABLE else policy.idle_after
