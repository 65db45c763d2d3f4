"""The owner's ``policy.toml`` and the administrator's: TOML whose errors name the line, changed in place."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.policy.model import CALENDAR_OPTIONS, FIELDS, parse_field, parse_fields

HEADER = "# What this machine lends, and when. `mesh policy show` explains each field; changes count at once.\n"


def parse_policy(text: str, name: str = "policy.toml") -> dict[str, Any]:
    """Return the values, by attribute of `Policy`, of a flat policy file.

    Raises:
        ConfigurationError: a line is wrong; names it.
    """
    return _parse_table(_parse_toml(text, name), text, name)


def parse_admin_policy(text: str, name: str = "policy.toml") -> dict[str, dict[str, Any]]:
    """Return what an administrator's file says under ``[default]`` and ``[ceiling]``, as written.

    Raises:
        ConfigurationError: a line is wrong, or there is another section.
    """
    table = _parse_toml(text, name)
    for section, values in table.items():
        if section not in ("default", "ceiling") or not isinstance(values, dict):
            raise ConfigurationError(
                f"{name}, line {_find_line(text, section)}: {section!r} is not known here; an administrator's policy has "
                "the sections [default] and [ceiling]"
            )
        _parse_table(values, text, name, section)
    return {section: dict(table.get(section, {})) for section in ("default", "ceiling")}


def is_admin_policy(text: str) -> bool:
    """Return whether a policy file has an administrator's sections, by their headers alone: it may be wrong."""
    return re.search(r"^\s*\[\s*(default|ceiling)\s*\]", text, re.MULTILINE) is not None


def _parse_toml(text: str, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        match = re.search(r"line (\d+)", str(error))
        line = int(match[1]) if match else text.count("\n") + 1
        reason = re.sub(r"\s*\(at .*\)", "", str(error))
        raise ConfigurationError(f"{name}, line {line}: this is no TOML: {reason}") from None


def _parse_table(table: Mapping[str, Any], text: str, name: str, section: str = "") -> dict[str, Any]:
    for key, value in table.items():
        try:
            parse_field(key, value)
        except ConfigurationError as error:
            raise ConfigurationError(f"{name}, line {_find_line(text, key, section)}: {error}") from None
    try:
        return parse_fields(table)
    except ConfigurationError as error:
        # Each field is right by itself: what is wrong is one that has a meaning only beside another.
        option = next((key for key in table if key in CALENDAR_OPTIONS), "")
        raise ConfigurationError(f"{name}, line {_find_line(text, option, section)}: {error}") from None


def _find_line(text: str, key: str, section: str = "") -> int:
    """Return the line in which `key` is set, counted from 1."""
    in_section = not section
    for number, line in enumerate(text.splitlines(), 1):
        header = re.match(r"\s*\[+\s*([\w-]+)", line)
        if header:
            if header[1] == key and not section:
                return number
            in_section = header[1] == section
        elif in_section and re.match(rf"\s*[\"']?{re.escape(key)}[\"']?\s*=", line):
            return number
    return 1


def update_field(text: str, key: str, value: Any) -> str:
    """Return a policy file in which `key` has another value; None removes it. Comments and order stay.

    Raises:
        ConfigurationError: the field, the value, or the file as it would be is wrong.
    """
    import tomlkit

    _parse_toml(text, "policy.toml")
    document = tomlkit.parse(text or HEADER)
    if value is None:
        document.pop(key, None)
    else:
        parse_field(key, value)
        document[key] = value
    updated = tomlkit.dumps(document)
    parse_policy(updated)
    return updated


def parse_cli_value(key: str, arguments: tuple[str, ...]) -> Any:
    """Return the value that the words of ``mesh policy set KEY WORD…`` mean, as it stands in the file."""
    example = next((field.example for field in FIELDS if field.name == key), ["list"] if key == "holidays" else "")
    if isinstance(example, list):
        return [part.strip() for argument in arguments for part in _split_argument(argument, key)]
    text = " ".join(arguments)
    if isinstance(example, bool) and text.lower() in ("true", "yes", "on", "false", "no", "off"):
        return text.lower() in ("true", "yes", "on")
    return text


def _split_argument(argument: str, key: str) -> list[str]:
    # A calendar's line may name several days: ``sat,sun 10:00-12:00``.
    return [argument] if key == "calendar" else argument.split(",")


def read_policy_file(file: Path) -> str:
    """Return the text of a policy file; empty when there is none.

    Raises:
        ConfigurationError: it cannot be read.
    """
    try:
        return file.read_text("utf-8")
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"{file} cannot be read: {error}") from None


def write_policy_file(file: Path, text: str) -> None:
    """Write a policy file, whole or not at all."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.part")
    temporary.write_text(text, "utf-8")
    temporary.replace(file)
