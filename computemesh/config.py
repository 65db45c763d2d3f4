"""Read and validate the ``computemesh`` section of Dask's configuration.

``computemesh.yaml`` has the defaults, and ``computemesh-schema.yaml`` the types, ranges and descriptions. Components
call `validate` at start. The getters also validate each value, because `dask.config.set` can change it later.
"""

from __future__ import annotations

import difflib
import ipaddress
import logging
import math
import operator
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any

from computemesh.exceptions import ConfigurationError, InvalidRequirementError
from computemesh.models.task_options import TaskOptions, parse_task_options
from computemesh.utils.time import parse_duration

Schema = Mapping[str, Any]

_MAX_DURATION = 100 * 365 * 86400  # Keeps expiry dates within the range of datetime.
_TYPES: dict[str, tuple[type | tuple[type, ...], str]] = {
    "array": ((list, tuple), "a list"),
    "boolean": (bool, "true or false"),
    "integer": (int, "an integer"),
    "null": (type(None), "null"),
    "number": ((int, float), "a number"),
    "object": (Mapping, "a mapping"),
    "string": (str, "a string"),
}
_FORMATS = {
    "absolute-path": "an absolute path",
    "bytes": "a size such as '100 MB'",
    "duration": "a duration such as '2 s'",
    "fsspec-url": "a directory, or a URL with an fsspec protocol such as 's3://bucket/path'",
    "network": "a network such as '10.0.0.0/8'",
    "x-display": "an X display such as ':0'",
}
_BOUNDS = {
    "minimum": (operator.ge, "at least"),
    "exclusiveMinimum": (operator.gt, "greater than"),
    "maximum": (operator.le, "at most"),
}
_RELATIONS = {"x-at-most": (operator.le, "at most"), "x-differs-from": (operator.ne, "different from")}


def get(key: str) -> Any:
    """Return the value of a key such as ``driver.port``. Raise `ConfigurationError` if it is invalid."""
    value, default, schema = _lookup(key)
    value = _with_defaults(value, default)
    _raise_problems(list(_find_problems(f"computemesh.{key}", value, schema)))
    return value


def get_seconds(key: str) -> float:
    """Return a duration in seconds."""
    return parse_duration(get(key))


def get_bytes(key: str) -> int:
    """Return a size in bytes."""
    return _parse_bytes(get(key))


def get_list(key: str) -> tuple[str, ...]:
    """Return the items of a key that accepts one string or a list of strings."""
    value = get(key)
    return (value,) if isinstance(value, str) else tuple(value)


def get_task_options(key: str) -> TaskOptions:
    """Return a mapping such as ``{migrate: true}`` as task options."""
    return parse_task_options(get(key))


def get_section(key: str) -> dict[str, Any]:
    """Return a section as keyword arguments, with underscores in the names."""
    return {name.replace("-", "_"): value for name, value in get(key).items()}


def apply_log_level() -> None:
    """Set the ComputeMesh loggers to ``log-level``. Call this after adding the handlers."""
    logger = logging.getLogger("computemesh")
    logger.setLevel(get("log-level").upper())
    logger.debug("Debug logging is enabled")


def validate(**parsers: Callable[[Mapping[str, Any]], object]) -> None:
    """Check the whole configuration.

    Parameters
    ----------
    **parsers : callable
        Additional checks by section name, for syntax that only one component knows, such as pool rules. A parser
        receives one entry at a time, as a mapping, and raises `ConfigurationError`.

    Raises
    ------
    ConfigurationError
        If any key or value is invalid. The message has one line per problem.
    """
    value, default, schema = _lookup("")
    problems = list(_find_problems("computemesh", _with_defaults(value, default), schema))
    for section, parse in parsers.items():
        entries, _, section_schema = _lookup(section)
        for name, entry in entries.items() if isinstance(entries, Mapping) else ():
            if not any(_find_problems(section, {name: entry}, section_schema)):
                try:
                    parse({name: entry})
                except ConfigurationError as error:
                    problems.append(str(error))
    _raise_problems(problems)


@cache
def _load_yaml(name: str) -> Any:
    import yaml

    # Every process loads these files at start, and the C loader is ten times faster.
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return yaml.load(Path(__file__).with_name(name).read_text("utf-8"), Loader=loader)  # noqa: S506


def _lookup(key: str) -> tuple[object, object, Schema]:
    """Return the unvalidated value, the default and the schema of `key`. An empty key is the root."""
    try:
        import dask.config
    except (ValueError, TypeError) as error:  # Dask parses its files and variables on import.
        raise ConfigurationError(f"Cannot load the Dask configuration files and DASK_ variables: {error}") from None

    # The defaults are not registered with Dask, which would silently overwrite a mistake such as `driver: 8790`.
    default, schema = _load_yaml("computemesh.yaml"), _load_yaml("computemesh-schema.yaml")
    path = f"computemesh.{key}".rstrip(".")
    for name in path.split("."):
        default, schema = default[name], schema["properties"][name]
    return dask.config.get(path, default), default, schema


