"""Says in one sentence why a machine is or is not lent, and when that changes.

Each cause either ends at a time that is known (a pause, a calendar, the patience after the last input), or under a
condition that is said (a load, a charge). Whoever reads it learns all that must come true, not the first of it alone.
"""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass

from computemesh.models.node import HarvestState
from computemesh.node_agent.availability.state_machine import (
    BATTERY_MARGIN,
    TEMPERATURE_MARGIN,
    LOAD_CLEAR_FACTOR,
    RESERVE_CLEAR_FACTOR,
    Cause,
    Timestamp,
    Observation,
    AvailabilityStatus,
    get_clear_delay,
    get_idle_threshold,
)
from computemesh.placement.filters import format_size
from computemesh.policy.model import Policy

RECOVERING = {
    Cause.LOAD: "its owner's programs were busy until just now",
    Cause.BATTERY: "its battery was in need until just now",
    Cause.TEMPERATURE: "it was too hot until just now",
    Cause.MEMORY: "its memory was short until just now",
    Cause.DISK: "its disk was full until just now",
    Cause.VRAM: "its GPU's memory was short until just now",
}
"""What is over, and counts for its dwell time yet."""


@dataclass(frozen=True, slots=True)
class Reason:
    """One cause in words, with when it ends or what must change for that."""

    text: str
    end_time: dt.datetime | None = None
    condition: str = ""
    """Without a time: what must come true."""


def explain_status(policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp, paused_until: dt.datetime | None) -> str:
    """Return in one sentence why the machine is or is not lent, and when that changes."""
    match status.state:
        case HarvestState.AVAILABLE:
            change = None if observation.dedicated else policy.calendar.next_change(now.wall)
            until = f" until {_format_time(change, now)}" if change is not None else ""
            return "Lent: it is dedicated to the mesh." if observation.dedicated else f"Lent{until}: nobody uses it."
        case HarvestState.SUSPENDED:
            remaining = max(0.0, policy.evict_after - (now.seconds - status.since))
            prefix = f"Not lent, and its tasks are frozen for {remaining:.0f} s more before they move elsewhere"
        case HarvestState.EVICTING:
            remaining = max(0.0, status.grace - (now.seconds - status.since))
            prefix = f"Being given back{f', what runs may end within {remaining:.0f} s' if remaining else ''}"
        case _:
            prefix = "Not lent"
    if not status.causes:
        return f"{prefix}: nothing holds it back any more."
    reasons = [_describe_cause(cause, policy, observation, status, now, paused_until) for cause in status.causes]
    indefinite = next((reason for reason in reasons if reason.end_time is None and not reason.condition), None)
    if indefinite is not None:
        # While this holds nothing else matters.
        return f"{prefix}: {indefinite.text}."
    first, *rest = reasons
    # What is over before the weightiest cause is needs no word.
    relevant = [first, *(reason for reason in rest if first.end_time is None or reason.end_time is None or reason.end_time > first.end_time)]
    outlook = _format_outlook(reasons, _estimate_available_time(policy, observation, status, now, reasons), status, now, paused_until)
    return f"{prefix}: {', and '.join(reason.text for reason in relevant)}{outlook}."


def _format_outlook(
    reasons: list[Reason], available_time: dt.datetime | None, status: AvailabilityStatus, now: Timestamp, paused_until: dt.datetime | None
) -> str:
    """Return from when on, and under which conditions, it is lent again; empty where that is said already."""
    conditions = " and ".join(reason.condition for reason in reasons if reason.condition)
    if available_time is None or available_time == paused_until:
        return f"; lent again {conditions}" if conditions else ""
    if conditions:
        return f"; lent again {conditions}, at {_format_time(available_time, now)} at the earliest"
    return f"; lent again at {_format_time(available_time, now)}{' if nobody comes' if Cause.INPUT in status.causes else ''}"


def _estimate_available_time(policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp, reasons: list[Reason]) -> dt.datetime | None:
    """Return when the last of the causes that end by themselves has ended and the calendar is open; None: unknown."""
    end_times = [reason.end_time for reason in reasons if reason.end_time is not None]
    if not end_times:
        return None
    last = max(end_times)
    if status.state is HarvestState.SUSPENDED and observation.input_age is not None:
        eviction_time = now.wall + dt.timedelta(seconds=policy.evict_after - (now.seconds - status.since))
        if last >= eviction_time:
            # By then the tasks have moved, and the machine is lent anew only after its owner's longer patience.
            last = max(last, now.wall + dt.timedelta(seconds=policy.idle_after - observation.input_age))
    if observation.dedicated or policy.calendar.is_open(last):
        return last
    return policy.calendar.next_change(last)


