"""What the owner of a machine allows: the policy, its fields, and how the owner's and the administrator's are joined.

A policy is written as a flat TOML file; every field has a built-in value. The administrator may set defaults, which
count where the owner says nothing, and ceilings, which count where they are stricter than what the owner says.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.placement.filters import format_size
from computemesh.policy.schedule import Calendar, parse_calendar
from computemesh.policy.values import (
    UNLIMITED,
    NameFilter,
    parse_bool,
    parse_dates,
    parse_executors,
    parse_names,
    parse_networks,
    parse_percent,
    parse_period,
    parse_rate,
    parse_size,
    parse_temperature,
    parse_timezone,
    parse_windows,
)


@dataclass(frozen=True, slots=True)
class Policy:
    """What an owner allows. Times in seconds, shares and loads in percent, sizes in bytes."""

    idle_after: float = 300.0
    """Without input, before the machine is lent."""
    owner_cpu_threshold: float = 30.0
    """CPU of the owner's own programs from which the machine counts as in use."""
    min_battery: float = 60.0
    """Least charge while it is not on mains power."""
    only_on_charger: bool = False
    max_temperature: float = 90.0
    """Hottest sensor in °C."""
    reserved_memory: float = 1e9
    reserved_disk: float = 5e9
    reserved_vram: float = 0.0
    cpu: float = 100.0
    """Share of the CPU that is lent; so `ram` and `gpu`."""
    memory: float = 100.0
    gpu: float = 100.0
    network_rate: float = float("inf")
    """Bits per second that tasks may send and receive together."""
    calendar: Calendar = field(default_factory=Calendar)
    wake_on_lan: bool = False
    """The mesh may wake the machine from sleep when tasks wait and the calendar is open."""
    allow_metered: bool = False
    """Lent on a metered or roaming network too."""
    networks: NameFilter = None
    """Subnets, and names of networks and of the mesh's sites, where it is lent."""
    users: NameFilter = None
    pools: NameFilter = None
    executors: NameFilter = None
    migratable: bool = False
    """Whatever runs there runs so that it can move to another machine."""
    suspend_after: float = 0.0
    """How long somebody must have been back before the tasks are frozen."""
    resume_after: float = 30.0
    """Without input, before frozen tasks go on in place."""
    evict_after: float = 60.0
    """How long tasks stay frozen before they are given to other machines."""


@dataclass(frozen=True, slots=True)
class PolicyField:
    """One field of a policy as people write it."""

    name: str
    description: str
    example: Any
    parse: Callable[[Any], Any]
    """Returns the value of what was written; raises ValueError with what is wrong."""
    stricter: Callable[[Any, Any], Any]
    format: Callable[[Any], str]

    @property
    def attribute(self) -> str:
        """Its name in `Policy`."""
        return self.name.replace("-", "_")


# ---------------------------------------------------------------- joining and showing


def _intersect(one: NameFilter, other: NameFilter) -> NameFilter:
    if one is None or other is None:
        return other if one is None else one
    return one & other


def _format_duration(seconds: float) -> str:
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= size and seconds % size == 0:
            return f"{seconds / size:g} {unit}"
    return f"{seconds:g} s"


def _format_rate(value: float) -> str:
    for unit, size in (("Gbit/s", 1e9), ("Mbit/s", 1e6), ("kbit/s", 1e3)):
        if size <= value < float("inf"):
            return f"{value / size:g} {unit}"
    return UNLIMITED if value == float("inf") else f"{value:g} bit/s"


def _format_allowlist(value: NameFilter) -> str:
    return "all" if value is None else ", ".join(sorted(value)) or "none"


def _format_bool(value: bool) -> str:
    return "yes" if value else "no"


def _format_percent(value: float) -> str:
    return f"{value:g} %"


FIELDS: tuple[PolicyField, ...] = (
    PolicyField(
        "idle-after", "without input, before the machine is lent", "5 min", parse_period, max, _format_duration
    ),
    PolicyField(
        "owner-cpu-threshold",
        "load of your own programs that counts as use",
        "30 %",
        parse_percent,
        min,
        _format_percent,
    ),
    PolicyField("min-battery", "least charge while not on mains power", "60 %", parse_percent, max, _format_percent),
    PolicyField(
        "only-on-charger", "never on battery", False, parse_bool, lambda one, other: one or other, _format_bool
    ),
    PolicyField("max-temperature", "hottest sensor", "90 °C", parse_temperature, min, lambda value: f"{value:g} °C"),
    PolicyField("reserved-memory", "memory that stays free for you", "1 GB", parse_size, max, format_size),
    PolicyField("reserved-disk", "disk space that stays free for you", "5 GB", parse_size, max, format_size),
    PolicyField("reserved-vram", "memory of each GPU that stays free for you", "0 B", parse_size, max, format_size),
    PolicyField("cpu", "share of the CPU to lend", "100 %", parse_percent, min, _format_percent),
    PolicyField("memory", "share of the memory to lend", "100 %", parse_percent, min, _format_percent),
    PolicyField("gpu", "share of the GPUs to lend", "100 %", parse_percent, min, _format_percent),
    PolicyField("network-rate", "what tasks may send and receive", "50 Mbit/s", parse_rate, min, _format_rate),
    PolicyField(
        "calendar",
        "when it may be lent",
        ["weekdays 18:00-08:00", "weekends"],
        parse_windows,
        lambda one, other: one.intersect(other),
        lambda value: value.text,
    ),
    PolicyField(
        "wake-on-lan",
        "the mesh may wake the machine from sleep within the calendar",
        False,
        parse_bool,
        lambda one, other: one and other,
        _format_bool,
    ),
    PolicyField(
        "allow-metered",
        "lent on a metered or roaming network too",
        False,
        parse_bool,
        lambda one, other: one and other,
        _format_bool,
    ),
    PolicyField(
        "networks",
        "subnets, Wi-Fi names and sites of the mesh where it is lent",
        ["10.1.0.0/16", "Office"],
        parse_networks,
        _intersect,
        _format_allowlist,
    ),
    PolicyField("users", "whose tasks may run here", ["ada", "grace"], parse_names, _intersect, _format_allowlist),
    PolicyField("pools", "for which pools' tasks", ["night"], parse_names, _intersect, _format_allowlist),
    PolicyField(
        "executors",
        "which kinds of tasks: thread, process",
        ["process"],
        parse_executors,
        _intersect,
        _format_allowlist,
    ),
    PolicyField(
        "migratable",
        "every task runs so that it can leave at any moment",
        False,
        parse_bool,
        lambda one, other: one or other,
        _format_bool,
    ),
    PolicyField(
        "suspend-after", "how long you must be back before tasks are frozen", "0 s", parse_period, min, _format_duration
    ),
    PolicyField(
        "resume-after", "without input, before frozen tasks go on", "30 s", parse_period, max, _format_duration
    ),
    PolicyField(
        "evict-after",
        "how long tasks stay frozen before they move elsewhere",
        "1 min",
        parse_period,
        min,
        _format_duration,
    ),
)
"""In the order in which they are shown."""

