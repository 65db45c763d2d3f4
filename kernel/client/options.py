"""Validation of task options, and their storage on decorated functions."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Literal, TypedDict

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.requirements import invalid_value_error
from computemesh.models.task_options import OPTIONS_ATTRIBUTE, parse_task_options


class TaskKeywords(TypedDict, total=False):
    """The options of `computemesh.task`."""

    cpu: float | str | None
    ram: int | str | None
    gpu: float | str | None
    vram: int | str | None
    cuda: float | str | None
    network: int | str | None
    battery: float | str | None
    pool: str | None
    packages: str | Iterable[str] | None
    nodes: str | Iterable[str] | None
    replicas: int | None
    quorum: int | None
    agree: Callable[[Any, Any], object] | None
    speculation: bool | None
    checkpoint: bool | float | str | None
    migrate: bool | None
    retries: int | None
    timeout: float | str | None
    priority: int | None
    executor: Literal["thread", "process"] | None


class SubmitKeywords(TaskKeywords, total=False):
    """The options of `computemesh.submit`."""

    job: str | None
    ttl: float | str | None


class MapKeywords(SubmitKeywords, total=False):
    """The options of `computemesh.map`."""

    progress: bool


OPTION_NAMES = TaskKeywords.__optional_keys__
PRIORITY_ATTRIBUTE = "__mesh_priority__"
"""The priority is stored separately, because Dask handles it and the plugin does not."""


def get_options(function: object) -> dict[str, Any]:
    """Return the options of a decorated function, or of a partial or bound method that wraps one."""
    while hasattr(function, "func") and not hasattr(function, OPTIONS_ATTRIBUTE):
        function = function.func
    options = dict(getattr(function, OPTIONS_ATTRIBUTE, None) or {})
    if hasattr(function, PRIORITY_ATTRIBUTE):
        options["priority"] = getattr(function, PRIORITY_ATTRIBUTE)
    return options


def set_options(function: object, options: Mapping[str, object]) -> None:
    """Replace the options of a function."""
    setattr(function, OPTIONS_ATTRIBUTE, {name: value for name, value in options.items() if name != "priority"})
    if "priority" in options:
        setattr(function, PRIORITY_ATTRIBUTE, options["priority"])
    elif hasattr(function, PRIORITY_ATTRIBUTE):
        delattr(function, PRIORITY_ATTRIBUTE)


def split_keywords(
    function: Callable[..., object], kwargs: Mapping[str, object], names: Set[str] = OPTION_NAMES
) -> tuple[dict[str, Any], dict[str, object]]:
    """Split `kwargs` into the options in `names` and function arguments. The function's parameters take precedence."""
    try:
        parameters = set(inspect.signature(function).parameters)
    except (TypeError, ValueError):  # Some builtins have no signature.
        parameters = set()
    options = {name: value for name, value in kwargs.items() if name in names and name not in parameters}
    return options, {name: value for name, value in kwargs.items() if name not in options}


def validate_options(options: Mapping[str, object]) -> dict[str, Any]:
    """Return the non-default options, with units converted to bytes or seconds, or raise `InvalidRequirementError`."""
    options = {name: value for name, value in options.items() if value is not None}
    priority = options.pop("priority", None)
    if isinstance(priority, bool) or not isinstance(priority, int | None):
        raise invalid_value_error("priority", priority, "an integer")
    if unknown := sorted(set(options) - OPTION_NAMES):
        raise InvalidRequirementError(
            f"Unknown task option {unknown[0]!r}. Valid options are: {', '.join(sorted(OPTION_NAMES))}."
        )
    parsed = parse_task_options(options)
    if parsed.timeout and parsed.executor == "thread":
        raise InvalidRequirementError(
            f"timeout={options['timeout']!r} requires executor='process'. Threads cannot be terminated."
        )
    if parsed.agree is not None and parsed.quorum < 2:
        raise InvalidRequirementError(f"agree={parsed.agree!r} requires a quorum. Add quorum=2 or higher.")
    spec = parsed.to_spec()
    if parsed.timeout or (parsed.copies > 1 and not parsed.executor):
        # Only a process can be terminated when it times out or another replica finishes first.
        spec["executor"] = "process"
    return spec if priority is None else spec | {"priority": priority}
