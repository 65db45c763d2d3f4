"""Explains to the owner why a node is available or unavailable, and when that changes.

A cause ends either at a known time, like a timed pause, or on a condition, like a low battery. The explanation lists
every condition that must be met. `state_machine` defines causes, latches and clear delays.
"""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass

from computemesh.models.node import HarvestState
from computemesh.node_agent.availability.state_machine import (
    BATTERY_MARGIN,
    LOAD_CLEAR_FACTOR,
    RESERVE_CLEAR_FACTOR,
    TEMPERATURE_MARGIN,
    AvailabilityStatus,
    Cause,
    Observation,
    Timestamp,
    get_clear_delay,
    get_idle_threshold,
)
from computemesh.policy.model import Policy
from computemesh.utils.formatting import format_size

RECOVERING = {
    Cause.LOAD: "the owner's CPU usage was recently high",
    Cause.BATTERY: "recently on battery",
    Cause.TEMPERATURE: "the temperature was recently high",
    Cause.MEMORY: "memory was recently low",
    Cause.DISK: "disk space was recently low",
    Cause.VRAM: "GPU memory was recently low",
}
"""Descriptions of causes that have ended but whose clear delay has not yet passed."""


@dataclass(frozen=True, slots=True)
class Reason:
    """The description of a cause, with the time or the condition that ends it."""

    text: str
    end_time: dt.datetime | None = None
    condition: str = ""


def explain_status(
    policy: Policy,
    observation: Observation,
    status: AvailabilityStatus,
    now: Timestamp,
    paused_until: dt.datetime | None,
) -> str:
    """Return a one-sentence explanation of the node's state."""
    match status.state:
        case HarvestState.AVAILABLE if observation.dedicated:
            return "Available: this is a dedicated node."
        case HarvestState.AVAILABLE:
            change = policy.calendar.next_change(now.wall)
            until = f" until {_format_time(change, now)}" if change is not None else ""
            return f"Available{until}: the machine is idle."
        case HarvestState.SUSPENDED:
            remaining = max(0.0, policy.evict_after - (now.seconds - status.since))
            prefix = f"Tasks are suspended and will be evicted in {remaining:.0f} s"
        case HarvestState.EVICTING:
            remaining = max(0.0, status.grace - (now.seconds - status.since))
            prefix = f"Evicting tasks in {remaining:.0f} s" if remaining else "Evicting tasks"
        case _:
            prefix = "Unavailable"
    if not status.causes:
        return f"{prefix}: sharing is about to resume."
    reasons = [_describe_cause(cause, policy, observation, status, now, paused_until) for cause in status.causes]
    indefinite = next((reason for reason in reasons if reason.end_time is None and not reason.condition), None)
    if indefinite is not None:
        # A cause with no known end makes the others irrelevant.
        return f"{prefix}: {indefinite.text}."
    first, *rest = reasons
    # Omit causes that end before the most important one.
    end = first.end_time
    relevant = [first, *(reason for reason in rest if end is None or reason.end_time is None or reason.end_time > end)]
    available_time = _estimate_available_time(policy, observation, status, now, reasons)
    next_availability = _format_next_availability(reasons, available_time, status, now, paused_until)
    return f"{prefix}: {', and '.join(reason.text for reason in relevant)}{next_availability}."


def _format_next_availability(
    reasons: list[Reason],
    available_time: dt.datetime | None,
    status: AvailabilityStatus,
    now: Timestamp,
    paused_until: dt.datetime | None,
) -> str:
    """Describe when the node becomes available again, without repeating the end of a pause."""
    conditions = " and ".join(reason.condition for reason in reasons if reason.condition)
    if available_time is None or available_time == paused_until:
        return f"; available again {conditions}" if conditions else ""
    if conditions:
        return f"; available again {conditions}, at {_format_time(available_time, now)} at the earliest"
    suffix = " if it stays idle" if Cause.INPUT in status.causes else ""
    return f"; available again at {_format_time(available_time, now)}{suffix}"


def _estimate_available_time(
    policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp, reasons: list[Reason]
) -> dt.datetime | None:
    """Return when all timed causes have ended and the calendar is open, or None if unknown."""
    end_times = [reason.end_time for reason in reasons if reason.end_time is not None]
    if not end_times:
        return None
    last = max(end_times)
    if status.state is HarvestState.SUSPENDED and observation.input_age is not None:
        eviction_time = now.wall + dt.timedelta(seconds=policy.evict_after - (now.seconds - status.since))
        if last >= eviction_time:
            # After an eviction, `idle_after` applies instead of `resume_after`.
            last = max(last, now.wall + dt.timedelta(seconds=policy.idle_after - observation.input_age))
    if observation.dedicated or policy.calendar.is_open(last):
        return last
    return policy.calendar.next_change(last)


