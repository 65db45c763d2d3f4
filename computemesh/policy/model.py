"""What the owner of a machine allows: the policy, its fields, and how the owner's and the administrator's are joined.

A policy is written as a flat TOML file; every field has a built-in value. The administrator may set defaults, which
count where the owner says nothing, and ceilings, which count where they are stricter than what the owner says.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.placement.filters import in_words
from computemesh.policy.schedule import Calendar, calendar_of
from computemesh.policy.values import (
    ANY,
    Allowed,
    read_calendar_lines,
    read_dates,
    read_degrees,
    read_duration,
    read_executors,
    read_names,
    read_networks,
    read_percent,
    read_rate,
    read_size,
    read_truth,
    read_zone,
)


@dataclass(frozen=True, slots=True)
class Policy:
    """What an owner allows. Times in seconds, shares and loads in percent, sizes in bytes."""

    idle: float = 300.0
    """Without input, before the machine is lent."""
    others_cpu: float = 30.0
    """CPU of the owner's own programs from which the machine counts as in use."""
    battery: float = 60.0
    """Least charge while it is not on mains power."""
    only_on_charger: bool = False
    temperature: float = 90.0
    """Hottest sensor in °C."""
    keep_ram: float = 1e9
    keep_disk: float = 5e9
    keep_vram: float = 0.0
    cpu: float = 100.0
    """Share of the CPU that is lent; so `ram` and `gpu`."""
    ram: float = 100.0
    gpu: float = 100.0
    network_rate: float = float("inf")
    """Bits per second that tasks may send and receive together."""
    calendar: Calendar = field(default_factory=Calendar)
    wake: bool = False
    """The mesh may wake the machine from sleep when tasks wait and the calendar is open."""
    metered: bool = False
    """Lent on a metered or roaming network too."""
    networks: Allowed = None
    """Subnets, and names of networks and of the mesh's sites, where it is lent."""
    users: Allowed = None
    pools: Allowed = None
    executors: Allowed = None
    movable: bool = False
    """Whatever runs there runs so that it can move to another machine."""
    suspend: float = 0.0
    """How long somebody must have been back before the tasks are frozen."""
    resume: float = 30.0
    """Without input, before frozen tasks go on in place."""
    evict: float = 60.0
    """How long tasks stay frozen before they are given to other machines."""


@dataclass(frozen=True, slots=True)
class Field:
    """One field of a policy as people write it."""

    name: str
    about: str
    example: Any
    read: Callable[[Any], Any]
    """Returns the value of what was written; raises ValueError with what is wrong."""
    stricter: Callable[[Any, Any], Any]
    show: Callable[[Any], str]

    @property
    def attribute(self) -> str:
        """Its name in `Policy`."""
        return self.name.replace("-", "_")


# ---------------------------------------------------------------- joining and showing


def _meet(one: Allowed, other: Allowed) -> Allowed:
    if one is None or other is None:
        return other if one is None else one
    return one & other


def _duration_text(seconds: float) -> str:
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= size and seconds % size == 0:
            return f"{seconds / size:g} {unit}"
    return f"{seconds:g} s"


def _rate_text(value: float) -> str:
    for unit, size in (("Gbit/s", 1e9), ("Mbit/s", 1e6), ("kbit/s", 1e3)):
        if size <= value < float("inf"):
            return f"{value / size:g} {unit}"
    return ANY if value == float("inf") else f"{value:g} bit/s"


def _allowed_text(value: Allowed) -> str:
    return "all" if value is None else ", ".join(sorted(value)) or "none"


def _truth_text(value: bool) -> str:
    return "yes" if value else "no"


def _percent_text(value: float) -> str:
    return f"{value:g} %"


FIELDS: tuple[Field, ...] = (
    Field("idle", "without input, before the machine is lent", "5 min", read_duration, max, _duration_text),
    Field("others-cpu", "load of your own programs that counts as use", "30 %", read_percent, min, _percent_text),
    Field("battery", "least charge while not on mains power", "60 %", read_percent, max, _percent_text),
    Field("only-on-charger", "never on battery", False, read_truth, lambda one, other: one or other, _truth_text),
    Field("temperature", "hottest sensor", "90 °C", read_degrees, min, lambda value: f"{value:g} °C"),
    Field("keep-ram", "memory that stays free for you", "1 GB", read_size, max, in_words),
    Field("keep-disk", "disk space that stays free for you", "5 GB", read_size, max, in_words),
    Field("keep-vram", "memory of each GPU that stays free for you", "0 B", read_size, max, in_words),
    Field("cpu", "share of the CPU to lend", "100 %", read_percent, min, _percent_text),
    Field("ram", "share of the memory to lend", "100 %", read_percent, min, _percent_text),
    Field("gpu", "share of the GPUs to lend", "100 %", read_percent, min, _percent_text),
    Field("network-rate", "what tasks may send and receive", "50 Mbit/s", read_rate, min, _rate_text),
    Field(
        "calendar",
        "when it may be lent",
        ["weekdays 18:00-08:00", "weekends"],
        read_calendar_lines,
        lambda one, other: one.both(other),
        lambda value: value.words,
    ),
    Field(
        "wake",
        "the mesh may wake the machine from sleep within the calendar",
        False,
        read_truth,
        lambda one, other: one and other,
        _truth_text,
    ),
    Field(
        "metered",
        "lent on a metered or roaming network too",
        False,
        read_truth,
        lambda one, other: one and other,
        _truth_text,
    ),
    Field(
        "networks",
        "subnets, Wi-Fi names and sites of the mesh where it is lent",
        ["10.1.0.0/16", "Office"],
        read_networks,
        _meet,
        _allowed_text,
    ),
    Field("users", "whose tasks may run here", ["ada", "grace"], read_names, _meet, _allowed_text),
    Field("pools", "for which pools' tasks", ["night"], read_names, _meet, _allowed_text),
    Field("executors", "which kinds of tasks: thread, capsule", ["capsule"], read_executors, _meet, _allowed_text),
    Field(
        "movable",
        "every task runs so that it can leave at any moment",
        False,
        read_truth,
        lambda one, other: one or other,
        _truth_text,
    ),
    Field("suspend", "how long you must be back before tasks are frozen", "0 s", read_duration, min, _duration_text),
    Field("resume", "without input, before frozen tasks go on", "30 s", read_duration, max, _duration_text),
    Field(
        "evict", "how long tasks stay frozen before they move elsewhere", "1 min", read_duration, min, _duration_text
    ),
)
"""In the order in which they are shown."""

