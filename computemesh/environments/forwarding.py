"""Selects the environment variables that this process sends to its cluster."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

from computemesh import config
from computemesh.exceptions import ConfigurationError

RESERVED = ("COMPUTEMESH_*", "HOME", "PATH", "PYTHONPATH", "PYTHONHOME", "TMPDIR")
"""Variables that describe the node or the sandbox."""
MIN_SECRET_LENGTH = 6

_sent_values: set[str] = set()


class EnvForwarding:
    """The variables of one cluster: those that match ``notebook.env-vars``, overridden by those that were set."""

    def __init__(self) -> None:
        self._explicit: dict[str, str | None] = {}
        self._forwarded: set[str] = set()

    def update(self, values: Mapping[str, str | None]) -> None:
        """Add variables that were set explicitly."""
        self._explicit = {**self._explicit, **values}

    def collect(self) -> dict[str, str | None]:
        """Return the current values. A variable that was forwarded earlier, but is not anymore, has the value None."""
        forwarded = select_variables(config.get_list("notebook.env-vars"), os.environ)
        self._forwarded.update(forwarded)
        values = {**dict.fromkeys(self._forwarded), **forwarded, **self._explicit}
        _sent_values.update(value for value in values.values() if value and len(value) >= MIN_SECRET_LENGTH)
        return values


def select_variables(patterns: Iterable[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables whose names match a pattern such as ``AWS_*``, except for reserved ones."""
    names = (name for pattern in patterns for name in environment if fnmatchcase(name, pattern))
    return {name: environment[name] for name in names if not _is_reserved(name)}


def parse_variables(
    variables: Mapping[str, str | None] | Iterable[str] | str, environment: Mapping[str, str]
) -> dict[str, str | None]:
    """Validate the argument of `computemesh.set_env_vars`. An error never contains a value."""
    if isinstance(variables, Mapping):
        for name, value in variables.items():
            _check_name(name)
            if value is not None and (not isinstance(value, str) or "\0" in value):
                raise ConfigurationError(
                    f"Invalid value of type {type(value).__name__} for {name}. Use a string without null characters, "
                    "or None to remove the variable."
                )
        return dict(variables)
    values: dict[str, str | None] = {}
    for pattern in [variables] if isinstance(variables, str) else variables:
        _check_name(pattern)
        if not (matches := select_variables([pattern], environment)):
            raise ConfigurationError(
                f"This process has no environment variable {pattern}. Set it first, or pass a dict with its value."
            )
        values.update(matches)
    return values


def redact(text: str) -> str:
    """Replace the values that this process has sent to a cluster. A cell's source can contain them as literals."""
    for value in sorted(_sent_values, key=len, reverse=True):
        text = text.replace(value, "***")
    return text


def _is_reserved(name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in RESERVED)


def _check_name(name: object) -> None:
    if not isinstance(name, str) or not name or "=" in name or "\0" in name:
        shown = name.partition("=")[0] if isinstance(name, str) else name
        raise ConfigurationError(
            f"Invalid name of an environment variable: {shown!r}. Pass names, or a dict such as {{'NAME': 'value'}}."
        )
    if _is_reserved(name):
        raise ConfigurationError(f"Cannot set {name}, because each node sets it for its sandbox. Use another name.")