def _describe_cause(
    cause: Cause,
    policy: Policy,
    observation: Observation,
    status: AvailabilityStatus,
    now: Timestamp,
    paused_until: dt.datetime | None,
) -> Reason:
    sample = observation.sample
    latch = status.latches.get(cause)
    if latch is not None and latch.on and latch.pending_since is not None:
        remaining = get_clear_delay(cause) - (now.seconds - latch.pending_since)
        return Reason(RECOVERING[cause], now.wall + dt.timedelta(seconds=max(0.0, remaining)))
    match cause:
        # The dashboard (views/nodes/details.tsx) matches on "paused by its owner".
        case Cause.PAUSE if paused_until is not None:
            return Reason(f"paused by its owner until {_format_time(paused_until, now)}", paused_until)
        case Cause.PAUSE:
            return Reason("paused by its owner until `mesh resume`")
        case Cause.SANDBOX:
            return Reason(
                "no sandbox can hide this account's files from tasks (`mesh node NAME` shows why; "
                "`mesh join --allow-unsandboxed` shares the machine anyway)"
            )
        case Cause.INPUT if observation.input_age is None:
            return Reason(
                "user activity cannot be detected (use `mesh join --dedicated` if nobody works at this machine)"
            )
        case Cause.INPUT:
            age = observation.input_age or 0.0
            remaining = max(0.0, get_idle_threshold(policy, status.state) - age)
            return Reason(f"used {_format_age(age)}", now.wall + dt.timedelta(seconds=remaining))
        case Cause.ACTIVITY:
            return Reason(observation.activity, condition="when that ends")
        case Cause.LOAD:
            return Reason(
                f"the owner's programs use {sample.cpu_owner:.0f} % of the CPU "
                f"(limit {policy.owner_cpu_threshold:g} %)",
                condition=f"when their CPU usage is below {policy.owner_cpu_threshold * LOAD_CLEAR_FACTOR:.0f} %",
            )
        case Cause.BATTERY:
            charge = f" at {sample.battery:.0f} %" if sample.battery is not None else ""
            if policy.only_on_charger:
                return Reason(f"on battery{charge} (the policy requires AC power)", condition="when plugged in")
            threshold = policy.min_battery + BATTERY_MARGIN
            alternative = f" or charged to {threshold:.0f} %" if threshold <= 100 else ""
            return Reason(f"on battery{charge}", condition=f"when plugged in{alternative}")
        case Cause.TEMPERATURE:
            return Reason(
                f"the temperature is {sample.temperature or 0:.0f} °C (limit {policy.max_temperature:g} °C)",
                condition=f"below {policy.max_temperature - TEMPERATURE_MARGIN:g} °C",
            )
        case Cause.MEMORY:
            return _describe_shortage(f"{format_size(sample.ram_free)} of memory", policy.reserved_memory)
        case Cause.DISK:
            return _describe_shortage(f"{format_size(sample.disk_free or 0)} of disk", policy.reserved_disk)
        case Cause.VRAM:
            vram_free = min((gpu.vram_free for gpu in sample.gpus), default=0)
            return _describe_shortage(f"{format_size(vram_free)} of GPU memory", policy.reserved_vram)
        case Cause.CALENDAR:
            change = policy.calendar.next_change(now.wall)
            return Reason(f"outside the sharing calendar ({policy.calendar.text})", change)
        case Cause.NETWORK:
            metered = observation.metered and not policy.allow_metered
            text = "on a metered network" if metered else "on a network that the policy does not allow"
            return Reason(text, condition="on another network")


def _describe_shortage(free: str, reserved: float) -> Reason:
    return Reason(
        f"only {free} free ({format_size(reserved)} reserved)",
        condition=f"with {format_size(reserved * RESERVE_CLEAR_FACTOR)} free",
    )


def _format_age(seconds: float) -> str:
    if seconds < 1.5:
        return "just now"
    return f"{seconds:.0f} s ago" if seconds < 120 else f"{seconds / 60:.0f} min ago"


def _format_time(moment: dt.datetime, now: Timestamp) -> str:
    local, today = moment.astimezone(), now.wall.astimezone()
    text = f"{local:%H:%M:%S}" if local - today < dt.timedelta(minutes=2) else f"{local:%H:%M}"
    return text if local.date() == today.date() else f"{local:%a %d %b} {text}"
