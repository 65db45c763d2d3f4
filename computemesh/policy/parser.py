"""Read, validate and edit ``policy.toml`` files.

An owner's file is a flat table. An administrator's file has the sections ``[default]`` and ``[ceiling]``. An invalid
file raises `ConfigurationError` with the file name and line number.
An owner can override a default, but cannot share more than a ceiling allows.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.policy.model import CALENDAR_OPTIONS, FIELDS, parse_field, parse_fields
from computemesh.policy.values import BOOLEANS

HEADER = "# Sharing policy of this machine. Changes apply immediately. `mesh policy show` explains each field.\n"


def parse_policy(text: str, name: str = "policy.toml") -> dict[str, Any]:
    """Parse an owner's policy into values by `Policy` attribute. `name` is the file name for errors."""
    return _parse_table(_parse_toml(text, name), text, name)


def parse_admin_policy(text: str, name: str = "policy.toml") -> dict[str, dict[str, Any]]:
    """Validate an administrator's policy and return the raw TOML values of both sections."""
    table = _parse_toml(text, name)
    for section, values in table.items():
        if section not in ("default", "ceiling") or not isinstance(values, dict):
            raise ConfigurationError(
                f"{name}, line {_find_line(text, section)}: Unexpected key {section!r}. "
                "An administrator's policy has only the sections [default] and [ceiling]."
            )
        _parse_table(values, text, name, section)
    return {section: dict(table.get(section, {})) for section in ("default", "ceiling")}


def is_admin_policy(text: str) -> bool:
    """Return whether `text`, which may be invalid TOML, has an administrator's section header."""
    return re.search(r"^\s*\[\s*(default|ceiling)\s*\]", text, re.MULTILINE) is not None


def _parse_toml(text: str, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        match = re.search(r"line (\d+)", str(error))
        line = int(match[1]) if match else text.count("\n") + 1
        reason = re.sub(r"\s*\(at .*\)", "", str(error))
        raise ConfigurationError(f"{name}, line {line}: Invalid TOML: {reason}.") from None


def _parse_table(table: Mapping[str, Any], text: str, name: str, section: str = "") -> dict[str, Any]:
    for key, value in table.items():
        try:
            parse_field(key, value)
        except ConfigurationError as error:
            raise ConfigurationError(f"{name}, line {_find_line(text, key, section)}: {error}") from None
    try:
        return parse_fields(table)
    except ConfigurationError as error:
        # Every field is valid by itself, so the cause is a calendar option without a calendar.
        option = next((key for key in table if key in CALENDAR_OPTIONS), "")
        raise ConfigurationError(f"{name}, line {_find_line(text, option, section)}: {error}") from None


def _find_line(text: str, key: str, section: str = "") -> int:
    """Return the 1-based number of the line that sets `key`, or 1 if there is none."""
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


def update_field(text: str, key: str, value: object) -> str:
    """Return `text` with `key` set to `value`, or removed if `value` is None.

    Comments and order are preserved. The result is validated.
    """
    import tomlkit

    _parse_toml(text, "policy.toml")  # Report a syntax error as `ConfigurationError`, which tomlkit would not.
    document = tomlkit.parse(text or HEADER)
    if value is None:
        document.pop(key, None)
    else:
        parse_field(key, value)
        document[key] = value
    updated = tomlkit.dumps(document)
    parse_policy(updated)
    return updated


def parse_cli_value(key: str, arguments: tuple[str, ...]) -> str | bool | list[str]:
    """Convert the arguments of ``mesh policy set KEY VALUE...`` to a TOML value."""
    example = next((field.example for field in FIELDS if field.name == key), None)  # Shows the type of the field.
    if isinstance(example, list) or key == "holidays":
        # A calendar window can contain commas, as in ``sat,sun 10:00-12:00``.
        items = arguments if key == "calendar" else [item for argument in arguments for item in argument.split(",")]
        return [item.strip() for item in items]
    text = " ".join(arguments)
    return BOOLEANS.get(text.lower(), text) if isinstance(example, bool) else text


def read_policy_file(file: Path) -> str:
    """Return the text of a policy file, or an empty string if the file does not exist."""
    try:
        return file.read_text("utf-8")
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"Cannot read {file}: {error}. Check its permissions and encoding.") from None


def write_policy_file(file: Path, text: str) -> None:
    """Write a policy file atomically."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.part")
    temporary.write_text(text, "utf-8")
    temporary.replace(file)