def _with_defaults(value: object, default: object) -> object:
    """Complete a section with its defaults, and spell its known keys with hyphens."""
    if value is None and isinstance(default, dict):  # YAML loads a section without keys as null.
        value = {}
    if not isinstance(value, Mapping) or not isinstance(default, dict):
        return value
    section = dict(default)
    for name, item in value.items():
        hyphenated = str(name).replace("_", "-")
        section[hyphenated if hyphenated in default else name] = _with_defaults(item, default.get(hyphenated))
    return section


def _raise_problems(problems: list[str]) -> None:
    if problems:
        header = "Invalid configuration. Correct your Dask configuration files or DASK_COMPUTEMESH__ variables:"
        raise ConfigurationError("\n  ".join([header, *problems]))


def _find_problems(key: str, value: object, schema: Schema) -> Iterator[str]:
    if expected := _find_violation(value, schema):
        yield f"{key} is {value!r}, but must be {expected}."
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _find_problems(f"{key}[{index}]", item, schema["items"])
    elif isinstance(value, Mapping) and schema.get("format") == "task-options":
        try:
            parse_task_options(value)
        except InvalidRequirementError as error:
            yield f"{key}: {error}"
    elif isinstance(value, Mapping):
        yield from _find_section_problems(key, value, schema)


def _find_section_problems(key: str, section: Mapping[str, Any], schema: Schema) -> Iterator[str]:
    properties = schema.get("properties", {})
    for name, value in section.items():
        child = properties.get(name, schema.get("additionalProperties"))
        if child is None:
            yield f"{key}.{name} is not a known key. {_suggest_key(str(name), properties)}"
        elif problems := list(_find_problems(f"{key}.{name}", value, child)):
            yield from problems
        else:
            for keyword, (compare, relation) in _RELATIONS.items():
                other = child.get(keyword)
                # Zero is exempt: two ports that are both 0 get different free ports.
                comparable = other and value and not _find_violation(section[other], properties[other])
                if comparable and not compare(value, section[other]):
                    yield f"{key}.{name} is {value!r}, but must be {relation} {key}.{other} ({section[other]!r})."


def _suggest_key(name: str, properties: Schema) -> str:
    if name.partition(".")[0] in properties:
        return "Use nested sections instead of dots."
    if any(name.startswith(f"{section}_") and "properties" in properties[section] for section in properties):
        return "In a variable name, put two underscores after each section."
    if matches := difflib.get_close_matches(name.replace("_", "-"), properties, n=1):
        return f"Did you mean {matches[0]!r}?"
    return f"Choose from {', '.join(properties)}."


def _find_violation(value: object, schema: Schema) -> str | None:
    """Return a description of the valid values if `value` is invalid. Nested values are not checked."""
    if "enum" in schema:
        if schema.get("x-ignore-case") and isinstance(value, str):
            value = value.lower()
        valid = any(isinstance(value, type(choice)) and value == choice for choice in schema["enum"])
        return None if valid else "one of " + ", ".join(repr(name) for name in schema["enum"] if name is not False)
    types = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
    value_format = schema.get("format", "")
    expected = _FORMATS.get(value_format) or " or ".join(_TYPES[name][1] for name in types)
    # bool is a subclass of int, but `port: true` is a mistake.
    if not any(isinstance(value, _TYPES[name][0]) and isinstance(value, bool) == (name == "boolean") for name in types):
        return expected
    try:
        parsed = _parse_format(value, value_format)
    except (ValueError, OverflowError):
        return expected
    if not isinstance(parsed, int | float):
        return None
    if isinstance(parsed, float) and not math.isfinite(parsed):
        return "finite"
    if value_format == "duration" and parsed > _MAX_DURATION:
        return "at most 100 years"
    for keyword, (compare, relation) in _BOUNDS.items():
        if keyword in schema and not compare(parsed, schema[keyword]):
            return f"{relation} {schema[keyword]}{' s' if value_format == 'duration' else ''}"
    return None


def _parse_format(value: object, value_format: str) -> object:
    match value_format, value:
        case "duration", str(text) if not re.search(r"\d", text):  # "minutes" would mean one minute.
            raise ValueError(text)
        case "duration", _:
            return parse_duration(value)
        case "bytes", _:
            return _parse_bytes(value)
        case "absolute-path", str(path) if not (Path(path).is_absolute() or PurePosixPath(path).is_absolute()):
            raise ValueError(path)
        case "fsspec-url", str(url) if protocols := re.findall(r"(?:^|::)([\w+.-]{2,})://", url):
            import fsspec

            if not set(protocols) <= {*fsspec.available_protocols(), *fsspec.registry}:
                raise ValueError(url)
        case "network", str(network):
            ipaddress.ip_network(network, strict=False)
        case "x-display", str(display) if ":" not in display:
            raise ValueError(display)
    return value


def _parse_bytes(value: object) -> int:
    from dask.utils import parse_bytes

    if not re.search(r"\d", str(value)):  # Dask would parse an empty string as one byte.
        raise ValueError(value)
    return parse_bytes(str(value))
