"""A user's weight in the fair share, and the limits on the user's clusters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

DEFAULT_USER = "*"
"""The name under which the default quota is stored. No user can have this name."""

QuotaOverrides = dict[str, int | float | None]
"""Some of the fields of a `Quota`, by name."""

_RANGES = {
    "weight": (0.001, 1000),
    "max_slots": (0, 10**9),
    "max_memory": (0, 2**62),
    "max_gpus": (0, 10**9),
    "max_clusters": (0, 1000),
    "max_priority": (-1000, 1000),
}
_OPTIONAL = frozenset({"max_slots", "max_memory", "max_gpus"})


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits on all of a user's clusters together. None means no limit."""

    weight: float = 1.0
    """Users that compete for slots get shares in proportion to their weights."""
    max_slots: int | None = None
    max_memory: int | None = None
    """Bytes that the user's running tasks may request."""
    max_gpus: int | None = None
    max_clusters: int = 8
    max_priority: int = 0

    def override(self, overrides: Mapping[str, Any]) -> Quota:
        """Return a copy with the fields in `overrides` replaced.

        Raises
        ------
        ValueError
            If a field is unknown, or its value has the wrong type or is out of range.
        """
        for name, value in overrides.items():
            if name not in _RANGES:
                raise ValueError(f"A quota has no field {name!r}. The fields are {', '.join(_RANGES)}.")
            if value is None and name in _OPTIONAL:
                continue
            low, high = _RANGES[name]
            kind, types = ("a number", (int, float)) if name == "weight" else ("an integer", (int,))
            if type(value) not in types or not low <= value <= high:
                raise ValueError(f"{name} must be {kind} from {low} to {high}, not {value!r}.")
        return replace(self, **overrides)


@dataclass(frozen=True, slots=True)
class QuotaInfo:
    """One entry of ``GET /v1/quotas`` and of ``mesh quota list --json``."""

    user: str
    """A user's name, or ``*`` for the default."""
    quota: Quota
    """The quota in effect."""
    overrides: tuple[str, ...] = ()
    """The fields that an administrator has set for this entry. The others are inherited."""
    slots: int = 0
    """Number of slots that are granted to the user's clusters."""
    demand: int = 0
    """Number of slots that the user's tasks could use."""
    clusters: int = 0