def _describe_cause(
    cause: Cause, policy: Policy, observation: Observation, status: AvailabilityStatus, now: Timestamp, paused_until: dt.datetime | None
) -> Reason:
    sample = observation.sample
    latch = status.latches.get(cause)
    if latch is not None and latch.on and latch.pending_since is not None:
        remaining = get_clear_delay(cause) - (now.seconds - latch.pending_since)
        return Reason(RECOVERING[cause], now.wall + dt.timedelta(seconds=max(0.0, remaining)))
    match cause:
        case Cause.PAUSE if paused_until is not None:
            return Reason(f"paused by its owner until {_format_time(paused_until, now)}", paused_until)
        case Cause.PAUSE:
            return Reason("paused by its owner until `mesh resume`")
        case Cause.INPUT if observation.input_age is None:
            return Reason(
                "nothing here can tell whether somebody uses it (`mesh join --dedicated` says that nobody does)"
            )
        case Cause.INPUT:
            age = observation.input_age or 0.0
            remaining = max(0.0, get_idle_threshold(policy, status.state) - age)
            return Reason(f"used {_format_age(age)}", now.wall + dt.timedelta(seconds=remaining))
        case Cause.ACTIVITY:
            return Reason(observation.activity, condition="when that ends")
        case Cause.LOAD:
            return Reason(
                f"its owner's programs use {sample.cpu_owner:.0f} % of the CPU (ceiling {policy.owner_cpu_threshold:g} %)",
                condition=f"below {policy.owner_cpu_threshold * LOAD_CLEAR_FACTOR:.0f} %",
            )
        case Cause.BATTERY:
            charge = f" at {sample.battery:.0f} %" if sample.battery is not None else ""
            if policy.only_on_charger:
                return Reason(f"on battery{charge}, and lent on the charger only", condition="when plugged in")
            threshold = policy.min_battery + BATTERY_MARGIN
            above = f" or from {threshold:.0f} %" if threshold <= 100 else ""
            return Reason(f"on battery{charge}", condition=f"on the charger{above}")
        case Cause.TEMPERATURE:
            return Reason(
                f"{sample.temperature or 0:.0f} °C hot (ceiling {policy.max_temperature:g} °C)",
                condition=f"below {policy.max_temperature - TEMPERATURE_MARGIN:g} °C",
            )
        case Cause.MEMORY:
            return _describe_shortage(f"{format_size(sample.ram_free)} of memory", policy.reserved_memory)
        case Cause.DISK:
            return _describe_shortage(f"{format_size(sample.disk_free or 0)} of disk", policy.reserved_disk)
        case Cause.VRAM:
            vram_free = min((gpu.vram_free for gpu in sample.gpus), default=0)
            return _describe_shortage(f"{format_size(vram_free)} of a GPU's memory", policy.reserved_vram)
        case Cause.CALENDAR:
            change = policy.calendar.next_change(now.wall)
            return Reason(f"its calendar lends it {policy.calendar.text}", change)
        case Cause.NETWORK:
            metered = observation.metered and not policy.allow_metered
            text = "on a metered network" if metered else "on a network that its policy does not name"
            return Reason(text, condition="on another network")


def _describe_shortage(free: str, reserved: float) -> Reason:
    return Reason(
        f"{free} free, and {format_size(reserved)} are to stay free", condition=f"from {format_size(reserved * RESERVE_CLEAR_FACTOR)}"
    )


def _format_age(seconds: float) -> str:
    if seconds < 1.5:
        return "just now"
    return f"{seconds:.0f} s ago" if seconds < 120 else f"{seconds / 60:.0f} min ago"


def _format_time(moment: dt.datetime, now: Timestamp) -> str:
    local, today = moment.astimezone(), now.wall.astimezone()
    text = f"{local:%H:%M}"
    if (local - today).total_seconds() < 120:
        text = f"{local:%H:%M:%S}"
    return text if local.date() == today.date() else f"{local:%a %d %b} {text}"
