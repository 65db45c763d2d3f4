"""Says in one sentence why a machine is or is not lent, and when that changes.

Each cause either ends at a time that is known (a pause, a calendar, the patience after the last input), or under a
condition that is said (a load, a charge). Whoever reads it learns all that must come true, not the first of it alone.
"""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass

from computemesh.models.node import HarvestState
from computemesh.node_agent.availability.state_machine import (
    CHARGE_UPPER,
    HEAT_LOWER,
    LOAD_LOWER,
    ROOM_UPPER,
    Cause,
    Moment,
    Signs,
    Standing,
    falls_after,
    patience,
)
from computemesh.placement.filters import format_size
from computemesh.policy.model import Policy

OVER = {
    Cause.LOAD: "its owner's programs were busy until just now",
    Cause.BATTERY: "its battery was in need until just now",
    Cause.HEAT: "it was too hot until just now",
    Cause.MEMORY: "its memory was short until just now",
    Cause.DISK: "its disk was full until just now",
    Cause.VRAM: "its GPU's memory was short until just now",
}
"""What is over, and counts for its dwell time yet."""


@dataclass(frozen=True, slots=True)
class Reason:
    """One cause in words, with when it ends or what must change for that."""

    fact: str
    ends: dt.datetime | None = None
    unless: str = ""
    """Without a time: what must come true."""


def explanation(policy: Policy, signs: Signs, standing: Standing, now: Moment, paused_until: dt.datetime | None) -> str:
    """Return in one sentence why the machine is or is not lent, and when that changes."""
    match standing.state:
        case HarvestState.AVAILABLE:
            change = None if signs.dedicated else policy.calendar.next_change(now.wall)
            until = f" until {_clock(change, now)}" if change is not None else ""
            return "Lent: it is dedicated to the mesh." if signs.dedicated else f"Lent{until}: nobody uses it."
        case HarvestState.SUSPENDED:
            left = max(0.0, policy.evict_after - (now.seconds - standing.since))
            head = f"Not lent, and its tasks are frozen for {left:.0f} s more before they move elsewhere"
        case HarvestState.EVICTING:
            left = max(0.0, standing.grace - (now.seconds - standing.since))
            head = f"Being given back{f', what runs may end within {left:.0f} s' if left else ''}"
        case _:
            head = "Not lent"
    if not standing.causes:
        return f"{head}: nothing holds it back any more."
    reasons = [_reason(cause, policy, signs, standing, now, paused_until) for cause in standing.causes]
    lasting = next((each for each in reasons if each.ends is None and not each.unless), None)
    if lasting is not None:
        # While this holds nothing else matters.
        return f"{head}: {lasting.fact}."
    first, *rest = reasons
    # What is over before the weightiest cause is needs no word.
    told = [first, *(each for each in rest if first.ends is None or each.ends is None or each.ends > first.ends)]
    again = _again(reasons, _when(policy, signs, standing, now, reasons), standing, now, paused_until)
    return f"{head}: {', and '.join(each.fact for each in told)}{again}."


def _again(
    reasons: list[Reason], when: dt.datetime | None, standing: Standing, now: Moment, paused_until: dt.datetime | None
) -> str:
    """Return from when on, and under which conditions, it is lent again; empty where that is said already."""
    conditions = " and ".join(each.unless for each in reasons if each.unless)
    if when is None or when == paused_until:
        return f"; lent again {conditions}" if conditions else ""
    if conditions:
        return f"; lent again {conditions}, at {_clock(when, now)} at the earliest"
    return f"; lent again at {_clock(when, now)}{' if nobody comes' if Cause.INPUT in standing.causes else ''}"


def _when(policy: Policy, signs: Signs, standing: Standing, now: Moment, reasons: list[Reason]) -> dt.datetime | None:
    """Return when the last of the causes that end by themselves has ended and the calendar is open; None: unknown."""
    ends = [reason.ends for reason in reasons if reason.ends is not None]
    if not ends:
        return None
    last = max(ends)
    if standing.state is HarvestState.SUSPENDED and signs.input_age is not None:
        given_back = now.wall + dt.timedelta(seconds=policy.evict_after - (now.seconds - standing.since))
        if last >= given_back:
            # By then the tasks have moved, and the machine is lent anew only after its owner's longer patience.
            last = max(last, now.wall + dt.timedelta(seconds=policy.idle_after - signs.input_age))
    if signs.dedicated or policy.calendar.is_open(last):
        return last
    return policy.calendar.next_change(last)


