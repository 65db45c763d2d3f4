"""The owner policy, which decides when a machine is shared and how much of it.

Every field has a built-in value. The administrator's defaults override those, and the owner's values override the
defaults. The administrator's ceilings can only make the result stricter.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from operator import and_, attrgetter, or_
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.models.images import intersect_patterns
from computemesh.policy.schedule import Calendar, parse_calendar
from computemesh.policy.values import (
    UNLIMITED,
    NameFilter,
    parse_bool,
    parse_count,
    parse_dates,
    parse_executors,
    parse_images,
    parse_models,
    parse_names,
    parse_networks,
    parse_percent,
    parse_period,
    parse_rate,
    parse_size,
    parse_temperature,
    parse_timeout,
    parse_timezone,
    parse_windows,
)
from computemesh.utils.formatting import format_size

# Sources of a setting
BUILT_IN, DEFAULT, OWNER, CEILING = "built-in", "default", "owner", "ceiling"

CALENDAR_OPTIONS: dict[str, Callable[[object], object]] = {"holidays": parse_dates, "timezone": parse_timezone}
"""Parsers of the keys that modify ``calendar`` and have no `Policy` attribute."""


@dataclass(frozen=True, slots=True)
class Policy:
    """Effective policy of a machine. `FIELDS` describes each attribute.

    Durations are in seconds, sizes in bytes, rates in bits per second and temperatures in °C. Shares, CPU load and
    battery charge are in percent.
    """

    idle_after: float = 300.0
    owner_cpu_threshold: float = 30.0
    min_battery: float = 60.0
    only_on_charger: bool = False
    max_temperature: float = 90.0
    reserved_memory: float = 1e9
    reserved_disk: float = 5e9
    reserved_vram: float = 0.0
    cpu: float = 100.0
    memory: float = 100.0
    gpu: float = 100.0
    network_rate: float = float("inf")
    calendar: Calendar = Calendar()  # noqa: RUF009 - immutable
    wake_on_lan: bool = False
    allow_metered: bool = False
    networks: NameFilter = None
    users: NameFilter = None
    pools: NameFilter = None
    executors: NameFilter = None
    migratable: bool = False
    max_batch_tasks: float = float("inf")
    batch_timeout: float = float("inf")
    images: frozenset[str] = frozenset()
    container_network: bool = False
    models: NameFilter = None
    suspend_after: float = 0.0
    resume_after: float = 30.0
    evict_after: float = 60.0


@dataclass(frozen=True, slots=True)
class PolicyField:
    """Definition of one key of a policy file."""

    name: str
    description: str
    example: object
    stricter: Callable[[Any, Any], object]
    """Combines two values into one that allows no more than either."""
    parse: Callable[[object], object]  # Takes the TOML value.
    format: Callable[[Any], str]  # Takes the parsed value, and returns text for display.

    @property
    def attribute(self) -> str:
        """Name of the corresponding `Policy` attribute."""
        return self.name.replace("-", "_")


@dataclass(frozen=True, slots=True)
class PolicySetting:
    """Effective value of a field, and its source."""

    value: Any
    source: str  # `BUILT_IN`, `DEFAULT`, `OWNER` or `CEILING`.


@dataclass(frozen=True, slots=True)
class SettingRow:
    """One row of ``mesh policy show``."""

    value: str
    source: str
    description: str


def _intersect(left: NameFilter, right: NameFilter) -> NameFilter:
    if left is None or right is None:
        return right if left is None else left
    return left & right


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


# Parser and formatter of each value type
_BOOL = parse_bool, lambda value: "yes" if value else "no"
_CALENDAR = parse_windows, attrgetter("text")
_COUNT = parse_count, lambda value: UNLIMITED if value == float("inf") else f"{value:g}"
_TIMEOUT = parse_timeout, lambda value: UNLIMITED if value == float("inf") else _format_duration(value)
_DURATION = parse_period, _format_duration
_EXECUTORS = parse_executors, _format_allowlist
_IMAGES = parse_images, _format_allowlist
_MODELS = parse_models, _format_allowlist
_NAMES = parse_names, _format_allowlist
_NETWORKS = parse_networks, _format_allowlist
_PERCENT = parse_percent, "{:g} %".format
_RATE = parse_rate, _format_rate
_SIZE = parse_size, format_size
_TEMPERATURE = parse_temperature, "{:g} °C".format

FIELDS = (
    PolicyField("idle-after", "time without input before the machine is shared", "5 min", max, *_DURATION),
    PolicyField("owner-cpu-threshold", "CPU load of your programs that counts as use", "30 %", min, *_PERCENT),
    PolicyField("min-battery", "minimum charge on battery power", "60 %", max, *_PERCENT),
    PolicyField("only-on-charger", "do not share on battery power", False, or_, *_BOOL),
    PolicyField("max-temperature", "limit for the hottest sensor", "90 °C", min, *_TEMPERATURE),
    PolicyField("reserved-memory", "memory kept free for you", "1 GB", max, *_SIZE),
    PolicyField("reserved-disk", "disk space kept free for you", "5 GB", max, *_SIZE),
    PolicyField("reserved-vram", "memory kept free for you on each GPU", "0 B", max, *_SIZE),
    PolicyField("cpu", "share of the CPU that tasks may use", "100 %", min, *_PERCENT),
    PolicyField("memory", "share of the memory that tasks may use", "100 %", min, *_PERCENT),
    PolicyField("gpu", "share of the GPUs that tasks may use", "100 %", min, *_PERCENT),
    PolicyField("network-rate", "bandwidth limit for all tasks together", "50 Mbit/s", min, *_RATE),
    PolicyField("calendar", "times when sharing is allowed", ["weekdays 18:00-08:00"], Calendar.intersect, *_CALENDAR),
    PolicyField("wake-on-lan", "let the mesh wake the machine during calendar times", False, and_, *_BOOL),
    PolicyField("allow-metered", "also share on metered or roaming networks", False, and_, *_BOOL),
    PolicyField("networks", "subnets, Wi-Fi names and sites to share on", ["10.1.0.0/16"], _intersect, *_NETWORKS),
    PolicyField("users", "users whose tasks may run here", ["ada", "grace"], _intersect, *_NAMES),
    PolicyField("pools", "pools whose tasks may run here", ["night"], _intersect, *_NAMES),
    PolicyField("executors", "allowed executors: thread, process", ["process"], _intersect, *_EXECUTORS),
    PolicyField("migratable", "run every task in a process that can migrate", False, or_, *_BOOL),
    PolicyField("max-batch-tasks", "batch tasks that may run at once", "any", min, *_COUNT),
    PolicyField("batch-timeout", "run time after which a batch task is killed", "any", min, *_TIMEOUT),
    PolicyField("images", "container images that may run here", [], intersect_patterns, *_IMAGES),
    PolicyField("container-network", "let containers use the network on request", False, and_, *_BOOL),
    PolicyField("models", "language models that may run here", "all", _intersect, *_MODELS),
    PolicyField("suspend-after", "duration of your input before tasks are suspended", "0 s", min, *_DURATION),
    PolicyField("resume-after", "time without input before suspended tasks resume", "30 s", max, *_DURATION),
    PolicyField("evict-after", "time before suspended tasks are evicted", "1 min", min, *_DURATION),
)
"""All fields, in display order."""

FIELDS_BY_NAME = {field.name: field for field in FIELDS}


def parse_field(name: str, value: object) -> object:
    """Parse one TOML value. Raise `ConfigurationError` if the field is unknown or the value is invalid."""
    parse = FIELDS_BY_NAME[name].parse if name in FIELDS_BY_NAME else CALENDAR_OPTIONS.get(name)
    if parse is None:
        names = ", ".join([*FIELDS_BY_NAME, *CALENDAR_OPTIONS])
        raise ConfigurationError(f"Unknown policy field {name!r}. Choose from {names}.")
    try:
        return parse(value)
    except ConfigurationError as error:
        raise ConfigurationError(f"{name}: {error}") from None
    except (ValueError, TypeError) as error:
        raise ConfigurationError(f"Invalid value {value!r} for {name}. {error}") from None


def parse_fields(table: Mapping[str, object]) -> dict[str, Any]:
    """Parse a TOML table into values by `Policy` attribute, or raise `ConfigurationError`."""
    values: dict[str, Any] = {name: parse_field(name, value) for name, value in table.items()}
    holidays, timezone = values.pop("holidays", []), values.pop("timezone", "")
    if "calendar" in values:
        values["calendar"] = parse_calendar(values["calendar"], holidays, timezone)
    elif holidays or timezone:
        raise ConfigurationError("The fields holidays and timezone require a calendar. Add one, or remove them.")
    return {FIELDS_BY_NAME[name].attribute: value for name, value in values.items()}


def resolve_settings(
    owner: Mapping[str, object], default: Mapping[str, object], ceiling: Mapping[str, object]
) -> dict[str, PolicySetting]:
    """Combine three results of `parse_fields` into the effective settings, by `Policy` attribute."""
    built_in = Policy()
    settings = {}
    for field in FIELDS:
        name = field.attribute
        if name in owner:
            setting = PolicySetting(owner[name], OWNER)
        elif name in default:
            setting = PolicySetting(default[name], DEFAULT)
        else:
            setting = PolicySetting(getattr(built_in, name), BUILT_IN)
        if name in ceiling and (limited := field.stricter(setting.value, ceiling[name])) != setting.value:
            setting = PolicySetting(limited, CEILING)
        settings[name] = setting
    return settings


def format_settings(settings: Mapping[str, PolicySetting]) -> dict[str, SettingRow]:
    """Format the result of `resolve_settings` as one row per key of the policy file."""
    rows = {}
    for field in FIELDS:
        value, source = settings[field.attribute].value, settings[field.attribute].source
        rows[field.name] = SettingRow(field.format(value), source, field.description)
        if field.name == "calendar":
            dates = ", ".join(str(date) for date in sorted(value.holidays)) or "none"
            rows["holidays"] = SettingRow(dates, source, "dates that the calendar treats as weekends")
            rows["timezone"] = SettingRow(value.zone or "local", source, "time zone of the calendar")
    return rows


def build_policy(settings: Mapping[str, PolicySetting]) -> Policy:
    """Build a policy from the result of `resolve_settings`."""
    return Policy(**{name: setting.value for name, setting in settings.items()})
