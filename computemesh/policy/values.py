"""Parsers for the values of policy fields.

For an invalid value, a parser raises ValueError or TypeError with a sentence that describes the valid ones.
"""

from __future__ import annotations

import ipaddress
import re

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.images import is_pattern
from computemesh.models.inference import normalize_name
from computemesh.models.requirements import parse_requirement
from computemesh.policy.schedule import parse_calendar, validate_timezone
from computemesh.utils.time import parse_duration

UNLIMITED = "any"
BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}

NameFilter = frozenset[str] | None
"""Allowed names. None allows all."""


def parse_period(value: object) -> float:
    """Parse a duration of at most one year, such as ``5 min``, into seconds."""
    try:
        seconds = parse_duration(value)
    except ValueError:
        raise ValueError("Use a duration such as '5 min' or '30 s'.") from None
    if not 0 <= seconds < 366 * 86400:
        raise ValueError("Use a duration from 0 s to a year.")
    return seconds


def parse_timeout(value: object) -> float:
    """Parse a positive duration into seconds. ``any`` is infinite."""
    if str(value).strip().lower() == UNLIMITED:
        return float("inf")
    if not (seconds := parse_period(value)):
        raise ValueError("Use a duration above 0, or 'any'.")
    return seconds


def parse_count(value: object) -> float:
    """Parse a whole number of 0 or more. ``any`` is infinite."""
    if (text := str(value).strip().lower()) == UNLIMITED:
        return float("inf")
    if not (text.isascii() and text.isdecimal() and len(text) < 7):
        raise ValueError("Use a whole number such as 2, or 'any'.")
    return int(text)


def parse_percent(value: object) -> float:
    """Parse ``"60 %"`` or ``60`` into percent."""
    try:
        percent = float(str(value).strip().removesuffix("%"))
    except ValueError:
        raise ValueError("Use a percentage such as '60 %'.") from None
    if not 0 <= percent <= 100:
        raise ValueError("Use a percentage from 0 % to 100 %.")
    return percent


def parse_temperature(value: object) -> float:
    """Parse ``"85 °C"`` or ``85`` into degrees Celsius."""
    try:
        degrees = float(re.sub(r"\s*°?C$", "", str(value).strip()))
    except ValueError:
        raise ValueError("Use a temperature such as '85 °C'.") from None
    if not 30 <= degrees <= 120:
        raise ValueError("Use a temperature from 30 to 120 °C.")
    return degrees


def parse_size(value: object) -> float:
    """Parse a size such as ``2 GB`` into bytes."""
    from dask.utils import parse_bytes

    try:
        size = float(parse_bytes(str(value)))
    except (ValueError, OverflowError):
        raise ValueError("Use a size such as '2 GB'.") from None
    if size < 0:
        raise ValueError("Use a size of 0 or more.")
    return size


def parse_rate(value: object) -> float:
    """Parse a rate such as ``50 Mbit/s`` into bits per second. ``any`` is infinite."""
    if isinstance(value, str) and value.strip().lower() == UNLIMITED:
        return float("inf")
    try:
        return parse_requirement({"network": value}).network
    except InvalidRequirementError:
        raise ValueError("Use a rate such as '50 Mbit/s', or 'any'.") from None


def parse_bool(value: object) -> bool:
    """Parse a boolean or one of the strings in `BOOLEANS`."""
    try:
        return BOOLEANS[str(value).strip().lower()]
    except KeyError:
        raise ValueError("Use true or false.") from None


def parse_names(value: object) -> NameFilter:
    """Parse a list or a comma-separated string of names. Return None for ``all``."""
    parts = value.split(",") if isinstance(value, str) else value
    if not isinstance(parts, list | tuple) or not all(isinstance(part, str) for part in parts):
        raise ValueError("Use a list of names.")
    names = frozenset(part.strip() for part in parts if part.strip())
    if not names:
        raise ValueError("An empty list is ambiguous. List names, or use 'all'.")
    return None if names == {"all"} else names


def parse_networks(value: object) -> NameFilter:
    """Parse a list of subnets, network names and sites."""
    names = parse_names(value)
    for name in filter(is_subnet, names or ()):
        try:
            ipaddress.ip_network(name, strict=False)
        except ValueError:
            raise ValueError(f"{name!r} is not a subnet. Use CIDR notation, such as '10.1.0.0/16'.") from None
    return names


def is_subnet(name: str) -> bool:
    """Return whether `name` looks like CIDR notation rather than a site name, which can also contain a slash."""
    address, _, length = name.partition("/")
    return length.isdigit() and ("." in address or ":" in address)


def parse_executors(value: object) -> NameFilter:
    """Parse a list of executor names."""
    names = parse_names(value)
    if names and (unknown := names - {"thread", "process"}):
        raise ValueError(f"Unknown executor {min(unknown)!r}. Use 'thread' or 'process'.")
    return names


def parse_images(value: object) -> frozenset[str]:
    """Parse a list of image patterns. ``none`` and an empty list allow no image."""
    if value in ("none", ["none"], [], ()):
        return frozenset()
    patterns = parse_names(value) or frozenset("*")
    for pattern in sorted(patterns):
        if not is_pattern(pattern):
            raise ValueError(
                f"{pattern!r} is not an image pattern. Use a full name such as 'docker.io/library/python', "
                "a prefix such as 'docker.io/library/*', or 'none'."
            )
    return patterns


def parse_models(value: object) -> NameFilter:
    """Parse a list of language models. ``none`` and an empty list allow no model."""
    if value in ("none", ["none"], [], ()):
        return frozenset()
    names = parse_names(value)
    return None if names is None else frozenset(map(normalize_name, names))


def _parse_strings(value: object) -> list[str]:
    strings = [value] if isinstance(value, str) else value
    if not isinstance(strings, list | tuple) or not all(isinstance(string, str) for string in strings):
        raise ValueError("Use a list of strings.")
    return list(strings)


def parse_windows(value: object) -> list[str]:
    """Validate calendar windows and return them as strings."""
    windows = _parse_strings(value)
    if not windows:
        raise ValueError("An empty list is ambiguous. List time windows, or use 'always' or 'never'.")
    parse_calendar(windows)
    return windows


def parse_dates(value: object) -> list[str]:
    """Validate dates and return them as ISO strings."""
    dates = _parse_strings([str(date) for date in value] if isinstance(value, list | tuple) else value)
    parse_calendar([], dates)
    return dates


def parse_timezone(value: object) -> str:
    """Validate and return the name of a time zone."""
    if not isinstance(value, str):
        raise TypeError("Use a time zone name such as 'Europe/Berlin'.")
    validate_timezone(value)
    return value