def _reason(
    cause: Cause, policy: Policy, signs: Signs, standing: Standing, now: Moment, paused_until: dt.datetime | None
) -> Reason:
    sample = signs.sample
    latch = standing.latches.get(cause)
    if latch is not None and latch.on and latch.turning is not None:
        left = falls_after(cause) - (now.seconds - latch.turning)
        return Reason(OVER[cause], now.wall + dt.timedelta(seconds=max(0.0, left)))
    match cause:
        case Cause.PAUSE if paused_until is not None:
            return Reason(f"paused by its owner until {_clock(paused_until, now)}", paused_until)
        case Cause.PAUSE:
            return Reason("paused by its owner until `mesh resume`")
        case Cause.INPUT if signs.input_age is None:
            return Reason(
                "nothing here can tell whether somebody uses it (`mesh join --dedicated` says that nobody does)"
            )
        case Cause.INPUT:
            age = signs.input_age or 0.0
            left = max(0.0, patience(policy, standing.state) - age)
            return Reason(f"used {_ago(age)}", now.wall + dt.timedelta(seconds=left))
        case Cause.BUSY:
            return Reason(signs.in_use, unless="when that ends")
        case Cause.LOAD:
            return Reason(
                f"its owner's programs use {sample.cpu_owner:.0f} % of the CPU (ceiling {policy.owner_cpu_threshold:g} %)",
                unless=f"below {policy.owner_cpu_threshold * LOAD_LOWER:.0f} %",
            )
        case Cause.BATTERY:
            charge = f" at {sample.battery:.0f} %" if sample.battery is not None else ""
            if policy.only_on_charger:
                return Reason(f"on battery{charge}, and lent on the charger only", unless="when plugged in")
            enough = policy.min_battery + CHARGE_UPPER
            above = f" or from {enough:.0f} %" if enough <= 100 else ""
            return Reason(f"on battery{charge}", unless=f"on the charger{above}")
        case Cause.HEAT:
            return Reason(
                f"{sample.temperature or 0:.0f} °C hot (ceiling {policy.max_temperature:g} °C)",
                unless=f"below {policy.max_temperature - HEAT_LOWER:g} °C",
            )
        case Cause.MEMORY:
            return _scarce(f"{format_size(sample.ram_free)} of memory", policy.reserved_memory)
        case Cause.DISK:
            return _scarce(f"{format_size(sample.disk_free or 0)} of disk", policy.reserved_disk)
        case Cause.VRAM:
            least = min((gpu.vram_free for gpu in sample.gpus), default=0)
            return _scarce(f"{format_size(least)} of a GPU's memory", policy.reserved_vram)
        case Cause.CALENDAR:
            change = policy.calendar.next_change(now.wall)
            return Reason(f"its calendar lends it {policy.calendar.text}", change)
        case Cause.NETWORK:
            metered = signs.metered and not policy.allow_metered
            fact = "on a metered network" if metered else "on a network that its policy does not name"
            return Reason(fact, unless="on another network")


def _scarce(free: str, keep: float) -> Reason:
    return Reason(
        f"{free} free, and {format_size(keep)} are to stay free", unless=f"from {format_size(keep * ROOM_UPPER)}"
    )


def _ago(seconds: float) -> str:
    if seconds < 1.5:
        return "just now"
    return f"{seconds:.0f} s ago" if seconds < 120 else f"{seconds / 60:.0f} min ago"


def _clock(moment: dt.datetime, now: Moment) -> str:
    local, today = moment.astimezone(), now.wall.astimezone()
    text = f"{local:%H:%M}"
    if (local - today).total_seconds() < 120:
        text = f"{local:%H:%M:%S}"
    return text if local.date() == today.date() else f"{local:%a %d %b} {text}"
