"""The availability state machine, a pure function of the policy, an observation and the previous status.

The states are modeled on HTCondor's START, SUSPEND, CONTINUE and PREEMPT::

    in-use              The owner is using the machine. No tasks run.
    blocked-by-policy   The machine is idle, but the policy forbids sharing.
    available           Tasks run.
    suspended           The owner is back or a resource is low. Tasks are stopped and may resume in place.
    evicting            Tasks are moved to other nodes. This lasts until the workers have exited.

Conditions on load, battery, temperature and free space have hysteresis, so that the state does not flap.
"""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass, field, replace
from enum import StrEnum

from computemesh.models.node import HarvestState, Sample
from computemesh.policy.model import Policy

# Seconds that a threshold must stay crossed before a condition triggers or clears.
LOAD_TRIGGER_DELAY = 1.0  # for CPU, memory and GPU memory, which have brief spikes
LOAD_CLEAR_DELAY = 15.0
DEFAULT_CLEAR_DELAY = 60.0

# Thresholds at which a condition clears, relative to the policy's limit.
LOAD_CLEAR_FACTOR = 0.7
RESERVE_CLEAR_FACTOR = 1.2
TEMPERATURE_MARGIN = 5.0  # °C
BATTERY_MARGIN = 5.0  # percentage points

ACTIVE_INPUT_AGE = 2.0
"""Seconds. When `suspend_after` expires, tasks are suspended only if the last input is this recent."""


class Cause(StrEnum):
    """Why a node is unavailable."""

    INPUT = "input"
    ACTIVITY = "activity"
    LOAD = "load"
    BATTERY = "battery"
    TEMPERATURE = "temperature"
    MEMORY = "memory"
    DISK = "disk"
    VRAM = "vram"
    CALENDAR = "calendar"
    NETWORK = "network"
    PAUSE = "pause"
    SANDBOX = "sandbox"


GRACEFUL_CAUSES = frozenset({Cause.CALENDAR, Cause.NETWORK})
"""Causes that are not urgent. Running tasks get a grace period instead of being suspended."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The machine's current condition."""

    sample: Sample
    input_age: float | None = None
    """Seconds since the last user input, or None if unknown."""
    desktop: bool = False
    """Whether a desktop session exists."""
    activity: str = ""
    """Description of user activity other than input, such as a video call. Empty if there is none."""
    metered: bool | None = None  # Whether the network charges for traffic, or None if unknown.
    network_allowed: bool = True
    paused: bool = False  # Whether the owner has paused sharing.
    dedicated: bool = False  # Whether the machine has no interactive owner to yield to.
    evicted: bool = False
    """Whether all allocations are gone."""
    sandboxed: bool = True
    """Whether the sandbox hides the owner's files, or the owner has chosen to share the machine without that."""


@dataclass(frozen=True, slots=True)
class Timestamp:
    """Monotonic seconds for durations, and wall-clock time for calendars."""

    seconds: float
    wall: dt.datetime


@dataclass(frozen=True, slots=True)
class Latch:
    """A debounced condition with separate thresholds for triggering and clearing."""

    on: bool = False
    pending_since: float | None = None
    """Monotonic time since which the readings have contradicted `on`."""

    def update(self, over: bool, under: bool, now: float, trigger_delay: float, clear_delay: float) -> Latch:
        """Apply a reading. `over` means that it meets the trigger threshold, and `under` the clear threshold."""
        if (under if self.on else over) is False:
            return replace(self, pending_since=None) if self.pending_since is not None else self
        since = now if self.pending_since is None else self.pending_since
        if now - since >= (clear_delay if self.on else trigger_delay):
            return Latch(not self.on)
        return replace(self, pending_since=since)


@dataclass(frozen=True, slots=True)
class AvailabilityStatus:
    """The node's state and the history that the next decision needs."""

    state: HarvestState = HarvestState.IN_USE
    since: float = 0.0
    """Monotonic time at which the state was entered."""
    causes: tuple[Cause, ...] = ()
    """Why the node is unavailable, most important first."""
    grace: float = 0.0
    """Seconds from the start of an eviction during which tasks may keep running."""
    present_since: float | None = None
    """Monotonic time at which the `suspend_after` delay started."""
    latches: dict[Cause, Latch] = field(default_factory=dict)


