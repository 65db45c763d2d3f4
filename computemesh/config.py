"""Configuration, Dask's way: ``computemesh.yaml``, Dask's own files and ``DASK_COMPUTEMESH__…`` variables.

`dask.config` does the layering; this module adds our defaults once, reads values with their units, and says which
value is wrong when one is.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError, InvalidRequirementError
from computemesh.models.task_options import TaskOptions, parse_task_options
from computemesh.utils.time import parse_duration


@cache
def _defaults() -> dict[str, Any]:
    import dask.config
    import yaml

    text = Path(__file__).with_name("computemesh.yaml").read_text("utf-8")
    # Every process reads them as it starts; libyaml, where PyYAML has it, is ten times faster, and as safe.
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    defaults: dict[str, Any] = yaml.load(text, Loader=loader)  # noqa: S506
    dask.config.update_defaults(defaults)
    return defaults


def get(key: str) -> Any:
    """Return the value of `key`, such as ``driver.port``, as configured.

    Defaults count also where Dask's configuration was cleared after they had been added, as test suites do.
    """
    import dask.config

    default: Any = _defaults()["computemesh"]
    for part in key.split("."):
        default = default[part]
    found = dask.config.get(f"computemesh.{key}", default)
    if isinstance(default, dict) and isinstance(found, dict):
        return dask.config.merge(default, found)
    return found


def number(key: str) -> float:
    """Return a plain number.

    Raises:
        ConfigurationError: the configured value is none.
    """
    found = get(key)
    if isinstance(found, bool) or not isinstance(found, int | float):
        raise ConfigurationError(f"computemesh.{key} is {found!r}: set it to a number")
    return found


def get_seconds(key: str) -> float:
    """Return a duration such as ``2 s`` in seconds.

    Raises:
        ConfigurationError: the configured value is none.
    """
    found = get(key)
    try:
        return parse_duration(found)
    except ValueError:
        raise ConfigurationError(f"computemesh.{key} is {found!r}: set it to a duration such as '2 s'") from None


def get_bytes(key: str) -> int:
    """Return a size such as ``100 MB`` in bytes.

    Raises:
        ConfigurationError: the configured value is none.
    """
    from dask.utils import parse_bytes

    found = get(key)
    try:
        return int(parse_bytes(found))
    except (TypeError, ValueError):
        raise ConfigurationError(f"computemesh.{key} is {found!r}: set it to a size such as '100 MB'") from None


def get_task_options(key: str) -> TaskOptions:
    """Return what tasks ask for by a section such as ``{migrate: true}``.

    Raises:
        ConfigurationError: no task can ask for that.
    """
    try:
        return parse_task_options(get(key) or {})
    except InvalidRequirementError as error:
        raise ConfigurationError(f"computemesh.{key}: {error}") from None


def get_section(key: str) -> dict[str, Any]:
    """Return a whole section, such as ``scores``."""
    found: dict[str, Any] = get(key)
    return {name.replace("-", "_"): entry for name, entry in found.items()}