CALENDAR_OPTIONS: dict[str, Callable[[Any], Any]] = {"holidays": parse_dates, "timezone": parse_timezone}
"""What the calendar's windows are read with."""

FIELDS_BY_NAME = {each.name: each for each in FIELDS}


def parse_field(name: str, value: Any) -> Any:
    """Return the value that was written for a field.

    Raises:
        ConfigurationError: there is no such field, or the value makes no sense; says what is allowed.
    """
    reader = CALENDAR_OPTIONS.get(name) or (FIELDS_BY_NAME[name].parse if name in FIELDS_BY_NAME else None)
    if reader is None:
        known = ", ".join([*FIELDS_BY_NAME, *CALENDAR_OPTIONS])
        raise ConfigurationError(f"there is no field {name!r}; there are {known}")
    try:
        return reader(value)
    except ConfigurationError as error:
        raise ConfigurationError(f"{name}: {error}") from None
    except (ValueError, TypeError) as error:
        raise ConfigurationError(f"{name} = {value!r} cannot be used: {error}") from None


def parse_fields(written: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values, by attribute of `Policy`, of the fields that were written.

    Raises:
        ConfigurationError: a field or a value is wrong.
    """
    found = {name: parse_field(name, value) for name, value in written.items()}
    holidays, zone = found.pop("holidays", []), found.pop("timezone", "")
    if "calendar" in found:
        found["calendar"] = parse_calendar(found["calendar"], holidays, zone)
    elif holidays or zone:
        raise ConfigurationError("holidays and zone have a meaning only beside a calendar: add one")
    return {FIELDS_BY_NAME[name].attribute: value for name, value in found.items()}


@dataclass(frozen=True, slots=True)
class PolicySetting:
    """The value of one field that counts, and whose it is: built-in, default, owner or ceiling."""

    value: Any
    source: str


BUILT_IN, DEFAULT, OWNER, CEILING = "built-in", "default", "owner", "ceiling"


def resolve_settings(
    owner: Mapping[str, Any], default: Mapping[str, Any], ceiling: Mapping[str, Any]
) -> dict[str, PolicySetting]:
    """Return what counts for each field, by attribute; the arguments are what `read_values` returns.

    The owner's word counts over the default; a ceiling counts where it is stricter than either.
    """
    built_in = Policy()
    found: dict[str, PolicySetting] = {}
    for each in FIELDS:
        name = each.attribute
        for source, values in ((OWNER, owner), (DEFAULT, default)):
            if name in values:
                setting = PolicySetting(values[name], source)
                break
        else:
            setting = PolicySetting(getattr(built_in, name), BUILT_IN)
        if name in ceiling:
            joined = each.stricter(setting.value, ceiling[name])
            if joined != setting.value:
                setting = PolicySetting(joined, CEILING)
        found[name] = setting
    return found


@dataclass(frozen=True, slots=True)
class SettingRow:
    """One field as its owner is shown it."""

    value: str
    source: str
    description: str


def format_settings(settings: Mapping[str, PolicySetting]) -> dict[str, SettingRow]:
    """Return what `settled` came to in words, by the fields' names; a calendar's holidays and zone beside it."""
    lines: dict[str, SettingRow] = {}
    for each in FIELDS:
        found = settings[each.attribute]
        lines[each.name] = SettingRow(each.format(found.value), found.source, each.description)
        if each.name == "calendar":
            dates = ", ".join(str(date) for date in sorted(found.value.holidays)) or "none"
            lines["holidays"] = SettingRow(dates, found.source, "dates that are no weekdays")
            lines["timezone"] = SettingRow(
                found.value.zone or "the machine's own", found.source, "of the calendar's times"
            )
    return lines


def build_policy(settings: Mapping[str, PolicySetting]) -> Policy:
    """Return the policy that `settled` came to."""
    return Policy(**{each.name: settings[each.name].value for each in fields(Policy)})


def intersect_policies(one: Policy, other: Policy) -> Policy:
    """Return the policy that allows what both allow."""
    return Policy(
        **{
            each.attribute: each.stricter(getattr(one, each.attribute), getattr(other, each.attribute))
            for each in FIELDS
        }
    )