def decide(policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp) -> AvailabilityStatus:
    """Return the next status."""
    latches = _update_latches(policy, observation.sample, status.latches, now.seconds)
    causes = _find_causes(policy, observation, status.state, latches, now)
    updated = replace(status, latches=latches, causes=causes)
    in_use = Cause.INPUT in causes or Cause.ACTIVITY in causes
    match status.state:
        case HarvestState.AVAILABLE:
            return _decide_while_available(policy, updated, now.seconds, observation.input_age if in_use else None)
        case HarvestState.SUSPENDED:
            if Cause.PAUSE in causes or now.seconds - status.since >= policy.evict_after:
                return _transition(updated, HarvestState.EVICTING, now.seconds)
            return updated if causes else _transition(updated, HarvestState.AVAILABLE, now.seconds)
        case HarvestState.EVICTING if not observation.evicted:
            # An eviction is never reversed. An urgent cause ends its grace period.
            return updated if all(cause in GRACEFUL_CAUSES for cause in causes) else replace(updated, grace=0.0)
    state = HarvestState.IN_USE if in_use else HarvestState.BLOCKED_BY_POLICY if causes else HarvestState.AVAILABLE
    return updated if state is status.state else _transition(updated, state, now.seconds)


def _decide_while_available(
    policy: Policy, status: AvailabilityStatus, now: float, input_age: float | None
) -> AvailabilityStatus:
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
    """Clear the conditions that a new policy permits, without the usual delay."""
    checks = _check_thresholds(policy, sample)
    latches = {cause: latch if checks[cause][0] else Latch() for cause, latch in status.latches.items()}
    return replace(status, latches=latches)


def _update_latches(policy: Policy, sample: Sample, previous: dict[Cause, Latch], now: float) -> dict[Cause, Latch]:
    return {
        cause: previous.get(cause, Latch()).update(over, under, now, trigger_delay, get_clear_delay(cause))
        for cause, (over, under, trigger_delay) in _check_thresholds(policy, sample).items()
    }


def _check_thresholds(policy: Policy, sample: Sample) -> dict[Cause, tuple[bool, bool, float]]:
    """Return ``(over, under, trigger_delay)`` for each latch. Unknown metrics trigger nothing."""
    low = sample.battery is not None and not sample.charging and sample.battery < policy.min_battery
    unplugged = policy.only_on_charger and sample.charging is False
    charged = sample.battery is None or bool(sample.charging) or sample.battery >= policy.min_battery + BATTERY_MARGIN
    temperature = sample.temperature
    vram = min((gpu.vram_free for gpu in sample.gpus), default=None)
    return {
        Cause.LOAD: (
            sample.cpu_owner >= policy.owner_cpu_threshold < 100,  # a threshold of 100 % disables the check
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
    """Return the seconds that a condition must be absent before it clears."""
    return LOAD_CLEAR_DELAY if cause is Cause.LOAD else DEFAULT_CLEAR_DELAY


def _check_reserve(free: float | None, reserved: float) -> tuple[bool, bool]:
    if free is None or not reserved:
        return False, True
    return free < reserved, free >= reserved * RESERVE_CLEAR_FACTOR


def _find_causes(
    policy: Policy, observation: Observation, state: HarvestState, latches: dict[Cause, Latch], now: Timestamp
) -> tuple[Cause, ...]:
    if not observation.sandboxed:
        return (Cause.SANDBOX,)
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
    """Return whether the owner is present. A desktop whose input cannot be read counts as in use."""
    if observation.input_age is None:
        return observation.desktop
    return observation.input_age < get_idle_threshold(policy, state)


def get_idle_threshold(policy: Policy, state: HarvestState) -> float:
    """Return the seconds without input after which the owner counts as absent."""
    if state is HarvestState.SUSPENDED:
        return policy.resume_after
    return min(policy.resume_after, policy.idle_after) if state is HarvestState.AVAILABLE else policy.idle_after
