"""Reads the values of a policy's fields as owners write them. Each reader raises ValueError with what is wanted."""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.requirements import parse_requirement
from computemesh.policy.schedule import parse_calendar, validate_timezone
from computemesh.utils.time import parse_duration

UNLIMITED = "any"
"""Written for a rate without a limit."""
NameFilter = frozenset[str] | None
"""Names that are allowed; None: all."""


def parse_period(value: Any) -> float:
    """Return the seconds of a duration as people write it, such as ``5 min``.

    Raises:
        ValueError: it is none; says what is wanted.
    """
    try:
        found = parse_duration(value)
    except ValueError:
        raise ValueError("give a duration such as '5 min' or '30 s'") from None
    if not 0 <= found < 366 * 86400:
        raise ValueError("give a duration from 0 s to a year")
    return found


def parse_percent(value: Any) -> float:
    """Return the percents of ``60 %`` or 60."""
    text = value.strip().removesuffix("%") if isinstance(value, str) else value
    try:
        found = _plain_number(text)
    except (TypeError, ValueError):
        raise ValueError("give a share such as '60 %'") from None
    if not 0 <= found <= 100:
        raise ValueError("give a share from 0 % to 100 %")
    return found


def parse_temperature(value: Any) -> float:
    """Return the °C of ``85 °C`` or 85."""
    text = re.sub(r"\s*°?C$", "", value.strip()) if isinstance(value, str) else value
    try:
        found = _plain_number(text)
    except (TypeError, ValueError):
        raise ValueError("give a temperature such as '85 °C'") from None
    if not 30 <= found <= 120:
        raise ValueError("give a temperature from 30 to 120 °C")
    return found


def parse_size(value: Any) -> float:
    """Return the bytes of ``2 GB``."""
    from dask.utils import parse_bytes

    try:
        found = float(parse_bytes(value) if isinstance(value, str) else _plain_number(value))
    except (TypeError, ValueError):
        raise ValueError("give a size such as '2 GB'") from None
    if found < 0:
        raise ValueError("give a size of 0 or more")
    return found


def parse_rate(value: Any) -> float:
    """Return the bits per second of ``50 Mbit/s``; infinity for ``any``."""
    if isinstance(value, str) and value.strip().lower() == UNLIMITED:
        return float("inf")
    try:
        return parse_requirement({"network": value}).network
    except InvalidRequirementError:
        raise ValueError("give a rate such as '50 Mbit/s', or 'any'") from None


def _plain_number(value: Any) -> float:
    if isinstance(value, bool):
        raise TypeError("a truth value is no number")
    return float(value)


def parse_bool(value: Any) -> bool:
    """Return what true, yes or on, or their opposites, say."""
    if isinstance(value, bool):
        return value
    words = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
    if isinstance(value, str) and value.strip().lower() in words:
        return words[value.strip().lower()]
    raise ValueError("give true or false")


def parse_names(value: Any) -> NameFilter:
    """Return the names of a list, or of one text with commas; None for ``all``."""
    parts = value.split(",") if isinstance(value, str) else value
    if not isinstance(parts, list | tuple) or not all(isinstance(part, str) for part in parts):
        raise ValueError("give a list of names")
    found = frozenset(part.strip() for part in parts if part.strip())
    if not found:
        raise ValueError("an empty list could mean all or nobody: give names, or 'all'")
    return None if found == frozenset({"all"}) else found


def parse_networks(value: Any) -> NameFilter:
    """Return the subnets and names of networks and sites of a list; None for ``all``."""
    found = parse_names(value)
    for name in found or ():
        if is_subnet(name):
            try:
                ipaddress.ip_network(name, strict=False)
            except ValueError:
                raise ValueError(
                    f"{name!r} is no subnet: give one such as '10.1.0.0/16', or the name of a network or site"
                ) from None
    return found


def is_subnet(name: str) -> bool:
    """Return whether a network is named by its addresses; a site's name may have a slash too."""
    address, _, length = name.partition("/")
    return length.isdigit() and ("." in address or ":" in address)


def parse_executors(value: Any) -> NameFilter:
    """Return the kinds of tasks of a list; None for ``all``."""
    found = parse_names(value)
    unknown = sorted((found or frozenset()) - {"thread", "process"})
    if unknown:
        raise ValueError(f"{unknown[0]!r} is no executor: there are 'thread' and 'process'")
    return found


def _lines(value: Any) -> list[str]:
    lines = [value] if isinstance(value, str) else value
    if not isinstance(lines, list | tuple) or not all(isinstance(line, str) for line in lines):
        raise ValueError("give a list of texts")
    return list(lines)


def parse_windows(value: Any) -> list[str]:
    """Return the windows of a calendar, which make sense."""
    lines = _lines(value)
    if not lines:
        raise ValueError("an empty list could mean always or never: give windows, 'always' or 'never'")
    parse_calendar(lines)
    return lines


def parse_dates(value: Any) -> list[str]:
    """Return the dates of a list, which are some."""
    lines = _lines([str(each) for each in value] if isinstance(value, list | tuple) else value)
    parse_calendar([], lines)
    return lines


def parse_timezone(value: Any) -> str:
    """Return the name of a time zone that there is."""
    if not isinstance(value, str):
        raise TypeError("give the name of a time zone")
    validate_timezone(value)
    return value