BESIDE_CALENDAR: dict[str, Callable[[Any], Any]] = {"holidays": read_dates, "zone": read_zone}
"""What the calendar's windows are read with."""

BY_NAME = {each.name: each for each in FIELDS}


def read_value(name: str, value: Any) -> Any:
    """Return the value that was written for a field.

    Raises:
        ConfigurationError: there is no such field, or the value makes no sense; says what is allowed.
    """
    reader = BESIDE_CALENDAR.get(name) or (BY_NAME[name].read if name in BY_NAME else None)
    if reader is None:
        known = ", ".join([*BY_NAME, *BESIDE_CALENDAR])
        raise ConfigurationError(f"there is no field {name!r}; there are {known}")
    try:
        return reader(value)
    except ConfigurationError as error:
        raise ConfigurationError(f"{name}: {error}") from None
    except (ValueError, TypeError) as error:
        raise ConfigurationError(f"{name} = {value!r} cannot be used: {error}") from None


def read_values(written: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values, by attribute of `Policy`, of the fields that were written.

    Raises:
        ConfigurationError: a field or a value is wrong.
    """
    found = {name: read_value(name, value) for name, value in written.items()}
    holidays, zone = found.pop("holidays", []), found.pop("zone", "")
    if "calendar" in found:
        found["calendar"] = calendar_of(found["calendar"], holidays, zone)
    elif holidays or zone:
        raise ConfigurationError("holidays and zone have a meaning only beside a calendar: add one")
    return {BY_NAME[name].attribute: value for name, value in found.items()}


@dataclass(frozen=True, slots=True)
class Setting:
    """The value of one field that counts, and whose it is: built-in, default, owner or ceiling."""

    value: Any
    source: str


BUILT_IN, DEFAULT, OWNER, CEILING = "built-in", "default", "owner", "ceiling"


def settled(owner: Mapping[str, Any], default: Mapping[str, Any], ceiling: Mapping[str, Any]) -> dict[str, Setting]:
    """Return what counts for each field, by attribute; the arguments are what `read_values` returns.

    The owner's word counts over the default; a ceiling counts where it is stricter than either.
    """
    built_in = Policy()
    found: dict[str, Setting] = {}
    for each in FIELDS:
        name = each.attribute
        for source, values in ((OWNER, owner), (DEFAULT, default)):
            if name in values:
                setting = Setting(values[name], source)
                break
        else:
            setting = Setting(getattr(built_in, name), BUILT_IN)
        if name in ceiling:
            joined = each.stricter(setting.value, ceiling[name])
            if joined != setting.value:
                setting = Setting(joined, CEILING)
        found[name] = setting
    return found


@dataclass(frozen=True, slots=True)
class Line:
    """One field as its owner is shown it."""

    value: str
    source: str
    about: str


def in_lines(settings: Mapping[str, Setting]) -> dict[str, Line]:
    """Return what `settled` came to in words, by the fields' names; a calendar's holidays and zone beside it."""
    lines: dict[str, Line] = {}
    for each in FIELDS:
        found = settings[each.attribute]
        lines[each.name] = Line(each.show(found.value), found.source, each.about)
        if each.name == "calendar":
            dates = ", ".join(str(date) for date in sorted(found.value.holidays)) or "none"
            lines["holidays"] = Line(dates, found.source, "dates that are no weekdays")
            lines["zone"] = Line(found.value.zone or "the machine's own", found.source, "of the calendar's times")
    return lines


def policy_of(settings: Mapping[str, Setting]) -> Policy:
    """Return the policy that `settled` came to."""
    return Policy(**{each.name: settings[each.name].value for each in fields(Policy)})


def stricter(one: Policy, other: Policy) -> Policy:
    """Return the policy that allows what both allow."""
    return Policy(
        **{
            each.attribute: each.stricter(getattr(one, each.attribute), getattr(other, each.attribute))
            for each in FIELDS
        }
    )
