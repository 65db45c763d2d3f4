"""Environment variables that a user sets for a cluster. Their values may be secrets, and exist only in memory."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class EnvVars:
    """Values by name. None removes a variable. Dask can log any message, so the ``repr`` omits the values."""

    values: Mapping[str, str | None] = field(default_factory=dict, repr=False)
    version: int = 0
    """Increases with each change on the scheduler."""


_applied: dict[str, str | None] = {}


def get_applied() -> Mapping[str, str | None]:
    """Return the last argument of `apply` in this process."""
    return _applied


def apply(values: Mapping[str, str | None]) -> None:
    """Set or remove variables of this process."""
    global _applied
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if values != _applied:
        _applied = dict(values)
        _reset_fsspec()


def _reset_fsspec() -> None:
    """Make fsspec use the new variables. It reads ``FSSPEC_*`` on import, and caches file systems with credentials."""
    fsspec = sys.modules.get("fsspec")
    if not hasattr(fsspec, "AbstractFileSystem"):  # Another thread may still be importing it.
        return
    from fsspec import AbstractFileSystem, config

    settings: dict[str, object] = {}
    config.set_conf_files(config.conf_dir, settings)
    config.set_conf_env(settings)
    _update_settings(config.conf, settings)
    classes = [AbstractFileSystem]
    while classes:
        cls = classes.pop()
        cls.clear_instance_cache()
        classes += cls.__subclasses__()


def _update_settings(current: dict[str, object], settings: dict[str, object]) -> None:
    """Replace the protocols that have `FSSPEC_*` variables. Tasks may have configured other protocols in code."""
    for protocol in {name.split("_")[1].lower() for name in _applied if name.startswith("FSSPEC_")}:
        current[protocol] = settings.get(protocol, {})
